//! Reads entries and parts of them, from the cache or from their segments. One call to the disk reads several records.
//!
//! An entry may lie in several places: where it was appended, and where all or parts of it were kept later. All places
//! agree as far as they go, because only committed entries are kept, so any intact one will do. There is one exception:
//! raft may still have an uncommitted entry at the same index as something kept. Its reads therefore compare terms.

use std::{io, ops::Range, sync::Arc};

use bytes::Bytes;
use skein_proto::ids::ShardId;

use super::{
    Entry, Part, Parts, RetainedEntry,
    error::ReadError,
    format::{Kind, RECORD_HEADER_BYTES, SegmentNumber, decode_record, record_bytes},
    positions::{Position, SegmentPositions},
    segment::{IndexLocation, Segment},
    state::{Shared, State},
};

/// The most that one call to the disk reads, in bytes, unless a single entry is larger. This is the size of a batch:
/// entries that were written together are read together.
const READ_BYTES_MAX: usize = 4 << 20;
/// Up to this many bytes between two wanted records are read along: that takes less time than another call.
const READ_GAP_BYTES_MAX: usize = 64 << 10;

/// The location of a requested record, and of the records near it.
pub(super) struct RecordLocation {
    pub(super) segment: Arc<Segment>,
    pub(super) kind: Kind,
    /// By rising index and offset; the first one is the requested record.
    pub(super) records: Vec<(u64, Position)>,
}

/// A segment in which an entry, or parts of it, may be found.
#[derive(Clone, Copy)]
struct CandidateSegment {
    segment: SegmentNumber,
    kind: Kind,
    limits: Limits,
}

/// The result of a lookup in one place.
enum Lookup {
    Found(RecordLocation),
    /// The segment does not have the entry.
    Nothing,
    /// The segment was retired: its live parts are elsewhere.
    Retired,
}

/// Why a record could not be read.
pub(super) enum Miss {
    Corruption { index: u64, offset: u64 },
    Io(io::Error),
}

/// How much may be read along with the wanted record.
#[derive(Clone, Copy)]
struct Limits {
    end: u64,
    bytes_max: usize,
}

impl Shared {
    /// See [`Log::read`](super::Log::read).
    pub(super) fn read(
        &self,
        shard: ShardId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes: usize = 0;
        let mut next = range.start;
        while next < range.end {
            let some = match self.read_some(shard, next..range.end, bytes_max.saturating_sub(bytes)) {
                Ok(some) => some,
                Err(error) if entries.is_empty() => return Err(error),
                // The entries read so far are valid; the caller gets the error when it asks for the rest.
                Err(_) => break,
            };
            let fits = |entry: &Entry| bytes.saturating_add(entry.payload.len()) <= bytes_max;
            if !entries.is_empty() && !some.first().is_some_and(fits) {
                break;
            }
            next += some.len() as u64;
            bytes = some.iter().fold(bytes, |bytes, entry| bytes.saturating_add(entry.payload.len()));
            entries.extend(some);
        }
        Ok(entries)
    }

    /// Reads at least one entry.
    fn read_some(
        &self,
        shard: ShardId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        let index = range.start;
        // Repeats only if a segment was retired in the meantime, which does not happen for long.
        loop {
            let (limits, term) = {
                let state = self.lock();
                let (end, term) = state.check_live(shard, index)?;
                let cached = state.cache.read(shard, range.clone(), bytes_max);
                if !cached.is_empty() {
                    return Ok(cached);
                }
                // Entries on disk that the cache also has may be about to be replaced.
                let cached_from = state.cache.first_index(shard).unwrap_or(u64::MAX);
                (Limits { end: range.end.min(end).min(cached_from), bytes_max }, term)
            };
            let mut miss = None;
            let entries = self.visit(shard, index, limits, |found| {
                match found.read(shard).map(|records| as_entries(records, &found, term)) {
                    // An empty result means that the record has only parts of the entry, or is of another term.
                    Ok(entries) => return Some(entries).filter(|entries| !entries.is_empty()),
                    Err(problem) => miss = Some((found.segment, problem)),
                }
                None
            })?;
            if let Some(entries) = entries {
                return Ok(entries);
            }
            if let Some(error) = self.explain(shard, index, miss) {
                return Err(error);
            }
        }
    }

