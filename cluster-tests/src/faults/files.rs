//! Damages any file of a data directory in the ways that disks and file systems do, and copies directories so that this
//! can be repeated. The node must be down.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use rand::{RngExt as _, rngs::SmallRng};

const BLOCK_BYTES: usize = 4096;

/// A kind of damage to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    /// One bit changes.
    BitFlip,
    /// The file is truncated.
    Truncation,
    /// One block reads as zeros.
    ZeroedBlock,
    /// The file is missing.
    Missing,
}

impl Harm {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::BitFlip, Self::Truncation, Self::ZeroedBlock, Self::Missing];

    /// Damages a file at a random byte that is in use, and returns its position. Half of the time, the byte is drawn
    /// from the last block in use: the loss of the newest write is the hardest to detect.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn strike(self, path: &Path, random: &mut SmallRng) -> Result<usize> {
        let bytes = fs::read(path).context("cannot read a file")?;
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else {
            let at = bytes.len() / 2;
            return self.strike_at(path, at, 0).map(|()| at);
        };
        let from = if random.random() { last - last % BLOCK_BYTES } else { 0 };
        let drawn = random.random_range(from..=last);
        let at = drawn + bytes[drawn..].iter().position(|byte| *byte != 0).unwrap_or(0);
        self.strike_at(path, at, random.random_range(0..8)).map(|()| at)
    }

    /// Damages a file at this byte, and if it is a flip, at this bit of it.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn strike_at(self, path: &Path, at: usize, bit: u8) -> Result<()> {
        let file = OpenOptions::new().read(true).write(true).open(path).context("cannot open a file")?;
        let length = usize::try_from(file.metadata()?.len())?;
        let struck = match self {
            Self::BitFlip => {
                let mut byte = [0];
                file.read_at(&mut byte, at as u64)?;
                file.write_all_at(&[byte[0] ^ (1 << bit)], at as u64)
            }
            Self::Truncation => file.set_len(at as u64),
            Self::ZeroedBlock => {
                let start = at - at % BLOCK_BYTES;
                file.write_all_at(&vec![0; BLOCK_BYTES.min(length - start)], start as u64)
            }
            Self::Missing => fs::remove_file(path),
        };
        struck.with_context(|| format!("cannot damage {}", path.display()))
    }
}

/// Erases a log after the write that has this message, as if the node had died right after it. Returns the segment, and
/// the message's position in it.
///
/// # Errors
/// When the file system fails, or the log does not have the message.
pub fn end_log_with(data_dir: &Path, body: &str) -> Result<(PathBuf, usize)> {
    let (path, at) = find_in_log(data_dir, body)?;
    let end = (at + body.len()).next_multiple_of(BLOCK_BYTES);
    let bytes = fs::read(&path).context("cannot read a segment")?;
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let file = OpenOptions::new().write(true).open(&path).context("cannot open a segment")?;
    file.write_all_at(&vec![0; used.saturating_sub(end)], end as u64).context("cannot end a log")?;
    Ok((path, at))
}

/// Returns the first segment that has a message, and the message's position in it.
///
/// # Errors
/// When the file system fails, or the log does not have the message.
pub fn find_in_log(data_dir: &Path, body: &str) -> Result<(PathBuf, usize)> {
    let files = files_in(data_dir)?.into_iter().map(|name| data_dir.join(name));
    for path in files.filter(|path| path.extension().is_some_and(|extension| extension == "seg")) {
        let bytes = fs::read(&path).context("cannot read a segment")?;
        if let Some(at) = bytes.windows(body.len()).position(|found| found == body.as_bytes()) {
            return Ok((path, at));
        }
    }
    anyhow::bail!("{} does not have {body:?}", data_dir.display())
}

/// Returns the relative paths of all files below a directory, sorted.
///
/// # Errors
/// When the file system fails.
pub fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => files.extend(files_in(&entry.path())?.into_iter().map(|file| name.join(file))),
            false => files.push(name),
        }
    }
    files.sort();
    Ok(files)
}

/// Replaces the contents of `to` with a copy of the files in `from`.
///
/// # Errors
/// When the file system fails.
pub fn copy_files(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to).context("cannot clear a directory")?;
    }
    for file in files_in(from)? {
        let target = to.join(&file);
        fs::create_dir_all(target.parent().unwrap_or(to))?;
        fs::copy(from.join(&file), target).with_context(|| format!("cannot copy {}", file.display()))?;
    }
    Ok(())
}
