//! Publishing to a queue: a batch becomes blocks, unless it was published before or exceeds the queue's limits.

use std::collections::BTreeSet;

use skein_proto::{
    features::FeatureLevel,
    ids::{Offset, ProducerId, Sequence},
    limits::BATCH_MESSAGES_MAX,
};

use super::Queue;
use crate::{
    broker::{
        BatchRun, Block, BlockSpan, IdHash, LogTime, MessageMeta, Outcome, Properties, PublishedBatch,
        Retention, Routed,
        producers::{RoutedCheck, SequenceCheck},
    },
    offsets::{OffsetRange, OffsetSet},
};

/// Where and when a batch was published.
#[derive(Debug, Clone, Copy)]
pub(in crate::broker) struct Batch<'a> {
    pub(in crate::broker) index: u64,
    pub(in crate::broker) time: LogTime,
    pub(in crate::broker) span: BlockSpan,
    pub(in crate::broker) count: u32,
    pub(in crate::broker) runs: &'a [BatchRun],
    /// The greatest timestamp of its records, if it is from a Kafka producer.
    pub(in crate::broker) max_timestamp_ms: Option<i64>,
}

/// A batch whose messages are checked one by one, and where it comes from.
#[derive(Debug, Clone, Copy)]
pub(in crate::broker) struct PerMessageBatch<'a> {
    pub(in crate::broker) producer: Option<(ProducerId, Sequence)>,
    pub(in crate::broker) routed: Option<Routed>,
    pub(in crate::broker) messages: &'a [MessageMeta],
    /// How many partitions its publisher knew of; 0 if it did not choose one.
    pub(in crate::broker) partitions: u32,
    /// The size of each message's body; empty if that does not matter.
    pub(in crate::broker) body_lengths: &'a [u32],
}

impl PerMessageBatch<'_> {
    /// Returns each message, with the bytes that it counts towards the limit.
    fn sized(&self) -> impl Iterator<Item = (&MessageMeta, u32)> {
        let size = |index: usize, message: &MessageMeta| {
            self.body_lengths.get(index).copied().unwrap_or(message.length)
        };
        self.messages.iter().enumerate().map(move |(index, message)| (message, size(index, message)))
    }
}

/// Whether messages that are not stored still use up offsets.
#[derive(Debug, Clone, Copy)]
enum Gaps {
    /// The next message takes them.
    Close,
    /// They stay empty, so that the publisher can tell the offsets of the other messages.
    Keep,
}

impl MessageMeta {
    /// Returns its place as an offset, for an [`OffsetSet`].
    const fn offset(&self) -> Offset {
        Offset::new(self.place as u64)
    }
}

impl Queue {
    pub(in crate::broker) fn publish(
        &mut self,
        producer: Option<(ProducerId, Sequence)>,
        partitions: u32,
        batch: Batch<'_>,
    ) -> Outcome {
        self.used_index = batch.index;
        if let Some((id, sequence)) = producer
            && let Some(outcome) = self.check_sequence(id, sequence, batch.time.elapsed_ms)
        {
            return outcome;
        }
        // Checked only now, so that a batch that was stored when there were fewer partitions stays confirmed.
        if let Some(refused) = self.check_partitions(partitions) {
            return refused;
        }
        if !self.has_capacity(&batch) {
            return Outcome::QueueFull;
        }
        let first = self.next_offset;
        if let Some((id, sequence)) = producer {
            let published = PublishedBatch { first, count: batch.count };
            self.producers.record(id, sequence, published, batch.time.elapsed_ms);
        }
        self.append(&batch);
        Outcome::Published { first_offset: first, count: batch.count, duplicate: false }
    }

