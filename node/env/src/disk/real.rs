//! The operating system's file system.
#![allow(clippy::disallowed_methods, reason = "the one place that touches files")]

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::Path,
    sync::Arc,
};

use rustix::{
    fs::{FlockOperation, flock, statvfs},
    io::Errno,
};
use skein_node_planted::{Bug, is_planted};

use super::{Access, DirLock, Disk, DiskFile, FreeSpace};
use crate::platform::USES_LINUX_CALLS;

/// The name of the file whose lock stands for the lock of its directory.
const LOCK_FILE_NAME: &str = "lock";

/// The operating system's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        // The directory's own name lies in its parent.
        match dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Option<DirLock>> {
        let path = dir.join(LOCK_FILE_NAME);
        let file = match OpenOptions::new().create(true).truncate(false).write(true).open(&path) {
            // A disk that fails is often mounted read-only, and is then to be inspected.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                File::open(path).or(Err(error))?
            }
            opened => opened?,
        };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(DirLock::new(file))),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // Names that are not UTF-8 are skipped: the node has no such files.
            names.extend(entry?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn create(&self, path: &Path, bytes: u64) -> io::Result<()> {
        create_with_mode(path, bytes, 0o666, USES_LINUX_CALLS)
    }

    fn create_private(&self, path: &Path, bytes: u64) -> io::Result<()> {
        create_with_mode(path, bytes, 0o600, USES_LINUX_CALLS)
    }

    fn create_private_dir(&self, dir: &Path) -> io::Result<()> {
        dir.parent().map_or(Ok(()), fs::create_dir_all)?;
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        self.create_dir_all(dir)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        match access {
            Access::Read => Ok(Arc::new(RealFile { file: File::open(path)?, durable: false })),
            #[cfg(target_os = "linux")]
            Access::Write { direct: true } if USES_LINUX_CALLS && !is_planted(Bug::NeverSynced) => {
                match super::linux::open_direct(path)? {
                    Some(file) => Ok(Arc::new(RealFile { file, durable: true })),
                    None => open_buffered(path),
                }
            }
            Access::Write { .. } => open_buffered(path),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<()> {
        OpenOptions::new().write(true).open(path)?.set_len(bytes)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn free_space(&self, dir: &Path) -> io::Result<FreeSpace> {
        let found = statvfs(dir)?;
        Ok(FreeSpace {
            free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
            total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        })
    }
}

#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux reserves blocks"))]
fn create_with_mode(path: &Path, bytes: u64, mode: u32, reserves: bool) -> io::Result<()> {
    let file = OpenOptions::new().create_new(true).write(true).mode(mode).open(path)?;
    #[cfg(target_os = "linux")]
    if reserves && super::linux::reserve(&file, bytes)? {
        return file.sync_all();
    }
    // Without reservation, a full disk shows later as a failed write, which is handled as well.
    file.set_len(bytes)?;
    file.sync_all()
}

fn open_buffered(path: &Path) -> io::Result<Arc<dyn DiskFile>> {
    let file = OpenOptions::new().write(true).open(path)?;
    Ok(Arc::new(RealFile { file, durable: is_planted(Bug::NeverSynced) }))
}

struct RealFile {
    file: File,
    durable: bool,
}

impl DiskFile for RealFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, offset: u64, bytes: u64) {
        if USES_LINUX_CALLS {
            super::linux::prefetch(&self.file, offset, bytes);
        }
    }

    /// Not by the C library's `pwrite64`, which the program overrides for sled.
    fn write_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match rustix::io::retry_on_intr(|| rustix::io::pwrite(&self.file, bytes, offset))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => (bytes, offset) = (&bytes[count..], offset + count as u64),
            }
        }
        Ok(())
    }

    fn write_cached(&self, bytes: &[u8]) -> io::Result<()> {
        // One system call, so that a kill leaves all of the bytes or none.
        match rustix::io::pwrite(&self.file, bytes, 0)? == bytes.len() {
            true => Ok(()),
            false => Err(io::ErrorKind::WriteZero.into()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn writes_are_durable(&self) -> bool {
        self.durable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_portable_path_makes_a_file_of_zeros_whose_writes_need_an_fsync() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        create_with_mode(&path, 8_192, 0o600, false).unwrap();
        let file = open_buffered(&path).unwrap();
        file.write_at(b"goose", 4_096).unwrap();
        assert!(!file.writes_are_durable());
        file.sync_data().unwrap();
        assert_eq!(fs::read(&path).unwrap(), [&[0; 4_096][..], b"goose", &[0; 4_091]].concat());
    }

    #[test]
    #[cfg(all(target_os = "linux", not(feature = "portable")))]
    fn a_new_file_reduces_the_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let before = RealDisk.free_space(dir.path()).unwrap();
        assert!(before.free_bytes <= before.total_bytes);
        // More than other processes are likely to free in the meantime.
        let bytes = 256 << 20;
        RealDisk.create(&dir.path().join("file"), bytes).unwrap();
        let after = RealDisk.free_space(dir.path()).unwrap();
        assert!(after.free_bytes < before.free_bytes, "{before:?}, then {after:?}");
    }
}
