//! A queue's local limits: which blocks are due to leave the disks, and where those are that have left.

use super::Queue;
use crate::broker::{Block, BlockSlice, ColdExtent, ColdPlace, LiveSize};

#[doc(hidden)]
impl Queue {
    /// Returns the raft index below which its blocks are cold.
    pub fn cold_end(&self) -> u64 {
        self.blocks.cold_end()
    }

    /// Returns the part of [`Queue::kept_bytes`] that only the archive has.
    pub fn cold_bytes(&self) -> u64 {
        self.kept_bytes() - self.blocks.hot_sums().bytes
    }

    /// Returns its extents, oldest first.
    pub fn cold_extents(&self) -> impl Iterator<Item = &ColdExtent> {
        self.blocks.cold_extents().into_iter().flat_map(|extents| extents.starting_at(0))
    }

    /// Returns the chunk of a cold slice, and those after it. Nothing for any other, such as an aborted block.
    pub fn cold_places(&self, slice: &BlockSlice) -> impl Iterator<Item = ColdPlace> {
        let (index, end) = (slice.index, slice.block_first.plus(slice.block_count.into()));
        let is_cold =
            index < self.cold_end() && self.next_kept(slice.block_first).is_some_and(|kept| kept < end);
        self.blocks.cold_extents().filter(|_| is_cold).into_iter().flat_map(move |all| all.places_from(index))
    }

    /// Returns the oldest hot blocks that exceed a local limit, in whole entries, until they take `bytes_max` on disk.
    pub fn due_for_offload(&self, now_ms: u64, bytes_max: u64) -> Vec<Block> {
        let Some((age_max_ms, hot_bytes_max)) = self.settings.local_limits() else { return Vec::new() };
        let unstable =
            self.blocks.first_ending_after(self.stable_offset()).map_or(u64::MAX, |block| block.index);
        let (hot_bytes, mut taken, mut last_index) =
            (self.blocks.hot_sums().bytes, LiveSize::default(), None);
        let due = self.blocks.in_entries(self.cold_end()..unstable).take_while(|block| {
            let is_old = now_ms.saturating_sub(block.published_at_ms) >= age_max_ms;
            let is_due =
                (is_old || hot_bytes - taken.bytes > hot_bytes_max) && taken.disk_bytes() < bytes_max;
            taken = LiveSize { bytes: taken.bytes + u64::from(block.span.length), parts: taken.parts + 1 };
            last_index.replace(block.index) == Some(block.index) || is_due
        });
        due.collect()
    }

    pub(in crate::broker) fn offload(&mut self, extent: &ColdExtent) {
        self.blocks.offload(extent);
    }
}
