//! Reads cold chunks for all shards of a node, through one cache.
//!
//! Each download is a task of its own. So a reader may ask without waiting, and holds nothing while the bucket stalls.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use skein_node_core::broker::{BlockSpan, ColdObject, ColdPlace};
use skein_node_env::{lock::Mutex, tasks};
use skein_node_storage::log::Parts;
use skein_proto::ids::ShardId;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

/// The size of the cache, and the least that a chunk or a failure counts towards it.
const CACHE_BYTES_MAX: usize = 64 << 20;
const SLOT_BYTES_MIN: usize = 64 << 10;

/// Half of a node's requests to the bucket. The others are left for cuts.
const DOWNLOADS_MAX: usize = 16;

/// Reading ahead pauses at so many unread chunks, which would otherwise push each other out of the cache.
const UNREAD_MAX: usize = 24;

/// After this time, the reader of an unread chunk is taken to have left.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(5);

/// The pause before a chunk is asked for again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How long the status shows a failure that no reader repeats.
const PROBLEM_TIME_MAX: Duration = Duration::from_secs(60);

/// The blocks in a chunk, by the index of their entry.
pub type ColdEntries = BTreeMap<u64, Parts>;

/// The archive, as readers need it.
pub trait ColdStore: Send + Sync {
    /// Downloads and opens a chunk, within a deadline. The error is a sentence that names the object.
    fn chunk(&self, shard: ShardId, place: ColdPlace) -> BoxFuture<'_, Result<ColdEntries, String>>;
}

/// Cold messages cannot be read now. It never means that they are lost.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cold messages cannot be read now: {0}")]
pub struct ColdError(String);

/// A chunk in memory.
pub struct LoadedChunk {
    /// Where it came from.
    pub place: ColdPlace,
    /// The size of its blocks.
    pub bytes: usize,
    shard: ShardId,
    entries: ColdEntries,
}

/// A node's reader. Cheap to clone.
#[derive(Clone, Default)]
pub struct ColdReader(Arc<Shared>);

#[derive(Default)]
struct Shared {
    store: OnceLock<Box<dyn ColdStore>>,
    cache: Mutex<Cache>,
    finished: watch::Sender<()>,
}

type Key = (ShardId, ColdPlace);
type Loaded = Result<Arc<LoadedChunk>, ColdError>;

#[derive(Default)]
struct Cache {
    slots: BTreeMap<Key, Slot>,
    downloads: Vec<Key>,
}

struct Slot {
    loaded: Loaded,
    /// When it has failed, arrived or was last read.
    at: Instant,
    is_unread: bool,
}

/// Returns the name of an object in the archive.
pub fn cold_name(shard: ShardId, ColdObject { cut, index, nonce, .. }: ColdObject) -> String {
    format!("cold/{}/{cut:020}-{index:016x}{nonce:016x}", shard.get())
}

impl ColdReader {
    /// How many chunks a reader names: the one that it needs, and those to read ahead.
    pub const WINDOW: usize = 9;

    /// Gives it the archive. Only the first call counts.
    pub fn connect(&self, store: impl ColdStore + 'static) {
        self.0.store.get_or_init(|| Box::new(store));
    }

    /// Whether the node has an archive.
    pub fn is_connected(&self) -> bool {
        self.0.store.get().is_some()
    }

    /// Returns a channel that changes whenever a download ends.
    pub fn finished(&self) -> watch::Receiver<()> {
        self.0.finished.subscribe()
    }

    /// Returns a recent failure that is not mended.
    pub fn problem(&self) -> Option<ColdError> {
        self.0.cache.lock().problem()
    }

    /// Waits for the first of these chunks, of which there must be one. It gives up on a failure only after a pause,
    /// so that callers may try again at once.
    pub async fn read(&self, shard: ShardId, places: &[ColdPlace], wait_max: Duration) -> Loaded {
        let (begun, mut finished) = (Instant::now(), self.finished());
        loop {
            let (error, limit) = match self.poll(shard, places) {
                Some(Ok(chunk)) => return Ok(chunk),
                Some(Err(error)) => (error, wait_max.min(RETRY_AFTER)),
                None => (ColdError::of(shard, places[0].0, "has not arrived yet"), wait_max),
            };
            if begun.elapsed() >= limit {
                return Err(error);
            }
            let _ = time::timeout_at(begun + limit, finished.changed()).await;
        }
    }

