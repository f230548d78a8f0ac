//! Follows messages from publish to ack, and hands a span to the exporter whenever a stage ends.
//!
//! A message is followed if it has a sampled `traceparent`. The first message of a batch that the node has sampled by
//! itself begins a trace of its own.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Range,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use prometheus_client::metrics::counter::Counter;
use skein_proto::ids::{Offset, QueueId, ShardId};
use tokio::sync::mpsc;

use super::TraceParent;
use crate::{clock::Clock, lock::Mutex, random::Random};

/// The most messages of one batch that are followed.
pub const PARENTS_PER_BATCH_MAX: usize = 1_024;

/// The most followed batches that wait for their quorum. Beyond that, the oldest are forgotten.
const IN_FLIGHT_MAX: usize = 1_024;

/// A stored message is forgotten once so many later ones are followed: it may never be consumed. That takes 10 MiB.
const STORED_MAX: usize = 1 << 16;

/// The most deliveries that are remembered for batches whose offsets are not known yet.
const EARLY_MAX: usize = 1_024;

/// A part of a message's way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// From admission to the confirm. The parent of the others.
    Store,
    Replicate,
    Wait,
    Hold,
}

/// A stage that has ended. Times are those of the monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EndedSpan {
    pub stage: Stage,
    pub trace: u128,
    pub id: u64,
    /// 0 for the root of a trace.
    pub parent: u64,
    pub time: Range<Duration>,
    pub shard: ShardId,
    /// The qualified name.
    pub queue: Arc<str>,
    /// `None` if the message was not stored by this attempt, or if that is unknown.
    pub offset: Option<Offset>,
}

/// The messages that are followed on this node.
pub(super) struct MessageSpans {
    clock: Clock,
    random: Random,
    ended: mpsc::Sender<EndedSpan>,
    dropped: Counter,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    in_flight: BTreeMap<u64, InFlight>,
    /// The span that is running, whose end is not known yet.
    stored: BTreeMap<(QueueId, Offset), EndedSpan>,
    by_age: VecDeque<(QueueId, Offset)>,
    /// The latest deliveries while batches are in flight. A waiting consumer may get a message before its proposer
    /// learns the offset.
    early: VecDeque<(QueueId, Range<Offset>)>,
}

#[derive(Debug)]
struct InFlight {
    shard: ShardId,
    queue: (QueueId, Arc<str>),
    /// By position in the batch.
    parents: Vec<(u32, TraceParent)>,
    taken_at: Duration,
    proposed_at: Option<Duration>,
}

impl MessageSpans {
    pub(super) fn new(
        clock: Clock,
        random: Random,
        ended: mpsc::Sender<EndedSpan>,
        dropped: Counter,
    ) -> Self {
        Self { clock, random, ended, dropped, state: Mutex::default() }
    }

    /// Follows the messages of a batch that have these parents. Without any, it begins a trace.
    pub(super) fn take(
        &self,
        batch: u64,
        shard: ShardId,
        (queue, name): (QueueId, &str),
        mut parents: Vec<(u32, TraceParent)>,
    ) {
        if parents.is_empty() {
            let trace = u128::from(self.new_id()) << 64 | u128::from(self.new_id());
            parents.push((0, TraceParent { trace, span: 0 }));
        }
        let (queue, taken_at) = ((queue, name.into()), self.clock.monotonic());
        let mut state = self.lock();
        state.in_flight.insert(batch, InFlight { shard, queue, parents, taken_at, proposed_at: None });
        if state.in_flight.len() > IN_FLIGHT_MAX {
            state.in_flight.pop_first();
        }
    }

    pub(super) fn propose(&self, batch: u64) {
        if let Some(in_flight) = self.lock().in_flight.get_mut(&batch) {
            in_flight.proposed_at = Some(self.clock.monotonic());
        }
    }

    /// Ends the publish of a batch, whose first messages have got these offsets. The others were not stored.
    pub(super) fn finish(&self, batch: u64, offsets: &Range<Offset>) {
        let mut state = self.lock();
        let Some(in_flight) = state.in_flight.remove(&batch) else { return };
        let InFlight { shard, queue: (queue_id, queue), parents, taken_at, proposed_at } = in_flight;
        let now = self.clock.monotonic();
        for (position, TraceParent { trace, span: parent }) in parents {
            let offset = Offset::new(offsets.start.get() + u64::from(position));
            let offset = offsets.contains(&offset).then_some(offset);
            let (id, queue) = (self.new_id(), Arc::clone(&queue));
            let store = EndedSpan {
                stage: Stage::Store,
                trace,
                id,
                parent,
                time: taken_at..now,
                shard,
                queue,
                offset,
            };
            let child = |stage, start| EndedSpan {
                stage,
                id: self.new_id(),
                parent: id,
                time: start..now,
                ..store.clone()
            };
            if let Some(offset) = offset {
                self.emit(child(Stage::Replicate, proposed_at.unwrap_or(taken_at)));
                state.keep((queue_id, offset), child(Stage::Wait, now));
            }
            self.emit(store);
        }
        let State { in_flight, stored, early, .. } = &mut *state;
        for (_, delivered) in early.iter().filter(|(queue, _)| *queue == queue_id) {
            let both = delivered.start.max(offsets.start)..delivered.end.min(offsets.end);
            if !both.is_empty() {
                self.end_waits(stored, queue_id, &both);
            }
        }
        if in_flight.is_empty() {
            early.clear();
        }
    }

    pub(super) fn deliver(&self, queue: QueueId, offsets: &Range<Offset>) {
        let mut state = self.lock();
        if !state.in_flight.is_empty() {
            if state.early.len() >= EARLY_MAX {
                state.early.pop_front();
            }
            state.early.push_back((queue, offsets.clone()));
        }
        self.end_waits(&mut state.stored, queue, offsets);
    }

