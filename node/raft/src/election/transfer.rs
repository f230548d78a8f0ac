//! Leadership transfer: to a given node, or to the follower that has most of the log.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::{RaftMetrics, ServerState, async_runtime::watch::WatchReceiver as _};
use skein_node_env::watches::ReadWatch as _;
use skein_proto::ids::NodeId;
use tokio::time;

use super::eligibility::Eligibility;
use crate::{
    adapter::handle::RaftHandle,
    replication::{
        pacing::Pacer,
        pause::{Pause, PauseGuard},
        progress::{LACKING_ENTRIES_MAX, Progress},
    },
    topology::Leadership,
    transport::Transport,
    types::TypeConfig,
};

/// How long to wait until the target of a transfer leads. After that, another node may lead.
const TAKEN_WITHIN: Duration = Duration::from_secs(3);

/// How long to wait for entries in flight before a transfer.
const QUIET_WITHIN: Duration = Duration::from_millis(100);

/// Why leadership was not transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This node does not lead.
    #[error("this node does not lead the shard")]
    NotLeader,
    /// The other node has no replica.
    #[error("it has no replica of the shard")]
    NotAReplica,
    /// The other node is down, or catching up.
    #[error(
        "it lacks {entries} entries of the shard's log, and may lack {LACKING_ENTRIES_MAX}, and as many bytes as go \
         with a few large ones"
    )]
    Behind {
        /// How many entries it lacks.
        entries: u64,
    },
    /// The other node does not answer, or not in time, is starting, or has a damaged log.
    #[error("it did not confirm in time that it is eligible to lead")]
    NotFit,
    /// The other node was asked, and did not take over.
    #[error("it did not take over within {TAKEN_WITHIN:?}, or another one was faster")]
    NotTaken,
}

/// Transfers one shard's leadership away from this node.
pub(crate) struct LeadershipTransfer {
    pub handle: Arc<RaftHandle>,
    pub progress: Progress,
    pub eligibility: Arc<Eligibility>,
    pub pause: Pause,
    pub pacer: Pacer,
}

impl LeadershipTransfer {
    /// Returns those of the given nodes that answer that their replica could lead.
    pub(crate) async fn fit_among(
        &self,
        nodes: &BTreeSet<NodeId>,
        transport: &dyn Transport,
    ) -> BTreeSet<NodeId> {
        let shard = self.handle.shard;
        let others = nodes.iter().copied().filter(|node| *node != self.handle.node);
        let asked = others.map(|node| async move {
            let standings = transport.standings(node, vec![shard]).await.ok()?;
            standings.iter().any(|(answered, _)| *answered == shard).then_some(node)
        });
        let own = self.eligibility.status().await.map(|_| self.handle.node).filter(|own| nodes.contains(own));
        join_all(asked).await.into_iter().chain([own]).flatten().collect()
    }

