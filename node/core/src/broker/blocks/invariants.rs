//! The invariants of a queue's blocks: they are in order, and the sums and bounds of their pages are right.

use super::{BlockPosition, Blocks, PAGE_BLOCKS, Page, Sums, number_of};
use crate::{
    invariants::{Verdict, require},
    offsets::{OffsetRange, OffsetSet},
};

impl Blocks {
    /// Returns about how many items [`Blocks::verify`] looks at.
    pub(in crate::broker) fn item_count(&self) -> usize {
        let blocks: u64 =
            self.pages.iter().filter(|page| self.looks_into(page)).map(|page| page.sums().blocks).sum();
        self.pages.len() + self.erased.range_count() + usize::try_from(blocks).expect("they are in memory")
    }

    /// Also returns the stored messages. A spilled page is taken to have no holes.
    pub(in crate::broker) fn verify(&self) -> Result<OffsetSet, &'static str> {
        let (mut stored, mut sums) = (OffsetSet::new(), Sums::default());
        for page in &self.pages {
            require(!page.is_empty(), "a page is empty")?;
            require(page.number() * PAGE_BLOCKS < self.next, "a page lies after the next block")?;
            let is_listed = !page.is_resident() || self.resident.borrow().intersects(number_of(page));
            require(is_listed, "checkpoints overlook a page that is in memory")?;
            sums += page.sums();
            stored.insert(OffsetRange::between(page.first_place().first, page.last_place().end));
            if self.looks_into(page) {
                verify_page(page, &mut stored)?;
            }
        }
        let are_ordered = self.pages.iter().is_sorted_by(|page, next| {
            page.number() < next.number() && precedes(page.last_place(), next.first_place())
        });
        require(are_ordered, "pages are out of order")?;
        require(sums == self.sums, "the sums of its pages do not add up")?;
        for erased in self.erased.iter() {
            require(stored.first_gap(erased.first) >= erased.end(), "an erased message is in no block")?;
            stored.remove(erased);
        }
        Ok(stored)
    }

    /// Whether a page's blocks are checked. The full pages of a long backlog do not change, and are left out.
    fn looks_into(&self, page: &Page) -> bool {
        !page.is_spilled() && (page.sums().blocks < PAGE_BLOCKS || self.pages.len() <= 2)
    }
}

/// Also removes the page's holes from `stored`.
fn verify_page(page: &Page, stored: &mut OffsetSet) -> Verdict {
    let (mut sums, mut last) = (Sums::default(), None);
    for block in page.blocks() {
        let place = BlockPosition::of(&block);
        require(block.count > 0, "a block is empty")?;
        sums += Sums::of(&block);
        if let Some(before) = last.replace(place) {
            require(precedes(before, place), "blocks are out of order")?;
            stored.remove(OffsetRange::between(before.end, place.first));
        } else {
            require(place == page.first_place(), "a page does not begin with its first block")?;
        }
    }
    require(last == Some(page.last_place()), "a page does not end with its last block")?;
    require(sums == page.sums(), "the sums of a page are wrong")
}

/// Blocks are bisected by offset, by raft index and by time.
fn precedes(one: BlockPosition, next: BlockPosition) -> bool {
    one.end <= next.first && one.index <= next.index && one.published_at_ms <= next.published_at_ms
}
