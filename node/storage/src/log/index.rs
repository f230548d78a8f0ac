//! The index of the records on disk. It follows the records in the order in which they were written, so the writer and
//! recovery arrive at the same index.

pub(super) mod summary;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use skein_proto::ids::ShardId;

use super::{
    EntryId, Staging,
    format::{Kind, Record, SegmentNumber, record_bytes},
    index_block::{IndexBlock, decode_metadata, encode_metadata, take_gaps},
    positions::{Position, RetainedRanges, SegmentPositions, ShardPositions},
    retained_segments::RetainedSegments,
    segment_set::{SegmentSet, decode_numbers},
    shard_metadata::{Gap, ShardMetadata},
};

/// The state of all shards as it is on disk.
#[derive(Debug)]
pub(super) struct Index {
    shards: BTreeMap<ShardId, IndexedShard>,
    segments: SegmentSet,
    active: SegmentNumber,
    /// Whether everything before the active segment is known, so that the metadata at its start must match.
    follows: bool,
    /// Where the records of the active segment lie. Sealed segments contain their own positions.
    positions: SegmentPositions,
}

#[derive(Debug, Default)]
pub(super) struct IndexedShard {
    metadata: ShardMetadata,
    /// Which segment has which entries: by rising index and rising segment, and without gaps where the entries are
    /// live. Entries below the purge point stay here for as long as their segment is part of the log.
    spans: VecDeque<Span>,
    retained: RetainedSegments,
}

/// The entries of one shard in one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) segment: SegmentNumber,
    pub(super) first: u64,
    pub(super) end: u64,
    /// The approximate size of their records.
    pub(super) bytes: u64,
}

/// A record with a valid checksum that contradicts the records before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Inconsistent {
    pub(super) shard: ShardId,
    pub(super) index: u64,
}

impl Index {
    pub(super) fn new(active: SegmentNumber) -> Self {
        Self {
            shards: BTreeMap::new(),
            segments: SegmentSet::default(),
            active,
            follows: true,
            positions: SegmentPositions::default(),
        }
    }

    /// Returns the segment that records are being added to.
    pub(super) fn active(&self) -> SegmentNumber {
        self.active
    }

    /// Returns the segments that are part of the log.
    pub(super) fn segments(&self) -> &SegmentSet {
        &self.segments
    }

    /// Returns where the active segment's records lie.
    pub(super) fn positions(&self) -> &SegmentPositions {
        &self.positions
    }

    /// Adds the checksums of the blocks of a batch at `offset` of the active segment.
    pub(super) fn add_checksums(&mut self, offset: u64, checksums: &[u32]) {
        self.positions.checksums.append(offset, checksums);
    }

    /// Whether the active segment has entries of a shard.
    pub(super) fn has_active_entries(&self, shard: ShardId) -> bool {
        self.positions.shards.get(&shard).is_some_and(|positions| !positions.entries.list.is_empty())
    }

