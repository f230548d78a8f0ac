//! A set of offsets that stores runs instead of single offsets.

use skein_proto::ids::Offset;

use super::{OffsetRange, OffsetRuns};

/// A set of offsets, stored as disjoint ranges that do not touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OffsetSet(OffsetRuns<()>);

impl OffsetSet {
    /// Creates an empty set.
    pub const fn new() -> Self {
        Self(OffsetRuns::new())
    }

    /// Returns how many offsets are in the set.
    pub const fn len(&self) -> u64 {
        self.0.len()
    }

    /// Whether no offset is in the set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns how many ranges there are. Memory and time are proportional to this number.
    pub fn range_count(&self) -> usize {
        self.0.run_count()
    }

    /// Whether `offset` is in the set.
    pub fn contains(&self, offset: Offset) -> bool {
        self.0.get(offset).is_some()
    }

    /// Whether any offset of `range` is in the set.
    pub fn intersects(&self, range: OffsetRange) -> bool {
        self.overlapping(range).next().is_some()
    }

    /// Returns the lowest offset from `from` on that is not in the set.
    pub fn first_gap(&self, from: Offset) -> Offset {
        self.0.get(from).map_or(from, |(range, ())| range.end())
    }

    /// Returns the offset after the highest one in the set.
    pub fn end(&self) -> Option<Offset> {
        self.0.end()
    }

    /// Returns all ranges, lowest first.
    pub fn iter(&self) -> impl Iterator<Item = OffsetRange> {
        self.0.iter().map(|(range, ())| range)
    }

    /// Returns the parts of `range` that are in the set, lowest first.
    pub fn overlapping(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.0.overlapping(range).map(|(part, ())| part)
    }

    /// Returns the parts of `range` that are not in the set, lowest first.
    pub fn gaps(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.0.gaps(range)
    }

    /// Adds all offsets of `range` to the set.
    pub fn insert(&mut self, range: OffsetRange) {
        self.0.insert(range, ());
    }

    /// Removes all offsets of `range` from the set.
    pub fn remove(&mut self, range: OffsetRange) {
        self.0.remove(range);
    }

    /// Whether the ranges are ordered, apart, and counted correctly.
    pub(crate) fn is_consistent(&self) -> bool {
        self.0.is_consistent()
    }

    /// Removes all offsets from the set.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl FromIterator<OffsetRange> for OffsetSet {
    fn from_iter<I: IntoIterator<Item = OffsetRange>>(ranges: I) -> Self {
        Self(ranges.into_iter().map(|range| (range, ())).collect())
    }
}
