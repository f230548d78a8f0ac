//! A queue's messages, as references to the batches in the log that hold them.

mod cold;
mod erased;
mod invariants;

use std::{cell::RefCell, collections::VecDeque, ops::Range, sync::Arc};

use skein_proto::ids::{Offset, QueueId};

use super::{
    BlockSpan, Packed, PageHead, PageRecord, Properties, SavedPages, Spill, SpilledPage,
    live::LiveTally,
    page::{BlockPosition, HEAD_BYTES, Page, Sums},
    rewind::Restamp,
};
use crate::offsets::{OffsetRange, OffsetSet};

/// How many blocks are saved together: 256 of about 20 bytes are a record of some 5 KiB, small enough to write again
/// whenever its end grows and large enough that a million blocks are only 4,000 records.
pub const PAGE_BLOCKS: u64 = 256;

/// Spare page capacity that a queue may keep, besides a share in proportion to its pages: about 2 KiB.
const SPARE_PAGES_MAX: usize = 16;

/// A published batch: consecutive messages of a queue, stored together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Block {
    /// The raft index of the entry that holds it.
    pub index: u64,
    /// The offset of its first message.
    pub first: Offset,
    /// The core's time when it was published.
    pub published_at_ms: u64,
    /// Where it lies in the entry's payload.
    pub span: BlockSpan,
    /// How many messages it has.
    pub count: u32,
    /// How to treat its messages.
    pub properties: Properties,
}

/// Some messages of one stored block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockSlice {
    /// The raft index of the entry that holds the block.
    pub index: u64,
    /// Where the block begins, in bytes from the start of the entry's payload.
    pub position: u32,
    /// How many bytes the block has.
    pub length: u32,
    /// The offset of the block's first message.
    pub block_first: Offset,
    /// How many messages the block has.
    pub block_count: u32,
    /// When the block was published.
    pub published_at_ms: u64,
    /// How many messages of the block come before the requested ones.
    pub skip: u32,
    /// How many messages of the block are requested.
    pub take: u32,
}

impl Block {
    /// Returns the offset after its last message.
    pub const fn end(&self) -> Offset {
        self.first.plus(self.count as u64)
    }
}

/// The kept blocks of a queue, oldest first; blocks between them may be gone. Blocks are numbered 0, 1, 2, ... over the
/// life of the queue, and block `n` belongs on page `n / PAGE_BLOCKS`. Pages bound how much memory growing and freeing
/// moves, and how much a checkpoint rewrites.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// No page is empty.
    pages: VecDeque<Page>,
    /// The number of the next block.
    next: u64,
    sums: Sums,
    /// Pages in the newest checkpoint that have no blocks any more.
    gone_pages: Vec<u64>,
    /// The numbers of the pages whose rows may be in memory. Checkpoints look at no others.
    resident: RefCell<OffsetSet>,
    /// Contains the raft indexes of all blocks that were dropped since compaction last asked.
    freed: Option<Range<u64>>,
    /// The messages that compaction has dropped from blocks that keep others.
    erased: OffsetSet,
    has_erased_changed: bool,
    /// `None` until a block goes cold.
    cold: Option<Box<cold::ColdBlocks>>,
}

impl Blocks {
    /// Creates an empty list whose first block gets the number `next`.
    pub(super) fn starting_at(next: u64) -> Self {
        Self { next, ..Self::default() }
    }

    pub(super) const fn next_number(&self) -> u64 {
        self.next
    }

    pub(super) const fn sums(&self) -> Sums {
        self.sums
    }

    /// Returns the place of the first block.
    pub(super) fn front(&self) -> Option<BlockPosition> {
        Some(self.pages.front()?.first_place())
    }

