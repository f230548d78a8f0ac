//! Erased messages: those that compaction has dropped from a block that keeps others.
//!
//! Blocks are ordered by their entries, so none can be written again without some of its messages. Instead, an erased
//! message counts as a hole for every reader. Its bytes leave the disk with the block.

use skein_proto::ids::Offset;

use super::Blocks;
use crate::offsets::{OffsetRange, OffsetSet};

impl Blocks {
    pub(in crate::broker) const fn erased(&self) -> &OffsetSet {
        &self.erased
    }

    /// Returns how many messages from `offset` on are erased. Quick for an offset in the first block.
    pub(in crate::broker) fn erased_count_from(&self, offset: Offset) -> u64 {
        let before = self.erased.overlapping(OffsetRange::between(Offset::ZERO, offset));
        self.erased.len() - before.map(|range| range.count).sum::<u64>()
    }

    /// Erases a range. The caller then drops the blocks that have no message left, and with them the holes in it.
    pub(in crate::broker) fn erase(&mut self, range: OffsetRange) {
        self.erased.insert(range);
        self.has_erased_changed = true;
    }

    /// Adds a range that a checkpoint has.
    pub(in crate::broker) fn restore_erased(&mut self, range: OffsetRange) {
        self.erased.insert(range);
    }

    /// Whether every erased message lies in a block.
    pub(in crate::broker) fn holds_erased(&self) -> bool {
        let all = OffsetRange::between(Offset::ZERO, self.erased.end().unwrap_or(Offset::ZERO));
        all.is_empty() || !self.holes(all).any(|hole| self.erased.intersects(hole))
    }

    /// Whether the erased messages differ from those in the newest checkpoint.
    pub(in crate::broker) const fn has_erased_changed(&self) -> bool {
        self.has_erased_changed
    }

    /// Like [`Blocks::has_erased_changed`], for a checkpoint that saves them.
    pub(in crate::broker) fn take_erased_change(&mut self) -> bool {
        std::mem::take(&mut self.has_erased_changed)
    }

    /// Forgets the erased messages of a range in which only the first and the last offset may still be in a block.
    pub(super) fn forget_erased(&mut self, range: OffsetRange) {
        if range.is_empty() || !self.erased.intersects(range) {
            return;
        }
        let first = self.find(range.first).map_or(range.first, |block| block.end());
        let end = self.find(Offset::new(range.end().get() - 1)).map_or(range.end(), |block| block.first);
        if first < end {
            self.erased.remove(OffsetRange::between(first, end));
            self.has_erased_changed = true;
        }
    }
}
