//! Changes bits of a node's log, as a bad disk does, and empties its directories. The node must be down.

use std::{
    fs::{self, OpenOptions},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::{cluster::Cluster, recorder::Recorder};

/// Bits changed in a segment that is no longer written.
pub const DAMAGE_COLD: &str = "damage a cold segment";
/// Bits changed in the segment that is being written, but not in its last batch.
pub const DAMAGE_NEWEST: &str = "damage the newest segment";
/// Bits changed in the last batch, which looks like a write that was cut off.
pub const DAMAGE_LAST_BATCH: &str = "damage the newest batch";
/// A node's data directory was empty when it started.
pub const LOSE_DIRECTORY: &str = "lose a data directory";

/// How many bits change at a time: enough that some of them belong to bodies.
const FLIPS: usize = 32;

// The log's format, as `docs/contribute/log-format.md` describes it.
const BLOCK_BYTES: usize = 4096;
const SEGMENT_MAGIC: &[u8] = b"SKEINSEG";
const SEGMENT_NUMBER_AT: usize = 24;
const BATCH_MAGIC: &[u8] = b"SKBT";
const BATCH_NUMBER_AT: usize = 8;
const BATCH_LENGTH_AT: usize = 16;
const BATCH_HEADER_BYTES: usize = 32;
const RECORD_LENGTH_AT: usize = 4;
const RECORD_KIND_AT: usize = 8;
/// The record kinds of entries and of their retained parts.
const ENTRY_KINDS: [u8; 2] = [1, 6];
const RECORD_HEADER_BYTES: usize = 32;
const RECORD_ALIGN_BYTES: usize = 8;
const TRAILER_MAGIC: &[u8] = b"SKIX";
const TRAILER_BYTES: usize = 32;

/// The fewest batches that a segment must have to be damaged.
const BATCHES_MIN: usize = 8;

/// A payload this large is an entry with messages in it.
const PAYLOAD_BYTES_MIN: usize = 1_024;

/// The part of a log that is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// The oldest sealed segment.
    ColdSegment,
    /// Entries in the segment that was being written, with intact ones after them. Only their payloads are damaged: if
    /// the record boundaries are lost, a node refuses to start, since a vote may be among the records.
    NewestSegment,
    /// The last batch of the segment that was being written.
    LastBatch,
}

impl Place {
    /// Returns the name of the fault.
    #[must_use]
    pub const fn fault(self) -> &'static str {
        match self {
            Self::ColdSegment => DAMAGE_COLD,
            Self::NewestSegment => DAMAGE_NEWEST,
            Self::LastBatch => DAMAGE_LAST_BATCH,
        }
    }
}

/// Flips bits of a node's log, drawn from a seed. Returns false if the log has no such place just now, because its
/// newest segment has only begun.
///
/// # Errors
/// When the file system fails.
pub fn flip(cluster: &Cluster, recorder: &Recorder, node_id: u64, place: Place, seed: u64) -> Result<bool> {
    let segments = segments(&cluster.data_dir(node_id)?.join("log"))?;
    let segment = match place {
        Place::ColdSegment => segments.iter().find(|segment| segment.is_sealed),
        Place::NewestSegment | Place::LastBatch => segments.last().filter(|segment| !segment.is_sealed),
    };
    let Some(segment) = segment else { return Ok(false) };
    // The first batch has raft's state other than entries, which every segment repeats.
    let batches = segment.batches.get(1..).unwrap_or_default();
    if batches.len() < BATCHES_MIN {
        return Ok(false);
    }
    let mut random = SmallRng::seed_from_u64(seed);
    let mut bytes = fs::read(&segment.path).context("cannot read a segment")?;
    let places = match place {
        Place::ColdSegment => batches.to_vec(),
        Place::NewestSegment => batches[..batches.len() / 2]
            .iter()
            .flat_map(|batch| payloads(&bytes, batch.clone(), PAYLOAD_BYTES_MIN))
            .collect(),
        Place::LastBatch => batches[batches.len() - 1..].to_vec(),
    };
    if places.is_empty() {
        return Ok(false);
    }
    let file = OpenOptions::new().write(true).open(&segment.path).context("cannot open a segment")?;
    let mut flipped = 0;
    while flipped < FLIPS {
        let range = random.random_range(0..places.len());
        let at = random.random_range(places[range].clone());
        // Zeros may be padding, which no node reads.
        if bytes[at] != 0 {
            bytes[at] ^= 1 << random.random_range(0..8);
            file.write_all_at(&bytes[at..=at], at as u64).context("cannot damage a segment")?;
            flipped += 1;
        }
    }
    recorder.disturbed(format!("{flipped} bits of {} changed", segment.path.display()));
    recorder.fault_done(place.fault());
    Ok(true)
}

