//! Checks a produced batch against its topic's configuration, and brings it into the form in which it is stored.

use std::ops::RangeInclusive;

use bytes::Bytes;
use skein_kafka::records::{self, Checked, Compression, NO_TIMESTAMP, RecordView};
use skein_node_core::{
    batch,
    broker::{MessageMeta, RecordProducer, Settings, Ticket},
};
use skein_node_env::telemetry::{TRACES, TraceParent};
use skein_node_raft::ProposedCommand;
use skein_node_service_base::trace_parents::trace_parents;
use skein_proto::{ids::QueueId, limits};

use super::{PartitionError, RecordFault};
use crate::admin::TopicConfig;

/// The most faulty records of a batch that a refusal names.
const FAULTS_MAX: usize = 1_000;

/// The largest batches that are checked, converted and compressed on the runtime's threads, in about a millisecond.
const CHECKED_INLINE_BYTES_MAX: usize = 2 << 20;
const CONVERTED_INLINE_BYTES_MAX: usize = 128 << 10;
const COMPRESSED_INLINE_BYTES_MAX: usize = 8 << 10;

/// The most bytes of metadata that an entry uses for one converted message.
const META_BYTES_MAX: usize = 24;

/// A record up to this size fits into a native message, however its headers grow there.
const SURELY_CONVERTIBLE_BYTES: usize = limits::LARGE_MESSAGE_BYTES_MAX / 8;

/// The rules for a batch that arrives now, derived from its queue's settings.
#[derive(Debug, Clone)]
pub(super) struct BatchRules {
    bytes_max: usize,
    compressed_record_bytes_max: usize,
    compression: Option<Compression>,
    /// Set if the records get the broker's time.
    pub(super) append_time_ms: Option<i64>,
    timestamps_ms: RangeInclusive<i64>,
    needs_keys: bool,
    /// Whether the queue treats messages one by one, which it can only do with native ones.
    converts: bool,
    by_key: bool,
    /// Set if the batch is part of a transaction.
    pub(super) ticket: Option<Ticket>,
}

/// A batch that is ready to be proposed.
#[derive(Debug)]
pub(super) struct AcceptedBatch {
    producer: Option<RecordProducer>,
    ticket: Option<Ticket>,
    count: u32,
    max_timestamp_ms: i64,
    pub(super) batch: Bytes,
    /// Empty unless it was converted.
    pub(super) messages: Vec<MessageMeta>,
    /// Its charge against the budget of bytes in flight.
    pub(super) cost_bytes: usize,
    /// The traces to continue.
    pub(super) parents: Vec<(u32, TraceParent)>,
}

impl BatchRules {
    pub(super) fn new(settings: &Settings, now_ms: u64) -> Self {
        let (config, now_ms) = (TopicConfig::of(settings), i64::try_from(now_ms).unwrap_or(i64::MAX));
        let earliest_ms = now_ms.saturating_sub(config.timestamp_before_max_ms);
        let needs_keys = settings.compaction.is_some();
        Self {
            bytes_max: config.max_message_bytes.min(limits::LARGE_BODY_BYTES_MAX),
            compressed_record_bytes_max: config.max_decompressed_bytes,
            compression: config.compression,
            append_time_ms: config.is_log_append_time.then_some(now_ms),
            timestamps_ms: earliest_ms..=now_ms.saturating_add(config.timestamp_after_max_ms),
            needs_keys,
            converts: needs_keys || settings.order_by_key || settings.dedup_window_ms.is_some(),
            by_key: settings.order_by_key,
            ticket: None,
        }
    }

    /// Whether [`Self::accept`] may take too long for the runtime's threads.
    pub(super) fn is_heavy(&self, batch: &[u8]) -> bool {
        let converts = self.converts || TRACES.are_exported();
        let inline_max = match self.compression {
            Some(compression) if compression != Compression::None => COMPRESSED_INLINE_BYTES_MAX,
            _ if converts => CONVERTED_INLINE_BYTES_MAX,
            _ => CHECKED_INLINE_BYTES_MAX,
        };
        batch.len() <= self.bytes_max && (batch.len() > inline_max || records::is_compressed(batch))
    }

