//! Reads message bodies, to which the core only refers, from the log or the archive.

mod cold;
mod conversions;

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use skein_kafka::records;
use skein_node_core::{
    batch,
    broker::{BlockSlice, Shard, SpilledPage},
    offsets::OffsetRange,
};
use skein_node_env::{lock::Mutex, tasks, watches::ReadWatch as _};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::{
    RaftGroup,
    archive::{ColdError, ColdReader},
};
use skein_node_storage::{
    buffers::{BufferPool, BufferSlice},
    log::{Log, Part, ReadError, RetainedEntry},
};
use skein_proto::{
    ids::{Offset, QueueId, ShardId},
    limits::BATCH_BYTES_MAX,
};
use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) use self::conversions::Conversions;
use self::{cold::ColdCursor, conversions::ConvertedBatch};

/// How much a stream reads from disk at once, in bytes: messages published one after the other lie near each other.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// How many such reads are remembered for all streams of a shard. Consumers of a group read side by side, and
/// deliveries that are not in order, as with keys and priorities, go back and forth between a few places. 4 MiB, unless
/// entries are larger than a read.
const READS_MAX: usize = 16;

/// An entry is remembered if it exceeds a batch by no more than this, in bytes: an allowance for other commands.
const REMEMBERED_EXTRA_BYTES: usize = 1 << 20;

/// The most reads from disk at once for a shard. Each holds whole entries, and thousands of streams may want the same.
const CONCURRENT_READS_MAX: usize = 8;

/// A batch smaller than this that came from disk is copied. Otherwise it would keep everything that was read with it in
/// memory while it waits to be sent.
const COPIED_BYTES_MAX: usize = READ_AHEAD_BYTES / 4;

/// How long a reader waits for a cold chunk before its client is told to try again.
const COLD_WAIT_MAX: Duration = Duration::from_secs(10);

/// Reads one shard's messages. Cheap to clone.
#[derive(Clone)]
pub struct Bodies {
    log: Log,
    group: Arc<RaftGroup>,
    reads: Arc<Mutex<VecDeque<ReadAheadEntries>>>,
    read_slots: Arc<Semaphore>,
    conversions: Arc<Conversions>,
    cold: ColdReader,
}

/// Entries that were read from disk together, by index.
type ReadAheadEntries = Arc<Vec<RetainedEntry>>;

/// Reads one stream's messages.
pub struct BodyReader {
    bodies: Bodies,
    /// The entries that it used last.
    ahead: ReadAheadEntries,
    cold: ColdCursor,
}

/// The first messages of a slice.
pub struct Piece {
    /// The number of messages in `batch`.
    pub count: u32,
    /// The messages, encoded as a native batch.
    pub batch: Bytes,
    /// Set if they were converted from a Kafka batch: the size of the slice's next message, or 0 if none is left.
    pub next_bytes: Option<usize>,
}

/// The block of a slice.
enum BlockSource {
    Native(Bytes),
    Kafka(Arc<ConvertedBatch>),
}

/// Why messages could not be read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The entry could not be read from the log or, for cold messages, from the archive.
    #[error(transparent)]
    Log(#[from] ReadError),
    /// The entry is not in the log: its queue was purged or deleted meanwhile.
    #[error("entry {index} of shard {shard} is no longer in the log")]
    Gone {
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
    },
    /// The core keeps the messages, but the log does not have them.
    #[error("entry {index} of shard {shard}, which holds messages that are kept, is not in the log")]
    Lost {
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
    },
    /// The entry does not hold what the core says it holds.
    #[error("entry {index} of shard {shard} does not hold the batch it should")]
    Mismatch {
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
    },
}

impl BodyError {
    /// Returns the cause, if the archive does not give the messages now. The reader must then try again.
    #[doc(hidden)]
    pub fn as_cold(&self) -> Option<&ColdError> {
        let Self::Log(ReadError::Io { source, .. }) = self else { return None };
        source.get_ref()?.downcast_ref()
    }

