//! Idempotent producers of a queue: which batches they published, so that a batch sent again is not stored again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skein_node_planted::{Bug, is_planted};
use skein_proto::{
    ids::{Offset, ProducerId, Sequence},
    limits::PRODUCER_BATCHES_IN_FLIGHT_MAX,
};

use super::{ProducerRecord, RoutedBatch};
use crate::offsets::OffsetSet;

/// A producer that published nothing for this long, by the shard's elapsed time, is forgotten. A day is longer than any
/// outage that a producer would wait out with an unconfirmed batch.
pub const PRODUCER_IDLE_MAX_MS: u64 = 24 * 60 * 60 * 1_000;

/// The most producers that a queue remembers; beyond that, the one that was idle longest is forgotten. With 64 batches
/// each of 16 bytes, this bounds a queue's memory for them at some 10 MiB, not counting what topics route.
pub const QUEUE_PRODUCERS_MAX: usize = 10_000;

/// The most position ranges that a queue remembers for topic-routed batches; beyond that, the producer that was idle
/// longest is forgotten as well. At some 50 bytes each that is 50 MB. A single producer cannot have as many: it has at
/// most 64 batches, each with half as many ranges as messages.
const ROUTED_RANGES_MAX: usize = 1_000_000;

/// The offsets that a batch got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedBatch {
    /// The offset of its first message.
    pub first: Offset,
    /// How many messages it has.
    pub count: u32,
}

/// How a batch relates to those that its producer published before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SequenceCheck {
    /// It is the next one.
    Next,
    /// It was published before.
    Duplicate(PublishedBatch),
    /// It is so old that its offsets are forgotten.
    TooOld,
    /// It is too far ahead.
    Gap {
        /// The sequence of the next one.
        expected: Sequence,
    },
}

/// Which messages of a topic-routed batch to store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RoutedCheck {
    /// The messages at these places; empty if all are stored already.
    Store(OffsetSet),
    /// The batch is so old that the queue has forgotten which of its messages were stored.
    TooOld,
    /// A batch that was sent here before it is missing.
    Gap {
        /// The sequence of the missing batch.
        expected: Sequence,
    },
}

#[derive(Debug, Default)]
pub(super) struct Producers {
    by_id: BTreeMap<ProducerId, Producer>,
    /// All producers, longest idle first.
    by_use: BTreeSet<(u64, ProducerId)>,
    /// How many ranges of routed places all producers have. Derived from `by_id`.
    routed_ranges: usize,
    changed: BTreeSet<ProducerId>,
    /// Whether a producer that is unknown may have published before.
    pub(super) has_forgotten: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Producer {
    last: Sequence,
    used_at_ms: u64,
    /// Oldest first; the last one has the sequence `last`.
    recent: VecDeque<PublishedBatch>,
    /// The places of the stored messages of routed batches, sorted by sequence.
    routed: VecDeque<(Sequence, OffsetSet)>,
}

impl Producers {
    /// Checks the sequence of a batch, and notes that the producer is alive.
    pub(super) fn check(&mut self, id: ProducerId, sequence: Sequence, now_ms: u64) -> SequenceCheck {
        self.forget_idle(now_ms);
        let Some(producer) = self.by_id.get(&id) else {
            return if sequence == Sequence::FIRST {
                SequenceCheck::Next
            } else {
                SequenceCheck::Gap { expected: Sequence::FIRST }
            };
        };
        let check = producer.check(sequence);
        self.touch(id, now_ms);
        check
    }

    /// Returns which of the messages at these positions of a topic-routed batch to store, and notes that the producer
    /// is alive. Its batches come in order, but not all of them come here.
    pub(super) fn check_routed(
        &mut self,
        id: ProducerId,
        sequence: Sequence,
        follows: Option<Sequence>,
        places: &OffsetSet,
        now_ms: u64,
    ) -> RoutedCheck {
        self.forget_idle(now_ms);
        let check = match self.by_id.get(&id) {
            Some(producer) => producer.check_routed(sequence, follows, places),
            None => match follows {
                Some(expected) => RoutedCheck::Gap { expected },
                None => RoutedCheck::Store(places.clone()),
            },
        };
        self.touch(id, now_ms);
        check
    }

