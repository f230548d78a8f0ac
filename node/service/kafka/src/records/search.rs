//! Finds records by their timestamps. The queue's index says where to begin, and the blocks from there on are read.

use bytes::Bytes;
use skein_kafka::records::{self, BatchError};
use skein_node_core::{
    batch,
    broker::{BlockSlice, Queue},
    offsets::OffsetSet,
};
use skein_node_service_base::{Error, ErrorKind, errors};
use skein_node_shard::BodyError;
use skein_proto::{ids::Offset, schema::node::Reason};
use tokio::sync::Semaphore;

use super::{
    Inflater, PartitionError,
    partitions::LocalPartition,
    plan::{block_range, slice_from},
};

/// The most searches by time at once. Each holds a block and its read-ahead, and may read for long.
const SEARCHES_MAX: usize = 8;

/// The most blocks that are located at a time, with the shard's state locked.
const BLOCKS_PER_TURN: usize = 256;

/// A record that was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hit {
    pub(super) offset: u64,
    pub(super) timestamp_ms: i64,
}

/// Which record to select among those at or after the timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchMode {
    First,
    /// The first with the greatest timestamp. Its offset is only a lower bound, which spares inflating batches.
    Greatest,
}

/// Runs a bounded number of searches at once.
pub(super) struct TimeSearch {
    turns: Semaphore,
    inflater: Inflater,
}

impl TimeSearch {
    pub(super) fn new(inflater: &Inflater) -> Self {
        Self { turns: Semaphore::new(SEARCHES_MAX), inflater: inflater.clone() }
    }

    /// Returns the first record with this timestamp or a later one.
    pub(super) async fn first_from(
        &self,
        local: &LocalPartition<'_>,
        timestamp_ms: i64,
    ) -> Result<Option<Hit>, PartitionError> {
        self.search(local, Offset::ZERO, timestamp_ms, SearchMode::First).await
    }

    /// Returns the first record with the greatest timestamp.
    pub(super) async fn greatest(&self, local: &LocalPartition<'_>) -> Result<Option<Hit>, PartitionError> {
        // The index does not know which timestamps were erased.
        let floor = local.read(|queue| queue.erased().is_empty().then(|| queue.max_timestamp_floor()))?;
        let floor = floor.flatten().unwrap_or(Offset::ZERO);
        let Some(near) = self.search(local, floor, 0, SearchMode::Greatest).await? else { return Ok(None) };
        self.search(local, Offset::new(near.offset), near.timestamp_ms, SearchMode::First).await
    }

    async fn search(
        &self,
        local: &LocalPartition<'_>,
        mut from: Offset,
        mut least_ms: i64,
        goal: SearchMode,
    ) -> Result<Option<Hit>, PartitionError> {
        let mut turn = self.turns.acquire().await;
        // Producers may be faster than the search.
        let end = local.read(Queue::next_offset)?.unwrap_or(Offset::ZERO);
        let (mut reader, mut best) = (local.server.bodies().nonblocking_reader(), None);
        loop {
            let slices = local.read(|queue| next_slices(queue, from, end, least_ms))?.unwrap_or_default();
            let Some((last, _)) = slices.last() else { return Ok(best) };
            from = last.block_first.plus(last.block_count.into());
            for (slice, erased) in slices {
                let mut read = reader.read_stored(local.queue.id, &slice).await;
                if reader.awaits_cold() {
                    // Searches in hot partitions go on meanwhile.
                    drop(turn);
                    reader
                        .wait_cold(std::time::Duration::MAX)
                        .await
                        .map_err(|error| errors::from_body(&error))?;
                    turn = self.turns.acquire().await;
                    read = reader.read_stored(local.queue.id, &slice).await;
                }
                let block = match read {
                    Ok(block) => block,
                    Err(BodyError::Gone { .. }) => continue,
                    Err(error) => return Err(errors::from_body(&error).into()),
                };
                if let Some(hit) = self.search_block((slice, erased), block, least_ms, goal).await? {
                    best = Some(hit);
                    match hit.timestamp_ms.checked_add(1).filter(|_| goal == SearchMode::Greatest) {
                        Some(greater_ms) => least_ms = greater_ms,
                        None => return Ok(best),
                    }
                }
                tokio::task::consume_budget().await;
            }
        }
    }

    async fn search_block(
        &self,
        (slice, erased): (BlockSlice, OffsetSet),
        block: Bytes,
        least_ms: i64,
        goal: SearchMode,
    ) -> Result<Option<Hit>, Error> {
        let mut is_compressed = false;
        if records::is_record_batch(&block) {
            let timestamp_ms = records::max_timestamp_ms(&block);
            if timestamp_ms < least_ms {
                return Ok(None);
            }
            if goal == SearchMode::Greatest && slice.skip == 0 && erased.is_empty() {
                return Ok(Some(Hit { offset: slice.block_first.get(), timestamp_ms }));
            }
            is_compressed = records::is_compressed(&block);
        }
        let work = move || find_in(&slice, &erased, &block, least_ms, goal);
        let found = if is_compressed { self.inflater.run(work).await.0 } else { work() };
        found.map_err(|error| {
            Error::new(
                ErrorKind::DataLoss,
                Reason::MessageDamaged,
                format!("a stored batch cannot be read: {error}"),
            )
        })
    }
}

/// Each comes with its erased messages.
fn next_slices(queue: &Queue, from: Offset, end: Offset, least_ms: i64) -> Vec<(BlockSlice, OffsetSet)> {
    let from = from.max(queue.time_floor(least_ms)).max(queue.first_offset());
    let blocks = queue.blocks_from(from).take_while(|block| block.first < end);
    let slices = blocks.take(BLOCKS_PER_TURN).map(|block| slice_from(&block, from));
    slices.map(|slice| (slice, queue.erased().overlapping(block_range(&slice)).collect())).collect()
}

/// Looks at each record of a slice, given its whole block.
pub(super) fn find_in(
    slice: &BlockSlice,
    erased: &OffsetSet,
    block: &[u8],
    least_ms: i64,
    goal: SearchMode,
) -> Result<Option<Hit>, BatchError> {
    let mut best: Option<Hit> = None;
    let mut visit_record = |offset_delta: u32, timestamp_ms: i64| {
        let is_better = timestamp_ms >= least_ms && best.is_none_or(|best| timestamp_ms > best.timestamp_ms);
        let offset = slice.block_first.plus(offset_delta.into());
        if offset_delta >= slice.skip && is_better && !erased.contains(offset) {
            best = Some(Hit { offset: offset.get(), timestamp_ms });
        }
        best.is_none() || goal == SearchMode::Greatest
    };
    if records::is_record_batch(block) {
        records::visit(block, &mut |record| visit_record(record.offset_delta, record.timestamp_ms))?;
    } else {
        for (offset_delta, (_, message)) in (0..).zip(batch::encoded_messages(block)) {
            if !visit_record(offset_delta, records::view_message(message, slice.published_at_ms).timestamp_ms)
            {
                break;
            }
        }
    }
    Ok(best)
}
