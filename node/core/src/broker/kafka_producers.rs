//! Kafka's idempotent producers of a queue. They number records, not batches, and begin again with each epoch.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::Sequence;

use super::{KafkaProducerRecord, Outcome, PRODUCER_IDLE_MAX_MS, PublishedBatch, QUEUE_PRODUCERS_MAX};

/// How many batches of a producer are remembered. Idempotent Kafka clients have no more in flight.
const RECENT_BATCHES_MAX: usize = 5;

/// Sequences are signed 32-bit numbers that wrap to 0.
const SEQUENCE_MASK: u32 = (1 << 31) - 1;

/// Half of all sequences count as past, and the other half as yet to come.
const PAST_SEQUENCES_MAX: u32 = 1 << 30;

/// The producer of a Kafka batch, and the batch's place among its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordProducer {
    /// Its id, from the catalog.
    pub id: u64,
    /// Its epoch. A higher one fences the lower ones.
    pub epoch: u16,
    /// The sequence of the batch's first record: from 0 in each epoch, wrapping at 2^31.
    pub first_sequence: u32,
}

#[derive(Debug, Default)]
pub(super) struct KafkaProducers {
    by_id: BTreeMap<u64, KafkaProducerRecord>,
    /// All producers, longest idle first.
    by_use: BTreeSet<(u64, u64)>,
    changed: BTreeSet<u64>,
    /// Ids rise, so an unknown producer above this one has never published here.
    pub(super) highest_forgotten: Option<u64>,
}

impl KafkaProducers {
    /// Returns the outcome of a batch that is not the next of its producer; `None` if it is. Notes that the producer is
    /// alive.
    pub(super) fn check(&mut self, batch: RecordProducer, count: u32, now_ms: u64) -> Option<Outcome> {
        while let Some(&(used_at_ms, _)) = self.by_use.first()
            && now_ms.saturating_sub(used_at_ms) >= PRODUCER_IDLE_MAX_MS
        {
            self.forget_longest_idle();
        }
        let Some(known) = self.by_id.get_mut(&batch.id) else {
            // A new producer's first batch may have been overtaken. One that was forgotten continues where it was.
            let is_next = batch.first_sequence == 0 || Some(batch.id) <= self.highest_forgotten;
            return (!is_next).then_some(Outcome::ProducerForgotten);
        };
        self.changed.insert(batch.id);
        if known.used_at_ms != now_ms {
            self.by_use.remove(&(known.used_at_ms, batch.id));
            known.used_at_ms = now_ms;
            self.by_use.insert((now_ms, batch.id));
        }
        check_known(known, batch, count)
    }

    /// Remembers a batch that [`KafkaProducers::check`] has just found to be the next.
    pub(super) fn record(&mut self, batch: RecordProducer, published: PublishedBatch, now_ms: u64) {
        let RecordProducer { id, epoch, first_sequence } = batch;
        if !self.by_id.contains_key(&id) {
            self.make_room();
            self.by_use.insert((now_ms, id));
            self.changed.insert(id);
        }
        let new = || KafkaProducerRecord {
            epoch,
            next_sequence: 0,
            stored_count: 0,
            used_at_ms: now_ms,
            recent: Vec::new(),
        };
        let known = self.by_id.entry(id).or_insert_with(new);
        if known.epoch != epoch {
            *known = new();
        }
        known.next_sequence = first_sequence.wrapping_add(published.count) & SEQUENCE_MASK;
        known.stored_count = known.stored_count.saturating_add(published.count).min(PAST_SEQUENCES_MAX);
        if known.recent.len() >= RECENT_BATCHES_MAX {
            known.recent.remove(0);
        }
        known.recent.push(published);
    }

    /// Whether a batch is ahead of a producer that has stored nothing here since the queue was created or restored,
    /// or has lost entries.
    pub(super) fn has_missed_batches(&self, batch: RecordProducer) -> bool {
        match self.by_id.get(&batch.id) {
            Some(known) if known.stored_count > 0 || batch.epoch < known.epoch => false,
            Some(known) if batch.epoch == known.epoch => {
                let ahead = batch.first_sequence.wrapping_sub(known.next_sequence) & SEQUENCE_MASK;
                (1..PAST_SEQUENCES_MAX).contains(&ahead)
            }
            _ => batch.first_sequence != 0,
        }
    }

    /// Makes this batch the next of its producer, and forgets the earlier ones.
    pub(super) fn resume(&mut self, batch: RecordProducer, now_ms: u64) {
        let RecordProducer { id, epoch, first_sequence } = batch;
        if let Some(known) = self.by_id.remove(&id) {
            self.by_use.remove(&(known.used_at_ms, id));
        }
        self.make_room();
        let next_sequence = first_sequence & SEQUENCE_MASK;
        let record = KafkaProducerRecord {
            epoch,
            next_sequence,
            stored_count: 0,
            used_at_ms: now_ms,
            recent: Vec::new(),
        };
        self.restore(id, record);
        self.changed.insert(id);
    }

    pub(super) fn forget_stored_counts(&mut self) {
        for (&id, known) in &mut self.by_id {
            known.stored_count = 0;
            self.changed.insert(id);
        }
    }

    pub(super) fn restore(&mut self, id: u64, record: KafkaProducerRecord) {
        self.by_use.insert((record.used_at_ms, id));
        self.by_id.insert(id, record);
    }

    /// Remembers a producer of a backup. Returns false if it is known, or exceeds a limit.
    pub(super) fn adopt(&mut self, id: u64, record: KafkaProducerRecord) -> bool {
        let fits = self.by_id.len() < QUEUE_PRODUCERS_MAX
            && !self.by_id.contains_key(&id)
            && record.recent.len() <= RECENT_BATCHES_MAX
            && record.next_sequence <= SEQUENCE_MASK;
        if fits {
            self.restore(id, record);
            self.changed.insert(id);
        }
        fits
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (u64, KafkaProducerRecord)> {
        self.by_id.iter().map(|(&id, record)| (id, record.clone()))
    }

    /// Takes the producers that changed since the last call; those without a record are forgotten.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (u64, Option<KafkaProducerRecord>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|id| (id, self.by_id.get(&id).cloned()))
    }

    /// Returns every producer that a checkpoint may know.
    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.by_id.keys().chain(&self.changed).copied()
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
            self.highest_forgotten = self.highest_forgotten.max(Some(id));
            self.by_id.remove(&id);
            self.changed.insert(id);
        }
    }
}

fn check_known(known: &KafkaProducerRecord, batch: RecordProducer, count: u32) -> Option<Outcome> {
    let gap = |expected: u32| Outcome::SequenceGap { expected: Sequence::new(expected.into()) };
    if batch.epoch < known.epoch {
        return Some(Outcome::ProducerFenced);
    }
    if batch.epoch > known.epoch {
        return (batch.first_sequence != 0).then(|| gap(0));
    }
    let behind = u64::from(known.next_sequence.wrapping_sub(batch.first_sequence) & SEQUENCE_MASK);
    if behind == 0 {
        return None;
    }
    let mut remembered = 0;
    for recent in known.recent.iter().rev() {
        remembered += u64::from(recent.count);
        if (remembered, recent.count) == (behind, count) {
            return Some(Outcome::Published { first_offset: recent.first, count, duplicate: true });
        }
    }
    // Clients take this for success, so all of the batch must be known to be stored.
    let is_stored = remembered + u64::from(count) <= behind && behind <= u64::from(known.stored_count);
    Some(if is_stored { Outcome::SequenceTooOld } else { gap(known.next_sequence) })
}