    /// See [`Log::read_kept`](super::Log::read_kept).
    pub(super) fn read_kept(
        &self,
        shard: ShardId,
        index: u64,
        bytes_max: usize,
    ) -> Result<Vec<RetainedEntry>, ReadError> {
        loop {
            let limits = Limits { end: u64::MAX, bytes_max };
            if let Some(entry) = self.lock().cached_retained(shard, index) {
                return Ok(vec![entry]);
            }
            let mut miss = None;
            let entries = self.visit(shard, index, limits, |found| {
                if miss.is_some() && self.may_be_replaced(shard, index, &found) {
                    return None;
                }
                found.read(shard).map_err(|problem| miss = Some((found.segment, problem))).ok()
            })?;
            if let Some(entries) = entries {
                return Ok(entries);
            }
            if let Some(error) = self.explain(shard, index, miss) {
                return Err(error);
            }
        }
    }

    /// See [`Log::read_part`](super::Log::read_part).
    pub(super) fn read_part(&self, shard: ShardId, part: Part) -> Result<Bytes, ReadError> {
        let Part { index, position, length } = part;
        loop {
            let cached = self.lock().cached_retained(shard, index);
            if let Some(bytes) = cached.and_then(|entry| entry.parts.get(position, length)) {
                return Ok(bytes);
            }
            let mut miss = None;
            let bytes = self.visit(shard, index, Limits::only(index), |found| {
                if miss.is_some() && self.may_be_replaced(shard, index, &found) {
                    return None;
                }
                match found.read(shard) {
                    Ok(entries) => return entries.first()?.parts.get(position, length),
                    Err(problem) => miss = Some((found.segment, problem)),
                }
                None
            })?;
            if let Some(bytes) = bytes {
                return Ok(bytes);
            }
            if let Some(error) = self.explain(shard, index, miss) {
                return Err(error);
            }
        }
    }

    /// A purged entry is no substitute for a damaged kept record: it may have been truncated, which a start cannot see
    /// once the segment that said so is retired.
    fn may_be_replaced(&self, shard: ShardId, index: u64, found: &RecordLocation) -> bool {
        found.kind == Kind::Entry && self.lock().check_live(shard, index).is_err()
    }

    /// See [`Log::not_kept`](super::Log::not_kept).
    pub(super) fn not_kept(&self, shard: ShardId, mut entries: Vec<RetainedEntry>) -> Vec<RetainedEntry> {
        let end = entries.last().map_or(0, |last| last.index + 1);
        let limits = Limits { end, bytes_max: READ_BYTES_MAX };
        // Entries that were written together are read together.
        let mut read = Vec::new();
        entries.retain(|entry| {
            if !has_all(&read, entry) {
                read = self.read_same(shard, entry, limits).unwrap_or_default();
            }
            !has_all(&read, entry)
        });
        entries
    }

    /// Reads a kept record that has all of `entry`, and some records after it; `None` if there is none.
    fn read_same(&self, shard: ShardId, entry: &RetainedEntry, limits: Limits) -> Option<Vec<RetainedEntry>> {
        let is_candidate = self.lock().index.shard(shard)?.retained_in(entry.index).next().is_some();
        let visit = |found: RecordLocation| {
            let read = if found.kind == Kind::Kept { found.read(shard).ok()? } else { return None };
            has_all(&read, entry).then_some(read)
        };
        // An unreadable record counts as missing.
        if is_candidate { self.visit(shard, entry.index, limits, visit).ok()? } else { None }
    }

    /// Whether all of these parts of an entry are intact in a later segment than this one.
    pub(super) fn has_later(&self, shard: ShardId, parts: &[Part], than: SegmentNumber) -> bool {
        let index = parts.first().map_or(0, |part| part.index);
        self.any_copy(shard, index, |found, entry| {
            let has = |part: &Part| entry.parts.get(part.position, part.length).is_some();
            found.segment.number > than && parts.iter().all(has)
        })
    }

