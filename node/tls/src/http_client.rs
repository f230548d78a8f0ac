//! An HTTP/1.1 client over the node's own sockets and TLS.

use std::{
    io,
    path::Path,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::Full;
use hyper::Uri;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use rustls::{ClientConfig, RootCertStore};
use skein_node_env::{
    Env, disk,
    net::{Network, Socket},
};
use tower_service::Service;

use super::{client_config_builder, connect, pem};

/// Callers have a timeout for their whole request, too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A client that follows no redirects.
pub type HttpClient = Client<Connector, Full<Bytes>>;

/// Opens the connections of an [`HttpClient`].
#[derive(Clone)]
pub struct Connector {
    network: Arc<dyn Network>,
    tls: Option<Arc<ClientConfig>>,
}

/// Returns a client that connects with this TLS or in plain text, whatever the scheme of a URL.
pub fn new(env: &Env, tls: Option<Arc<ClientConfig>>) -> HttpClient {
    Client::builder(TokioExecutor::new()).build(Connector { network: Arc::clone(env.network()), tls })
}

/// Returns TLS that trusts the CAs in a file, or else those of the system. Blocks while it reads.
///
/// # Errors
/// When the file cannot be used, or the system has no CAs.
pub fn trusting(env: &Env, file: Option<&Path>) -> Result<Arc<ClientConfig>, String> {
    let cas = match file {
        Some(file) => {
            let text = disk::read_text_from(env.disk().as_ref(), file)
                .map_err(|error| format!("{file:?} cannot be read: {error}"))?;
            pem::certificates(text.as_bytes()).map_err(|error| format!("{file:?} {error}"))?
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(cas);
    if roots.is_empty() {
        return Err("no CA is known".to_owned());
    }
    Ok(Arc::new(client_config_builder(env.clock()).with_root_certificates(roots).with_no_client_auth()))
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let Self { network, tls } = self.clone();
        async move {
            let host = url.host().ok_or(io::ErrorKind::InvalidInput)?;
            let port = url.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
            let socket = network.connect(&format!("{host}:{port}"), CONNECT_TIMEOUT).await?;
            let Some(tls) = tls else { return Ok(TokioIo::new(socket)) };
            connect(tls, host, socket).await.map(TokioIo::new)
        }
        .boxed()
    }
}
