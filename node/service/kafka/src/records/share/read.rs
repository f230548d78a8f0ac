//! Writes a partition's leased records into a response, acks those that the filter drops, and gives back the rest.

use bytes::BytesMut;
use skein_kafka::records;
use skein_node_core::{
    batch::{self, Fields},
    broker::BlockSlice,
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_service_base::{
    errors,
    filter::{self, Filter},
};
use skein_node_shard::{BodyError, BodyReader, OutboxItem, SettleKind};
use skein_proto::ids::Offset;

use super::{ShareOutcome, SharePartition, consumer::ShareConsumer};
use crate::records::{Compressor, partitions::LocalPartition, plan::block_range, writer::RecordWriter};

/// The redelivery delay for records that no replica can read, as for other consumers.
const UNREADABLE_AGAIN_AFTER_MS: u32 = 60_000;

/// One partition of a ShareFetch.
pub(super) struct ShareSource<'a> {
    pub(super) partition: SharePartition,
    pub(super) local: LocalPartition<'a>,
    pub(super) consumer: &'a mut ShareConsumer,
    /// Leased, and not read yet.
    pub(super) items: Vec<OutboxItem>,
}

/// What a response can still take.
pub(super) struct Capacity {
    pub(super) records: u32,
    pub(super) bytes_max: usize,
    pub(super) used_bytes: usize,
}

/// One pass over a partition's leased records, in the order of their offsets.
struct ReadPass<'a> {
    local: &'a LocalPartition<'a>,
    reader: BodyReader,
    writer: RecordWriter<'a>,
    filter: Option<Filter>,
    records_left: u32,
    /// In this attempt a record goes alone, so that one that kills its consumer takes no others with it.
    lone_attempt: u32,
    /// Whether other partitions have records in the response.
    has_others: bool,
    /// The first offset of the last stored Kafka batch that was written. It serves all leases within it.
    whole_batch: Option<Offset>,
    acquired: Vec<(OffsetRange, u32)>,
    settled: Vec<(OffsetRange, SettleKind)>,
}

impl ShareSource<'_> {
    pub(super) fn take_waiting(&mut self) {
        while self.consumer.subscription.outbox().take_waiting(&mut self.items) {}
    }

    /// Empties `items`. Returns whether it has settled some records itself, so that others may be ready, and whether
    /// it has stopped at a cold chunk that is not in memory.
    pub(super) async fn read(
        &mut self,
        compressor: &Compressor,
        capacity: &mut Capacity,
        outcome: &mut ShareOutcome,
    ) -> (bool, bool) {
        let (mut items, mut out) = (std::mem::take(&mut self.items), BytesMut::new());
        let filter = items.last().and_then(|item| filter::decode(item.filter.as_ref()?));
        items.sort_by_key(|item| item.delivery.first);
        let bytes_left = capacity.bytes_max.saturating_sub(capacity.used_bytes);
        let last_attempt = self.consumer.limits.max_deliveries.min(self.local.queue.settings.max_deliveries);
        // As in Kafka, low limits are exempt: most deliveries would be alone.
        let lone_attempt = if last_attempt > 2 { last_attempt } else { u32::MAX };
        self.consumer.takes_one = items.first().is_some_and(|item| item.delivery.attempt >= lone_attempt);
        let mut pass = ReadPass {
            local: &self.local,
            reader: self.local.server.bodies().nonblocking_reader(),
            writer: RecordWriter::new(&mut out, bytes_left, capacity.used_bytes == 0),
            // It was checked before it was replicated.
            filter: filter.and_then(|filter| Filter::new(&filter).ok()),
            records_left: capacity.records,
            lone_attempt,
            has_others: capacity.used_bytes > 0,
            whole_batch: None,
            acquired: Vec::new(),
            settled: Vec::new(),
        };
        let result = pass.write_all(&items).await;
        let awaits_cold = pass.reader.awaits_cold();
        pass.writer.finish();
        let compression = pass.writer.compression;
        let ReadPass { records_left, acquired, settled, .. } = { pass };
        (capacity.records, capacity.used_bytes) = (records_left, capacity.used_bytes + out.len());
        let mut unsent: OffsetSet = items.iter().map(range_of).collect();
        for (range, _) in &acquired {
            unsent.remove(*range);
        }
        let failure = result.err().filter(|_| acquired.is_empty() && !awaits_cold);
        outcome.fetch_error = failure.map(|error| errors::from_body(&error).into());
        (outcome.batches, outcome.acquired) =
            (compressor.compress(out, compression).await.freeze(), acquired);
        let has_settled = !settled.is_empty();
        if has_settled {
            // If that cannot be replicated, the next leader reads them again.
            drop(self.consumer.settle_later(settled).await);
        }
        self.consumer.release_unsent(unsent).await;
        (has_settled, awaits_cold)
    }
}