    pub(super) fn all_metadata(&self) -> impl Iterator<Item = (ShardId, &ShardMetadata)> {
        self.shards.iter().map(|(shard, indexed)| (*shard, &indexed.metadata))
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = (ShardId, &IndexedShard)> {
        self.shards.iter().map(|(shard, indexed)| (*shard, indexed))
    }

    pub(super) fn shard(&self, shard: ShardId) -> Option<&IndexedShard> {
        self.shards.get(&shard)
    }

    /// Starts a later segment. Returns where the records of the previous one lie.
    pub(super) fn begin_segment(&mut self, number: SegmentNumber) -> SegmentPositions {
        assert!(number > self.active, "segments follow one another");
        self.follows = number == self.active.next();
        self.active = number;
        self.segments.push(number);
        std::mem::take(&mut self.positions)
    }

    /// Applies a record that lies at `offset` of the active segment.
    pub(super) fn apply(&mut self, record: &Record, offset: u32) -> Result<(), Inconsistent> {
        let Record { kind, shard, index, term, payload } = record;
        let inconsistent = Inconsistent { shard: *shard, index: *index };
        match kind {
            Kind::State => return self.apply_state(*shard, payload).ok_or(inconsistent),
            Kind::Segments => return self.apply_segments(payload).ok_or(inconsistent),
            Kind::Retire => return self.apply_retire(payload).ok_or(inconsistent),
            Kind::Index => return Err(inconsistent),
            Kind::Entry | Kind::Vote | Kind::Committed | Kind::Truncate | Kind::Purge | Kind::Kept => {}
            Kind::Skip if self.has_active_entries(*shard) => return Err(inconsistent),
            Kind::Staged | Kind::Skip => {}
        }
        let active = self.active;
        let indexed = self.shards.entry(*shard).or_default();
        let payload_bytes = u32::try_from(payload.len()).map_err(|_| inconsistent)?;
        let position = Position { offset, payload_bytes };
        match kind {
            Kind::Vote => indexed.metadata.vote = Some(payload.clone()),
            Kind::Committed => indexed.metadata.committed = Some(payload.clone()),
            Kind::Entry => {
                indexed.metadata.push(EntryId { term: *term, index: *index }).map_err(|Gap| inconsistent)?;
                indexed.add_entry(active, *index, record.encoded_bytes() as u64);
                self.positions.shards.entry(*shard).or_default().entries.push(*index, position);
            }
            Kind::Kept => {
                indexed.retained.newest(active).insert(*index);
                self.positions.shards.entry(*shard).or_default().retained.insert(*index, position);
            }
            Kind::Truncate => {
                indexed.metadata.truncate(*index);
                let end = indexed.metadata.live().end;
                indexed.cut_back(end);
                if let Some(positions) = self.positions.shards.get_mut(shard) {
                    positions.entries.truncate(end);
                }
            }
            Kind::Purge => {
                indexed.metadata.purge(EntryId { term: *term, index: *index });
                indexed.cut_void();
                if let Some(positions) = self.positions.shards.get_mut(shard)
                    && positions.entries.end() <= indexed.metadata.void_below
                {
                    positions.entries.clear();
                }
            }
            Kind::Staged => indexed.metadata.staging = Staging { base_index: *term, staged_index: *index },
            Kind::Skip => {
                let gaps = take_gaps(&mut &payload[..]).ok_or(inconsistent)?;
                indexed.metadata.skip(EntryId { term: *term, index: *index }, gaps).ok_or(inconsistent)?;
                indexed.cut_void();
            }
            Kind::State | Kind::Segments | Kind::Retire | Kind::Index => unreachable!("returned above"),
        }
        Ok(())
    }

    /// Applies the metadata of a shard from the start of the active segment. If all earlier segments are there, it must
    /// match the state replayed from them; if some were retired, it is the only record of that state.
    fn apply_state(&mut self, shard: ShardId, payload: &[u8]) -> Option<()> {
        let metadata = decode_metadata(payload)?;
        let follows = self.follows;
        let indexed = self
            .shards
            .entry(shard)
            .or_insert_with(|| IndexedShard { metadata: metadata.clone(), ..IndexedShard::default() });
        if follows && indexed.metadata != metadata {
            return None;
        }
        indexed.cut_back(metadata.live().end);
        indexed.metadata = metadata;
        indexed.cut_void();
        Some(())
    }

    fn apply_segments(&mut self, payload: &[u8]) -> Option<()> {
        let segments =
            SegmentSet::decode(payload).filter(|segments| segments.newest() == Some(self.active))?;
        self.retain_segments(segments);
        Some(())
    }

    fn retain_segments(&mut self, segments: SegmentSet) {
        if segments == self.segments {
            return;
        }
        for indexed in self.shards.values_mut() {
            indexed.retain_segments(|number| segments.contains(number));
        }
        self.segments = segments;
    }

    fn apply_retire(&mut self, payload: &[u8]) -> Option<()> {
        let numbers = decode_numbers(payload).filter(|numbers| !numbers.contains(&self.active))?;
        for number in &numbers {
            self.segments.remove(*number);
        }
        for indexed in self.shards.values_mut() {
            indexed.retain_segments(|number| self.segments.contains(number));
        }
        Some(())
    }

    /// Applies the index of the active segment, which is sealed.
    pub(super) fn apply_sealed(&mut self, block: &IndexBlock) -> Result<(), Inconsistent> {
        let inconsistent = Inconsistent { shard: ShardId::CATALOG, index: 0 };
        if block.segments.newest() != Some(self.active) {
            return Err(inconsistent);
        }
        self.retain_segments(block.segments.clone());
        for block in &block.shards {
            self.apply_sealed_shard(block.shard, &block.metadata, &block.positions)?;
        }
        Ok(())
    }

    fn apply_sealed_shard(
        &mut self,
        shard: ShardId,
        metadata: &ShardMetadata,
        positions: &ShardPositions,
    ) -> Result<(), Inconsistent> {
        let indexed = self.shards.entry(shard).or_default();
        let ShardPositions { entries, retained } = positions;
        indexed.metadata = metadata.clone();
        indexed.cut_void();
        let end = metadata.live().end;
        if entries.list.is_empty() {
            indexed.cut_back(end);
        } else {
            if entries.end() != end {
                return Err(Inconsistent { shard, index: entries.end() });
            }
            indexed.cut_back(entries.first);
            let record_overhead = record_bytes(0) as u64 * entries.list.len() as u64;
            let bytes = entries.payload_bytes() + record_overhead;
            indexed.spans.push_back(Span { segment: self.active, first: entries.first, end, bytes });
        }
        if retained.len() > 0 {
            *indexed.retained.newest(self.active) = RetainedRanges::of(retained);
        }
        Ok(())
    }

    /// Returns the first live entry that is in no segment, if there is one.
    pub(super) fn first_missing(&self) -> Option<(ShardId, u64)> {
        self.shards.iter().find_map(|(shard, indexed)| Some((*shard, indexed.first_missing()?)))
    }

    /// Returns the records that segment `next` starts with. They repeat everything that is known except the entries, so
    /// that no older segment is needed for it.
    pub(super) fn state_records(&self, next: SegmentNumber) -> Vec<Record> {
        let mut segments = self.segments.clone();
        segments.push(next);
        let states =
            self.all_metadata().map(|(shard, metadata)| Record::state(shard, encode_metadata(metadata)));
        [Record::segments(segments.encoded())].into_iter().chain(states).collect()
    }
}

impl IndexedShard {
    pub(super) fn metadata(&self) -> &ShardMetadata {
        &self.metadata
    }