/// Flips a bit of a message's body wherever a node's log has it.
///
/// # Errors
/// When the file system fails, or the log does not have the message.
pub fn flip_message(cluster: &Cluster, recorder: &Recorder, node_id: u64, body: &str) -> Result<()> {
    let mut flipped = 0;
    for Segment { path, .. } in segments(&cluster.data_dir(node_id)?.join("log"))? {
        let bytes = fs::read(&path).context("cannot read a segment")?;
        let file = OpenOptions::new().write(true).open(&path).context("cannot open a segment")?;
        let places = bytes.windows(body.len()).enumerate().filter(|(_, found)| *found == body.as_bytes());
        for (at, found) in places {
            file.write_all_at(&[found[0] ^ 1], at as u64).context("cannot damage a segment")?;
            flipped += 1;
        }
    }
    ensure!(flipped > 0, "node {node_id} does not have {body:?}");
    recorder.disturbed(format!("node {node_id} has {body:?} no more"));
    Ok(())
}

/// A directory that was moved aside.
#[derive(Debug)]
pub struct PutAway {
    dir: PathBuf,
    away: PathBuf,
}

/// Leaves a node with an empty data directory.
///
/// # Errors
/// When the file system fails.
pub fn lose_directory(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<PutAway> {
    recorder.fault_done(LOSE_DIRECTORY);
    empty(recorder, cluster.data_dir(node_id)?)
}

/// Leaves a node without its log, as when a disk for it alone is not mounted.
///
/// # Errors
/// When the file system fails.
pub fn lose_log(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<PutAway> {
    empty(recorder, cluster.data_dir(node_id)?.join("log"))
}

fn empty(recorder: &Recorder, dir: PathBuf) -> Result<PutAway> {
    let away = dir.with_extension("away");
    fs::rename(&dir, &away).and_then(|()| fs::create_dir(&dir)).context("cannot put a directory away")?;
    recorder.disturbed(format!("{} is empty", dir.display()));
    Ok(PutAway { dir, away })
}

impl PutAway {
    /// Puts the directory back in its place.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn restore(self) -> Result<()> {
        fs::remove_dir_all(&self.dir)
            .and_then(|()| fs::rename(&self.away, &self.dir))
            .context("cannot put a directory back")
    }
}

/// One segment file with records in it.
struct Segment {
    path: PathBuf,
    is_sealed: bool,
    /// The byte range of each batch's records, in order.
    batches: Vec<Range<usize>>,
}

/// Returns the segments of a log that were begun, in ascending order of their numbers.
fn segments(dir: &Path) -> Result<Vec<Segment>> {
    let mut segments = Vec::new();
    for file in fs::read_dir(dir).context("cannot list a log")? {
        let path = file.context("cannot list a log")?.path();
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        let number = stem.and_then(|stem| stem.parse::<u64>().ok());
        let Some(number) = number.filter(|_| path.extension().is_some_and(|ext| ext == "seg")) else {
            continue;
        };
        let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let batches = batches(&bytes);
        // A segment that is prepared and not begun has no header, or the one from the file's earlier use.
        let is_begun = bytes.starts_with(SEGMENT_MAGIC) && u64_at(&bytes, SEGMENT_NUMBER_AT) == Some(number);
        if is_begun && !batches.is_empty() {
            let trailer = bytes.len().checked_sub(TRAILER_BYTES).and_then(|at| bytes.get(at..));
            let is_sealed = trailer.is_some_and(|trailer| trailer.starts_with(TRAILER_MAGIC));
            segments.push((number, Segment { path, is_sealed, batches }));
        }
    }
    segments.sort_by_key(|(number, _)| *number);
    Ok(segments.into_iter().map(|(_, segment)| segment).collect())
}

/// Returns the byte range of each batch's records in a segment. Batches that are left over from an earlier use of the
/// file are recognised by their numbers.
fn batches(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut batches = Vec::new();
    let (mut at, mut next_number) = (BLOCK_BYTES, None);
    while let Some(batch) = bytes.get(at..).filter(|batch| batch.starts_with(BATCH_MAGIC)) {
        let (Some(number), Some(length)) = (u64_at(batch, BATCH_NUMBER_AT), u32_at(batch, BATCH_LENGTH_AT))
        else {
            break;
        };
        let length = length as usize;
        if next_number.is_some_and(|next| next != number)
            || !(BATCH_HEADER_BYTES..batch.len()).contains(&length)
        {
            break;
        }
        batches.push(at + BATCH_HEADER_BYTES..at + length);
        next_number = Some(number + 1);
        at += length.next_multiple_of(BLOCK_BYTES);
    }
    batches
}

/// Returns the number of the batch that these bytes begin with.
pub fn batch_number(bytes: &[u8]) -> Option<u64> {
    u64_at(bytes, BATCH_NUMBER_AT).filter(|_| bytes.starts_with(BATCH_MAGIC))
}

/// Returns the byte ranges of the payloads of a segment's entries. Other replicas can repair damage there.
pub fn entry_payloads(segment: &[u8]) -> Vec<Range<usize>> {
    let all = batches(segment).into_iter().flat_map(|batch| payloads(segment, batch, 1));
    all.filter(|payload| ENTRY_KINDS.contains(&segment[payload.start - RECORD_HEADER_BYTES + RECORD_KIND_AT]))
        .collect()
}

/// Returns the byte ranges of a batch's payloads of at least `bytes_min`.
fn payloads(bytes: &[u8], batch: Range<usize>, bytes_min: usize) -> Vec<Range<usize>> {
    let mut payloads = Vec::new();
    let mut at = batch.start;
    while let Some(length) = u32_at(bytes, at + RECORD_LENGTH_AT).filter(|_| at < batch.end) {
        let start = at + RECORD_HEADER_BYTES;
        let end = start + length as usize;
        if length as usize >= bytes_min && end <= batch.end {
            payloads.push(start..end);
        }
        at = end.next_multiple_of(RECORD_ALIGN_BYTES);
    }
    payloads
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().copied().map(u64::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a padded batch with this number and this many bytes of records.
    fn batch(number: u64, records_bytes: usize) -> Vec<u8> {
        let length = BATCH_HEADER_BYTES + records_bytes;
        let mut batch = vec![7; length.next_multiple_of(BLOCK_BYTES)];
        batch[..BATCH_MAGIC.len()].copy_from_slice(BATCH_MAGIC);
        batch[BATCH_NUMBER_AT..][..8].copy_from_slice(&number.to_le_bytes());
        batch[BATCH_LENGTH_AT..][..4].copy_from_slice(&u32::try_from(length).unwrap().to_le_bytes());
        batch
    }

    #[test]
    fn finds_the_batches_of_this_life_only() {
        let mut bytes = vec![0; BLOCK_BYTES];
        for batch in [batch(5, 100), batch(6, 5_000), batch(9, 100)] {
            bytes.extend(batch);
        }
        let at = |block: usize, records_bytes: usize| {
            let start = block * BLOCK_BYTES + BATCH_HEADER_BYTES;
            start..start + records_bytes
        };
        assert_eq!(batches(&bytes), [at(1, 100), at(2, 5_000)]);
        assert_eq!(batches(&bytes[..BLOCK_BYTES + 10]), []);
    }

    #[test]
    fn finds_large_payloads_among_small_ones() {
        let mut bytes = vec![0; BLOCK_BYTES + BATCH_HEADER_BYTES];
        for length in [20_u32, 2_001, 1_500] {
            let start = bytes.len();
            bytes.resize((start + RECORD_HEADER_BYTES + length as usize).next_multiple_of(8), 7);
            bytes[start + RECORD_LENGTH_AT..][..4].copy_from_slice(&length.to_le_bytes());
        }
        let first = BLOCK_BYTES + BATCH_HEADER_BYTES;
        // Each payload follows its record's header. The second record follows the small first one, and the third
        // follows both.
        let large = first + 56 + 32..first + 56 + 32 + 2_001;
        let last = large.end.next_multiple_of(8) + 32..large.end.next_multiple_of(8) + 32 + 1_500;
        assert_eq!(payloads(&bytes, first..bytes.len(), PAYLOAD_BYTES_MIN), [large, last]);
    }
}
