//! Decides how to reach the cluster: flags override environment variables, which override the context.

use std::{
    env,
    io::{self, IsTerminal as _},
    net::IpAddr,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::{Args, builder::FalseyValueParser};
use skein_client::{Client, ClientBuilder, ConnectError, ConnectOptions};

use crate::{
    args,
    context::Contexts,
    output::{Output, span},
    secrets,
};

/// Where the nodes of `skein-node dev` listen.
const SERVERS_DEFAULT: [&str; 3] = ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"];

/// Shorter than the library's default, because a user is waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long connecting may take before a note is printed. Longer than the second that the client waits for an
/// unresponsive server after another has answered.
const SILENCE_MAX: Duration = Duration::from_millis(1_200);

/// A year is effectively unlimited, and far below the point at which a deadline would overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Marks these options, which only the top level's help lists.
pub(crate) const HEADING: &str = "Connection options";

/// How to reach the cluster. Global arguments share their ids with those of every command, hence the long names.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ConnectArgs {
    /// Nodes of the cluster; one that answers is enough [default: $SKEIN_SERVERS, the context, or local ports 7101 to
    /// 7103]
    #[arg(long, global = true, help_heading = HEADING, value_delimiter = ',', value_name = "HOST:PORT,...")]
    servers: Vec<String>,
    /// Connect to these servers only, and never to the addresses that nodes advertise.
    #[arg(long, global = true, help_heading = HEADING, env = "SKEIN_ONLY_GIVEN_SERVERS")]
    #[arg(value_parser = FalseyValueParser::new())]
    only_given_servers: bool,
    /// Use this saved connection instead of the current one [env: SKEIN_CONTEXT]
    #[arg(long = "context", global = true, help_heading = HEADING, value_name = "NAME")]
    context_name: Option<String>,
    /// The namespace of queues, topics and permissions [env: SKEIN_NAMESPACE] [default: default]
    #[arg(long = "namespace", short = 'n', global = true, help_heading = HEADING, value_name = "NAME")]
    pub(crate) namespace_name: Option<String>,
    /// Log in as this user, with $SKEIN_PASSWORD, --password-file or a prompt [env: SKEIN_USER]
    #[arg(long = "user", global = true, help_heading = HEADING, value_name = "NAME")]
    login_name: Option<String>,
    /// Read the password to log in with from this file.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Log in with the API token or JWT in this file; $SKEIN_TOKEN holds the token itself.
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Use TLS, and trust the CAs in this PEM file [env: SKEIN_CA]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Use TLS, and trust the system's CAs unless --ca is given [env: SKEIN_TLS]
    #[arg(long, global = true, help_heading = HEADING)]
    tls: bool,
    /// Expect this name in the nodes' certificates instead of their hosts [env: SKEIN_TLS_SERVER_NAME]
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Log in with the client certificate in this PEM file [env: SKEIN_CERT]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// The key of the client certificate, if it is in a file of its own [env: SKEIN_KEY]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    cert_key: Option<PathBuf>,
    /// Give up when the cluster has not answered, confirmed or changed within this time. As a flag, it also limits the
    /// wait for a message, except with --follow [default: 5s for a call, 60s for a confirm,
    /// 10m for a change of the cluster]
    #[arg(long, global = true, help_heading = HEADING, value_name = "DURATION", env = "SKEIN_TIMEOUT")]
    #[arg(value_parser = timeout)]
    pub(crate) timeout: Option<Duration>,
}

impl ConnectArgs {
    /// Returns the settings of flags, variables and the context together, and that context's name if its token is used.
    pub(crate) fn options(&self, output: &Output) -> anyhow::Result<(ConnectOptions, Option<String>)> {
        let given = self.given()?;
        let named = self.context_name();
        let contexts = match Contexts::load() {
            // A script that names its servers must not fail because of the contexts file.
            Err(_) if named.is_none() && !given.servers.is_empty() => Contexts::default(),
            loaded => loaded?,
        };
        let (context, is_token_given) = (named.as_deref().or(contexts.current()), given.token.is_some());
        let mut options = match context {
            Some(name) => {
                let saved = contexts.get(name)?;
                if named.is_some() && !are_among(&given.servers, &saved.servers) {
                    output.note(&format!(
                        "--servers or SKEIN_SERVERS names other servers than context {name:?}, so its credentials are \
                         not used"
                    ));
                }
                over_context(given, saved, named.is_some())
            }
            None => given,
        };
        if options.servers.is_empty() {
            options.servers = SERVERS_DEFAULT.map(str::to_owned).to_vec();
        }
        ask_for_password(&mut options)?;
        warn_of_plain_text(&options, output);
        let token_context = context.filter(|_| options.token.is_some() && !is_token_given).map(str::to_owned);
        Ok((options, token_context))
    }

