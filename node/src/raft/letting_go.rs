//! Discards a replica that was taken away from a running node: its state and messages, but not how far its log went.
//!
//! The node must never grant a vote that it would not have granted before, since the candidate may lack entries that
//! this node had acknowledged. So the node moves to a position that the shard's leader names, after everything that the
//! node had been sent, at which it is no voter: as if it had installed an empty snapshot. It votes like a replica with
//! a log up to that position, and does not stand for election.
//!
//! If the node gets a replica again, the replica starts with a snapshot from after this position. Until then the node
//! takes no entries: they would be applied to an empty state.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use bytes::Bytes;
use openraft::{RaftState, ServerState, async_runtime::watch::WatchReceiver as _};
use skein_proto::ids::NodeId;

use super::{
    group::RaftGroup,
    network::Transport,
    records::{self, Position},
    types::TypeConfig,
    wire::{Standpoint, Vote, entry_id},
};

impl RaftGroup {
    /// Returns where the shard stands, if this node is its leader and a majority has just confirmed that. `None`
    /// otherwise, and while the shard's replicas are being changed.
    ///
    /// A node that asks in order to take over this position passes its term as `asking_term`. It takes nothing from a
    /// leader of an earlier term, so such a leader hands leadership over.
    pub async fn standpoint(&self, asking_term: u64) -> Option<Standpoint> {
        if !self.confirm_leadership().await {
            return None;
        }
        if asking_term > self.leadership().borrow().term {
            tracing::info!(shard = %self.shard(), asking_term, "hands over, for a node that has seen a later term");
            self.hand_over_at_once().await;
            return None;
        }
        let (applied, membership) = self.replica().applied();
        let metrics = self.raft().metrics().borrow_watched().clone();
        let vote = Vote::from(metrics.vote);
        let leads = metrics.state == ServerState::Leader && vote.committed && vote.node == self.node();
        if !leads || metrics.membership_config.log_id() != membership.log_id() {
            return None;
        }
        let position = Position {
            applied,
            membership: membership.membership().clone(),
            membership_id: membership.log_id().as_ref().map(entry_id),
            ..Position::default()
        };
        Some(Standpoint { vote, position: Bytes::from(records::encode_position(&position)) })
    }

    /// Asks the shard's leader, as far as this node knows it, for its [`standpoint`](Self::standpoint).
    async fn leaders_standpoint(&self, transport: &dyn Transport, asking_term: u64) -> Option<Standpoint> {
        let leader = self.announced_leader()?;
        match leader == self.node() {
            true => self.standpoint(asking_term).await,
            false => transport.standpoint(leader, self.shard(), asking_term).await.ok(),
        }
    }

    /// The nodes that have a replica, voters or not, as agreed on by a majority up to now. `None` if there is no leader
    /// to ask, or while the replicas are being changed.
    pub async fn agreed_replicas(&self, transport: &dyn Transport) -> Option<BTreeSet<NodeId>> {
        let standpoint = self.leaders_standpoint(transport, 0).await?;
        let position = records::decode_position(&standpoint.position).ok()?;
        Some(position.membership.nodes().map(|(id, _)| NodeId::new(*id)).collect())
    }

    /// Whether this node still has data of a shard although the shard's leader says that this node has no replica.
    #[must_use]
    pub fn is_left_over(&self) -> bool {
        self.is_unwanted() && self.replica().applied().0.is_some() && !self.replica().is_hollow()
    }

    /// Discards what this node has of the shard, if the shard's leader says that this node has no replica. Returns
    /// false if the caller should try again later.
    pub async fn let_go(&self, transport: &dyn Transport) -> bool {
        // Set before the leader is asked, so that no entries arrive afterwards.
        self.letting_go().store(true, Ordering::Release);
        let has_let_go = self.try_to_let_go(transport).await;
        self.letting_go().store(false, Ordering::Release);
        has_let_go
    }

    async fn try_to_let_go(&self, transport: &dyn Transport) -> bool {
        let term = self.raft().server_metrics().borrow_watched().vote.leader_id.term;
        let Some(Standpoint { vote, position }) = self.leaders_standpoint(transport, term).await else {
            return false;
        };
        let Ok(position) = records::decode_position(&position) else { return false };
        if position.membership.get_node(&self.node().get()).is_some() {
            return false;
        }
        let read = |state: &RaftState<TypeConfig>| state.log_ids.last().map(entry_id);
        let Ok(last) = self.raft().with_raft_state(read).await else { return false };
        let rank = |id: Option<crate::log::EntryId>| id.map(|id| (id.term, id.index));
        if rank(last) > rank(position.applied) {
            return false;
        }
        match self.receiver().let_go(vote, &Position { is_hollow: true, ..position }).await {
            Ok(has_let_go) => has_let_go,
            Err(error) => {
                tracing::warn!(shard = %self.shard(), %error, "a replica that was taken away was not let go of");
                false
            }
        }
    }
}
