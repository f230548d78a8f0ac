//! Membership changes, one step at a time. Each step is committed by a quorum of the old voters and a quorum of the new
//! (joint consensus).

pub(super) mod forced;
pub(super) mod replica_removal;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{
    BasicNode, ChangeMembers,
    async_runtime::watch::WatchReceiver as _,
    errors::{InitializeError, RaftError},
};
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

use super::{adapter::handle::RaftHandle, error::GroupFailure, replication::progress::Progress};

/// How long to wait until a change is committed. Then the controller plans again: the quorum may be gone.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long to wait until the first entry of a log is purged. If that takes longer, a new replica has to wait.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Why a shard's replicas were not changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// This node does not lead, another change is under way, or openraft rejects the change.
    #[error("{0}")]
    Refused(String),
    /// It is not known yet whether the replicas were changed.
    #[error("no quorum committed it within {CHANGE_WAIT_MAX:?}")]
    Unknown,
}

/// Changes one shard's membership, as its leader, and provides the snapshots that new replicas start from.
pub(crate) struct MembershipChanges {
    pub handle: Arc<RaftHandle>,
    pub progress: Progress,
}

impl MembershipChanges {
    /// Forms the group with these members. Does nothing if the group was formed before.
    pub(crate) async fn initialize(&self, members: &BTreeSet<NodeId>) -> Result<(), GroupFailure> {
        // Without addresses, which founders may write differently: all of them must begin with the same entry.
        let members: BTreeMap<u64, BasicNode> =
            members.iter().map(|id| (id.get(), BasicNode::default())).collect();
        match self.handle.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(GroupFailure { shard: self.handle.shard, reason: error.to_string() }),
        }
    }

    /// Adds a learner, which is brought up to date and does not vote yet.
    pub(crate) async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), MembershipError> {
        self.purge_first_entry().await?;
        let nodes = [(node.get(), BasicNode::new(address))].into();
        self.change_members(ChangeMembers::AddNodes(nodes), false).await?;
        self.renew_snapshot().await
    }

    /// Removes a learner.
    pub(crate) async fn drop_learner(&self, node: NodeId) -> Result<(), MembershipError> {
        self.change_members(ChangeMembers::RemoveNodes([node.get()].into()), false).await
    }

    /// Makes these nodes the voters, and no others. Previous voters that are not among them lose their replicas, except
    /// that of the catalog, in which they become learners.
    pub(crate) async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembershipError> {
        let voters = voters.iter().map(|node| node.get()).collect();
        let keeps_replicas = self.handle.shard == ShardId::CATALOG;
        self.change_members(ChangeMembers::ReplaceAllVoters(voters), keeps_replicas).await
    }

    /// Makes sure that a replica can catch up with a snapshot from this node. If the replica's node had one before, it
    /// takes no snapshot from before it was given one again. Whichever node leads must call this until the replica has
    /// caught up: a snapshot cannot be renewed while it is being sent, even if it is sent in vain.
    pub(crate) async fn renew_snapshot(&self) -> Result<(), MembershipError> {
        self.purge_first_entry().await?;
        let is_older = {
            let metrics = self.handle.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.snapshot.map(|id| id.index) < metrics.membership_config.log_id().map(|id| id.index)
        };
        if is_older {
            let failed = |failure: GroupFailure| MembershipError::Refused(failure.to_string());
            self.handle.checkpoint().await.map_err(failed)?;
        }
        Ok(())
    }

    /// As leader, works towards a snapshot from after an entry, for a replica that is being rebuilt. That replica asks
    /// again until it has one.
    pub(crate) async fn renew_snapshot_after(&self, index: u64) -> Result<(), GroupFailure> {
        if !self.handle.is_leader() {
            return Ok(());
        }
        if self.handle.last_log_index() <= index {
            let _ = time::timeout(self.handle.lease, self.handle.wait_for_quorum()).await;
            return self.progress.write_empty_entry(self.handle.clock.wall_ms()).await;
        }
        let saved = self.handle.raft.metrics().borrow_watched().snapshot.map(|id| id.index());
        if saved <= Some(index) {
            self.handle.checkpoint().await?;
        }
        if let Err(error) = self.purge_first_entry().await {
            tracing::debug!(shard = %self.handle.shard, %error, "no snapshot can be sent yet");
        }
        Ok(())
    }

    /// Purges the first entry of the log. A node that had a replica before needs a snapshot, and openraft sends one
    /// only to replicas that lack entries which are no longer in the log.
    async fn purge_first_entry(&self) -> Result<(), MembershipError> {
        let refused = |failure: &dyn std::fmt::Display| MembershipError::Refused(failure.to_string());
        let is_gone = || self.handle.raft.metrics().borrow_watched().purged.is_some();
        if is_gone() {
            return Ok(());
        }
        self.handle.checkpoint().await.map_err(|failure| refused(&failure))?;
        self.handle.raft.trigger().purge_log(0).await.map_err(|fatal| refused(&fatal))?;
        let mut metrics = self.handle.raft.metrics();
        let purged =
            async { while metrics.borrow_watched().purged.is_none() && metrics.changed().await.is_ok() {} };
        let _ = time::timeout(PURGE_WAIT_MAX, purged).await;
        if is_gone() { Ok(()) } else { Err(refused(&"the first entry of its log cannot be purged yet")) }
    }

    /// Voters that are removed keep their replicas, without a vote, if `keeps_replicas`.
    async fn change_members(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        keeps_replicas: bool,
    ) -> Result<(), MembershipError> {
        let changed = self.handle.raft.change_membership(change, keeps_replicas);
        match time::timeout(CHANGE_WAIT_MAX, changed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(refused)) => Err(MembershipError::Refused(refused.to_string())),
            Err(_) => Err(MembershipError::Unknown),
        }
    }
}
