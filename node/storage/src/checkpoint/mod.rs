//! Checkpoints of each shard's state, as key-value records in sled. They are saved atomically, and flushed before the
//! log that they replace is purged. No other module uses sled.
//!
//! Everything here can be rebuilt from the log or from peers, and nothing is confirmed to clients because of it.

mod copies;
mod damage;
mod durable;
#[doc(hidden)]
pub mod engine;
#[doc(hidden)]
pub mod hooks;
#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
#[path = "../../../src/overrides.rs"]
mod overrides;
mod staged;
mod steps;
mod summaries;
#[cfg(test)]
mod testing;

use std::{
    ops::Bound,
    path::{Path, PathBuf},
    sync::{Arc, MutexGuard},
};

use durable::Store;
use engine::{Engine, Tree};
use skein_node_env::lock::Mutex;
use skein_proto::ids::ShardId;
use staged::Slot;
pub use staged::Staged;
pub use summaries::Summaries;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// The size of sled's page cache. Records are written once and read at the start, so it needs hardly any.
const CACHE_BYTES: u64 = 8 << 20;

/// The key of a shard's position. The keys of records are never empty.
const POSITION_KEY: &[u8] = b"";

/// Why a checkpoint could not be opened, read or saved.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The store could not be opened.
    #[error("the checkpoint store {path} does not open")]
    Open {
        /// Where the store is.
        path: PathBuf,
        /// The error from sled.
        source: sled::Error,
    },
    /// sled panicked while it read the store.
    #[error("the checkpoint store {path} is damaged: sled cannot read it")]
    Panicked {
        /// Where the store is.
        path: PathBuf,
    },
    /// A read failed.
    #[error("reading the checkpoint of shard {shard} failed")]
    Read {
        /// The shard.
        shard: ShardId,
        /// The error from sled.
        source: sled::Error,
    },
    /// A write or flush failed. It is not retried, because it is unknown what a failed flush left on disk.
    #[error("saving the checkpoint of shard {shard} in {path} failed")]
    Save {
        /// The shard.
        shard: ShardId,
        /// Where the store is.
        path: PathBuf,
        /// The error from sled.
        source: sled::Error,
    },
}

/// The checkpoints of all shards of a node.
pub struct Checkpoints {
    store: Store,
    /// Which of a shard's two trees is its checkpoint.
    slots: Tree,
}

/// How a node gets its store.
pub type OpenStore = dyn StoreProvider;

/// Opens and replaces stores. [`Checkpoints::open`] is the provider for the real file system.
#[doc(hidden)]
pub trait StoreProvider: Sync {
    /// See [`Checkpoints::open`].
    fn open(&self, path: &Path) -> Result<Checkpoints, CheckpointError>;
    /// See [`Checkpoints::set_aside`].
    fn set_aside(&self, path: &Path) -> Result<PathBuf, CheckpointError>;
}

impl<F: Fn(&Path) -> Result<Checkpoints, CheckpointError> + Sync> StoreProvider for F {
    fn open(&self, path: &Path) -> Result<Checkpoints, CheckpointError> {
        self(path)
    }

    fn set_aside(&self, path: &Path) -> Result<PathBuf, CheckpointError> {
        Checkpoints::set_aside(path)
    }
}

/// One shard's checkpoint. Cheap to clone.
#[derive(Clone)]
pub struct Checkpoint {
    store: Store,
    slots: Tree,
    current: Arc<Mutex<(Slot, Tree)>>,
    shard: ShardId,
    /// Held by readers that need the checkpoint to stay unchanged, and exclusively by those that change it.
    gate: Arc<RwLock<()>>,
}

/// Reads single records of a checkpoint. Sees later saves, but not a state that [replaces it](Checkpoint::adopt).
pub struct CheckpointReader {
    store: Store,
    tree: Tree,
    shard: ShardId,
}

impl CheckpointReader {
    /// Reads a record; `None` if there is none with this key.
    ///
    /// # Errors
    /// When sled cannot read it.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CheckpointError> {
        let value = self
            .store
            .watch(|| self.tree.get(key))
            .map_err(|source| CheckpointError::Read { shard: self.shard, source })?;
        Ok(value.map(|bytes| bytes.to_vec()))
    }
}

/// The exclusive right to change a checkpoint: no other task changes it or reads it from end to end meanwhile.
pub struct ChangeGuard(
    #[expect(dead_code, reason = "what matters is that it is held")] OwnedRwLockWriteGuard<()>,
);