    /// Remembers that messages are stored now which [`Producers::check_routed`] found missing.
    pub(super) fn record_routed(
        &mut self,
        id: ProducerId,
        sequence: Sequence,
        stored: &OffsetSet,
        now_ms: u64,
    ) {
        let producer = self.get_or_insert(id, now_ms);
        let (added, forgotten) = producer.record_routed(sequence, stored);
        self.routed_ranges = self.routed_ranges + added - forgotten;
        while self.routed_ranges > ROUTED_RANGES_MAX && self.by_id.len() > 1 {
            self.forget_longest_idle();
        }
    }

    /// Remembers a batch that [`Producers::check`] found to be the next.
    pub(super) fn record(&mut self, id: ProducerId, sequence: Sequence, batch: PublishedBatch, now_ms: u64) {
        let producer = self.get_or_insert(id, now_ms);
        producer.last = sequence;
        if producer.recent.len() == PRODUCER_BATCHES_IN_FLIGHT_MAX {
            producer.recent.pop_front();
        }
        producer.recent.push_back(batch);
    }

    /// Returns the positions of the stored messages in a producer's newest topic-routed batches, by sequence.
    pub(super) fn routed_by(&self, id: ProducerId) -> impl Iterator<Item = (Sequence, &OffsetSet)> {
        let producer = self.by_id.get(&id).into_iter();
        producer.flat_map(|producer| producer.routed.iter().map(|(sequence, places)| (*sequence, places)))
    }

    pub(super) fn may_have_forgotten(&self, id: ProducerId) -> bool {
        self.has_forgotten && !self.by_id.contains_key(&id)
    }

    pub(super) fn restore(&mut self, id: ProducerId, record: &ProducerRecord) {
        let recent = record.recent.iter().copied().collect();
        let places = |batch: &RoutedBatch| (batch.sequence, batch.places.iter().copied().collect());
        let routed = record.routed.iter().map(places).collect::<BTreeMap<_, _>>().into_iter().collect();
        let restored = Producer { last: record.last, used_at_ms: record.used_at_ms, recent, routed };
        self.routed_ranges += restored.routed_ranges();
        self.by_id.insert(id, restored);
        self.by_use.insert((record.used_at_ms, id));
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (ProducerId, ProducerRecord)> {
        self.by_id.iter().map(|(&id, producer)| (id, producer.record()))
    }

    /// Takes the producers that changed since the last call; those without a record are forgotten.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (ProducerId, Option<ProducerRecord>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|id| (id, self.by_id.get(&id).map(Producer::record)))
    }

