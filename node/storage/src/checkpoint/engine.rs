//! The part of sled that checkpoints use, as traits, so that the simulator can keep them in memory.

#[cfg(any(test, feature = "testing"))]
pub mod memory;

use std::{ops::Bound, sync::Arc};

use sled::IVec;

/// A value counts as one access to sled's cache for so many bytes, and as at most so many accesses.
const ACCESS_BYTES: usize = 1 << 10;
const ACCESSES_MAX: usize = 8;

/// The key of a changed record, and its new value; `None` deletes it.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

/// A handle to a tree. Cheap to clone.
pub type Tree = Arc<dyn SortedMap>;

/// Keys with their values, in ascending order. Each is read when it is reached.
pub type Entries = Box<dyn Iterator<Item = sled::Result<(IVec, IVec)>> + Send + Sync>;

/// A store of named trees. A crash loses only the last writes, and none from before a flush.
pub trait Engine: Send + Sync {
    /// Opens a tree, which is empty at first.
    fn open_tree(&self, name: &str) -> sled::Result<Tree>;
    /// Waits until all writes to all trees are durable.
    fn flush(&self) -> sled::Result<()>;
}

/// The operations of one tree.
pub trait SortedMap: Send + Sync {
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> sled::Result<Option<IVec>>;
    /// Returns the entries from a key on.
    fn range_from(&self, start: Bound<&[u8]>) -> Entries;
    /// Sets the value of a key.
    fn insert(&self, key: &[u8], value: &[u8]) -> sled::Result<()>;
    /// Makes changes, all or none.
    fn apply(&self, changes: &[Change]) -> sled::Result<()>;
    /// Removes all keys, one at a time.
    fn clear(&self) -> sled::Result<()>;
}

impl Engine for sled::Db {
    fn open_tree(&self, name: &str) -> sled::Result<Tree> {
        Ok(Arc::new(Self::open_tree(self, name)?))
    }

    fn flush(&self) -> sled::Result<()> {
        sled::Tree::flush(self).map(drop)
    }
}

impl SortedMap for sled::Tree {
    fn get(&self, key: &[u8]) -> sled::Result<Option<IVec>> {
        let value = Self::get(self, key)?;
        charge_cache(self, key, value.as_deref())?;
        Ok(value)
    }

    fn range_from(&self, start: Bound<&[u8]>) -> Entries {
        let tree = self.clone();
        Box::new(self.range::<&[u8], _>((start, Bound::Unbounded)).map(move |entry| {
            entry.and_then(|(key, value)| charge_cache(&tree, &key, Some(&value)).map(|()| (key, value)))
        }))
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> sled::Result<()> {
        Self::insert(self, key, value).map(drop)
    }

    fn apply(&self, changes: &[Change]) -> sled::Result<()> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&key[..], &value[..]),
                None => batch.remove(&key[..]),
            }
        }
        self.apply_batch(batch)?;
        changes.iter().try_for_each(|(key, value)| charge_cache(self, key, value.as_deref()))
    }

    fn clear(&self) -> sled::Result<()> {
        Self::clear(self)
    }
}

/// Reads a large value a few more times. Whatever its cache size, sled keeps the leaves of up to 16,384 recent accesses
/// (sled 0.34, `lru.rs`), and a leaf of pages has some 50 KiB.
fn charge_cache(tree: &sled::Tree, key: &[u8], value: Option<&[u8]>) -> sled::Result<()> {
    let count = value.map_or(0, |value| value.len() / ACCESS_BYTES).min(ACCESSES_MAX);
    (0..count).try_for_each(|_| tree.get(key).map(drop))
}