/// A record's key and value.
pub type StoredRecord = (Vec<u8>, Vec<u8>);

impl Checkpoints {
    /// Opens the store, and creates it if there is none.
    ///
    /// # Errors
    /// When sled cannot open it.
    pub fn open(path: &Path) -> Result<Self, CheckpointError> {
        Self::new(path, Store::open(path, Self::config()))
    }

    pub(crate) fn config() -> sled::Config {
        sled::Config::new()
            .cache_capacity(CACHE_BYTES)
            .mode(sled::Mode::LowSpace)
            // We flush when necessary; a timer would only add writes.
            .flush_every_ms(None)
    }

    /// Opens a store on another engine than sled. The path only names it in errors.
    ///
    /// # Errors
    /// When the engine fails.
    #[doc(hidden)]
    pub fn open_on(engine: Arc<dyn Engine>, path: &Path) -> Result<Self, CheckpointError> {
        Self::new(path, Ok(Store::on(engine, path)))
    }

    fn new(path: &Path, store: sled::Result<Store>) -> Result<Self, CheckpointError> {
        let store = store.and_then(|store| Ok((store.db.open_tree(staged::SLOTS_TREE)?, store)));
        let (slots, store) =
            store.map_err(|source| CheckpointError::Open { path: path.to_owned(), source })?;
        Ok(Self { store, slots })
    }

    /// Opens one shard's checkpoint. Removes any records staged by an interrupted snapshot.
    ///
    /// # Errors
    /// When sled cannot open it.
    pub fn shard(&self, shard: ShardId) -> Result<Checkpoint, CheckpointError> {
        let open = || {
            let slot = Slot::read(&self.slots, shard)?;
            let tree = self.store.db.open_tree(&slot.tree_name(shard))?;
            steps::finish(&self.store, &tree, shard)?;
            Ok((slot, tree))
        };
        let current = open().map_err(|source| CheckpointError::Read { shard, source })?;
        let checkpoint = Checkpoint {
            store: self.store.clone(),
            slots: self.slots.clone(),
            current: Arc::new(Mutex::new(current)),
            shard,
            gate: Arc::default(),
        };
        checkpoint.clear_other()?;
        Ok(checkpoint)
    }
}

