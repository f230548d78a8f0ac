//! Inspects a log that no process has open, without changing it: what every segment holds, and what is wrong with it.

use std::{io, ops::Range, path::Path, sync::Arc};

use skein_node_env::disk::Disk;
use skein_proto::ids::ShardId;

use super::{
    OpenError, SegmentId, ShardShare, ShardState,
    files::SegmentFiles,
    format::{BLOCK_BYTES, BatchHeader, Kind, PlacedRecord, SegmentNumber},
    positions::{Position, RetainedRanges, SegmentPositions},
    recovery::examine,
    segment::{BatchRead, Segment},
    segment_scan::{find_batch, io_error, open_segment, read_known_header},
};

/// The contents of a log.
#[derive(Debug)]
pub struct Inspection {
    /// The segments, oldest first.
    pub segments: Vec<SegmentReport>,
    /// How many spare files are kept for new segments.
    pub spare_count: usize,
    /// The shards as a node would find them, or why it would refuse to open the log.
    pub shards: Result<Vec<ShardReport>, OpenError>,
}

/// A shard as a node would find it.
#[derive(Debug)]
pub struct ShardReport {
    /// The shard.
    pub shard: ShardId,
    /// The shard's state, apart from its entries.
    pub state: ShardState,
    /// Damaged entries, as far as they are known without reading sealed segments.
    pub damaged: Vec<u64>,
}

/// The contents of a segment.
#[derive(Debug)]
pub struct SegmentReport {
    /// The segment's number.
    pub id: SegmentId,
    /// The length of its file.
    pub file_bytes: u64,
    /// How many bytes of the file were written.
    pub used_bytes: u64,
    /// The stage it has reached.
    pub stage: Stage,
    /// The number of readable batches.
    pub batch_count: u64,
    /// The number of raft entries.
    pub entry_count: u64,
    /// The number of records with parts of older entries.
    pub kept_count: u64,
    /// The entries of each shard that it has something of.
    pub shards: Vec<ShardShare>,
    /// The faults found in it.
    pub faults: Vec<SegmentFault>,
}

/// The stages of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It was prepared, and nothing was written to it.
    Prepared,
    /// Records are being added to it.
    Open,
    /// It is full, and has an index.
    Sealed,
}

/// A damaged place in a segment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("byte {offset}: {what}")]
pub struct SegmentFault {
    /// The place, in bytes from the start of the file.
    pub offset: u64,
    /// A description of the damage and its consequences.
    pub what: String,
}

/// A record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordReport {
    /// The segment that it lies in.
    pub segment: SegmentId,
    /// The place, in bytes from the start of the file.
    pub offset: u64,
    /// Its kind, as `docs/contribute/log-format.md` names it.
    pub kind: &'static str,
    /// Its shard.
    pub shard: ShardId,
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The length of its payload.
    pub payload_bytes: usize,
    /// Whether its payload is damaged.
    pub is_damaged: bool,
}

/// Reads a whole log, which no process may have open. Every record is given to `on_record`.
///
/// # Errors
/// When a file cannot be read at all.
pub fn inspect(
    disk: Arc<dyn Disk>,
    dir: &Path,
    on_record: &mut dyn FnMut(RecordReport),
) -> Result<Inspection, OpenError> {
    let mut files = SegmentFiles::to_read(disk, dir);
    let numbers = files.scan_dir().map_err(io_error(dir, "list"))?;
    let mut segments = Vec::new();
    let newest = numbers.last().copied();
    for number in numbers {
        let mut report = inspect_segment(&files, number, on_record)?;
        if report.stage == Stage::Prepared && Some(number) != newest {
            let what = "the header cannot be read, and without it nothing in the segment".to_owned();
            report.faults.push(SegmentFault { offset: 0, what });
        }
        segments.push(report);
    }
    let shards = examine(&mut files).map(|examined| {
        let (index, damaged) = examined.map(|examined| examined.into_index()).unwrap_or_default();
        let shard = |(shard, metadata): (ShardId, &super::shard_metadata::ShardMetadata)| {
            let of_shard = damaged.iter().filter(|(of, _)| *of == shard);
            ShardReport {
                shard,
                state: metadata.state(),
                damaged: of_shard.map(|(_, index)| *index).collect(),
            }
        };
        index.iter().flat_map(|index| index.all_metadata()).map(shard).collect()
    });
    Ok(Inspection { segments, spare_count: files.spares.len(), shards })
}

fn inspect_segment(
    files: &SegmentFiles,
    number: SegmentNumber,
    on_record: &mut dyn FnMut(RecordReport),
) -> Result<SegmentReport, OpenError> {
    let path = files.segment_path(number);
    let header = read_known_header(files, &path)?;
    let mut segment = open_segment(files, number, header.map_or(0, |header| header.log_id))?;
    let report = SegmentReport {
        id: SegmentId::of(number),
        file_bytes: segment.bytes,
        used_bytes: 0,
        stage: Stage::Prepared,
        batch_count: 0,
        entry_count: 0,
        kept_count: 0,
        shards: Vec::new(),
        faults: Vec::new(),
    };
    let Some(header) = header.filter(|header| header.segment == number) else {
        return Ok(report);
    };
    segment.bytes = segment.bytes.min(header.segment_bytes);
    let mut walk = Walk { report, positions: SegmentPositions::default(), on_record };
    walk.batches(&segment, header.first_batch).map_err(io_error(&path, "read"))?;
    walk.index(&segment).map_err(io_error(&path, "read"))?;
    Ok(walk.finish())
}

