//! Helpers for the invariants that debug builds check after an entry, a poll, or the loading of a checkpoint.
//!
//! Each type's `invariants` module has a `verify` method, which has no side effects and names what is broken.

use crate::offsets::OffsetRange;

/// How many items (blocks, ranges, leases, consumers) are checked per step on average: a few microseconds.
const ITEMS_PER_STEP: usize = 64;

/// Larger states are not checked, since the shard is locked meanwhile.
const ITEMS_MAX: usize = 250_000;

pub(crate) type Verdict = Result<(), &'static str>;

/// Spaces checks in proportion to the size of the state, so that their cost per step is constant.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    steps_left: usize,
}

impl Pacer {
    /// Counts a step, and returns whether a check is due. It never is in a release build.
    pub(crate) const fn step(&mut self) -> bool {
        cfg!(debug_assertions) && {
            self.steps_left = self.steps_left.saturating_sub(1);
            self.steps_left == 0
        }
    }

    /// Schedules the next check, and returns whether a state of this size may be checked now.
    pub(crate) const fn admit(&mut self, item_count: usize) -> bool {
        self.steps_left = item_count.div_ceil(ITEMS_PER_STEP);
        item_count <= ITEMS_MAX
    }
}

/// Returns `broken` as an error unless the condition holds.
pub(crate) const fn require(holds: bool, broken: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(broken) }
}

/// Whether the ranges, in any order, are not empty, do not overlap, and lie within `bounds`.
pub(crate) fn are_disjoint_in(bounds: OffsetRange, ranges: impl Iterator<Item = OffsetRange>) -> bool {
    let mut ranges: Vec<_> = ranges.collect();
    ranges.sort_by_key(|range| range.first);
    ranges.is_sorted_by(|one, next| one.end() <= next.first)
        && ranges
            .iter()
            .all(|range| !range.is_empty() && bounds.first <= range.first && range.end() <= bounds.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_states_are_checked_less_often() {
        for (item_count, expected) in [(ITEMS_PER_STEP, 100), (10 * ITEMS_PER_STEP, 10), (ITEMS_MAX + 1, 0)] {
            let mut pacer = Pacer::default();
            let checks = (0..100).filter(|_| pacer.step() && pacer.admit(item_count)).count();
            assert_eq!(checks, if cfg!(debug_assertions) { expected } else { 0 });
        }
    }
}