    pub(super) fn accept(&self, batch: Bytes) -> Result<AcceptedBatch, PartitionError> {
        check_size(batch.len(), self.bytes_max)?;
        let checked =
            if self.ticket.is_some() { records::check_transactional(batch)? } else { records::check(batch)? };
        if records::is_compressed(&checked.batch) {
            check_size(checked.largest_record_bytes, self.compressed_record_bytes_max)?;
        }
        self.check_records(&checked)?;
        let (mut batch, max_timestamp_ms) = match self.append_time_ms {
            Some(time_ms) => (records::with_append_time(&checked.batch, time_ms), time_ms),
            None => (checked.batch, checked.max_timestamp_ms),
        };
        if let Some(compression) = self.compression {
            batch = records::recompress(batch, compression)?;
            check_size(batch.len(), self.bytes_max)?;
        }
        let mut messages = Vec::new();
        if self.converts {
            batch = records::to_stored_messages(&batch)?;
            check_size(
                batch.len() + checked.count as usize * META_BYTES_MAX,
                limits::LARGE_MESSAGE_BYTES_MAX,
            )?;
            messages = batch::check_converted(&batch, self.by_key);
        } else if checked.largest_record_bytes > SURELY_CONVERTIBLE_BYTES {
            // Other protocols must be able to deliver each record, and to dead-letter it.
            let converted = records::to_messages(&batch)?;
            let largest = batch::encoded_messages(&converted).map(|(_, message)| message.len()).max();
            check_size(largest.unwrap_or_default(), limits::LARGE_MESSAGE_BYTES_MAX)?;
        }
        let parents = match self.converts || !TRACES.are_exported() {
            true => trace_parents(&batch),
            false => {
                records::to_messages(&batch).map(|converted| trace_parents(&converted)).unwrap_or_default()
            }
        };
        let producer = checked.producer.map(|producer| RecordProducer {
            id: producer.id,
            epoch: producer.epoch,
            first_sequence: producer.first_sequence,
        });
        let cost_bytes = batch.len().max(checked.inflated_bytes) + size_of_val(messages.as_slice());
        Ok(AcceptedBatch {
            producer,
            ticket: self.ticket,
            count: checked.count,
            max_timestamp_ms,
            batch,
            messages,
            cost_bytes,
            parents,
        })
    }

    /// Looks at single records only if the summary of the batch says that one may be faulty.
    fn check_records(&self, checked: &Checked) -> Result<(), PartitionError> {
        let is_in_time = |timestamp_ms| self.timestamps_ms.contains(&timestamp_ms);
        let are_in_time = is_in_time(checked.min_timestamp_ms) && is_in_time(checked.max_timestamp_ms);
        if self.append_time_ms.is_none() && !are_in_time {
            refuse_records(&checked.batch, RecordFault::Timestamp, &|record| {
                record.timestamp_ms != NO_TIMESTAMP && !is_in_time(record.timestamp_ms)
            })?;
        }
        if self.needs_keys && checked.has_null_key {
            refuse_records(&checked.batch, RecordFault::NullKey, &|record| record.key.is_none())?;
        }
        Ok(())
    }
}

impl AcceptedBatch {
    pub(super) fn into_command(self, queue: QueueId) -> ProposedCommand {
        let Self { producer, ticket, count, max_timestamp_ms, batch, messages, .. } = self;
        let command =
            ProposedCommand::publish_records(queue, producer, count, max_timestamp_ms, batch, &messages);
        match ticket {
            Some(ticket) => command.staged(ticket),
            None => command,
        }
    }
}

const fn check_size(bytes: usize, bytes_max: usize) -> Result<(), PartitionError> {
    if bytes <= bytes_max { Ok(()) } else { Err(PartitionError::TooLarge { bytes, bytes_max }) }
}

fn refuse_records(
    batch: &[u8],
    fault: RecordFault,
    is_faulty: &dyn Fn(&RecordView<'_>) -> bool,
) -> Result<(), PartitionError> {
    let mut positions = Vec::new();
    records::visit(batch, &mut |record| {
        positions.extend(is_faulty(&record).then_some(record.offset_delta));
        positions.len() < FAULTS_MAX
    })?;
    if positions.is_empty() { Ok(()) } else { Err(PartitionError::BadRecords { fault, positions }) }
}