    /// Returns the place of the last block.
    pub(super) fn back(&self) -> Option<BlockPosition> {
        Some(self.pages.back()?.last_place())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Block> {
        self.pages.iter().flat_map(Page::scan)
    }

    /// Returns the block that holds the message at `offset`.
    pub(super) fn find(&self, offset: Offset) -> Option<Block> {
        self.first_ending_after(offset).filter(|block| block.first <= offset)
    }

    /// Returns the block that holds the first kept message from `offset` on.
    pub(super) fn first_ending_after(&self, offset: Offset) -> Option<Block> {
        self.ending_after(offset).next()
    }

    /// Returns the blocks that hold messages from `offset` on.
    pub(super) fn ending_after(&self, offset: Offset) -> impl Iterator<Item = Block> {
        let page = self.pages.partition_point(|page| page.last_place().end <= offset);
        self.pages.range(page..).flat_map(move |page| self.load(page).blocks_from(offset))
    }

    /// Returns the page that holds the first kept message from `offset` on, unless it is in memory.
    pub(super) fn spilled_at(&self, offset: Offset) -> Option<SpilledPage> {
        let page = self.pages.partition_point(|page| page.last_place().end <= offset);
        self.pages.get(page)?.unread()
    }

    /// Returns the first kept message from `offset` on.
    pub(super) fn next_kept(&self, offset: Offset) -> Option<Offset> {
        let mut stored = self.next_stored(offset)?;
        while self.erased.contains(stored) {
            stored = self.next_stored(self.erased.first_gap(stored))?;
        }
        Some(stored)
    }

    /// Returns the first message in a block from `offset` on, although it may be erased.
    fn next_stored(&self, offset: Offset) -> Option<Offset> {
        let page = self.pages.get(self.pages.partition_point(|page| page.last_place().end <= offset))?;
        if offset < page.first_place().end || page.unbroken().is_some() {
            return Some(page.first_place().first.max(offset));
        }
        Some(self.load(page).blocks_from(offset).next()?.first.max(offset))
    }

    /// Returns the offset after the last kept message before `offset`.
    pub(super) fn end_before(&self, offset: Offset) -> Option<Offset> {
        let page = self.pages.partition_point(|page| page.first_place().first < offset).checked_sub(1)?;
        let page = &self.pages[page];
        if page.last_place().first < offset {
            return Some(page.last_place().end.min(offset));
        }
        let last = self.load(page).blocks().take_while(|block| block.first < offset).last()?;
        Some(last.end().min(offset))
    }

    /// Returns the first message that was published at this time or later.
    pub(super) fn first_published_from(&self, time_ms: u64) -> Option<Offset> {
        let page = self.pages.partition_point(|page| page.last_place().published_at_ms < time_ms);
        let page = self.pages.get(page)?;
        if page.first_place().published_at_ms >= time_ms {
            return Some(page.first_place().first);
        }
        Some(self.load(page).blocks_after(|place| place.published_at_ms < time_ms).next()?.first)
    }

    /// Returns the offset from which the blocks have at most so many bytes. Looks at each page after it.
    pub(super) fn start_of_newest(&self, bytes_max: u64) -> Offset {
        if self.sums.bytes <= bytes_max {
            return Offset::ZERO;
        }
        let mut bytes = 0;
        let page = self.pages.iter().rev().find(|page| {
            bytes += page.sums().bytes;
            bytes > bytes_max
        });
        let last_older = page.into_iter().flat_map(|page| self.load(page).blocks()).find(|block| {
            bytes -= u64::from(block.span.length);
            bytes <= bytes_max
        });
        last_older.map_or(Offset::ZERO, |block| block.end())
    }

    /// Returns the sums of the blocks that hold messages from `offset` on. Counts from the nearer end.
    pub(super) fn sums_from(&self, offset: Offset) -> Sums {
        if self.pages.get(self.pages.len() / 2).is_some_and(|middle| middle.last_place().end <= offset) {
            return self.sums_of_tail(offset);
        }
        let mut sums = self.sums;
        for page in self.pages.iter().take_while(|page| page.first_place().end <= offset) {
            if page.last_place().end <= offset {
                sums -= page.sums();
                continue;
            }
            self.load(page)
                .blocks()
                .take_while(|block| block.end() <= offset)
                .for_each(|block| sums -= Sums::of(&block));
            break;
        }
        sums
    }

    /// Like [`Blocks::sums_from`], for an offset near the end. Looks at each page after it.
    pub(super) fn sums_of_tail(&self, offset: Offset) -> Sums {
        let mut sums = Sums::default();
        for page in self.pages.iter().rev().take_while(|page| page.last_place().end > offset) {
            if page.first_place().end > offset {
                sums += page.sums();
            } else {
                self.load(page)
                    .blocks_after(|place| place.end <= offset)
                    .for_each(|block| sums += Sums::of(&block));
            }
        }
        sums
    }

    /// Returns the bytes of the kept messages in `range`. A block's messages are taken to be of one size.
    pub(super) fn bytes_in(&self, range: OffsetRange) -> u64 {
        let first = self.pages.partition_point(|page| page.last_place().end <= range.first);
        let pages = self.pages.range(first..).take_while(|page| page.first_place().first < range.end());
        let share = |block: Block| {
            let inside = OffsetRange::between(block.first, block.end()).intersect(range);
            u64::from(block.span.length) * inside.count / u64::from(block.count)
        };
        let in_page = |page: &Page| {
            if page.first_place().first >= range.first && page.last_place().end <= range.end() {
                return page.sums().bytes;
            }
            self.load(page)
                .blocks_from(range.first)
                .take_while(|block| block.first < range.end())
                .map(share)
                .sum()
        };
        pages.map(in_page).sum()
    }

    /// Returns the parts of `range` that are in no block, and then those that are erased.
    pub(super) fn gaps(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.holes(range).chain(self.erased.overlapping(range))
    }

    /// Returns the parts of `range` that are in no block.
    fn holes(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let end = OffsetRange::new(range.end(), 0);
        self.covered(range)
            .chain([end])
            .scan(range.first, move |reached, run| {
                let gap = OffsetRange::between(*reached, run.first).intersect(range);
                *reached = run.end().max(*reached);
                Some(gap)
            })
            .filter(|gap| !gap.is_empty())
    }

    pub(super) fn push(&mut self, block: Block) {
        let number = self.next / PAGE_BLOCKS;
        self.next += 1;
        self.sums += Sums::of(&block);
        // The page may be gone, if it has lost all of its blocks.
        if self.pages.back().is_none_or(|page| page.number() != number) {
            self.push_page(Page::new(number));
        }
        self.load(&self.pages[self.pages.len() - 1]);
        let page = self.pages.back_mut().expect("one was put there if there was none");
        page.push(block);
        if self.next.is_multiple_of(PAGE_BLOCKS) {
            page.pack();
        }
    }

    /// Drops the blocks that have only messages below `first_offset`.
    pub(super) fn drop_below(&mut self, first_offset: Offset) {
        while let Some(page) = self.pages.front()
            && page.first_place().end <= first_offset
        {
            let (first, last) = (page.first_place().index, page.last_place().index);
            let is_left = self.change_page(0, |page| page.drop_below(first_offset));
            self.note_freed(first, if is_left { self.pages[0].first_place().index } else { last });
        }
        self.forget_erased(OffsetRange::between(Offset::ZERO, first_offset));
        self.drop_passed_extents();
    }

    /// Drops the blocks that lie entirely in `range`.
    pub(super) fn drop_inside(&mut self, range: OffsetRange) {
        let mut place = self.pages.partition_point(|page| page.last_place().first < range.first);
        while let Some(page) = self.pages.get(place)
            && page.first_place().first < range.end()
        {
            self.note_freed(page.first_place().index, page.last_place().index);
            // If not, the next page has taken its place.
            if self.change_page(place, |page| page.drop_inside(range)) {
                place += 1;
            }
        }
        self.forget_erased(range);
        self.drop_passed_extents();
    }

    /// Replaces publish times in as many pages as are left. Returns whether any has changed.
    pub(super) fn restamp(&mut self, restamp: &Restamp, pages_left: &mut usize) -> bool {
        let Range { start, end } = restamp.times_ms;
        let first = self.pages.partition_point(|page| page.last_place().published_at_ms < start);
        let mut places = first..self.pages.partition_point(|page| page.first_place().published_at_ms < end);
        let before = *pages_left;
        // From the side of the new time, so that the blocks are in order after every page.
        while *pages_left > 0
            && let Some(place) = if restamp.is_backward() { places.next() } else { places.next_back() }
        {
            let page = &mut self.pages[place];
            if page.restamp(restamp) {
                self.resident.get_mut().insert(number_of(page));
                *pages_left -= 1;
            }
        }
        *pages_left < before
    }

    /// Returns the blocks whose entries' indexes are in `entries`.
    pub(super) fn in_entries(&self, entries: Range<u64>) -> impl Iterator<Item = Block> {
        let Range { start, end } = entries;
        let page = self.pages.partition_point(|page| page.last_place().index < start);
        self.pages
            .range(page..)
            .take_while(move |page| page.first_place().index < end)
            .flat_map(move |page| page.scan_after(move |place| place.index < start))
            .take_while(move |block| block.index < end)
    }

    /// Returns the lowest raft index from `from` on that has a block.
    pub(super) fn next_index(&self, from: u64) -> Option<u64> {
        let page = self.pages.get(self.pages.partition_point(|page| page.last_place().index < from))?;
        if page.first_place().index >= from {
            return Some(page.first_place().index);
        }
        Some(page.scan_after(|place| place.index < from).next()?.index)
    }

    /// Adds the pages from the number `from` on that lie in the tally's ranges. If the tally's step ends before they
    /// do, returns the number to go on with.
    pub(super) fn tally_live(&self, from: u64, tally: &mut LiveTally) -> Option<u64> {
        let mut place = self.pages.partition_point(|page| page.number() < from);
        while let Some(page) = self.pages.get(place) {
            if !tally.take_turn() {
                return Some(page.number());
            }
            let asked = tally.next_asked(page.first_place().index.max(self.cold_end()))?;
            if asked <= page.last_place().index {
                tally.add_page(page, self.cold_end());
                place += 1;
            } else {
                place = self.pages.partition_point(|page| page.last_place().index < asked);
            }
        }
        None
    }

    /// Notes that something in the entries from `first` to `last` is no longer needed.
    pub(super) fn note_freed(&mut self, first: u64, last: u64) {
        let freed = self.freed.get_or_insert(first..first);
        *freed = freed.start.min(first)..freed.end.max(last.saturating_add(1));
    }

    pub(super) const fn take_freed(&mut self) -> Option<Range<u64>> {
        self.freed.take()
    }

    /// Restores a saved page. Pages come in order.
    pub(super) fn restore_page(&mut self, number: u64, record: &PageRecord) -> Result<(), &'static str> {
        let last_number = self.pages.back().map(Page::number);
        // How many blocks ever got a number on this page.
        let begun = self.next.saturating_sub(number.saturating_mul(PAGE_BLOCKS)).min(PAGE_BLOCKS);
        let fits_page = !record.blocks.is_empty() && record.blocks.len() as u64 <= begun;
        if !fits_page || last_number >= Some(number) {
            return Err("a page does not hold the blocks that its number says");
        }
        let mut previous = self.back().map(|back| (back.index, back.end));
        for block in &record.blocks {
            let end = block.first.get().checked_add(block.count.into());
            let (index, end) = (block.index, end.map(Offset::new).ok_or("a block has no end")?);
            if previous.is_some_and(|previous| index < previous.0 || block.first < previous.1) {
                return Err("blocks are not in order");
            }
            if block.count == 0 {
                return Err("a block has no messages");
            }
            previous = Some((index, end));
        }
        self.push_page(Page::restore(number, record));
        Ok(())
    }