/// A walk through a segment.
struct Walk<'a> {
    report: SegmentReport,
    positions: SegmentPositions,
    on_record: &'a mut dyn FnMut(RecordReport),
}

impl Walk<'_> {
    fn batches(&mut self, segment: &Segment, first_batch: u64) -> io::Result<()> {
        let (mut offset, mut expected) = (BLOCK_BYTES as u64, first_batch);
        while offset < segment.bytes {
            match segment.read_batch(offset)? {
                BatchRead::Sound { header, records, damaged, .. } if header.number == expected => {
                    self.batch(offset, &header, &records, &damaged);
                    offset += header.padded_bytes() as u64;
                    expected += 1;
                }
                // Searching must start after this block: its header may be valid although the rest of the batch is not.
                _ => match find_batch(segment, offset + BLOCK_BYTES as u64, expected)? {
                    None => break,
                    Some((later, number)) => {
                        // The batch with the index is the next one, but lies at the segment's end: the gap is no fault.
                        if number > expected {
                            let skipped = later - offset;
                            let what =
                                format!("batch {expected} cannot be read; {skipped} bytes are skipped");
                            self.fault(offset, what);
                        }
                        (offset, expected) = (later, number);
                    }
                },
            }
        }
        Ok(())
    }

    fn batch(
        &mut self,
        offset: u64,
        header: &BatchHeader,
        records: &[PlacedRecord],
        damaged: &[PlacedRecord],
    ) {
        self.report.stage = self.report.stage.max_of(Stage::Open);
        self.report.batch_count += 1;
        self.report.used_bytes += header.padded_bytes() as u64;
        for placed in records {
            let (at, record) = placed;
            let offset = offset + *at as u64;
            let is_damaged = damaged.contains(placed);
            let place = (u32::try_from(offset), u32::try_from(record.payload_bytes));
            let (Ok(place), Ok(payload_bytes)) = place else { continue };
            let position = Position { offset: place, payload_bytes };
            let shard = self.positions.shards.entry(record.shard).or_default();
            match record.kind {
                Kind::Entry => {
                    self.report.entry_count += 1;
                    shard.entries.replace(record.index, position);
                }
                Kind::Kept => {
                    self.report.kept_count += 1;
                    shard.retained.insert(record.index, position);
                }
                Kind::Index => self.report.stage = Stage::Sealed,
                _ => {}
            }
            (self.on_record)(RecordReport {
                segment: self.report.id,
                offset,
                kind: record.kind.name(),
                shard: record.shard,
                index: record.index,
                term: record.term,
                payload_bytes: record.payload_bytes,
                is_damaged,
            });
            if is_damaged {
                let (shard, index, kind) = (record.shard, record.index, record.kind.name());
                let what = format!("the payload of {kind} {index} of shard {shard} is not what was written");
                self.fault(offset, what);
            }
        }
    }

    /// Compares a sealed segment's index with the records that were found.
    fn index(&mut self, segment: &Segment) -> io::Result<()> {
        let Some(offset) = segment.read_index_offset()? else {
            if self.report.stage == Stage::Sealed {
                let what =
                    "the trailer is damaged; the index is found by reading the whole segment".to_owned();
                self.fault(segment.bytes, what);
            }
            return Ok(());
        };
        self.report.stage = Stage::Sealed;
        let Some((_, block)) = segment.read_index(offset)? else {
            self.fault(offset, "the index is damaged; it is made again from the records".to_owned());
            return Ok(());
        };
        for (shard, indexed) in block.into_positions().shards {
            let found = self.positions.shards.remove(&shard).unwrap_or_default();
            let is_same = |one: &[Position], other: &[Position]| one == other;
            let lists = (indexed.entries.list.clone(), found.entries.list.clone());
            let (indexed_list, found_list) = (Vec::from(lists.0), Vec::from(lists.1));
            // The index leaves out entries that were truncated or voided later in the segment.
            let agrees = indexed_list.is_empty() || is_same(&indexed_list, &found_list);
            if self.report.faults.is_empty() && (!agrees || indexed.retained != found.retained) {
                self.fault(offset, format!("the index does not say where the records of shard {shard} lie"));
            }
            self.positions.shards.insert(shard, indexed);
        }
        Ok(())
    }

    fn fault(&mut self, offset: u64, what: String) {
        self.report.faults.push(SegmentFault { offset, what });
    }

    fn finish(mut self) -> SegmentReport {
        // The segment's header.
        self.report.used_bytes += BLOCK_BYTES as u64;
        for (shard, positions) in self.positions.shards {
            let mut entries: Vec<Range<u64>> = RetainedRanges::of(&positions.retained).iter().collect();
            if !positions.entries.list.is_empty() {
                entries.push(positions.entries.first..positions.entries.end());
            }
            if !entries.is_empty() {
                self.report.shards.push(ShardShare { shard, entries });
            }
        }
        self.report
    }
}

impl Stage {
    fn max_of(self, other: Self) -> Self {
        if self == Self::Sealed { self } else { other }
    }
}
