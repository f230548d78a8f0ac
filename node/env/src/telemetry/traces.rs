//! Traces one batch in n as spans, from when this node takes it to when a consumer group has acked it. Each stage is a
//! span inside the batch's span, and its duration is logged when it ends:
//!
//! | span | from, to |
//! |---|---|
//! | `message` | all of it |
//! | `queue` | checked and admitted; proposed, with the other queued commands |
//! | `replicate` | proposed; on disk on a quorum, and applied here |
//! | `append` | handed to this node's log; on its disk |
//! | `wait` | applied; handed out to a consumer |
//! | `hold` | handed out; acked |
//!
//! If several groups consume the queue, the first one that gets the batch counts. Where traces are exported, the same
//! events also drive [`MessageSpans`].

use std::{
    ops::Range,
    sync::{
        MutexGuard, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use skein_proto::ids::{Offset, QueueId, ShardId};
use tracing::{Span, field::Empty, info_span};

use super::{TraceParent, message_spans::MessageSpans};
use crate::lock::Mutex;

/// The most batches that are traced at a time. Beyond that, the oldest are dropped, such as those that are never
/// consumed.
const FOLLOWED_MAX: usize = 64;

/// A batch that is traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceId(u64);

/// The batches that are traced on this node.
#[derive(Debug)]
pub struct Traces {
    /// Traces one batch in this many; none if 0.
    one_in: AtomicU64,
    taken: AtomicU64,
    followed_count: AtomicUsize,
    followed: Mutex<Vec<TracedBatch>>,
    exported: OnceLock<MessageSpans>,
}

#[derive(Debug)]
struct TracedBatch {
    id: TraceId,
    queue: QueueId,
    whole: Span,
    /// Ends when it is dropped.
    _stage: Span,
    at: BatchLocation,
}

/// Where a traced batch is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchLocation {
    Queued,
    /// In the entry whose body is at this address in memory.
    Proposed {
        body: usize,
    },
    /// The first message's offset.
    Stored {
        first: Offset,
        is_unacked: bool,
    },
}

impl Traces {
    pub(super) const fn new() -> Self {
        Self {
            one_in: AtomicU64::new(0),
            taken: AtomicU64::new(0),
            followed_count: AtomicUsize::new(0),
            followed: Mutex::new(Vec::new()),
            exported: OnceLock::new(),
        }
    }

    pub(super) fn set_one_in(&self, one_in: u64) {
        self.one_in.store(one_in, Ordering::Relaxed);
    }

    /// Only the first call has an effect.
    pub(super) fn export_with(&self, spans: MessageSpans) {
        self.exported.get_or_init(|| spans);
    }

    /// Whether the traces of publishers are continued.
    pub fn are_exported(&self) -> bool {
        self.exported.get().is_some()
    }

    /// Notes that a batch was taken. Returns its trace id if it is traced.
    pub fn take(&self, shard: ShardId, (queue, name): (QueueId, &str), bytes: usize) -> Option<TraceId> {
        self.take_with_parents(shard, (queue, name), bytes, Vec::new())
    }

    /// Like [`take`](Self::take), and continues the traces of the messages at these positions.
    pub fn take_with_parents(
        &self,
        shard: ShardId,
        (queue, name): (QueueId, &str),
        bytes: usize,
        parents: Vec<(u32, TraceParent)>,
    ) -> Option<TraceId> {
        let one_in = self.one_in.load(Ordering::Relaxed);
        if one_in == 0 && parents.is_empty() {
            return None;
        }
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        let is_sampled = one_in != 0 && number.is_multiple_of(one_in);
        if !is_sampled && parents.is_empty() {
            return None;
        }
        if let Some(exported) = self.exported.get() {
            exported.take(number, shard, (queue, name), parents);
        }
        if !is_sampled {
            return Some(TraceId(number));
        }
        let whole =
            info_span!("message", trace = number, %shard, queue = name, bytes, offset = Empty, count = Empty);
        let stage = info_span!(parent: &whole, "queue", trace = number);
        let id = TraceId(number);
        self.change(|followed| {
            if followed.len() >= FOLLOWED_MAX {
                followed.remove(0);
            }
            followed.push(TracedBatch { id, queue, whole, _stage: stage, at: BatchLocation::Queued });
        });
        Some(id)
    }

    /// Notes that a batch is proposed, in an entry with this body.
    pub fn propose(&self, id: TraceId, body: &Bytes) {
        if let Some(exported) = self.exported.get() {
            exported.propose(id.0);
        }
        let body = body.as_ptr() as usize;
        self.advance(
            |followed| followed.id == id,
            |TracedBatch { whole, .. }| {
                Some((info_span!(parent: whole, "replicate", trace = id.0), BatchLocation::Proposed { body }))
            },
        );
    }

    /// Notes that an entry is handed to the log. If it holds a traced batch, returns a span to drop once the entry is
    /// on disk.
    pub fn append(&self, body: &Bytes) -> Option<Span> {
        let place = BatchLocation::Proposed { body: body.as_ptr() as usize };
        self.any()?.iter().find(|followed| followed.at == place).map(|followed| {
            let TracedBatch { id, whole, .. } = followed;
            info_span!(parent: whole, "append", trace = id.0)
        })
    }

    /// Notes that a batch is applied, with its first message at this offset.
    pub fn store(&self, id: TraceId, first: Offset, count: u32) {
        if let Some(exported) = self.exported.get() {
            exported.finish(id.0, &(first..Offset::new(first.get() + u64::from(count))));
        }
        self.advance(
            |followed| followed.id == id,
            |TracedBatch { whole, .. }| {
                whole.record("offset", first.get());
                whole.record("count", count);
                Some((
                    info_span!(parent: whole, "wait", trace = id.0),
                    BatchLocation::Stored { first, is_unacked: false },
                ))
            },
        );
    }

    /// Notes that messages were handed out to a consumer.
    pub fn deliver(&self, queue: QueueId, range: Range<Offset>) {
        if let Some(exported) = self.exported.get() {
            exported.deliver(queue, &range);
        }
        self.advance(
            |followed| followed.lies_in(queue, &range),
            |TracedBatch { id, whole, at, .. }| match *at {
                BatchLocation::Stored { first, is_unacked: false } => Some((
                    info_span!(parent: whole, "hold", trace = id.0),
                    BatchLocation::Stored { first, is_unacked: true },
                )),
                _ => None,
            },
        );
    }

    /// Notes that messages were acked.
    pub fn ack(&self, queue: QueueId, range: Range<Offset>) {
        if let Some(exported) = self.exported.get() {
            exported.ack(queue, &range);
        }
        if self.any().is_some() {
            self.change(|followed| followed.retain(|followed| !followed.lies_in(queue, &range)));
        }
    }

    /// Stops tracing a batch that was refused, or whose fate is unknown.
    pub fn give_up(&self, id: TraceId) {
        if let Some(exported) = self.exported.get() {
            exported.finish(id.0, &(Offset::new(0)..Offset::new(0)));
        }
        self.change(|followed| followed.retain(|followed| followed.id != id));
    }

    /// Returns the traced batches, `None` if there are none. That case costs a single load.
    fn any(&self) -> Option<MutexGuard<'_, Vec<TracedBatch>>> {
        (self.followed_count.load(Ordering::Relaxed) > 0).then(|| self.lock())
    }

    /// Moves the batches that are meant to their next stage.
    fn advance(
        &self,
        is_meant: impl Fn(&TracedBatch) -> bool,
        next: impl Fn(&TracedBatch) -> Option<(Span, BatchLocation)>,
    ) {
        let Some(mut all) = self.any() else { return };
        for followed in all.iter_mut().filter(|followed| is_meant(followed)) {
            if let Some((stage, at)) = next(followed) {
                (followed._stage, followed.at) = (stage, at);
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut Vec<TracedBatch>)) {
        let mut followed = self.lock();
        change(&mut followed);
        self.followed_count.store(followed.len(), Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<TracedBatch>> {
        self.followed.lock()
    }
}

impl TracedBatch {
    /// Whether the batch's first message is one of these.
    fn lies_in(&self, queue: QueueId, range: &Range<Offset>) -> bool {
        let is_there = matches!(self.at, BatchLocation::Stored { first, .. } if range.contains(&first));
        is_there && self.queue == queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId::new(3);

    fn locations(traces: &Traces) -> Vec<BatchLocation> {
        traces.lock().iter().map(|followed| followed.at).collect()
    }

    #[test]
    fn a_sampled_batch_is_traced_to_its_ack() {
        let traces = Traces::new();
        let take = || traces.take(ShardId::new(1), (QUEUE, "orders"), 7);
        assert_eq!(take(), None, "it is off");
        traces.set_one_in(3);
        let taken: Vec<_> = (0..6).map(|_| take()).collect();
        assert_eq!(taken.iter().flatten().count(), 2);
        let [one, other] = [taken[0].unwrap(), taken[3].unwrap()];
        traces.give_up(other);

        let body = Bytes::from_static(b"entry");
        assert!(traces.append(&body).is_none());
        traces.propose(one, &body);
        assert!(traces.append(&body).is_some() && traces.append(&Bytes::from(vec![1])).is_none());
        traces.store(one, Offset::new(10), 4);
        let first = Offset::new(10);
        let range = |from, to| Offset::new(from)..Offset::new(to);
        traces.deliver(QUEUE, range(11, 14));
        assert_eq!(locations(&traces), [BatchLocation::Stored { first, is_unacked: false }]);
        traces.deliver(QUEUE, range(10, 14));
        assert_eq!(locations(&traces), [BatchLocation::Stored { first, is_unacked: true }]);
        traces.ack(QueueId::new(4), range(10, 14));
        assert_eq!(locations(&traces).len(), 1, "another queue's");
        traces.ack(QUEUE, range(0, 11));
        assert_eq!(locations(&traces), []);
        assert!(traces.any().is_none());
    }

    #[test]
    fn the_oldest_traces_are_evicted() {
        let traces = Traces::new();
        traces.set_one_in(1);
        let ids: Vec<_> =
            (0..=FOLLOWED_MAX).map(|_| traces.take(ShardId::new(1), (QUEUE, "orders"), 7).unwrap()).collect();
        assert_eq!(traces.lock().first().map(|followed| followed.id), Some(ids[1]));
        assert_eq!(traces.lock().len(), FOLLOWED_MAX);
    }
}
