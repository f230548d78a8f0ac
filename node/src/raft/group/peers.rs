//! How a group answers the other replicas' nodes.

use std::{
    future::ready,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use openraft::{RaftState, async_runtime::watch::WatchReceiver as _};
use skein_proto::ids::NodeId;
use tokio::sync::oneshot;

use super::{GroupFailure, RaftGroup};
use crate::{
    log::EntryId,
    planted::{Bug, is_planted},
    raft::{
        records,
        snapshot::ReceiveError,
        types::TypeConfig,
        wire::{
            AppendRequest, AppendResult, SnapshotAnswer, SnapshotBegin, SnapshotPiece, Standing,
            TransferRequest, Vote, VoteRequest, VoteResponse, entry_id,
        },
    },
    tasks,
};

/// How long a heartbeat waits for openraft's own answer.
const DISK_WAIT_MAX: Duration = Duration::from_millis(10);

impl RaftGroup {
    /// Takes a stream of appends from a leader and answers each in order. Ends after a refusal.
    ///
    /// # Errors
    /// See [`NeedsSnapshot`]. The leader then drops what it was about to send.
    pub fn handle_append<S>(&self, requests: S) -> BoxStream<'static, Result<AppendResult, NeedsSnapshot>>
    where
        S: Stream<Item = AppendRequest> + Send + 'static,
    {
        let (replica, letting_go) = (Arc::clone(self.replica()), Arc::clone(&self.letting_go));
        let takes_entries = move || {
            is_planted(Bug::HollowTakesEntries) || !letting_go.load(Ordering::Acquire) && !replica.is_hollow()
        };
        if self.may_have_lost_vote() {
            // The leader sees a broken call, and tries again later.
            return stream::empty().boxed();
        }
        if !takes_entries() {
            let vote: Vote = self.raft.server_metrics().borrow_watched().vote.into();
            return requests.take(1).map(move |request| answer_without_entries(vote, &request)).boxed();
        }
        // A request that does not decode ends the stream: the leader sees a broken call and starts a new one.
        let leader_heard = self.leader_heard.clone();
        let agrees = self.agreement_check();
        let requests = requests
            .take_while(move |request| ready(takes_entries() && agrees(request)))
            .inspect(move |_| leader_heard.note())
            .map(AppendRequest::into_raft)
            .take_while(|request| ready(request.is_ok()))
            .filter_map(|request| ready(request.ok()));
        self.raft
            .stream_append(requests.boxed())
            .take_while(|result| ready(result.is_ok()))
            .filter_map(|result| ready(result.ok().as_ref().map(AppendResult::from_raft)))
            .map(Ok)
            .boxed()
    }

    /// Receives a snapshot from the shard's leader, and answers its pieces.
    pub fn receive_snapshot(
        &self,
        begin: SnapshotBegin,
        pieces: BoxStream<'static, Result<SnapshotPiece, String>>,
    ) -> impl Stream<Item = Result<SnapshotAnswer, ReceiveError>> + Send + use<> {
        match self.may_have_lost_vote() {
            true => stream::iter([Err(ReceiveError::Recovering)]).left_stream(),
            false => self.receiver.receive(begin, pieces).right_stream(),
        }
    }

    /// Answers a single append, usually a heartbeat. `None` if there is no answer.
    ///
    /// openraft answers only when everything that it has accepted is on disk, and a leader waits for one heartbeat
    /// interval. So a slow disk would cost the leader its lease. But a heartbeat asks only whether its sender still
    /// leads, and that can be answered without the disk.
    pub async fn handle_append_one(&self, request: AppendRequest) -> Option<AppendResult> {
        let (vote, previous, is_heartbeat) = (request.vote, request.previous, request.entries.is_empty());
        let mut answers = self.handle_append(stream::once(ready(request)));
        if is_heartbeat {
            match tokio::time::timeout(DISK_WAIT_MAX, answers.next()).await {
                Ok(answer) => return answer?.ok(),
                Err(_) if self.follows(vote, previous) => {
                    // openraft must still hear the leader.
                    tasks::spawn(async move { answers.next().await });
                    return Some(AppendResult::Matched(previous));
                }
                Err(_) => {}
            }
        }
        answers.next().await?.ok()
    }

    /// Whether this replica has the entry, and has voted for no later leader: the log has each vote before any
    /// candidate does.
    fn follows(&self, leader: Vote, entry: Option<EntryId>) -> bool {
        let log = &self.saved.log;
        let vote = log.shard_state(self.shard).vote.and_then(|vote| records::decode_vote(&vote).ok());
        let has = |id: EntryId| log.term_at(self.shard, id.index).is_ok_and(|term| term == Some(id.term));
        vote == Some(leader) && entry.is_none_or(has)
    }

    /// Answers a candidate. `None` if the group has failed, or if this replica's log is damaged.
    pub async fn handle_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        if self.repairs.is_unfit(self.shard) {
            return None;
        }
        if self.must_withhold(&request) {
            // Others that have lost a write learn from this answer where this replica stands.
            let Standing { vote, last } = self.own_standing().await?;
            return Some(VoteResponse { vote, granted: false, last });
        }
        let pre_vote = request.pre_vote;
        let request = request.into_raft();
        let response =
            if pre_vote { self.raft.pre_vote(request).await } else { self.raft.vote(request).await };
        response.ok().as_ref().map(VoteResponse::from_raft)
    }

    /// Moves on to a later term, as a follower that votes for no candidate in it.
    pub(in crate::raft) async fn abstain(&self, term: u64) {
        // No node has the id 0, and no log is longer.
        let vote = Vote { term, node: NodeId::new(0), committed: false };
        let last = Some(EntryId { term: u64::MAX, index: 0 });
        let request =
            VoteRequest { shard: self.shard, vote, last, leadership_transfer: true, pre_vote: false };
        // If this is refused, the replica is in that term or a later one already, or has stopped.
        let _ = self.raft.vote(request.into_raft()).await;
    }

    /// Returns where this replica stands. `None` if it may not lead, or if the group has stopped.
    pub async fn standing(&self) -> Option<Standing> {
        if self.may_lead() { self.own_standing().await } else { None }
    }

    pub(super) async fn own_standing(&self) -> Option<Standing> {
        let (answer, answered) = oneshot::channel();
        let read = |state: &RaftState<TypeConfig>| {
            // The caller may have given up, which openraft would take for an error.
            let _ = answer.send((*state.vote_ref(), state.log_ids.last().copied()));
        };
        self.raft.external_request(read).await.ok()?;
        let (vote, last) = answered.await.ok()?;
        Some(Standing { vote: vote.into(), last: last.as_ref().map(entry_id) })
    }

    fn may_lead(&self) -> bool {
        !self.repairs.is_unfit(self.shard) && self.is_whole()
    }

    /// Returns a check that a leader agrees with the entries that this replica has applied. openraft takes that for
    /// granted. If it does not, disks have lost more than Raft allows, and this replica may have the only copy of what
    /// was confirmed. So the node stops.
    fn agreement_check(&self) -> impl Fn(&AppendRequest) -> bool + Send + use<> {
        let (shard, log, failures) = (self.shard, self.saved.log.clone(), self.failures.clone());
        let (applied, metrics) = (self.replica().applied_index(), self.raft.server_metrics());
        move |request| {
            let applied = *applied.borrow();
            let sent = request.entries.iter().map(|entry| EntryId { term: entry.term, index: entry.index });
            let mut ids = request.previous.into_iter().chain(sent).take_while(|id| id.index <= applied);
            let differs = |id: &EntryId| {
                log.term_at(shard, id.index).is_ok_and(|own| own.is_some_and(|own| own != id.term))
            };
            // A deposed leader may well have other entries.
            let is_deposed = || request.vote.term < metrics.borrow_watched().vote.leader_id.term;
            let Some(EntryId { index, .. }) = ids.find(differs).filter(|_| !is_deposed()) else {
                return true;
            };
            let reason = format!(
                "node {}, which leads, has another entry at index {index} than the one that is committed here. Keep \
                 this data directory: it may hold confirmed messages that the other nodes have lost",
                request.vote.node
            );
            // Nobody listens once the node is stopping.
            let _ = failures.send(GroupFailure { shard, reason });
            false
        }
    }

    /// Stands for election at once, as if the node that has this replica's vote had handed leadership over to it.
    pub(in crate::raft) async fn stand(&self, vote: Vote) {
        let request = TransferRequest { shard: self.shard, from: vote, to: self.node, last: None };
        // A refusal means that another replica was faster.
        self.handle_transfer(request).await;
    }

    /// Takes over at a leader's request, or makes way for the node that will. Refuses to take over if it may not lead.
    /// Returns whether it complied.
    pub async fn handle_transfer(&self, request: TransferRequest) -> bool {
        if request.to == self.node && !self.may_lead() {
            return false;
        }
        self.raft.handle_transfer_leader(request.into_raft()).await.is_ok_and(|answer| answer.is_ok())
    }
}

