//! Which parts of the log's entries are still needed, and how much that is.

use std::ops::Range;

use skein_proto::ids::QueueId;

use super::{
    Block,
    page::{Page, Sums},
};

/// How many pages' heads a tally looks at in one step. The shard is locked meanwhile, for a millisecond or two.
const STEP_PAGES: u32 = 2_048;
/// Looking at the rows of a page counts as this many heads.
const SCAN_PAGES: u32 = 128;

/// The bits after the binary point in a [`Ramp`].
const FRACTION_BITS: u32 = 48;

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

impl LiveSize {
    /// The approximate number of bytes that a part takes in the log besides its own.
    #[doc(hidden)]
    pub const PART_OVERHEAD_BYTES: u64 = 48;

    /// Returns the space that the parts take in the log once they are compacted.
    #[doc(hidden)]
    pub const fn disk_bytes(self) -> u64 {
        self.bytes + self.parts * Self::PART_OVERHEAD_BYTES
    }
}

/// How a tally counts a spilled page that lies on the border of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precision {
    /// The page is read.
    Exact,
    /// Its blocks are taken to be spread evenly over its entries. The total of all entries is still right.
    Estimate,
}

/// Adds up in one walk over the blocks how much is needed of each of many ranges of raft indexes. The ranges' borders
/// cut the indexes into slots; the sum for a range is then the difference of two sums, however many others overlap.
#[derive(Debug)]
pub struct LiveTally {
    /// In rising order. Slot `n` lies before border `n`; one more slot lies after the last border.
    borders: Vec<u64>,
    slots: Vec<Slot>,
    /// The union of the ranges, in rising order.
    asked: Vec<Range<u64>>,
    precision: Precision,
    /// The queue and the page with which the next step begins.
    pub(super) cursor: (QueueId, u64),
    step_pages: u32,
}

#[derive(Debug, Clone, Copy, Default)]
struct Slot {
    live: LiveSize,
    /// The estimates of bytes and of parts that begin or end in the slot.
    ramps: [Ramp; 2],
}

/// An amount that grows linearly with the index, in wrapping fixed-point arithmetic.
#[derive(Debug, Clone, Copy, Default)]
struct Ramp {
    slope: u128,
    offset: u128,
}

impl LiveTally {
    /// Creates a tally for [`Shard::tally_step`](super::Shard::tally_step). The ranges may overlap.
    pub fn new(ranges: &[Range<u64>], precision: Precision) -> Self {
        let mut borders: Vec<_> = ranges.iter().flat_map(|range| [range.start, range.end]).collect();
        borders.sort_unstable();
        borders.dedup();
        let slots = vec![Slot::default(); borders.len() + 1];
        let asked = union(ranges.to_vec());
        Self { borders, slots, asked, precision, cursor: (QueueId::new(0), 0), step_pages: 0 }
    }

    /// Returns how much is needed of each range, in order.
    pub fn answer(self, ranges: &[Range<u64>]) -> Vec<LiveSize> {
        let mut sum = Slot::default();
        let below = self.slots.iter().zip(&self.borders).map(|(slot, &border)| {
            sum.live.add(slot.live);
            sum.ramps.iter_mut().zip(slot.ramps).for_each(|(sum, ramp)| sum.add(ramp));
            let [bytes, parts] = sum.ramps.map(|ramp| ramp.at(border));
            LiveSize { bytes: sum.live.bytes + bytes, parts: sum.live.parts + parts }
        });
        let below: Vec<_> = below.collect();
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

    /// Counts a look at a page. Returns `false` once at the end of each step.
    pub(super) const fn take_turn(&mut self) -> bool {
        self.step_pages = if self.step_pages < STEP_PAGES { self.step_pages + 1 } else { 0 };
        self.step_pages > 0
    }

    /// Returns the lowest index from `from` on that lies in a range.
    pub(super) fn next_asked(&self, from: u64) -> Option<u64> {
        Some(self.asked.get(self.asked.partition_point(|range| range.end <= from))?.start.max(from))
    }

    /// Looks into the page only if a border divides it. Blocks in entries before `cold_end` do not count.
    pub(super) fn add_page(&mut self, page: &Page, cold_end: u64) {
        let (first, last, live) = (page.first_place().index, page.last_place().index, page.sums().live());
        let (first_slot, last_slot) = (self.slot(first), self.slot(last));
        if first_slot == last_slot && first >= cold_end {
            self.slots[first_slot].live.add(live);
        } else if page.is_resident() || self.precision == Precision::Exact || first < cold_end {
            self.step_pages += SCAN_PAGES;
            page.scan().filter(|block| block.index >= cold_end).for_each(|block| self.add(&block));
        } else {
            let (start, end) = (u128::from(first), u128::from(last) + 1);
            for (place, amount) in [live.bytes, live.parts].into_iter().enumerate() {
                let slope = (u128::from(amount) << FRACTION_BITS).div_ceil(end - start);
                self.slots[first_slot].ramps[place].add(Ramp::starting_at(start, slope));
                self.slots[last_slot].ramps[place].add(Ramp::starting_at(end, slope.wrapping_neg()));
            }
        }
    }

    pub(super) fn add(&mut self, block: &Block) {
        let slot = self.slot(block.index);
        self.slots[slot].live.add(Sums::of(block).live());
    }

    fn slot(&self, index: u64) -> usize {
        self.borders.partition_point(|border| *border <= index)
    }
}

/// Sorts ranges, and joins those that touch.
pub(super) fn union(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, joined| {
        let touches = next.start <= joined.end;
        if touches {
            joined.end = joined.end.max(next.end);
        }
        touches
    });
    ranges
}

impl Ramp {
    const fn starting_at(index: u128, slope: u128) -> Self {
        Self { slope, offset: slope.wrapping_mul(index) }
    }

    const fn add(&mut self, other: Self) {
        self.slope = self.slope.wrapping_add(other.slope);
        self.offset = self.offset.wrapping_add(other.offset);
    }

    fn at(self, index: u64) -> u64 {
        let amount = self.slope.wrapping_mul(index.into()).wrapping_sub(self.offset) >> FRACTION_BITS;
        u64::try_from(amount).expect("no more than the sum of all pages")
    }
}

impl LiveSize {
    const fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.parts += other.parts;
    }
}