    /// Whether parts of an entry were kept in a later segment than this one. They are all that was needed at that time.
    pub(super) fn is_retained_later(&self, shard: ShardId, index: u64, than: SegmentNumber) -> bool {
        self.any_copy(shard, index, |found, _| found.kind == Kind::Kept && found.segment.number > than)
    }

    fn any_copy(
        &self,
        shard: ShardId,
        index: u64,
        is_match: impl Fn(&RecordLocation, &RetainedEntry) -> bool,
    ) -> bool {
        let wanted = self.visit(shard, index, Limits::only(index), |found| {
            let read = found.read(shard).unwrap_or_default();
            read.first().filter(|entry| is_match(&found, entry)).map(drop)
        });
        wanted.is_ok_and(|wanted| wanted.is_some())
    }

    /// Looks at the places of an entry on disk until `visit` returns something: first at kept records, starting with
    /// the newest, then at the appended entry. Loads one index at a time, since there may be more places than room for
    /// indexes.
    fn visit<T>(
        &self,
        shard: ShardId,
        index: u64,
        limits: Limits,
        mut visit: impl FnMut(RecordLocation) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        // Repeats only if a segment was retired in the meantime, which does not happen for long.
        loop {
            let candidates = self.lock().candidates(shard, index, limits);
            let mut are_all_there = true;
            for candidate in candidates {
                match self.lookup(shard, index, candidate)? {
                    Lookup::Found(found) => {
                        if let Some(wanted) = visit(found) {
                            return Ok(Some(wanted));
                        }
                    }
                    Lookup::Nothing => {}
                    Lookup::Retired => are_all_there = false,
                }
            }
            if are_all_there {
                return Ok(None);
            }
        }
    }

    /// Looks at one place.
    fn lookup(&self, shard: ShardId, index: u64, candidate: CandidateSegment) -> Result<Lookup, ReadError> {
        let found = self.with_positions(candidate.segment, |segment, positions| {
            candidate.lookup(segment, shard, index, positions)
        })?;
        Ok(found.unwrap_or(Lookup::Retired))
    }

    /// Calls `look` with a segment's index, which is read first if necessary. `None` if the segment was retired.
    pub(super) fn with_positions<T>(
        &self,
        number: SegmentNumber,
        look: impl FnOnce(Arc<Segment>, &SegmentPositions) -> T,
    ) -> Result<Option<T>, ReadError> {
        let mut state = self.lock();
        let Some(slot) = state.slots.get(&number) else { return Ok(None) };
        let segment = Arc::clone(&slot.segment);
        let offset = match &slot.index {
            IndexLocation::Active => return Ok(Some(look(segment, state.index.positions()))),
            IndexLocation::Rebuilt(positions) => return Ok(Some(look(segment, positions))),
            IndexLocation::OnDisk { offset } => *offset,
        };
        let recent = state.recent_indexes.get(number);
        drop(state);
        if let Some(positions) = recent {
            return Ok(Some(look(segment, &positions)));
        }
        match segment.read_positions(offset).map(Arc::new) {
            Ok(positions) => {
                self.lock().cache_index(number, Arc::clone(&positions));
                Ok(Some(look(segment, &positions)))
            }
            Err(_) if !self.has(&segment) => Ok(None),
            Err(source) => Err(ReadError::Io { path: segment.path.clone(), source }),
        }
    }

    /// Whether a segment is still part of the log. Otherwise its file may have been reused: data read from it is
    /// invalid.
    pub(super) fn has(&self, segment: &Arc<Segment>) -> bool {
        self.lock().slots.get(&segment.number).is_some_and(|slot| Arc::ptr_eq(&slot.segment, segment))
    }