    /// Returns every producer that a checkpoint may know.
    pub(super) fn ids(&self) -> impl Iterator<Item = ProducerId> {
        self.by_id.keys().chain(&self.changed).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether the derived fields agree with the producers.
    pub(super) fn is_consistent(&self) -> bool {
        self.by_use.len() == self.by_id.len()
            && self.by_id.iter().all(|(&id, producer)| self.by_use.contains(&(producer.used_at_ms, id)))
            && self.by_id.values().map(Producer::routed_ranges).sum::<usize>() == self.routed_ranges
    }

    fn get_or_insert(&mut self, id: ProducerId, now_ms: u64) -> &mut Producer {
        if !self.by_id.contains_key(&id) {
            self.make_room();
            self.by_use.insert((now_ms, id));
            self.changed.insert(id);
        }
        self.by_id.entry(id).or_insert_with(|| Producer {
            last: Sequence::new(0),
            used_at_ms: now_ms,
            recent: VecDeque::new(),
            routed: VecDeque::new(),
        })
    }

    fn touch(&mut self, id: ProducerId, now_ms: u64) {
        let Some(producer) = self.by_id.get_mut(&id) else {
            return;
        };
        self.changed.insert(id);
        if producer.used_at_ms != now_ms {
            self.by_use.remove(&(producer.used_at_ms, id));
            producer.used_at_ms = now_ms;
            self.by_use.insert((now_ms, id));
        }
    }

    fn forget_idle(&mut self, now_ms: u64) {
        while let Some(&(used_at_ms, _)) = self.by_use.first()
            && now_ms.saturating_sub(used_at_ms) >= PRODUCER_IDLE_MAX_MS
        {
            self.forget_longest_idle();
        }
    }

    pub(super) fn count_used_since(&self, since_ms: u64) -> usize {
        self.by_use.iter().rev().take_while(|(used_at_ms, _)| *used_at_ms >= since_ms).count()
    }

    fn make_room(&mut self) {
        while self.by_id.len() >= QUEUE_PRODUCERS_MAX {
            self.forget_longest_idle();
        }
    }

    fn forget_longest_idle(&mut self) {
        if let Some((_, id)) = self.by_use.pop_first() {
            self.has_forgotten = true;
            let forgotten = self.by_id.remove(&id);
            self.routed_ranges -= forgotten.map_or(0, |producer| producer.routed_ranges());
            self.changed.insert(id);
        }
    }
}

impl Producer {
    fn check(&self, sequence: Sequence) -> SequenceCheck {
        let next = self.last.next();
        if sequence > next {
            return SequenceCheck::Gap { expected: next };
        }
        // An age of 0 is the next batch, 1 the last one published.
        let age = usize::try_from(next.get() - sequence.get()).unwrap_or(usize::MAX);
        match self.recent.len().checked_sub(age) {
            _ if age == 0 || is_planted(Bug::SequenceIgnored) => SequenceCheck::Next,
            Some(place) => SequenceCheck::Duplicate(self.recent[place]),
            None => SequenceCheck::TooOld,
        }
    }

    fn check_routed(&self, sequence: Sequence, follows: Option<Sequence>, places: &OffsetSet) -> RoutedCheck {
        match self.find_routed(sequence) {
            Ok(at) => {
                RoutedCheck::Store(places.iter().flat_map(|range| self.routed[at].1.gaps(range)).collect())
            }
            Err(0) if self.routed.len() == PRODUCER_BATCHES_IN_FLIGHT_MAX => RoutedCheck::TooOld,
            Err(_) => match follows {
                Some(expected) if self.find_routed(expected).is_err() => RoutedCheck::Gap { expected },
                _ => RoutedCheck::Store(places.clone()),
            },
        }
    }

    /// Adds places of a batch, and forgets the oldest batch if there are too many. Returns how many ranges were added,
    /// and how many were forgotten or replaced.
    fn record_routed(&mut self, sequence: Sequence, stored: &OffsetSet) -> (usize, usize) {
        let is_full = self.routed.len() >= PRODUCER_BATCHES_IN_FLIGHT_MAX;
        match self.find_routed(sequence) {
            Ok(at) => {
                let places = &mut self.routed[at].1;
                let replaced = places.range_count();
                stored.iter().for_each(|range| places.insert(range));
                (places.range_count(), replaced)
            }
            Err(0) if is_full => (0, 0),
            Err(at) => {
                // Room is made first, or the list would double its capacity.
                let oldest = if is_full { self.routed.pop_front() } else { None };
                self.routed.insert(at - usize::from(is_full), (sequence, stored.clone()));
                (stored.range_count(), oldest.map_or(0, |(_, places)| places.range_count()))
            }
        }
    }

    /// Finds a routed batch, or where it belongs. That is nearly always the end, and the rest is cold in the cache.
    fn find_routed(&self, sequence: Sequence) -> Result<usize, usize> {
        match self.routed.back() {
            Some((newest, _)) if *newest < sequence => Err(self.routed.len()),
            Some((newest, _)) if *newest == sequence => Ok(self.routed.len() - 1),
            _ => self.routed.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
        }
    }

    fn routed_ranges(&self) -> usize {
        self.routed.iter().map(|(_, places)| places.range_count()).sum()
    }

    fn record(&self) -> ProducerRecord {
        let recent = self.recent.iter().copied().collect();
        let routed = self
            .routed
            .iter()
            .map(|(sequence, places)| RoutedBatch { sequence: *sequence, places: places.iter().collect() });
        ProducerRecord { last: self.last, used_at_ms: self.used_at_ms, recent, routed: routed.collect() }
    }
}
