//! Writes the blocks of one partition as Kafka batches: those of Kafka clients as stored, native ones converted.

use std::{mem, ops::Range};

use bytes::{Bytes, BytesMut};
use skein_kafka::{
    records::{self, Builder, Compression, TransactionEnd},
    spliced::{Batches, SPLICED_BYTES_MIN},
};
use skein_node_core::{
    batch,
    broker::{BlockSlice, Settings},
    offsets::OffsetSet,
};
use skein_proto::ids::Offset;

use super::{compressor::Compressor, plan::COVER_BYTES};
use crate::admin::TopicConfig;

/// How much a message may grow as a record, in bytes: by the head of a batch, and by the names of headers for its
/// properties.
const RECORD_GROWTH_BYTES: usize = 160;

/// After a control record, sarama takes a Fetch for each offset of the hole. That is too slow for the range that a work
/// queue may have acked at its end. A batch of duplicates leaves a hole of at most this size.
const SHORT_HOLE_OFFSETS_MAX: u64 = skein_proto::limits::BATCH_MESSAGES_MAX as u64;

/// The records of one partition in a response.
pub(super) struct RecordWriter<'a> {
    /// The batches after the last spliced one. Empty at first.
    out: &'a mut BytesMut,
    spliced: Vec<SplicedBatch>,
    /// The size of all batches before `out`.
    earlier_bytes: usize,
    /// Whether the budget counts the buffers that spliced batches keep in memory.
    pub(super) may_splice: bool,
    /// The capacity that `out` gets when the first stored batch is copied.
    pub(super) expected_bytes: usize,
    /// The batch that consecutive native blocks share, and its last offset.
    native: Option<(Builder, u64)>,
    bytes_max: usize,
    /// Whether the response has no records yet, so that the first batch is written whatever its size.
    is_first: bool,
    /// How many of the requested records it has written.
    pub(super) record_count: u64,
    /// How the producers of its converted records had compressed them.
    pub(super) compression: Option<Compression>,
}

/// A stored batch that is sent from its read buffer.
struct SplicedBatch {
    /// The batches between the previous spliced one and this.
    before: BytesMut,
    base_offset: u64,
    stored: Bytes,
}

/// Whether a block is sent as it is stored, and is too large to copy.
pub(super) fn is_spliceable(block: &[u8]) -> bool {
    block.len() >= SPLICED_BYTES_MIN && records::is_record_batch(block)
}

impl<'a> RecordWriter<'a> {
    pub(super) const fn new(out: &'a mut BytesMut, bytes_max: usize, is_first: bool) -> Self {
        Self {
            out,
            spliced: Vec::new(),
            earlier_bytes: 0,
            may_splice: false,
            expected_bytes: 0,
            native: None,
            bytes_max,
            is_first,
            record_count: 0,
            compression: None,
        }
    }

    /// Like [`Self::push`], but keeps the block instead of a copy, if it may.
    pub(super) fn splice(&mut self, slice: &BlockSlice, block: Bytes, settings: &Settings) -> bool {
        if !(self.splices(&block) && self.has_capacity(block.len())) {
            return self.push(slice, &block, settings);
        }
        self.finish();
        self.earlier_bytes += self.out.len() + block.len();
        self.record_count += u64::from(slice.take);
        let before = mem::take(self.out);
        self.spliced.push(SplicedBatch { before, base_offset: slice.block_first.get(), stored: block });
        true
    }

    pub(super) fn splices(&self, block: &[u8]) -> bool {
        self.may_splice && is_spliceable(block)
    }

    /// Writes as much of a slice as fits, given its whole block. Returns whether the entire slice was written.
    pub(super) fn push(&mut self, slice: &BlockSlice, block: &[u8], settings: &Settings) -> bool {
        if records::is_record_batch(block) {
            let fits = self.has_capacity(block.len());
            if fits {
                self.finish();
                self.out.reserve(mem::take(&mut self.expected_bytes));
                records::write_stored(self.out, block, slice.block_first.get());
                self.record_count += u64::from(slice.take);
            }
            return fits;
        }
        let messages = (slice.block_first.get()..).zip(batch::encoded_messages(block));
        let messages = messages.skip(slice.skip as usize).take(slice.take as usize);
        self.push_native(messages.map(|(offset, (_, message))| (offset, message)), slice, settings)
    }

