//! Which parts of the log's entries are still needed, and how much that is.

use std::ops::Range;

/// A part of an entry that some group may still need: the batch that a block refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LivePart {
    /// The entry's raft index.
    pub index: u64,
    /// Where the part begins, in bytes from the start of the entry's payload.
    pub position: u32,
    /// How many bytes it has.
    pub length: u32,
}

/// How much of some entries is still needed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LiveSize {
    /// The bytes of all parts.
    pub bytes: u64,
    /// How many parts there are.
    pub parts: u64,
}

/// Adds up in one walk over the blocks how much is needed of each of many ranges of raft indexes. The ranges' borders
/// cut the indexes into slots; the sum for a range is then the difference of two sums, however many others overlap.
#[derive(Debug)]
pub(super) struct LiveTally {
    /// In rising order. Slot `n` lies before border `n`; one more slot lies after the last border.
    borders: Vec<u64>,
    slots: Vec<LiveSize>,
}

impl LiveTally {
    pub(super) fn new(ranges: &[Range<u64>]) -> Self {
        let mut borders: Vec<_> = ranges.iter().flat_map(|range| [range.start, range.end]).collect();
        borders.sort_unstable();
        borders.dedup();
        let slots = vec![LiveSize::default(); borders.len() + 1];
        Self { borders, slots }
    }

    /// Whether no border divides the entries from `first` to `last`, so that they can be added as one.
    pub(super) fn is_one_slot(&self, first: u64, last: u64) -> bool {
        self.slot(first) == self.slot(last)
    }

    /// Adds the live data of the entry at `index`, and of other entries in the same slot.
    pub(super) fn add(&mut self, index: u64, live: LiveSize) {
        let slot = self.slot(index);
        self.slots[slot].add(live);
    }

    /// Returns how much is needed of each range, in order.
    pub(super) fn answer(self, ranges: &[Range<u64>]) -> Vec<LiveSize> {
        let mut sum = LiveSize::default();
        let below: Vec<_> = self
            .slots
            .iter()
            .map(|&live| {
                sum.add(live);
                sum
            })
            .collect();
        let below = |border| below[self.borders.partition_point(|other| *other < border)];
        let within = |range: &Range<u64>| {
            if range.is_empty() {
                return LiveSize::default();
            }
            let (all, before) = (below(range.end), below(range.start));
            LiveSize { bytes: all.bytes - before.bytes, parts: all.parts - before.parts }
        };
        ranges.iter().map(within).collect()
    }

    fn slot(&self, index: u64) -> usize {
        self.borders.partition_point(|border| *border <= index)
    }
}

impl LiveSize {
    const fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.parts += other.parts;
    }
}