    /// Returns where a batch is that was appended before; `None` if [`Queue::publish`] would append it now.
    pub(in crate::broker) fn check_publish(
        &mut self,
        producer: Option<(ProducerId, Sequence)>,
        batch: &Batch<'_>,
    ) -> Result<Option<PublishedBatch>, Outcome> {
        if let Some((id, sequence)) = producer {
            match self.check_sequence(id, sequence, batch.time.elapsed_ms) {
                None => {}
                Some(Outcome::Published { first_offset: first, count, .. }) => {
                    return Ok(Some(PublishedBatch { first, count }));
                }
                Some(refused) => return Err(refused),
            }
        }
        if self.has_capacity(batch) { Ok(None) } else { Err(Outcome::QueueFull) }
    }

    /// Returns the positions of the stored messages in a producer's newest topic-routed batches, by sequence.
    pub fn routed_by(&self, producer: ProducerId) -> impl Iterator<Item = (Sequence, &OffsetSet)> {
        self.producers.routed_by(producer)
    }

    /// Returns the outcome of a batch that is not the next one of its producer; `None` if it is.
    fn check_sequence(&mut self, id: ProducerId, sequence: Sequence, elapsed_ms: u64) -> Option<Outcome> {
        match self.producers.check(id, sequence, elapsed_ms) {
            SequenceCheck::Next => None,
            SequenceCheck::Duplicate(PublishedBatch { first, count }) => {
                Some(Outcome::Published { first_offset: first, count, duplicate: true })
            }
            SequenceCheck::TooOld => Some(Outcome::SequenceTooOld),
            SequenceCheck::Gap { expected } => Some(self.gap(id, sequence, expected)),
        }
    }

    /// Returns the outcome of a batch whose predecessor is unknown.
    fn gap(&self, id: ProducerId, sequence: Sequence, expected: Sequence) -> Outcome {
        let is_forgotten = self.feature_level >= FeatureLevel::PARKING
            && sequence > Sequence::FIRST
            && self.producers.may_have_forgotten(id);
        if is_forgotten { Outcome::ProducerForgotten } else { Outcome::SequenceGap { expected } }
    }

    /// Appends the longest prefix of a batch that fits, possibly empty. The batch uses up its sequence, and has that
    /// many messages from then on.
    pub(in crate::broker) fn publish_prefix(
        &mut self,
        each: PerMessageBatch<'_>,
        batch: Batch<'_>,
    ) -> Outcome {
        let sizes: Vec<_> = each.sized().map(|(_, size)| size).collect();
        let messages = &each.messages[..self.fitting_count(&sizes)];
        let count = u32::try_from(messages.len()).expect("no more than the messages of a batch");
        if count > 0 {
            return self.publish_each(PerMessageBatch { messages, ..each }, Batch { count, ..batch });
        }
        self.used_index = batch.index;
        let (first, elapsed_ms) = (self.next_offset, batch.time.elapsed_ms);
        let known = each.producer.and_then(|(id, sequence)| self.check_sequence(id, sequence, elapsed_ms));
        if let Some(outcome) = known.or_else(|| self.check_partitions(each.partitions)) {
            return outcome;
        }
        if let Some((id, sequence)) = each.producer {
            self.producers.record(id, sequence, PublishedBatch { first, count }, elapsed_ms);
        }
        Outcome::Published { first_offset: first, count, duplicate: false }
    }

