//! Notices that the log's last write is gone, and remembers it until the other replicas have made up for it.
//!
//! Recovery drops a last batch that is not intact. That is right for a torn write, but the batch may also have been
//! durable, acknowledged, and damaged later. Its remains show that it was there. If nothing is left, the durable marker
//! does: a file with the number of the newest durable batch. It is written after each batch and never fsynced, so it
//! costs no wait for the disk, and is never ahead of the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use skein_node_env::{
    disk::{self, Access, Disk, DiskFile},
    lock::Mutex,
};
use skein_proto::ids::ShardId;

use super::{
    EntryId,
    batch::AlignedBuffer,
    error::{LogFailure, OpenError, Operation},
    files::SegmentFiles,
    format::{BLOCK_BYTES, Kind, PlacedRecord, is_remnant_of},
    recovery::RecoveredLog,
    segment::{BatchRead, Segment},
    segment_scan::io_error,
    writer::write_durably,
};

const MARKER_FILE: &str = "witness";
const LOST_FILE: &str = "lost-write.json";

/// The log's id and a batch number, followed by their checksum.
const MARKER_BYTES: usize = 8 + 8 + 4;

/// A write that recovery dropped, and that may have been acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWrite {
    /// Whether it is known to have been durable. Otherwise it may be a torn write.
    was_durable: bool,
    /// For each shard that it concerned: term and index of its highest entry, or `None` if it held a vote. `None` as a
    /// whole if its records cannot be told apart.
    shards: Option<BTreeMap<u32, Option<(u64, u64)>>>,
    /// The shards that have given up entries of more than the last write.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    given_up: BTreeSet<u32>,
}

/// One shard's part of a lost write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardLoss {
    /// Entries up to this one, and no vote.
    EntriesUpTo(EntryId),
    /// Any entries, and perhaps a vote.
    Unknown,
}

/// The open witness file.
pub(super) struct DurableMarker {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    log_id: u64,
}

/// The file that says that a write was lost.
pub(super) struct LostFile {
    write: Mutex<Option<LostWrite>>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl LostWrite {
    const UNKNOWN: Self = Self { was_durable: true, shards: None, given_up: BTreeSet::new() };

    /// Whether the write is known to have been durable. Otherwise it may be a torn write.
    pub const fn was_durable(&self) -> bool {
        self.was_durable
    }

    /// Whether a shard has [given entries up](super::Log::note_lost_entries), which may have changed its members.
    #[doc(hidden)]
    pub fn is_given_up(&self, shard: ShardId) -> bool {
        self.given_up.contains(&shard.get())
    }

    /// Returns a shard's part of the write; `None` if it held nothing that a peer may count on.
    pub fn of(&self, shard: ShardId) -> Option<ShardLoss> {
        let Some(shards) = &self.shards else { return Some(ShardLoss::Unknown) };
        let highest = *shards.get(&shard.get())?;
        Some(
            highest
                .map_or(ShardLoss::Unknown, |(term, index)| ShardLoss::EntriesUpTo(EntryId { term, index })),
        )
    }

    fn of_records(records: &[PlacedRecord], was_durable: bool) -> Self {
        let mut shards = BTreeMap::new();
        for (_, record) in records {
            let id = (record.term, record.index);
            match record.kind {
                Kind::Vote => drop(shards.insert(record.shard.get(), None)),
                Kind::Entry => {
                    let highest = shards.entry(record.shard.get()).or_insert(Some(id));
                    *highest = highest.map(|highest| highest.max(id));
                }
                _ => {}
            }
        }
        Self { was_durable, shards: Some(shards), given_up: BTreeSet::new() }
    }
}

impl DurableMarker {
    /// Looks for a lost write in a log that was just recovered, and records it durably before anything overwrites the
    /// evidence. Also returns a write that was lost earlier, if that is not made up for yet.
    pub(super) fn open(
        files: &SegmentFiles,
        recovered: &RecoveredLog,
    ) -> Result<(Self, Option<LostWrite>), OpenError> {
        let (path, log_id) = (files.dir.join(MARKER_FILE), recovered.log_id);
        let durable = read(files.disk.as_ref(), &path, log_id).map_err(io_error(&path, "read"))?;
        let tail = recovered.slots.last_key_value().zip(recovered.tail);
        let tail = tail.map(|((_, slot), tail)| (&*slot.segment, tail));
        let found = examine(tail, recovered.next_batch, durable.unwrap_or(0))?;
        let lost_path = files.dir.join(LOST_FILE);
        let earlier = read_lost(files.disk.as_ref(), &lost_path).map_err(io_error(&lost_path, "read"))?;
        let lost = match (earlier, found.clone()) {
            (Some(earlier), Some(found)) if earlier != found => Some(LostWrite {
                was_durable: earlier.was_durable || found.was_durable,
                shards: None,
                ..earlier
            }),
            (earlier, found) => earlier.or(found),
        };
        if let (Some(lost), Some(_)) = (&lost, &found) {
            let text = serde_json::to_string(lost).expect("it is plain data");
            let written = disk::replace_text(files.disk.as_ref(), &files.dir, LOST_FILE, &text);
            written.map_err(io_error(&lost_path, "write"))?;
            if let Some((segment, tail)) = tail {
                erase(files, segment, tail)?;
            }
        }
        let file = open_to_write(files.disk.as_ref(), &path, durable.is_some());
        let witness = Self { file: file.map_err(io_error(&path, "open"))?, path, log_id };
        if found.is_some() {
            // Otherwise the next start would find the same loss again.
            witness.note(recovered.next_batch - 1)?;
            witness.file.sync_data().map_err(io_error(&witness.path, "sync"))?;
        }
        Ok((witness, lost))
    }

