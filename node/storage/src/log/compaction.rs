//! The log's side of compaction: surveys segments, rewrites their live parts, and retires segments.

use std::{
    collections::BTreeSet,
    fmt,
    ops::{ControlFlow, Range},
    sync::{Arc, atomic::Ordering, mpsc},
};

use skein_node_env::blocking;
use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::ShardId;

use super::{
    Done, Log, Part, Parts, RetainedEntry,
    error::{LogFailure, Operation, ReadError, RewriteError},
    format::{Kind, Record, SegmentNumber},
    index::IndexedShard,
    positions::{Position, SegmentPositions, ShardPositions},
    reader::RecordLocation,
    segment::{IndexLocation, Segment},
    segment_set::encode_numbers,
};

/// For how many entries the needed parts are asked at a time.
const ASKED_ENTRIES_MAX: u64 = 4096;

/// How much is rewritten at once, in bytes. Small, because other writes to the log have to wait for it.
const REWRITE_BYTES: usize = 256 << 10;

/// Names a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId(pub(super) SegmentNumber);

impl SegmentId {
    pub(super) const fn of(number: SegmentNumber) -> Self {
        Self(number)
    }

    /// Returns the segment's number, as in the file's name.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A segment, and the entries of which it may hold something.
#[derive(Debug)]
pub struct SegmentSurvey {
    /// The segment's number.
    pub id: SegmentId,
    /// The length of its file.
    pub file_bytes: u64,
    /// Whether it is sealed, so that nothing is added to it any more.
    pub is_sealed: bool,
    /// Whether it has entries above the purge point of a shard, so that it cannot be retired.
    pub has_raft_entries: bool,
    /// The entries of each shard.
    pub shards: Vec<ShardShare>,
}

/// The entries of one shard of which a segment may hold something.
#[derive(Debug)]
pub struct ShardShare {
    /// The shard.
    pub shard: ShardId,
    /// The segment holds nothing of any other entries. The ranges may overlap.
    pub entries: Vec<Range<u64>>,
}

/// The result of rewriting a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RewriteStats {
    /// How many bytes of payload were rewritten.
    pub bytes: u64,
}