    /// Like [`Blocks::restore_page`], for a page that was checked when its head was made.
    pub(super) fn restore_spilled(
        &mut self,
        queue: QueueId,
        heads: &[(u64, PageHead)],
        pages: &Arc<dyn SavedPages>,
    ) {
        self.pages.reserve_exact(heads.len() + usize::from(!heads.is_empty()));
        heads.iter().for_each(|&(number, head)| self.push_page(Page::of_head(queue, number, head, pages)));
    }

    #[cfg(test)]
    pub(super) fn page_numbers(&self) -> impl Iterator<Item = u64> {
        self.pages.iter().map(Page::number)
    }

    /// Returns all pages, by number.
    pub(super) fn pages(&self) -> impl Iterator<Item = (u64, PageRecord)> {
        self.pages.iter().map(|page| (page.number(), page.record()))
    }

    /// Takes the pages to delete from a checkpoint, and then the pages to write to it. A page that was emptied and then
    /// appended to is among both.
    pub(super) fn take_changes(&mut self) -> (Vec<u64>, Vec<(u64, Packed)>) {
        let gone = std::mem::take(&mut self.gone_pages);
        let changed = self.resident_places().into_iter().filter_map(|place| {
            let page = &mut self.pages[place];
            Some((page.number(), page.take_change()?))
        });
        (gone, changed.collect())
    }