    /// Like [`Self::push`], but leaves out erased messages. `messages` is the slice as a native batch.
    pub(super) fn push_unerased(
        &mut self,
        slice: &BlockSlice,
        messages: &[u8],
        erased: &OffsetSet,
        settings: &Settings,
    ) -> bool {
        let messages =
            (slice.block_first.get() + u64::from(slice.skip)..).zip(batch::encoded_messages(messages));
        let kept = messages.filter(|(offset, _)| !erased.contains(Offset::new(*offset)));
        self.push_native(kept.map(|(offset, (_, message))| (offset, message)), slice, settings)
    }

    fn push_native<'m>(
        &mut self,
        messages: impl Iterator<Item = (u64, &'m [u8])>,
        slice: &BlockSlice,
        settings: &Settings,
    ) -> bool {
        let begin = || match TopicConfig::of(settings).is_log_append_time {
            true => (Builder::for_append_time(), 0),
            false => (Builder::new(), 0),
        };
        for (offset, message) in messages {
            if !self.has_capacity(message.len() + RECORD_GROWTH_BYTES) {
                return false;
            }
            let (builder, last) = self.native.get_or_insert_with(begin);
            builder.push(offset, slice.published_at_ms, message);
            *last = offset;
            self.record_count += 1;
        }
        true
    }

    /// Writes the end of a transaction. Returns whether it fitted.
    pub(super) fn push_end(&mut self, end: &TransactionEnd) -> bool {
        let fits = self.has_capacity(COVER_BYTES);
        if fits {
            self.finish();
            end.write(self.out);
        }
        fits
    }

    /// Writes a batch that takes a client past these offsets, which end its partition. Kafka's partitions hardly ever
    /// end in a hole, so not every client copes with a batch without records.
    pub(super) fn cover(
        &mut self,
        hole: &Range<u64>,
        is_old_client: bool,
        has_transactions: bool,
        settings: &Settings,
    ) {
        let (last, is_compacted) = (hole.end - 1, settings.compaction.is_some());
        let is_short = hole.end - hole.start <= SHORT_HOLE_OFFSETS_MAX;
        match hole.start.checked_sub(1) {
            // kafka-go and kafkajs move on only after a record. kafka-go would deliver a control record, unless that
            // lies before the offset that it has asked for.
            Some(before) if is_old_client && (is_compacted || is_short) => {
                records::write_marker(self.out, before, last);
            }
            // A reader of a changelog or of transactions waits for its position to reach the end. In librdkafka, only
            // records move that.
            _ if !is_old_client && (is_compacted || has_transactions) => {
                records::write_marker(self.out, last, last);
            }
            _ => records::write_empty(self.out, hole.start, last),
        }
    }

    /// Ends the batch of native messages, if one is open.
    pub(super) fn finish(&mut self) {
        if let Some((builder, last)) = self.native.take() {
            self.compression = builder.compression().or(self.compression);
            builder.finish(last, self.out);
        }
    }

    /// Returns the size of the finished batches.
    pub(super) fn bytes(&self) -> usize {
        self.earlier_bytes + self.out.len()
    }

    /// Returns the size of those that are not spliced.
    pub(super) fn copied_bytes(&self) -> usize {
        self.spliced.iter().map(|batch| batch.before.len()).sum::<usize>() + self.out.len()
    }

    /// Returns the finished batches with their leader epoch, compressed as their producers had them.
    pub(super) async fn into_batches(self, compressor: &Compressor, epoch: i32) -> Batches {
        let (mut batches, mut spliced) = (Batches::default(), self.spliced.into_iter());
        loop {
            let mut next = spliced.next();
            let copied = mem::take(next.as_mut().map_or(&mut *self.out, |next| &mut next.before));
            if !copied.is_empty() {
                let mut copied = compressor.compress(copied, self.compression).await;
                records::set_leader_epoch(&mut copied, epoch);
                // A slow client would keep the spare capacity too, which is not charged.
                let is_full = copied.capacity() - copied.len() <= copied.len() / 8;
                batches.push(if is_full { copied.freeze() } else { Bytes::copy_from_slice(&copied) });
            }
            let Some(next) = next else { return batches };
            batches.push_stored(next.stored, next.base_offset, epoch);
        }
    }

    fn has_capacity(&self, bytes: usize) -> bool {
        let used = self.bytes() + self.native.as_ref().map_or(0, |(builder, _)| builder.len());
        used + bytes <= self.bytes_max || (self.is_first && used == 0)
    }
}