impl Log {
    /// Returns the size of new segments in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.shared.segment_bytes
    }

    /// Returns all segments, oldest first.
    pub fn survey(&self) -> Vec<SegmentSurvey> {
        self.segment_ids().into_iter().filter_map(|id| self.survey_segment(id)).collect()
    }

    /// Returns the numbers of all segments, oldest first.
    pub fn segment_ids(&self) -> Vec<SegmentId> {
        let segments = self.shared.lock().index.segments().clone();
        segments.iter().map(SegmentId).collect()
    }

    /// Returns one segment, unless it is retired.
    pub fn survey_segment(&self, id: SegmentId) -> Option<SegmentSurvey> {
        let state = self.shared.lock();
        let slot = state.slots.get(&id.0)?;
        let (mut has_raft_entries, mut shards) = (false, Vec::new());
        for (shard, indexed) in state.index.shards() {
            let mut entries: Vec<_> = indexed.appended_to(id.0).collect();
            has_raft_entries |= entries.iter().any(|range| range.end > indexed.metadata().live().start);
            entries.extend(indexed.retained_by(id.0));
            if !entries.is_empty() {
                shards.push(ShardShare { shard, entries });
            }
        }
        let is_sealed = !matches!(slot.index, IndexLocation::Active);
        Some(SegmentSurvey { id, file_bytes: slot.segment.bytes, is_sealed, has_raft_entries, shards })
    }

    /// Returns how much of a sealed segment was filled before the next record did not fit. Blocks.
    #[doc(hidden)]
    pub fn filled_bytes(&self, segment: SegmentId) -> Option<u64> {
        Some(self.positions_of(segment).ok()?.1.end_offset())
    }

    /// Returns the segments that may hold something of these entries of a shard.
    pub fn segments_with(&self, shard: ShardId, entries: &Range<u64>) -> Vec<SegmentId> {
        let state = self.shared.lock();
        let indexed = state.index.shard(shard).into_iter();
        indexed.flat_map(|indexed| indexed.segments_with(entries)).map(SegmentId).collect()
    }

    /// Returns a number that changes whenever a snapshot voids entries of a shard, which surveys then leave out.
    pub fn void_mark(&self, shard: ShardId) -> u64 {
        let state = self.shared.lock();
        let metadata = state.index.shard(shard).map(IndexedShard::metadata);
        metadata.map_or(0, |metadata| metadata.gaps.last().map_or(metadata.void_below, |gap| gap.end))
    }

    /// Returns about how many bytes a shard's entries after `index` take in the log.
    pub fn bytes_after(&self, shard: ShardId, index: u64) -> u64 {
        let state = self.shared.lock();
        let Some(indexed) = state.index.shard(shard) else { return 0 };
        let spans = indexed.spans().rev().take_while(|span| span.end > index.saturating_add(1));
        spans.map(|span| span.bytes_of(span.end - span.first.max(index + 1))).sum()
    }

    /// Returns the oldest of the newest segments that together take at most `bytes`; at least the active segment.
    pub fn oldest_within(&self, bytes: u64) -> SegmentId {
        let state = self.shared.lock();
        let mut left = bytes;
        let newest = state.slots.iter().rev().take_while(|(number, slot)| {
            let fits = left.checked_sub(slot.segment.bytes);
            left = fits.unwrap_or_default();
            fits.is_some() || **number == state.index.active()
        });
        SegmentId(newest.last().map_or(state.index.active(), |(number, _)| *number))
    }

    /// Returns the index of a shard's last entry that lies in an earlier segment than this one.
    pub fn last_index_before(&self, shard: ShardId, segment: SegmentId) -> Option<u64> {
        let state = self.shared.lock();
        let mut spans = state.index.shard(shard)?.spans();
        spans.rfind(|span| span.segment < segment.0).map(|span| span.end - 1)
    }

    /// Returns the segments that may have kept parts of a shard's entries.
    pub fn segments_with_kept(&self, shard: ShardId) -> BTreeSet<SegmentId> {
        let state = self.shared.lock();
        let retained = state.index.shard(shard).into_iter().flat_map(IndexedShard::retained);
        retained.map(|(number, _)| SegmentId(number)).collect()
    }

    /// Returns the entries of which the log has not yet kept exactly these parts. Blocks.
    pub fn not_kept(&self, shard: ShardId, entries: Vec<RetainedEntry>) -> Vec<RetainedEntry> {
        self.shared.not_kept(shard, entries)
    }

    /// Rewrites the parts of a sealed segment that are still needed. `live` is asked for the needed parts of a range of
    /// entries. `pace` is called again and again with the number of bytes read and written since, and may sleep.
    /// Blocks. The rewritten parts are durable when this returns; the segment still exists.
    ///
    /// # Errors
    /// See [`RewriteError`].
    pub fn rewrite(
        &self,
        segment: SegmentId,
        live: &mut dyn FnMut(ShardId, Range<u64>) -> Vec<Part>,
        pace: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) -> Result<RewriteStats, RewriteError> {
        let (segment, positions) = self.positions_of(segment)?;
        let mut rewrite = Rewrite {
            log: self,
            segment,
            pace,
            chunk: Vec::new(),
            chunk_bytes: 0,
            handled_bytes: 0,
            bytes: 0,
        };
        if positions.may_lack {
            rewrite.check_none_missing(live)?;
        }
        for (shard, ShardPositions { entries, retained }) in &positions.shards {
            rewrite.rewrite(*shard, Kind::Kept, &retained.iter().collect::<Vec<_>>(), live)?;
            let range = rewrite.valid_entries(*shard);
            let positions = range.filter_map(|index| Some((index, entries.get(index)?)));
            rewrite.rewrite(*shard, Kind::Entry, &positions.collect::<Vec<_>>(), live)?;
        }
        Ok(RewriteStats { bytes: rewrite.bytes })
    }

    /// Retires segments, except those that are not sealed or have entries above the purge point of a shard. Blocks
    /// until that is durable, and returns the retired ones. Their files are reused.
    ///
    /// # Errors
    /// When the log can no longer be written.
    pub fn retire(&self, segments: &[SegmentId]) -> Result<Vec<SegmentId>, LogFailure> {
        let may_go = |id: &SegmentId| {
            self.survey_segment(*id).is_some_and(|survey| survey.is_sealed && !survey.has_raft_entries)
        };
        // A segment that can be retired stays so: nothing is added to it, and purge points only rise.
        let retired: Vec<_> = segments.iter().copied().filter(may_go).collect();
        if !retired.is_empty() {
            let numbers: Vec<_> = retired.iter().map(|id| id.0).collect();
            self.write_and_wait([Record::retire(encode_numbers(&numbers))])?;
            // The files are released by the next batch, which a quiet log might not write for long.
            self.write_and_wait([Record::retire(encode_numbers(&[]))])?;
        }
        Ok(retired)
    }

    /// Keeps at most `count_max` files of retired segments for reuse from now on, and removes the others.
    pub fn limit_spares(&self, count_max: usize) {
        self.shared.limit_spares(count_max);
    }

    pub(super) fn positions_of(
        &self,
        segment: SegmentId,
    ) -> Result<(Arc<Segment>, Arc<SegmentPositions>), ReadError> {
        let slot = self.shared.lock().slots.get(&segment.0).cloned();
        let slot = slot.ok_or(ReadError::NoSegment { segment })?;
        let positions = match slot.index {
            IndexLocation::Active => return Err(ReadError::NoSegment { segment }),
            IndexLocation::Rebuilt(positions) => positions,
            IndexLocation::OnDisk { offset } => {
                let positions = slot.segment.read_positions(offset);
                let path = slot.segment.path.clone();
                Arc::new(positions.map_err(|source| match self.shared.has(&slot.segment) {
                    true => ReadError::Io { path, source },
                    false => ReadError::NoSegment { segment },
                })?)
            }
        };
        Ok((slot.segment, positions))
    }

    /// Writes records and waits until they are durable.
    fn write_and_wait(&self, records: impl IntoIterator<Item = Record>) -> Result<(), LogFailure> {
        let (done, durable) = mpsc::channel();
        let done: Done = Box::new(move |result| drop(done.send(result)));
        self.enqueue(self.shared.lock(), records, Some(done));
        let gone = || LogFailure::new(&self.shared.dir, Operation::Run, "the log's writer is gone");
        blocking::recv(&durable).unwrap_or_else(|| Err(gone()))
    }
}