    /// Returns the pages that the newest checkpoint has.
    pub(super) fn saved_pages(&self) -> impl Iterator<Item = u64> {
        let retained = self.pages.iter().filter(|page| page.is_saved()).map(Page::number);
        retained.chain(self.gone_pages.iter().copied())
    }

    /// Returns the memory of the pages' rows, in bytes.
    pub(super) fn row_bytes(&self) -> u64 {
        self.resident_places().into_iter().map(|place| self.pages[place].heap_bytes() as u64).sum()
    }

    /// Returns the memory that the pages take besides their rows, in bytes.
    pub(super) fn head_bytes(&self) -> u64 {
        (self.pages.len() * HEAD_BYTES) as u64
    }

    /// Drops saved pages, all of which take `bytes`, from memory until no more than `spill.keep_bytes` are left. Begins
    /// at the end, since the front is needed next, but the last page goes last. Returns the bytes that are left.
    pub(super) fn spill(&mut self, queue: QueueId, mut bytes: u64, spill: &Spill) -> u64 {
        let mut places = self.resident_places();
        let last = places.pop_if(|place| *place + 1 == self.pages.len());
        for place in places.into_iter().rev().chain(last) {
            if bytes <= spill.keep_bytes {
                break;
            }
            bytes -= self.pages[place].heap_bytes() as u64;
            bytes += self.spill_page(queue, place, &spill.pages);
        }
        bytes
    }

