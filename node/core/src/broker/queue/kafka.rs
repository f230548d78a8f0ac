//! A queue as a Kafka partition: batches of records, where its log starts, and where a timestamp may be.

use skein_proto::ids::Offset;

use super::{Batch, PerMessageBatch, Queue};
use crate::{
    broker::{
        KafkaKey, KafkaProducerRecord, KafkaQueueRecord, KafkaStateRecord, LogTime, Outcome, PublishedBatch,
        Record, RecordKey, RecordProducer, RecordsPublish, RestoreError, TimeSpan,
        kafka_producers::KafkaProducers,
        restore::require,
        time_index::{SPANS_MAX, TimeIndex},
    },
    offsets::OffsetRange,
};

/// The state behind a [`KafkaQueueRecord`], and the producers. Only commands of feature level 5 create it.
#[derive(Debug)]
pub(super) struct KafkaState {
    /// Offsets without messages at the start of the log. They count only while they end at the queue's first offset.
    leading_hole: Option<OffsetRange>,
    pub(super) cleaned_below: Offset,
    /// Empty until the first Kafka batch. From then on it covers all blocks.
    times: TimeIndex,
    producers: KafkaProducers,
    is_changed: bool,
}

impl Default for KafkaState {
    fn default() -> Self {
        Self {
            leading_hole: None,
            cleaned_below: Offset::ZERO,
            times: TimeIndex::default(),
            producers: KafkaProducers::default(),
            is_changed: false,
        }
    }
}

impl Queue {
    /// Returns how many native or Kafka producers were used since a time, whichever are more. Each kind has its limit.
    pub(in crate::broker) fn producers_used_since(&self, since_ms: u64) -> usize {
        let of_kafka = self.kafka.as_ref().map_or(0, |kafka| kafka.producers.count_used_since(since_ms));
        of_kafka.max(self.producers.count_used_since(since_ms))
    }

    /// Returns the lowest offset that a reader may ask for. Unlike the first offset, compaction does not raise it: a
    /// reader that it has overtaken has missed nothing.
    pub fn log_start_offset(&self) -> Offset {
        let hole = self.kafka.as_ref().and_then(|kafka| kafka.leading_hole);
        hole.filter(|hole| hole.end() == self.first_offset).map_or(self.first_offset, |hole| hole.first)
    }

    /// Returns the offset before which compaction has seen the keys of all messages.
    pub fn cleaned_below(&self) -> Offset {
        self.kafka.as_ref().map_or(Offset::ZERO, |kafka| kafka.cleaned_below)
    }

    /// Returns an offset, from the first to the next one, before which no kept record has this timestamp or a later
    /// one. A message that did not come in a Kafka batch counts with its publish time.
    pub fn time_floor(&self, timestamp_ms: i64) -> Offset {
        let spans = self.time_spans();
        if spans.is_empty() {
            return self.published_from(u64::try_from(timestamp_ms).unwrap_or(0)).max(self.first_offset);
        }
        let ends = spans.iter().skip(1).map(|span| span.first).chain([self.next_offset]);
        let mut reaching = spans.iter().zip(ends).filter(|(span, _)| span.max_timestamp_ms >= timestamp_ms);
        let floor = reaching.find_map(|(span, end)| {
            let published = self.published_from(span.earliest_publish_ms(timestamp_ms));
            Some(published.max(span.first).max(self.first_offset)).filter(|floor| *floor < end)
        });
        floor.unwrap_or(self.next_offset)
    }

    /// Returns an offset, from the first to the next one, before which no kept record has the greatest timestamp.
    pub fn max_timestamp_floor(&self) -> Offset {
        let spans = self.time_spans();
        let reached_ms = if spans.is_empty() {
            self.blocks.back().map(|newest| timestamp(newest.published_at_ms))
        } else {
            // A span that has lost messages may have lost the one with its greatest timestamp.
            let has_holes_from = |from: Offset| {
                from < self.first_offset || self.sums_from(from).messages < self.next_offset.since(from)
            };
            let whole = &spans[spans.partition_point(|span| has_holes_from(span.first))..];
            whole.iter().map(|span| span.max_timestamp_ms).max()
        };
        reached_ms.map_or(self.first_offset, |timestamp_ms| self.time_floor(timestamp_ms))
    }

    /// Returns the Kafka producers that it remembers, by id.
    pub fn kafka_producer_records(&self) -> impl Iterator<Item = (u64, KafkaProducerRecord)> {
        self.kafka.iter().flat_map(|kafka| kafka.producers.records())
    }