    /// Whether a chunk is in memory. Begins no download.
    pub fn has(&self, shard: ShardId, place: ColdPlace) -> bool {
        self.0.cache.lock().slots.get(&(shard, place)).is_some_and(|slot| slot.loaded.is_ok())
    }

    /// Begins to download these chunks, and returns the first or its last failure; `None` while it is on its way.
    pub fn poll(&self, shard: ShardId, places: &[ColdPlace]) -> Option<Loaded> {
        let (mut cache, mut started) = (self.0.cache.lock(), Vec::new());
        for (number, key) in places.iter().map(|place| (shard, *place)).enumerate() {
            if cache.should_download(&key, number > 0) {
                cache.downloads.push(key);
                started.push(key);
            }
        }
        let first = cache.slots.get_mut(&(shard, *places.first()?)).map(|slot| {
            if slot.loaded.is_ok() {
                (slot.at, slot.is_unread) = (Instant::now(), false);
            }
            slot.loaded.clone()
        });
        drop(cache);
        for key in started {
            tasks::spawn(self.clone().download(key));
        }
        first
    }

    async fn download(self, (shard, place): Key) {
        let entries = match self.0.store.get() {
            Some(store) => store.chunk(shard, place).await.map_err(ColdError),
            None => {
                Err(ColdError::of(shard, place.0, "is needed, but the node's configuration has no [archive]"))
            }
        };
        let loaded = entries.map(|entries| {
            Arc::new(LoadedChunk { place, bytes: entries.values().map(Parts::bytes).sum(), shard, entries })
        });
        self.0.cache.lock().insert((shard, place), loaded);
        self.0.finished.send_replace(());
    }
}

impl Cache {
    fn should_download(&self, key: &Key, is_ahead: bool) -> bool {
        let is_due = |slot: &Slot| slot.loaded.is_err() && slot.at.elapsed() >= RETRY_AFTER;
        let unread = self.slots.values().filter(|slot| slot.is_unread && slot.at.elapsed() < UNREAD_TIME_MAX);
        self.slots.get(key).is_none_or(is_due)
            && !self.downloads.contains(key)
            && match is_ahead {
                true => self.downloads.len() < ColdReader::WINDOW && unread.count() < UNREAD_MAX,
                false => self.downloads.len() < DOWNLOADS_MAX,
            }
    }

    fn insert(&mut self, key: Key, loaded: Loaded) {
        self.downloads.retain(|other| *other != key);
        match &loaded {
            Err(error) if self.problem().is_none() => tracing::warn!(%error, "readers wait for the archive"),
            Err(_) => {}
            Ok(_) => self.slots.retain(|(_, (object, _)), slot| slot.loaded.is_ok() || *object != key.1.0),
        }
        let slot = Slot { is_unread: loaded.is_ok(), loaded, at: Instant::now() };
        while self.slots.values().map(Slot::bytes).sum::<usize>() + slot.bytes() > CACHE_BYTES_MAX
            && let Some((&oldest, _)) = self.slots.iter().min_by_key(|(_, slot)| slot.at)
        {
            self.slots.remove(&oldest);
        }
        self.slots.insert(key, slot);
    }

    fn problem(&self) -> Option<ColdError> {
        let mut recent = self.slots.values().filter(|slot| slot.at.elapsed() < PROBLEM_TIME_MAX);
        recent.find_map(|slot| slot.loaded.as_ref().err()).cloned()
    }
}

impl Slot {
    fn bytes(&self) -> usize {
        self.loaded.as_ref().map_or(0, |chunk| chunk.bytes).max(SLOT_BYTES_MIN)
    }
}

impl LoadedChunk {
    /// Returns a block, which shares the chunk's memory.
    pub fn block(&self, index: u64, span: BlockSpan) -> Result<Bytes, ColdError> {
        let block = self.entries.get(&index).and_then(|parts| parts.get(span.position, span.length));
        block.ok_or_else(|| ColdError::of(self.shard, self.place.0, "lacks a block"))
    }
}

impl ColdError {
    fn of(shard: ShardId, object: ColdObject, fault: &str) -> Self {
        Self(format!("the archive's object {} {fault}", cold_name(shard, object)))
    }
}
