//! Garbage-collects a replica that was removed from a running node: its state and messages, but not how far its log
//! went.
//!
//! The node must never grant a vote that it would not have granted before, since the candidate may lack entries that
//! this node had acknowledged. So the node moves to a position that the shard's leader names, after everything that the
//! node had been sent, at which it is no voter: as if it had installed an empty snapshot. It votes like a replica with
//! a log up to that position, and does not stand for election.
//!
//! If the node gets a replica again, the replica starts with a snapshot from after this position. Until then the node
//! takes no entries: they would be applied to an empty state.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use openraft::{RaftState, ServerState, async_runtime::watch::WatchReceiver as _};
use skein_node_env::watches::ReadWatch as _;
use skein_proto::ids::NodeId;

use crate::{
    adapter::handle::RaftHandle,
    codec::metadata::{self, Position},
    election::{leader_hints::LeaderHints, transfer::LeadershipTransfer},
    snapshot::SnapshotReceiver,
    transport::Transport,
    types::TypeConfig,
    wire::{LeaderStatus, Vote, entry_id},
};

/// Both sides of removing a replica: the node that discards it, and the leader that names the position.
pub(crate) struct ReplicaRemoval {
    pub handle: Arc<RaftHandle>,
    pub hints: LeaderHints,
    pub transfer: Arc<LeadershipTransfer>,
    pub receiver: Arc<SnapshotReceiver>,
    /// While this is set, the follower takes no entries.
    pub is_being_removed: Arc<AtomicBool>,
}

impl ReplicaRemoval {
    /// Returns the shard's position, if this node is its leader and a quorum has just confirmed that. `None` otherwise,
    /// and while the shard's replicas are being changed.
    ///
    /// A node that asks in order to take over this position passes its term as `asking_term`. It takes nothing from a
    /// leader of an earlier term, so such a leader transfers leadership.
    pub(crate) async fn leader_status(&self, asking_term: u64) -> Option<LeaderStatus> {
        if !self.handle.confirm_leadership().await {
            return None;
        }
        if asking_term > self.handle.leadership.current().term {
            let shard = self.handle.shard;
            tracing::info!(%shard, asking_term, "transferring leadership: a peer has seen a later term");
            self.transfer.transfer_at_once().await;
            return None;
        }
        let (applied, membership) = self.handle.replica().applied();
        let metrics = self.handle.metrics();
        let vote = Vote::from(metrics.vote);
        let leads = metrics.state == ServerState::Leader && vote.committed && vote.node == self.handle.node;
        if !leads || metrics.membership_config.log_id() != membership.log_id() {
            return None;
        }
        let position = Position {
            applied,
            membership: membership.membership().clone(),
            membership_id: membership.log_id().as_ref().map(entry_id),
            ..Position::default()
        };
        Some(LeaderStatus { vote, position: Bytes::from(metadata::encode_position(&position)) })
    }

    /// Asks the shard's leader, as far as this node knows it, for its [status](Self::leader_status).
    async fn ask_leader(&self, transport: &dyn Transport, asking_term: u64) -> Option<LeaderStatus> {
        let leader = self.hints.leader()?;
        match leader == self.handle.node {
            true => self.leader_status(asking_term).await,
            false => transport.standpoint(leader, self.handle.shard, asking_term).await.ok(),
        }
    }

    /// The nodes that have a replica, voters or not, in the committed membership. `None` if there is no leader to ask,
    /// or while the replicas are being changed.
    pub(crate) async fn agreed_replicas(&self, transport: &dyn Transport) -> Option<BTreeSet<NodeId>> {
        let status = self.ask_leader(transport, 0).await?;
        let position = metadata::decode_position(&status.position).ok()?;
        Some(position.membership.nodes().map(|(id, _)| NodeId::new(*id)).collect())
    }

    /// Whether this node still has data of a shard although the shard's leader says that this node has no replica.
    pub(crate) fn is_garbage(&self) -> bool {
        let RaftHandle { store, shard, .. } = &*self.handle;
        // A founder that was replaced before it heard from a leader has applied nothing, but its entry pins a segment.
        let has_data = || store.replica.applied().0.or(store.log.shard_state(*shard).last).is_some();
        self.hints.excludes_this_node() && !store.replica.is_hollow() && has_data()
    }

    /// Discards this node's data for the shard, if the shard's leader says that this node has no replica. Returns false
    /// if the caller should try again later.
    pub(crate) async fn remove(&self, transport: &dyn Transport) -> bool {
        // Set before the leader is asked, so that no entries arrive afterwards.
        self.is_being_removed.store(true, Ordering::Release);
        let is_removed = self.try_remove(transport).await;
        self.is_being_removed.store(false, Ordering::Release);
        is_removed
    }

    async fn try_remove(&self, transport: &dyn Transport) -> bool {
        let term = self.handle.raft.server_metrics().borrow_watched().vote.leader_id.term;
        let Some(LeaderStatus { vote, position }) = self.ask_leader(transport, term).await else {
            return false;
        };
        let Ok(position) = metadata::decode_position(&position) else { return false };
        if position.membership.get_node(&self.handle.node.get()).is_some() {
            return false;
        }
        let read = |state: &RaftState<TypeConfig>| state.log_ids.last().map(entry_id);
        let Ok(last) = self.handle.raft.with_raft_state(read).await else { return false };
        let rank = |id: Option<skein_node_storage::log::EntryId>| id.map(|id| (id.term, id.index));
        if rank(last) > rank(position.applied) {
            return false;
        }
        match self.receiver.install_empty(vote, &Position { is_hollow: true, ..position }).await {
            Ok(is_removed) => is_removed,
            Err(error) => {
                tracing::warn!(shard = %self.handle.shard, %error, "a removed replica was not garbage-collected");
                false
            }
        }
    }
}
