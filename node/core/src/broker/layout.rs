//! The stored placement: the desired replicas of each shard, and the state of the [planner](crate::planner).
//!
//! The catalog only stores it. Planning is not replicated, so its rules can change without a feature level.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    limits::SHARDS_MAX,
};

use super::{MemberState, nodes::Nodes};

/// Where the replicas of all shards belong. It is replaced as a whole, by compare-and-set on its version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// 1 for a cluster's first layout, and one more for each that follows.
    pub version: u64,
    /// The members that it was planned for. A node that joins is added once it has reported its zone.
    pub nodes: BTreeMap<NodeId, PlacedNode>,
    /// The replica count that it was planned for.
    pub replica_count: u32,
    /// The catalog and all message shards, without gaps.
    pub shards: BTreeMap<ShardId, Assignment>,
    /// The planner adds message shards until there are this many.
    pub desired_shard_count: u32,
    /// The most members that the cluster has had. Only growth beyond that adds shards.
    pub peak_node_count: u32,
    /// Until this Unix time, replicas move only if an operator removes a node or changes the replica count.
    pub paused_until_ms: u64,
    /// Whether the replicas are to be balanced: the members have changed, or an operator has asked for it.
    pub needs_balance: bool,
    /// The difference in disk use that an upgrade or the last balancing has left, in millionths of a disk.
    pub accepted_skew_ppm: Option<u64>,
    /// When disk use last caused balancing.
    pub disks_balanced_at_ms: u64,
    /// When preferred leaders were last chosen.
    pub leaders_balanced_at_ms: u64,
}

/// A member in the layout.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlacedNode {
    /// Its last reported zone.
    pub zone: Option<String>,
    /// Whether it has been unreachable for so long that its replicas are rebuilt elsewhere.
    pub is_dead: bool,
}

/// Where one shard belongs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The desired voters. The catalog also has a learner on every other member.
    pub voters: BTreeSet<NodeId>,
    /// Why `voters` last changed; `None` once the shard has those voters.
    pub reason: Option<MoveReason>,
    /// The node that should lead a busy shard. Other shards' leaders are spread by count.
    pub preferred_leader: Option<NodeId>,
    /// The first voters of an added shard. They never change, and are cleared once it has committed an entry.
    pub founders: BTreeSet<NodeId>,
}

/// Why a shard's replicas move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// A node is dead.
    Repair,
    /// A node is removed or replaced, or the shard needs another number of replicas.
    Membership,
    /// Too many replicas share a zone.
    Zones,
    /// A node holds more than its share.
    Balance,
}

impl Layout {
    /// Returns the number of message shards, including those that are still being formed.
    pub fn shard_count(&self) -> u32 {
        self.shards.keys().next_back().map_or(0, |last| last.get())
    }

    /// Returns the number of message shards that can take queues: those before the first that is being formed.
    pub fn formed_shard_count(&self) -> u32 {
        let formed = self.shards.iter().take_while(|(_, assignment)| assignment.founders.is_empty());
        formed.last().map_or(0, |(shard, _)| shard.get())
    }

    /// Returns a member's zone.
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node)?.zone.as_deref()
    }

    /// Whether a member counts as dead.
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_dead)
    }

    /// Whether any shard is assigned to a node.
    pub(super) fn uses(&self, node: NodeId) -> bool {
        self.shards.values().any(|assignment| assignment.voters.contains(&node))
    }

    /// Whether this layout may replace `current`. It was planned outside the log, possibly from an older catalog.
    pub(super) fn may_follow(&self, current: Option<&Self>, nodes: &Nodes) -> bool {
        let has_joined =
            |id: &NodeId| nodes.get(*id).is_some_and(|node| node.standing != MemberState::Invited);
        let is_valid = |(number, (shard, assignment)): (u32, (&ShardId, &Assignment))| {
            shard.get() == number && !assignment.voters.is_empty() && assignment.voters.iter().all(has_joined)
        };
        // Two sets of founders could elect two leaders.
        let is_retained = |(shard, old): (&ShardId, &Assignment)| {
            self.shards.get(shard).is_some_and(|new| new.founders.is_empty() || new.founders == old.founders)
        };
        nodes.feature_level() >= FeatureLevel::PLACEMENT
            && self.version.checked_sub(1) == Some(current.map_or(0, |current| current.version))
            && (1..=SHARDS_MAX).contains(&self.shard_count())
            && (0..).zip(&self.shards).all(is_valid)
            && current.is_none_or(|current| current.shards.iter().all(is_retained))
    }
}