    /// Drops the page that was restored last from memory. Returns the bytes that it still takes.
    pub(super) fn spill_last(&mut self, queue: QueueId, pages: &Arc<dyn SavedPages>) -> u64 {
        self.pages.len().checked_sub(1).map_or(0, |last| self.spill_page(queue, last, pages))
    }

    /// Returns the memory of the page that was restored last, in bytes.
    pub(super) fn last_row_bytes(&self) -> u64 {
        self.pages.back().map_or(0, |page| page.heap_bytes() as u64)
    }

    /// Returns the memory of the blocks, in bytes.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        let pages: usize = self.pages.iter().map(Page::heap_bytes).sum();
        pages + self.pages.capacity() * size_of::<Page>() + self.gone_pages.capacity() * size_of::<u64>()
    }

    /// Returns the places of the pages whose rows may be in memory.
    pub(super) fn resident_places(&self) -> Vec<usize> {
        let place = |number: Offset| self.pages.partition_point(|page| page.number() < number.get());
        self.resident.borrow().iter().flat_map(|numbers| place(numbers.first)..place(numbers.end())).collect()
    }

    /// Returns a page whose rows are about to be used, and then stay in memory.
    fn load<'a>(&self, page: &'a Page) -> &'a Page {
        if !page.is_resident() {
            self.resident.borrow_mut().insert(number_of(page));
        }
        page
    }

    /// Returns the bytes that the page still takes.
    fn spill_page(&mut self, queue: QueueId, place: usize, pages: &Arc<dyn SavedPages>) -> u64 {
        let page = &mut self.pages[place];
        page.spill(queue, pages);
        if !page.is_resident() {
            self.resident.get_mut().remove(number_of(page));
        }
        page.heap_bytes() as u64
    }

    fn push_page(&mut self, page: Page) {
        if page.is_resident() {
            self.resident.get_mut().insert(number_of(&page));
        }
        if self.pages.is_empty() {
            // Most queues never have a second page.
            self.pages.reserve_exact(1);
        }
        self.sums += page.sums();
        self.pages.push_back(page);
    }

    /// Changes the page at `place`, and removes it if it has lost its last block. Returns whether it is still there.
    fn change_page(&mut self, place: usize, change: impl FnOnce(&mut Page)) -> bool {
        self.load(&self.pages[place]);
        let page = &mut self.pages[place];
        self.sums -= page.sums();
        match &mut self.cold {
            Some(cold) => cold.change_page(page, change),
            None => change(page),
        }
        self.sums += page.sums();
        if !page.is_empty() {
            return true;
        }
        if page.is_saved() {
            self.gone_pages.push(page.number());
        }
        self.resident.get_mut().remove(number_of(page));
        self.pages.remove(place);
        if self.pages.capacity() > SPARE_PAGES_MAX + 4 * self.pages.len() {
            self.pages.shrink_to(SPARE_PAGES_MAX + self.pages.len());
        }
        false
    }

    /// Returns ranges that together are the kept messages of the pages in `range`; few if nothing is missing.
    fn covered(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let first = self.pages.partition_point(|page| page.last_place().end <= range.first);
        self.pages.range(first..).take_while(move |page| page.first_place().first < range.end()).flat_map(
            |page| {
                let unbroken = page.unbroken();
                let broken = unbroken.is_none().then(|| page.scan());
                let blocks = broken.into_iter().flatten();
                unbroken.into_iter().chain(blocks.map(|block| OffsetRange::between(block.first, block.end())))
            },
        )
    }
}

/// Returns a page's number as a member of [`Blocks::resident`].
fn number_of(page: &Page) -> OffsetRange {
    OffsetRange::new(Offset::new(page.number()), 1)
}
