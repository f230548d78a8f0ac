//! A running openraft instance and the shard's data, shared by all parts of a group.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use openraft::{
    Instant as _, RaftMetrics, RaftState, ReadPolicy, async_runtime::watch::WatchReceiver as _,
    errors::Fatal, raft::linearizable_read::Linearizer,
};
use skein_node_env::{
    clock::{Clock, Trust},
    watches::ReadWatch as _,
};
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::log::EntryId;
use skein_proto::ids::{NodeId, ShardId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time,
};

use super::{
    heartbeat_acks::{HeartbeatAcks, Stamp},
    state_machine::Raft,
};
use crate::{
    error::GroupFailure,
    state::{replica::Replica, store::ShardStore},
    topology::{Leadership, ReplicaSet},
    transport::{PeerCondition, Transport},
    types::{RaftVote, TypeConfig},
    wire::{ReplicaStatus, Vote, VoteRequest, VoteResponse, entry_id},
};

/// One shard's openraft instance on this node.
pub(crate) struct RaftHandle {
    pub node: NodeId,
    pub shard: ShardId,
    pub raft: Raft,
    pub store: ShardStore,
    pub clock: Clock,
    pub transport: Arc<dyn Transport>,
    /// The leader lease: how long followers that answered a leader elect no other.
    pub lease: Duration,
    pub leadership: watch::Receiver<Leadership>,
    pub heartbeat_acks: HeartbeatAcks,
    pub failures: mpsc::UnboundedSender<GroupFailure>,
    /// Whether the group was asked to stop.
    pub is_stopping: AtomicBool,
}

impl RaftHandle {
    pub(crate) fn replica(&self) -> &Arc<Replica> {
        &self.store.replica
    }

    /// Whether this node leads, as far as it knows.
    pub(crate) fn is_leader(&self) -> bool {
        self.leadership.current().leader == Some(self.node)
    }

    /// Returns the trust that this node's clock still lacks to give entries their time. The only voter of a shard asks
    /// the other nodes, but cannot wait until one runs.
    pub(crate) fn awaited_trust(&self) -> Option<Trust> {
        let trust = self.clock.trust();
        let needed = || if self.voters().len() > 1 { Trust::Guessed } else { Trust::Alone };
        (trust < Trust::Guessed).then(needed).filter(|needed| trust < *needed)
    }

    pub(crate) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    pub(crate) fn last_log_index(&self) -> u64 {
        self.metrics().last_log_index.unwrap_or_default()
    }

