//! One TCP connection, and the node that is at its other end.
//!
//! An address may lead to another node, or another cluster, each time that it is dialled. So a connection identifies
//! its node before it carries a call, and never reconnects: the pool opens a new one, which identifies its node again.

use std::{
    env,
    error::Error,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use skein_proto::{
    CLUSTER_ID_METADATA, NAMESPACE_METADATA,
    broker::{GetClusterRequest, cluster_client::ClusterClient},
    ids::NodeId,
    limits,
    runtime::Coalescing,
};
use tokio::time::{self, Instant};
use tonic::{
    Request, Status,
    body::Body,
    codegen::{Body as _, Service, http},
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{self, Endpoint, Uri},
};

use super::{
    lock,
    socket::{Socket, SocketState},
    traffic::Traffic,
};
use crate::{
    cause::{Cause, NotSent},
    config::{Security, Timeouts},
    connector::Stream,
    error::ConnectError,
    tls::Tls,
    topology::Topology,
};

/// How long a connection may be idle before a keepalive ping is sent, and how long the answer may take. Detects
/// machines that vanish without closing their connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest TLS handshake: as long as a connection may be silent.
const HANDSHAKE_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_add(KEEPALIVE_TIMEOUT);

/// How long calls for any node avoid one that has failed: longer than a node usually takes to recover or restart.
const DEMOTED_FOR: Duration = Duration::from_secs(30);

/// Every release answers this call from memory, and without a login.
const PROBE_PATH: &str = "/grpc.health.v1.Health/Check";

/// An empty message in gRPC's framing.
const PROBE_BODY: &str = "\0\0\0\0\0";

type BoxError = Box<dyn Error + Send + Sync>;

/// The gRPC channel for calls.
pub(crate) type Channel = InterceptedService<transport::Channel, CallMetadata>;

/// Adds to each call the credentials, the namespace, and the cluster that it is meant for: a proxy that speaks HTTP/2
/// may send it to a node other than the one that answered first.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallMetadata {
    cluster_id: Option<AsciiMetadataValue>,
    security: Arc<Security>,
}

impl Interceptor for CallMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        if let Some(cluster_id) = &self.cluster_id {
            metadata.insert(CLUSTER_ID_METADATA, cluster_id.clone());
        }
        if let Some((_, namespace)) = &self.security.namespace {
            metadata.insert(NAMESPACE_METADATA, namespace.clone());
        }
        if let Some(credentials) = &self.security.credentials {
            let malformed = |error: ConnectError| Status::unauthenticated(error.to_string());
            metadata.insert("authorization", credentials.authorization().map_err(malformed)?);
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
    socket: Arc<SocketState>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    route_count: usize,
    is_monitored: bool,
    /// A silent connection stays open for the calls that cannot be repeated, and to detect when it works again.
    is_silent: bool,
    demoted_at: Option<Instant>,
}

/// Makes a connection count as in use until it is dropped.
#[derive(Debug)]
pub(super) struct InUse(pub(super) Connection);

impl Drop for InUse {
    fn drop(&mut self) {
        lock(&self.0.state).route_count -= 1;
    }
}

impl Connection {
    /// Connects and logs in, and returns the cluster as the node at the other end sees it.
    pub(super) async fn open(
        address: &str,
        timeouts: Timeouts,
        security: &Arc<Security>,
    ) -> Result<(Self, Topology), Cause> {
        let endpoint = endpoint(address, security.tls.is_some())
            .ok_or_else(|| Cause::unavailable(format!("{address:?} is not an address")))?;
        let tcp = match &security.connector {
            Some(connector) => connector.connect(address.to_owned(), timeouts.connect).err_into().boxed(),
            None => connect_tcp(endpoint.uri().clone(), timeouts.connect).boxed(),
        };
        let socket = SocketState::new(address);
        let channel = endpoint.connect_with_connector_lazy(DialOnce {
            tcp: Some(tcp),
            tls: security.tls.clone(),
            afterwards: Cause::unavailable(format!("the connection to {address} was lost")),
            socket: Arc::clone(&socket),
        });
        let mut metadata = CallMetadata { cluster_id: None, security: Arc::clone(security) };
        let mut cluster = ClusterClient::new(Channel::new(channel.clone(), metadata.clone()));
        let answer = time::timeout(timeouts.attempt(), cluster.get_cluster(GetClusterRequest {}))
            .await
            .map_err(|_| Cause::no_answer(address))?
            .map_err(|status| socket.tls_failure().unwrap_or_else(|| Cause::of_node(address, &status)))?;
        let view = answer.into_inner().topology.unwrap_or_default();
        metadata.cluster_id = view.cluster_id.parse().ok();
        let (node, channel) = (NodeId::new(view.answering_node_id), Channel::new(channel, metadata));
        Ok((Self { address: address.to_owned(), node, channel, socket, state: Arc::default() }, view.into()))
    }

    pub(super) fn is_open(&self) -> bool {
        !self.socket.is_closed()
    }

    pub(super) fn traffic(&self) -> &Traffic {
        &self.socket.traffic
    }