/// The leader sent the first entry of the log to a replica that was discarded here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this replica needs a snapshot")]
pub struct NeedsSnapshot;

/// The answer of a replica that needs a snapshot: whatever its log seems to have, it says that it lacks the previous
/// entry. The leader then goes back to entries that it has purged, and sends a snapshot. A deposed leader is told that
/// it is deposed: it must not count this answer towards a majority.
fn answer_without_entries(vote: Vote, request: &AppendRequest) -> Result<AppendResult, NeedsSnapshot> {
    match request.previous {
        _ if vote.term > request.vote.term => Ok(AppendResult::HigherVote(vote)),
        Some(previous) => Ok(AppendResult::Conflict(previous)),
        None if request.entries.is_empty() => Ok(AppendResult::Matched(None)),
        None => Err(NeedsSnapshot),
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::ShardId;

    use super::*;
    use crate::log::Entry;

    #[test]
    fn who_needs_a_snapshot_takes_nothing_else_and_answers_no_deposed_leader() {
        let vote = |term| Vote { term, node: NodeId::new(1), committed: true };
        let request = |term, previous: Option<u64>, count: u64| AppendRequest {
            shard: ShardId::new(1),
            vote: vote(term),
            previous: previous.map(|index| EntryId { term: 1, index }),
            leader_commit: None,
            entries: (0..count).map(|index| Entry { index, term, payload: bytes::Bytes::new() }).collect(),
        };
        let answer = |request: AppendRequest| answer_without_entries(vote(3), &request);
        assert_eq!(answer(request(2, Some(5), 1)), Ok(AppendResult::HigherVote(vote(3))));
        assert_eq!(answer(request(2, None, 0)), Ok(AppendResult::HigherVote(vote(3))));
        let lacks = AppendResult::Conflict(EntryId { term: 1, index: 5 });
        assert_eq!(answer(request(3, Some(5), 1)), Ok(lacks));
        assert_eq!(answer(request(4, Some(5), 0)), Ok(lacks));
        assert_eq!(answer(request(3, None, 0)), Ok(AppendResult::Matched(None)));
        assert_eq!(answer(request(3, None, 1)), Err(NeedsSnapshot));
    }
}
