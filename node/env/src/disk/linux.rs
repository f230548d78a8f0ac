//! Linux-specific optimisations for [`RealDisk`](super::RealDisk).
#![allow(clippy::disallowed_methods, reason = "this module is where files are touched")]

use std::{
    fs::{File, OpenOptions},
    io,
    num::NonZero,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use rustix::{
    fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate},
    io::Errno,
};

/// For one call, the kernel reads no more than the disk's read-ahead size or its largest request.
const PREFETCH_STEP_BYTES: u64 = 512 << 10;

/// Has the kernel begin to read a range into the page cache.
pub(super) fn prefetch(file: &File, offset: u64, bytes: u64) {
    for done in (0..bytes).step_by(PREFETCH_STEP_BYTES as usize) {
        // The read that follows reports any error.
        let _ = fadvise(
            file,
            offset + done,
            NonZero::new(PREFETCH_STEP_BYTES.min(bytes - done)),
            Advice::WillNeed,
        );
    }
}

/// Reserves a file's blocks. Returns false if the file system cannot.
pub(super) fn reserve(file: &File, bytes: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Opens a file for writes that pass the page cache and are durable when they return. `None` if the file system cannot.
pub(super) fn open_direct(path: &Path) -> io::Result<Option<File>> {
    let flags = (OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed();
    match OpenOptions::new().write(true).custom_flags(flags).open(path) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(None),
        opened => opened.map(Some),
    }
}
