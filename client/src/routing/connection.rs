//! One TCP connection, and the node that is at its other end.
//!
//! An address may lead to another node, or another cluster, each time that it is dialled. So a connection asks who is
//! there before it carries a call, and is never dialled again: the pool opens a new one, which asks again.

use std::{
    error::Error,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::future::{BoxFuture, FutureExt as _};
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use skein_proto::{
    CLUSTER_ID_METADATA,
    broker::{GetClusterRequest, cluster_client::ClusterClient},
    ids::NodeId,
    limits,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time,
};
use tonic::{
    Request, Status,
    codegen::Service,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{self, Endpoint, Uri},
};

use crate::{
    cause::{Cause, NotSent},
    config::Timeouts,
    topology::Topology,
};

/// How long a connection may be silent before the other end is asked whether it is alive, and how long it may take to
/// answer. Finds machines that vanish without closing their connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// What calls are made on. Each names the cluster that it is meant for: a proxy that speaks HTTP/2 may send it to
/// another node than the one that answered first.
pub(crate) type Channel = InterceptedService<transport::Channel, ClusterMark>;

#[derive(Debug, Clone)]
pub(crate) struct ClusterMark(Option<AsciiMetadataValue>);

impl Interceptor for ClusterMark {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(cluster_id) = &self.0 {
            request.metadata_mut().insert(CLUSTER_ID_METADATA, cluster_id.clone());
        }
        Ok(request)
    }
}

/// A connection on which a node has answered.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub(super) address: String,
    /// The node that answered. Behind a proxy, that need not be one which advertises the address.
    pub(super) node: NodeId,
    pub(super) channel: Channel,
    is_closed: Arc<AtomicBool>,
}

impl Connection {
    /// Connects, and returns the cluster as the node at the other end sees it.
    pub(super) async fn open(address: &str, timeouts: Timeouts) -> Result<(Self, Topology), Cause> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| Cause::unavailable(format!("{address:?} is not an address")))?
            .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
            .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeouts.connect));
        let is_closed = Arc::<AtomicBool>::default();
        let channel = endpoint.connect_with_connector_lazy(DialOnce {
            tcp: Some(tcp),
            afterwards: Cause::unavailable(format!("the connection to {address} was lost")),
            is_closed: Arc::clone(&is_closed),
        });
        let mut cluster = ClusterClient::new(channel.clone());
        let answer = time::timeout(timeouts.attempt(), cluster.get_cluster(GetClusterRequest {}))
            .await
            .map_err(|_| Cause::no_answer(address))?
            .map_err(|status| Cause::of_node(address, &status))?;
        let view = answer.into_inner().topology.unwrap_or_default();
        let channel = Channel::new(channel, ClusterMark(view.cluster_id.parse().ok()));
        let node = NodeId::new(view.answering_node_id);
        Ok((Self { address: address.to_owned(), node, channel, is_closed }, view.into()))
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed)
    }
}

/// Returns a channel on which every call fails with `cause`, without leaving this machine.
pub(super) fn to_nowhere(cause: Cause) -> Channel {
    let never = DialOnce { tcp: None, afterwards: cause, is_closed: Arc::default() };
    let channel = Endpoint::from_static("http://nowhere.invalid").connect_with_connector_lazy(never);
    Channel::new(channel, ClusterMark(None))
}

/// A connector that keeps a channel from reconnecting by itself.
struct DialOnce {
    tcp: Option<HttpConnector>,
    /// Why calls fail once `tcp` is used up.
    afterwards: Cause,
    is_closed: Arc<AtomicBool>,
}

impl Service<Uri> for DialOnce {
    type Response = TokioIo<Socket>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.as_mut().map_or(Poll::Ready(Ok(())), |tcp| tcp.poll_ready(cx).map_err(Into::into))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Some(mut tcp) = self.tcp.take() else {
            // After a GOAWAY the socket stays for the streams that it has, and takes no new ones.
            self.is_closed.store(true, Ordering::Relaxed);
            return std::future::ready(Err(NotSent(self.afterwards.clone()).into())).boxed();
        };
        let (dialled, is_closed) = (tcp.call(uri), Arc::clone(&self.is_closed));
        async move { Ok(TokioIo::new(Socket { stream: dialled.await?.into_inner(), is_closed })) }.boxed()
    }
}

/// A socket that tells when it is closed.
struct Socket {
    stream: TcpStream,
    is_closed: Arc<AtomicBool>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
impl Connection {
    /// Returns a connection that counts as open, for tests of who is chosen.
    pub(super) fn sample(address: &str, node: u64) -> Self {
        let channel = to_nowhere(Cause::unavailable("it is a sample"));
        Self { address: address.to_owned(), node: NodeId::new(node), channel, is_closed: Arc::default() }
    }
}
