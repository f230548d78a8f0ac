//! A mock cluster of two nodes with shared state: queues, topology, and injected failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
};

use futures::{Stream, StreamExt};
use skein_client::Client;
use skein_proto::{
    CLUSTER_ID_METADATA, REASON_TRAILER,
    broker::{self, Reason, cluster_server, passwords_server, queues_server, topics_server},
    limits,
    schema::node::{self, broker_server},
};
use tokio::{
    net::TcpListener,
    runtime::{Builder, Runtime},
    sync::{Notify, watch},
};
use tokio_stream::wrappers::{TcpListenerStream, WatchStream};
use tonic::{
    Code, Request, Response, Status, metadata::MetadataMap, service::interceptor::InterceptedService,
    transport::Server,
};

pub(crate) const SHARD: u32 = 1;

pub(crate) type Outgoing<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// State shared by all nodes, including the failures to inject.
pub(crate) struct Shared {
    pub(crate) state: Mutex<State>,
    /// Incremented to end all streams.
    pub(crate) streams_end: watch::Sender<u64>,
    /// Incremented when there may be something to deliver.
    pub(crate) changes: watch::Sender<u64>,
    pub(crate) confirms_released: Notify,
    pub(crate) topology: watch::Sender<broker::Topology>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) queues: BTreeMap<String, Queue>,
    /// The errors with which the next batches on publish streams are refused.
    pub(crate) refusals: Vec<Status>,
    /// Whether batches are stored but not confirmed.
    pub(crate) holds_confirms: bool,
    /// Whether settlements are carried out but not answered.
    pub(crate) holds_answers: bool,
    /// Whether leases outlive their stream, for a consumer that reconnects.
    pub(crate) resumes: bool,
    /// A message that is stored and delivered just before the next change of a consumer's credit takes effect.
    pub(crate) in_flight: Option<broker::Message>,
    /// The address of every node that a publish stream was opened at, in order.
    pub(crate) publish_streams: Vec<String>,
    /// The same for consume streams.
    pub(crate) consume_streams: Vec<String>,
    /// The producer and sequence of each batch that arrived on a stream, in order.
    pub(crate) arrived: Vec<(u64, u64)>,
    /// The queue, producer and sequence of each unary publish, in order.
    pub(crate) sent: Vec<(String, u64, u64)>,
    /// The requests with which consume streams were opened, in order.
    pub(crate) subscribed: Vec<node::Subscribe>,
    /// The browse requests, each with the address of the node that got it, in order.
    pub(crate) browsed: Vec<(String, node::BrowseRequest)>,
    /// The errors with which the next calls to move a group are refused.
    pub(crate) seek_refusals: Vec<Status>,
    /// How many of the next unary calls fail with UNAVAILABLE after they were carried out.
    pub(crate) answers_lost: u32,
    /// The passwords that calls have set. Those calls are never answered.
    pub(crate) passwords: Vec<String>,
    /// The clusters that calls have named; `None` for a call that named none. Leaves out the service `Cluster`.
    pub(crate) named_clusters: BTreeSet<Option<String>>,
}

#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) settings: broker::QueueSettings,
    pub(crate) batches: Vec<Batch>,
    pub(crate) producers: BTreeMap<u64, Vec<node::Confirm>>,
    /// The producer and place of each moved message that was stored.
    pub(crate) places: BTreeSet<(u64, u32)>,
    pub(crate) groups: BTreeMap<String, Group>,
}

#[derive(Clone)]
pub(crate) struct Batch {
    pub(crate) first_offset: u64,
    pub(crate) messages: Vec<broker::Message>,
}

#[derive(Default)]
pub(crate) struct Group {
    pub(crate) delivered: BTreeSet<u64>,
    /// Returned messages, with the number of their next attempt.
    pub(crate) returned: BTreeMap<u64, u32>,
    pub(crate) leased: BTreeMap<u64, u32>,
    pub(crate) acked: Vec<u64>,
    /// Nacked messages, with the delay in milliseconds that the consumer asked for.
    pub(crate) nacked: Vec<(u64, Option<u32>)>,
    /// Messages whose leases were extended, once for each time.
    pub(crate) extended: Vec<u64>,
    pub(crate) filter: Option<broker::Filter>,
}

/// Returns when a message was published: the clock of the nodes ticks once for each message.
pub(crate) fn published_at_ms(offset: u64) -> u64 {
    offset + 1
}

impl Group {
    /// Creates a group that has acked everything before `offset`.
    pub(crate) fn at(offset: u64) -> Self {
        Self { delivered: (0..offset).collect(), acked: (0..offset).collect(), ..Self::default() }
    }
}

impl Queue {
    pub(crate) fn next_offset(&self) -> u64 {
        self.batches.last().map_or(0, |batch| batch.first_offset + batch.messages.len() as u64)
    }

    pub(crate) fn messages(&self) -> impl Iterator<Item = (u64, &broker::Message)> {
        self.batches.iter().flat_map(|batch| (batch.first_offset..).zip(&batch.messages))
    }

