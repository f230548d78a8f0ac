//! Checks a batch from a producer, so that every consumer can read what is stored.

use bytes::Bytes;

use super::{
    BatchError, Compression, NO_TIMESTAMP, RECORDS_MAX,
    head::{self, Head},
    inflate::inflate,
    is_record_batch,
    record::Records,
};

/// An idempotent producer, and where a batch stands in its sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Producer {
    /// The producer's id.
    pub id: u64,
    /// Its epoch.
    pub epoch: u16,
    /// The sequence number of the batch's first record.
    pub first_sequence: u32,
}

/// A valid batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked {
    /// The batch to store. Its first byte is 0.
    pub batch: Bytes,
    /// The number of records: at least one.
    pub count: u32,
    /// Its producer, if that is idempotent.
    pub producer: Option<Producer>,
    /// The greatest timestamp.
    pub max_timestamp_ms: i64,
    /// The least timestamp other than [`NO_TIMESTAMP`], or that if there is no other.
    pub min_timestamp_ms: i64,
    /// The size of all records without compression.
    pub inflated_bytes: usize,
    /// The size of the largest record without compression.
    pub largest_record_bytes: usize,
    /// Whether any record has a null key.
    pub has_null_key: bool,
    /// How the records are compressed.
    pub compression: Compression,
}

/// Checks that the bytes are exactly one valid batch. Allocates nothing unless it is compressed or must be corrected.
///
/// # Errors
/// See [`BatchError`].
pub fn check(batch: Bytes) -> Result<Checked, BatchError> {
    check_batch(batch, false)
}

/// Like [`check()`], but the batch may be part of a transaction.
///
/// # Errors
/// See [`BatchError`].
pub fn check_transactional(batch: Bytes) -> Result<Checked, BatchError> {
    check_batch(batch, true)
}

fn check_batch(batch: Bytes, allows_transaction: bool) -> Result<Checked, BatchError> {
    let (head, sent_records) = Head::split(&batch)?;
    if !head::matches_crc(&batch) {
        return Err(BatchError::Checksum);
    }
    let count = check_head(&head, allows_transaction)?;
    let (producer, compression) = (producer(&head)?, head.compression()?);
    let records = inflate(compression, sent_records)?;
    let (mut position, mut largest_record_bytes, mut has_null_key) = (0, 0, false);
    let (mut min_timestamp_ms, mut max_timestamp_ms) = (None, i64::MIN);
    for record in Records::new(&head, &records) {
        let record = record?;
        if position == count {
            return Err(BatchError::Count);
        }
        if record.offset_delta != position {
            return Err(BatchError::Record { position });
        }
        position += 1;
        largest_record_bytes = largest_record_bytes.max(record.encoded_bytes);
        has_null_key |= record.key.is_none();
        max_timestamp_ms = max_timestamp_ms.max(record.timestamp_ms);
        if record.timestamp_ms != NO_TIMESTAMP {
            min_timestamp_ms = Some(record.timestamp_ms.min(min_timestamp_ms.unwrap_or(i64::MAX)));
        }
    }
    if position != count {
        return Err(BatchError::Count);
    }
    let inflated_bytes = records.len();
    // Some producers, such as sarama, leave the greatest timestamp to the broker.
    let is_correct = head.max_timestamp_ms == max_timestamp_ms && is_record_batch(&batch);
    Ok(Checked {
        batch: if is_correct { batch } else { Head { max_timestamp_ms, ..head }.join(sent_records) },
        count,
        producer,
        max_timestamp_ms,
        min_timestamp_ms: min_timestamp_ms.unwrap_or(NO_TIMESTAMP),
        inflated_bytes,
        largest_record_bytes,
        has_null_key,
        compression,
    })
}

/// Returns the number of records that the head claims.
fn check_head(head: &Head, allows_transaction: bool) -> Result<u32, BatchError> {
    if head.has(head::CONTROL) {
        return Err(BatchError::Control);
    }
    if head.has(head::TRANSACTIONAL) && !allows_transaction {
        return Err(BatchError::Transactional);
    }
    if head.has(head::APPEND_TIME) {
        return Err(BatchError::AppendTime);
    }
    match u32::try_from(head.count) {
        Ok(0) => Err(BatchError::Empty),
        Ok(count) if count > RECORDS_MAX => Err(BatchError::TooManyRecords),
        Ok(count) if head.last_offset_delta == head.count - 1 => Ok(count),
        _ => Err(BatchError::Count),
    }
}

fn producer(head: &Head) -> Result<Option<Producer>, BatchError> {
    let Ok(id) = u64::try_from(head.producer_id) else { return Ok(None) };
    match (u16::try_from(head.producer_epoch), u32::try_from(head.first_sequence)) {
        (Ok(epoch), Ok(first_sequence)) => Ok(Some(Producer { id, epoch, first_sequence })),
        _ => Err(BatchError::Producer),
    }
}