    /// Transfers leadership to a replica, and waits until it leads. Returns the term in which it does.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub(crate) async fn transfer_to(
        &self,
        to: NodeId,
        transport: &dyn Transport,
    ) -> Result<u64, TransferError> {
        let mut leadership = self.handle.leadership.clone();
        let now = *leadership.current();
        if now.leader == Some(to) {
            return Ok(now.term);
        }
        let metrics = self.handle.metrics();
        let responsive = self.progress.responsive(&metrics);
        let Some(followers) = metrics.replication.filter(|_| self.handle.is_leader()) else {
            return Err(TransferError::NotLeader);
        };
        let matched = followers.get(&to.get()).filter(|_| self.handle.voters().contains(&to));
        let matched = matched.ok_or(TransferError::NotAReplica)?.as_ref().map(|id| id.index());
        let end = |last: Option<u64>| last.map_or(0, |last| last + 1);
        let entries = end(metrics.last_log_index).saturating_sub(end(matched));
        if !responsive.contains(&to) {
            return Err(TransferError::NotFit);
        }
        if !self.progress.caught_up().contains(&to) {
            return Err(TransferError::Behind { entries });
        }
        // The shard has no leader while the replica takes over, so only a replica that says it could lead is asked.
        if !self.fit_among(&[to].into(), transport).await.contains(&to) {
            return Err(TransferError::NotFit);
        }
        let _paused = self.quiesce(to).await;
        let term = leadership.current().term;
        let asked = self.handle.raft.trigger().transfer_leader(to.get()).await;
        asked.map_err(|_| TransferError::NotLeader)?;
        // Commands that wait meanwhile wait only until somebody leads, be it this node again.
        let taken = leadership.wait_for(|now| self.is_followed(now, term));
        match time::timeout(TAKEN_WITHIN, taken).await {
            Ok(Ok(now)) if now.leader == Some(to) => Ok(now.term),
            _ => Err(TransferError::NotTaken),
        }
    }

    /// Transfers leadership to the follower that has most of the log, if this node leads and there is one. Followers
    /// that answer in time come first. A follower that should not lead, being among the `spared`, is asked only if no
    /// other one has nearly all of the log. Waits until another node leads, and returns the node that was asked. If
    /// that one is not elected, and this node leads again, asks once more.
    pub(crate) async fn hand_over(&self, spared: &BTreeSet<NodeId>) -> Option<NodeId> {
        loop {
            let to = self.nearest_follower(spared)?;
            let mut leadership = self.handle.leadership.clone();
            let term = leadership.current().term;
            let _paused = self.quiesce(to).await;
            self.handle.raft.trigger().transfer_leader(to.get()).await.ok()?;
            let is_elected = leadership.wait_for(|now| self.is_followed(now, term));
            match time::timeout(TAKEN_WITHIN, is_elected).await {
                Ok(Ok(now)) if now.leader == Some(self.handle.node) => {}
                // An error inside means that the group has stopped, and no longer leads.
                Ok(_) => return Some(to),
                Err(_) => {}
            }
        }
    }

    /// Asks the follower that has most of the log to lead, without waiting for entries in flight. Returns the node that
    /// was asked.
    pub(crate) async fn transfer_at_once(&self) -> Option<NodeId> {
        let to = self.nearest_follower(&BTreeSet::new())?;
        self.handle.raft.trigger().transfer_leader(to.get()).await.ok()?;
        Some(to)
    }

    /// Stops this replica from leading and from standing for election, because its log is damaged.
    pub(crate) async fn step_back(&self) {
        self.eligibility.forbid();
        if self.handle.is_leader()
            && let Some(to) = self.transfer_at_once().await
        {
            tracing::warn!(shard = %self.handle.shard, %to, "handed leadership over: this node's log is damaged");
        }
    }

    /// Stops leading, or standing for election: by a transfer if that is quick, and otherwise all the same.
    pub(crate) async fn step_down(&self) {
        let mut metrics = self.handle.raft.server_metrics();
        let is_active = |state| matches!(state, ServerState::Leader | ServerState::Candidate);
        if self.handle.is_leader() && self.transfer_at_once().await.is_some() {
            let follows = async {
                while is_active(metrics.borrow_watched().state) && metrics.changed().await.is_ok() {}
            };
            let _ = time::timeout(self.handle.lease, follows).await;
        }
        let (state, term) = {
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.vote.leader_id.term)
        };
        if is_active(state) {
            self.handle.abstain(term + 1).await;
        }
    }

    /// Stops proposing, and waits up to [`QUIET_WITHIN`] until the deferred commands are applied.
    pub(crate) async fn flush(&self) -> PauseGuard {
        let paused = self.pause.begin_after_flush();
        if self.handle.is_leader() {
            let _ = time::timeout(QUIET_WITHIN, paused.wait_idle()).await;
        }
        paused
    }

    /// Whether another node leads, or this one again after `term`, in which it transferred leadership.
    fn is_followed(&self, now: &Leadership, term: u64) -> bool {
        now.leader.is_some_and(|leader| leader != self.handle.node || now.term > term)
    }

    fn nearest_follower(&self, spared: &BTreeSet<NodeId>) -> Option<NodeId> {
        let metrics = self.handle.metrics();
        let (voters, responsive) = (self.handle.voters(), self.progress.responsive(&metrics));
        let preferred = &self.progress.caught_up() - spared;
        let followers = metrics.replication?;
        let others = followers.iter().map(|(id, matched)| (NodeId::new(*id), matched.as_ref()));
        let (to, matched) = others
            .filter(|(node, _)| *node != self.handle.node && voters.contains(node))
            .max_by_key(|(node, matched)| {
                (preferred.contains(node), responsive.contains(node), matched.map(|id| id.index()))
            })?;
        matched.map(|_| to)
    }

    /// Stops proposing, and waits up to [`QUIET_WITHIN`] until no entry is in flight and the target has them all.
    /// Otherwise nothing could be confirmed from the moment when this node ceases to lead until the other one has
    /// written its missing entries. Commands that come meanwhile wait until the other one leads, and are then refused.
    async fn quiesce(&self, to: NodeId) -> PauseGuard {
        let paused = self.pause.begin_after_flush();
        self.pacer.recall_spare();
        let is_quiet = async {
            paused.wait_idle().await;
            let has_all = |metrics: &RaftMetrics<TypeConfig>| {
                let matched =
                    metrics.replication.as_ref().and_then(|followers| followers.get(&to.get())?.as_ref());
                metrics.replication.is_none() || matched.map(|id| id.index()) >= metrics.last_log_index
            };
            let mut metrics = self.handle.raft.metrics();
            while !has_all(&metrics.borrow_watched()) && metrics.changed().await.is_ok() {}
        };
        // If the time runs out, the other replica catches up afterwards.
        let _ = time::timeout(QUIET_WITHIN, is_quiet).await;
        paused
    }
}