    /// Notes that a batch is durable. Call it before anything in the batch is acknowledged.
    pub(super) fn note(&self, batch: u64) -> Result<(), LogFailure> {
        let mut bytes = [0; MARKER_BYTES];
        bytes[..8].copy_from_slice(&self.log_id.to_le_bytes());
        bytes[8..16].copy_from_slice(&batch.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..16]);
        bytes[16..].copy_from_slice(&checksum.to_le_bytes());
        self.file.write_cached(&bytes).map_err(|error| LogFailure::new(&self.path, Operation::Write, error))
    }
}

impl LostFile {
    pub(super) fn new(files: &SegmentFiles, write: Option<LostWrite>) -> Self {
        Self { write: Mutex::new(write), disk: Arc::clone(&files.disk), dir: files.dir.clone() }
    }

    pub(super) fn write(&self) -> Option<LostWrite> {
        self.write.lock().clone()
    }

    /// Adds a shard's entries up to `last` to the lost write, durably.
    pub(super) fn add(&self, shard: ShardId, last: EntryId) -> io::Result<()> {
        let mut recorded = self.write.lock();
        let mut lost = recorded.clone().unwrap_or_else(|| LostWrite::of_records(&[], false));
        lost.given_up.insert(shard.get());
        if let Some(shards) = &mut lost.shards {
            let id = (last.term, last.index);
            let highest = shards.entry(shard.get()).or_insert(Some(id));
            *highest = highest.map(|highest| highest.max(id));
        }
        let text = serde_json::to_string(&lost).expect("it is plain data");
        disk::replace_text(self.disk.as_ref(), &self.dir, LOST_FILE, &text)?;
        *recorded = Some(lost);
        Ok(())
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.join(LOST_FILE)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.disk.remove(&self.path())?;
        self.disk.sync_dir(&self.dir)
    }
}

