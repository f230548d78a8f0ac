//! Runs gRPC channels over the network of the node's environment.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use tonic::{
    codegen::Service,
    transport::{Channel, Endpoint, Uri},
};

use crate::env::net::{Network, Socket};

/// Returns a channel that connects on first use, and again whenever its connection is lost.
///
/// The endpoint must have no connect timeout of its own: tonic would report that as another error than
/// [`tonic::ConnectError`], by which [`skein_proto::status::was_never_sent`] knows a call that had no effect.
pub(crate) fn dial(network: &Arc<dyn Network>, endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
    endpoint.connect_with_connector_lazy(Connector { network: Arc::clone(network), connect_timeout })
}

struct Connector {
    network: Arc<dyn Network>,
    connect_timeout: Duration,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (network, timeout) = (Arc::clone(&self.network), self.connect_timeout);
        async move {
            let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
            network.connect(address.as_str(), timeout).await.map(TokioIo::new)
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::{
        peer::{HelloRequest, peer_client::PeerClient},
        status::was_never_sent,
    };
    use tokio::time::Instant;

    use super::*;
    use crate::env::net::memory::MemoryNetwork;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_call_was_never_sent_unless_a_connection_was_made() {
        let memory = Arc::new(MemoryNetwork::default());
        memory.silence("127.0.0.1:2");
        let network: Arc<dyn Network> = memory;
        let call = async |uri| {
            let (channel, began) = (dial(&network, &Endpoint::from_static(uri), TIMEOUT), Instant::now());
            let status = PeerClient::new(channel).hello(HelloRequest::default()).await.unwrap_err();
            (was_never_sent(&status), began.elapsed())
        };
        assert_eq!(call("http://127.0.0.1:1").await, (true, Duration::ZERO), "refused");
        assert_eq!(call("http://127.0.0.1:2").await, (true, TIMEOUT), "silent");

        let mut listener = network.listen(([127, 0, 0, 1], 3).into()).await.unwrap();
        let hang_up = async {
            let _socket = listener.accept().await.unwrap();
            tokio::time::sleep(TIMEOUT).await;
        };
        let ((never_sent, _), ()) = tokio::join!(call("http://127.0.0.1:3"), hang_up);
        assert!(!never_sent);
    }
}