    /// Returns the name of the context that a flag or variable asks for.
    pub(crate) fn context_name(&self) -> Option<String> {
        self.context_name.clone().or_else(|| env::var("SKEIN_CONTEXT").ok().filter(|name| !name.is_empty()))
    }

    /// Returns the settings of flags and variables.
    pub(crate) fn given(&self) -> anyhow::Result<ConnectOptions> {
        let given = over(self.flags()?, ConnectOptions::from_env()?);
        // An empty list comes from a script whose variable is not set. It must not lead to another cluster.
        if given.servers.is_empty() && env::var_os("SKEIN_SERVERS").is_some() {
            return Err(ConnectError::NoServers.into());
        }
        Ok(given)
    }

    /// Returns the settings of the flags alone.
    pub(crate) fn flags(&self) -> anyhow::Result<ConnectOptions> {
        let secret =
            |path: &Option<PathBuf>, flag| path.as_deref().map(|path| secrets::from_file(path, flag));
        let mut flags = ConnectOptions::default();
        flags.servers = self.servers.iter().filter(|server| !server.trim().is_empty()).cloned().collect();
        if flags.servers.is_empty() && !self.servers.is_empty() {
            return Err(ConnectError::NoServers.into());
        }
        (flags.only_given_servers, flags.tls) = (self.only_given_servers, self.tls);
        (flags.ca, flags.cert, flags.key) = (self.ca.clone(), self.cert.clone(), self.cert_key.clone());
        flags.tls_server_name.clone_from(&self.tls_server_name);
        (flags.user, flags.namespace) = (self.login_name.clone(), self.namespace_name.clone());
        flags.password = secret(&self.password_file, "--password-file").transpose()?;
        flags.token = secret(&self.token_file, "--token-file").transpose()?;
        Ok(flags)
    }
}

/// Reads the files that the settings name. Every client of a command comes from a clone of the result.
pub(crate) fn builder(options: &ConnectOptions, timeout: Option<Duration>) -> anyhow::Result<ClientBuilder> {
    let timeout = timeout.unwrap_or(REQUEST_TIMEOUT);
    ensure!(!timeout.is_zero(), "--timeout must be greater than 0");
    Ok(options.builder()?.request_timeout(timeout))
}

/// Connects, and prints a note on a terminal if that takes long. Waits for a cluster that is still starting.
pub(crate) async fn connect(builder: &ClientBuilder, output: &Output) -> Result<Client, ConnectError> {
    let mut connected = Box::pin(builder.clone().connect());
    if let Ok(connected) = tokio::time::timeout(SILENCE_MAX, &mut connected).await {
        return connected;
    }
    if io::stderr().is_terminal() {
        output.note("no server has answered yet; still trying, until --timeout");
    }
    connected.await
}

/// Waits for something that has no timeout of its own. `what` names it in the error.
pub(crate) async fn within<T>(
    limit: Option<Duration>,
    what: &str,
    wait: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let Some(limit) = limit else { return Ok(wait.await) };
    let arrived = tokio::time::timeout(limit, wait).await.ok();
    arrived.with_context(|| format!("no {what} has arrived for {} (--timeout)", span(limit)))
}

fn timeout(text: &str) -> Result<Duration, String> {
    Ok(args::duration(text)?.min(TIMEOUT_MAX))
}

/// Prompts for the password, if a user is named without any credentials.
pub(crate) fn ask_for_password(options: &mut ConnectOptions) -> anyhow::Result<()> {
    if let ConnectOptions { user: Some(user), password: None, token: None, cert: None, .. } = options {
        let missing =
            format!("the password of {user:?} is missing; set SKEIN_PASSWORD, or use --password-file");
        options.password = Some(secrets::prompt(&format!("Password for {user:?}: "))?.context(missing)?);
    }
    Ok(())
}

/// Fills the unset options of `upper` from `lower`. The login method of `upper` takes precedence.
pub(crate) fn over(mut upper: ConnectOptions, mut lower: ConnectOptions) -> ConnectOptions {
    let wants_password = upper.user.is_some() || upper.password.is_some();
    if wants_password || upper.cert.is_some() {
        lower.token = None;
    }
    if upper.token.is_some() || upper.cert.is_some() && !wants_password {
        (lower.user, lower.password) = (None, None);
    }
    if upper.cert.is_some() && lower.cert.is_some() {
        lower.key = None;
    }
    if upper.servers.is_empty() {
        upper.servers = lower.servers;
    }
    upper.only_given_servers |= lower.only_given_servers;
    upper.tls |= lower.tls;
    upper.ca = upper.ca.or(lower.ca);
    upper.cert = upper.cert.or(lower.cert);
    upper.key = upper.key.or(lower.key);
    upper.tls_server_name = upper.tls_server_name.or(lower.tls_server_name);
    upper.user = upper.user.or(lower.user);
    upper.password = upper.password.or(lower.password);
    upper.token = upper.token.or(lower.token);
    upper.namespace = upper.namespace.or(lower.namespace);
    upper
}