    fn cold(cause: ColdError) -> Self {
        Self::Log(ReadError::Io { path: "archive".into(), source: io::Error::other(cause) })
    }
}

impl Bodies {
    pub(super) fn new(
        log: Log,
        group: Arc<RaftGroup>,
        conversions: Arc<Conversions>,
        cold: ColdReader,
    ) -> Self {
        let read_slots = Arc::new(Semaphore::new(CONCURRENT_READS_MAX));
        Self { log, group, reads: Arc::default(), read_slots, conversions, cold }
    }

    /// Returns the node's reader of cold chunks.
    #[doc(hidden)]
    pub const fn cold(&self) -> &ColdReader {
        &self.cold
    }

    /// Like [`Self::reader`], for a caller that holds memory or a task which hot queues need. A read fails at once if
    /// its cold chunk is not in memory, and the download goes on.
    #[doc(hidden)]
    pub fn nonblocking_reader(&self) -> BodyReader {
        BodyReader { cold: ColdCursor::default(), ..self.reader() }
    }

    /// Creates a reader for one stream, which remembers the entries that it read last.
    pub fn reader(&self) -> BodyReader {
        let cold = ColdCursor { wait_max: COLD_WAIT_MAX, ..ColdCursor::default() };
        BodyReader { bodies: self.clone(), ahead: Arc::default(), cold }
    }

    /// Whether no replica can read an entry any more, as far as is known.
    fn is_lost(&self, index: u64) -> bool {
        self.group.repairs().is_lost(self.group.shard(), index)
    }

    /// Returns the index from which the shard's entries are in memory.
    #[doc(hidden)]
    pub fn cached_from(&self) -> u64 {
        self.log.cached_from(self.group.shard())
    }

    /// Reads whole blocks as they are stored, in one pass over the log. Where that fails, [`BodyReader::read_stored`]
    /// has the block repaired, or tells the reason.
    #[doc(hidden)]
    pub async fn read_blocks(&self, slices: &[BlockSlice]) -> Vec<Option<Bytes>> {
        let blocks = self.read_blocks_into(BufferPool::default(), slices).await;
        blocks.into_iter().map(|block| block.map(|block| block.bytes)).collect()
    }

    /// Like [`read_blocks`](Self::read_blocks), with buffers from a pool.
    #[doc(hidden)]
    pub async fn read_blocks_into(
        &self,
        pool: BufferPool,
        slices: &[BlockSlice],
    ) -> Vec<Option<BufferSlice>> {
        if slices.is_empty() {
            return Vec::new();
        }
        let (log, shard, (parts, places)) = (self.log.clone(), self.group.shard(), in_log_order(slices));
        pool.keep_alive();
        let read = self.in_slot(move || log.read_parts_into(&pool, shard, &parts)).await;
        let mut blocks = vec![None; slices.len()];
        places.into_iter().zip(read).for_each(|(place, block)| blocks[place] = block);
        blocks
    }

    /// Whether at least half of the shard's read slots are in use.
    #[doc(hidden)]
    pub fn is_busy(&self) -> bool {
        self.read_slots.available_permits() <= CONCURRENT_READS_MAX / 2
    }

    /// Waits until these pages can be read without waiting for the disk.
    #[doc(hidden)]
    pub async fn prefetch_pages(&self, pages: Vec<SpilledPage>) {
        if !pages.is_empty() {
            self.in_slot(move || pages.iter().for_each(SpilledPage::prefetch)).await;
        }
    }

