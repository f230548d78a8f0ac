//! Connects to the broker that is checked, with the credentials and certificates of the flags.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_client::Secret;

use crate::{
    connect::{self, ConnectArgs},
    dialer::Dialer,
    output::Output,
    secrets,
};

/// A large broker takes a while to list all that it has.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// The largest answer, in bytes: as much as a file of definitions.
pub(super) const ANSWER_BYTES_MAX: usize = 512 << 20;

/// How to reach the broker.
pub(super) struct Source {
    pub(super) login: Option<(String, Secret)>,
    pub(super) dialer: Dialer,
}

impl Source {
    /// Variables and contexts are not read: they have credentials for Skein, which no other broker may get.
    pub(super) fn new(
        address: &str,
        wants_tls: bool,
        flags: &ConnectArgs,
        output: &Output,
    ) -> anyhow::Result<Self> {
        let mut options = flags.flags()?;
        ensure!(
            options.servers.is_empty(),
            "--servers is for Skein; give the broker's address as the argument"
        );
        ensure!(
            !options.only_given_servers,
            "this command asks every broker, so it cannot keep to --only-given-servers"
        );
        ensure!(options.token.is_none(), "this command cannot log in with a token; use --user or --cert");
        ensure!(options.user.is_some() || options.password.is_none(), "--password-file needs --user");
        (options.servers, options.tls) = (vec![address.to_owned()], options.tls || wants_tls);
        if let (Some(user), None) = (&options.user, &options.password) {
            let missing = format!("the password of {user:?} is missing; use --password-file");
            options.password = Some(secrets::prompt(&format!("Password for {user:?}: "))?.context(missing)?);
        }
        // Also on loopback: a broker behind a tunnel names the addresses of others.
        if options.password.is_some() && !connect::uses_tls(&options) {
            output.note("the credentials are sent without TLS; use --tls or --ca");
        }
        let dialer = Dialer::new(&options, flags.timeout.unwrap_or(TIMEOUT_DEFAULT))?;
        Ok(Self { login: options.user.zip(options.password), dialer })
    }
}
