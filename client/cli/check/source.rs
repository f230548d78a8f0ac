//! Connects to the broker that is checked, with the credentials and certificates of the flags.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow, ensure};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use skein_client::{ConnectOptions, Secret};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time,
};
use tokio_rustls::TlsConnector;

use crate::{
    connect::{self, ConnectArgs},
    output::Output,
    secrets,
};

/// A large broker takes a while to list all that it has.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// The largest answer, in bytes: as much as a file of definitions.
pub(super) const ANSWER_BYTES_MAX: usize = 512 << 20;

/// A connection, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// How to reach the broker.
pub(super) struct Source {
    pub(super) login: Option<(String, Secret)>,
    tls: Option<TlsConnector>,
    server_name: Option<String>,
    timeout: Duration,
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
        let tls = connect::uses_tls(&options).then(|| connector(&options)).transpose()?;
        Ok(Self {
            login: options.user.zip(options.password),
            tls,
            server_name: options.tls_server_name,
            timeout: flags.timeout.unwrap_or(TIMEOUT_DEFAULT),
        })
    }

    /// Connects to `host:port`.
    pub(super) async fn connect(&self, address: &str) -> anyhow::Result<Box<dyn Stream>> {
        let tcp = self.connect_plain(address).await?;
        let Some(tls) = &self.tls else { return Ok(Box::new(tcp)) };
        let host = self.server_name.as_deref().unwrap_or_else(|| host_of(address).trim_matches(['[', ']']));
        let name = ServerName::try_from(host.to_owned())
            .with_context(|| format!("{host:?} is not a name that a certificate can have"))?;
        let handshake = self.in_time(async { Ok(tls.connect(name, tcp).await?) }).await;
        Ok(Box::new(handshake.with_context(|| format!("the TLS handshake with {address} has failed"))?))
    }

    pub(super) async fn connect_plain(&self, address: &str) -> anyhow::Result<TcpStream> {
        let connected = self.in_time(async { Ok(TcpStream::connect(address).await?) }).await;
        connected.with_context(|| format!("cannot connect to {address}"))
    }

    pub(super) async fn in_time<T>(
        &self,
        step: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let late = |_| anyhow!("there is no answer within {:?}; raise --timeout", self.timeout);
        time::timeout(self.timeout, Box::pin(step)).await.map_err(late)?
    }
}

pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn connector(options: &ConnectOptions) -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &options.ca {
        Some(path) => certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    let config = match &options.cert {
        None => builder.with_no_client_auth(),
        Some(cert) => {
            let path = options.key.as_ref().unwrap_or(cert);
            // The parser's errors may quote the key.
            let key = PrivateKeyDer::from_pem_file(path)
                .map_err(|_| anyhow!("{} has no unencrypted private key in PEM format", path.display()))?;
            builder.with_client_auth_cert(certificates(cert)?, key)?
        }
    };
    Ok(Arc::new(config).into())
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let all = all.ok().filter(|all| !all.is_empty());
    all.with_context(|| format!("cannot read a certificate in PEM format from {}", path.display()))
}
