//! An HTTP/1.1 client over the node's own sockets and TLS.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::http::Uri;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::Full;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use rustls::ClientConfig;
use skein_node_env::net::{Network as _, Socket, Tcp};
use skein_node_tls as tls;
use tonic::codegen::Service;

/// Callers have a timeout for their whole request, too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) type HttpClient = Client<Connector, Full<Bytes>>;

/// Connects in plain text, or with this TLS.
#[derive(Clone)]
pub(super) struct Connector(pub Option<Arc<ClientConfig>>);

impl Connector {
    pub(super) fn into_client(self) -> HttpClient {
        Client::builder(TokioExecutor::new()).build(self)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let config = self.0.clone();
        async move {
            let host = url.host().ok_or(io::ErrorKind::InvalidInput)?;
            let port = url.port_u16().unwrap_or(if config.is_some() { 443 } else { 80 });
            let socket = Tcp.connect(&format!("{host}:{port}"), CONNECT_TIMEOUT).await?;
            let Some(config) = config else { return Ok(TokioIo::new(socket)) };
            tls::connect(config, host, socket).await.map(TokioIo::new)
        }
        .boxed()
    }
}