    pub(super) fn spans(&self) -> impl DoubleEndedIterator<Item = &Span> {
        self.spans.iter()
    }

    pub(super) fn retained(&self) -> impl Iterator<Item = (SegmentNumber, &RetainedRanges)> {
        self.retained.all().iter().map(|(number, ranges)| (*number, ranges))
    }

    /// Returns the segments that may have kept parts of this entry, newest first.
    pub(super) fn retained_in(&self, index: u64) -> impl Iterator<Item = SegmentNumber> {
        self.retained.overlapping(&(index..index.saturating_add(1))).into_iter().rev()
    }

    /// Returns the segments that may have anything of these entries.
    pub(super) fn segments_with(&self, entries: &Range<u64>) -> impl Iterator<Item = SegmentNumber> {
        let spans = self.spans.range(self.spans.partition_point(|span| span.end <= entries.start)..);
        let appended = spans.take_while(|span| span.first < entries.end).map(|span| span.segment);
        appended.chain(self.retained.overlapping(entries))
    }

    /// Returns the entries that were appended to a segment.
    pub(super) fn appended_to(&self, segment: SegmentNumber) -> impl Iterator<Item = Range<u64>> {
        let spans = self.spans.range(self.spans.partition_point(|span| span.segment < segment)..);
        spans.take_while(move |span| span.segment == segment).map(|span| span.first..span.end)
    }

    /// Returns the entries of which a segment may have kept parts.
    pub(super) fn retained_by(&self, segment: SegmentNumber) -> impl Iterator<Item = Range<u64>> {
        self.retained.all().get(&segment).into_iter().flat_map(RetainedRanges::iter)
    }

    /// Returns the span that contains the entry, if it is on disk.
    pub(super) fn span(&self, index: u64) -> Option<&Span> {
        let span = self.spans.get(self.spans.partition_point(|span| span.end <= index))?;
        (span.first <= index).then_some(span)
    }

