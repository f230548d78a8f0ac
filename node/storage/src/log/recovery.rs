//! Recovers a log that was closed, killed or lost power: returns everything that was durable, or an error. The only
//! thing left out is a batch whose write was cut off, and which was never reported as durable.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use bytes::Bytes;
use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::ShardId;

use super::{
    batch::AlignedBuffer,
    error::{Damage, OpenError},
    files::SegmentFiles,
    format::{
        BLOCK_BYTES, Kind, PlacedRecord, RECORD_HEADER_BYTES, Record, RecordHeader, SegmentHeader,
        SegmentNumber,
    },
    index::{Inconsistent, Index, summary},
    segment::{BatchRead, IndexLocation, Segment, Slot},
    segment_scan::{
        NewestSegment, ScannedSegment, check_none_later, damaged, find_batch, has_later, has_whole_before,
        io_error, open_newest, open_segment, open_started,
    },
    writer::write_durably,
};

/// The log found in a directory.
pub(super) struct RecoveredLog {
    pub(super) log_id: u64,
    pub(super) index: Index,
    pub(super) slots: BTreeMap<SegmentNumber, Slot>,
    pub(super) next_batch: u64,
    /// Where the next batch goes in the newest segment; `None` if that segment is sealed, or there is none.
    pub(super) tail: Option<u64>,
    /// Entries with a damaged payload.
    pub(super) damaged: Vec<(ShardId, u64)>,
}

/// How far the intact batches of a segment reach.
struct ScanExtent {
    next_batch: u64,
    /// Where the next batch would go.
    end: u64,
    /// Where the last intact batch starts.
    last_offset: u64,
    /// Where the index lies, if the last batch is one.
    index_offset: Option<u64>,
}

/// A log without unrepairable damage, as it was found.
pub(super) struct ExaminedLog {
    recovered: RecoveredLog,
    /// Where the newest batch starts in the newest segment.
    newest_batch: u64,
    /// The segment that was prepared but not started, if there is one.
    prepared: Option<Segment>,
}

impl ExaminedLog {
    pub(super) fn into_recovered(self) -> RecoveredLog {
        self.recovered
    }

    /// Returns the index, and the damaged entries.
    pub(super) fn into_index(self) -> (Option<Index>, Vec<(ShardId, u64)>) {
        (Some(self.recovered.index), self.recovered.damaged)
    }
}

/// Reads the log and prepares it for new writes; `None` if there is none yet. Refusing a damaged log changes nothing.
pub(super) fn recover(files: &mut SegmentFiles) -> Result<Option<RecoveredLog>, OpenError> {
    let examined = match summary::load(files).map(|summary| examine_after(files, Some(summary))) {
        None => examine(files)?,
        Some(Ok(Some(examined))) => Some(examined),
        Some(_) => {
            let examined = examine(files)?;
            // It might seem to fit once the log has grown.
            summary::remove(files).map_err(io_error(&files.dir, "clear"))?;
            examined
        }
    };
    let Some(ExaminedLog { mut recovered, newest_batch, prepared }) = examined else {
        if let Some(number) = files.scan_dir().map_err(io_error(&files.dir, "list"))?.first() {
            files.disk.remove(&files.segment_path(*number)).map_err(io_error(&files.dir, "clear"))?;
        }
        return Ok(None);
    };
    if let Some(segment) = prepared {
        // It is recreated instead of reused, because half of a first batch may be in it.
        files.disk.remove(&segment.path).map_err(io_error(&segment.path, "remove"))?;
    }
    let (_, newest) = recovered.slots.last_key_value().expect("one segment was found");
    make_durable(files, &newest.segment, newest_batch, recovered.tail.unwrap_or(newest.segment.bytes))?;
    // The log records that these segments are retired, but their files were not put aside yet.
    let segments = recovered.index.segments();
    for (number, _) in recovered.slots.extract_if(.., |number, _| !segments.contains(*number)) {
        files.retire(number)?;
    }
    Ok(Some(recovered))
}

/// Reads the log without changing it. `None` if there is none, or one whose only segment was never started.
pub(super) fn examine(files: &mut SegmentFiles) -> Result<Option<ExaminedLog>, OpenError> {
    examine_after(files, None)
}