/// Looks for a lost write of batch `number`, which would lie at the `tail`. Batches up to `durable` were durable.
fn examine(tail: Option<(&Segment, u64)>, number: u64, durable: u64) -> Result<Option<LostWrite>, OpenError> {
    let was_durable = durable >= number;
    let unknown = LostWrite { was_durable, ..LostWrite::UNKNOWN };
    let tail = tail.filter(|(segment, tail)| durable <= number && tail + BLOCK_BYTES as u64 <= segment.bytes);
    let Some((segment, tail)) = tail else { return Ok(was_durable.then_some(unknown)) };
    let unreadable = || io_error(&segment.path, "read");
    if let BatchRead::Sound { header, records, .. } = segment.read_batch(tail).map_err(unreadable())?
        && header.number == number
    {
        let lost = LostWrite::of_records(&records, was_durable);
        return Ok(Some(lost).filter(|lost| lost.shards.as_ref().is_some_and(|shards| !shards.is_empty())));
    }
    let mut block = vec![0; BLOCK_BYTES];
    segment.read_readable(&mut block, tail).map_err(unreadable())?;
    Ok((was_durable || is_remnant_of(&block, segment.seed, number)).then_some(unknown))
}

/// Overwrites the beginning of a lost batch, so that it is found only once.
fn erase(files: &SegmentFiles, segment: &Segment, tail: u64) -> Result<(), OpenError> {
    if tail + BLOCK_BYTES as u64 > segment.bytes {
        return Ok(());
    }
    let file = files.open_to_write(&segment.path).map_err(io_error(&segment.path, "open"))?;
    let mut buffer = AlignedBuffer::default();
    let zeros = buffer.take(BLOCK_BYTES);
    zeros.fill(0);
    Ok(write_durably(&*file, &segment.path, zeros, tail)?)
}

/// Returns the batch that the witness names; `None` if it is missing or damaged, which proves nothing.
fn read(disk: &dyn Disk, path: &Path, log_id: u64) -> io::Result<Option<u64>> {
    let file = match disk.open(path, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = [0; MARKER_BYTES];
    let is_ours = file.read_at(&mut bytes, 0).is_ok()
        && bytes[..8] == log_id.to_le_bytes()
        && bytes[16..] == crc32c::crc32c(&bytes[..16]).to_le_bytes();
    Ok(bytes[8..].first_chunk().filter(|_| is_ours).map(|batch| u64::from_le_bytes(*batch)))
}

fn open_to_write(disk: &dyn Disk, path: &Path, is_intact: bool) -> io::Result<Arc<dyn DiskFile>> {
    if !is_intact {
        match disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => disk.create(path, BLOCK_BYTES as u64)?,
        }
    }
    disk.open(path, Access::Write { direct: false })
}

/// A file that cannot be understood still says that something was lost.
fn read_lost(disk: &dyn Disk, path: &Path) -> io::Result<Option<LostWrite>> {
    match disk::read_text_from(disk, path) {
        Ok(text) => Ok(Some(serde_json::from_str(&text).unwrap_or(LostWrite::UNKNOWN))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Some(LostWrite::UNKNOWN)),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "damages files, as a disk would")]
mod tests {
    use std::{fs, sync::mpsc};

    use bytes::Bytes;
    use skein_node_env::{
        clock::Clock,
        disk::{RealDisk, faulty::FaultyDisk},
        random::Random,
    };

    use super::*;
    use crate::log::{Entry, Log, LogOptions};

    const SHARD: ShardId = ShardId::new(1);
    const OTHER: ShardId = ShardId::new(2);
    const LAST: &[u8] = b"the last write";

