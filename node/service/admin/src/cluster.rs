//! Describes the cluster as this node sees it, and moves the leadership of shards.

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt as _, stream};
use skein_node_config::ListenerProtocol;
use skein_node_core::broker::MemberState;
use skein_node_env::{tasks, tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::Verdict;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, Responses, StreamLimit, disk_watermark::DiskWatermark,
    errors, router::Router, shards::LocalShards,
};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{
        GetClusterRequest, GetClusterResponse, Node, NodeStanding, Reason, Topology, TransferLeaderRequest,
        TransferLeaderResponse, WatchClusterResponse,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

use crate::shard_topology;

/// The most topologies queued for a client that has not read them yet.
const RESPONSES_MAX: usize = 2;

/// The calls about the cluster as a whole. Cheap to clone.
#[derive(Clone)]
pub struct ClusterAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    shards: LocalShards,
    streams: StreamLimit,
}

impl ClusterAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, streams: &StreamLimit) -> Self {
        let shards = LocalShards::new(handles);
        Self { handles: Arc::clone(handles), router: router.clone(), shards, streams: streams.clone() }
    }

    /// Describes the cluster as this node sees it.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetClusterRequest,
    ) -> Result<GetClusterResponse, Error> {
        let GetClusterRequest {} = request;
        context
            .until_deadline(async { Ok(GetClusterResponse { topology: Some(self.topology(context)) }) })
            .await
    }

    /// Describes the cluster as another node sees it. Only a shard's leader knows how far its replicas are, and a
    /// client behind a port-forward reaches one node alone.
    ///
    /// # Errors
    /// When there is no such node, or it does not answer.
    #[boxed]
    pub async fn get_from(
        &self,
        context: &RequestContext,
        node: NodeId,
    ) -> Result<GetClusterResponse, Error> {
        if node == self.handles.node {
            return self.get(context, GetClusterRequest {}).await;
        }
        if !self.handles.connections.members().current().contains_key(&node) {
            return Err(Error::new(
                ErrorKind::NotFound,
                Reason::NodeNotFound,
                format!("the cluster has no node {node}"),
            ));
        }
        let answer = context
            .until_deadline(self.router.remote(node, ShardId::CATALOG).call(context, GetClusterRequest {}))
            .await;
        let mut answer = answer.map_err(|_| {
            Error::without_reason(ErrorKind::Unavailable, format!("node {node} does not answer"))
        })?;
        if let Some(topology) = &mut answer.topology {
            self.use_listener_addresses(context, topology);
        }
        Ok(answer)
    }

    /// Streams the topology: now, and again whenever a leader or something about a node changes.
    ///
    /// # Errors
    /// When there are too many streams.
    pub fn watch(&self, context: &RequestContext) -> Result<Responses<WatchClusterResponse>, Error> {
        Ok(self.streams.admit(context)?.hold_for(self.clone().watch_topology(context.clone())))
    }

    /// Moves a shard's leadership to another replica.
    #[boxed]
    pub async fn transfer_leader(
        &self,
        context: &RequestContext,
        request: TransferLeaderRequest,
    ) -> Result<TransferLeaderResponse, Error> {
        let shard = self.router.find_shard(request.shard_id).await?;
        self.router.on_shard(context, shard, request, |request| self.transfer_leadership(request)).await
    }

    /// Returns the cluster as this node sees it.
    fn topology(&self, context: &RequestContext) -> Topology {
        let mut survey = self.handles.level_survey();
        // A catalog that is being rebuilt is empty. The data directory and the peers still know the level.
        survey.current = survey.current.max(self.handles.connections.cluster_level());
        let mut topology = Topology {
            cluster_id: self.handles.cluster_id.clone(),
            answering_node_id: self.handles.node.get(),
            nodes: self.nodes(),
            shards: shard_topology::shards(&self.handles),
            shard_replicas: self.handles.shard_replicas(),
            feature_level: survey.current.get(),
            feature_level_waits_for: survey.waits_for().unwrap_or_default(),
        };
        self.use_listener_addresses(context, &mut topology);
        topology
    }

    /// Sends the client of a named listener to the listeners of that name, on the nodes that have them.
    fn use_listener_addresses(&self, context: &RequestContext, topology: &mut Topology) {
        let ids =
            [ListenerProtocol::Grpc, ListenerProtocol::Http].map(|protocol| context.listener_id(protocol));
        let listeners = self.handles.connections.listeners();
        for Node { node_id, grpc_address, http_address, .. } in &mut topology.nodes {
            for (id, address) in ids.iter().zip([grpc_address, http_address]) {
                if let Some(own) = id.as_ref().and_then(|id| listeners.get(NodeId::new(*node_id), id)) {
                    *address = own;
                }
            }
        }
    }

    fn nodes(&self) -> Vec<Node> {
        let health = self.handles.sightings.current().clone();
        let (reports, watermark) = (&health.versions, DiskWatermark::new(&self.handles));
        let members = self.handles.connections.members().current().clone();
        let mut nodes: BTreeMap<NodeId, Node> = members
            .iter()
            .map(|(id, member)| {
                let node = Node {
                    node_id: id.get(),
                    grpc_address: member.clients.clone(),
                    http_address: member.http.clone(),
                    peer_address: member.grpc.clone(),
                    reachable: health.reachable.contains(id),
                    low_on_disk: watermark.is_low(*id),
                    standing: NodeStanding::Member.into(),
                    version: reports.get(id).map(|report| report.version.clone()).unwrap_or_default(),
                    feature_level: reports.get(id).map_or(0, |report| report.supports.get()),
                    ..Node::default()
                };
                (*id, node)
            })
            .collect();
        self.handles.groups.catalog().replica().with_catalog(|catalog| {
            for (id, known) in catalog.nodes() {
                let node = nodes.entry(id).or_insert_with(|| Node { node_id: id.get(), ..Node::default() });
                let standing = match known.standing {
                    MemberState::Invited => NodeStanding::Invited,
                    MemberState::Member => NodeStanding::Member,
                    MemberState::Leaving => NodeStanding::Leaving,
                };
                node.standing = standing.into();
                node.replaces_node_id = known.replaces.map_or(0, NodeId::get);
                node.drained = known.is_drained;
            }
        });
        nodes.into_values().collect()
    }

    /// Moves the leadership of a shard that this node leads to another replica.
    async fn transfer_leadership(
        &self,
        request: TransferLeaderRequest,
    ) -> Result<TransferLeaderResponse, Error> {
        let TransferLeaderRequest { shard_id, node_id } = request;
        let (target, health) = (NodeId::new(node_id), self.handles.connections.health().current().clone());
        if health.verdict(target) == Verdict::Sick {
            let why = health.describe(target);
            let message = format!("node {node_id} cannot lead shard {shard_id}: {why}; name another replica");
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::ReplicaNotReady, message));
        }
        let transferred = self
            .shards
            .group(ShardId::new(shard_id))?
            .transfer_to(target, self.handles.transport.as_ref())
            .await;
        let term = transferred.map_err(|error| errors::from_transfer(error, shard_id, node_id))?;
        Ok(TransferLeaderResponse { term })
    }

    fn watch_topology(self, context: RequestContext) -> Responses<WatchClusterResponse> {
        let (responses, stream) = mpsc::channel(RESPONSES_MAX);
        let leaders = WatchStream::from_changes(self.handles.groups.leader_changes()).map(drop).boxed();
        let nodes = WatchStream::from_changes(self.handles.sightings.clone()).map(drop).boxed();
        let disk = WatchStream::from_changes(self.handles.disk.clone()).map(drop).boxed();
        let members = WatchStream::from_changes(self.handles.connections.members()).map(drop).boxed();
        let mut changes = stream::select_all([leaders, nodes, disk, members]);
        let mut stopping = self.handles.stopping.clone();
        tasks::spawn(async move {
            loop {
                let response = WatchClusterResponse { topology: Some(self.topology(&context)) };
                if responses.send(Ok(response)).await.is_err() {
                    return;
                }
                tokio::select! {
                    _ = changes.next() => {}
                    _ = stopping.wait_for(|stopping| *stopping) => return,
                    () = responses.closed() => return,
                }
            }
        });
        ReceiverStream::new(stream).boxed()
    }
}
