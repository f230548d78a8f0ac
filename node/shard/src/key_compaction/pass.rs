//! Decides which messages of a queue are dead. Pure.
//!
//! A pass first *maps* the keys of uncleaned blocks, as many as it has room for. Then it *sweeps* all blocks up to
//! there, oldest first. A message is dead if a later one has its key, or if it is a tombstone that is due and hides no
//! older message. A block goes when all its messages are dead.
//!
//! Only blocks from before the queue had compaction are *shared* by several messages. Their dead messages are *erased*.
//! Below feature level 11, or in a queue with too many erased ranges, they stay. So the sweep remembers the keys of
//! shared blocks: a later message may have replaced one, and a tombstone must stay until that is gone. If
//! those keys are too many, the next pass maps the due tombstones again, and so finds all that they hide.

use std::collections::BTreeMap;

use skein_node_core::offsets::{OffsetRange, OffsetSet};
use skein_proto::ids::Offset;

use super::schedule::cost_of;

/// Bounds the memory of a pass, and the size of its commands. One block may exceed the numbers of keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) keys: usize,
    pub(super) shared_keys: usize,
    /// A command has at most so many ranges. A range has at most so many blocks, and a command fewer than twice that.
    pub(super) ranges: usize,
    pub(super) blocks: usize,
}

/// A kept block.
#[derive(Debug, Clone)]
pub(super) struct Block {
    pub(super) range: OffsetRange,
    pub(super) bytes: u64,
    /// Its kept messages. `None` if they cannot be read.
    pub(super) records: Option<Vec<(Offset, Record)>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Record {
    /// The hash of its key. A message without a key stays.
    pub(super) key: Option<u128>,
    pub(super) is_tombstone: bool,
}

/// The result of a complete pass.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// The cost of reading the clean part.
    pub(super) clean_cost: u64,
    /// The first tombstone that a later pass can drop without new messages.
    pub(super) first_tombstone: Option<Offset>,
    /// The first tombstone that the next pass must map again to drop it.
    pub(super) first_unmapped: Option<Offset>,
}

/// One pass over a queue.
pub(super) struct Pass {
    limits: Limits,
    /// How many more ranges it may erase. Older messages come first, so no tombstone is erased before what it hides.
    erasures_left: usize,
    /// The offset of the newest mapped message of each key.
    newest: BTreeMap<u128, Offset>,
    /// Where the mapped blocks end.
    end: Offset,
    tombstones_due_below: Offset,
    /// The last message of each key in the shared blocks so far.
    shared_keys: BTreeMap<u128, SharedKey>,
    shared_blocks: Vec<SharedBlock>,
    /// Whether a block stays whose keys are not remembered, so that any tombstone may hide a message in it.
    is_blind: bool,
    /// Whether a message may stay although a mapped one has replaced it.
    has_leftover: bool,
    has_dropped_shared: bool,
    /// Dead ranges, each with its number of blocks, in an order in which they can be dropped.
    dead: Vec<(OffsetRange, usize)>,
    /// Whether the last of those ends with the last block that was swept.
    is_run_open: bool,
    clean_cost: u64,
    /// The first tombstone that is not due, and the first that is due and may hide a message.
    first_young: Option<Offset>,
    first_held: Option<Offset>,
    first_unmapped: Option<Offset>,
}

#[derive(Debug, Clone, Copy)]
struct SharedKey {
    /// Its place in `shared_blocks`.
    block: usize,
    offset: Offset,
    is_live: bool,
    /// Whether an earlier block has the key too.
    hides: bool,
}

struct SharedBlock {
    range: OffsetRange,
    live_count: usize,
}

impl Block {
    fn placed(&self) -> impl Iterator<Item = (Offset, Record)> {
        self.records.iter().flatten().copied()
    }
}

