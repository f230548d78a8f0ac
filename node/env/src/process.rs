//! The resources of this process, as the operating system reports them.

#![allow(clippy::disallowed_methods, reason = "these files are not on the node's disk")]

use std::fs;

use rustix::process::{Resource, getrlimit};

/// Returns how many files and sockets it may have open.
pub fn files_max() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

/// Returns how many it has open; `None` without Linux's `/proc`. Blocks for about a microsecond for each.
pub fn open_file_count() -> Option<usize> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count())
}

/// Returns its resident memory, in bytes; `None` without Linux's `/proc`.
pub fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}