    /// Returns where a read of a span that starts at `index` must end: before the next entry that may be kept. The
    /// span's own may not be the committed one: a snapshot is applied before its purge is written, and a start cannot
    /// see a truncation once the segment that said so is retired.
    pub(super) fn read_ahead_end(&self, span: &Span, index: u64) -> u64 {
        let segments = self.retained.overlapping(&(index + 1..span.end));
        let kept = segments.into_iter().flat_map(|segment| self.retained_by(segment));
        kept.filter(|kept| kept.end > index + 1)
            .map(|kept| kept.start.max(index + 1))
            .fold(span.end, u64::min)
    }

    fn add_entry(&mut self, segment: SegmentNumber, index: u64, bytes: u64) {
        match self.spans.back_mut().filter(|span| span.segment == segment && span.end == index) {
            Some(span) => {
                span.end = index + 1;
                span.bytes += bytes;
            }
            None => self.spans.push_back(Span { segment, first: index, end: index + 1, bytes }),
        }
    }

    /// Forgets the places of entries from `end` on.
    fn cut_back(&mut self, end: u64) {
        while self.spans.pop_back_if(|span| span.first >= end).is_some() {}
        if let Some(span) = self.spans.back_mut().filter(|span| span.end > end) {
            span.bytes = span.bytes_of(end - span.first);
            span.end = end;
        }
    }

    /// Forgets the places of entries that no longer belong to the shard's log.
    fn cut_void(&mut self) {
        let start = self.metadata.void_below;
        while self.spans.pop_front_if(|span| span.end <= start).is_some() {}
        if let Some(span) = self.spans.front_mut().filter(|span| span.first < start) {
            span.bytes = span.bytes_of(span.end - start);
            span.first = start;
        }
        // The entries after a gap start a span of their own.
        for gap in &self.metadata.gaps {
            let mut at = self.spans.partition_point(|span| span.end <= gap.start);
            if let Some(span) = self.spans.get_mut(at).filter(|span| span.first < gap.start) {
                span.bytes = span.bytes_of(gap.start - span.first);
                span.end = gap.start;
                at += 1;
            }
            while self.spans.get(at).is_some_and(|span| span.first < gap.end) {
                self.spans.remove(at);
            }
        }
    }

    fn retain_segments(&mut self, is_part: impl Fn(SegmentNumber) -> bool) {
        self.spans.retain(|span| is_part(span.segment));
        self.retained.retain(is_part);
    }

    fn first_missing(&self) -> Option<u64> {
        let live = self.metadata.live();
        let mut next = live.start;
        for span in self.spans.iter().filter(|span| span.end > live.start) {
            if span.first.max(live.start) != next {
                return Some(next);
            }
            next = span.end;
        }
        (next != live.end).then_some(next)
    }
}

impl Span {
    /// Returns the approximate size of `entry_count` of its entries.
    pub(super) fn bytes_of(&self, entry_count: u64) -> u64 {
        let all = u128::from((self.end - self.first).max(1));
        let part = u128::from(self.bytes) * u128::from(entry_count) / all;
        u64::try_from(part).unwrap_or(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_that_names_later_ones_or_retires_itself_is_refused() {
        let set = |newest: u64| {
            let mut segments = SegmentSet::default();
            (1..=newest).for_each(|number| segments.push(SegmentNumber::new(number)));
            segments
        };
        let mut index = Index::new(SegmentNumber::new(0));
        (1..3).for_each(|number| drop(index.begin_segment(SegmentNumber::new(number))));
        let retire = |number| Record::retire(SegmentNumber::new(number).get().to_le_bytes().to_vec().into());
        for newest in [0, 1, 3, 9] {
            assert!(index.apply(&Record::segments(set(newest).encoded()), 0).is_err(), "{newest} segments");
            assert!(index.apply_sealed(&IndexBlock { segments: set(newest), shards: Vec::new() }).is_err());
        }
        assert!(index.apply(&retire(2), 0).is_err());
        assert_eq!(index.apply(&retire(1), 0), Ok(()));
        index.begin_segment(SegmentNumber::new(3));
        assert_eq!(index.apply(&Record::segments(set(3).encoded()), 0), Ok(()));
    }
}