    /// Appends those messages of a batch that are not here yet.
    pub(in crate::broker) fn publish_each(&mut self, each: PerMessageBatch<'_>, batch: Batch<'_>) -> Outcome {
        self.used_index = batch.index;
        self.forget_ids(batch.time);
        let PerMessageBatch { producer, routed, messages, partitions, .. } = each;
        let missing = match self.missing_places(each, batch.time.elapsed_ms) {
            Ok(missing) => missing,
            Err(outcome) => return outcome,
        };
        let first_offset = self.next_offset;
        if missing.is_empty() {
            return Outcome::Published { first_offset, count: 0, duplicate: true };
        }
        if let Some(refused) = self.check_partitions(partitions) {
            return refused;
        }
        let (new, ids) = self.without_known_ids(messages, &missing);
        let count = u32::try_from(new.len()).expect("no more than the messages of a batch");
        if self.settings.rejects_when_full() {
            let stored = each.sized().filter(|(message, _)| new.contains(message.offset()));
            let sizes: Vec<_> = stored.map(|(_, size)| size).collect();
            if self.fitting_count(&sizes) < sizes.len() {
                return Outcome::QueueFull;
            }
        }
        if !self.ids.has_capacity(ids.len() + if ids.is_empty() { 0 } else { self.staged_id_count() }) {
            return Outcome::TooManyIds;
        }
        // The id of an aborted message must not make its retry a duplicate.
        if !self.is_staging() {
            ids.into_iter().for_each(|id| self.ids.insert(id, batch.time.passed_ms));
        }
        match (producer, routed) {
            (Some((id, sequence)), Some(_)) => {
                self.producers.record_routed(id, sequence, &missing, batch.time.elapsed_ms);
            }
            (Some((id, sequence)), None) => {
                let published = PublishedBatch { first: first_offset, count: batch.count };
                self.producers.record(id, sequence, published, batch.time.elapsed_ms);
            }
            (None, _) => {}
        }
        if routed.is_some() {
            self.append_messages(&batch, each, &new, Gaps::Close);
            return Outcome::Published { first_offset, count, duplicate: count == 0 };
        }
        self.append_messages(&batch, each, &new, Gaps::Keep);
        match batch.count.saturating_sub(count) {
            0 => Outcome::Published { first_offset, count: batch.count, duplicate: false },
            discarded => Outcome::Deduplicated { first_offset, count: batch.count, discarded },
        }
    }

    /// Returns the places of a batch that its producer has not stored here yet, or else the outcome of the batch.
    fn missing_places(&mut self, each: PerMessageBatch<'_>, elapsed_ms: u64) -> Result<OffsetSet, Outcome> {
        let places: OffsetSet =
            each.messages.iter().map(|message| OffsetRange::new(message.offset(), 1)).collect();
        let Some((id, sequence)) = each.producer else { return Ok(places) };
        let Some(Routed { follows }) = each.routed else {
            return match self.check_sequence(id, sequence, elapsed_ms) {
                Some(outcome) => Err(outcome),
                None => Ok(places),
            };
        };
        match self.producers.check_routed(id, sequence, follows, &places, elapsed_ms) {
            RoutedCheck::Store(missing) => Ok(missing),
            RoutedCheck::TooOld => Err(Outcome::SequenceTooOld),
            RoutedCheck::Gap { expected } => Err(self.gap(id, sequence, expected)),
        }
    }

    /// Returns the positions in `places` whose messages are new, and their ids. A message is not new if the queue
    /// remembers its id, or if a message before it in the batch has the same id.
    fn without_known_ids(
        &self,
        messages: &[MessageMeta],
        places: &OffsetSet,
    ) -> (OffsetSet, BTreeSet<IdHash>) {
        if self.settings.dedup_window_ms.is_none() {
            return (places.clone(), BTreeSet::new());
        }
        let mut ids = BTreeSet::new();
        let mut new = OffsetSet::new();
        for message in messages.iter().filter(|message| places.contains(message.offset())) {
            if message.id.is_none_or(|id| !self.ids.contains(id) && ids.insert(id)) {
                new.insert(OffsetRange::new(message.offset(), 1));
            }
        }
        (new, ids)
    }

    /// Forgets ids that have been remembered for long enough.
    pub(in crate::broker) fn forget_ids(&mut self, time: LogTime) {
        self.ids.forget(self.settings.dedup_window_ms.unwrap_or_default(), time.passed_ms);
    }