    /// Returns the error for an entry that could not be read; `None` if its segment was retired in the meantime, so
    /// that the read should be tried again.
    fn explain(&self, shard: ShardId, index: u64, miss: Option<(Arc<Segment>, Miss)>) -> Option<ReadError> {
        let Some((segment, miss)) = miss else {
            let state = self.lock();
            return Some(match state.check_live(shard, index) {
                Err(gone) => gone,
                // The index in memory says that a segment has the entry; the index on disk does not.
                Ok(_) => ReadError::Damaged { shard, index, path: self.dir.clone(), offset: 0 },
            });
        };
        if !self.has(&segment) {
            return None;
        }
        let path = segment.path.clone();
        Some(match miss {
            Miss::Corruption { index, offset } => ReadError::Damaged { shard, index, path, offset },
            Miss::Io(source) => ReadError::Io { path, source },
        })
    }
}

impl State {
    /// Returns the end of the shard's live entries, and the term of this one.
    fn check_live(&self, shard: ShardId, index: u64) -> Result<(u64, u64), ReadError> {
        let not_found = ReadError::NotFound { shard, index };
        let Some(metadata) = self.all_metadata.get(&shard) else {
            return Err(not_found);
        };
        if let Some(purged) = metadata.purged.filter(|purged| purged.index >= index) {
            return Err(ReadError::Purged { shard, index, purged: purged.index });
        }
        let live = metadata.live();
        match metadata.term_at(index).filter(|_| live.contains(&index)) {
            Some(term) => Ok((live.end, term)),
            None => Err(not_found),
        }
    }

    /// Returns the entry if it is in memory.
    pub(super) fn cached_retained(&self, shard: ShardId, index: u64) -> Option<RetainedEntry> {
        let entry = self.cache.read(shard, index..index.saturating_add(1), usize::MAX).pop()?;
        Some(RetainedEntry { index, term: entry.term, parts: Parts::whole(entry.payload) })
    }

    /// Returns the segments in which an entry, or parts of it, may be found.
    fn candidates(&self, shard: ShardId, index: u64, limits: Limits) -> Vec<CandidateSegment> {
        let Some(indexed) = self.index.shard(shard) else { return Vec::new() };
        let retained =
            indexed.retained_in(index).map(|segment| CandidateSegment { segment, kind: Kind::Kept, limits });
        let appended = indexed.span(index).map(|span| CandidateSegment {
            segment: span.segment,
            kind: Kind::Entry,
            limits: Limits { end: limits.end.min(indexed.read_ahead_end(span, index)), ..limits },
        });
        retained.chain(appended).collect()
    }
}

impl CandidateSegment {
    /// Looks the entry up in the segment's index. A record that must be in this segment, or may have been in a part
    /// that can no longer be read, counts as damaged if it is not found.
    fn lookup(
        self,
        segment: Arc<Segment>,
        shard: ShardId,
        index: u64,
        positions: &SegmentPositions,
    ) -> Lookup {
        let Self { kind, limits, .. } = self;
        let mut records = match (positions.shards.get(&shard), kind) {
            (None, _) => Vec::new(),
            (Some(positions), Kind::Kept) => near(positions.retained.from(index), index, limits),
            (Some(positions), _) => {
                let entries =
                    (index..limits.end).map_while(|index| Some((index, positions.entries.get(index)?)));
                near(entries, index, limits)
            }
        };
        if records.is_empty() {
            if kind == Kind::Kept && !positions.may_lack {
                return Lookup::Nothing;
            }
            records.push((index, Position::NONE));
        }
        Lookup::Found(RecordLocation { segment, kind, records })
    }
}

impl Limits {
    /// Limits with which nothing is read along.
    fn only(index: u64) -> Self {
        Self { end: index.saturating_add(1), bytes_max: 0 }
    }
}