impl Pass {
    pub(super) fn new(
        limits: Limits,
        erasures_left: usize,
        cleaned_below: Offset,
        tombstones_due_below: Offset,
    ) -> Self {
        Self {
            limits,
            erasures_left,
            newest: BTreeMap::new(),
            end: cleaned_below,
            // Only below there is it certain that no older message has a block of its own.
            tombstones_due_below: tombstones_due_below.min(cleaned_below),
            shared_keys: BTreeMap::new(),
            shared_blocks: Vec::new(),
            is_blind: false,
            has_leftover: erasures_left == 0,
            has_dropped_shared: false,
            dead: Vec::new(),
            is_run_open: false,
            clean_cost: 0,
            first_young: None,
            first_held: None,
            first_unmapped: None,
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.newest.len() < self.limits.keys
    }

    /// Returns the offset below which the queue is clean after this pass.
    pub(super) const fn end(&self) -> Offset {
        self.end
    }

    /// Tombstones get half of the keys, so that the clean part still grows.
    pub(super) fn has_capacity_for_tombstones(&self) -> bool {
        self.newest.len() < self.limits.keys.div_ceil(2)
    }

    /// Notes the tombstones of a clean block, if there is room. Comes before the uncleaned blocks.
    pub(super) fn map_tombstones(&mut self, block: &Block) {
        if self.has_capacity_for_tombstones() {
            let tombstones = block.placed().filter(|(_, record)| record.is_tombstone);
            self.newest.extend(tombstones.filter_map(|(offset, record)| Some((record.key?, offset))));
        }
    }

    /// Notes the keys of the next uncleaned block, if there is room.
    pub(super) fn map(&mut self, block: &Block) {
        if self.has_capacity() {
            self.newest.extend(block.placed().filter_map(|(offset, record)| Some((record.key?, offset))));
            self.extend_to(block.range.end());
        }
    }

    /// Notes that all blocks before an offset are mapped.
    pub(super) fn extend_to(&mut self, end: Offset) {
        self.end = self.end.max(end);
    }

    /// Judges the next block.
    pub(super) fn sweep(&mut self, block: &Block) {
        let count = block.records.as_ref().map_or(0, Vec::len);
        let is_replaced = block.placed().all(|(offset, record)| self.is_replaced(offset, record));
        // Also if only its last message is still kept: an earlier pass may have spared that for the others.
        let is_shared = block.range.count > 1 && !is_replaced;
        let has_capacity = self.shared_keys.len().max(self.shared_blocks.len()) < self.limits.shared_keys;
        let place = (is_shared && has_capacity).then_some(self.shared_blocks.len());
        // Counts one too many until the end, or the block could be dropped before all of it is judged.
        self.shared_blocks.push(SharedBlock { range: block.range, live_count: 1 });
        let here = self.shared_blocks.len() - 1;
        let mut erasable = OffsetSet::new();
        for (offset, record) in block.placed() {
            if self.judge(offset, record, place) {
                self.shared_blocks[here].live_count += 1;
            } else if place.is_some() || self.is_mapped(offset, record) {
                // Any other tombstone may hide a message of its own block.
                erasable.insert(OffsetRange::new(offset, 1));
            }
        }
        self.shared_blocks[here].live_count -= 1;
        let is_dead = self.shared_blocks[here].live_count == 0 && block.records.is_some();
        self.has_leftover |= block.records.is_none();
        if place.is_none() {
            self.shared_blocks.pop();
            self.is_blind |= !is_dead && (is_shared || block.records.is_none());
        }
        if is_dead {
            self.has_dropped_shared |= place.is_some();
            self.drop_next(block.range);
        } else {
            erasable.iter().for_each(|range| self.erase(range));
            self.is_run_open = false;
            self.clean_cost += cost_of(block.bytes, count as u64);
        }
    }

    /// Takes the ranges of a command, if there are enough to fill one. Commands must be applied in this order.
    pub(super) fn take_full(&mut self) -> Option<Vec<OffsetRange>> {
        let mut block_count = 0;
        let last = self.dead.iter().zip(1..).position(|((_, count), range_count)| {
            block_count += count;
            range_count >= self.limits.ranges || block_count >= self.limits.blocks
        })?;
        Some(self.take(last + 1))
    }

    /// Takes the ranges of the last command.
    pub(super) fn take_rest(&mut self) -> Vec<OffsetRange> {
        self.take(self.dead.len())
    }

    pub(super) fn summary(&self) -> Summary {
        // The older messages that these tombstones hid may be gone now.
        let freed = self.first_held.filter(|_| self.has_dropped_shared);
        let first_tombstone = freed.or(self.first_unmapped).or(self.first_young);
        Summary { clean_cost: self.clean_cost, first_tombstone, first_unmapped: self.first_unmapped }
    }

    /// Whether all older messages with its key count as replaced.
    fn is_mapped(&self, offset: Offset, record: Record) -> bool {
        record.key.and_then(|key| self.newest.get(&key)).is_some_and(|newest| *newest >= offset)
    }

    fn is_replaced(&self, offset: Offset, record: Record) -> bool {
        record.key.and_then(|key| self.newest.get(&key)).is_some_and(|newest| *newest > offset)
    }

    /// Returns whether a message is live. `place` is that of its block, if the keys of that are remembered.
    fn judge(&mut self, offset: Offset, record: Record, place: Option<usize>) -> bool {
        let Some(key) = record.key else { return true };
        let older = self.replace_shared(key);
        let hides = older.is_some_and(|older| older.hides || Some(older.block) != place);
        let is_live = if self.is_replaced(offset, record) {
            false
        } else if !record.is_tombstone {
            true
        } else if offset >= self.tombstones_due_below {
            self.first_young.get_or_insert(offset);
            true
        } else if hides || self.is_blind && (self.has_leftover || !self.is_mapped(offset, record)) {
            self.first_held.get_or_insert(offset);
            if self.is_blind && !self.has_leftover {
                self.first_unmapped.get_or_insert(offset);
            }
            true
        } else {
            false
        };
        if let Some(block) = place {
            self.shared_keys.insert(key, SharedKey { block, offset, is_live, hides });
        }
        is_live
    }

    /// Notes that a key's last message in a shared block is replaced, and returns it.
    fn replace_shared(&mut self, key: u128) -> Option<SharedKey> {
        let older = self.shared_keys.get_mut(&key)?;
        let (was_live, older) = (std::mem::take(&mut older.is_live), *older);
        if was_live {
            let block = &mut self.shared_blocks[older.block];
            block.live_count -= 1;
            if block.live_count == 0 {
                self.dead.push((block.range, 1));
                (self.has_dropped_shared, self.is_run_open) = (true, false);
            } else {
                self.erase(OffsetRange::new(older.offset, 1));
            }
        }
        Some(older)
    }

    /// Erases messages of a block that keeps others, if the queue can.
    fn erase(&mut self, range: OffsetRange) {
        self.has_leftover |= self.erasures_left == 0;
        if self.erasures_left > 0 {
            self.erasures_left -= 1;
            self.dead.push((range, 1));
            (self.has_dropped_shared, self.is_run_open) = (true, false);
        }
    }

    /// Drops the block that was swept last. A range may span holes.
    fn drop_next(&mut self, range: OffsetRange) {
        match self.dead.last_mut().filter(|(_, count)| self.is_run_open && *count < self.limits.blocks) {
            Some((run, count)) => (*run, *count) = (OffsetRange::between(run.first, range.end()), *count + 1),
            None => self.dead.push((range, 1)),
        }
        self.is_run_open = true;
    }

    fn take(&mut self, count: usize) -> Vec<OffsetRange> {
        self.dead.drain(..count).map(|(range, _)| range).collect::<OffsetSet>().iter().collect()
    }
}