    /// The approximate number of bytes in the shard's log after an entry.
    pub(crate) fn log_bytes_after(&self, index: u64) -> u64 {
        self.store.log.bytes_after(self.shard, index)
    }

    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.raft.voter_ids().map(NodeId::new).collect()
    }

    /// The conditions of the other voters.
    pub(crate) fn voter_conditions(&self) -> Vec<PeerCondition> {
        let others = self.voters().into_iter().filter(|voter| *voter != self.node);
        others.map(|voter| self.transport.condition(voter)).collect()
    }

    /// How long a leader waits for a quorum: longer than the lease while the nodes are overloaded.
    pub(crate) fn stretched_lease(&self) -> Duration {
        self.lease + self.voter_conditions().iter().map(|peer| peer.grace).max().unwrap_or_default()
    }

    /// The network's round trip to the nearest quorum.
    pub(crate) fn quorum_round_trip(&self) -> Duration {
        let mut peers = self.voter_conditions();
        peers.sort_by_key(|peer| (peer.is_silent || peer.is_stalled, peer.round_trip));
        peers.get(peers.len().saturating_sub(1) / 2).map(|peer| peer.round_trip).unwrap_or_default()
    }

    /// How long ago the last request was sent that a quorum has answered. `None` if there is none, or no need for one.
    pub(crate) fn quorum_ack_age(&self) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let age = metrics.last_quorum_acked.as_ref()?.elapsed();
        (age < self.lease || metrics.membership_config.voter_ids().count() > 1).then_some(age)
    }

    /// The newest membership in this replica's log, committed or not.
    pub(crate) fn replica_set(&self) -> ReplicaSet {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let ids = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId::new).collect();
        ReplicaSet {
            voters: configs.last().map(ids).unwrap_or_default(),
            old_voters: configs.iter().rev().skip(1).flatten().copied().map(NodeId::new).collect(),
            learners: membership.non_write_voter_ids().map(NodeId::new).collect(),
            is_changing: configs.len() > 1,
        }
    }

    /// This replica's vote and the end of its log. `None` if the group has stopped.
    pub(crate) async fn status(&self) -> Option<ReplicaStatus> {
        let (answer, answered) = oneshot::channel();
        let read = |state: &RaftState<TypeConfig>| {
            // The caller may be gone, which openraft would take for an error.
            let _ = answer.send((*state.vote_ref(), state.log_ids.last().copied()));
        };
        self.raft.external_request(read).await.ok()?;
        let (vote, last) = answered.await.ok()?;
        Some(ReplicaStatus { vote: vote.into(), last: last.as_ref().map(entry_id) })
    }

    /// Confirms leadership with a quorum, and waits until the read index is applied. False if this node does not lead.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let Some(linearizer) = self.linearizer().await else { return false };
        linearizer.await_ready(&self.raft).await.is_ok()
    }

    /// Raft's read index. `None` if this node does not lead.
    pub(crate) async fn read_index(&self) -> Option<u64> {
        Some(self.linearizer().await?.read_log_id().index())
    }

    /// Returns the read index once a quorum has acknowledged a heartbeat that was sent after the call. `None` if that
    /// does not happen within a lease.
    async fn linearizer(&self) -> Option<Linearizer<TypeConfig>> {
        // openraft logs an error for each call after it has stopped.
        if self.raft.metrics().borrow_watched().running_state.is_err() {
            return None;
        }
        let round = self.heartbeat_acks.start_round();
        let confirm = async {
            // This sends heartbeats. If they are lost, the ticker sends the next ones.
            let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.ok()?;
            let since = Stamp { term: entry_id(linearizer.read_log_id().log_id()).term, round };
            if !is_planted(Bug::DeposedLeaderReads) {
                self.heartbeat_acks.wait_for_quorum(self.node, &self.replica_set(), since).await;
            }
            Some(linearizer)
        };
        time::timeout(self.stretched_lease(), Box::pin(confirm)).await.ok()?
    }

    /// If this node has just been elected, waits until a quorum has acknowledged it. openraft refuses proposals until
    /// then.
    pub(crate) async fn wait_for_quorum(&self) {
        let mut metrics = self.raft.metrics();
        loop {
            let is_acknowledged = {
                let metrics = metrics.borrow_watched();
                metrics.last_quorum_acked.is_some() || metrics.membership_config.voter_ids().count() <= 1
            };
            if is_acknowledged || !self.is_leader() || metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Moves on to a later term, as a follower that votes for no candidate in it.
    pub(crate) async fn abstain(&self, term: u64) {
        // No node has the id 0, and no log is longer.
        let vote = Vote { term, node: NodeId::new(0), committed: false };
        let last = Some(EntryId { term: u64::MAX, index: 0 });
        let request =
            VoteRequest { shard: self.shard, vote, last, leadership_transfer: true, pre_vote: false };
        // If this is refused, the replica is in that term or a later one already, or has stopped.
        self.answer_vote(request).await;
    }

    /// Lets openraft answer a request for a vote or a pre-vote. `None` if the group has stopped.
    pub(crate) async fn answer_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        let ask = async |own_vote| {
            let asked = request.into_raft(own_vote);
            if request.pre_vote { self.raft.pre_vote(asked).await } else { self.raft.vote(asked).await }.ok()
        };
        let saved = self.vote();
        let mut response = ask(saved).await?;
        // A transfer must name the vote that it overrides, and the newest one may not be saved yet.
        if request.leadership_transfer && !response.vote_granted && response.vote != saved {
            response = ask(response.vote).await?;
        }
        Some(VoteResponse::from_raft(&response))
    }

    /// Returns this replica's saved vote.
    pub(crate) fn vote(&self) -> RaftVote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// Saves a checkpoint if anything was applied since the last one. False if a snapshot that is being sent pins it.
    pub(crate) async fn checkpoint(&self) -> Result<bool, GroupFailure> {
        let applied = self.metrics().last_applied;
        let is_saved = applied.is_none() || applied == self.metrics().snapshot;
        let Some(_changing) = self.store.checkpoint.try_change() else { return Ok(is_saved) };
        if is_saved {
            // Pages may have been read again since the checkpoint was saved.
            self.store.spill();
            return Ok(true);
        }
        self.raft.trigger().snapshot().await.map_err(|fatal| self.failure(&fatal))?;
        let mut progress = self.raft.metrics();
        while progress.borrow_watched().snapshot < applied {
            if progress.changed().await.is_err() {
                let cause = progress.borrow_watched().running_state.clone().err();
                return Err(self.failure(&cause.unwrap_or(Fatal::Stopped)));
            }
        }
        Ok(true)
    }

    pub(crate) fn failure(&self, fatal: &Fatal<TypeConfig>) -> GroupFailure {
        GroupFailure { shard: self.shard, reason: fatal.to_string() }
    }
}
