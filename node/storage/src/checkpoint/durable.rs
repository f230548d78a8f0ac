//! Opens sled, and makes checkpoints durable across a power loss, which sled alone does not.
//!
//! sled moves data about, of shards that do not change as well, and overwrites the old copy once the new one is on
//! disk. But on Linux it asks the kernel for that with `sync_file_range`, which flushes no cache of the disk and makes
//! no new length of a file durable. Large values and pages are separate files, and not fsynced at all. Recovery skips
//! a record whose file is missing, which can leave a tree that points to a freed page. Source: sled 0.34,
//! `pagecache/iobuf.rs`, `blob_io.rs` and `iterator.rs`.
//!
//! Each start tests whether sled's writes call the [`hooks`], which mend that. If they do not, the store keeps
//! [copies], which is slower and as safe.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use skein_node_env::platform::USES_LINUX_CALLS;
use skein_proto::ids::ShardId;

use super::{
    CheckpointError,
    copies::{self, Copies},
    engine::{Engine, Tree},
    hooks::{self, LargeValues},
    summaries,
};

/// sled stores larger values as separate files. The limit is a quarter of sled's segments of 512 KiB, less some room
/// for sled's own headers.
pub(super) const VALUE_BYTES_MAX: usize = 100 << 10;

/// The store of all shards. Cheap to clone.
#[derive(Clone)]
pub(super) struct Store {
    pub(super) db: Arc<dyn Engine>,
    dir: PathBuf,
    /// Present unless the hooks make sled durable.
    pub(super) copies: Option<Copies>,
    /// Present if the store is in `dir`, and not on another engine.
    large_values: Option<Arc<LargeValues>>,
}

impl Store {
    /// Opens the store, and creates it if there is none.
    pub(super) fn open(dir: &Path, config: sled::Config) -> sled::Result<Self> {
        Self::open_with(dir, config, USES_LINUX_CALLS)
    }

    pub(super) fn open_with(dir: &Path, config: sled::Config, may_use_hooks: bool) -> sled::Result<Self> {
        remove_unfinished(dir)?;
        forget_unwritten(dir)?;
        let copies = Copies::new(dir);
        let has_copies = copies.are_complete()?;
        if has_copies {
            copies.discard_store()?;
        }
        // First, because sled may write while it opens the store.
        let large_values = LargeValues::register(dir);
        let db = config.path(dir).open()?;
        if has_copies {
            copies.load_into(&db)?;
        }
        summaries::clear_if_suspect(&db, dir)?;
        let mut store = Self { large_values: Some(large_values), ..Self::on(Arc::new(db.clone()), dir) };
        if hooks::probe(&db)? && may_use_hooks {
            // Also makes the names of sled's files durable.
            copies.remove()?;
            return Ok(store);
        }
        if !has_copies {
            copies.create(&store, &db.tree_names())?;
        }
        tracing::warn!(
            "sled's flushes are not durable in this build, so each checkpoint is written twice, which is slower"
        );
        store.copies = Some(copies);
        Ok(store)
    }

    /// Returns a store on an engine whose flushes are durable.
    pub(super) fn on(db: Arc<dyn Engine>, dir: &Path) -> Self {
        Self { db, dir: dir.to_owned(), copies: None, large_values: None }
    }

    pub(super) fn suspect_damage(&self) {
        if self.large_values.is_some() {
            summaries::mark_suspect(&self.dir);
        }
    }

    /// Waits until sled has written everything so far.
    pub(super) fn flush(&self) -> sled::Result<()> {
        self.db.flush()
    }

    /// Makes this tree durable as a shard's checkpoint, unless a flush does that. Nothing may change it meanwhile.
    pub(super) fn copy_if_needed(&self, shard: ShardId, tree: &Tree) -> sled::Result<()> {
        self.copies.as_ref().map_or(Ok(()), |copies| copies.save(shard, tree))
    }

    /// Returns a function that turns an error from sled into one about saving this shard's checkpoint.
    pub(super) fn save_error(&self, shard: ShardId) -> impl FnOnce(sled::Error) -> CheckpointError + use<> {
        let path = self.dir.clone();
        move |source| CheckpointError::Save { shard, path, source }
    }
}

/// Removes the file that sled was writing when it was cut off while it opened the store, by a full disk for example. It
/// would take the file for the newest of its kind, find it damaged, and never open again.
#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn remove_unfinished(dir: &Path) -> io::Result<()> {
    // The catalog has password verifiers and join tokens.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for file in fs::read_dir(dir)? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "generating")
            && !path.ends_with(copies::MARKER)
        {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Evicts the store from the page cache. If an fsync failed, the process ended, but the kernel keeps the unwritten
/// pages and marks them clean. The next process would build on them, purge the log that they seem to cover, and lose
/// all that with the next reboot. This way it finds out now, while the log still has everything. Source: Rebello and
/// others, "Can Applications Recover from fsync Failures?", USENIX ATC 2020.
#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn forget_unwritten(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            forget_unwritten(&entry.path())?;
            continue;
        }
        let file = File::open(entry.path())?;
        // Only clean pages can be evicted.
        file.sync_all()?;
        #[cfg(target_os = "linux")]
        if USES_LINUX_CALLS {
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::Checkpoints, *};

    fn open(dir: &Path) -> Store {
        Store::open(dir, sled::Config::new().flush_every_ms(None)).unwrap()
    }

    #[test]
    fn a_failure_to_save_says_where() {
        let dir = tempfile::tempdir().unwrap();
        let failure = sled::Error::Io(io::ErrorKind::StorageFull.into());
        let error = open(dir.path()).save_error(ShardId::new(1))(failure).to_string();
        assert!(error.contains(&*dir.path().to_string_lossy()), "{error}");
    }

    /// sled writes `snap.N.generating` whenever it opens, and then renames it.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
    fn a_store_opens_again_that_was_cut_off_in_opening() {
        let dir = tempfile::tempdir().unwrap();
        let shard = ShardId::new(1);
        Checkpoints::open(dir.path()).unwrap().shard(shard).unwrap().save(b"here", Vec::new()).unwrap();
        fs::write(dir.path().join("snap.00000000000F0000.generating"), [0; 100]).unwrap();
        let checkpoint = Checkpoints::reopen(dir.path()).shard(shard).unwrap();
        assert_eq!(checkpoint.position().unwrap().as_deref(), Some(&b"here"[..]));
    }
}
