//! A page of a queue's blocks: which of them are kept, and their sums.

use std::{
    ops::{AddAssign, SubAssign},
    sync::Arc,
};

use skein_proto::ids::{Offset, QueueId};

use super::{
    Block, LiveSize, PAGE_BLOCKS, PageRecord, SavedPages, SpilledPage, packed::Packed, rewind::Restamp,
    spill::Spilled,
};
use crate::offsets::OffsetRange;

/// The number of words in a [`RowSet`].
const ROW_WORDS: usize = PAGE_BLOCKS as usize / 64;

/// The memory that a page takes even when its rows are spilled.
pub(super) const HEAD_BYTES: usize = size_of::<Page>() + size_of::<Spilled>();

/// The sums of some blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sums {
    pub(super) blocks: u64,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// How many of the blocks have messages that are not ordinary.
    pub(super) special_blocks: u64,
}

/// Up to [`PAGE_BLOCKS`] blocks, whose offsets and raft indexes rise.
#[derive(Debug)]
pub(super) struct Page {
    number: u64,
    rows: Rows,
    /// The rows that are kept. Removing a row from this set is cheaper than packing the others again.
    retained: RowSet,
    /// The first and the last row that are kept. Pages are searched by them, more often than anything else is done.
    ends: Option<(BlockPosition, BlockPosition)>,
    sums: Sums,
    saved: CheckpointState,
}

/// All that is known of a page without its rows: its first and last block, and its sums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageHead(pub [[u64; 4]; 3]);

impl PageHead {
    /// Returns the head of a saved page; `None` if it has no blocks.
    pub fn of(record: &PageRecord) -> Option<Self> {
        let place =
            |block: &Block| [block.index, block.first.get(), block.end().get(), block.published_at_ms];
        let mut sums = Sums::default();
        record.blocks.iter().for_each(|block| sums += Sums::of(block));
        let sums = [sums.blocks, sums.messages, sums.bytes, sums.special_blocks];
        Some(Self([place(record.blocks.first()?), place(record.blocks.last()?), sums]))
    }
}

/// The state of a page in the newest checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckpointState {
    Nothing,
    /// It lacks blocks, or has some that are gone.
    Outdated,
    /// It has all kept blocks, and perhaps others below the queue's first offset.
    Current,
}

/// Where a block lies: the fields that blocks are searched by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlockPosition {
    pub(super) index: u64,
    pub(super) first: Offset,
    pub(super) end: Offset,
    pub(super) published_at_ms: u64,
}

#[derive(Debug)]
enum Rows {
    /// The fastest to append to, until the page is full or saved.
    Open(Vec<Block>),
    Packed(Packed),
    /// The kept rows, which are read from the newest checkpoint when needed.
    Spilled(Box<Spilled>),
}

impl Page {
    /// Creates a page to append to.
    pub(super) fn new(number: u64) -> Self {
        Self {
            number,
            rows: Rows::Open(Vec::new()),
            retained: RowSet::default(),
            ends: None,
            sums: Sums::default(),
            saved: CheckpointState::Nothing,
        }
    }

    /// Restores a page as the newest checkpoint has it.
    pub(super) fn restore(number: u64, record: &PageRecord) -> Self {
        let mut page = Self::new(number);
        for &block in &record.blocks {
            page.push(block);
        }
        page.pack();
        page.saved = CheckpointState::Current;
        page
    }

    /// Restores a page as spilled, without reading it.
    pub(super) fn of_head(queue: QueueId, number: u64, head: PageHead, pages: &Arc<dyn SavedPages>) -> Self {
        let PageHead([first, last, [blocks, messages, bytes, special_blocks]]) = head;
        let [first, last] = [first, last].map(|[index, first, end, published_at_ms]| BlockPosition {
            index,
            first: Offset::new(first),
            end: Offset::new(end),
            published_at_ms,
        });
        let row_count = blocks.min(PAGE_BLOCKS) as usize;
        Self {
            number,
            rows: Rows::Spilled(Box::new(Spilled::new(
                Arc::clone(pages),
                queue,
                number,
                first.first,
                row_count,
            ))),
            retained: RowSet::first(row_count),
            ends: Some((first, last)),
            sums: Sums { blocks, messages, bytes, special_blocks },
            saved: CheckpointState::Current,
        }
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) const fn sums(&self) -> Sums {
        self.sums
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.sums.blocks == 0
    }

