//! Tells a damaged store from a disk that fails, survives sled's panics on one, and sets it aside.

use std::{
    fs::{self, File},
    io,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use super::{CheckpointError, Checkpoints, durable::Store};

/// How many stores are being read for the first time.
static OPENING: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IS_CATCHING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl Checkpoints {
    /// Runs code that opens the store at `path` and reads all of it. sled panics on many kinds of damage.
    ///
    /// # Errors
    /// When the code panics.
    pub fn catch_panics<T>(path: &Path, read: impl FnOnce() -> T) -> Result<T, CheckpointError> {
        OPENING.fetch_add(1, Ordering::SeqCst);
        let read = catch(read);
        OPENING.fetch_sub(1, Ordering::SeqCst);
        read.map_err(|_| CheckpointError::Panicked { path: path.to_owned() })
    }

    /// Whether a panic on this thread ends in [`catch_panics`](Self::catch_panics), so that the process can go on.
    pub fn is_panic_caught() -> bool {
        let is_sled = thread::current().name().is_some_and(|name| name.starts_with("sled-"));
        IS_CATCHING.get() || (is_sled && OPENING.load(Ordering::SeqCst) > 0)
    }

    /// Moves a store out of the way, in place of the one that was set aside before. Returns where it is now.
    ///
    /// # Errors
    /// When the file system fails.
    #[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
    pub fn set_aside(path: &Path) -> Result<PathBuf, CheckpointError> {
        let aside = path.with_extension("damaged");
        let set_aside = || {
            if aside.try_exists()? {
                fs::remove_dir_all(&aside)?;
            }
            fs::rename(path, &aside)?;
            File::open(aside.join(".."))?.sync_all()
        };
        set_aside().map_err(|error| CheckpointError::Open { path: path.to_owned(), source: error.into() })?;
        Ok(aside)
    }
}

impl Store {
    /// Runs code that may be the first to read some part of the store. If it fails or panics, damage is suspected.
    pub(super) fn watch<T>(&self, access: impl FnOnce() -> sled::Result<T>) -> sled::Result<T> {
        let result =
            catch(access).unwrap_or_else(|_| Err(sled::Error::ReportableBug("sled panicked".into())));
        result.inspect_err(|_| self.suspect_damage())
    }
}

fn catch<T>(run: impl FnOnce() -> T) -> thread::Result<T> {
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    IS_CATCHING.set(was_catching);
    result
}

impl CheckpointError {
    /// Whether the store's content is at fault. Otherwise it is the disk, or another process, and a new store would
    /// fare no better.
    pub fn is_damage(&self) -> bool {
        use io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof};
        match self {
            Self::Panicked { .. } => true,
            Self::Open { source, .. } | Self::Read { source, .. } | Self::Save { source, .. } => match source
            {
                sled::Error::Io(error) => {
                    matches!(error.kind(), InvalidData | InvalidInput | NotFound | UnexpectedEof)
                }
                _ => true,
            },
        }
    }
}