    pub(crate) fn bodies(&self) -> Vec<String> {
        self.messages().map(|(_, message)| String::from_utf8_lossy(&message.body).into_owned()).collect()
    }
}

impl Shared {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) fn queue<T>(&self, name: &str, f: impl FnOnce(&mut Queue) -> T) -> Result<T, Status> {
        let mut state = self.state();
        let found = state.queues.get_mut(name).map(f).ok_or_else(|| queue_not_found(name))?;
        if state.answers_lost > 0 {
            state.answers_lost -= 1;
            return Err(Status::unavailable("the answer got lost"));
        }
        Ok(found)
    }

    pub(crate) fn announce(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }
}

/// The nodes. They stop when this is dropped.
pub(crate) struct Cluster {
    pub(crate) shared: Arc<Shared>,
    pub(crate) addresses: Vec<String>,
    /// One runtime for each node, so that a node stops with everything it has begun; `None` for a stopped node.
    runtimes: Vec<Option<Runtime>>,
}

impl Cluster {
    /// Starts two nodes, of which the first leads, and a queue `orders`.
    pub(crate) async fn start() -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            streams_end: watch::Sender::new(0),
            changes: watch::Sender::new(0),
            confirms_released: Notify::new(),
            topology: watch::Sender::default(),
        });
        shared.state().queues.insert("orders".into(), Queue::default());
        let mut cluster = Self { shared, addresses: Vec::new(), runtimes: Vec::new() };
        for _ in 0..2 {
            cluster.start_node();
        }
        cluster.set_leader(Some(1), 1);
        cluster
    }

    fn start_node(&mut self) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let id = self.addresses.len() as u64 + 1;
        let node = Node { id, shared: Arc::clone(&self.shared), address: address.clone() };
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.spawn(serve(node, listener));
        self.addresses.push(address);
        self.runtimes.push(Some(runtime));
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.addresses.clone()).await.unwrap()
    }

    /// Announces the leader of the shard to all clients: node 1, 2 or none.
    pub(crate) fn set_leader(&self, leader: Option<u64>, term: u64) {
        let node = |(index, address): (usize, &String)| broker::Node {
            node_id: index as u64 + 1,
            grpc_address: address.clone(),
            http_address: String::new(),
            reachable: true,
            low_on_disk: false,
            ..broker::Node::default()
        };
        let shard = broker::Shard {
            shard_id: SHARD,
            leader_node_id: leader.unwrap_or_default(),
            term,
            replica_node_ids: vec![1, 2],
            wanted_node_ids: vec![1, 2],
            ..broker::Shard::default()
        };
        self.shared.topology.send_replace(broker::Topology {
            cluster_id: "test".into(),
            nodes: self.addresses.iter().enumerate().map(node).collect(),
            shards: vec![shard],
            shard_replicas: 3,
            ..broker::Topology::default()
        });
    }

    /// Ends every stream with UNAVAILABLE.
    pub(crate) fn end_streams(&self) {
        self.shared.streams_end.send_modify(|count| *count += 1);
    }

    /// Stops a node: closes its port and resets its connections.
    pub(crate) fn stop(&mut self, node: usize) {
        if let Some(runtime) = self.runtimes[node].take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.runtimes.len()).for_each(|node| self.stop(node));
    }
}

async fn serve(node: Node, listener: std::net::TcpListener) {
    let broker = broker_server::BrokerServer::new(node.clone())
        .max_decoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX);
    let incoming = TcpListenerStream::new(TcpListener::from_std(listener).unwrap()).map(|stream| {
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    });
    let shared = Arc::clone(&node.shared);
    let note = move |request: Request<()>| {
        let named = request.metadata().get(CLUSTER_ID_METADATA).map(|id| id.to_str().unwrap().to_owned());
        shared.state().named_clusters.insert(named);
        Ok(request)
    };
    let server = Server::builder()
        .add_service(InterceptedService::new(broker, note.clone()))
        .add_service(queues_server::QueuesServer::with_interceptor(node.clone(), note.clone()))
        .add_service(topics_server::TopicsServer::with_interceptor(node.clone(), note))
        .add_service(passwords_server::PasswordsServer::new(node.clone()))
        .add_service(cluster_server::ClusterServer::new(node));
    server.serve_with_incoming(incoming).await.unwrap();
}

#[tonic::async_trait]
impl passwords_server::Passwords for Node {
    async fn rotate_password(
        &self,
        request: Request<broker::RotatePasswordRequest>,
    ) -> Result<Response<broker::RotatePasswordResponse>, Status> {
        self.shared.state().passwords.push(request.into_inner().password);
        std::future::pending().await
    }
}

pub(crate) fn status(code: Code, reason: Reason, sentence: &str) -> Status {
    let mut trailers = MetadataMap::new();
    trailers.insert(REASON_TRAILER, reason.as_str_name().parse().unwrap());
    Status::with_metadata(code, sentence, trailers)
}

