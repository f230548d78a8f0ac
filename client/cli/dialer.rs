//! Connects to servers other than Skein's nodes: a broker that is checked, an OpenID provider, or a push endpoint.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, StatusCode, client::conn::http1};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use skein_client::ConnectOptions;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time,
};
use tokio_rustls::TlsConnector;

use crate::connect;

/// A connection, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

pub(crate) struct Dialer {
    tls: Option<TlsConnector>,
    server_name: Option<String>,
    timeout: Duration,
}

impl Dialer {
    /// Uses the TLS settings of `options`, and reads their files.
    pub(crate) fn new(options: &ConnectOptions, timeout: Duration) -> anyhow::Result<Self> {
        let tls = connect::uses_tls(options).then(|| connector(options)).transpose()?;
        Ok(Self { tls, server_name: options.tls_server_name.clone(), timeout })
    }

    /// Connects to `host:port`.
    pub(crate) async fn connect(&self, address: &str) -> anyhow::Result<Box<dyn Stream>> {
        let tcp = self.connect_plain(address).await?;
        tcp.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(tcp)) };
        let host = self.server_name.as_deref().unwrap_or_else(|| host_of(address).trim_matches(['[', ']']));
        let name = ServerName::try_from(host.to_owned())
            .with_context(|| format!("{host:?} is not a name that a certificate can have"))?;
        let handshake = self.in_time(async { Ok(tls.connect(name, tcp).await?) }).await;
        Ok(Box::new(handshake.with_context(|| format!("the TLS handshake with {address} has failed"))?))
    }

    pub(crate) async fn connect_plain(&self, address: &str) -> anyhow::Result<TcpStream> {
        let connected = self.in_time(async { Ok(TcpStream::connect(address).await?) }).await;
        connected.with_context(|| format!("cannot connect to {address}"))
    }

    pub(crate) async fn in_time<T>(
        &self,
        step: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let late = |_| anyhow!("there is no answer within {:?}; raise --timeout", self.timeout);
        time::timeout(self.timeout, Box::pin(step)).await.map_err(late)?
    }
}

/// Makes one HTTP request on a connection. Returns the status, and a body of at most `bytes_max`.
pub(crate) async fn send_http(
    stream: impl Stream + 'static,
    request: Request<Full<Bytes>>,
    bytes_max: usize,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, bytes_max).collect().await.map_err(|error| anyhow!(error))?;
    Ok((head.status, body.to_bytes()))
}

pub(crate) fn host_of(address: &str) -> &str {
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