impl ReadPass<'_> {
    async fn write_all(&mut self, items: &[OutboxItem]) -> Result<(), BodyError> {
        for item in items {
            // A short lease may have ended during the request, and have been granted again.
            let is_repeated = self.acquired.last().is_some_and(|(last, _)| last.end() > item.delivery.first);
            if self.records_left == 0 || is_repeated {
                break;
            }
            if item.delivery.attempt >= self.lone_attempt {
                if self.has_others || !self.acquired.is_empty() {
                    break;
                }
                self.records_left = 1;
            }
            match self.write(item).await {
                // The dispatcher forgets records that retention or compaction has taken, once they are given back.
                Ok(true) | Err(BodyError::Gone { .. }) => tokio::task::consume_budget().await,
                Ok(false) => break,
                // That spends an attempt, so that they become dead in the end.
                Err(_) if self.reader.is_lost(item.slice.index) => {
                    self.settled.push((
                        range_of(item),
                        SettleKind::Nack { delay_ms: Some(UNREADABLE_AGAIN_AFTER_MS) },
                    ));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether all of the item has fitted.
    async fn write(&mut self, OutboxItem { delivery, slice, .. }: &OutboxItem) -> Result<bool, BodyError> {
        let queue = self.local.queue.id;
        let runs = match &self.filter {
            None => vec![(true, slice.take)],
            Some(filter) => {
                let messages = self.reader.read(queue, slice).await?;
                let runs = batch::split(&messages, |message| filter.matches(&Fields::of(message)));
                runs.into_iter().map(|(is_match, count, _)| (is_match, count)).collect()
            }
        };
        let (block, mut skip) = (self.reader.read_stored(queue, slice).await?, slice.skip);
        // A stored batch would bring its erased records along. A lease has none of them.
        let has_erased = self.local.read(|queue| queue.erased().intersects(block_range(slice)));
        let is_converted = !matches!(has_erased, Ok(Some(false)));
        for (is_match, count) in runs {
            let first = slice.block_first.plus(skip.into());
            if is_match {
                let (part, before) = (
                    BlockSlice { skip, take: count.min(self.records_left), ..*slice },
                    self.writer.record_count,
                );
                let written = if is_converted {
                    let messages = Box::pin(self.reader.read(queue, &part)).await?;
                    self.writer.push_unerased(
                        &part,
                        &messages,
                        &OffsetSet::new(),
                        &self.local.queue.settings,
                    );
                    u32::try_from(self.writer.record_count - before).expect("a part of the slice")
                } else {
                    self.push(&part, &block)
                };
                self.note_acquired(OffsetRange::new(first, written.into()), delivery.attempt);
                self.records_left -= written;
                if written < count {
                    return Ok(false);
                }
            } else {
                self.settled.push((OffsetRange::new(first, count.into()), SettleKind::Ack));
            }
            skip += count;
        }
        Ok(true)
    }

    /// Returns how many records of the slice the response has now.
    fn push(&mut self, slice: &BlockSlice, block: &[u8]) -> u32 {
        if self.whole_batch == Some(slice.block_first) {
            return slice.take;
        }
        let before = self.writer.record_count;
        if self.writer.push(slice, block, &self.local.queue.settings) && records::is_record_batch(block) {
            self.whole_batch = Some(slice.block_first);
        }
        u32::try_from(self.writer.record_count - before).expect("a part of the slice")
    }

    fn note_acquired(&mut self, range: OffsetRange, attempt: u32) {
        match self.acquired.last_mut() {
            _ if range.is_empty() => {}
            Some((last, of_last)) if (last.end(), *of_last) == (range.first, attempt) => {
                last.count += range.count;
            }
            _ => self.acquired.push((range, attempt)),
        }
    }
}

fn range_of(item: &OutboxItem) -> OffsetRange {
    OffsetRange::new(item.delivery.first, item.delivery.count.into())
}
