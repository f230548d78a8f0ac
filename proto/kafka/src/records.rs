//! Record batches in Kafka's format 2: checked once when they arrive, stored as sent, and converted across protocols.

mod builder;
mod check;
mod compress;
mod head;
mod inflate;
mod native;
mod record;
mod to_messages;

use bytes::{Bytes, BytesMut};

use self::head::Head;
pub use self::{
    builder::{Builder, TransactionEnd, write_empty, write_marker},
    check::{Checked, Producer, check, check_transactional},
    compress::{compress, recompress},
    head::set_leader_epoch,
    inflate::Compression,
    native::view_message,
    to_messages::{to_messages, to_stored_messages},
};
use crate::ResponseError;

/// The most bytes of a batch's records without compression: 16 times what Kafka's producers send at most by default.
pub const INFLATED_BYTES_MAX: usize = 16 << 20;

/// The most records of a batch. An uncompressed batch of 1 MiB, Kafka's default limit, cannot have as many.
pub const RECORDS_MAX: u32 = 1 << 18;

/// The most headers of a record. Bounds the memory for sorting them, when the record becomes a message.
pub const HEADERS_MAX: usize = 1 << 16;

/// The timestamp of a record that has none.
pub const NO_TIMESTAMP: i64 = -1;

/// The fields of a record that compaction and the search by time need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordView<'a> {
    /// Its offset, counted from the batch's first.
    pub offset_delta: u32,
    /// Its timestamp, as a consumer sees it.
    pub timestamp_ms: i64,
    /// Its key, unless that is null.
    pub key: Option<&'a [u8]>,
    /// Whether its value is null.
    pub is_tombstone: bool,
}

/// Why a batch is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// There is no batch, or it has no records.
    #[error("the batch has no records; send at least one")]
    Empty,
    /// The batch is in an older format.
    #[error("the batch has format {0}, and only 2 is supported; use a client for Kafka 0.11 or later")]
    Format(u8),
    /// The batch is shorter than its length says, or than its header.
    #[error("the batch does not have the length that it claims; send it again")]
    Length,
    /// Bytes follow the batch.
    #[error("bytes follow the batch; send exactly one batch for each partition")]
    SeveralBatches,
    /// The CRC is wrong.
    #[error("the batch does not match its checksum; send it again")]
    Checksum,
    /// The batch is part of a transaction, where none is expected.
    #[error("the batch is transactional, but its request names no transactional id; check the producer")]
    Transactional,
    /// The batch is a control batch.
    #[error("only brokers may write control batches; send ordinary records")]
    Control,
    /// The batch claims to have the time of its append.
    #[error("only brokers may set the timestamp type LogAppendTime; send CreateTime")]
    AppendTime,
    /// The batch has a producer id, and a negative epoch or sequence.
    #[error("the batch has a producer id, but a negative epoch or sequence; send all three or none")]
    Producer,
    /// The compression has a number that Kafka does not define.
    #[error("compression {0} is not known; use gzip, snappy, lz4, zstd or none")]
    UnknownCompression(u8),
    /// The compressed bytes are invalid.
    #[error("the records cannot be decompressed as {0:?}; check the producer's compression library")]
    Inflate(Compression),
    /// The batch is over [`INFLATED_BYTES_MAX`].
    #[error(
        "the records have more than {INFLATED_BYTES_MAX} bytes without compression; send smaller batches"
    )]
    TooManyBytes,
    /// The batch is over [`RECORDS_MAX`].
    #[error("the batch has more than {RECORDS_MAX} records; send smaller batches")]
    TooManyRecords,
    /// The header's count or last offset does not fit the records.
    #[error("the batch does not have as many records as it claims; check the producer")]
    Count,
    /// A record cannot be read, is out of order, or is over [`HEADERS_MAX`].
    #[error(
        "record {position} of the batch has a false length or offset, or more than {HEADERS_MAX} headers; check \
         the producer"
    )]
    Record {
        /// The record's position, counted from 0.
        position: u32,
    },
}

