//! Fsyncs sled's large values before it writes anything that refers to them. Only for the program `skein-node`, which
//! calls these hooks from its replacements of two C functions (`overrides.rs`).

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io,
    os::fd::RawFd,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use skein_node_env::lock::Mutex;

/// The large values of all stores that this process has open.
static LARGE_VALUES: Mutex<Vec<Weak<LargeValues>>> = Mutex::new(Vec::new());

/// How often each hook was called.
static WRITE_COUNT: AtomicU64 = AtomicU64::new(0);
static SYNC_COUNT: AtomicU64 = AtomicU64::new(0);

/// Runs before each `pwrite64`.
///
/// # Errors
/// When a large value cannot be fsynced. The write must then fail.
pub fn before_write() -> io::Result<()> {
    WRITE_COUNT.fetch_add(1, Ordering::SeqCst);
    sync_large_values()
}

/// Runs in place of `sync_file_range`, before sled fsyncs this file.
///
/// # Errors
/// When a large value cannot be fsynced. The sync must then fail.
#[cfg_attr(not(test), expect(unused_variables, reason = "only a test asks which file it is"))]
pub fn before_sync(file: RawFd) -> io::Result<()> {
    SYNC_COUNT.fetch_add(1, Ordering::SeqCst);
    #[cfg(test)]
    super::testing::power_loss::before_sync(file);
    sync_large_values()
}

/// Makes sled write and flush, and returns whether that called both hooks.
pub(super) fn probe(db: &sled::Db) -> sled::Result<bool> {
    let counts = || [&WRITE_COUNT, &SYNC_COUNT].map(|count| count.load(Ordering::SeqCst));
    let before = counts();
    db.insert("probe", "")?;
    db.remove("probe")?;
    db.flush()?;
    Ok(counts().into_iter().zip(before).all(|(after, before)| after > before))
}

fn sync_large_values() -> io::Result<()> {
    let open: Vec<_> = {
        let all = LARGE_VALUES.lock();
        all.iter().filter_map(Weak::upgrade).collect()
    };
    open.iter().try_for_each(|values| values.sync())
}

/// The files with a store's large values.
pub(super) struct LargeValues {
    store_dir: PathBuf,
    /// Those that were fsynced, with their size at that time: another thread may still have been writing one.
    synced: Mutex<BTreeMap<OsString, u64>>,
}

impl LargeValues {
    /// Has the hooks fsync a store's large values, for as long as the result lives.
    pub(super) fn register(store_dir: &Path) -> Arc<Self> {
        let values = Arc::new(Self { store_dir: store_dir.to_owned(), synced: Mutex::default() });
        let mut all = LARGE_VALUES.lock();
        all.retain(|values| values.strong_count() > 0);
        all.push(Arc::downgrade(&values));
        values
    }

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
        let mut synced = self.synced.lock();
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

/// Returns `None` for a file that does not exist. sled removes large values at any time.
pub(super) fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::durable::VALUE_BYTES_MAX, *};

    #[test]
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    fn sled_calls_the_hooks_which_sync_its_large_values() {
        let dir = tempfile::tempdir().unwrap();
        let values = LargeValues::register(dir.path());
        let db = sled::Config::new().path(dir.path()).flush_every_ms(None).open().unwrap();
        assert!(probe(&db).unwrap());
        for (bytes, file_count) in [(VALUE_BYTES_MAX, 0), (2 * VALUE_BYTES_MAX, 1)] {
            db.insert(bytes.to_be_bytes(), vec![1; bytes]).unwrap();
            db.flush().unwrap();
            assert_eq!(values.synced.lock().len(), file_count);
        }
    }

    /// One thread may fsync a file that another is still writing, and that is fsynced again before anything refers to
    /// it.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
    fn a_large_value_that_grew_since_it_was_synced_is_synced_again() {
        let dir = tempfile::tempdir().unwrap();
        let values = LargeValues::register(dir.path());
        fs::create_dir_all(dir.path().join("blobs")).unwrap();
        let file = dir.path().join("blobs/7");
        for written in ["half", "all of it"] {
            fs::write(&file, written).unwrap();
            values.sync().unwrap();
            let synced = values.synced.lock().clone();
            assert_eq!(synced, BTreeMap::from([("7".into(), written.len() as u64)]));
        }
    }
}
