//! A range of consecutive offsets.

use std::{cmp, fmt};

use skein_proto::ids::Offset;

/// `count` consecutive offsets, of which `first` is the lowest.
///
/// Ranges come from clients, so nothing here may overflow: a range that is too long ends at the last possible offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OffsetRange {
    /// The first offset.
    pub first: Offset,
    /// How many offsets there are.
    pub count: u64,
}

impl OffsetRange {
    /// Creates the range of `count` offsets that starts at `first`.
    pub const fn new(first: Offset, count: u64) -> Self {
        Self { first, count }
    }

    /// Creates the range from `first` up to but not including `end`; empty if `end` does not come after `first`.
    pub const fn between(first: Offset, end: Offset) -> Self {
        Self { first, count: end.get().saturating_sub(first.get()) }
    }

    /// Returns the offset after the last one.
    #[must_use]
    pub const fn end(self) -> Offset {
        Offset::new(self.first.get().saturating_add(self.count))
    }

    /// Whether the range has no offsets.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Whether `offset` is in the range.
    #[must_use]
    pub fn contains(self, offset: Offset) -> bool {
        self.first <= offset && offset < self.end()
    }

    /// Returns the offsets that are in both ranges.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self::between(cmp::max(self.first, other.first), cmp::min(self.end(), other.end()))
    }

    /// Returns the part before `offset`, and the part from `offset` on.
    #[must_use]
    pub fn split_at(self, offset: Offset) -> (Self, Self) {
        let middle = offset.clamp(self.first, self.end());
        (Self::between(self.first, middle), Self::between(middle, self.end()))
    }
}

impl fmt::Display for OffsetRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.first, self.end())
    }
}