    /// Appends the messages at these places, with one block for each part that is treated alike.
    fn append_messages(
        &mut self,
        batch: &Batch<'_>,
        each: PerMessageBatch<'_>,
        places: &OffsetSet,
        gaps: Gaps,
    ) {
        if !places.is_empty() {
            self.index_time(batch);
        }
        let mut position = batch.span.position;
        let mut last: Option<(BlockSpan, BatchRun)> = None;
        let mut holes: Vec<OffsetRange> = Vec::new();
        let stages_ids = self.is_staging() && self.settings.dedup_window_ms.is_some();
        for (message, size) in each.sized() {
            let MessageMeta { length, properties, delay_ms, .. } = *message;
            let start = position;
            position += length;
            if !places.contains(message.offset()) {
                if let Gaps::Keep = gaps {
                    last.take().into_iter().for_each(|(span, run)| self.push_run(batch, span, &run));
                    match holes.last_mut() {
                        Some(OffsetRange { first, count }) if first.plus(*count) == self.next_offset => {
                            *count += 1;
                        }
                        _ => holes.push(OffsetRange::new(self.next_offset, 1)),
                    }
                    self.next_offset = self.next_offset.plus(1);
                }
                continue;
            }
            if !each.body_lengths.is_empty() {
                self.note_overhead(length.saturating_sub(size));
            }
            if !each.body_lengths.is_empty() || self.settings.compaction.is_some() || stages_ids {
                message.id.filter(|_| stages_ids).into_iter().for_each(|id| self.stage_id(id));
                // A block of its own tells the size of the message, and can be dropped alone.
                let run = BatchRun { count: 1, length, properties, delay_ms };
                self.push_run(batch, BlockSpan { position: start, length }, &run);
                continue;
            }
            match &mut last {
                Some((span, run))
                    // Readers walk a block from its start, so a converted Kafka batch is cut to the usual size.
                    if span.position + span.length == start
                        && (run.count as usize) < BATCH_MESSAGES_MAX
                        && (run.properties, run.delay_ms) == (properties, delay_ms) =>
                {
                    span.length += length;
                    run.count += 1;
                }
                last => {
                    let span = BlockSpan { position: start, length };
                    let run = BatchRun { count: 1, length, properties, delay_ms };
                    if let Some((span, run)) = last.replace((span, run)) {
                        self.push_run(batch, span, &run);
                    }
                }
            }
        }
        last.into_iter().for_each(|(span, run)| self.push_run(batch, span, &run));
        self.pass_over(&holes);
    }

    /// Acks offsets that have no block, so that no group waits for them.
    pub(super) fn pass_over(&mut self, holes: &[OffsetRange]) {
        if holes.is_empty() {
            return;
        }
        let log_start = self.log_start_offset();
        for group in self.groups.values_mut() {
            holes.iter().for_each(|hole| group.ack(*hole, self.next_offset));
            self.changed_groups.insert(group.id());
        }
        if self.groups.is_empty() || self.settings.retention == Retention::Limits {
            self.first_offset = self.next_kept(self.first_offset).unwrap_or(self.next_offset);
            self.length_floor = self.length_floor.max(self.first_offset);
        } else {
            self.free_acked();
        }
        self.start_log_at(log_start);
    }

    /// Appends a batch, with one block for each part that is treated alike.
    fn append(&mut self, batch: &Batch<'_>) {
        let Batch { span, count, runs, .. } = *batch;
        if count > 0 {
            self.index_time(batch);
        }
        if runs.is_empty() {
            let whole =
                BatchRun { count, length: span.length, properties: Properties::default(), delay_ms: 0 };
            return self.push_run(batch, span, &whole);
        }
        let mut position = span.position;
        for run in runs {
            self.push_run(batch, BlockSpan { position, length: run.length }, run);
            position += run.length;
        }
    }

    fn push_run(&mut self, batch: &Batch<'_>, span: BlockSpan, run: &BatchRun) {
        let BatchRun { count, mut properties, delay_ms, .. } = *run;
        if count == 0 {
            return;
        }
        let Batch { index, time: LogTime { highest_ms: published_at_ms, leader_ms, .. }, .. } = *batch;
        if delay_ms > 0 {
            // A leader compares this with its own clock, which may be right by now, while the highest time is not.
            let due_ms = leader_ms.saturating_add(delay_ms);
            properties.deliver_at_ms = properties.deliver_at_ms.max(due_ms);
        }
        let block = Block { index, first: self.next_offset, published_at_ms, span, count, properties };
        self.next_offset = block.end();
        self.stage_block(&block);
        self.blocks.push(block);
    }
}
