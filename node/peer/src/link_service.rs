//! The gRPC service `Links`: sends heartbeats to peers, and relays their connections to each other.

use std::sync::Arc;

use futures::{StreamExt as _, stream, stream::BoxStream};
use skein_node_core::broker::NodeAddresses;
use skein_node_env::tasks;
use skein_proto::{
    ids::NodeId,
    limits::{CLUSTER_MEMBERS_MAX, NODE_TEXT_BYTES_MAX},
    schema::peer::{LinkHeartbeat, RelayChunk, WatchLinkRequest, links_server::Links},
};
use tokio::{sync::Semaphore, time};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    connections::{CONNECT_TIMEOUT, Connections, is_host_and_port},
    identity_check, tunnel,
};

/// The most connections that a node relays: all that one member of the largest cluster has, three each way per peer.
const TUNNELS_MAX: usize = 6 * CLUSTER_MEMBERS_MAX;

/// The gRPC service `Links`.
pub struct LinkService {
    connections: Arc<Connections>,
    tunnels: Arc<Semaphore>,
    closed: CancellationToken,
}

impl LinkService {
    /// Creates the service. Its streams end when `closed` is cancelled.
    pub fn new(connections: Arc<Connections>, closed: CancellationToken) -> Self {
        Self { connections, tunnels: Arc::new(Semaphore::new(TUNNELS_MAX)), closed }
    }
}

#[tonic::async_trait]
impl Links for LinkService {
    type WatchLinkStream = BoxStream<'static, Result<LinkHeartbeat, Status>>;
    type RelayStream = BoxStream<'static, Result<RelayChunk, Status>>;

    async fn watch_link(
        &self,
        request: Request<WatchLinkRequest>,
    ) -> Result<Response<Self::WatchLinkStream>, Status> {
        let to = identity_check::source(&request)
            .ok_or_else(|| Status::invalid_argument("the call has no sender"))?;
        self.connections.health.with(|_| ()).ok_or_else(|| Status::unavailable("the node is starting"))?;
        let WatchLinkRequest { peer_address: grpc, http_address: http, client_address: clients } =
            request.into_inner();
        let is_valid = |address: &String| address.len() <= NODE_TEXT_BYTES_MAX && is_host_and_port(address);
        let is_valid = [&grpc, &http, &clients].into_iter().all(is_valid);
        let ticks =
            self.connections.health.subscribe(to, is_valid.then_some(NodeAddresses { grpc, http, clients }));
        let state = (Arc::clone(&self.connections), ticks);
        let heartbeats = stream::unfold(state, move |(connections, mut ticks)| async move {
            ticks.changed().await.ok()?;
            let now = connections.env().clock().monotonic();
            let heartbeat = connections.health.with(|model| model.heartbeat(now, to))?;
            Some((Ok(heartbeat), (connections, ticks)))
        });
        Ok(Response::new(heartbeats.take_until(self.closed.child_token().cancelled_owned()).boxed()))
    }

    async fn relay(
        &self,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        let permit = Arc::clone(&self.tunnels).try_acquire_owned();
        let permit =
            permit.map_err(|_| Status::resource_exhausted("this node relays too many connections"))?;
        let mut chunks = request.into_inner();
        let first = time::timeout(CONNECT_TIMEOUT, chunks.message()).await.unwrap_or(Ok(None))?;
        let node = NodeId::new(first.unwrap_or_default().node_id);
        let address = self.connections.address(node);
        let address = address.ok_or_else(|| Status::not_found(format!("node {node} is not a member")))?;
        let socket = self.connections.env().network().connect(&address, CONNECT_TIMEOUT).await;
        let socket =
            socket.map_err(|error| Status::unavailable(format!("node {node} is unreachable: {error}")))?;
        let (reader, writer) = tokio::io::split(socket);
        let writing = tasks::spawn(self.closed.child_token().run_until_cancelled_owned(async move {
            tunnel::write_chunks(chunks, writer).await;
            drop(permit);
        }));
        Ok(Response::new(
            tunnel::read_chunks(reader).map(Ok).take_until(AbortOnDropHandle::new(writing)).boxed(),
        ))
    }
}