/// Like [`examine`], but of the segments that a summary covers, only checks that they exist. Finds no log, or damage,
/// if the summary does not fit.
fn examine_after(
    files: &mut SegmentFiles,
    mut summary: Option<RecoveredLog>,
) -> Result<Option<ExaminedLog>, OpenError> {
    let mut numbers = files.scan_dir().map_err(io_error(&files.dir, "list"))?;
    if let Some(RecoveredLog { index, slots, .. }) = &mut summary {
        let covered: Vec<_> = numbers.extract_if(.., |number| *number <= index.active()).collect();
        slots.retain(|number, _| covered.binary_search(number).is_ok());
        if slots.len() != covered.len() {
            return Ok(None);
        }
    }
    let Some((&newest, older)) = numbers.split_last() else {
        return Ok(None);
    };
    let mut found = Vec::new();
    for number in older {
        found.push(open_started(files, *number, found.first())?);
    }
    let prepared = match open_newest(files, newest, found.first())? {
        NewestSegment::Started(started) => {
            found.push(started);
            None
        }
        NewestSegment::NotStarted(prepared) => Some(prepared),
    };
    let Some(log_id) = found.first().map(|first| first.header.log_id) else {
        if newest != SegmentNumber::FIRST {
            let damage = Damage::MissingSegment { number: newest.get() - 1 };
            return Err(damaged(&files.segment_path(newest), 0, damage));
        }
        return Ok(None);
    };
    let recovery = match summary {
        None => Recovery::new(log_id, found[0].header.first_batch),
        Some(recovered) if recovered.log_id == log_id => Recovery { recovered, newest_batch: 0 },
        Some(_) => return Ok(None),
    };
    let Recovery { recovered, newest_batch } = recovery.run(found)?;
    check_none_missing(files, &recovered, prepared)?;
    if let Some((shard, index)) = recovered.index.first_missing() {
        let path = files.segment_path(recovered.index.active());
        return Err(OpenError::Damaged {
            path,
            offset: 0,
            shard: Some(shard),
            damage: Damage::MissingEntry { shard, index },
        });
    }
    let prepared = prepared.map(|number| open_segment(files, number, log_id)).transpose()?;
    if let Some(segment) = &prepared {
        check_none_later(segment, 0, recovered.next_batch)?;
    }
    Ok(Some(ExaminedLog { recovered, newest_batch, prepared }))
}

/// Checks that every segment that was not retired is there, and that a prepared segment follows the newest of them.
fn check_none_missing(
    files: &SegmentFiles,
    recovered: &RecoveredLog,
    prepared: Option<SegmentNumber>,
) -> Result<(), OpenError> {
    let newest = recovered.index.active();
    let missing = recovered.index.segments().iter().find(|number| !recovered.slots.contains_key(number));
    let missing = missing.or(prepared.filter(|prepared| *prepared != newest.next()).map(|_| newest.next()));
    match missing {
        None => Ok(()),
        Some(number) => {
            Err(damaged(&files.segment_path(number), 0, Damage::MissingSegment { number: number.get() }))
        }
    }
}

/// Applies the segments in order.
struct Recovery {
    recovered: RecoveredLog,
    /// Where the newest batch starts in the newest segment.
    newest_batch: u64,
}

impl Recovery {
    fn new(log_id: u64, first_batch: u64) -> Self {
        let index = Index::new(SegmentNumber::new(0));
        let recovered = RecoveredLog {
            log_id,
            index,
            slots: BTreeMap::new(),
            next_batch: first_batch,
            tail: None,
            damaged: Vec::new(),
        };
        Self { recovered, newest_batch: 0 }
    }

    fn run(mut self, found: Vec<ScannedSegment>) -> Result<Self, OpenError> {
        let newest = found.last().map(|found| found.segment.number);
        let mut headers = found.iter().skip(1).map(|found| found.header).collect::<Vec<_>>().into_iter();
        for found in found {
            let is_newest = Some(found.segment.number) == newest;
            self.take_segment(found, headers.next(), is_newest)?;
        }
        Ok(self)
    }