    fn end_waits(
        &self,
        stored: &mut BTreeMap<(QueueId, Offset), EndedSpan>,
        queue: QueueId,
        offsets: &Range<Offset>,
    ) {
        let delivered = stored.range_mut((queue, offsets.start)..(queue, offsets.end));
        for (_, span) in delivered.filter(|(_, span)| span.stage == Stage::Wait) {
            let now = self.clock.monotonic();
            self.emit(EndedSpan { time: span.time.start..now, ..span.clone() });
            (span.stage, span.id, span.time) = (Stage::Hold, self.new_id(), now..now);
        }
    }

    pub(super) fn ack(&self, queue: QueueId, offsets: &Range<Offset>) {
        let mut state = self.lock();
        // A group whose filter passes over a message acks it too, before another group gets it.
        let is_unacked = |_: &_, span: &mut EndedSpan| span.stage == Stage::Hold;
        for (_, span) in state.stored.extract_if((queue, offsets.start)..(queue, offsets.end), is_unacked) {
            self.emit(EndedSpan { time: span.time.start..self.clock.monotonic(), ..span });
        }
    }

    /// Never waits: a slow collector must not slow messages down.
    fn emit(&self, span: EndedSpan) {
        if self.ended.try_send(span).is_err() {
            self.dropped.inc();
        }
    }

    fn new_id(&self) -> u64 {
        self.random.u64().max(1)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl fmt::Debug for MessageSpans {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("MessageSpans").finish_non_exhaustive()
    }
}

impl State {
    fn keep(&mut self, key: (QueueId, Offset), span: EndedSpan) {
        if self.by_age.len() >= STORED_MAX
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.stored.remove(&oldest);
        }
        self.by_age.push_back(key);
        self.stored.insert(key, span);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId::new(3);

    fn spans(capacity: usize) -> (MessageSpans, mpsc::Receiver<EndedSpan>) {
        let (sender, ended) = mpsc::channel(capacity);
        (MessageSpans::new(Clock::real(), Random::seeded(1), sender, Counter::default()), ended)
    }

    fn offsets(from: u64, to: u64) -> Range<Offset> {
        Offset::new(from)..Offset::new(to)
    }

    #[test]
    fn each_message_continues_its_own_trace() {
        let (spans, mut ended) = spans(16);
        let mut drain = || std::iter::from_fn(|| ended.try_recv().ok()).collect::<Vec<_>>();
        let parents = vec![(1, TraceParent { trace: 7, span: 70 }), (2, TraceParent { trace: 8, span: 80 })];
        spans.take(0, ShardId::new(1), (QUEUE, "orders"), parents);
        spans.propose(0);
        // The queue had room for two of the three messages.
        spans.finish(0, &offsets(10, 12));
        let [replicate, store, refused] = &drain()[..] else { panic!("three spans have ended") };
        assert_eq!(
            (store.stage, store.trace, store.parent, store.offset),
            (Stage::Store, 7, 70, Some(Offset::new(11)))
        );
        assert_eq!((replicate.stage, replicate.trace, replicate.parent), (Stage::Replicate, 7, store.id));
        assert_eq!(
            (refused.stage, refused.trace, refused.parent, refused.offset),
            (Stage::Store, 8, 80, None)
        );

        spans.ack(QUEUE, &offsets(0, 20));
        spans.deliver(QUEUE, &offsets(10, 11));
        spans.deliver(QueueId::new(4), &offsets(0, 20));
        assert_eq!(drain(), []);
        for _ in 0..2 {
            spans.deliver(QUEUE, &offsets(11, 12));
            spans.ack(QUEUE, &offsets(0, 20));
        }
        let rest: Vec<_> = drain().iter().map(|span| (span.stage, span.trace, span.parent)).collect();
        assert_eq!(rest, [(Stage::Wait, 7, store.id), (Stage::Hold, 7, store.id)]);
    }

    #[test]
    fn a_delivery_may_overtake_the_confirm() {
        let (spans, mut ended) = spans(16);
        for batch in 0..2 {
            spans.take(batch, ShardId::new(1), (QUEUE, "orders"), Vec::new());
        }
        spans.deliver(QUEUE, &offsets(8, 11));
        spans.deliver(QueueId::new(4), &offsets(0, 20));
        spans.finish(0, &offsets(10, 11));
        spans.finish(1, &offsets(11, 12));
        spans.ack(QUEUE, &offsets(0, 20));
        let stages: Vec<_> = std::iter::from_fn(|| ended.try_recv().ok()).map(|span| span.stage).collect();
        let (replicate, store) = (Stage::Replicate, Stage::Store);
        assert_eq!(stages, [replicate, store, Stage::Wait, replicate, store, Stage::Hold]);
        assert!(spans.lock().early.is_empty());
    }

    #[test]
    fn nothing_grows_without_consumers_or_a_collector() {
        let (spans, _ended) = spans(1);
        let count = STORED_MAX as u64 + 5;
        for batch in 0..count {
            spans.take(batch, ShardId::new(1), (QUEUE, "orders"), Vec::new());
            spans.finish(batch, &offsets(batch, batch + 1));
        }
        (0..2_000).for_each(|batch| spans.take(batch, ShardId::new(1), (QUEUE, "orders"), Vec::new()));
        let state = spans.lock();
        assert_eq!((state.stored.len(), state.in_flight.len()), (STORED_MAX, IN_FLIGHT_MAX));
        assert_eq!(state.stored.first_key_value().unwrap().0.1, Offset::new(5));
        assert_eq!(spans.dropped.get(), 2 * count - 1);
    }
}