/// Like [`over`], but saved credentials are only for the saved servers and the saved user. For other servers, a context
/// counts only if it was asked for by name.
pub(crate) fn over_context(
    given: ConnectOptions,
    mut saved: ConnectOptions,
    is_named: bool,
) -> ConnectOptions {
    // Other addresses must not turn TLS off.
    saved.tls = uses_tls(&saved);
    if !are_among(&given.servers, &saved.servers) {
        if !is_named {
            return given;
        }
        (saved.user, saved.password, saved.token, saved.cert, saved.key) = Default::default();
    }
    if given.user.is_some() && given.user != saved.user {
        (saved.password, saved.cert, saved.key) = Default::default();
    }
    over(given, saved)
}

fn are_among(servers: &[String], saved: &[String]) -> bool {
    servers.iter().all(|server| saved.iter().any(|saved| address(saved) == address(server)))
}

/// Returns `host:port`.
fn address(server: &str) -> &str {
    let server = server.trim().trim_end_matches('/');
    server.split_once("://").map_or(server, |(_, address)| address)
}

pub(crate) fn uses_tls(options: &ConnectOptions) -> bool {
    let ConnectOptions { servers, tls, ca, cert, tls_server_name, .. } = options;
    let has_scheme = servers.iter().any(|server| server.trim().starts_with("https://"));
    *tls || ca.is_some() || cert.is_some() || tls_server_name.is_some() || has_scheme
}

pub(crate) fn warn_of_plain_text(options: &ConnectOptions, output: &Output) {
    if exposes_credentials(options) {
        output.note("the credentials are sent in plain text; use TLS, with --ca or SKEIN_CA");
    }
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn exposes_credentials(options: &ConnectOptions) -> bool {
    let is_local =
        |server: &String| address(server).rsplit_once(':').is_some_and(|(host, _)| is_loopback(host));
    let has_secret = options.password.is_some() || options.token.is_some();
    has_secret && !uses_tls(options) && !options.servers.iter().all(is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(set: impl FnOnce(&mut ConnectOptions)) -> ConnectOptions {
        let mut options = ConnectOptions::default();
        set(&mut options);
        options
    }

    fn saved() -> ConnectOptions {
        options(|saved| {
            saved.servers = vec!["https://a:1".into(), "https://b:1".into()];
            (saved.user, saved.password) = (Some("ann".into()), Some("sesame".into()));
            saved.namespace = Some("shop".into());
        })
    }

    #[test]
    fn saved_credentials_go_to_the_saved_servers_only() {
        let at =
            |servers: &[&str]| options(|given| given.servers = servers.iter().map(|&s| s.into()).collect());
        let one_of_them = over_context(at(&["b:1"]), saved(), false);
        assert!(one_of_them.password.is_some() && one_of_them.tls && one_of_them.servers == ["b:1"]);
        assert_eq!(over_context(at(&["a:1", "c:1"]), saved(), false), at(&["a:1", "c:1"]));
        let named = over_context(at(&["c:1"]), saved(), true);
        assert!(named.tls && named.namespace.is_some() && named.user.is_none() && named.password.is_none());
    }

    #[test]
    fn the_upper_settings_choose_how_to_log_in() {
        let with_token = options(|given| given.token = Some("t".into()));
        let merged = over_context(with_token.clone(), saved(), false);
        assert!(merged.token.is_some() && merged.password.is_none());
        let as_bob = options(|given| given.user = Some("bob".into()));
        assert_eq!(over_context(as_bob.clone(), saved(), false).password, None);
        assert_eq!(over(as_bob.clone(), with_token).token, None);
        assert!(over(as_bob, saved()).password.is_some(), "--user goes with SKEIN_PASSWORD");
        assert_eq!(over(options(|given| given.cert = Some("c.pem".into())), saved()).password, None);
    }

    #[test]
    fn only_plain_text_beyond_loopback_exposes_credentials() {
        let at = |server: &str| {
            let mut options = saved();
            options.servers = vec![server.into()];
            exposes_credentials(&options)
        };
        assert_eq!(["a:1", "https://a:1", "localhost:1", "[::1]:1"].map(at), [true, false, false, false]);
    }
}