pub(crate) fn queue_not_found(name: &str) -> Status {
    status(Code::NotFound, Reason::QueueNotFound, &format!("there is no queue {name}"))
}

/// One node.
#[derive(Clone)]
pub(crate) struct Node {
    id: u64,
    pub(crate) shared: Arc<Shared>,
    pub(crate) address: String,
}

#[tonic::async_trait]
impl cluster_server::Cluster for Node {
    async fn get_cluster(
        &self,
        _: Request<broker::GetClusterRequest>,
    ) -> Result<Response<broker::GetClusterResponse>, Status> {
        let topology =
            Some(broker::Topology { answering_node_id: self.id, ..self.shared.topology.borrow().clone() });
        Ok(Response::new(broker::GetClusterResponse { topology }))
    }

    type WatchClusterStream = Outgoing<broker::WatchClusterResponse>;

    async fn watch_cluster(
        &self,
        _: Request<broker::WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        let answering_node_id = self.id;
        let views = WatchStream::new(self.shared.topology.subscribe())
            .map(move |view| broker::Topology { answering_node_id, ..view });
        Ok(Response::new(views.map(|view| Ok(broker::WatchClusterResponse { topology: Some(view) })).boxed()))
    }

    async fn add_node(
        &self,
        request: Request<broker::AddNodeRequest>,
    ) -> Result<Response<broker::AddNodeResponse>, Status> {
        let invited = broker::Node {
            node_id: 7,
            standing: broker::NodeStanding::Invited.into(),
            replaces_node_id: request.into_inner().replaces_node_id,
            ..broker::Node::default()
        };
        self.shared.topology.send_modify(|topology| topology.nodes.push(invited));
        Ok(Response::new(broker::AddNodeResponse { node_id: 7, join_token: "secret".into() }))
    }

    async fn remove_node(
        &self,
        request: Request<broker::RemoveNodeRequest>,
    ) -> Result<Response<broker::RemoveNodeResponse>, Status> {
        let node_id = request.into_inner().node_id;
        self.shared.topology.send_modify(|topology| topology.nodes.retain(|node| node.node_id != node_id));
        self.shared.topology.send_modify(|topology| {
            for shard in &mut topology.shards {
                shard.wanted_node_ids.retain(|id| *id != node_id);
            }
        });
        Ok(Response::new(broker::RemoveNodeResponse {}))
    }

    async fn get_overview(
        &self,
        _: Request<broker::GetOverviewRequest>,
    ) -> Result<Response<broker::GetOverviewResponse>, Status> {
        Err(Status::unimplemented("its nodes are those of the first release"))
    }

    async fn list_connections(
        &self,
        _: Request<broker::ListConnectionsRequest>,
    ) -> Result<Response<broker::ListConnectionsResponse>, Status> {
        Err(Status::unimplemented("its nodes are those of the first release"))
    }

    async fn set_replicas(
        &self,
        _: Request<broker::SetReplicasRequest>,
    ) -> Result<Response<broker::SetReplicasResponse>, Status> {
        Err(Status::unimplemented("its nodes have no replicas"))
    }

    async fn raise_feature_level(
        &self,
        _: Request<broker::RaiseFeatureLevelRequest>,
    ) -> Result<Response<broker::RaiseFeatureLevelResponse>, Status> {
        Err(Status::unimplemented("its nodes are those of the first release"))
    }

    async fn drain_node(
        &self,
        request: Request<broker::DrainNodeRequest>,
    ) -> Result<Response<broker::DrainNodeResponse>, Status> {
        let broker::DrainNodeRequest { node_id, drained } = request.into_inner();
        self.shared.topology.send_modify(|topology| {
            for node in topology.nodes.iter_mut().filter(|node| node.node_id == node_id) {
                node.drained = drained;
            }
            for shard in topology.shards.iter_mut().filter(|shard| shard.leader_node_id == node_id) {
                shard.leader_node_id =
                    shard.replica_node_ids.iter().copied().find(|id| *id != node_id).unwrap_or(0);
            }
        });
        Ok(Response::new(broker::DrainNodeResponse {}))
    }

    async fn join_node(
        &self,
        _: Request<broker::JoinNodeRequest>,
    ) -> Result<Response<broker::JoinNodeResponse>, Status> {
        Err(Status::unimplemented("only nodes join"))
    }

    async fn transfer_leader(
        &self,
        request: Request<broker::TransferLeaderRequest>,
    ) -> Result<Response<broker::TransferLeaderResponse>, Status> {
        let broker::TransferLeaderRequest { node_id, .. } = request.into_inner();
        let mut term = 0;
        self.shared.topology.send_modify(|topology| {
            topology.shards[0].leader_node_id = node_id;
            topology.shards[0].term += 1;
            term = topology.shards[0].term;
        });
        Ok(Response::new(broker::TransferLeaderResponse { term }))
    }
}
