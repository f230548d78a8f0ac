//! The parts of a running node that the service is made of.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_node_core::broker::MemberState;
use skein_node_env::{clock::Clock, free_space::DiskState, watches::ReadWatch as _};
use skein_node_peer::{Connections, LevelSurvey, PeerHealth, Symptom};
use skein_node_raft::{RaftGroups, Transport};
use skein_node_shard::{ShardServer, ShardServers};
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::watch;

use super::{Admission, RoutingTables};

/// Descriptions of the replica changes in progress, per shard.
pub type Activities = BTreeMap<ShardId, String>;

/// The parts of a running node, for the service and for metrics.
pub struct NodeHandles {
    /// This node.
    pub node: NodeId,
    /// The id of its cluster.
    pub cluster_id: String,
    /// The number of message shards that the cluster was formed with. Hashes that locate state use it, since it never
    /// changes. Queues are also in the shards that were added since.
    pub shard_count: u32,
    /// The raft groups on this node.
    pub groups: Arc<RaftGroups>,
    /// The message shards on this node.
    pub shards: Arc<ShardServers>,
    /// The other nodes.
    pub connections: Arc<Connections>,
    /// Raft calls to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The health of the other nodes.
    pub sightings: watch::Receiver<PeerHealth>,
    /// The replica changes in progress for the shards that this node leads.
    pub activities: watch::Receiver<Activities>,
    /// The state of this node's disk.
    pub disk: watch::Receiver<DiskState>,
    /// The budget of bytes in flight.
    pub admission: Admission,
    /// The budget of bytes that topics forward to other nodes. Apart from the other budget: nodes that forward
    /// messages to each other would otherwise wait for each other.
    pub passing_on: Admission,
    /// The node's clock.
    pub clock: Clock,
    /// Which queues get which messages of topics.
    pub routing_tables: RoutingTables,
    /// Held while a partition that was added later is given the groups of the older ones.
    pub creating_groups_of_older: tokio::sync::Mutex<()>,
    /// The largest message that is accepted, encoded, in bytes.
    pub message_bytes_max: usize,
    /// Turns true when the node stops: streams then end.
    pub stopping: watch::Receiver<bool>,
}

impl NodeHandles {
    /// Whether this node has a replica of a shard, or should have one, as far as it knows. Before it knows the
    /// cluster's nodes, or has been given its share, that is every shard.
    pub fn is_wanted_here(&self, shard: ShardId) -> bool {
        let awaits_share = self.groups.catalog().replica().with_catalog(|catalog| {
            catalog.layout().is_some_and(|layout| !layout.nodes.contains_key(&self.node))
                && catalog.node(self.node).is_none_or(|node| node.standing != MemberState::Leaving)
        });
        let is_wanted = |nodes: BTreeSet<NodeId>| nodes.is_empty() || nodes.contains(&self.node);
        let is_here = self.groups.get(shard).is_some_and(|group| group.is_here());
        is_here || awaits_share || shard == ShardId::CATALOG || is_wanted(self.groups.placement_of(shard))
    }

    /// Returns the shards that the cluster was formed with: only they coordinate Kafka's groups and transactions.
    #[doc(hidden)]
    pub fn initial_shards(&self) -> impl Iterator<Item = &Arc<ShardServer>> {
        self.shards.iter().take(self.shard_count as usize)
    }

    /// Returns the cluster's feature level, and the versions that its nodes report to this one.
    #[doc(hidden)]
    pub fn level_survey(&self) -> LevelSurvey {
        let reports = self.sightings.current().versions.clone();
        self.groups.catalog().replica().with_catalog(|catalog| LevelSurvey::of(catalog, &reports))
    }

    /// Returns how many replicas each shard should have, if there are that many nodes.
    #[doc(hidden)]
    pub fn shard_replicas(&self) -> u32 {
        self.groups.catalog().replica().with_catalog(|catalog| catalog.shard_replicas())
    }

    /// Whether this node reaches no quorum of the catalog's voters.
    #[doc(hidden)]
    pub fn is_cut_off(&self) -> bool {
        let voters = self.groups.catalog().voters();
        let health = self.sightings.current();
        voters.iter().filter(|voter| health.reachable.contains(voter)).count() <= voters.len() / 2
    }

    /// Whether this node serves the shards that have a quorum, although the catalog has none. It then goes by its own
    /// copy of the catalog.
    #[doc(hidden)]
    pub fn serves_without_catalog(&self) -> bool {
        if !self.is_cut_off() || self.connections.health().current().has(self.node, Symptom::Isolated) {
            return false;
        }
        let reachable = self.sightings.current().reachable.clone();
        self.groups.quorum_count(&reachable) > 0
    }

    /// Returns the shards without a quorum among the reachable nodes. Empty unless some message shard has one.
    #[doc(hidden)]
    pub fn shards_without_quorum(&self) -> BTreeSet<ShardId> {
        let reachable = self.sightings.current().reachable.clone();
        if self.groups.quorum_count(&reachable) == 0 {
            return BTreeSet::new();
        }
        let without = self.groups.formed().filter(|group| !self.groups.has_quorum(group, &reachable));
        without.map(|group| group.shard()).collect()
    }
}
