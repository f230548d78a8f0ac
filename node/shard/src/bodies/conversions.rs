//! Converts stored Kafka batches to native messages, once for all the slices that are read of them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use skein_kafka::records;
use skein_node_core::batch;
use skein_node_env::{lock::Mutex, tasks};
use skein_proto::{ids::ShardId, limits::BATCH_MESSAGES_MAX};
use tokio::{sync::Semaphore, time};

/// The most that a node keeps, in bytes and in batches: a few of the largest batches, or one for each busy reader.
const CACHED_BYTES_MAX: usize = 64 << 20;
const CACHED_BATCHES_MAX: usize = 256;

/// A batch that nobody has read for a whole period is dropped.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// The most batches that are converted off the runtime's threads at once. Each may take tens of MiB.
const CONCURRENT_MAX: usize = 2;

/// An uncompressed batch up to this size is converted in place, which takes about as long as changing threads.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Names a block by its shard, its entry, and its position in that.
pub(super) type BlockId = (ShardId, u64, u32);

/// A node's converted batches.
pub(crate) struct Conversions {
    cache: Mutex<Cache>,
    /// Whether anything is cached, and a task drops what is idle. Spares readers of native batches the lock.
    is_in_use: AtomicBool,
    slots: Arc<Semaphore>,
}

#[derive(Default)]
struct Cache {
    /// Each with the number of its last use.
    batches: BTreeMap<BlockId, (Arc<ConvertedBatch>, u64)>,
    bytes: usize,
    use_count: u64,
}

/// The messages of a Kafka batch.
pub(super) struct ConvertedBatch {
    batch: Bytes,
    /// Where each message begins, and where the last one ends.
    borders: Vec<u32>,
}

impl Conversions {
    pub(crate) fn new() -> Arc<Self> {
        let slots = Arc::new(Semaphore::new(CONCURRENT_MAX));
        Arc::new(Self { cache: Mutex::default(), is_in_use: AtomicBool::new(false), slots })
    }

    pub(super) fn cached(&self, id: BlockId) -> Option<Arc<ConvertedBatch>> {
        if !self.is_in_use.load(Ordering::Relaxed) {
            return None;
        }
        self.cache().get(id)
    }

    /// Converts a Kafka batch. `None` if it is not sound, which it was when it was stored.
    pub(super) async fn convert(self: &Arc<Self>, id: BlockId, stored: Bytes) -> Option<Arc<ConvertedBatch>> {
        let this = Arc::clone(self);
        let is_small = stored.len() <= INLINE_BYTES_MAX && !records::is_compressed(&stored);
        let convert = move || {
            // Another reader may have converted it meanwhile.
            this.cached(id)
                .or_else(|| Some(this.keep(id, ConvertedBatch::new(records::to_messages(&stored).ok()?)?)))
        };
        if is_small {
            return convert();
        }
        let slot = Arc::clone(&self.slots).acquire_owned().await.ok();
        let converting = tasks::spawn_blocking(move || {
            // Held here, since the work goes on if its reader is dropped.
            let _slot = slot;
            convert()
        });
        converting.await.ok().flatten()
    }

    fn keep(self: &Arc<Self>, id: BlockId, converted: ConvertedBatch) -> Arc<ConvertedBatch> {
        let converted = Arc::new(converted);
        let mut cache = self.cache();
        cache.insert(id, Arc::clone(&converted));
        if !self.is_in_use.swap(true, Ordering::Relaxed) {
            tasks::spawn(drop_idle(Arc::downgrade(self)));
        }
        converted
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }
}

/// Runs until the cache is empty.
async fn drop_idle(conversions: Weak<Conversions>) {
    let mut used_before = 0;
    loop {
        time::sleep(IDLE_PERIOD).await;
        let Some(conversions) = conversions.upgrade() else { return };
        let mut cache = conversions.cache();
        cache.batches.retain(|_, (_, used)| *used > used_before);
        cache.bytes = cache.batches.values().map(|(converted, _)| converted.memory_bytes()).sum();
        used_before = cache.use_count;
        if cache.batches.is_empty() {
            conversions.is_in_use.store(false, Ordering::Relaxed);
            return;
        }
    }
}

impl Cache {
    fn get(&mut self, id: BlockId) -> Option<Arc<ConvertedBatch>> {
        let (converted, used) = self.batches.get_mut(&id)?;
        self.use_count += 1;
        *used = self.use_count;
        Some(Arc::clone(converted))
    }

    /// Adds a batch in place of those that were used least recently.
    fn insert(&mut self, id: BlockId, converted: Arc<ConvertedBatch>) {
        self.remove(id);
        let bytes = converted.memory_bytes();
        while (self.bytes + bytes > CACHED_BYTES_MAX || self.batches.len() >= CACHED_BATCHES_MAX)
            && let Some(oldest) = self.batches.iter().min_by_key(|(_, (_, used))| *used).map(|(id, _)| *id)
        {
            self.remove(oldest);
        }
        self.use_count += 1;
        self.bytes += bytes;
        self.batches.insert(id, (converted, self.use_count));
    }

    fn remove(&mut self, id: BlockId) {
        self.bytes -= self.batches.remove(&id).map_or(0, |(converted, _)| converted.memory_bytes());
    }
}

