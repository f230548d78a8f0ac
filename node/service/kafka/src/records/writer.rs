//! Writes the blocks of one partition as Kafka batches: those of Kafka clients as stored, native ones converted.

use std::ops::Range;

use bytes::BytesMut;
use skein_kafka::records::{self, Builder, Compression, TransactionEnd};
use skein_node_core::{
    batch,
    broker::{BlockSlice, Settings},
    offsets::OffsetSet,
};
use skein_proto::ids::Offset;

use super::plan::COVER_BYTES;
use crate::admin::TopicConfig;

/// How much a message may grow as a record, in bytes: by the head of a batch, and by the names of headers for its
/// properties.
const RECORD_GROWTH_BYTES: usize = 160;

/// After a control record, sarama takes a Fetch for each offset of the hole. That is too slow for the range that a work
/// queue may have acked at its end. A batch of duplicates leaves a hole of at most this size.
const SHORT_HOLE_OFFSETS_MAX: u64 = skein_proto::limits::BATCH_MESSAGES_MAX as u64;

/// The records of one partition in a response.
pub(super) struct RecordWriter<'a> {
    /// Empty at first.
    out: &'a mut BytesMut,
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

impl<'a> RecordWriter<'a> {
    pub(super) const fn new(out: &'a mut BytesMut, bytes_max: usize, is_first: bool) -> Self {
        Self { out, native: None, bytes_max, is_first, record_count: 0, compression: None }
    }

    /// Writes as much of a slice as fits, given its whole block. Returns whether the entire slice was written.
    pub(super) fn push(&mut self, slice: &BlockSlice, block: &[u8], settings: &Settings) -> bool {
        if records::is_record_batch(block) {
            let fits = self.has_capacity(block.len());
            if fits {
                self.finish();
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

    fn has_capacity(&self, bytes: usize) -> bool {
        let used = self.out.len() + self.native.as_ref().map_or(0, |(builder, _)| builder.len());
        used + bytes <= self.bytes_max || (self.is_first && used == 0)
    }
}
