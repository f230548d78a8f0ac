//! Summaries of a checkpoint's records, which spare a start from reading them. They are a cache: their user checks them
//! against the checkpoint, and any of them may be lost.
//!
//! A node may therefore meet damage only while it runs. It then marks the store as suspect, and the next start, which
//! finds no summaries, reads everything.
#![expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]

use std::{
    fs::{self, File},
    ops::Bound,
    path::Path,
};

use skein_proto::ids::ShardId;

use super::{Checkpoint, CheckpointError, StoredRecord, durable::Store, engine::Tree, staged::Slot};

/// Follows the name of the tree that is summarised.
const TREE_SUFFIX: &str = "-summaries";

/// The file that marks a store as suspect. sled may be unable to write by then.
const SUSPECT_FILE: &str = "suspect";

/// The summaries of one checkpoint, but not of a state that [replaces it](Checkpoint::adopt).
pub struct Summaries {
    store: Store,
    shard: ShardId,
    tree_name: String,
}

impl Checkpoint {
    /// Returns its summaries.
    pub fn summaries(&self) -> Summaries {
        self.summaries_in(self.current().0)
    }

    pub(super) fn summaries_in(&self, slot: Slot) -> Summaries {
        Summaries {
            store: self.store.clone(),
            shard: self.shard,
            tree_name: slot.tree_name(self.shard) + TREE_SUFFIX,
        }
    }
}

impl Summaries {
    /// Reads a summary.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CheckpointError> {
        self.read(|tree| Ok(tree.get(key)?.map(|value| value.to_vec())))
    }

    /// Reads the first summary after a key.
    pub fn after(&self, key: &[u8]) -> Result<Option<StoredRecord>, CheckpointError> {
        let next = self.read(|tree| tree.range_from(Bound::Excluded(key)).next().transpose())?;
        Ok(next.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    /// Replaces or deletes a summary. That is durable with the store's next save.
    pub fn set(&self, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<(), CheckpointError> {
        self.with_tree(|tree| tree.apply(&[(key, value)])).map_err(self.store.save_error(self.shard))
    }

    /// Deletes all of them.
    pub fn clear(&self) -> Result<(), CheckpointError> {
        self.with_tree(|tree| tree.clear()).map_err(self.store.save_error(self.shard))
    }

    /// Makes the next start read all records of all shards.
    pub fn suspect_damage(&self) {
        self.store.suspect_damage();
    }

    fn read<T>(&self, read: impl FnOnce(Tree) -> sled::Result<T>) -> Result<T, CheckpointError> {
        self.with_tree(read).map_err(|source| CheckpointError::Read { shard: self.shard, source })
    }

    fn with_tree<T>(&self, access: impl FnOnce(Tree) -> sled::Result<T>) -> sled::Result<T> {
        self.store.watch(|| access(self.store.db.open_tree(&self.tree_name)?))
    }
}

pub(super) fn mark_suspect(dir: &Path) {
    if let Err(error) = File::create(dir.join(SUSPECT_FILE)) {
        tracing::error!(dir = %dir.display(), %error, "the checkpoints may be damaged, and cannot be marked so");
    }
}

pub(super) fn clear_if_suspect(db: &sled::Db, dir: &Path) -> sled::Result<()> {
    if dir.join(SUSPECT_FILE).try_exists()? {
        for name in db.tree_names().iter().filter(|name| name.ends_with(TREE_SUFFIX.as_bytes())) {
            db.open_tree(name)?.clear()?;
        }
        db.flush()?;
        fs::remove_file(dir.join(SUSPECT_FILE))?;
    }
    Ok(())
}