    /// Returns the place of the first kept block.
    pub(super) fn first_place(&self) -> BlockPosition {
        self.ends.expect("only pages with blocks are asked").0
    }

    /// Returns the place of the last kept block.
    pub(super) fn last_place(&self) -> BlockPosition {
        self.ends.expect("only pages with blocks are asked").1
    }

    /// Returns the messages from the first to the last kept block, if none is missing between them.
    pub(super) fn unbroken(&self) -> Option<OffsetRange> {
        let reach = OffsetRange::between(self.first_place().first, self.last_place().end);
        (reach.count == self.sums.messages).then_some(reach)
    }

    /// Returns the kept blocks.
    pub(super) fn blocks(&self) -> impl Iterator<Item = Block> {
        self.blocks_from_row(0)
    }

    /// Returns the retained blocks, for one-off scans of many pages: rows read from disk are not cached.
    pub(super) fn scan(&self) -> impl Iterator<Item = Block> {
        let passing = self.read_past();
        let retained = passing.is_none().then(|| self.blocks());
        passing.into_iter().flatten().chain(retained.into_iter().flatten())
    }

    /// Returns the kept blocks like [`Page::scan`], from the first one on for which `is_before` is false. It must be
    /// true up to some block, and false from there on.
    pub(super) fn scan_after(
        &self,
        is_before: impl Fn(&BlockPosition) -> bool,
    ) -> impl Iterator<Item = Block> {
        let passing = self.read_past();
        let first_row = passing.is_none().then(|| self.rows.partition_point(&is_before));
        let retained = first_row.map(|row| self.blocks_from_row(row));
        let passing =
            passing.into_iter().flatten().skip_while(move |block| is_before(&BlockPosition::of(block)));
        retained.into_iter().flatten().chain(passing)
    }

    /// Returns the kept blocks from the first one on for which `is_before` is false. It must be true up to some block,
    /// and false from there on.
    pub(super) fn blocks_after(
        &self,
        is_before: impl Fn(&BlockPosition) -> bool,
    ) -> impl Iterator<Item = Block> {
        self.blocks_from_row(self.rows.partition_point(is_before))
    }

    /// Returns the kept blocks that hold messages from `offset` on.
    pub(super) fn blocks_from(&self, offset: Offset) -> impl Iterator<Item = Block> {
        self.blocks_from_row(self.rows.first_ending_after(offset))
    }

    pub(super) fn push(&mut self, block: Block) {
        if self.is_spilled() {
            self.pack();
        }
        self.retained.insert(self.rows.len());
        match &mut self.rows {
            Rows::Open(rows) => rows.push(block),
            Rows::Packed(packed) => packed.push(block),
            Rows::Spilled(_) => unreachable!("it was packed"),
        }
        let place = BlockPosition::of(&block);
        self.ends = Some((self.ends.map_or(place, |(first, _)| first), place));
        self.sums += Sums::of(&block);
        self.touch();
    }

    /// Packs the kept rows.
    pub(super) fn pack(&mut self) {
        if matches!(&self.rows, Rows::Packed(packed) if packed.len() == self.retained.len()) {
            return;
        }
        self.rows = Rows::Packed(Packed::new(&self.blocks().collect::<Vec<_>>()));
        self.retained = RowSet::first(self.rows.len());
    }

    /// Replaces publish times. Returns whether any has changed; the rows are then in memory.
    pub(super) fn restamp(&mut self, restamp: &Restamp) -> bool {
        let (mut blocks, mut has_changed): (Vec<_>, _) = (self.scan().collect(), false);
        for block in &mut blocks {
            has_changed |= restamp.apply(&mut block.published_at_ms);
        }
        if has_changed {
            (self.rows, self.retained) = (Rows::Packed(Packed::new(&blocks)), RowSet::first(blocks.len()));
            self.ends = blocks.first().map(BlockPosition::of).zip(blocks.last().map(BlockPosition::of));
            self.touch();
        }
        has_changed
    }

    /// Drops the blocks that lie entirely in `range`. The next checkpoint has to write that.
    pub(super) fn drop_inside(&mut self, range: OffsetRange) {
        if self.first_place().first >= range.first && self.last_place().end <= range.end() {
            self.touch();
            return self.clear();
        }
        let row = self.rows.first_ending_after(range.first);
        let is_cut = row < self.rows.len() && self.rows.place(row).first < range.first;
        let before = self.sums;
        self.drop_rows(row + usize::from(is_cut), range.end());
        if self.sums != before {
            self.touch();
        }
    }

