//! Small text files, such as a node's identity, which are read and replaced as a whole.

use std::{
    fs,
    io::{self, Read as _},
    path::Path,
};

use super::{Access, Disk, WRITE_ALIGNMENT_BYTES};

/// Far more than a configuration has, and more than a bundle of all public CAs.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// Reads a text file of the real file system, such as the configuration before a node is started.
///
/// # Errors
/// Whatever the file system reports, text that is not UTF-8, and more than 1 MiB of it.
#[allow(clippy::disallowed_methods, reason = "this module is where files are touched")]
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it has more than 1 MiB"));
    }
    let why = if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        "it is UTF-16"
    } else {
        "it is not UTF-8"
    };
    String::from_utf8(bytes)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, format!("{why}; save it as UTF-8")))
}

/// Reads a text file of a disk.
///
/// # Errors
/// Whatever the disk reports, and text that is not UTF-8.
pub fn read_text_from(disk: &dyn Disk, path: &Path) -> io::Result<String> {
    let file = disk.open(path, Access::Read)?;
    let mut bytes = vec![0; usize::try_from(file.bytes()?).map_err(io::Error::other)?];
    file.read_at(&mut bytes, 0)?;
    String::from_utf8(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Replaces a text file durably: after a loss of power it has either the old text or the new one.
///
/// # Errors
/// Whatever the disk reports. It is then unknown which of the two texts is on disk.
pub fn replace_text(disk: &dyn Disk, dir: &Path, name: &str, text: &str) -> io::Result<()> {
    replace(disk, dir, name, text, |path, bytes| disk.create(path, bytes))
}

/// Like [`replace_text`], for a file that only its owner may read.
///
/// # Errors
/// See [`replace_text`].
pub fn replace_secret(disk: &dyn Disk, dir: &Path, name: &str, text: &str) -> io::Result<()> {
    replace(disk, dir, name, text, |path, bytes| disk.create_private(path, bytes))
}

fn replace(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    text: &str,
    create: impl FnOnce(&Path, u64) -> io::Result<()>,
) -> io::Result<()> {
    let new = dir.join(format!("{name}.new"));
    // An attempt that was interrupted may have left it.
    match disk.remove(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // A disk takes only aligned blocks, so the text is padded, and the padding is cut off again.
    let padded_bytes = text.len().max(1).next_multiple_of(WRITE_ALIGNMENT_BYTES);
    let mut buffer = vec![0; padded_bytes + WRITE_ALIGNMENT_BYTES];
    let start = buffer.as_ptr().addr().wrapping_neg() % WRITE_ALIGNMENT_BYTES;
    let padded = &mut buffer[start..start + padded_bytes];
    padded[..text.len()].copy_from_slice(text.as_bytes());
    create(&new, padded_bytes as u64)?;
    let file = disk.open(&new, Access::Write { direct: false })?;
    file.write_at(padded, 0)?;
    disk.shorten(&new, text.len() as u64)?;
    // fdatasync covers the length too.
    file.sync_data()?;
    disk.rename(&new, &dir.join(name))?;
    disk.sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::faulty::{Fault, FaultyDisk};

    #[test]
    fn a_loss_of_power_at_any_step_leaves_the_old_text_or_the_new_one() {
        let (dir, new) = (Path::new("data"), "new ".repeat(2_000));
        let read = |disk: &FaultyDisk| read_text_from(disk, &dir.join("file")).unwrap();
        let mut interrupted = 0;
        for (seed, step) in (0..8).flat_map(|seed| (0..10).map(move |step| (seed, step))) {
            let disk = FaultyDisk::new(seed);
            replace_text(&disk, dir, "file", "old").unwrap();
            disk.inject(step, Fault::PowerLoss);
            let is_replaced = replace_text(&disk, dir, "file", &new).is_ok();
            interrupted += u32::from(!is_replaced);
            disk.restart();
            let found = read(&disk);
            assert!(found == new || (found == "old" && !is_replaced), "seed {seed}, step {step}");
            replace_text(&disk, dir, "file", "next").unwrap();
            assert_eq!(read(&disk), "next");
        }
        assert!((1..80).contains(&interrupted), "the steps cover the whole replacement");
    }
}