    /// Reads on a thread that may block. The thread holds the slot, since the caller may be dropped meanwhile.
    async fn in_slot<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        let slot = Arc::clone(&self.read_slots).acquire_owned().await;
        tasks::spawn_blocking(move || (read(), slot).0).await.expect("reading does not panic")
    }

    /// Returns the entry at `index` and some of those after it, from disk, unless they were read lately.
    async fn read_entries(&self, index: u64) -> Result<ReadAheadEntries, BodyError> {
        if let Some(read) = self.recent(index) {
            return Ok(read);
        }
        let slot = self.read_slots.acquire().await.ok();
        // Another stream may have read them meanwhile.
        if let Some(read) = self.recent(index) {
            return Ok(read);
        }
        let applied = *self.group.replica().applied_index().current();
        let mut read =
            self.read(index, slot, move |log, shard| log.read_kept(shard, index, READ_AHEAD_BYTES)).await?;
        // They are remembered by index, beyond this term, and another leader may replace those that are not committed.
        read.retain(|entry| entry.index == index || (entry.index <= applied && !self.is_replaced(entry)));
        let read = Arc::new(read);
        // A large message has no neighbours, and would stay in memory long after its delivery.
        if read.first().is_some_and(|entry| entry.parts.bytes() > BATCH_BYTES_MAX + REMEMBERED_EXTRA_BYTES) {
            return Ok(read);
        }
        self.with_reads(|reads| {
            reads.push_front(Arc::clone(&read));
            reads.truncate(READS_MAX);
        });
        Ok(read)
    }

    /// An entry stays on disk until the one that replaces it is written.
    fn is_replaced(&self, entry: &RetainedEntry) -> bool {
        matches!(self.log.term_at(self.group.shard(), entry.index), Ok(Some(term)) if term != entry.term)
    }

    fn recent(&self, index: u64) -> Option<ReadAheadEntries> {
        self.with_reads(|reads| {
            let place = reads.iter().position(|read| place_of(read, index).is_some())?;
            let read = reads.remove(place)?;
            reads.push_front(Arc::clone(&read));
            Some(read)
        })
    }

    fn with_reads<T>(&self, act: impl FnOnce(&mut VecDeque<ReadAheadEntries>) -> T) -> T {
        act(&mut self.reads.lock())
    }

    /// Reads one block, wherever it lies.
    async fn read_part(&self, part: Part) -> Result<Bytes, BodyError> {
        let slot = self.read_slots.acquire().await.ok();
        self.read(part.index, slot, move |log, shard| log.read_part(shard, part)).await
    }

    /// Reads on a thread that may block. Damaged entries are repaired from another replica, and read again.
    async fn read<T: Send + 'static>(
        &self,
        index: u64,
        mut slot: Option<SemaphorePermit<'_>>,
        read: impl Fn(&Log, ShardId) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> Result<T, BodyError> {
        let shard = self.group.shard();
        let mut is_repaired = false;
        loop {
            let (log, read) = (self.log.clone(), read.clone());
            let result = tasks::spawn_blocking(move || read(&log, shard)).await;
            // Waiting for a repair must not hold up other reads.
            drop(slot.take());
            let error = match result.expect("reading the log does not panic") {
                Ok(found) => return Ok(found),
                Err(ReadError::Purged { .. } | ReadError::NotFound { .. }) => {
                    return Err(BodyError::Gone { shard, index });
                }
                Err(error) => error,
            };
            let Some(damaged) = error.damaged_index().filter(|_| !is_repaired) else {
                return Err(error.into());
            };
            self.group.repairs().report(shard, damaged);
            // An entry that is lost as a whole may still have its messages back.
            is_repaired = self.group.repairs().wait(shard, damaged).await || self.is_lost(damaged);
            if !is_repaired {
                return Err(error.into());
            }
        }
    }

    /// Returns the blocks of a slice that the core still keeps.
    fn retained(&self, queue: QueueId, slice: &BlockSlice) -> Vec<BlockSlice> {
        let first = slice.block_first.plus(u64::from(slice.skip));
        let range = OffsetRange::new(first, slice.take.into());
        let locate = |shard: &mut Shard| Some(shard.queue(queue)?.locate_kept(range));
        let retained = self.group.replica().with_messages(locate).unwrap_or_default();
        retained.into_iter().filter(|block| block.index == slice.index).collect()
    }
}

impl BodyReader {
    /// Whether no replica can read an entry any more, as far as is known.
    pub fn is_lost(&self, index: u64) -> bool {
        // The lost part of an entry may belong to another queue.
        self.bodies.is_lost(index) && self.cold.boundary.is_none_or(|(_, end)| index >= end)
    }