    fn open(dir: &Path) -> Log {
        let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() };
        Log::open_witnessed(Arc::new(RealDisk), dir, options, drop).unwrap()
    }

    fn append(log: &Log, index: u64, payload: &'static [u8]) {
        let (done, durable) = mpsc::channel();
        let entry = Entry { index, term: 3, payload: Bytes::from_static(payload) };
        log.append(SHARD, vec![entry], Box::new(move |result| drop(done.send(result))));
        durable.recv().unwrap().unwrap();
    }

    /// Writes a log, and changes the block of its last write.
    fn damaged(last: impl FnOnce(&Log), change: impl FnOnce(&mut [u8], usize)) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path());
        append(&log, 0, b"the first write");
        last(&log);
        log.close();
        let path = dir.path().join(format!("{:020}.seg", 1));
        let mut bytes = fs::read(&path).unwrap();
        let at = bytes.windows(LAST.len()).position(|found| found == LAST).unwrap();
        change(&mut bytes[at - at % BLOCK_BYTES..][..BLOCK_BYTES], at % BLOCK_BYTES);
        fs::write(path, bytes).unwrap();
        dir
    }

    fn entry(log: &Log) {
        append(log, 1, LAST);
    }

    fn lost(dir: &Path) -> Option<(bool, Option<ShardLoss>, Option<ShardLoss>)> {
        open(dir).lost_write().map(|lost| (lost.was_durable(), lost.of(SHARD), lost.of(OTHER)))
    }

    #[test]
    fn an_intact_log_has_lost_nothing_with_or_without_its_witness() {
        let dir = damaged(entry, |_, _| {});
        assert_eq!(lost(dir.path()), None);
        fs::write(dir.path().join(MARKER_FILE), b"short").unwrap();
        assert_eq!(lost(dir.path()), None);
    }

    #[test]
    fn a_lost_write_is_remembered_until_it_is_made_up_for() {
        let dir = damaged(entry, |block, at| block[at] ^= 1);
        let expected = Some((true, Some(ShardLoss::EntriesUpTo(EntryId { term: 3, index: 1 })), None));
        assert_eq!(lost(dir.path()), expected);
        append(&open(dir.path()), 1, b"something else");
        assert_eq!(lost(dir.path()), expected);
        open(dir.path()).forget_lost_write().unwrap();
        assert_eq!(lost(dir.path()), None);
    }

    #[test]
    fn a_write_that_left_no_trace_is_missed_by_the_witness() {
        let dir = damaged(entry, |block, _| block.fill(0));
        assert_eq!(lost(dir.path()), Some((true, Some(ShardLoss::Unknown), Some(ShardLoss::Unknown))));
        fs::remove_file(dir.path().join(LOST_FILE)).unwrap();
        assert_eq!(lost(dir.path()), None, "whoever removes the file accepts the loss");
    }

    /// A power cut may take the witness as well.
    #[test]
    fn every_flipped_bit_of_the_headers_is_noticed_without_the_witness() {
        for at in 0..64 {
            let dir = damaged(entry, |block, _| block[at] ^= 1 << (at % 8));
            fs::remove_file(dir.path().join(MARKER_FILE)).unwrap();
            assert!(matches!(lost(dir.path()), Some((false, Some(_), _))), "byte {at}");
        }
    }

    #[test]
    fn a_lost_vote_leaves_its_shard_in_doubt_and_a_lost_commit_position_none() {
        let vote = |log: &Log| log.save_vote(OTHER, Bytes::from_static(LAST), Box::new(drop));
        let dir = damaged(vote, |block, at| block[at] ^= 1);
        assert_eq!(lost(dir.path()), Some((true, None, Some(ShardLoss::Unknown))));
        let commit = |log: &Log| log.save_committed(SHARD, Bytes::from_static(LAST));
        assert_eq!(lost(damaged(commit, |block, at| block[at] ^= 1).path()), None);
        assert_eq!(lost(damaged(commit, |block, _| block.fill(0)).path()), None);
    }

    fn open_seeded(disk: &FaultyDisk, seed: u64) -> Log {
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let (disk, random) = (Arc::new(disk.clone()), Random::seeded(seed));
        Log::open_witnessed_in(disk, Clock::real(), &random, Path::new("log"), options, drop).unwrap()
    }

    #[test]
    fn a_new_log_takes_its_id_from_the_given_randomness() {
        let disk = FaultyDisk::new(1);
        append(&open_seeded(&disk, 7), 0, LAST);
        let witnessed = |seed| read(&disk, &Path::new("log").join(MARKER_FILE), Random::seeded(seed).u64());
        assert!(witnessed(7).unwrap().is_some());
        assert!(witnessed(8).unwrap().is_none());
    }

    #[test]
    fn an_earlier_loss_is_read_from_the_given_disk() {
        let disk = FaultyDisk::new(1);
        assert_eq!(open_seeded(&disk, 7).lost_write(), None);
        disk::replace_text(&disk, Path::new("log"), LOST_FILE, "unreadable").unwrap();
        assert_eq!(open_seeded(&disk, 7).lost_write(), Some(LostWrite::UNKNOWN));
    }
}