    /// Whether a batch is ahead of the last known sequence of its producer, which may have sent the batches in between
    /// to an earlier queue of this name.
    pub fn has_missed_batches(&self, batch: RecordProducer) -> bool {
        self.kafka
            .as_ref()
            .map_or(batch.first_sequence != 0, |kafka| kafka.producers.has_missed_batches(batch))
    }

    /// Lets each Kafka producer skip ahead once, since its last batches may be lost.
    pub(in crate::broker) fn let_producers_resume(&mut self) {
        if self.kafka.is_some() {
            self.change_kafka().producers.forget_stored_counts();
        }
    }

    pub(in crate::broker) fn resume_producer(&mut self, batch: RecordProducer, elapsed_ms: u64) {
        if self.has_missed_batches(batch) {
            self.change_kafka().producers.resume(batch, elapsed_ms);
        }
    }

    pub(in crate::broker) fn publish_records(
        &mut self,
        records: &RecordsPublish,
        batch: Batch<'_>,
    ) -> Outcome {
        self.used_index = batch.index;
        let RecordsPublish { producer, count, ref messages, .. } = *records;
        let elapsed_ms = batch.time.elapsed_ms;
        let producers = &mut self.change_kafka().producers;
        if let Some(outcome) = producer.and_then(|producer| producers.check(producer, count, elapsed_ms)) {
            return outcome;
        }
        let outcome = if messages.is_empty() {
            self.publish(None, 0, batch)
        } else {
            let each =
                PerMessageBatch { producer: None, routed: None, messages, partitions: 0, body_lengths: &[] };
            match self.publish_each(each, batch) {
                // Kafka's protocol cannot tell a producer that.
                Outcome::Deduplicated { first_offset, count, discarded } => {
                    Outcome::Published { first_offset, count, duplicate: discarded == count }
                }
                outcome => outcome,
            }
        };
        if let (Some(producer), &Outcome::Published { first_offset: first, .. }) = (producer, &outcome) {
            self.change_kafka().producers.record(producer, PublishedBatch { first, count }, elapsed_ms);
        }
        outcome
    }

    /// Adds a batch to the time index, before its blocks are appended.
    pub(super) fn index_time(&mut self, batch: &Batch<'_>) {
        let is_indexed = !self.time_spans().is_empty();
        if !is_indexed && batch.max_timestamp_ms.is_none() {
            return;
        }
        let (first_offset, published_at_ms) = (self.first_offset, batch.time.highest_ms);
        let earlier = self.blocks.back().filter(|_| !is_indexed).map(|newest| {
            let at_ms = newest.published_at_ms;
            TimeSpan::of(first_offset, timestamp(at_ms), at_ms, self.kept_bytes())
        });
        let max_timestamp_ms = batch.max_timestamp_ms.unwrap_or(timestamp(published_at_ms));
        let span =
            TimeSpan::of(self.next_offset, max_timestamp_ms, published_at_ms, batch.span.length.into());
        let times = &mut self.change_kafka().times;
        earlier.into_iter().chain([span]).for_each(|span| times.push(span, first_offset));
    }

    /// Tells the time index that publish times were set back to `to_ms`.
    pub(super) fn index_rewind(&mut self, to_ms: u64) {
        if !self.time_spans().is_empty() {
            for span in &mut self.change_kafka().times.0 {
                span.lead_ms = span.lead_ms.max(span.max_timestamp_ms.saturating_sub_unsigned(to_ms));
            }
        }
    }

    /// Lets the log start here until the first offset rises, if the queue has the state for that.
    pub(super) fn start_log_at(&mut self, start: Offset) {
        let hole = (start < self.first_offset).then(|| OffsetRange::between(start, self.first_offset));
        if self.kafka.as_ref().is_some_and(|kafka| kafka.leading_hole != hole) {
            self.change_kafka().leading_hole = hole;
        }
    }

    pub(super) fn change_kafka(&mut self) -> &mut KafkaState {
        let kafka = self.kafka.get_or_insert_default();
        kafka.is_changed = true;
        kafka
    }

