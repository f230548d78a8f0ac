//! Decides whether a replica may vote and stand for election. One that may lack entries that it has acknowledged, or
//! whose state is wrong, could otherwise undo committed entries.

use std::sync::Arc;

use futures::future;
use skein_node_env::{lock::Mutex, watches::ReadWatch as _};
use skein_node_storage::log::ShardLoss;
use tokio::sync::watch;

use crate::{
    adapter::handle::RaftHandle,
    wire::{ReplicaStatus, TransferRequest, Vote, VoteRequest, VoteResponse},
};

/// One replica's part in elections.
pub(crate) struct Eligibility {
    handle: Arc<RaftHandle>,
    /// The replica's part of a possibly lost last write of the log; cleared once it has recovered.
    pub(super) lost: watch::Sender<Option<ShardLoss>>,
    conditions: Mutex<Conditions>,
}

/// Decides, together with the replica's integrity, whether openraft's timer may start an election.
#[derive(Default)]
struct Conditions {
    /// Whether the node lets the replica stand for election.
    is_allowed: bool,
    /// Whether the replica has had a message from its leader recently enough, given the present delays.
    has_leader: bool,
}

impl Eligibility {
    /// The replica does not stand for election before it is [allowed](Self::allow) to.
    pub(crate) fn new(handle: Arc<RaftHandle>) -> Self {
        let lost = watch::Sender::new(handle.store.log.lost_write().and_then(|lost| lost.of(handle.shard)));
        Self { handle, lost, conditions: Mutex::default() }
    }

    /// Watches the replica's part of a possibly lost write while it recovers.
    pub(crate) fn lost(&self) -> watch::Receiver<Option<ShardLoss>> {
        self.lost.subscribe()
    }

    /// For a shard that was added after the write was lost, or whose loss an operator has accepted.
    pub(crate) fn clear_loss(&self) {
        self.lost.send_replace(None);
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.lost.current().is_some()
    }

    /// Whether the replica may have promised a later leader to take no entries from this one.
    pub(crate) fn may_have_lost_vote(&self) -> bool {
        *self.lost.current() == Some(ShardLoss::Unknown)
    }

    /// Lets the replica stand for election whenever it is intact.
    pub(crate) fn allow(&self) {
        self.configure(|conditions| conditions.is_allowed = true);
    }

    /// Keeps the replica from standing for election.
    pub(super) fn forbid(&self) {
        self.configure(|conditions| conditions.is_allowed = false);
    }

    /// Must be called whenever the replica has become intact, or ceased to be.
    pub(crate) fn refresh(&self) {
        self.configure(|_| {});
    }

    /// Holds back elections by timer while the replica has a leader.
    pub(super) fn note_leader(&self, has_leader: bool) {
        self.configure(|conditions| conditions.has_leader = has_leader);
    }

    /// The replica's vote and the end of its log. `None` if it may not lead, or if the group has stopped.
    pub(crate) async fn status(&self) -> Option<ReplicaStatus> {
        if self.may_lead() { self.handle.status().await } else { None }
    }

    /// Answers a candidate. `None` if the group has failed, or if this replica's log is damaged.
    pub(crate) async fn handle_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        let RaftHandle { shard, store, .. } = &*self.handle;
        if store.repairs.is_unfit(*shard) {
            return None;
        }
        if self.must_withhold(&request) {
            // Other replicas that have lost a write learn this one's vote and log from the answer.
            let ReplicaStatus { vote, last } = self.handle.status().await?;
            return Some(VoteResponse { vote, granted: false, last });
        }
        self.handle.answer_vote(request).await
    }

    /// Takes part in a leadership transfer, unless this replica is its target and may not lead. Returns whether it did.
    pub(crate) async fn handle_transfer(&self, request: TransferRequest) -> bool {
        if request.to == self.handle.node && !self.may_lead() {
            return false;
        }
        self.handle.raft.handle_transfer_leader(request.into_raft()).await.is_ok_and(|answer| answer.is_ok())
    }

    /// Starts an election at once, as if the node that has this replica's vote had transferred leadership to it.
    pub(crate) async fn campaign(&self, vote: Vote) {
        let request =
            TransferRequest { shard: self.handle.shard, from: vote, to: self.handle.node, last: None };
        // A refusal means that another replica was faster.
        self.handle_transfer(request).await;
    }

    /// Repeats a founder's election if voters have opened their replicas only after it began.
    pub(crate) async fn repeat_first_election(&self) {
        let RaftHandle { node, shard, transport, .. } = &*self.handle;
        let Some(own) = self.status().await else { return };
        if own.vote.node != *node || own.vote.committed || own.last.is_none_or(|last| last.index > 0) {
            return;
        }
        let voters = self.handle.voters();
        let asked = voters
            .iter()
            .filter(|voter| *voter != node)
            .map(|voter| transport.standings(*voter, vec![*shard]));
        let answers: Vec<_> = future::join_all(asked).await.into_iter().flatten().flatten().collect();
        let granted_count = answers.iter().filter(|(_, status)| status.vote == own.vote).count();
        let empty_count = answers.iter().filter(|(_, status)| status.last.is_none()).count();
        if granted_count < voters.len() / 2 && empty_count >= voters.len() / 2 {
            self.campaign(own.vote).await;
        }
    }

    fn configure(&self, change: impl FnOnce(&mut Conditions)) {
        // Held throughout, so that openraft is left with the newest answer.
        let mut conditions = self.conditions.lock();
        change(&mut conditions);
        let may_elect = conditions.is_allowed && !conditions.has_leader && self.is_intact();
        let config = self.handle.raft.runtime_config();
        // Setting it wakes openraft.
        if config.is_elect_enabled() != may_elect {
            config.elect(may_elect);
        }
    }

    /// Whether a vote for this candidate could undo entries that the replica acknowledged before it lost a write.
    fn must_withhold(&self, request: &VoteRequest) -> bool {
        match *self.lost.current() {
            None => false,
            Some(ShardLoss::EntriesUpTo(lost)) => request.last < Some(lost),
            Some(ShardLoss::Unknown) => true,
        }
    }

    fn may_lead(&self) -> bool {
        !self.handle.store.repairs.is_unfit(self.handle.shard) && self.is_intact()
    }

    /// Whether the replica has all that it has acknowledged, and a state that can be trusted.
    fn is_intact(&self) -> bool {
        let replica = self.handle.replica();
        !self.is_recovering() && !replica.is_rebuilding() && !*replica.is_wrong().current()
    }
}
