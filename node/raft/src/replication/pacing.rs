//! Holds back the appends that no confirm waits for, so that they share a request, a wake-up and an fsync.
//!
//! Those are commit notices, which ride along with the next entries, and the entries for a *spare* follower: one whose
//! answers come when a quorum has answered already. This only delays and joins requests, as a network may. openraft
//! matches answers to requests by their log ids, so one answer serves for all that were joined.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use futures::{Stream, StreamExt as _, stream::Fuse};
use skein_node_env::lock::Mutex;
use skein_node_storage::log::EntryId;
use skein_proto::ids::NodeId;
use tokio::time::{self, Instant, Sleep};

use crate::wire::{AppendRequest, AppendResult};

/// How long after the previous request a commit notice waits for an entry.
const NOTICE_WAIT_MAX: Duration = Duration::from_millis(10);

/// How long after the previous request the spare gets its entries at the latest.
const SPARE_WAIT_MAX: Duration = Duration::from_millis(50);

/// If nothing is committed for this long, another replica may have stalled, and the spare gets its entries.
const HEDGE_AFTER: Duration = Duration::from_millis(10);

/// Entries of this size or number are sent at once: joining more would save little, and a new leader has to send the
/// spare follower its missing entries before it confirms anything.
const BUFFERED_BYTES_MAX: usize = 256 << 10;
const BUFFERED_ENTRIES_MAX: usize = 64;

/// A follower is spare no longer when this many of its answers in a row came before the commit. Fewer may be chance.
const NEEDED_IN_A_ROW: u32 = 3;

/// Paces one shard's appends to its followers, of which at most one is spare. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Pacer(Arc<Mutex<Followers>>);

#[derive(Default)]
struct Followers {
    /// The newest commit index that a request has carried.
    committed: Option<u64>,
    /// Whether the newest entry only publishes or settles. For any other, a call may wait until followers apply it.
    is_traffic: bool,
    spare: Option<Spare>,
}

struct Spare {
    node: NodeId,
    needed_in_a_row: u32,
    /// Wakes the stream that holds its entries.
    waker: Option<Waker>,
}

/// The requests for one follower, paced.
pub(crate) struct PacedRequests<S> {
    requests: Fuse<S>,
    follower: NodeId,
    pacer: Pacer,
    buffered: Option<AppendRequest>,
    buffered_bytes: usize,
    /// When the previous request went. The first one goes at once.
    sent_at: Option<Instant>,
    /// Since when entries are held that are not committed, without any other being committed.
    stalled_since: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl Pacer {
    /// Paces a stream of requests. Its answers must be [noted](Self::note_answers).
    pub(crate) fn pace<S: Stream>(&self, follower: NodeId, requests: S) -> PacedRequests<S> {
        PacedRequests {
            requests: requests.fuse(),
            follower,
            pacer: self.clone(),
            buffered: None,
            buffered_bytes: 0,
            sent_at: None,
            stalled_since: None,
            timer: Box::pin(time::sleep(Duration::ZERO)),
        }
    }

    /// Notes an entry that is about to be proposed. Nothing is held unless it only publishes or settles.
    pub(crate) fn note_entry(&self, is_traffic: bool) {
        self.0.lock().is_traffic = is_traffic;
    }

    /// Returns a function that notes the answers of one stream. Those to commit notices are left out: they repeat the
    /// previous answer, and come after the commit even from a follower that every quorum needs.
    pub(crate) fn note_answers(&self, follower: NodeId) -> impl FnMut(&AppendResult) + Send + use<> {
        let (pacer, mut previous) = (self.clone(), None::<u64>);
        move |answer: &AppendResult| {
            if let AppendResult::Matched(Some(matched)) = answer
                && previous.replace(matched.index) != Some(matched.index)
            {
                pacer.note_answer(follower, answer);
            }
        }
    }

    /// Learns from a follower's answer whether the quorum needed it.
    fn note_answer(&self, follower: NodeId, answer: &AppendResult) {
        let AppendResult::Matched(Some(matched)) = answer else { return };
        let mut followers = self.0.lock();
        let is_late = followers.committed >= Some(matched.index);
        match &mut followers.spare {
            None if is_late => {
                followers.spare = Some(Spare { node: follower, needed_in_a_row: 0, waker: None });
            }
            Some(spare) if spare.node == follower => {
                spare.needed_in_a_row = if is_late { 0 } else { spare.needed_in_a_row + 1 };
                if spare.needed_in_a_row >= NEEDED_IN_A_ROW {
                    drop(followers);
                    self.recall_spare();
                }
            }
            _ => {}
        }
    }

    /// Sends the spare its buffered entries, and all further entries at once until an answer is late again.
    pub(crate) fn recall_spare(&self) {
        let spare = self.0.lock().spare.take();
        if let Some(waker) = spare.and_then(|spare| spare.waker) {
            waker.wake();
        }
    }

    /// Whether a request may be held. If that is because its follower is spare, `waker` is woken at the recall.
    fn may_hold(&self, follower: NodeId, request: &AppendRequest, waker: &Waker) -> bool {
        let mut followers = self.0.lock();
        if !followers.is_traffic || request.entries.is_empty() {
            return followers.is_traffic;
        }
        let Some(spare) = followers.spare.as_mut().filter(|spare| spare.node == follower) else {
            return false;
        };
        spare.waker.get_or_insert_with(|| waker.clone()).clone_from(waker);
        true
    }

    fn note_request(&self, request: &AppendRequest) {
        let mut followers = self.0.lock();
        followers.committed = followers.committed.max(request.leader_commit.map(|id| id.index));
    }
}

impl<S> PacedRequests<S> {
    /// Joins a request to the one that is held. If it cannot be joined, it takes the place of that one, which is
    /// returned.
    fn hold(&mut self, request: AppendRequest) -> Option<AppendRequest> {
        let bytes: usize = request.entries.iter().map(|entry| entry.payload.len()).sum();
        let fits = |buffered: &AppendRequest| {
            buffered.entries.is_empty()
                || (self.buffered_bytes + bytes <= BUFFERED_BYTES_MAX
                    && buffered.entries.len() + request.entries.len() <= BUFFERED_ENTRIES_MAX)
        };
        match &mut self.buffered {
            Some(buffered) if continues(buffered, &request) && fits(buffered) => {
                if std::mem::replace(&mut buffered.leader_commit, request.leader_commit)
                    != request.leader_commit
                {
                    self.stalled_since = None;
                }
                buffered.entries.extend(request.entries);
                self.buffered_bytes += bytes;
                None
            }
            buffered => {
                (self.buffered_bytes, self.stalled_since) = (bytes, None);
                buffered.replace(request)
            }
        }
    }