/// The rewriting of one segment.
struct Rewrite<'a> {
    log: &'a Log,
    segment: Arc<Segment>,
    pace: &'a mut dyn FnMut(usize) -> ControlFlow<()>,
    chunk: Vec<Record>,
    chunk_bytes: usize,
    /// The bytes read and written since `pace` was called.
    handled_bytes: usize,
    bytes: u64,
}

impl Rewrite<'_> {
    /// Returns the shard's entries whose valid record is in the segment.
    fn valid_entries(&self, shard: ShardId) -> Range<u64> {
        let state = self.log.shared.lock();
        let mut spans = state.index.shard(shard).into_iter().flat_map(IndexedShard::spans);
        let span = spans.rfind(|span| span.segment == self.segment.number);
        span.map_or(0..0, |span| span.first..span.end)
    }

    /// Checks that every live part that the segment may hold is readable, here or elsewhere. Otherwise, missing parts
    /// would be dropped silently.
    fn check_none_missing(
        &self,
        live: &mut dyn FnMut(ShardId, Range<u64>) -> Vec<Part>,
    ) -> Result<(), RewriteError> {
        let id = SegmentId(self.segment.number);
        let survey = self.log.survey_segment(id);
        for ShardShare { shard, entries } in survey.into_iter().flat_map(|survey| survey.shards) {
            for range in entries {
                let firsts = range.clone().step_by(ASKED_ENTRIES_MAX as usize);
                let asked = firsts.map(|first| first..range.end.min(first + ASKED_ENTRIES_MAX));
                for part in asked.flat_map(|entries| live(shard, entries)) {
                    self.log.shared.read_part(shard, part)?;
                }
            }
        }
        Ok(())
    }

    fn rewrite(
        &mut self,
        shard: ShardId,
        kind: Kind,
        records: &[(u64, Position)],
        live: &mut dyn FnMut(ShardId, Range<u64>) -> Vec<Part>,
    ) -> Result<(), RewriteError> {
        let mut rest = records;
        while let Some((first, _)) = rest.first() {
            let asked = *first..first.saturating_add(ASKED_ENTRIES_MAX);
            let (now, later) = rest.split_at(rest.partition_point(|(index, _)| *index < asked.end));
            rest = later;
            let end = now.last().map_or(asked.end, |(index, _)| index + 1);
            let parts = live(shard, asked.start..end);
            for parts in parts.chunk_by(|one, next| one.index == next.index) {
                let at = now.binary_search_by_key(&parts[0].index, |(index, _)| *index);
                if let Ok(at) = at {
                    self.copy(shard, kind, now[at], parts)?;
                }
            }
            self.flush()?;
        }
        Ok(())
    }

    /// Copies these parts of an entry, unless a later segment has them.
    fn copy(
        &mut self,
        shard: ShardId,
        kind: Kind,
        record: (u64, Position),
        parts: &[Part],
    ) -> Result<(), RewriteError> {
        let is_lost = is_planted(Bug::RewriteLoses) && record.0.is_multiple_of(4);
        if is_lost || self.are_retained_later(shard, parts) {
            return Ok(());
        }
        // Whole records are read, and checked, however few of their parts are needed.
        self.handled_bytes += record.1.payload_bytes as usize;
        if self.handled_bytes >= REWRITE_BYTES {
            self.pace()?;
        }
        let found = RecordLocation { segment: self.segment.clone(), kind, records: vec![record] };
        let Ok(entries) = found.read(shard) else {
            let path = self.segment.path.clone();
            let (index, offset) = (record.0, record.1.offset.into());
            return Err(ReadError::Damaged { shard, index, path, offset }.into());
        };
        for entry in entries {
            // The state may name more parts than were kept, until it has caught up with the replica that sent them.
            let slices: Vec<_> = parts
                .iter()
                .filter_map(|part| Some((part.position, entry.parts.get(part.position, part.length)?)))
                .collect();
            let RetainedEntry { index, term, .. } = entry;
            let slices = Parts::new(slices).ok_or(RewriteError::Contradiction { shard, index })?;
            self.chunk_bytes += slices.bytes();
            self.chunk.push(Record::retained(shard, index, term, slices.encode()));
        }
        if self.chunk_bytes >= REWRITE_BYTES { self.flush() } else { Ok(()) }
    }

    /// Whether a later segment has these parts, from a repair or from an earlier attempt that was cut off. Only later
    /// ones count: two segments that are rewritten and retired together would otherwise each rely on the other.
    fn are_retained_later(&self, shard: ShardId, parts: &[Part]) -> bool {
        let is_candidate = {
            let state = self.log.shared.lock();
            let indexed = state.index.shard(shard);
            let mut segments = indexed.into_iter().flat_map(|indexed| indexed.retained_in(parts[0].index));
            segments.any(|number| number > self.segment.number)
        };
        is_candidate && self.log.shared.has_later(shard, parts, self.segment.number)
    }

    fn flush(&mut self) -> Result<(), RewriteError> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        self.log.write_and_wait(std::mem::take(&mut self.chunk))?;
        let chunk_bytes = std::mem::take(&mut self.chunk_bytes);
        self.bytes += chunk_bytes as u64;
        self.log.shared.bytes_rewritten.fetch_add(chunk_bytes as u64, Ordering::Relaxed);
        self.handled_bytes += chunk_bytes;
        self.pace()
    }

    fn pace(&mut self) -> Result<(), RewriteError> {
        match (self.pace)(std::mem::take(&mut self.handled_bytes)) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(RewriteError::Stopped),
        }
    }
}
