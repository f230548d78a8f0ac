//! The file system as the log and the identity files need it: small enough that a faulty twin can stand in for it.

#[cfg(any(test, feature = "testing"))]
pub mod faulty;
#[cfg(target_os = "linux")]
mod linux;
mod mode;
mod real;
mod text;

use std::{fmt, io, path::Path, sync::Arc};

pub use mode::is_readable_by_others;
pub use real::RealDisk;
pub use text::{read_text, read_text_from, replace_secret, replace_text};

/// Offsets, lengths and buffer addresses of writes to a file opened with [`Access::Write`] must be multiples of this.
/// It is the page size of the machines we run on, and no smaller than the logical block of any disk in use.
pub const WRITE_ALIGNMENT_BYTES: usize = 4096;

/// A file system. Every implementation guarantees:
///
/// 1. After [`sync_dir`](Disk::sync_dir), every earlier creation, rename and removal in that directory survives a
///    loss of power. Before it, any of them may be undone.
/// 2. A name refers to the old file or the new one, never to a mixture.
/// 3. Files stay readable through open handles after they were renamed or removed.
pub trait Disk: Send + Sync + 'static {
    /// Creates the directory and its parents where they do not exist.
    ///
    /// # Errors
    /// Whatever the file system reports; the same applies to all functions here.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Locks the directory for this process until the lock is dropped; `None` if another process has locked it.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn lock_dir(&self, dir: &Path) -> io::Result<Option<DirLock>>;

    /// Returns the names of the files in the directory, in no particular order.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a file of `bytes` zeros, reserves its space, and makes its length durable (but not its name). Fails if a
    /// file of that name exists.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn create(&self, path: &Path, bytes: u64) -> io::Result<()>;

    /// Like [`create`](Disk::create), for a file that only its owner may read, if the disk knows owners.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn create_private(&self, path: &Path, bytes: u64) -> io::Result<()> {
        self.create(path, bytes)
    }

    /// Like [`create_dir_all`](Disk::create_dir_all), for a directory that only its owner may enter, if the disk knows
    /// owners. One that exists stays as it is.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn create_private_dir(&self, dir: &Path) -> io::Result<()> {
        self.create_dir_all(dir)
    }

    /// Opens an existing file.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing any file that has the new name.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file's name.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Truncates a file to `bytes`, which frees the rest of its space. The truncated data can no longer be read,
    /// through open handles either. A loss of power may undo that.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<()>;

    /// Makes creations, renames and removals in the directory durable.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the free space on the file system of the directory.
    ///
    /// # Errors
    /// See [`create_dir_all`](Disk::create_dir_all).
    fn free_space(&self, dir: &Path) -> io::Result<FreeSpace>;
}

/// The free and total space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// The bytes available to an unprivileged process.
    pub free_bytes: u64,
    /// The file system's size.
    pub total_bytes: u64,
}

/// How a file is accessed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only reading, at any offset.
    Read,
    /// Only writing, aligned to [`WRITE_ALIGNMENT_BYTES`].
    Write {
        /// Whether to bypass the page cache, if the file system can: each write is then durable when it returns.
        direct: bool,
    },
}

/// An open file. Reads through one handle see what was written through another.
pub trait DiskFile: Send + Sync + 'static {
    /// Returns the file's length in bytes.
    ///
    /// # Errors
    /// Whatever the file system reports; the same applies to all functions here.
    fn bytes(&self) -> io::Result<u64>;

    /// Fills the buffer from `offset`. Fails if the file ends before the buffer is full.
    ///
    /// # Errors
    /// See [`bytes`](DiskFile::bytes).
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Says that these bytes will be read soon. Does not wait for them, and may do nothing.
    fn prefetch(&self, _offset: u64, _bytes: u64) {}

    /// Writes all of `bytes` at `offset`. A loss of power before they are durable leaves any part of them on disk.
    ///
    /// # Errors
    /// See [`bytes`](DiskFile::bytes).
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes a few bytes to the start of a file that was opened without `direct`. Does not wait for the disk: the
    /// bytes outlive the process, and reach the disk whenever the kernel sees fit.
    ///
    /// # Errors
    /// See [`bytes`](DiskFile::bytes).
    fn write_cached(&self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(bytes, 0)
    }

    /// Makes earlier writes durable. After an error it is unknown which of them are durable, so the call must not be
    /// retried.
    ///
    /// # Errors
    /// See [`bytes`](DiskFile::bytes).
    fn sync_data(&self) -> io::Result<()>;

    /// Whether writes are durable when they return, so that [`sync_data`](DiskFile::sync_data) is not needed.
    fn writes_are_durable(&self) -> bool;
}

/// The lock on a directory, released when dropped.
pub struct DirLock {
    _guard: Box<dyn Send + Sync>,
}

impl DirLock {
    fn new(guard: impl Send + Sync + 'static) -> Self {
        Self { _guard: Box::new(guard) }
    }
}

impl fmt::Debug for DirLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DirLock")
    }
}
