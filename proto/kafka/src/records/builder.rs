//! Makes record batches of native messages, for Kafka consumers.

use bytes::BytesMut;

use super::{
    Compression,
    head::{APPEND_TIME, CONTROL, HEAD_BYTES, Head, TRANSACTIONAL},
    native::Native,
    record,
};

/// The most by which two offsets of one batch can differ.
const OFFSET_DELTA_MAX: u64 = i32::MAX as u64;

/// The keys and the value of a control record: its version and type; its version and a coordinator's epoch.
const COMMIT_KEY: &[u8] = &[0, 0, 0, 1];
const ABORT_KEY: &[u8] = &[0; 4];
const CONTROL_VALUE: &[u8] = &[0; 6];

/// Collects messages in an uncompressed batch. Where one batch cannot express them, it begins another.
#[derive(Debug, Default)]
pub struct Builder {
    buffer: Vec<u8>,
    open: Option<OpenBatch>,
    is_append_time: bool,
    compression: Option<Compression>,
}

/// The last batch in the buffer, whose head is not written yet.
#[derive(Debug)]
struct OpenBatch {
    start: usize,
    base_offset: u64,
    head: Head,
}

impl Builder {
    /// Returns a builder whose records have the timestamp type CreateTime.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a builder whose records have the timestamp type LogAppendTime. Each timestamp then needs its own batch.
    #[must_use]
    pub fn for_append_time() -> Self {
        Self { is_append_time: true, ..Self::default() }
    }

    /// Adds an encoded `Message`. Offsets rise, and may have gaps.
    pub fn push(&mut self, offset: u64, published_at_ms: u64, message: &[u8]) {
        let native = Native::of(message);
        self.compression = native.compression.or(self.compression);
        let view = native.view(published_at_ms);
        if self.open.as_ref().is_some_and(|open| !open.takes(offset, view.timestamp_ms)) {
            self.close();
        }
        let open = self.open.get_or_insert_with(|| {
            let start = self.buffer.len();
            self.buffer.resize(start + HEAD_BYTES, 0);
            let head = Head {
                attributes: if self.is_append_time { APPEND_TIME } else { 0 },
                base_timestamp_ms: view.timestamp_ms,
                max_timestamp_ms: view.timestamp_ms,
                ..Head::EMPTY
            };
            OpenBatch { start, base_offset: offset, head }
        });
        open.head.count += 1;
        open.head.last_offset_delta = (offset - open.base_offset) as i32;
        open.head.max_timestamp_ms = open.head.max_timestamp_ms.max(view.timestamp_ms);
        let deltas =
            (open.head.last_offset_delta, view.timestamp_ms.wrapping_sub(open.head.base_timestamp_ms));
        let value = (!view.is_tombstone).then_some(native.body);
        record::write(&mut self.buffer, deltas, (view.key, value), &native.headers());
    }

    /// Returns the size of what has been added, in bytes, with the batch's header.
    #[must_use]
    pub fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the compression of the last message that was produced with one.
    #[must_use]
    pub const fn compression(&self) -> Option<Compression> {
        self.compression
    }

    /// Whether no message has been added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Appends the batch, or nothing if it has no messages. Its consumer goes on after `last_offset`, which may be past
    /// the last message.
    pub fn finish(mut self, last_offset: u64, out: &mut BytesMut) {
        let Some(open) = &mut self.open else { return };
        let delta = last_offset.saturating_sub(open.base_offset);
        open.head.last_offset_delta = open.head.last_offset_delta.max(delta.min(OFFSET_DELTA_MAX) as i32);
        self.close();
        out.extend_from_slice(&self.buffer);
        if delta > OFFSET_DELTA_MAX {
            write_empty(out, last_offset, last_offset);
        }
    }

    fn close(&mut self) {
        if let Some(open) = self.open.take() {
            open.head.write(&mut self.buffer[open.start..], open.base_offset);
        }
    }
}

impl OpenBatch {
    fn takes(&self, offset: u64, timestamp_ms: i64) -> bool {
        offset.checked_sub(self.base_offset).is_some_and(|delta| delta <= OFFSET_DELTA_MAX)
            && (!self.head.has(APPEND_TIME) || timestamp_ms == self.head.max_timestamp_ms)
    }
}

/// The control batch that ends a transaction in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionEnd {
    /// Its offset.
    pub offset: u64,
    /// The id of the transaction's producer.
    pub producer_id: u64,
    /// The epoch of that producer.
    pub producer_epoch: u16,
    /// Whether the transaction committed. Otherwise it aborted.
    pub is_commit: bool,
    /// When it ended.
    pub at_ms: u64,
}

impl TransactionEnd {
    /// Appends the batch.
    pub fn write(&self, out: &mut BytesMut) {
        let (mut batch, key) = (vec![0; HEAD_BYTES], if self.is_commit { COMMIT_KEY } else { ABORT_KEY });
        record::write(&mut batch, (0, 0), (Some(key), Some(CONTROL_VALUE)), &[]);
        let head = Head {
            attributes: CONTROL | TRANSACTIONAL,
            base_timestamp_ms: self.at_ms.cast_signed(),
            max_timestamp_ms: self.at_ms.cast_signed(),
            producer_id: self.producer_id.cast_signed(),
            producer_epoch: self.producer_epoch.cast_signed(),
            count: 1,
            ..Head::EMPTY
        };
        head.write(&mut batch, self.offset);
        out.extend_from_slice(&batch);
    }
}

/// Appends a batch without records, which moves its consumer past the offsets from `first` to `last`.
pub fn write_empty(out: &mut BytesMut, first: u64, last: u64) {
    let delta = last.saturating_sub(first).min(OFFSET_DELTA_MAX);
    let mut batch = [0; HEAD_BYTES];
    Head { last_offset_delta: delta as i32, ..Head::EMPTY }.write(&mut batch, last - delta);
    out.extend_from_slice(&batch);
}

/// Appends a batch with a control record at `offset`, which consumers skip. It moves them past the offsets up to
/// `last`, or as far as one batch can.
pub fn write_marker(out: &mut BytesMut, offset: u64, last: u64) {
    let last_offset_delta = last.saturating_sub(offset).min(OFFSET_DELTA_MAX) as i32;
    let mut batch = vec![0; HEAD_BYTES];
    record::write(&mut batch, (0, 0), (Some(COMMIT_KEY), Some(CONTROL_VALUE)), &[]);
    Head { attributes: CONTROL, last_offset_delta, count: 1, ..Head::EMPTY }.write(&mut batch, offset);
    out.extend_from_slice(&batch);
}