    /// Drops the blocks that have only messages below `first_offset`. The next checkpoint need not write that.
    pub(super) fn drop_below(&mut self, first_offset: Offset) {
        if self.last_place().end <= first_offset {
            return self.clear();
        }
        self.drop_rows(0, first_offset);
    }

    /// Drops the rows from memory, if the newest checkpoint, which `pages` reads, has all of them.
    pub(super) fn spill(&mut self, queue: QueueId, pages: &Arc<dyn SavedPages>) {
        if self.saved != CheckpointState::Current || !self.is_resident() {
            return;
        }
        let (first, row_count) = (self.first_place().first, self.retained.len());
        let spilled = Spilled::new(Arc::clone(pages), queue, self.number, first, row_count);
        self.rows = Rows::Spilled(Box::new(spilled));
        self.retained = RowSet::first(row_count);
    }

    /// Whether looking at its blocks may read them from disk.
    pub(super) const fn is_spilled(&self) -> bool {
        matches!(self.rows, Rows::Spilled(_))
    }

    /// Returns the page, unless its rows are in memory.
    pub(super) fn unread(&self) -> Option<SpilledPage> {
        if let Rows::Spilled(spilled) = &self.rows { spilled.unread() } else { None }
    }

    /// Whether its rows are in memory.
    pub(super) fn is_resident(&self) -> bool {
        !matches!(&self.rows, Rows::Spilled(spilled) if !spilled.is_read())
    }

    /// Whether a checkpoint has something under this page's number.
    pub(super) fn is_saved(&self) -> bool {
        self.saved != CheckpointState::Nothing
    }

    /// Returns the rows that a checkpoint needs to write, if any, and assumes that they are written.
    pub(super) fn take_change(&mut self) -> Option<Packed> {
        if std::mem::replace(&mut self.saved, CheckpointState::Current) == CheckpointState::Current {
            return None;
        }
        self.pack();
        let Rows::Packed(packed) = &self.rows else { unreachable!("it was packed") };
        Some(packed.clone())
    }

    pub(super) fn record(&self) -> PageRecord {
        PageRecord { blocks: self.scan().collect() }
    }

    /// Returns the memory of its rows, in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        match &self.rows {
            Rows::Open(rows) => rows.capacity() * size_of::<Block>(),
            Rows::Packed(packed) => packed.heap_bytes(),
            Rows::Spilled(spilled) => spilled.heap_bytes(),
        }
    }

    /// Drops all blocks, without looking at any.
    fn clear(&mut self) {
        self.retained = RowSet::default();
        self.ends = None;
        self.sums = Sums::default();
    }

    /// Reads all blocks of a page whose rows are not in memory; `None` if they are.
    fn read_past(&self) -> Option<Vec<Block>> {
        match &self.rows {
            Rows::Spilled(spilled) => spilled.read_past(),
            Rows::Open(_) | Rows::Packed(_) => None,
        }
    }

    fn blocks_from_row(&self, row: usize) -> impl Iterator<Item = Block> {
        let next = |&row: &usize| self.retained.first_from(row + 1);
        std::iter::successors(self.retained.first_from(row), next).map(|row| self.rows.get(row))
    }

    fn drop_rows(&mut self, first_row: usize, end: Offset) {
        let mut next = self.retained.first_from(first_row);
        while let Some(row) = next {
            let block = self.rows.get(row);
            if block.end() > end {
                break;
            }
            self.retained.remove(row);
            self.sums -= Sums::of(&block);
            next = self.retained.first_from(row + 1);
        }
        let place = |row: Option<usize>| row.map(|row| self.rows.place(row));
        self.ends = place(self.retained.first_from(0)).zip(place(self.retained.last()));
        // Only at half, so that packing the kept rows costs no more than dropping the others did.
        if !self.is_empty() && self.sums.blocks * 2 <= self.rows.len() as u64 {
            self.compact();
        }
    }

    /// Frees the memory of rows that are not kept.
    fn compact(&mut self) {
        match &self.rows {
            Rows::Open(_) => {
                self.rows = Rows::Open(self.blocks().collect());
                self.retained = RowSet::first(self.rows.len());
            }
            Rows::Packed(_) | Rows::Spilled(_) => self.pack(),
        }
    }

    fn touch(&mut self) {
        if self.saved == CheckpointState::Current {
            self.saved = CheckpointState::Outdated;
        }
    }
}

