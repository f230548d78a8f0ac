//! Cold blocks: they keep their rows, but the log no longer needs their bytes.

use std::collections::BTreeSet;

use super::Blocks;
use crate::{
    broker::{
        ColdExtent, ColdExtents,
        page::{Page, Sums},
    },
    invariants::Verdict,
};

/// The cold part of a queue.
#[derive(Debug, Default)]
pub(super) struct ColdBlocks {
    extents: ColdExtents,
    /// Derived from the pages.
    sums: Sums,
    /// The ends of the extents that have come or gone since the last checkpoint.
    changed: BTreeSet<u64>,
}

impl Blocks {
    pub(in crate::broker) fn cold_extents(&self) -> Option<&ColdExtents> {
        Some(&self.cold.as_ref()?.extents)
    }

    pub(in crate::broker) fn cold_end(&self) -> u64 {
        self.cold_extents().map_or(0, ColdExtents::end_index)
    }

    pub(in crate::broker) fn hot_sums(&self) -> Sums {
        let mut sums = self.sums;
        sums -= self.cold.as_ref().map(|cold| cold.sums).unwrap_or_default();
        sums
    }

    /// Raises the boundary, if the extent has the oldest hot block. Otherwise it would skip some, or add none.
    pub(in crate::broker) fn offload(&mut self, extent: &ColdExtent) {
        let entries = extent.first_index..extent.end_index();
        let Some(first) = self.next_index(self.cold_end()).filter(|first| entries.contains(first)) else {
            return;
        };
        let mut sums = Sums::default();
        self.in_entries(first..entries.end).for_each(|block| sums += Sums::of(&block));
        let cold = self.cold.get_or_insert_default();
        if cold.extents.push(extent.clone()).is_ok() {
            cold.sums += sums;
            cold.changed.insert(entries.end);
            self.note_freed(first, entries.end - 1);
        }
    }

    /// Adds an extent that a checkpoint has. [`Blocks::count_cold`] must follow the last.
    pub(in crate::broker) fn restore_extent(&mut self, extent: ColdExtent) -> Verdict {
        self.cold.get_or_insert_default().extents.push(extent)
    }

    pub(in crate::broker) fn count_cold(&mut self) {
        let Some(cold) = &mut self.cold else { return };
        for page in &self.pages {
            cold.sums += sums_before(page, cold.extents.end_index());
        }
    }

    /// Takes the extents that have changed since the last call, by their ends; `None` for those that are gone.
    pub(in crate::broker) fn take_changed_extents(&mut self) -> Vec<(u64, Option<ColdExtent>)> {
        let Some(cold) = &mut self.cold else { return Vec::new() };
        let changed = std::mem::take(&mut cold.changed).into_iter();
        let find =
            |end: u64| cold.extents.starting_at(end - 1).next().filter(|it| it.end_index() == end).cloned();
        changed.map(|end| (end, find(end))).collect()
    }

    /// Returns the ends of all extents that a checkpoint may have.
    pub(in crate::broker) fn saved_extents(&self) -> impl Iterator<Item = u64> {
        self.cold.iter().flat_map(|cold| {
            cold.extents.starting_at(0).map(ColdExtent::end_index).chain(cold.changed.iter().copied())
        })
    }

    /// Forgets the extents before the first block.
    pub(super) fn drop_passed_extents(&mut self) {
        let Some(cold) = self.cold.as_deref_mut() else { return };
        let first = self.pages.front().map_or(u64::MAX, |page| page.first_place().index);
        cold.changed.extend(cold.extents.drain_before(first).map(|extent| extent.end_index()));
    }
}

impl ColdBlocks {
    /// Lets a page lose blocks.
    pub(super) fn change_page(&mut self, page: &mut Page, change: impl FnOnce(&mut Page)) {
        self.sums -= sums_before(page, self.extents.end_index());
        change(page);
        self.sums += sums_before(page, self.extents.end_index());
    }
}

/// Looks into the page only if the index divides it.
fn sums_before(page: &Page, index: u64) -> Sums {
    if page.is_empty() || page.last_place().index < index {
        return page.sums();
    }
    let mut sums = Sums::default();
    if page.first_place().index < index {
        page.scan().take_while(|block| block.index < index).for_each(|block| sums += Sums::of(&block));
    }
    sums
}
