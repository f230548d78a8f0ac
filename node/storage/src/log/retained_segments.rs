//! Which segments may have kept parts of which entries of a shard, searchable by segment and by entry.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{format::SegmentNumber, positions::RetainedRanges};

#[derive(Debug, Default)]
pub(super) struct RetainedSegments {
    by_segment: BTreeMap<SegmentNumber, RetainedRanges>,
    /// The start, end and segment of the ranges of all segments but `growing`, by the logarithm of their length. The
    /// ranges of one length that contain an entry all start shortly before it.
    by_length: BTreeMap<u32, BTreeSet<(u64, u64, SegmentNumber)>>,
    growing: Option<SegmentNumber>,
}

impl RetainedSegments {
    pub(super) fn all(&self) -> &BTreeMap<SegmentNumber, RetainedRanges> {
        &self.by_segment
    }

    /// Returns the ranges of the newest segment, to be changed.
    pub(super) fn newest(&mut self, segment: SegmentNumber) -> &mut RetainedRanges {
        if let Some(sealed) = self.growing.replace(segment).filter(|before| *before != segment) {
            for range in self.by_segment.get(&sealed).into_iter().flat_map(RetainedRanges::iter) {
                self.by_length.entry(class(&range)).or_default().insert((range.start, range.end, sealed));
            }
        }
        self.by_segment.entry(segment).or_default()
    }

    pub(super) fn retain(&mut self, is_part: impl Fn(SegmentNumber) -> bool) {
        for (segment, ranges) in self.by_segment.extract_if(.., |number, _| !is_part(*number)) {
            for range in ranges.iter() {
                self.by_length.entry(class(&range)).or_default().remove(&(range.start, range.end, segment));
            }
        }
    }

    /// Returns the segments that may have kept parts of these entries.
    pub(super) fn overlapping(&self, entries: &Range<u64>) -> BTreeSet<SegmentNumber> {
        let found = self.near(entries).filter(|(start, end, _)| *start < entries.end && *end > entries.start);
        found.map(|(.., segment)| segment).collect()
    }

    fn near(&self, entries: &Range<u64>) -> impl Iterator<Item = (u64, u64, SegmentNumber)> {
        let sealed = self.by_length.iter().flat_map(|(class, ranges)| {
            let earliest = entries.start.saturating_sub(u64::MAX >> (u64::BITS - 1 - class));
            ranges.range((earliest, 0, SegmentNumber::FIRST)..).take_while(|(start, ..)| *start < entries.end)
        });
        let growing = self.growing.and_then(|segment| self.by_segment.get_key_value(&segment)).into_iter();
        let growing = growing
            .flat_map(|(segment, ranges)| ranges.iter().map(|range| (range.start, range.end, *segment)));
        sealed.copied().chain(growing)
    }
}

fn class(range: &Range<u64>) -> u32 {
    range.end.saturating_sub(range.start).max(1).ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_looks_at_few_of_many_segments() {
        let mut segments = RetainedSegments::default();
        segments.newest(SegmentNumber::FIRST).list.push(0..1 << 40);
        for number in 2..=1_000 {
            segments.newest(SegmentNumber::new(number)).list.push(number * 127..(number + 1) * 127);
        }
        segments.retain(|number| number.get() != 500);
        for index in (254..1_001 * 127).step_by(50) {
            let expected = [1, index / 127].into_iter().filter(|number| *number != 500);
            assert_eq!(segments.overlapping(&(index..index + 1)), expected.map(SegmentNumber::new).collect());
            assert!(segments.near(&(index..index + 1)).count() <= 4);
        }
    }
}