impl Rows {
    fn len(&self) -> usize {
        match self {
            Self::Open(rows) => rows.len(),
            Self::Packed(packed) => packed.len(),
            Self::Spilled(spilled) => spilled.len(),
        }
    }

    fn get(&self, row: usize) -> Block {
        match self {
            Self::Open(rows) => rows[row],
            Self::Packed(packed) => packed.get(row),
            Self::Spilled(spilled) => spilled.rows().get(row),
        }
    }

    fn place(&self, row: usize) -> BlockPosition {
        match self {
            Self::Open(rows) => BlockPosition::of(&rows[row]),
            Self::Packed(packed) => packed.place(row),
            Self::Spilled(spilled) => spilled.rows().place(row),
        }
    }

    /// Returns the first row that has messages from `offset` on.
    fn first_ending_after(&self, offset: Offset) -> usize {
        let Some(last) = self.len().checked_sub(1) else { return 0 };
        // Each row begins at least one offset after the one before it. So the row looked for is `highest` or one before
        // it, and it is `highest` if each row is one message.
        let highest = offset.get().saturating_sub(self.place(0).first.get());
        let highest = usize::try_from(highest).map_or(last, |row| row.min(last));
        let place = self.place(highest);
        if place.first > offset {
            return self.partition_point_below(highest, |place| place.end <= offset);
        }
        highest + usize::from(place.end <= offset)
    }

    /// Returns the first row for which `is_before` is false. It must be true up to some row, and false from there on.
    fn partition_point(&self, is_before: impl Fn(&BlockPosition) -> bool) -> usize {
        self.partition_point_below(self.len(), is_before)
    }

    fn partition_point_below(&self, end: usize, is_before: impl Fn(&BlockPosition) -> bool) -> usize {
        let (mut low, mut high) = (0, end);
        while low < high {
            let middle = usize::midpoint(low, high);
            if is_before(&self.place(middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

impl BlockPosition {
    pub(super) const fn of(block: &Block) -> Self {
        let Block { index, first, published_at_ms, .. } = *block;
        Self { index, first, end: block.end(), published_at_ms }
    }
}

impl Sums {
    pub(super) fn of(block: &Block) -> Self {
        let special_blocks = u64::from(!block.properties.are_ordinary());
        Self { blocks: 1, messages: block.count.into(), bytes: block.span.length.into(), special_blocks }
    }

    pub(super) const fn live(self) -> LiveSize {
        LiveSize { bytes: self.bytes, parts: self.blocks }
    }
}

impl AddAssign for Sums {
    fn add_assign(&mut self, other: Self) {
        self.blocks += other.blocks;
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.special_blocks += other.special_blocks;
    }
}

impl SubAssign for Sums {
    fn sub_assign(&mut self, other: Self) {
        self.blocks -= other.blocks;
        self.messages -= other.messages;
        self.bytes -= other.bytes;
        self.special_blocks -= other.special_blocks;
    }
}

/// A set of a page's rows.
#[derive(Debug, Clone, Copy, Default)]
struct RowSet([u64; ROW_WORDS]);

impl RowSet {
    /// Returns the set of the first `count` rows.
    fn first(count: usize) -> Self {
        Self(std::array::from_fn(|word| match count.saturating_sub(word * 64) {
            64.. => u64::MAX,
            bits => (1 << bits) - 1,
        }))
    }

    const fn insert(&mut self, row: usize) {
        self.0[row / 64] |= 1 << (row % 64);
    }

    const fn remove(&mut self, row: usize) {
        self.0[row / 64] &= !(1 << (row % 64));
    }

    /// Returns the first row of the set that is not below `row`.
    fn first_from(&self, row: usize) -> Option<usize> {
        let mut word = row / 64;
        let mut bits = self.0.get(word)? & (u64::MAX << (row % 64));
        while bits == 0 {
            word += 1;
            bits = *self.0.get(word)?;
        }
        Some(word * 64 + bits.trailing_zeros() as usize)
    }

    fn len(&self) -> usize {
        self.0.iter().map(|bits| bits.count_ones() as usize).sum()
    }

    fn last(&self) -> Option<usize> {
        let word = self.0.iter().rposition(|&bits| bits != 0)?;
        Some(word * 64 + self.0[word].ilog2() as usize)
    }
}
