//! Sets of offsets, such as those of the unacked messages of a consumer.

use std::ops::Range;

use rangemap::RangeSet;
use skein_proto::{
    limits,
    schema::node::{DeliveryBatch, OffsetRange},
};

use super::ranges::{end, offsets_of};
use crate::message::BatchReader;

/// The maximum number of ranges in a set. A consumer never has more unsettled messages than this. If there are more
/// ranges, some messages were dropped without being settled, and their leases have run out.
const RANGES_MAX: usize = limits::CREDIT_MESSAGES_MAX as usize;

/// A set of offsets.
#[derive(Debug, Default, Clone)]
pub(super) struct OffsetSet(RangeSet<u64>);

impl OffsetSet {
    pub(super) fn of(ranges: &[OffsetRange]) -> Self {
        Self(ranges.iter().map(offsets).filter(|range| !range.is_empty()).collect())
    }

    pub(super) fn insert(&mut self, range: &OffsetRange) {
        let range = offsets(range);
        if !range.is_empty() {
            self.0.insert(range);
        }
        if self.0.len() > RANGES_MAX
            && let Some(lowest) = self.0.first().cloned()
        {
            self.0.remove(lowest);
        }
    }

    /// Removes the offsets that are in the other set.
    pub(super) fn subtract(&mut self, other: &Self) {
        other.0.iter().for_each(|range| self.0.remove(range.clone()));
    }

    /// Removes the offsets that are not in the other set.
    pub(super) fn retain(&mut self, other: &Self) {
        self.0 = self.0.intersection(&other.0).collect();
    }

    pub(super) fn remove(&mut self, range: &OffsetRange) {
        let range = offsets(range);
        if !range.is_empty() {
            self.0.remove(range);
        }
    }

    /// Removes the offsets before `offset`.
    pub(super) fn remove_before(&mut self, offset: u64) {
        if offset > 0 {
            self.0.remove(0..offset);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether any part of the range is in the set.
    pub(super) fn has_any(&self, range: &OffsetRange) -> bool {
        let range = offsets(range);
        !range.is_empty() && self.0.overlaps(&range)
    }

    /// Whether the whole range is in the set.
    pub(super) fn has_all(&self, range: &OffsetRange) -> bool {
        self.0.gaps(&offsets(range)).next().is_none()
    }

    /// Splits a range into the parts that are in the set and those that are not.
    pub(super) fn split(&self, range: &OffsetRange) -> (Vec<OffsetRange>, Vec<OffsetRange>) {
        let whole = offsets(range);
        if whole.is_empty() {
            return (Vec::new(), Vec::new());
        }
        let within = |part: &Range<u64>| part.start.max(whole.start)..part.end.min(whole.end);
        let present = self.0.overlapping(&whole).map(|part| message(within(part)));
        let missing = self.0.gaps(&whole).map(message);
        (present.collect(), missing.collect())
    }

    /// Returns the parts of a batch that are in the set, each as a batch of its own.
    pub(super) fn parts_of(&self, batch: DeliveryBatch) -> Vec<DeliveryBatch> {
        let whole = offsets_of(&batch);
        if self.has_all(&whole) {
            return vec![batch];
        }
        let mut reader = BatchReader::new(batch.batch.clone());
        let mut next = whole.first;
        let parts = self.split(&whole).0.into_iter().map(|part| {
            reader.split_to(part.first - next);
            next = end(&part);
            let messages = reader.split_to(part.count.into());
            DeliveryBatch { first_offset: part.first, count: part.count, batch: messages, ..batch.clone() }
        });
        parts.collect()
    }

    /// Returns all ranges in the form that is sent to a node. If there are too many, only the newest.
    pub(super) fn ranges(&self) -> Vec<OffsetRange> {
        let mut ranges: Vec<_> =
            self.0.iter().rev().take(limits::RESUME_RANGES_MAX).cloned().map(message).collect();
        ranges.reverse();
        ranges
    }
}

fn offsets(range: &OffsetRange) -> Range<u64> {
    range.first..range.first.saturating_add(u64::from(range.count))
}

/// Converts a range to its wire form. Its length fits, because the credit limits how much a node can deliver.
fn message(range: Range<u64>) -> OffsetRange {
    OffsetRange { first: range.start, count: u32::try_from(range.end - range.start).unwrap_or(u32::MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, count: u32) -> OffsetRange {
        OffsetRange { first, count }
    }

    #[test]
    fn a_range_is_split_into_present_and_missing_parts() {
        let mut present = OffsetSet::of(&[range(5, 5), range(20, 1)]);
        present.insert(&range(10, 2));
        present.remove(&range(6, 1));
        assert_eq!(present.ranges(), [range(5, 1), range(7, 5), range(20, 1)]);
        assert!(present.has_all(&range(8, 4)) && !present.has_all(&range(8, 5)));
        let (retained, missing) = present.split(&range(4, 5));
        assert_eq!((retained, missing), (vec![range(5, 1), range(7, 2)], vec![range(4, 1), range(6, 1)]));
        assert_eq!(present.split(&range(7, 0)), (Vec::new(), Vec::new()));
        present.retain(&OffsetSet::of(&[range(0, 6), range(9, 20)]));
        assert_eq!(present.ranges(), [range(5, 1), range(9, 3), range(20, 1)]);
        present.subtract(&OffsetSet::of(&[range(0, 10), range(11, 3)]));
        assert_eq!(present.ranges(), [range(10, 1), range(20, 1)]);
    }

    #[test]
    fn the_oldest_ranges_are_dropped_at_the_limit() {
        let mut present = OffsetSet::default();
        for message in 0..RANGES_MAX as u64 + 2 {
            present.insert(&range(message * 2, 1));
        }
        assert!(!present.has_all(&range(2, 1)) && present.has_all(&range(4, 1)));
    }
}
