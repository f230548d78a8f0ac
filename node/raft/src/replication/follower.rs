//! The follower's side of replication: takes appends and heartbeats from a leader, and answers them.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use openraft::async_runtime::watch::WatchReceiver as _;
use skein_node_env::{
    clock::{Clock, millis},
    watches::ReadWatch as _,
};
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::log::{EntryId, ShardLoss};
use tokio::sync::{oneshot, watch};

use crate::{
    adapter::handle::RaftHandle,
    error::GroupFailure,
    intake::Intake,
    wire::{AppendRequest, AppendResult, Vote},
};

/// Takes one shard's entries from its leader.
pub(crate) struct Follower {
    pub handle: Arc<RaftHandle>,
    /// The replica's part of a possibly lost last write of the log; cleared once it has recovered.
    pub lost: watch::Receiver<Option<ShardLoss>>,
    /// Set while the replica is being removed, and must take no entries.
    pub is_being_removed: Arc<AtomicBool>,
    pub leader_contact: LeaderContact,
    pub intake: Arc<Intake>,
}

/// When a follower last had an append or a heartbeat from its leader. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaderContact {
    clock: Clock,
    /// By the monotonic clock; 0 for never.
    at_ms: Arc<AtomicU64>,
}

impl LeaderContact {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, at_ms: Arc::default() }
    }

    pub(crate) fn is_within(&self, time: Duration) -> bool {
        let at_ms = self.at_ms.load(Ordering::Relaxed);
        at_ms > 0 && millis(self.clock.monotonic()).saturating_sub(at_ms) < millis(time)
    }

    fn note(&self) {
        self.at_ms.store(millis(self.clock.monotonic()), Ordering::Relaxed);
    }
}

impl Follower {
    /// Takes a stream of appends from a leader and answers each in order. Ends after a refusal.
    ///
    /// # Errors
    /// See [`NeedsSnapshot`]. The leader then drops what it was about to send.
    pub(crate) fn handle_append<S>(
        &self,
        requests: S,
    ) -> BoxStream<'static, Result<AppendResult, NeedsSnapshot>>
    where
        S: Stream<Item = AppendRequest> + Send + 'static,
    {
        let (replica, is_being_removed) =
            (Arc::clone(self.handle.replica()), Arc::clone(&self.is_being_removed));
        let takes_entries = move || {
            is_planted(Bug::HollowTakesEntries)
                || !is_being_removed.load(Ordering::Acquire) && !replica.is_hollow()
        };
        if *self.lost.current() == Some(ShardLoss::Unknown) {
            // It may have forgotten a vote for a later leader. This one sees a broken call, and retries.
            return stream::empty().boxed();
        }
        if !takes_entries() {
            let vote: Vote = self.handle.vote().into();
            return requests.take(1).map(move |request| answer_without_entries(vote, &request)).boxed();
        }
        // A request that does not decode ends the stream: the leader sees a broken call and starts a new one.
        let leader_contact = self.leader_contact.clone();
        let (agrees, intake) = (self.agreement_check(), Arc::clone(&self.intake));
        let (refuse, mut refusal) = oneshot::channel();
        let mut refuse = Some(refuse);
        let requests = requests
            .take_while(move |request| ready(takes_entries() && agrees(request)))
            .take_while(move |request| {
                let fits = intake.takes_entries(request);
                _ = refuse.take_if(|_| !fits).map(|refuse| refuse.send(NeedsSnapshot));
                ready(fits)
            })
            .inspect(move |_| leader_contact.note())
            .map(AppendRequest::into_raft)
            .take_while(|request| ready(request.is_ok()))
            .filter_map(|request| ready(request.ok()));
        self.handle
            .raft
            .stream_append(requests.boxed())
            .take_while(|result| ready(result.is_ok()))
            .filter_map(|result| ready(result.ok().as_ref().map(AppendResult::from_raft)))
            .map(Ok)
            // After an end without an error, the leader would send the same again at once, and never purge it.
            .chain(stream::poll_fn(move |_| Poll::Ready(refusal.try_recv().ok().map(Err))))
            .boxed()
    }

    /// Answers a single append, usually a heartbeat. `None` if there is no answer.
    pub(crate) async fn handle_append_one(&self, request: AppendRequest) -> Option<AppendResult> {
        self.handle_append(stream::once(ready(request))).next().await?.ok()
    }

    /// Returns a check that a leader agrees with the entries that this replica has applied. openraft takes that for
    /// granted. If it does not, disks have lost more than Raft allows, and this replica may have the only copy of
    /// confirmed entries. So the node stops.
    fn agreement_check(&self) -> impl Fn(&AppendRequest) -> bool + Send + use<> {
        let (shard, log, failures) =
            (self.handle.shard, self.handle.store.log.clone(), self.handle.failures.clone());
        let (applied, metrics) = (self.handle.replica().applied_index(), self.handle.raft.server_metrics());
        move |request| {
            let applied = *applied.current();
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
}

/// The leader sent the first entry of the log to a replica that was discarded here, or entries that do not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this replica needs a snapshot")]
pub struct NeedsSnapshot;

/// The answer of a replica that needs a snapshot: whatever its log seems to have, it says that it lacks the previous
/// entry. The leader then goes back to entries that it has purged, and sends a snapshot. A deposed leader is told that
/// it is deposed: it must not count this answer towards a quorum.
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
    use skein_node_storage::log::Entry;
    use skein_proto::ids::{NodeId, ShardId};

    use super::*;

    #[test]
    fn a_follower_that_needs_a_snapshot_takes_nothing_else_and_answers_no_deposed_leader() {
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
