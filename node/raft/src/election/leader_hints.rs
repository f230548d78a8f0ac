//! Leader hints: leaders announce themselves to every node, so that a node without a replica can route to them, and
//! learns when its own replica was removed.

use std::{collections::BTreeSet, sync::Arc};

use openraft::{async_runtime::watch::WatchReceiver as _, metrics::RaftServerMetrics};
use skein_node_env::watches::ReadWatch as _;
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::watch;

use crate::{adapter::handle::RaftHandle, topology::ReplicaSet, types::TypeConfig};

/// A node's announcement that it leads a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderAnnouncement {
    /// The shard.
    pub shard: ShardId,
    /// The term in which it leads the shard.
    pub term: u64,
    /// The nodes that have a replica.
    pub replicas: ReplicaSet,
    /// The nodes whose replica has nearly all of the log, the leader among them. Empty if the leader does not say.
    pub caught_up: BTreeSet<NodeId>,
}

/// An announcement that this node has received, and its sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaderHint {
    pub leader: NodeId,
    pub announced: LeaderAnnouncement,
}

/// The newest hint for one shard. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaderHints {
    handle: Arc<RaftHandle>,
    newest: watch::Sender<Option<LeaderHint>>,
}

impl LeaderHints {
    pub(crate) fn new(handle: Arc<RaftHandle>) -> Self {
        Self { handle, newest: watch::Sender::new(None) }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<LeaderHint>> {
        self.newest.subscribe()
    }

    /// Records a node's announcement: that it leads the shard, or that it does not.
    pub(crate) fn note(&self, from: NodeId, announced: Option<&LeaderAnnouncement>) {
        let now = announced.map(|announced| LeaderHint { leader: from, announced: announced.clone() });
        self.newest.send_if_modified(|known| {
            let is_newer = match (&now, &*known) {
                (Some(now), Some(known)) => now.announced.term >= known.announced.term && now != known,
                (None, Some(known)) => known.leader == from,
                (now, None) => now.is_some(),
            };
            if is_newer {
                *known = now;
            }
            is_newer
        });
    }

    /// Whether this node has a replica, as far as it knows.
    pub(crate) fn has_replica(&self) -> bool {
        let metrics = self.handle.raft.server_metrics();
        has_replica(self.handle.node, &metrics.borrow_watched(), self.newest.current().as_ref())
    }

    /// Whether the shard's leader says that this node has no replica.
    pub(crate) fn excludes_this_node(&self) -> bool {
        self.newest.current().as_ref().is_some_and(|hint| hint.excludes(self.handle.node))
    }

    /// The shard's leader. The hint comes first: this node's replica may have been removed without its knowledge.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let hinted = self.newest.current().as_ref().map(|hint| hint.leader);
        hinted.or(self.handle.leadership.current().leader)
    }

    /// The nodes that have a replica, according to this node's replica or, without one, to the hint.
    pub(crate) fn known_replicas(&self) -> ReplicaSet {
        let hinted = || self.newest.current().as_ref().map(|hint| hint.announced.replicas.clone());
        if self.has_replica() { self.handle.replica_set() } else { hinted().unwrap_or_default() }
    }

    /// The nodes that have nearly all of the log, according to the hint.
    pub(crate) fn caught_up(&self) -> BTreeSet<NodeId> {
        self.newest.current().as_ref().map(|hint| hint.announced.caught_up.clone()).unwrap_or_default()
    }

    /// Whether this node's replica counts, and has nearly all of the log according to the hint.
    pub(crate) fn has_caught_up(&self) -> bool {
        let RaftHandle { node, shard, .. } = &*self.handle;
        let has_caught_up = |hint: &LeaderHint| {
            hint.announced.caught_up.is_empty() || hint.announced.caught_up.contains(node)
        };
        // The catalog's learners are permanent.
        let is_meant_to_last = *shard == ShardId::CATALOG || self.handle.replica_set().voters.contains(node);
        let counts = self.has_replica() && is_meant_to_last;
        counts && (self.handle.is_leader() || self.newest.current().as_ref().is_some_and(has_caught_up))
    }
}

impl LeaderHint {
    fn excludes(&self, node: NodeId) -> bool {
        !self.announced.replicas.nodes().any(|other| other == node)
    }
}

/// Whether a node has a replica, according to its own membership unless the hint is newer. Only the hint tells a node
/// that its replica was removed.
pub(super) fn has_replica(
    node: NodeId,
    metrics: &RaftServerMetrics<TypeConfig>,
    hint: Option<&LeaderHint>,
) -> bool {
    let knows_leader = metrics.current_leader.is_some();
    let is_newer = |hint: &LeaderHint| hint.announced.term >= metrics.vote.leader_id.term || !knows_leader;
    let was_removed = hint.is_some_and(|hint| hint.excludes(node) && is_newer(hint));
    metrics.membership_config.membership().get_node(&node.get()).is_some() && !was_removed
}