/// Chooses the records to read with one call to the disk; none if the first is not the wanted one.
fn near(records: impl Iterator<Item = (u64, Position)>, wanted: u64, limits: Limits) -> Vec<(u64, Position)> {
    let mut chosen: Vec<(u64, Position)> = Vec::new();
    let mut bytes: usize = 0;
    for (index, position) in records.take_while(|(index, _)| *index < limits.end) {
        bytes = bytes.saturating_add(position.payload_bytes as usize);
        match (chosen.first(), chosen.last()) {
            (Some((_, first)), Some((_, last))) => {
                let is_near =
                    last.end() <= position.start() && position.start() - last.end() <= READ_GAP_BYTES_MAX;
                let is_much = || bytes > limits.bytes_max || position.end() - first.start() > READ_BYTES_MAX;
                if !is_near || is_much() {
                    break;
                }
            }
            _ if index != wanted => break,
            _ => {}
        }
        chosen.push((index, position));
    }
    chosen
}

impl RecordLocation {
    /// Reads the first record, and those after it up to the first damaged one.
    pub(super) fn read(&self, shard: ShardId) -> Result<Vec<RetainedEntry>, Miss> {
        let (Some((first, front)), Some((_, back))) = (self.records.first(), self.records.last()) else {
            return Ok(Vec::new());
        };
        let start = front.start();
        if back.end() as u64 > self.segment.bytes {
            return Err(Miss::Corruption { index: *first, offset: start as u64 });
        }
        let mut bytes = vec![0; back.end() - start];
        self.segment.read_readable(&mut bytes, start as u64).map_err(Miss::Io)?;
        let bytes = Bytes::from(bytes);
        let mut entries = Vec::with_capacity(self.records.len());
        for (index, position) in &self.records {
            match self.decode(shard, *index, *position, &bytes, start) {
                Some(entry) => entries.push(entry),
                None if entries.is_empty() => {
                    return Err(Miss::Corruption { index: *index, offset: position.offset.into() });
                }
                None => break,
            }
        }
        Ok(entries)
    }

    /// Decodes the record at `position`; `bytes` were read from `start` on.
    fn decode(
        &self,
        shard: ShardId,
        index: u64,
        position: Position,
        bytes: &Bytes,
        start: usize,
    ) -> Option<RetainedEntry> {
        // An index may have a valid checksum and still give wrong places.
        let at = position.start().checked_sub(start)?;
        let record = decode_record(bytes.get(at..)?, self.segment.seed).ok().filter(|record| {
            (record.kind, record.shard, record.index) == (self.kind, shard, index)
                && record.payload_bytes == position.payload_bytes as usize
        })?;
        let payload = at + RECORD_HEADER_BYTES..at + RECORD_HEADER_BYTES + record.payload_bytes;
        let payload = bytes.slice(payload);
        let parts = match self.kind {
            Kind::Kept => Parts::decode(&payload)?,
            _ => Parts::whole(payload),
        };
        Some(RetainedEntry { index, term: record.term, parts })
    }
}

/// Whether the records read, which are in rising order, have all of an entry.
fn has_all(read: &[RetainedEntry], entry: &RetainedEntry) -> bool {
    let found = read.binary_search_by_key(&entry.index, |read| read.index).map(|at| &read[at]);
    found.is_ok_and(|found| found.term == entry.term && found.parts.have_all(&entry.parts))
}

/// Returns the records that are whole, consecutive entries of raft's log. The first one must be of `term`.
fn as_entries(records: Vec<RetainedEntry>, found: &RecordLocation, term: u64) -> Vec<Entry> {
    let first = found.records.first().map_or(0, |(index, _)| *index);
    // Of kept records only the first one counts, because only its term is known.
    let count_max = if found.kind == Kind::Kept { 1 } else { usize::MAX };
    let entries = records.into_iter().zip(first..).take(count_max).map_while(|(record, index)| {
        let is_next = record.index == index && (index > first || record.term == term);
        let payload = record.parts.as_whole().filter(|_| is_next)?.clone();
        Some(Entry { index, term: record.term, payload })
    });
    entries.collect()
}

impl Position {
    pub(super) fn start(self) -> usize {
        self.offset as usize
    }

    pub(super) fn end(self) -> usize {
        self.start() + record_bytes(self.payload_bytes as usize)
    }
}