    pub(super) fn into_use(self) -> InUse {
        lock(&self.state).route_count += 1;
        self.traffic().activity.notify_one();
        InUse(self)
    }

    pub(super) fn is_in_use(&self) -> bool {
        lock(&self.state).route_count > 0
    }

    /// Returns `true` to the first caller only.
    pub(super) fn begin_monitoring(&self) -> bool {
        !std::mem::replace(&mut lock(&self.state).is_monitored, true)
    }

    pub(super) fn is_silent(&self) -> bool {
        lock(&self.state).is_silent
    }

    pub(super) fn set_silent(&self, is_silent: bool) {
        self.demote();
        lock(&self.state).is_silent = is_silent;
    }

    pub(super) fn demote(&self) {
        lock(&self.state).demoted_at = Some(Instant::now());
    }

    /// Returns when the node last failed, if that was within `DEMOTED_FOR`.
    pub(super) fn demoted_at(&self) -> Option<Instant> {
        lock(&self.state).demoted_at.filter(|at| at.elapsed() < DEMOTED_FOR)
    }

    /// Resolves when the other end has sent any response, or the connection has failed. tonic offers no way to send a
    /// PING.
    pub(super) async fn probe(&self) {
        let request = http::Request::post(PROBE_PATH)
            .version(http::Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(PROBE_BODY.to_owned()))
            .expect("its parts are constant and valid");
        let mut channel = self.channel.clone();
        if poll_fn(|cx| Service::<http::Request<Body>>::poll_ready(&mut channel, cx)).await.is_err() {
            return;
        }
        let Ok(mut body) = channel.call(request).await.map(http::Response::into_body) else { return };
        // Dropping an unread response would reset the stream.
        while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {}
    }
}

/// Returns a channel on which every call fails with `cause`, without leaving this machine.
pub(super) fn to_nowhere(cause: Cause) -> Channel {
    let never = DialOnce { tcp: None, tls: None, afterwards: cause, socket: Arc::default() };
    let channel = Endpoint::from_static("http://nowhere.invalid").connect_with_connector_lazy(never);
    Channel::new(channel, CallMetadata::default())
}

fn endpoint(address: &str, has_tls: bool) -> Option<Endpoint> {
    // The connector adds TLS itself. Only the calls name the scheme, which proxies look at.
    let scheme = if has_tls { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .ok()?
        .origin(format!("{scheme}://{address}").parse().ok()?)
        .user_agent(user_agent())
        .ok()?
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    Some(endpoint)
}

/// Names the program and this library, for the list of connections. tonic appends its own name.
fn user_agent() -> String {
    let path = env::current_exe().unwrap_or_default();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let program = name.replace(|c: char| !c.is_ascii_graphic(), "_");
    format!("{program} skein-rust/{}", env!("CARGO_PKG_VERSION")).trim_start().to_owned()
}

async fn connect_tcp(uri: Uri, timeout: Duration) -> Result<Box<dyn Stream>, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(timeout));
    poll_fn(|cx| tcp.poll_ready(cx)).await?;
    Ok(Box::new(tcp.call(uri).await?.into_inner()))
}

/// A connector that prevents a channel from reconnecting by itself.
struct DialOnce {
    tcp: Option<BoxFuture<'static, Result<Box<dyn Stream>, BoxError>>>,
    tls: Option<Tls>,
    /// Why calls fail once `tcp` is used up.
    afterwards: Cause,
    socket: Arc<SocketState>,
}

impl Service<Uri> for DialOnce {
    type Response = TokioIo<Coalescing<Socket>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Some(tcp) = self.tcp.take() else {
            // After a GOAWAY the socket stays open for its existing streams, and accepts no new ones.
            self.socket.close();
            return std::future::ready(Err(NotSent(self.afterwards.clone()).into())).boxed();
        };
        let (tls, state) = (self.tls.take(), Arc::clone(&self.socket));
        async move {
            let tcp = tcp.await?;
            // The channel's task outlives a call that has timed out, so a silent server must not block it forever.
            let socket = time::timeout(HANDSHAKE_TIMEOUT, Socket::new(tcp, tls, state)).await?;
            Ok(TokioIo::new(Coalescing::new(socket.map_err(NotSent)?, wake_after_turn)))
        }
        .boxed()
    }
}

/// Wakes from a separate task, which any idle worker can run. A deferred wake-up, as in `yield_now`, stays on its
/// worker, so one blocking task of the application would stall the whole connection.
fn wake_after_turn(waker: &Waker) {
    let waker = waker.clone();
    tokio::spawn(async move { waker.wake() });
}

#[cfg(test)]
impl Connection {
    /// Returns a connection that counts as open, for tests of route selection.
    pub(super) fn sample(address: &str, node: u64) -> Self {
        let channel = to_nowhere(Cause::unavailable("it is a sample"));
        Self {
            address: address.to_owned(),
            node: NodeId::new(node),
            channel,
            socket: Arc::default(),
            state: Arc::default(),
        }
    }
}