    fn is_full(&self) -> bool {
        self.buffered_bytes >= BUFFERED_BYTES_MAX
            || self.buffered.as_ref().is_some_and(|buffered| buffered.entries.len() >= BUFFERED_ENTRIES_MAX)
    }

    /// Is ready when the request that is held must go.
    fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(buffered) = &self.buffered else { return Poll::Pending };
        let Some(sent_at) =
            self.sent_at.filter(|_| self.pacer.may_hold(self.follower, buffered, context.waker()))
        else {
            return Poll::Ready(());
        };
        let now = Instant::now();
        let due = match buffered.entries.last() {
            None => sent_at + NOTICE_WAIT_MAX,
            Some(last) if buffered.leader_commit.is_some_and(|commit| commit.index >= last.index) => {
                sent_at + SPARE_WAIT_MAX
            }
            Some(_) => (sent_at + SPARE_WAIT_MAX).min(*self.stalled_since.get_or_insert(now) + HEDGE_AFTER),
        };
        if now >= due {
            return Poll::Ready(());
        }
        // A timer that is early is left alone: to move it back and forth costs a system call for each entry.
        if self.timer.deadline() > due || self.timer.deadline() <= now {
            self.timer.as_mut().reset(due);
        }
        if self.timer.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl<S: Stream<Item = AppendRequest> + Unpin> Stream for PacedRequests<S> {
    type Item = AppendRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<AppendRequest>> {
        let next = loop {
            if self.is_full() {
                break None;
            }
            match self.requests.poll_next_unpin(context) {
                Poll::Ready(Some(request)) => {
                    self.pacer.note_request(&request);
                    if let Some(displaced) = self.hold(request) {
                        break Some(displaced);
                    }
                }
                Poll::Ready(None) => break None,
                Poll::Pending => {
                    ready!(self.poll_due(context));
                    break None;
                }
            }
        };
        self.sent_at = Some(Instant::now());
        Poll::Ready(next.or_else(|| {
            self.buffered_bytes = 0;
            self.buffered.take()
        }))
    }
}

impl<S> Drop for PacedRequests<S> {
    /// A stream that ends may be that of a follower that has died, whose place the spare must take.
    fn drop(&mut self) {
        self.pacer.recall_spare();
    }
}

/// Whether `next` begins where `buffered` ends.
fn continues(buffered: &AppendRequest, next: &AppendRequest) -> bool {
    let last = buffered.entries.last().map(|entry| EntryId { term: entry.term, index: entry.index });
    buffered.vote == next.vote && last.or(buffered.previous) == next.previous
}

#[cfg(test)]
mod tests;