    /// Whether the last read has failed for lack of a cold chunk.
    #[doc(hidden)]
    pub fn awaits_cold(&self) -> bool {
        !self.cold.awaited.is_empty()
    }

    /// Waits for that chunk, if there is one. Afterwards none is awaited. Cancel-safe.
    #[doc(hidden)]
    pub async fn wait_cold(&mut self, wait_max: Duration) -> Result<(), BodyError> {
        let waited =
            self.cold.wait((&self.bodies.cold, &*self.bodies.group), wait_max.min(COLD_WAIT_MAX)).await;
        self.cold.awaited.clear();
        waited.map_err(BodyError::cold)
    }

    /// Returns the size of the entries that it keeps from its last read from disk.
    pub fn read_ahead_bytes(&self) -> usize {
        self.ahead
            .iter()
            .map(|entry| entry.parts.bytes())
            .chain(self.cold.chunk.iter().map(|it| it.bytes))
            .sum()
    }

    /// Forgets those entries.
    pub fn drop_read_ahead(&mut self) {
        (self.ahead, self.cold.chunk) = (Arc::default(), None);
    }

    /// Reads the messages that a slice names, as a native batch in its wire form. Those of a Kafka batch are converted,
    /// and may be far more and larger than a published batch.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn read(&mut self, queue: QueueId, slice: &BlockSlice) -> Result<Bytes, BodyError> {
        match self.source(queue, slice).await? {
            BlockSource::Native(block) => self.cut(block, slice),
            BlockSource::Kafka(converted) => {
                converted.cut(slice.skip, slice.take).ok_or(self.mismatch(slice))
            }
        }
    }

    /// Like [`Self::read`], but reads only as much of a Kafka batch as fits `converted_bytes_max` and a native batch.
    /// That may be nothing.
    pub async fn read_within(
        &mut self,
        queue: QueueId,
        slice: &BlockSlice,
        converted_bytes_max: usize,
    ) -> Result<Piece, BodyError> {
        let converted = match self.source(queue, slice).await? {
            BlockSource::Native(block) => {
                return Ok(Piece { count: slice.take, batch: self.cut(block, slice)?, next_bytes: None });
            }
            BlockSource::Kafka(converted) => converted,
        };
        let count = converted.fitting(slice.skip, slice.take, converted_bytes_max);
        let batch = converted.cut(slice.skip, count).ok_or(self.mismatch(slice))?;
        let next_bytes = if count < slice.take { converted.message_bytes(slice.skip + count) } else { 0 };
        Ok(Piece { count, batch, next_bytes: Some(next_bytes) })
    }

    async fn source(&mut self, queue: QueueId, slice: &BlockSlice) -> Result<BlockSource, BodyError> {
        let id = (self.bodies.group.shard(), slice.index, slice.position);
        let converted = match self.bodies.conversions.cached(id) {
            Some(converted) => Some(converted),
            None => {
                let block = self.read_stored(queue, slice).await?;
                if !records::is_record_batch(&block) {
                    return Ok(BlockSource::Native(block));
                }
                Box::pin(self.bodies.conversions.convert(id, block)).await
            }
        };
        let converted = converted.filter(|converted| converted.count() == slice.block_count as usize);
        converted.map(BlockSource::Kafka).ok_or(self.mismatch(slice))
    }

    fn mismatch(&self, slice: &BlockSlice) -> BodyError {
        BodyError::Mismatch { shard: self.bodies.group.shard(), index: slice.index }
    }

    /// Returns the messages of a slice from its native block.
    fn cut(&self, block: Bytes, slice: &BlockSlice) -> Result<Bytes, BodyError> {
        if slice.take == slice.block_count {
            return Ok(block);
        }
        let skip =
            if is_planted(Bug::NeighbourDelivered) { slice.skip.saturating_sub(1) } else { slice.skip };
        let cut = batch::cut(&block, skip, slice.take).ok_or(self.mismatch(slice))?;
        let pins_disk_read = cut.len() < block.len() / 4
            && (self.cold.chunk.is_some() || place_of(&self.ahead, slice.index).is_some());
        Ok(if pins_disk_read { Bytes::copy_from_slice(&cut) } else { cut })
    }

    /// Reads the whole block of a slice as it is stored: a native batch, or a Kafka batch.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn read_stored(&mut self, queue: QueueId, slice: &BlockSlice) -> Result<Bytes, BodyError> {
        if let Some(block) = self.cold_block(queue, slice).await? {
            return Ok(block);
        }
        let read = self.block(slice).await;
        match self.or_cold(read, queue, slice).await {
            Err(BodyError::Gone { index, .. }) => {
                let retained = self.all_retained(queue, slice)?;
                let read = self.retained_blocks(index, &retained).await;
                self.or_cold(read, queue, slice).await
            }
            block => block,
        }
    }

    /// Returns the blocks of a slice, unless the core has freed any.
    fn all_retained(&self, queue: QueueId, slice: &BlockSlice) -> Result<Vec<BlockSlice>, BodyError> {
        let retained = self.bodies.retained(queue, slice);
        if retained.iter().map(|block| block.take).sum::<u32>() < slice.take {
            return Err(BodyError::Gone { shard: self.bodies.group.shard(), index: slice.index });
        }
        Ok(retained)
    }

    /// A block that the log lacks may have gone cold since the last look.
    async fn or_cold(
        &mut self,
        read: Result<Bytes, BodyError>,
        queue: QueueId,
        slice: &BlockSlice,
    ) -> Result<Bytes, BodyError> {
        let Err(error) = read else { return read };
        self.cold.boundary = None;
        self.cold_block(queue, slice).await?.ok_or(error)
    }

    async fn cold_block(&mut self, queue: QueueId, slice: &BlockSlice) -> Result<Option<Bytes>, BodyError> {
        let read = self.cold.read((&self.bodies.cold, &*self.bodies.group), queue, slice).await;
        if read.is_err() && !self.awaits_cold() {
            // Some of the slice may have been freed before its upload.
            self.all_retained(queue, slice)?;
        }
        Ok(read.map_err(BodyError::cold)?.map(detached))
    }

    /// Reads the remaining parts of a slice that cannot be read whole, because some of its blocks were freed. Returns
    /// the first offset of each part, how many messages it has, and their batch.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn read_left(
        &mut self,
        queue: QueueId,
        slice: &BlockSlice,
    ) -> Result<Vec<(Offset, u32, Bytes)>, BodyError> {
        let mut left = Vec::new();
        for block in self.bodies.retained(queue, slice) {
            let first = block.block_first.plus(u64::from(block.skip));
            match self.read(queue, &block).await {
                Ok(batch) => left.push((first, block.take, batch)),
                Err(BodyError::Gone { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(left)
    }

    /// Reads blocks of an entry that the core keeps, but that were not found as one block. Either they lay side by
    /// side, and have been kept separately since; or the log has lost them, and another replica has them.
    async fn retained_blocks(&mut self, index: u64, blocks: &[BlockSlice]) -> Result<Bytes, BodyError> {
        match self.concatenated(blocks).await {
            Err(BodyError::Gone { .. }) => {}
            all => return all,
        }
        let group = Arc::clone(&self.bodies.group);
        let shard = group.shard();
        group.repairs().report(shard, index);
        let all = match group.repairs().wait(shard, index).await || self.bodies.is_lost(index) {
            true => self.concatenated(blocks).await,
            false => Err(BodyError::Gone { shard, index }),
        };
        all.map_err(|error| match error {
            BodyError::Gone { shard, index } => BodyError::Lost { shard, index },
            other => other,
        })
    }

    /// Reads whole blocks, and joins them.
    async fn concatenated(&mut self, blocks: &[BlockSlice]) -> Result<Bytes, BodyError> {
        let mut all = BytesMut::new();
        for block in blocks {
            all.extend_from_slice(&self.block(block).await?);
        }
        Ok(all.freeze())
    }

    /// Reads the whole block of a slice.
    async fn block(&mut self, slice: &BlockSlice) -> Result<Bytes, BodyError> {
        let BlockSlice { index, position, length, .. } = *slice;
        let shard = self.bodies.group.shard();
        if let Some(entry) = self.bodies.log.read_kept_cached(shard, index)
            && let Some(block) = entry.parts.get(position, length)
        {
            return Ok(block);
        }
        if place_of(&self.ahead, index).is_none() {
            self.ahead = self.bodies.read_entries(index).await?;
        }
        let entry = place_of(&self.ahead, index).map(|place| &self.ahead[place]);
        let block = match entry.and_then(|entry| entry.parts.get(position, length)) {
            Some(block) => block,
            // Another copy of the entry has it.
            None => self.bodies.read_part(Part { index, position, length }).await?,
        };
        Ok(detached(block))
    }
}

fn detached(block: Bytes) -> Bytes {
    if block.len() < COPIED_BYTES_MAX { Bytes::copy_from_slice(&block) } else { block }
}

/// Returns the blocks of slices in rising order, and the place of each among the slices.
fn in_log_order(slices: &[BlockSlice]) -> (Vec<Part>, Vec<usize>) {
    let parts =
        slices.iter().map(|&BlockSlice { index, position, length, .. }| Part { index, position, length });
    let mut parts: Vec<_> = parts.zip(0..).collect();
    parts.sort_unstable();
    parts.into_iter().unzip()
}

fn place_of(read: &[RetainedEntry], index: u64) -> Option<usize> {
    read.binary_search_by_key(&index, |entry| entry.index).ok()
}

#[cfg(test)]
mod tests {
    use skein_node_raft::testing::{
        BATCH_BYTES, IsolatedNode, QUEUE, send, snapshot_without_entries, stored,
    };
    use skein_node_storage::log::Entry;
    use tokio::sync::oneshot;

    use super::*;

    async fn append(log: &Log, shard: ShardId, indexes: std::ops::Range<u64>, term: u64) {
        let entries = indexes.map(|index| Entry { index, term, payload: vec![0; 20_000].into() }).collect();
        let (done, written) = oneshot::channel();
        log.append(shard, entries, Box::new(|result| drop(done.send(result))));
        written.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_entry_that_was_read_ahead_and_then_replaced_is_read_again() {
        let node = IsolatedNode::start(None).await;
        let (log, shard) = (&node.log, node.group().shard());
        let bodies =
            Bodies::new(log.clone(), Arc::clone(node.group()), Conversions::new(), ColdReader::default());
        let first = log.shard_state(shard).last.map_or(1, |last| last.index + 1);
        // So many that the first ones leave the cache.
        append(log, shard, first..first + 250, 8).await;
        log.release_cached(shard, u64::MAX);
        assert!(log.read_kept(shard, first, READ_AHEAD_BYTES).unwrap().len() > 1);
        bodies.read_entries(first).await.unwrap();

        log.truncate_after(shard, Some(first));
        append(log, shard, first + 1..first + 2, 9).await;
        let read = bodies.read_entries(first + 1).await.unwrap();
        assert_eq!(read[place_of(&read, first + 1).unwrap()].term, 9);
    }

    #[tokio::test]
    async fn a_kept_message_that_the_log_has_lost_comes_from_another_replica() {
        for theirs in [None, Some(stored())] {
            let node = IsolatedNode::start(theirs.clone()).await;
            send(node.group(), snapshot_without_entries()).await.unwrap();
            let locate = |shard: &mut Shard| shard.locate(QUEUE, Offset::new(0), 1).unwrap();
            let slice = node.group().replica().with_messages(locate);
            let bodies = Bodies::new(
                node.log.clone(),
                Arc::clone(node.group()),
                Conversions::new(),
                ColdReader::default(),
            );
            match bodies.reader().read(QUEUE, &slice).await {
                Ok(batch) => assert!(theirs.is_some() && batch.len() == BATCH_BYTES),
                Err(error) => assert!(theirs.is_none() && matches!(error, BodyError::Lost { .. }), "{error}"),
            }
        }
    }
}
