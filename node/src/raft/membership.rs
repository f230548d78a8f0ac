//! Changes which nodes have a replica of a shard, one step at a time. Each step is agreed on by a majority of the
//! replicas before it and by a majority of those after it.

use std::{collections::BTreeSet, time::Duration};

use openraft::{BasicNode, ChangeMembers, async_runtime::watch::WatchReceiver as _};
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

use super::{
    group::{GroupFailure, RaftGroup},
    network::Transport,
};

/// How long to wait until a change is agreed on. Then it is looked at again: a majority may be gone.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long to wait until this replica has applied what the shard's leader has.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long to wait until the first entry of a log is purged. If that takes longer, a new replica has to wait.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The nodes that have a replica of a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The nodes that elect the leader, and of which a majority is counted.
    pub voters: BTreeSet<NodeId>,
    /// The nodes that are being brought up to date.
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

/// Why a shard's replicas were not changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// This node does not lead, another change is under way, or openraft rejects the change.
    #[error("{0}")]
    Refused(String),
    /// It is not known yet whether the replicas were changed.
    #[error("no majority agreed to it within {CHANGE_WAIT_MAX:?}")]
    Unknown,
}

impl RaftGroup {
    /// The nodes that have a replica, as far as this node knows: the newest change may not be agreed on yet.
    #[must_use]
    pub fn replica_set(&self) -> ReplicaSet {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let ids = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId::new).collect();
        ReplicaSet {
            voters: configs.last().map(ids).unwrap_or_default(),
            old_voters: configs.iter().rev().skip(1).flatten().copied().map(NodeId::new).collect(),
            learners: membership.learner_ids().map(NodeId::new).collect(),
            is_changing: configs.len() > 1,
        }
    }

    /// Waits until this replica has everything that was confirmed before the call, according to its leader. Returns
    /// false if the leader does not answer, or if this replica is far behind.
    pub async fn catch_up(&self, transport: &dyn Transport) -> bool {
        let Some(leader) = self.leadership().borrow().leader else { return false };
        let index = match leader == self.node() {
            true => self.read_index().await,
            false => transport.read_index(leader, self.shard()).await.ok(),
        };
        let Some(index) = index else { return false };
        time::timeout(APPLY_WAIT_MAX, self.replica().wait_applied(index)).await.is_ok()
    }

    /// Gives a node a replica that is brought up to date, and does not vote yet.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), MembershipError> {
        self.let_go_of_first_entry().await?;
        let nodes = [(node.get(), BasicNode::new(address))].into();
        self.change_members(ChangeMembers::AddNodes(nodes), false).await?;
        self.renew_snapshot().await
    }

    /// Makes sure that a replica can catch up with a snapshot from this node. If the replica's node had one before, it
    /// takes no snapshot from before it was given one again. Whichever node leads must call this until the replica has
    /// caught up: a snapshot cannot be renewed while it is being sent, even if it is sent in vain.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn renew_snapshot(&self) -> Result<(), MembershipError> {
        self.let_go_of_first_entry().await?;
        let is_older = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            metrics.snapshot.map(|id| id.index) < metrics.membership_config.log_id().map(|id| id.index)
        };
        if is_older {
            let failed = |failure: GroupFailure| MembershipError::Refused(failure.to_string());
            self.checkpoint().await.map_err(failed)?;
        }
        Ok(())
    }

    /// Purges the first entry of the log. A node that had a replica before needs a snapshot, and openraft sends one
    /// only to replicas that lack entries which are no longer in the log.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub(super) async fn let_go_of_first_entry(&self) -> Result<(), MembershipError> {
        let refused = |failure: &dyn std::fmt::Display| MembershipError::Refused(failure.to_string());
        let is_gone = || self.raft().metrics().borrow_watched().purged.is_some();
        if is_gone() {
            return Ok(());
        }
        self.checkpoint().await.map_err(|failure| refused(&failure))?;
        self.raft().trigger().purge_log(0).await.map_err(|fatal| refused(&fatal))?;
        let mut metrics = self.raft().metrics();
        let purged =
            async { while metrics.borrow_watched().purged.is_none() && metrics.changed().await.is_ok() {} };
        let _ = time::timeout(PURGE_WAIT_MAX, purged).await;
        if is_gone() { Ok(()) } else { Err(refused(&"the beginning of its log is still needed")) }
    }

    /// Takes away a replica that does not vote.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn drop_learner(&self, node: NodeId) -> Result<(), MembershipError> {
        self.change_members(ChangeMembers::RemoveNodes([node.get()].into()), false).await
    }

    /// Makes these nodes the voters, and no others. Previous voters that are not among them lose their replicas, except
    /// that of the catalog: a node that leaves learns from it what becomes of its other replicas.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembershipError> {
        let voters = voters.iter().map(|node| node.get()).collect();
        let keeps_replicas = self.shard() == ShardId::CATALOG;
        self.change_members(ChangeMembers::ReplaceAllVoters(voters), keeps_replicas).await
    }

    /// Voters that are removed keep their replicas, without a vote, if `keeps_replicas`.
    async fn change_members(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        keeps_replicas: bool,
    ) -> Result<(), MembershipError> {
        let changed = self.raft().change_membership(change, keeps_replicas);
        match time::timeout(CHANGE_WAIT_MAX, changed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(refused)) => Err(MembershipError::Refused(refused.to_string())),
            Err(_) => Err(MembershipError::Unknown),
        }
    }
}