#[cfg(test)]
impl Checkpoints {
    /// Opens a store that this process has just closed: sled's own threads may hold its lock for a little longer.
    fn reopen(path: &Path) -> Self {
        for _ in 0..1_000 {
            match Self::open(path) {
                Err(CheckpointError::Open { source: sled::Error::Io(error), .. })
                    if error.to_string().contains("could not acquire lock") => {}
                opened => return opened.unwrap(),
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        panic!("{} is locked", path.display());
    }
}

impl Checkpoint {
    /// Returns the state's records in the order of their keys. Each is read only when it is needed, because all of them
    /// together are larger than the state that they describe.
    pub fn records(&self) -> impl Iterator<Item = Result<StoredRecord, CheckpointError>> + use<> {
        self.records_after(POSITION_KEY)
    }

    /// Like [`records`](Self::records), from after a key on.
    pub fn records_after(
        &self,
        key: &[u8],
    ) -> impl Iterator<Item = Result<StoredRecord, CheckpointError>> + use<> {
        let (shard, store) = (self.shard, self.store.clone());
        let mut entries = self.tree().range_from(Bound::Excluded(key));
        std::iter::from_fn(move || store.watch(|| entries.next().transpose()).transpose()).map(move |item| {
            let (key, value) = item.map_err(|source| CheckpointError::Read { shard, source })?;
            Ok((key.to_vec(), value.to_vec()))
        })
    }

    /// Reads the position of the state; `None` before the first checkpoint.
    ///
    /// # Errors
    /// When sled cannot read it.
    pub fn position(&self) -> Result<Option<Vec<u8>>, CheckpointError> {
        let position = self.tree().get(POSITION_KEY);
        let position = position.map_err(|source| CheckpointError::Read { shard: self.shard, source })?;
        Ok(position.map(|bytes| bytes.to_vec()))
    }

    /// Returns a reader of single records.
    pub fn reader(&self) -> CheckpointReader {
        CheckpointReader { store: self.store.clone(), tree: self.tree(), shard: self.shard }
    }

    /// Reads records in the order of their keys, starting after the key `after`: up to `bytes_max` of them, but at
    /// least one. Empty at the end.
    ///
    /// # Errors
    /// When sled cannot read them.
    pub fn read_after(
        &self,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, CheckpointError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for item in self.records_after(after.unwrap_or(POSITION_KEY)) {
            let (key, value) = item?;
            bytes += key.len() + value.len();
            if bytes > bytes_max && !records.is_empty() {
                break;
            }
            records.push((key, value));
        }
        Ok(records)
    }

    /// Keeps the checkpoint unchanged for as long as the guard lives. Waits for a save that has begun.
    pub async fn hold(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.gate).read_owned().await
    }

    /// Returns the right to change the checkpoint; `None` if it is taken, or the checkpoint is [held](Self::hold).
    pub fn try_change(&self) -> Option<ChangeGuard> {
        Arc::clone(&self.gate).try_write_owned().ok().map(ChangeGuard)
    }

    /// Waits for the right to change the checkpoint.
    pub async fn change(&self) -> ChangeGuard {
        ChangeGuard(Arc::clone(&self.gate).write_owned().await)
    }

    /// Saves changed records and the position that they lead to, all or nothing, and waits until they are on disk.
    /// `None` deletes a record. Hold the right to [change](Self::try_change) the checkpoint meanwhile, so that no
    /// reader sees half of a save.
    ///
    /// # Errors
    /// When sled cannot write or flush. The next start then finds either the old checkpoint or the new one.
    ///
    /// # Panics
    /// When a record's key is empty.
    pub fn save(
        &self,
        position: &[u8],
        records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    ) -> Result<(), CheckpointError> {
        assert!(records.iter().all(|(key, _)| key != POSITION_KEY), "a record's key is never empty");
        let tree = self.tree();
        let save = || {
            let copies = self.store.copies.as_ref();
            let is_copied =
                copies.map_or(Ok(false), |copies| copies.append(self.shard, &records, position))?;
            steps::change(&self.store, &tree, self.shard, records, position)?;
            if is_copied { Ok(()) } else { self.store.copy_if_needed(self.shard, &tree) }
        };
        self.store.watch(save).map_err(self.store.save_error(self.shard))
    }

    /// Lets a store that keeps copies append saves to them, which versions below feature level 9 cannot read.
    pub fn allow_appends(&self) {
        self.store.copies.iter().for_each(|copies| copies.allow_appends(self.shard));
    }

    /// Reads the position of the state, and all records.
    #[cfg(test)]
    fn load(&self) -> (Option<Vec<u8>>, Vec<StoredRecord>) {
        (self.position().unwrap(), self.records().map(Result::unwrap).collect())
    }

    fn tree(&self) -> Tree {
        self.current().1.clone()
    }

    fn current(&self) -> MutexGuard<'_, (Slot, Tree)> {
        self.current.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_checkpoint_is_read_back_after_a_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let shard = ShardId::new(3);
        {
            let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(shard).unwrap();
            let put = |key: &[u8], value: &[u8]| (key.to_vec(), Some(value.to_vec()));
            checkpoint.save(b"one", vec![put(b"a", b"1"), put(b"b", b"2")]).unwrap();
            checkpoint.save(b"two", vec![(b"a".to_vec(), None), put(b"c", b"3")]).unwrap();
        }
        let store = Checkpoints::reopen(dir.path());
        let (position, records) = store.shard(shard).unwrap().load();
        assert_eq!(position.as_deref(), Some(&b"two"[..]));
        assert_eq!(records, vec![(b"b".to_vec(), b"2".to_vec()), (b"c".to_vec(), b"3".to_vec())]);
        assert!(store.shard(ShardId::new(4)).unwrap().position().unwrap().is_none());
    }

    #[test]
    fn records_are_read_in_pieces() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(ShardId::new(1)).unwrap();
        let put = |key: &[u8]| (key.to_vec(), Some(vec![0; 10]));
        checkpoint.save(b"here", vec![put(b"a"), put(b"b"), put(b"c")]).unwrap();
        let mut keys = Vec::new();
        let mut after = None;
        loop {
            let piece = checkpoint.read_after(after.as_deref(), 1).unwrap();
            let Some((key, _)) = piece.last() else { break };
            assert_eq!(piece.len(), 1, "one record is more than a byte");
            keys.extend(piece.iter().map(|(key, _)| key.clone()));
            after = Some(key.clone());
        }
        assert_eq!(keys, [b"a", b"b", b"c"]);
        assert_eq!(checkpoint.read_after(None, 22).unwrap().len(), 2);
    }
}
