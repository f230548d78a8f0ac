//! Where the records of one segment lie: consecutive entries, and kept parts of single older ones.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use skein_proto::ids::ShardId;

use super::block_checksums::BlockChecksums;

/// The most index ranges that describe a segment's retained parts. The retained parts of a shard from two segments
/// usually form about this many. The more ranges there are, the less often a segment is searched in vain.
const RETAINED_RANGES_MAX: usize = 8;

/// Where a segment's records lie.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SegmentPositions {
    pub(super) shards: BTreeMap<ShardId, ShardPositions>,
    /// Whether records of the segment may be missing: its index is damaged, and the batches before that could not all
    /// be read.
    pub(super) may_lack: bool,
    pub(super) checksums: BlockChecksums,
}

/// Where one shard's records lie in one segment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ShardPositions {
    pub(super) entries: Positions,
    pub(super) retained: RetainedPositions,
}

/// Where a record starts in its segment, and how long its payload is, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) offset: u32,
    pub(super) payload_bytes: u32,
}

/// Positions of consecutive entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Positions {
    pub(super) first: u64,
    pub(super) list: VecDeque<Position>,
}

impl SegmentPositions {
    /// Returns where the last entry or kept record ends.
    pub(super) fn end_offset(&self) -> u64 {
        let positions = self.shards.values().flat_map(|ShardPositions { entries, retained }| {
            entries.list.iter().copied().chain(retained.iter().map(|(_, position)| position))
        });
        positions.map(|at| u64::from(at.offset) + u64::from(at.payload_bytes)).max().unwrap_or_default()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let bytes = |ShardPositions { entries, retained }: &ShardPositions| {
            entries.list.capacity() * size_of::<Position>()
                + retained.list.capacity() * size_of::<(u64, Position)>()
        };
        self.shards.values().map(bytes).sum::<usize>() + self.checksums.memory_bytes()
    }
}

impl Position {
    /// Where no record is: for one that is missing.
    pub(super) const NONE: Self = Self { offset: 0, payload_bytes: 0 };
}

impl Positions {
    pub(super) fn get(&self, index: u64) -> Option<Position> {
        self.list.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }

    pub(super) fn end(&self) -> u64 {
        self.first.saturating_add(self.list.len() as u64)
    }

    /// Adds the next entry; the first one may have any index.
    pub(super) fn push(&mut self, index: u64, position: Position) {
        if self.list.is_empty() {
            self.first = index;
        }
        assert_eq!(self.end(), index, "the metadata was asked first");
        self.list.push_back(position);
    }

    /// Adds an entry in place of all entries from its index on; in place of all entries if it does not follow them.
    pub(super) fn replace(&mut self, index: u64, position: Position) {
        self.truncate(index);
        if self.end() != index {
            self.clear();
        }
        self.push(index, position);
    }

    pub(super) fn truncate(&mut self, first_removed: u64) {
        let retained = first_removed.saturating_sub(self.first);
        self.list.truncate(usize::try_from(retained).unwrap_or(usize::MAX));
    }

    pub(super) fn clear(&mut self) {
        self.list.clear();
    }

    /// Returns the total size of the payloads.
    pub(super) fn payload_bytes(&self) -> u64 {
        self.list.iter().map(|position| u64::from(position.payload_bytes)).sum()
    }
}

/// Positions of kept records, by the index of their entry. Each entry has one, the last that was written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RetainedPositions {
    list: Vec<(u64, Position)>,
}

impl RetainedPositions {
    pub(super) fn insert(&mut self, index: u64, position: Position) {
        match self.list.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(at) => self.list[at].1 = position,
            // Nearly always at the end, because kept records are written by rising index.
            Err(at) => self.list.insert(at, (index, position)),
        }
    }

    /// Returns the positions from `index` on, by rising index.
    pub(super) fn from(&self, index: u64) -> impl Iterator<Item = (u64, Position)> {
        let at = self.list.partition_point(|(retained, _)| *retained < index);
        self.list[at..].iter().copied()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, Position)> {
        self.list.iter().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }
}

/// The indexes of which a segment may have kept parts: a few ranges that contain all of them, and possibly others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RetainedRanges {
    /// In rising order; the ranges do not touch.
    pub(super) list: Vec<Range<u64>>,
}

impl RetainedRanges {
    pub(super) fn of(positions: &RetainedPositions) -> Self {
        let mut ranges = Self::default();
        positions.iter().for_each(|(index, _)| ranges.insert(index));
        ranges
    }

    #[cfg(test)]
    fn contains(&self, index: u64) -> bool {
        let at = self.list.partition_point(|range| range.end <= index);
        self.list.get(at).is_some_and(|range| range.start <= index)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.list.iter().cloned()
    }

    pub(super) fn insert(&mut self, index: u64) {
        let at = self.list.partition_point(|range| range.end < index);
        match self.list.get_mut(at) {
            Some(range) if range.start <= index && index <= range.end => range.end = range.end.max(index + 1),
            Some(range) if index + 1 == range.start => range.start = index,
            _ => self.list.insert(at, index..index + 1),
        }
        if let Some(next) = self.list.get(at + 1).cloned()
            && next.start <= self.list[at].end
        {
            self.list[at].end = next.end;
            self.list.remove(at + 1);
        }
        if self.list.len() > RETAINED_RANGES_MAX {
            self.join_nearest();
        }
    }

    fn join_nearest(&mut self) {
        let gap = |at: &usize| self.list[at + 1].start - self.list[*at].end;
        if let Some(at) = (0..self.list.len() - 1).min_by_key(gap) {
            self.list[at].end = self.list[at + 1].end;
            self.list.remove(at + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_hold_all_that_was_inserted(indexes in prop::collection::vec(0u64..300, 0..100)) {
            let mut ranges = RetainedRanges::default();
            for index in &indexes {
                ranges.insert(*index);
                prop_assert!(ranges.list.len() <= RETAINED_RANGES_MAX);
                prop_assert!(ranges.list.is_sorted_by(|one, next| one.end < next.start));
            }
            prop_assert!(indexes.iter().all(|index| ranges.contains(*index)));
            let ends = ranges.list.iter().flat_map(|range| [range.start, range.end - 1]);
            prop_assert!(ends.collect::<Vec<_>>().iter().all(|index| indexes.contains(index)));
        }
    }

    #[test]
    fn runs_stay_apart_while_there_is_room() {
        let mut ranges = RetainedRanges::default();
        (10..20).chain(50..60).chain([20]).for_each(|index| ranges.insert(index));
        assert_eq!(ranges.list, [10..21, 50..60]);
    }
}
