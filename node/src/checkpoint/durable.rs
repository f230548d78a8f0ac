//! Makes sled's flushes durable across a power loss.
//!
//! sled moves data about, of shards that do not change as well, and overwrites the old copy once the new one is on
//! disk. But on Linux it asks the kernel for that with `sync_file_range`, which flushes no cache of the disk and makes
//! no new length of a file durable. Large values are separate files, and not fsynced at all. So a power cut could take
//! both copies. Source: sled 0.34, `pagecache/iobuf.rs` and `pagecache/blob_io.rs`.
//!
//! We [override](sync_file_range) `sync_file_range` to return `ENOSYS`, which makes sled fall back to fsync.
//!
//! Large pages of sled's trees are separate files too. Its recovery skips a record whose file is missing, and applies
//! the later ones, which can leave a tree that points to a freed page (`pagecache/iterator.rs`). So with glibc we also
//! override `pwrite64`, to fsync those files before anything that refers to them can reach the disk.
//!
//! Other systems have no such function, and sled fsyncs there anyway. Large values are then fsynced before each flush,
//! but not when sled writes a full buffer by itself. A power cut can thus damage the store, which is then rebuilt from
//! the other replicas.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, Weak},
};

use skein_proto::ids::ShardId;

use super::CheckpointError;
use crate::platform::USES_LINUX_CALLS;

/// sled stores larger values as separate files. The limit is a quarter of sled's segments of 512 KiB, less some room
/// for sled's own headers.
pub(super) const VALUE_BYTES_MAX: usize = 100 << 10;

/// The large values of all stores that this process has open.
static LARGE_VALUES: Mutex<Vec<Weak<LargeValues>>> = Mutex::new(Vec::new());

/// The store of all shards. Cheap to clone.
#[derive(Clone)]
pub(super) struct Store {
    pub(super) db: sled::Db,
    large_values: Arc<LargeValues>,
    /// Whether [`sync_file_range`] fsyncs the large values.
    is_hooked: bool,
}

/// The files with a store's large values.
struct LargeValues {
    store_dir: PathBuf,
    /// Those that were fsynced, with their size at that time: another thread may still have been writing one.
    synced: Mutex<BTreeMap<OsString, u64>>,
}

impl Store {
    /// Opens the store, and creates it if there is none.
    pub(super) fn open(dir: &Path, config: sled::Config) -> sled::Result<Self> {
        Self::open_with(dir, config, USES_LINUX_CALLS)
    }

    fn open_with(dir: &Path, config: sled::Config, is_hooked: bool) -> sled::Result<Self> {
        remove_unfinished(dir)?;
        forget_unwritten(dir)?;
        let large_values = Arc::new(LargeValues { store_dir: dir.to_owned(), synced: Mutex::default() });
        let mut all = LARGE_VALUES.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|values| values.strong_count() > 0);
        all.extend(is_hooked.then(|| Arc::downgrade(&large_values)));
        // sled may write, and so fsync, while it opens the store.
        drop(all);
        Ok(Self { db: config.path(dir).open()?, large_values, is_hooked })
    }

    /// Waits until everything written so far is on disk.
    pub(super) fn flush(&self) -> sled::Result<()> {
        if !self.is_hooked {
            self.large_values.sync()?;
        }
        self.db.flush().map(drop)
    }

    /// Returns a function that turns an error from sled into one about saving this shard's checkpoint.
    pub(super) fn save_error(&self, shard: ShardId) -> impl FnOnce(sled::Error) -> CheckpointError + use<> {
        let path = self.large_values.store_dir.clone();
        move |source| CheckpointError::Save { shard, path, source }
    }
}

impl LargeValues {
    #[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
    fn sync(&self) -> io::Result<()> {
        let dir = self.store_dir.join("blobs");
        // Without it, the store was removed, and is about to be closed.
        let Some(files) = unless_gone(fs::read_dir(&dir))? else { return Ok(()) };
        let mut found = BTreeMap::new();
        for file in files {
            let file = file?;
            // Read before the fsync, so that at least this many bytes are on disk afterwards.
            if let Some(metadata) = unless_gone(file.metadata())? {
                found.insert(file.file_name(), metadata.len());
            }
        }
        let mut synced = self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        let mut are_new = false;
        for (name, _) in found.iter().filter(|(name, bytes)| synced.get(*name) != Some(bytes)) {
            if let Some(file) = unless_gone(File::open(dir.join(name)))? {
                file.sync_all()?;
                are_new = true;
            }
        }
        if are_new && let Some(dir) = unless_gone(File::open(&dir))? {
            dir.sync_all()?;
        }
        #[cfg(test)]
        super::testing::power_loss::after_large_values(&self.store_dir, &found);
        *synced = found;
        Ok(())
    }
}