impl BatchError {
    /// Returns the error that a producer is told.
    #[must_use]
    pub fn code(&self) -> ResponseError {
        match self {
            // Producers retry after this one, so it is only for what may have been damaged on the way.
            Self::Length | Self::Checksum => ResponseError::CorruptMessage,
            // Java's producer then splits the batch.
            Self::TooManyBytes | Self::TooManyRecords => ResponseError::MessageTooLarge,
            Self::Transactional => ResponseError::InvalidTxnState,
            Self::AppendTime => ResponseError::InvalidTimestamp,
            Self::UnknownCompression(_) => ResponseError::UnsupportedCompressionType,
            Self::Empty
            | Self::Format(_)
            | Self::SeveralBatches
            | Self::Control
            | Self::Producer
            | Self::Inflate(_)
            | Self::Count
            | Self::Record { .. } => ResponseError::InvalidRecord,
        }
    }
}

/// Whether a stored block is a record batch. No `MessageBatch` begins with 0, which is not a tag.
#[must_use]
pub fn is_record_batch(block: &[u8]) -> bool {
    block.first() == Some(&0)
}

/// Whether reading the records of a batch, checked or not, means decompressing them.
#[must_use]
pub fn is_compressed(batch: &[u8]) -> bool {
    Head::split(batch).is_ok_and(|(head, _)| head.compression() != Ok(Compression::None))
}

/// Whether a batch, checked or not, says that it is part of a transaction.
#[must_use]
pub fn is_transactional(batch: &[u8]) -> bool {
    Head::split(batch).is_ok_and(|(head, _)| head.has(head::TRANSACTIONAL))
}

/// Returns the greatest timestamp in a checked batch.
#[must_use]
pub fn max_timestamp_ms(batch: &[u8]) -> i64 {
    Head::split(batch).map_or(NO_TIMESTAMP, |(head, _)| head.max_timestamp_ms)
}

/// Returns a checked batch whose records all have this time, with the timestamp type LogAppendTime.
#[must_use]
pub fn with_append_time(batch: &[u8], time_ms: i64) -> Bytes {
    let Ok((head, records)) = Head::split(batch) else { return Bytes::copy_from_slice(batch) };
    Head { attributes: head.attributes | head::APPEND_TIME, max_timestamp_ms: time_ms, ..head }.join(records)
}

/// Checks a stored batch again, which may have been given the time of its append, and counts its records.
///
/// # Errors
/// See [`BatchError`].
pub fn count_stored(batch: Bytes) -> Result<u32, BatchError> {
    let (head, records) = Head::split(&batch)?;
    let as_sent = match head.has(head::APPEND_TIME) && head::matches_crc(&batch) {
        true => Head { attributes: head.attributes & !head::APPEND_TIME, ..head }.join(records),
        false => batch,
    };
    Ok(check_transactional(as_sent)?.count)
}

/// Appends a checked batch for a consumer, with its offset and without a leader epoch. The CRC covers neither.
pub fn write_stored(out: &mut BytesMut, batch: &[u8], base_offset: u64) {
    let start = out.len();
    out.extend_from_slice(batch);
    head::place(&mut out[start..], base_offset);
}

/// Calls `each` for the records of a checked batch, for as long as it returns true.
///
/// # Errors
/// If the batch would not pass [`check()`].
pub fn visit(batch: &[u8], each: &mut dyn FnMut(RecordView<'_>) -> bool) -> Result<(), BatchError> {
    let (head, records) = Head::split(batch)?;
    let records = inflate::inflate(head.compression()?, records)?;
    for record in record::Records::new(&head, &records) {
        let record = record?;
        let view = RecordView {
            offset_delta: record.offset_delta,
            timestamp_ms: record.timestamp_ms,
            key: record.key,
            is_tombstone: record.value.is_none(),
        };
        if !each(view) {
            break;
        }
    }
    Ok(())
}
