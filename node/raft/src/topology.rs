//! Which node leads a shard, and which nodes have a replica of it.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::{NodeId, ShardId};

/// This node's view of a shard's leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// The newest term this node knows of.
    pub term: u64,
    /// The leader of that term, once known.
    pub leader: Option<NodeId>,
}

/// How often this node has seen each shard get another leader, or none.
pub type LeaderChanges = BTreeMap<ShardId, u64>;

/// The nodes that have a replica of a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The nodes that elect the leader, and of which a quorum is counted.
    pub voters: BTreeSet<NodeId>,
    /// The learners: nodes that get the log, and have no vote. Only those of the catalog are permanent.
    pub learners: BTreeSet<NodeId>,
    /// The previous voters, while the voters are being changed.
    pub old_voters: BTreeSet<NodeId>,
    /// Whether the voters are being changed. `voters` are then the new ones.
    pub is_changing: bool,
}

impl ReplicaSet {
    /// All nodes with a replica, even if it is just being added or removed. Some nodes may come twice.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let Self { voters, learners, old_voters, .. } = self;
        voters.iter().chain(learners).chain(old_voters).copied()
    }
}