impl ConvertedBatch {
    fn new(batch: Bytes) -> Option<Self> {
        let (mut borders, mut end) = (vec![0], 0);
        for (entry, _) in batch::encoded_messages(&batch) {
            end += entry.len();
            borders.push(u32::try_from(end).ok()?);
        }
        borders.shrink_to_fit();
        Some(Self { batch, borders })
    }

    pub(super) fn count(&self) -> usize {
        self.borders.len() - 1
    }

    /// Returns how many of the `take` messages after the first `skip` fit `bytes_max` and a native batch.
    pub(super) fn fitting(&self, skip: u32, take: u32, bytes_max: usize) -> u32 {
        let Some((start, ends)) = self.borders.get(skip as usize..).and_then(<[u32]>::split_first) else {
            return 0;
        };
        let count = ends.partition_point(|end| (end - start) as usize <= bytes_max).min(BATCH_MESSAGES_MAX);
        u32::try_from(count).map_or(take, |count| count.min(take))
    }

    /// Returns the size of the message at a place; 0 if there is none.
    pub(super) fn message_bytes(&self, place: u32) -> usize {
        self.range(place, 1).map_or(0, |range| range.len())
    }

    /// Returns `take` messages after the first `skip`. A small part is copied, or it would keep all in memory.
    pub(super) fn cut(&self, skip: u32, take: u32) -> Option<Bytes> {
        let part = self.batch.slice(self.range(skip, take)?);
        Some(if part.len() < self.batch.len() / 2 { Bytes::copy_from_slice(&part) } else { part })
    }

    fn range(&self, skip: u32, take: u32) -> Option<std::ops::Range<usize>> {
        let border = |place: usize| self.borders.get(place).map(|border| *border as usize);
        Some(border(skip as usize)?..border(skip as usize + take as usize)?)
    }

    fn memory_bytes(&self) -> usize {
        self.batch.len() + self.borders.len() * size_of::<u32>()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use prost::Message as _;
    use skein_node_core::batch::Fields;
    use skein_proto::schema::broker::Message;

    use super::*;

    fn id(index: u64) -> BlockId {
        (ShardId::new(1), index, 0)
    }

    /// Returns messages that have these sizes in their batch.
    fn sized(sizes: &[usize]) -> ConvertedBatch {
        let entries: Vec<_> = sizes.iter().map(|size| batch::single(&vec![0; size - 2], &[])).collect();
        ConvertedBatch::new(entries.concat().into()).unwrap()
    }

    #[test]
    fn a_piece_ends_at_its_bytes_its_slice_or_the_most_messages_of_a_batch() {
        let converted = sized(&[10, 20, 30, 40]);
        let fitting = [0, 19, 20, 89, 90, usize::MAX].map(|bytes_max| converted.fitting(1, 3, bytes_max));
        assert_eq!(fitting, [0, 0, 1, 2, 3, 3]);
        assert_eq!((converted.fitting(0, 2, 100), converted.fitting(9, 1, 100)), (2, 0));
        assert_eq!([2, 4].map(|place| converted.message_bytes(place)), [30, 0]);
        assert_eq!((converted.cut(1, 2).unwrap().len(), converted.cut(3, 2)), (50, None));
        let many = sized(&vec![2; BATCH_MESSAGES_MAX + 9]);
        assert_eq!(many.fitting(1, u32::MAX, usize::MAX) as usize, BATCH_MESSAGES_MAX);
    }

    #[test]
    fn the_cache_keeps_what_was_used_last_within_its_limits() {
        let mut cache = Cache::default();
        for index in 0..=CACHED_BATCHES_MAX as u64 {
            cache.insert(id(index), Arc::new(sized(&[10])));
            assert!(cache.get(id(0)).is_some());
        }
        assert!(cache.get(id(1)).is_none() && cache.batches.len() == CACHED_BATCHES_MAX);
        let large =
            Arc::new(ConvertedBatch { batch: vec![0; CACHED_BYTES_MAX / 2].into(), borders: vec![0] });
        [1_000, 1_001, 1_001].into_iter().for_each(|index| cache.insert(id(index), Arc::clone(&large)));
        assert_eq!((cache.batches.len(), cache.bytes), (1, large.memory_bytes()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_is_converted_once_and_dropped_when_it_is_idle() {
        let (mut builder, mut stored) = (records::Builder::new(), BytesMut::new());
        for offset in 0..100 {
            let message = Message { body: vec![offset; 1_000].into(), ..Message::default() };
            builder.push(offset.into(), 5, &message.encode_to_vec());
        }
        builder.finish(99, &mut stored);
        let conversions = Conversions::new();
        let converted = conversions.convert(id(1), stored.freeze()).await.unwrap();
        let message = batch::messages(&converted.cut(42, 1).unwrap()).next().unwrap();
        assert_eq!((converted.count(), Fields::of(&message).body()), (100, &[42; 1_000][..]));
        assert!(Arc::ptr_eq(&converted, &conversions.cached(id(1)).unwrap()));
        assert!(conversions.convert(id(2), vec![0; 70].into()).await.is_none());
        time::sleep(3 * IDLE_PERIOD).await;
        assert!(conversions.cached(id(1)).is_none() && conversions.cache().bytes == 0);
    }
}