/// Returns `None` for a file that does not exist: sled removes values at any time.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Takes the place of the C library's function in this process, where nobody but sled calls it. Syncs the large values
/// that sled's next data may refer to, and makes sled fsync its file itself.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no other function here has this name, and it has the C library's signature")]
#[cfg_attr(not(test), expect(unused_variables, reason = "only a test asks which file it is"))]
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(
    file: libc::c_int,
    _offset: i64,
    _length: i64,
    _flags: libc::c_uint,
) -> libc::c_int {
    #[cfg(test)]
    super::testing::power_loss::before_sync(file);
    if sync_large_values() {
        errno::set_errno(errno::Errno(rustix::io::Errno::NOSYS.raw_os_error()));
    }
    -1
}

/// Takes the place of the C library's function, with which only sled writes in this process. Syncs the large values
/// first.
///
/// # Safety
/// As for the C library's function: `bytes` must point to `count` readable bytes.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "no other function here has this name, and it has the C library's signature")]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    file: libc::c_int,
    bytes: *const libc::c_void,
    count: libc::size_t,
    offset: libc::off64_t,
) -> libc::ssize_t {
    if !sync_large_values() {
        return -1;
    }
    let part = libc::iovec { iov_base: bytes.cast_mut(), iov_len: count };
    // SAFETY: the one part is what the caller vouches for, and it is only read.
    unsafe { libc::pwritev64(file, &raw const part, 1, offset) }
}

/// Fsyncs the new large values of all stores. If that fails, it sets `errno` and returns false.
#[cfg(target_os = "linux")]
fn sync_large_values() -> bool {
    let open: Vec<_> = {
        let all = LARGE_VALUES.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter_map(Weak::upgrade).collect()
    };
    let synced = open.iter().try_for_each(|values| values.sync());
    drop(open);
    let failure = |error: io::Error| error.raw_os_error().unwrap_or(rustix::io::Errno::IO.raw_os_error());
    synced.map_err(|error| errno::set_errno(errno::Errno(failure(error)))).is_ok()
}

/// Removes the file that sled was writing when it was cut off while it opened the store, by a full disk for example. It
/// would take the file for the newest of its kind, find it damaged, and never open again.
#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn remove_unfinished(dir: &Path) -> io::Result<()> {
    // The catalog has password verifiers and join tokens.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for file in fs::read_dir(dir)? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Makes the store read as it is on disk. If an fsync failed, the process ended, but the kernel keeps what it could not
/// write in memory and takes it for written. The next process would build on it, purge the log that it seems to cover,
/// and lose all that with the next reboot. This way it finds out now, while the log still has everything. Source:
/// Rebello and others, "Can Applications Recover from fsync Failures?", USENIX ATC 2020.
#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn forget_unwritten(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            forget_unwritten(&entry.path())?;
            continue;
        }
        let file = File::open(entry.path())?;
        // Only what is written can be forgotten.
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
    use super::super::Checkpoints;
    use super::*;

    fn open(dir: &Path) -> Store {
        Store::open(dir, sled::Config::new().flush_every_ms(None)).unwrap()
    }

    #[test]
    fn large_values_are_found_and_synced_once() {
        syncs_large_values_once(USES_LINUX_CALLS);
    }

    #[test]
    fn the_portable_path_syncs_large_values_too() {
        syncs_large_values_once(false);
    }

    fn syncs_large_values_once(is_hooked: bool) {
        let dir = tempfile::tempdir().unwrap();
        let store =
            Store::open_with(dir.path(), sled::Config::new().flush_every_ms(None), is_hooked).unwrap();
        let synced = || store.large_values.synced.lock().unwrap().len();
        store.db.insert(b"small", vec![1; VALUE_BYTES_MAX]).unwrap();
        store.flush().unwrap();
        assert_eq!(synced(), 0, "it is in sled's log");
        store.db.insert(b"large", vec![1; 2 * VALUE_BYTES_MAX]).unwrap();
        store.flush().unwrap();
        assert_eq!(synced(), 1);
        store.flush().unwrap();
        assert_eq!(store.db.get(b"large").unwrap().unwrap().len(), 2 * VALUE_BYTES_MAX);
    }

    /// One thread may fsync a file that another is still writing, and that is fsynced again before anything refers to
    /// it.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
    fn a_large_value_that_grew_since_it_was_synced_is_synced_again() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let file = dir.path().join("blobs/7");
        for written in ["half", "all of it"] {
            fs::write(&file, written).unwrap();
            store.large_values.sync().unwrap();
            let synced = store.large_values.synced.lock().unwrap().clone();
            assert_eq!(synced, BTreeMap::from([("7".into(), written.len() as u64)]));
        }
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
