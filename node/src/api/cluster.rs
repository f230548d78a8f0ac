//! Describes the cluster as this node sees it, and moves the leadership of shards.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use skein_proto::{
    ids::{NodeId, ShardId},
    node::{
        Node, NodeStanding, Shard, Topology, TransferLeaderRequest, TransferLeaderResponse,
        WatchClusterResponse,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::Status;

use super::{Api, status};
use crate::{
    broker::{Placement, Standing},
    peer::LevelSurvey,
    raft::{RaftGroup, ReplicaSet},
    tasks,
};

/// The most topologies queued for a client that has not read them yet.
const RESPONSES_MAX: usize = 2;

impl Api {
    /// Returns the cluster as this node sees it.
    pub(super) fn topology(&self) -> Topology {
        let placement = self.groups.placement();
        let survey = self.level_survey();
        Topology {
            cluster_id: self.cluster_id.clone(),
            answering_node_id: self.node.get(),
            nodes: self.nodes(),
            shards: self.groups.iter().map(|group| self.shard(group, &placement)).collect(),
            shard_replicas: self.shard_replicas(),
            feature_level: survey.current.get(),
            feature_level_waits_for: survey.waits_for().unwrap_or_default(),
        }
    }

    /// Returns the cluster's feature level, and what its nodes report to this one.
    pub(crate) fn level_survey(&self) -> LevelSurvey {
        let reports = self.sightings.borrow().versions.clone();
        self.groups.catalog().replica().with_catalog(|catalog| LevelSurvey::of(catalog, &reports))
    }

    /// Returns how many replicas each shard should have, if there are that many nodes.
    pub(crate) fn shard_replicas(&self) -> u32 {
        self.groups.catalog().replica().with_catalog(|catalog| catalog.shard_replicas())
    }

    fn nodes(&self) -> Vec<Node> {
        let reports = self.sightings.borrow().versions.clone();
        let members = self.connections.members();
        let members = members.borrow();
        let mut nodes: BTreeMap<NodeId, Node> = members
            .iter()
            .map(|(id, member)| {
                let node = Node {
                    node_id: id.get(),
                    grpc_address: member.clients.clone(),
                    http_address: member.http.clone(),
                    reachable: self.sightings.borrow().reachable.contains(id),
                    low_on_disk: self.is_low_on_disk(*id),
                    standing: NodeStanding::Member.into(),
                    version: reports.get(id).map(|report| report.version.clone()).unwrap_or_default(),
                    feature_level: reports.get(id).map_or(0, |report| report.supports.get()),
                    ..Node::default()
                };
                (*id, node)
            })
            .collect();
        self.groups.catalog().replica().with_catalog(|catalog| {
            for (id, known) in catalog.nodes() {
                let node = nodes.entry(id).or_insert_with(|| Node { node_id: id.get(), ..Node::default() });
                let standing = match known.standing {
                    Standing::Invited => NodeStanding::Invited,
                    Standing::Member => NodeStanding::Member,
                    Standing::Leaving => NodeStanding::Leaving,
                };
                node.standing = standing.into();
                node.replaces_node_id = known.replaces.map_or(0, NodeId::get);
                node.drained = known.is_drained;
            }
        });
        nodes.into_values().collect()
    }

    fn shard(&self, group: &RaftGroup, placement: &Placement) -> Shard {
        let leadership = *group.leadership().borrow();
        let ReplicaSet { voters, learners, old_voters, is_changing } = group.known_replicas();
        // Until a membership change has ended, the old voters still count, and the new ones do not count on their own.
        let (counting, others) = match is_changing {
            true => (
                old_voters.clone(),
                learners.into_iter().chain(voters.difference(&old_voters).copied()).collect(),
            ),
            false => (voters, learners),
        };
        let ids = |nodes: BTreeSet<NodeId>| nodes.into_iter().map(NodeId::get).collect();
        let behind = match leadership.leader == Some(self.node) {
            true => {
                let caught_up = group.caught_up();
                counting
                    .iter()
                    .copied()
                    .filter(|node| *node != self.node && !caught_up.contains(node))
                    .collect()
            }
            false => BTreeSet::new(),
        };
        Shard {
            shard_id: group.shard().get(),
            leader_node_id: leadership.leader.map_or(0, NodeId::get),
            term: leadership.term,
            replica_node_ids: ids(counting),
            applied_index: if group.is_here() { *group.replica().applied_index().borrow() } else { 0 },
            learner_node_ids: ids(others),
            behind_node_ids: ids(behind),
            wanted_node_ids: ids(placement.get(&group.shard()).cloned().unwrap_or_default()),
            activity: self.activities.borrow().get(&group.shard()).cloned().unwrap_or_default(),
        }
    }

    /// Moves the leadership of a shard that this node leads to another replica.
    pub(super) async fn transfer_leader(
        &self,
        request: TransferLeaderRequest,
    ) -> Result<TransferLeaderResponse, Status> {
        let TransferLeaderRequest { shard_id, node_id } = request;
        let transferred = self
            .group(ShardId::new(shard_id))?
            .transfer_to(NodeId::new(node_id), self.transport.as_ref())
            .await;
        let term = transferred.map_err(|error| status::from_transfer(error, shard_id, node_id))?;
        Ok(TransferLeaderResponse { term })
    }

    /// Streams the topology: now, and again whenever a leader or something about a node changes.
    pub(super) fn watch_topology(
        self: Arc<Self>,
    ) -> BoxStream<'static, Result<WatchClusterResponse, Status>> {
        let (responses, stream) = mpsc::channel(RESPONSES_MAX);
        let leaders = WatchStream::from_changes(self.groups.leader_changes()).map(drop).boxed();
        let nodes = WatchStream::from_changes(self.sightings.clone()).map(drop).boxed();
        let disk = WatchStream::from_changes(self.disk.clone()).map(drop).boxed();
        let members = WatchStream::from_changes(self.connections.members()).map(drop).boxed();
        let mut changes = stream::select_all([leaders, nodes, disk, members]);
        let mut stopping = self.stopping.clone();
        tasks::spawn(async move {
            loop {
                let response = WatchClusterResponse { topology: Some(self.topology()) };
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