    /// Applies one segment. `next` is the header of the next segment that exists.
    fn take_segment(
        &mut self,
        found: ScannedSegment,
        next: Option<SegmentHeader>,
        is_newest: bool,
    ) -> Result<(), OpenError> {
        let ScannedSegment { segment, header } = found;
        let follows = segment.number == self.recovered.index.active().next();
        let is_expected = match follows {
            true => header.first_batch == self.recovered.next_batch,
            // The segments between were retired, or will be found missing.
            false => header.first_batch >= self.recovered.next_batch,
        };
        if !is_expected {
            let damage = Damage::Batch { number: self.recovered.next_batch };
            return Err(damaged(&segment.path, 0, damage));
        }
        self.recovered.next_batch = header.first_batch;
        self.recovered.index.begin_segment(segment.number);
        let place = match self.take_index(&segment, is_newest)? {
            Some(place) => place,
            None => self.take_batches(&segment, next, is_newest)?,
        };
        self.recovered.tail = match place {
            SealState::Sealed(_) => None,
            SealState::Open { tail } => Some(tail),
        };
        let index = match place {
            SealState::Sealed(index) => index,
            SealState::Open { .. } => IndexLocation::Active,
        };
        self.recovered.slots.insert(segment.number, Slot { segment: Arc::new(segment), index });
        Ok(())
    }

    /// Applies a sealed segment's index without reading its records; `None` if it is not sealed or its index is
    /// damaged.
    fn take_index(&mut self, segment: &Segment, is_newest: bool) -> Result<Option<SealState>, OpenError> {
        let read = || match segment.read_index_offset()? {
            Some(offset) => Ok(segment.read_index(offset)?.map(|(number, block)| (offset, number, block))),
            None => Ok(None),
        };
        let Some((offset, number, block)) = read().map_err(io_error(&segment.path, "read"))? else {
            return Ok(None);
        };
        if number <= self.recovered.next_batch || (is_newest && has_whole_before(segment, offset, number)?) {
            return Ok(None);
        }
        let applied = self.recovered.index.apply_sealed(&block);
        applied.map_err(|problem| inconsistent(&segment.path, offset, problem))?;
        self.recovered.next_batch = number + 1;
        self.newest_batch = offset;
        Ok(Some(SealState::Sealed(IndexLocation::OnDisk { offset })))
    }

    /// Reads all batches of a segment that is not sealed, or whose index cannot be read.
    fn take_batches(
        &mut self,
        segment: &Segment,
        next: Option<SegmentHeader>,
        is_newest: bool,
    ) -> Result<SealState, OpenError> {
        let scanned = self.scan(segment, is_newest)?;
        self.recovered.next_batch = scanned.next_batch;
        self.newest_batch = scanned.last_offset;
        if let Some(offset) = scanned.index_offset {
            return Ok(SealState::Sealed(IndexLocation::OnDisk { offset }));
        }
        if is_newest {
            if !is_planted(Bug::DamageEndsLog) {
                check_none_later(segment, scanned.end, scanned.next_batch)?;
            }
            tracing::info!(segment = %segment.path.display(), tail = scanned.end, "the log continues here");
            return Ok(SealState::Open { tail: scanned.end });
        }
        let later = || find_batch(segment, scanned.end, scanned.next_batch + 1);
        let is_whole = match next.filter(|next| next.segment == segment.number.next()) {
            Some(next) => {
                next.first_batch == scanned.next_batch + 1
                    && later().map_err(io_error(&segment.path, "read"))?.is_none()
            }
            // The segments between were retired, or will be found missing. Nothing else says which batch was the last.
            None => !has_later(segment, scanned.end, scanned.next_batch)?,
        };
        if !is_whole {
            let damage = Damage::Batch { number: scanned.next_batch };
            return Err(damaged(&segment.path, scanned.end, damage));
        }
        // Only the index is missing, and all records that it was made from are there.
        tracing::warn!(segment = %segment.path.display(), "an index is damaged; it was rebuilt");
        self.recovered.next_batch += 1;
        let positions = Arc::new(self.recovered.index.positions().clone());
        Ok(SealState::Sealed(IndexLocation::Rebuilt(positions)))
    }

