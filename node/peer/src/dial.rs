//! Runs gRPC channels over the network of the node's environment, in plain text or with TLS.

mod resettable;

use std::{
    io,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use skein_node_env::{
    net::{Coalescing, Network, Socket, coalesce},
    telemetry::LogLimit,
};
use skein_node_tls::{self as tls, NodeTls};
use skein_proto::ids::NodeId;
use tokio::time;
use tokio_util::sync::CancellationToken;
use tonic::{
    codegen::Service,
    transport::{Channel, Endpoint, Uri},
};

use self::resettable::{Resettable, reset_error};
use crate::tunnel::{self, LinkClient};

/// A frozen node accepts connections and makes no handshake: the failure detector, which waits less, must see that as
/// silence and not as a refusal.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns a channel that connects on first use, and again whenever its connection is lost: to any node of the cluster
/// that this node's certificate names, and with TLS if its mode says so.
///
/// The endpoint must have no connect timeout of its own: tonic would report that as another error than
/// [`tonic::ConnectError`], by which [`skein_proto::status::was_never_sent`] knows a call that had no effect.
pub fn dial_member(
    network: &Arc<dyn Network>,
    endpoint: &Endpoint,
    connect_timeout: Duration,
    tls: Option<&NodeTls>,
) -> Channel {
    Dialer::new(network, connect_timeout, tls, None).dial(endpoint)
}

/// Like [`dial_member`], with TLS as `config` says. The endpoint's scheme stays `http`.
pub fn dial_with_config(
    network: &Arc<dyn Network>,
    endpoint: &Endpoint,
    connect_timeout: Duration,
    config: Arc<ClientConfig>,
) -> Channel {
    Dialer { encryption: Encryption::Fixed(config), ..Dialer::new(network, connect_timeout, None, None) }
        .dial(endpoint)
}

/// Like [`dial_member`], in plain text.
#[cfg(any(test, feature = "testing"))]
pub fn dial(network: &Arc<dyn Network>, endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
    dial_member(network, endpoint, connect_timeout, None)
}

/// Makes the connections to one node.
#[derive(Clone)]
pub(super) struct Dialer {
    network: Arc<dyn Network>,
    connect_timeout: Duration,
    encryption: Encryption,
    failures: LogLimit,
    /// The node to go through, and the node to ask it for.
    relay: Option<(LinkClient, NodeId)>,
    reset: CancellationToken,
}

#[derive(Clone)]
enum Encryption {
    None,
    /// With the files that are in use when a connection is made, to this node or to any.
    Node(NodeTls, Option<NodeId>),
    Fixed(Arc<ClientConfig>),
}

impl Dialer {
    pub(super) fn new(
        network: &Arc<dyn Network>,
        connect_timeout: Duration,
        tls: Option<&NodeTls>,
        target: Option<NodeId>,
    ) -> Self {
        let encryption = tls.map_or(Encryption::None, |tls| Encryption::Node(tls.clone(), target));
        let (failures, relay, reset) = Default::default();
        Self { network: Arc::clone(network), connect_timeout, encryption, failures, relay, reset }
    }

    /// Returns a dialer whose connections break, and which makes no more, once `reset` is cancelled.
    pub(super) fn until(&self, reset: &CancellationToken) -> Self {
        Self { reset: reset.clone(), ..self.clone() }
    }

    /// Makes the dialer reach `target` through a relay.
    pub(super) fn through(self, relay: LinkClient, target: NodeId) -> Self {
        Self { relay: Some((relay, target)), ..self }
    }

    pub(super) fn dial(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.clone())
    }

    async fn open(&self, address: &str) -> io::Result<Box<dyn Socket>> {
        match self.relay.clone() {
            Some((relay, target)) => {
                Ok(Box::new(time::timeout(HANDSHAKE_TIMEOUT, tunnel::open(relay, target)).await??))
            }
            None => self.network.connect(address, self.connect_timeout).await,
        }
    }

    async fn connect(self, uri: Uri) -> io::Result<Box<dyn Socket>> {
        let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
        let opened = self.reset.run_until_cancelled(self.open(address.as_str())).await;
        let socket: Box<dyn Socket> =
            Box::new(Resettable::new(opened.ok_or_else(reset_error)??, &self.reset));
        let config = match &self.encryption {
            Encryption::None => None,
            Encryption::Node(tls, target) => tls.peer_config(*target),
            Encryption::Fixed(config) => Some(Arc::clone(config)),
        };
        let Some(config) = config else { return Ok(socket) };
        let connected =
            time::timeout(HANDSHAKE_TIMEOUT, tls::connect(config, address.host(), socket)).await?;
        connected.map_err(|error| {
            // Other errors are those of a node that is down, which the failure detector reports.
            let Some(why) = tls::explain(&error) else { return error };
            if self.failures.allows() {
                tracing::warn!(
                    %address,
                    why,
                    "the TLS handshake with a peer fails; unless it is being replaced, check [tls] of both nodes"
                );
            }
            io::Error::new(error.kind(), format!("the TLS handshake with {address} fails: {why}"))
        })
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Coalescing<Box<dyn Socket>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        self.clone().connect(uri).map(|socket| socket.map(coalesce).map(TokioIo::new)).boxed()
    }
}

#[cfg(test)]
mod tests {
    use skein_node_env::net::memory::MemoryNetwork;
    use skein_node_tls::{
        Protocol,
        testing::{Files, IssuedCertificate},
    };
    use skein_proto::{
        schema::peer::{HelloRequest, peer_client::PeerClient},
        status::was_never_sent,
    };
    use tokio::time::Instant;

    use super::*;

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
            time::sleep(TIMEOUT).await;
        };
        let ((never_sent, _), ()) = tokio::join!(call("http://127.0.0.1:3"), hang_up);
        assert!(!never_sent);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_was_never_sent_if_the_handshake_fails_and_a_frozen_node_is_silent() {
        let (network, ca): (Arc<dyn Network>, _) =
            (Arc::new(MemoryNetwork::default()), IssuedCertificate::ca("ca"));
        let tls = Files::new(&ca.node(1), &ca.cert).load(1).unwrap();
        let mut listener = network.listen(([127, 0, 0, 1], 1).into()).await.unwrap();
        let call = async || {
            let dialer = Dialer::new(&network, TIMEOUT, Some(&tls), Some(NodeId::new(2)));
            let (channel, began) =
                (dialer.dial(&Endpoint::from_static("http://127.0.0.1:1")), Instant::now());
            let status = PeerClient::new(channel).hello(HelloRequest::default()).await.unwrap_err();
            assert!(was_never_sent(&status), "{status}");
            (status.message().to_owned(), began.elapsed())
        };
        let wrong_node = async {
            let (socket, _) = listener.accept().await.unwrap();
            assert!(
                skein_node_tls::PortTls::from(tls.clone())
                    .accept(socket, bytes::BytesMut::new(), Protocol::Http2)
                    .await
                    .is_err()
            );
        };
        let ((why, took), ()) = tokio::join!(call(), wrong_node);
        assert!(why.ends_with("its certificate is of node 1, not of node 2") && took.is_zero(), "{why}");
        assert_eq!(call().await.1, HANDSHAKE_TIMEOUT);
    }
}