    /// Returns the records of this state, in key order.
    pub(in crate::broker) fn kafka_records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let records = self.kafka.iter().flat_map(|kafka| {
            let producers = kafka.producers.records();
            let producers = producers.map(|(id, record)| (Some(id), KafkaStateRecord::Producer(record)));
            [(None, kafka.record())].into_iter().chain(producers)
        });
        records.map(|(producer, record)| (self.kafka_key(producer), Record::Kafka(record)))
    }

    pub(super) fn take_kafka_changes(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        let Some(kafka) = self.kafka.as_mut().filter(|kafka| kafka.is_changed) else { return Vec::new() };
        kafka.is_changed = false;
        let mut changes = vec![(None, Some(kafka.record()))];
        let producers = kafka.producers.take_changes();
        changes.extend(producers.map(|(id, record)| (Some(id), record.map(KafkaStateRecord::Producer))));
        let changes = changes.into_iter();
        changes.map(|(producer, record)| (self.kafka_key(producer), record.map(Record::Kafka))).collect()
    }

    pub(super) fn saved_kafka_keys(&self) -> impl Iterator<Item = RecordKey> {
        let parts = self.kafka.iter().flat_map(|kafka| kafka.producers.ids().map(Some).chain([None]));
        parts.map(|producer| self.kafka_key(producer))
    }

    pub(in crate::broker) fn restore_kafka(
        &mut self,
        producer: Option<u64>,
        record: KafkaStateRecord,
    ) -> Result<(), RestoreError> {
        let key = self.kafka_key(producer);
        match (producer, record) {
            (None, KafkaStateRecord::Queue(record)) => {
                let KafkaQueueRecord { leading_hole, cleaned_below, times, highest_forgotten } = record;
                if cleaned_below > self.next_offset
                    || leading_hole.is_some_and(|hole| hole.end() > self.first_offset)
                    || times.last().is_some_and(|last| last.first >= self.next_offset)
                    || !times.is_sorted_by(|before, after| before.first < after.first)
                {
                    return Err(RestoreError::Contradiction { key, what: "offsets lie outside the queue" });
                }
                let times = TimeIndex(times);
                let mut kafka = KafkaState { leading_hole, cleaned_below, times, ..KafkaState::default() };
                kafka.producers.highest_forgotten = highest_forgotten;
                self.kafka = Some(Box::new(kafka));
            }
            (Some(id), KafkaStateRecord::Producer(record)) => {
                self.kafka.as_mut().ok_or(RestoreError::Orphan(key))?.producers.restore(id, record);
            }
            _ => return Err(RestoreError::Misplaced(key)),
        }
        Ok(())
    }

    /// Takes a record of a backup. The publish times of its blocks were set back by up to `set_back_ms`.
    pub(in crate::broker) fn adopt_kafka(
        &mut self,
        producer: Option<u64>,
        record: &KafkaStateRecord,
        set_back_ms: u64,
        time: LogTime,
    ) -> Result<(), &'static str> {
        match (producer, record) {
            (None, KafkaStateRecord::Queue(record)) if self.kafka.is_none() => {
                require(record.times.len() <= SPANS_MAX, "its time index is too long")?;
                let mut record = record.clone();
                for span in &mut record.times {
                    span.lead_ms = span.lead_ms.saturating_add_unsigned(set_back_ms);
                }
                let restored = self.restore_kafka(None, KafkaStateRecord::Queue(record));
                restored.map_err(|_| "its time index or its log start lies outside it")?;
                self.change_kafka();
                Ok(())
            }
            (Some(id), KafkaStateRecord::Producer(record)) if self.kafka.is_some() => {
                let is_inside = record.recent.iter().all(|batch| batch.first <= self.next_offset);
                let record = KafkaProducerRecord { used_at_ms: time.elapsed_ms, ..record.clone() };
                require(
                    is_inside && self.change_kafka().producers.adopt(id, record),
                    "a producer is impossible",
                )
            }
            _ => Err("its Kafka records are not in order"),
        }
    }

    fn time_spans(&self) -> &[TimeSpan] {
        self.kafka.as_ref().map_or(&[], |kafka| kafka.times.0.as_slice())
    }

    const fn kafka_key(&self, producer: Option<u64>) -> RecordKey {
        RecordKey::Kafka(KafkaKey::Queue { queue: self.id, producer })
    }
}

impl KafkaState {
    fn record(&self) -> KafkaStateRecord {
        KafkaStateRecord::Queue(KafkaQueueRecord {
            leading_hole: self.leading_hole,
            cleaned_below: self.cleaned_below,
            times: self.times.0.clone(),
            highest_forgotten: self.producers.highest_forgotten,
        })
    }
}

fn timestamp(published_at_ms: u64) -> i64 {
    i64::try_from(published_at_ms).unwrap_or(i64::MAX)
}