    fn scan(&mut self, segment: &Segment, is_newest: bool) -> Result<ScanExtent, OpenError> {
        let start = BLOCK_BYTES as u64;
        let mut scanned = ScanExtent {
            next_batch: self.recovered.next_batch,
            end: start,
            last_offset: start,
            index_offset: None,
        };
        while scanned.index_offset.is_none() {
            let batch = segment.read_batch(scanned.end).map_err(io_error(&segment.path, "read"))?;
            let (header, bytes, records, damaged_records) = match batch {
                BatchRead::Sound { header, bytes, records, damaged }
                    if header.number == scanned.next_batch =>
                {
                    (header, bytes, records, damaged)
                }
                BatchRead::UnknownKind { number, kind } if number == scanned.next_batch => {
                    return Err(damaged(&segment.path, scanned.end, Damage::UnknownKind { kind }));
                }
                BatchRead::Sound { .. } | BatchRead::UnknownKind { .. } | BatchRead::Corruption => break,
            };
            let end = scanned.end + header.padded_bytes() as u64;
            if !damaged_records.is_empty() {
                // If nothing follows the batch, it was being written when the process or the machine stopped.
                let was_durable = !is_newest || has_later(segment, end, header.number)?;
                let was_durable = was_durable && !is_planted(Bug::DamageEndsLog);
                if !was_durable || !self.take_damage(segment, scanned.end, &damaged_records) {
                    break;
                }
            }
            if records.iter().any(|(_, record)| record.kind == Kind::Index) {
                scanned.index_offset = Some(scanned.end);
            } else {
                self.apply(segment, scanned.end, &bytes, &records)?;
            }
            scanned.last_offset = scanned.end;
            scanned.end = end;
            scanned.next_batch += 1;
        }
        Ok(scanned)
    }

    /// Notes which entries are damaged. Returns `false` if a record is damaged that no other replica can replace.
    fn take_damage(&mut self, segment: &Segment, batch_offset: u64, records: &[PlacedRecord]) -> bool {
        let is_repairable = |(_, record): &PlacedRecord| matches!(record.kind, Kind::Entry | Kind::Kept);
        if !records.iter().all(is_repairable) {
            return false;
        }
        for (at, record) in records {
            let RecordHeader { shard, index, .. } = *record;
            let offset = batch_offset + *at as u64;
            tracing::error!(segment = %segment.path.display(), offset, %shard, index, "an entry is damaged");
            self.recovered.damaged.push((shard, index));
        }
        true
    }

    fn apply(
        &mut self,
        segment: &Segment,
        batch_offset: u64,
        bytes: &Bytes,
        records: &[PlacedRecord],
    ) -> Result<(), OpenError> {
        for (at, header) in records {
            let offset = batch_offset + *at as u64;
            let record = read_record(header, bytes, *at);
            // Logs do not write segments above 2 GiB, so offsets in a segment fit 32 bits.
            let applied = self.recovered.index.apply(&record, u32::try_from(offset).unwrap_or(u32::MAX));
            applied.map_err(|problem| inconsistent(&segment.path, offset, problem))?;
        }
        Ok(())
    }
}

/// Whether a segment is sealed, or still open for writes.
enum SealState {
    Sealed(IndexLocation),
    Open { tail: u64 },
}

pub(super) fn read_record(header: &RecordHeader, bytes: &Bytes, at: usize) -> Record {
    let start = at + RECORD_HEADER_BYTES;
    let payload = bytes.slice(start..start + header.payload_bytes);
    let payload = match header.kind {
        // These payloads stay in memory and must not keep the buffer of the whole batch alive.
        Kind::Vote | Kind::Committed => Bytes::copy_from_slice(&payload),
        Kind::Entry | Kind::Truncate | Kind::Purge | Kind::Kept | Kind::Staged | Kind::Skip => payload,
        Kind::Index | Kind::State | Kind::Retire | Kind::Segments => payload,
    };
    let RecordHeader { kind, shard, index, term, .. } = *header;
    Record { kind, shard, index, term, payload }
}

/// Writes the newest batch again, unchanged. If a process was killed or its fsync failed, the batch may be in the page
/// cache only, where it reads like any other; but everything that is reported as part of the log must be durable.
fn make_durable(files: &SegmentFiles, segment: &Segment, batch: u64, end: u64) -> Result<(), OpenError> {
    // The segment's header is written together with its first batch.
    let start = if batch == BLOCK_BYTES as u64 { 0 } else { batch };
    let file = files.open_to_write(&segment.path).map_err(io_error(&segment.path, "open"))?;
    let mut buffer = AlignedBuffer::default();
    let bytes = buffer.take(usize::try_from(end - start).expect("a batch fits in memory: it was read"));
    segment.read_all(bytes, start).map_err(io_error(&segment.path, "read"))?;
    write_durably(&*file, &segment.path, bytes, start)?;
    files.disk.sync_dir(&files.dir).map_err(io_error(&files.dir, "sync"))
}

fn inconsistent(path: &Path, offset: u64, problem: Inconsistent) -> OpenError {
    let Inconsistent { shard, index } = problem;
    OpenError::Damaged {
        path: path.to_owned(),
        offset,
        shard: Some(shard),
        damage: Damage::Inconsistent { shard, index },
    }
}
