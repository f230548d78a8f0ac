//! Learns who leads shards that have no replica here: their leaders announce themselves to every node that listens.

use std::collections::BTreeSet;

use openraft::{async_runtime::watch::WatchReceiver as _, metrics::RaftServerMetrics};
use skein_proto::ids::{NodeId, ShardId};

use super::{group::RaftGroup, groups::RaftGroups, membership::ReplicaSet, types::TypeConfig};

/// A node's announcement that it leads a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Led {
    /// The shard.
    pub shard: ShardId,
    /// The term in which it leads the shard.
    pub term: u64,
    /// The nodes that have a replica.
    pub replicas: ReplicaSet,
    /// The nodes whose replica has nearly all of the log, the leader among them. Empty if the leader does not say.
    pub caught_up: BTreeSet<NodeId>,
}

/// The announcement of a shard's leader, as heard here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Heard {
    pub leader: NodeId,
    pub led: Led,
}

impl Heard {
    /// Whether `node` has no replica.
    pub(super) fn lacks(&self, node: NodeId) -> bool {
        !self.led.replicas.nodes().any(|other| other == node)
    }
}

/// Whether a node has a replica, according to its own raft unless that is behind what the shard's leader announces.
/// Only this announcement tells a node that its replica was taken away.
pub(super) fn is_here(node: NodeId, metrics: &RaftServerMetrics<TypeConfig>, heard: Option<&Heard>) -> bool {
    let knows_leader = metrics.current_leader.is_some();
    let is_behind = |heard: &Heard| heard.led.term >= metrics.vote.leader_id.term || !knows_leader;
    let was_taken = heard.is_some_and(|heard| heard.lacks(node) && is_behind(heard));
    metrics.membership_config.membership().get_node(&node.get()).is_some() && !was_taken
}

impl RaftGroup {
    /// Whether this node has a replica, as far as it knows. A replica does not count while it arrives as a snapshot.
    #[must_use]
    pub fn is_here(&self) -> bool {
        let metrics = self.raft().server_metrics();
        is_here(self.node(), &metrics.borrow_watched(), self.heard().borrow().as_ref())
    }

    /// Whether the shard's leader says that this node has no replica.
    pub(super) fn is_unwanted(&self) -> bool {
        self.heard().borrow().as_ref().is_some_and(|heard| heard.lacks(self.node()))
    }

    /// The shard's leader. Its announcement comes first: this node's replica may have been taken away without its
    /// knowledge.
    pub(super) fn announced_leader(&self) -> Option<NodeId> {
        let heard = self.heard().borrow().as_ref().map(|heard| heard.leader);
        heard.or(self.leadership().borrow().leader)
    }

    /// The nodes that have a replica, according to this node's replica or, without one, to the shard's leader.
    #[must_use]
    pub fn known_replicas(&self) -> ReplicaSet {
        let heard = || self.heard().borrow().as_ref().map(|heard| heard.led.replicas.clone());
        if self.is_here() { self.replica_set() } else { heard().unwrap_or_default() }
    }

    /// Whether this node's replica counts, and has nearly all of the log, as the shard's leader says.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        let has_caught_up =
            |heard: &Heard| heard.led.caught_up.is_empty() || heard.led.caught_up.contains(&self.node());
        // A node that leaves keeps its replica of the catalog, without a vote.
        let is_meant_to_last =
            self.shard() == ShardId::CATALOG || self.replica_set().voters.contains(&self.node());
        let counts = self.is_here() && is_meant_to_last;
        counts && (self.is_leader() || self.heard().borrow().as_ref().is_some_and(has_caught_up))
    }

    /// Notes what a node announces: that it leads the shard, or that it does not.
    fn hear(&self, from: NodeId, led: Option<&Led>) {
        let now = led.map(|led| Heard { leader: from, led: led.clone() });
        self.heard().send_if_modified(|known| {
            let is_news = match (&now, &*known) {
                (Some(now), Some(known)) => now.led.term >= known.led.term && now != known,
                (None, Some(known)) => known.leader == from,
                (now, None) => now.is_some(),
            };
            if is_news {
                *known = now;
            }
            is_news
        });
    }
}

impl RaftGroups {
    /// The shards that this node leads.
    #[must_use]
    pub fn led(&self) -> Vec<Led> {
        let led = self.iter().filter(|group| group.is_leader());
        led.map(|group| Led {
            shard: group.shard(),
            term: group.leadership().borrow().term,
            replicas: group.replica_set(),
            caught_up: group.caught_up().into_iter().chain([group.node()]).collect(),
        })
        .collect()
    }

    /// Notes all shards that a node leads. `led` is empty when the node is no longer heard.
    pub fn hear(&self, from: NodeId, led: &[Led]) {
        for group in self.iter() {
            group.hear(from, led.iter().find(|led| led.shard == group.shard()));
        }
    }
}
