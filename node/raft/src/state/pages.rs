//! Limits the memory that pages of queues' blocks take on all shards of a node together. Pages that do not fit are read
//! again from their shard's checkpoint.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
};

use skein_node_core::broker::{PageRecord, Record, SavedPages, Spill};
use skein_node_env::{lock::Mutex, tasks};
use skein_node_storage::checkpoint::{Checkpoint, CheckpointReader, Summaries};
use skein_proto::ids::{QueueId, ShardId};
use tokio::{runtime::Handle, sync::Semaphore};

use super::{heads, replica::Replica};
use crate::codec;

/// The most pages that are read ahead at once through one reader of a checkpoint.
const READS_AHEAD_MAX: usize = 4;

/// The memory for pages that all shards of a node share.
#[derive(Debug)]
pub struct PageMemory {
    bytes_max: u64,
    taken_bytes: Mutex<BTreeMap<ShardId, Taken>>,
}

/// The memory of one shard's pages.
#[derive(Debug)]
struct Taken {
    row_bytes: u64,
    head_bytes: u64,
}

impl PageMemory {
    /// Allows pages this many bytes. Their heads count, but stay in memory even beyond that.
    pub fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { bytes_max, taken_bytes: Mutex::default() })
    }

    /// How many bytes the pages of all shards took when each shard last had a checkpoint.
    pub fn taken_bytes(&self) -> u64 {
        self.taken_bytes.lock().values().map(|taken| taken.row_bytes + taken.head_bytes).sum()
    }

    /// Returns how a shard that is being loaded spills the pages that the others leave no memory for.
    pub(crate) fn spill_loading(&self, shard: ShardId, checkpoint: &Checkpoint) -> Spill {
        let taken = self.taken_bytes.lock();
        let others_bytes = taken
            .iter()
            .filter(|(other, _)| **other != shard)
            .map(|(_, taken)| taken.row_bytes + taken.head_bytes)
            .sum();
        let keep_bytes = self.bytes_max.saturating_sub(others_bytes);
        Spill { pages: pages_of(shard, checkpoint), keep_bytes }
    }

    /// Notes how many bytes a shard's pages take.
    pub(crate) fn note(&self, shard: ShardId, row_bytes: u64, head_bytes: u64) {
        self.taken_bytes.lock().insert(shard, Taken { row_bytes, head_bytes });
    }

    /// Spills a shard's pages down to its share if all shards take too much. The shard's checkpoint was just saved.
    pub(crate) fn spill(&self, replica: &Replica, checkpoint: &Checkpoint) {
        let shard = replica.shard();
        replica.with_saved_messages(|messages| {
            let (bytes, head_bytes) = (messages.page_bytes(), messages.page_head_bytes());
            let keep_bytes = self.share(shard, bytes, head_bytes);
            if bytes > keep_bytes {
                let left = messages.spill(&Spill { pages: pages_of(shard, checkpoint), keep_bytes });
                self.note(shard, left, head_bytes);
            }
        });
    }

    /// Notes how many bytes a shard's pages take, and returns how many bytes of rows may stay.
    fn share(&self, shard: ShardId, bytes: u64, head_bytes: u64) -> u64 {
        let mut taken = self.taken_bytes.lock();
        taken.insert(shard, Taken { row_bytes: bytes, head_bytes });
        let all_bytes: u64 = taken.values().map(|taken| taken.row_bytes).sum();
        let bytes_max = self.bytes_max.saturating_sub(taken.values().map(|taken| taken.head_bytes).sum());
        if all_bytes <= bytes_max {
            return bytes;
        }
        let share = u128::from(bytes) * u128::from(bytes_max) / u128::from(all_bytes);
        u64::try_from(share).expect("no more than the most that there may be")
    }
}

fn pages_of(shard: ShardId, checkpoint: &Checkpoint) -> Arc<dyn SavedPages> {
    Arc::<CheckpointPages>::new_cyclic(|this| CheckpointPages {
        this: this.clone(),
        slots: Arc::new(Semaphore::new(READS_AHEAD_MAX)),
        shard,
        reader: checkpoint.reader(),
        summaries: checkpoint.summaries(),
    })
}

/// Reads pages from a shard's checkpoint.
struct CheckpointPages {
    this: Weak<Self>,
    slots: Arc<Semaphore>,
    shard: ShardId,
    reader: CheckpointReader,
    summaries: Summaries,
}

impl CheckpointPages {
    /// Prefetches a page on another thread. Readers and acks go through a queue's pages in order.
    fn read_ahead(&self, queue: QueueId, page: u64) {
        // Tools read checkpoints without a runtime.
        if Handle::try_current().is_ok()
            && let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned()
        {
            let this = self.this.clone();
            tasks::spawn_blocking(move || {
                if let Some(this) = this.upgrade() {
                    this.prefetch(queue, page);
                }
                drop(slot);
            });
        }
    }
}

impl fmt::Debug for CheckpointPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckpointPages").field("shard", &self.shard).finish_non_exhaustive()
    }
}

impl SavedPages for CheckpointPages {
    fn prefetch(&self, queue: QueueId, page: u64) {
        // The read that follows reports any error.
        if let Ok(Some(stored)) = self.reader.get(&heads::page_key(queue, page)) {
            let _ = heads::is_intact(&self.summaries, queue, page, &stored);
        }
    }

    fn read(&self, queue: QueueId, page: u64) -> PageRecord {
        self.read_ahead(queue, page + 1);
        let read = || -> Result<_, Box<dyn std::error::Error>> {
            let key = heads::page_key(queue, page);
            let stored = self.reader.get(&key)?.ok_or("it is missing")?;
            match codec::decode_record(&key, &stored)? {
                (_, Record::Page(record)) if heads::is_intact(&self.summaries, queue, page, &stored)? => {
                    Ok(record)
                }
                _ => Err("it does not match its hash".into()),
            }
        };
        read().unwrap_or_else(|error| {
            self.summaries.suspect_damage();
            panic!(
                "page {page} of queue {queue} in the checkpoint of shard {} is damaged: {error}",
                self.shard
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_all_shards_take_is_shared_out_once_it_is_too_much() {
        let memory = PageMemory::new(100);
        let [one, two, three] = [1, 2, 3].map(ShardId::new);
        assert_eq!(memory.share(one, 60, 0), 60);
        assert_eq!(memory.share(two, 30, 0), 30);
        assert_eq!(memory.share(two, 30, 55), 15, "heads leave 45 for 90");
        assert_eq!(memory.share(two, 140, 0), 70, "of 200");
        assert_eq!(memory.taken_bytes(), 200);
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = skein_node_storage::checkpoint::Checkpoints::open(dir.path()).unwrap();
        let keeps = |shard| memory.spill_loading(shard, &checkpoints.shard(shard).unwrap()).keep_bytes;
        assert_eq!((keeps(one), keeps(two), keeps(three)), (0, 40, 0));
    }
}
