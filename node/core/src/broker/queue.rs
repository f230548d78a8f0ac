//! A queue: its messages, its consumer groups and its producers.

mod adoption;
mod append;
mod checkpoint;
mod cold;
mod deletion;
mod earlier_ttls;
mod expansion_barrier;
mod invariants;
mod kafka;
mod parked;
mod partition_progress;
mod ready;
mod redrive;
mod retention;
mod transactions;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use skein_node_planted::{Bug, is_planted};
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, Offset, QueueId, Sequence},
    limits::QUEUE_GROUPS_MAX,
};

pub(super) use self::{
    append::{Batch, PerMessageBatch},
    ready::UNMEASURED,
    redrive::REDRIVEN_RECORD,
};
pub use self::{
    deletion::{ERASED_RANGES_MAX, ERASED_RECORD},
    earlier_ttls::EarlierTtl,
    expansion_barrier::Growth,
    partition_progress::PartitionProgress,
};
use self::{kafka::KafkaState, ready::ReadyState, transactions::TransactionState};
use super::{
    Block, BlockSlice, BlockSpan, DeadLetterReason, DropCounts, Group, LivePart, LiveSize, LogTime, Outcome,
    Position, Properties, Return, Settings, SpilledPage, blocks::Blocks, dedup_window::DedupWindow,
    group::ReturnOutcome, live::LiveTally, producers::Producers, rewind::Restamp,
};
use crate::offsets::{OffsetRange, OffsetSet};

/// A named log of messages.
///
/// Depending on its retention, it keeps a block until every group has acked all messages in it, or until its limits
/// remove it. Without groups, only the limits apply. A block that goes before older ones leaves a hole.
#[derive(Debug)]
pub struct Queue {
    id: QueueId,
    name: String,
    settings: Arc<Settings>,
    settings_revision: u64,
    /// Everything before this offset is gone. The message at it is kept, unless the queue is empty.
    first_offset: Offset,
    /// Messages before this offset do not count towards the limits: every group has acked them or declared them dead.
    /// They are kept only to be moved to the dead-letter queue.
    length_floor: Offset,
    /// The raft index of the last entry that published to the queue, settled messages or changed its settings.
    used_index: u64,
    /// Whether it accepts no more changes and waits to be deleted, because it was unused for as long as it may be.
    is_retired: bool,
    next_offset: Offset,
    blocks: Blocks,
    /// In boxes, because a map with one group has room for eleven.
    groups: BTreeMap<GroupId, Box<Group>>,
    next_group: GroupId,
    producers: Producers,
    /// The deduplication window.
    ids: DedupWindow,
    /// All additions of partitions to its whole queue, first to last.
    growths: Vec<Growth>,
    /// Oldest first.
    earlier_ttls: Vec<EarlierTtl>,
    /// That of its shard.
    feature_level: FeatureLevel,
    /// Saved only from feature level 2 on.
    drops: DropCounts,
    /// `None` until there is something in it; then it has a record for good.
    ready: Option<Box<ReadyState>>,
    /// Likewise.
    kafka: Option<Box<KafkaState>>,
    /// Likewise.
    transactions: Option<Box<TransactionState>>,
    /// The messages that a redrive has moved, as far as they may still be kept.
    redriven: OffsetSet,
    /// Groups that were created, changed or forgotten since the last checkpoint.
    changed_groups: BTreeSet<GroupId>,
}

/// Consecutive kept messages that are treated alike while they wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiting {
    /// Which messages.
    pub range: OffsetRange,
    /// The earliest wall-clock time to deliver them; 0 for at once.
    pub deliver_at_ms: u64,
    /// The wall-clock time until which they may wait; `None` if they may wait for ever.
    pub expires_at_ms: Option<u64>,
    /// Among the messages that wait, those with the highest priority go first.
    pub priority: u8,
    /// The slot of their key, which all messages with that key have; 0 if the order of keys does not matter.
    pub key_slot: u16,
}

/// The acks and returns in a log entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settlement<'a> {
    /// The raft index of the entry.
    pub(super) index: u64,
    pub(super) acks: &'a [OffsetRange],
    pub(super) returns: &'a [Return],
    pub(super) expired: &'a [OffsetRange],
    /// How often the group had been moved when the messages were delivered.
    pub(super) seek_count: u32,
}

impl Queue {
    pub(super) fn new(
        id: QueueId,
        name: String,
        settings: Arc<Settings>,
        settings_revision: u64,
        opened_index: u64,
        feature_level: FeatureLevel,
    ) -> Self {
        Self {
            id,
            name,
            settings,
            settings_revision,
            first_offset: Offset::ZERO,
            length_floor: Offset::ZERO,
            used_index: opened_index,
            is_retired: false,
            next_offset: Offset::ZERO,
            blocks: Blocks::starting_at(0),
            groups: BTreeMap::new(),
            next_group: GroupId::new(1),
            producers: Producers::default(),
            ids: DedupWindow::default(),
            growths: Vec::new(),
            earlier_ttls: Vec::new(),
            feature_level,
            drops: DropCounts::default(),
            ready: None,
            kafka: None,
            transactions: None,
            redriven: OffsetSet::new(),
            changed_groups: BTreeSet::new(),
        }
    }

    /// Returns its id.
    pub const fn id(&self) -> QueueId {
        self.id
    }

    /// Returns its name in the catalog.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the catalog's revision when the queue got its settings.
    pub const fn settings_revision(&self) -> u64 {
        self.settings_revision
    }

    /// Returns the offset of the oldest message that is kept or, if there is none, of the next message.
    pub const fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// Returns the offset of the next message.
    pub const fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Returns how many messages are kept, with the erased ones.
    pub fn message_count(&self) -> u64 {
        let gone_in_front = self.blocks.front().map_or(0, |front| self.first_offset.since(front.first));
        self.blocks.sums().messages - gone_in_front
    }

    /// Returns the size, in bytes, of the blocks that hold kept messages.
    pub const fn kept_bytes(&self) -> u64 {
        self.blocks.sums().bytes
    }

    /// Returns the blocks that hold kept messages, oldest first.
    pub fn blocks(&self) -> impl Iterator<Item = Block> {
        self.blocks.iter()
    }

    /// Returns the blocks that hold kept messages from `from` on, oldest first.
    pub fn blocks_from(&self, from: Offset) -> impl Iterator<Item = Block> {
        self.blocks.ending_after(from.max(self.first_offset))
    }

    /// Returns the page with which [`blocks_from`](Self::blocks_from) begins, unless it is in memory.
    #[doc(hidden)]
    pub fn spilled_at(&self, from: Offset) -> Option<SpilledPage> {
        self.blocks.spilled_at(from)
    }

    /// Returns all groups, by id.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &Group> {
        self.groups.values().map(Box::as_ref)
    }

    /// Returns the group with this id.
    pub fn group(&self, id: GroupId) -> Option<&Group> {
        self.groups.get(&id).map(Box::as_ref)
    }

    /// Returns the group with this name.
    pub fn group_by_name(&self, name: &str) -> Option<&Group> {
        self.groups().find(|group| group.name() == name)
    }

    /// Returns where the message at `first` is stored, with up to `count_max` messages of the same block. `None` if the
    /// message is not kept or `count_max` is 0.
    pub fn locate(&self, first: Offset, count_max: u32) -> Option<BlockSlice> {
        if first < self.first_offset || count_max == 0 {
            return None;
        }
        let block = self.blocks.find(first)?;
        let skip =
            u32::try_from(first.since(block.first)).expect("an offset inside a block, which counts in u32");
        Some(BlockSlice {
            index: block.index,
            position: block.span.position,
            length: block.span.length,
            block_first: block.first,
            block_count: block.count,
            published_at_ms: block.published_at_ms,
            skip,
            take: count_max.min(block.count - skip),
        })
    }

    /// Returns where the kept messages of a range are stored, block by block.
    pub fn locate_kept(&self, range: OffsetRange) -> Vec<BlockSlice> {
        let mut slices = Vec::new();
        let mut from = range.first;
        while let Some(first) = self.next_kept(from).filter(|first| *first < range.end()) {
            let count_max = u32::try_from(range.end().since(first)).unwrap_or(u32::MAX);
            let Some(slice) = self.locate(first, count_max) else { break };
            from = first.plus(u64::from(slice.take));
            slices.push(slice);
        }
        slices
    }

    /// Returns the size of its blocks, without the cold ones.
    #[doc(hidden)]
    pub fn live_size(&self) -> LiveSize {
        self.blocks.hot_sums().live()
    }

    /// Returns the offset of the first kept message from `from` on.
    pub fn next_kept(&self, from: Offset) -> Option<Offset> {
        self.blocks.next_kept(from.max(self.first_offset))
    }

    /// Whether all kept messages may be delivered at once, in order, and at any later time.
    pub fn is_ordinary(&self) -> bool {
        self.blocks.sums().special_blocks == 0 && !self.has_ttl()
    }

    /// Returns the kept messages from `from` on, block by block, with the times and the order in which to deliver them.
    pub fn waiting(&self, from: Offset) -> impl Iterator<Item = Waiting> {
        let from = from.max(self.first_offset);
        self.blocks.ending_after(from).map(move |block| {
            let Properties { deliver_at_ms, priority, key_slot, .. } = block.properties;
            let expires_at_ms = self.expires_at_ms(&block);
            // A time to live of 1 ms stands for none at all: the message may only be taken on arrival.
            let is_transient = deliver_at_ms == 0 && expires_at_ms == block.published_at_ms.checked_add(1);
            Waiting {
                range: OffsetRange::between(block.first.max(from), block.end()),
                deliver_at_ms,
                expires_at_ms: expires_at_ms.map(|at_ms| at_ms - u64::from(is_transient)),
                priority: priority.min(self.settings.priority_max.unwrap_or(u8::MAX)),
                key_slot,
            }
        })
    }

    /// Whether a consumer that waits for the messages from `from` on gets them, however short their time to live.
    pub fn spares_arrivals(&self, from: Offset) -> bool {
        !self.is_ordinary()
            && (self.settings.declaration.is_some()
                || self.settings.message_ttl_ms == Some(1)
                || self.blocks.ending_after(from).any(|block| block.properties.ttl_ms == 1))
    }

    /// Whether any group has messages that wait to be moved to another queue.
    pub fn has_dead_letters(&self) -> bool {
        self.groups().any(|group| group.dead_letter_count() > 0)
    }

    /// Returns the size, in bytes, of the blocks from the group's oldest message on that is neither acked nor parked.
    pub fn unacked_bytes(&self, group: &Group) -> u64 {
        self.blocks.sums_from(group.backlog_start()).bytes
    }

    /// Returns when the oldest message that the group has neither acked nor parked was published.
    pub fn oldest_unacked_at_ms(&self, group: &Group) -> Option<u64> {
        let start = group.backlog_start();
        match self.blocks.front()? {
            front if start < front.end => Some(front.published_at_ms),
            _ => Some(self.blocks.first_ending_after(start)?.published_at_ms),
        }
    }

    /// Returns how many ids its deduplication window has.
    pub(super) fn id_count(&self) -> usize {
        self.ids.len()
    }

    /// Returns how many messages it has dropped.
    pub const fn drops(&self) -> DropCounts {
        self.drops
    }

    pub(super) fn count_drops(&mut self, drops: DropCounts) {
        self.drops += drops;
    }

    pub(super) fn raise_feature_level(&mut self, level: FeatureLevel) {
        // State that was not checkpointed differs between replicas.
        (self.drops, self.producers.has_forgotten) = self.saved_losses();
        self.feature_level = level;
    }

    /// Returns its drop counts and whether it has forgotten a producer, if checkpoints at its level store them.
    fn saved_losses(&self) -> (DropCounts, bool) {
        let is_saved = self.feature_level >= FeatureLevel::PARKING;
        if is_saved { (self.drops, self.producers.has_forgotten) } else { Default::default() }
    }

    /// Returns where an entry's messages are in the queue, if any are kept.
    pub fn range_of_entry(&self, index: u64) -> Option<OffsetRange> {
        let mut blocks = self.blocks.in_entries(index..index + 1);
        let first = blocks.next()?;
        Some(OffsetRange::between(first.first, blocks.last().unwrap_or(first).end()))
    }

    /// Returns the parts of these entries that hold kept messages.
    pub(super) fn live_parts(&self, entries: Range<u64>) -> impl Iterator<Item = LivePart> {
        let kept = self.blocks.in_entries(entries.start.max(self.cold_end())..entries.end);
        kept.chain(self.aborted_blocks().filter(move |block| entries.contains(&block.index))).map(
            |Block { index, span: BlockSpan { position, length }, .. }| LivePart { index, position, length },
        )
    }

    /// Returns the lowest raft index from `from` on whose entry holds kept messages.
    pub(super) fn next_live_index(&self, from: u64) -> Option<u64> {
        let aborted = self.aborted_blocks().find(|block| block.index >= from);
        self.blocks
            .next_index(from.max(self.cold_end()))
            .into_iter()
            .chain(aborted.map(|block| block.index))
            .min()
    }

    /// Returns how much memory the blocks take, in bytes.
    #[cfg(test)]
    pub(super) fn block_memory_bytes(&self) -> usize {
        self.blocks.memory_bytes()
    }

    /// See [`Blocks::tally_live`].
    pub(super) fn tally_live(&self, from_page: u64, tally: &mut LiveTally) -> Option<u64> {
        let next_page = self.blocks.tally_live(from_page, tally);
        if next_page.is_none() {
            // Last, since a block may be aborted between two steps.
            self.aborted_blocks().for_each(|block| tally.add(&block));
        }
        next_page
    }

    /// Takes a range of entries that contains all that the queue has freed since the last call.
    pub(super) const fn take_freed(&mut self) -> Option<Range<u64>> {
        self.blocks.take_freed()
    }

    /// Like [`Queue::take_freed`], for a queue that is deleted.
    pub(super) fn into_freed(mut self) -> Option<Range<u64>> {
        let ends = [self.blocks.front(), self.blocks.back()].into_iter().flatten().map(|end| end.index);
        for index in ends.chain(self.aborted_blocks().map(|block| block.index)).collect::<Vec<_>>() {
            self.blocks.note_freed(index, index);
        }
        self.take_freed()
    }

    /// Applies a name and settings, unless they are older than the current ones. Returns the resulting drops.
    pub(super) fn reopen(
        &mut self,
        name: &str,
        settings: Arc<Settings>,
        revision: u64,
        (index, time): (u64, LogTime),
        limits_ms: u64,
    ) -> ReturnOutcome {
        if revision < self.settings_revision {
            return ReturnOutcome::default();
        }
        if revision > self.settings_revision {
            self.used_index = index;
        }
        name.clone_into(&mut self.name);
        self.note_expansion_barrier(settings.partitions);
        self.note_ttl_change(&settings);
        self.note_byte_limit(&settings);
        self.settings = settings;
        self.settings_revision = revision;
        self.forget_ids(time);
        let unmovable = self.drop_unmovable();
        self.free_all_acked();
        let mut taken = self.enforce_limits(limits_ms);
        taken.loss.dropped += unmovable;
        taken
    }

    /// Replaces publish times in as many pages as are left. Returns whether any has changed.
    pub(super) fn restamp_blocks(&mut self, restamp: &Restamp, pages_left: &mut usize) -> bool {
        let has_changed = self.blocks.restamp(restamp, pages_left);
        if has_changed && restamp.is_backward() {
            self.index_rewind(restamp.to_ms);
        }
        has_changed
    }

    /// Makes the redeliveries that are due after `after_ms` earlier. Returns them for each group that has any.
    pub(super) fn hasten_redeliveries(&mut self, after_ms: u64, by_ms: u64) -> Vec<(GroupId, ReturnOutcome)> {
        let of_groups = self.groups.iter_mut().filter_map(|(&id, group)| {
            let redeliver = group.hasten_redeliveries(after_ms, by_ms);
            (!redeliver.is_empty()).then(|| (id, ReturnOutcome { redeliver, ..ReturnOutcome::default() }))
        });
        let hastened: Vec<_> = of_groups.collect();
        self.changed_groups.extend(hastened.iter().map(|(id, _)| id));
        hastened
    }

    /// Deletes all messages but the undecided ones, and returns how many there were.
    pub(super) fn purge(&mut self) -> u64 {
        let (messages, stable) =
            (self.listed_count().saturating_sub(self.staged_count()), self.stable_offset());
        for group in self.groups.values_mut() {
            group.skip_to(stable);
            self.changed_groups.insert(group.id());
        }
        (self.first_offset, self.length_floor) = (stable, stable);
        self.blocks.drop_below(stable);
        self.start_log_at(stable);
        self.discard(&self.unstaged_before(self.next_offset));
        self.drop_expired_hidden(0);
        messages
    }

    pub(super) fn create_group(&mut self, name: &str, start: Position, filter: &[u8]) -> Outcome {
        if let Some(group) = self.group_by_name(name) {
            return Outcome::GroupCreated { group: group.id(), created: false };
        }
        if self.groups.len() >= QUEUE_GROUPS_MAX {
            return Outcome::TooManyGroups;
        }
        let start = match self.resolve(start) {
            Ok(start) => start,
            Err(refused) => return refused,
        };
        let id = self.next_group;
        self.next_group = GroupId::new(id.get() + 1);
        let mut group = Group::new(id, name.to_owned(), start.min(self.stable_offset()), filter);
        self.ack_holes(&mut group, start);
        self.groups.insert(id, group.into());
        self.changed_groups.insert(id);
        self.free_acked();
        Outcome::GroupCreated { group: id, created: true }
    }

    /// Changes the filter of a group.
    pub(super) fn update_group(&mut self, id: GroupId, filter: &[u8]) -> Outcome {
        // Dead letters are moved only if they match the group's filter. The waiting ones matched the current filter.
        let would_lose = |group: &Group| {
            group.dead_letter_count() > 0 && group.filter().map_or(&[][..], |current| current) != filter
        };
        if self.group(id).is_some_and(would_lose) {
            return Outcome::DeadLettersPending;
        }
        match self.change_group(id, |group| group.set_filter(filter)) {
            Some(()) => Outcome::GroupUpdated,
            None => Outcome::GroupNotFound,
        }
    }

    /// Moves a group to another position.
    pub(super) fn seek_group(&mut self, id: GroupId, to: Position) -> Outcome {
        let to = match self.resolve(to) {
            Ok(to) => to,
            Err(refused) => return refused,
        };
        let Some(mut group) = self.groups.remove(&id) else {
            return Outcome::GroupNotFound;
        };
        // Dead letters that still wait to be moved would get lost, or would be both moved and delivered again.
        let outcome = if group.dead_letter_count() > 0 {
            Outcome::DeadLettersPending
        } else {
            if !is_planted(Bug::SeekIgnored) {
                group.seek(to.min(self.stable_offset()));
            }
            self.ack_holes(&mut group, to);
            self.forget_held(id);
            self.changed_groups.insert(id);
            Outcome::GroupMoved { offset: group.acked_floor() }
        };
        self.groups.insert(id, group);
        self.free_all_acked();
        outcome
    }

    /// Returns the offset that a position stands for.
    fn resolve(&self, position: Position) -> Result<Offset, Outcome> {
        let next_offset = self.next_offset;
        let offset = match position {
            Position::First => self.length_floor,
            Position::Last => self.newest(),
            Position::Next => next_offset,
            Position::Offset(offset) if offset > next_offset => {
                return Err(Outcome::PositionAfterEnd { next_offset });
            }
            Position::Offset(offset) => offset,
            Position::Time(time_ms) => self.published_from(time_ms),
        };
        Ok(offset.max(self.length_floor))
    }

    /// Returns the offset of the newest kept message before the stable offset or, if there is none, that offset.
    pub fn newest(&self) -> Offset {
        let end = self.stable_blocks_end().filter(|end| *end > self.first_offset);
        let Some(last) = end.map(|end| Offset::new(end.get() - 1)) else { return self.stable_offset() };
        let erased_in = self.erased().contains(last).then(|| self.blocks.find(last)).flatten();
        let kept =
            erased_in.and_then(|block| self.erased().gaps(OffsetRange::between(block.first, last)).last());
        kept.map_or(last, |kept| Offset::new(kept.end().get() - 1))
    }

    /// Returns the offset of the first kept message that was published at this time or later or, if there is none, of
    /// the next message.
    pub fn published_from(&self, time_ms: u64) -> Offset {
        self.blocks.first_published_from(time_ms).unwrap_or(self.next_offset)
    }

    /// Returns the offset of the first kept message from which the blocks have at most so many bytes or, if there is
    /// none, of the next message.
    pub fn start_of_newest(&self, bytes_max: u64) -> Offset {
        self.next_kept(self.blocks.start_of_newest(bytes_max)).unwrap_or(self.next_offset)
    }

    /// Acks the messages that are gone or redriven, so that the group does not wait for them. Of the messages before
    /// its start, it gets only those whose transactions commit later.
    fn ack_holes(&self, group: &mut Group, start: Offset) {
        let holes = self.blocks.gaps(OffsetRange::between(group.acked_floor(), self.next_offset));
        for hole in holes.chain(self.unstaged_before(start)) {
            group.ack(hole, self.next_offset);
        }
        self.ack_redriven(group);
    }

    pub(super) fn delete_group(&mut self, id: GroupId) -> Outcome {
        let Some(group) = self.groups.get(&id) else {
            return Outcome::GroupNotFound;
        };
        if group.dead_letter_count() > 0 {
            // Its dead letters would be neither moved nor counted.
            return Outcome::DeadLettersPending;
        }
        self.groups.remove(&id);
        self.changed_groups.insert(id);
        self.forget_summary(id);
        self.forget_held(id);
        // It may have been the only group that still needed some of the messages.
        self.free_all_acked();
        Outcome::GroupDeleted
    }

    /// Ends deliveries, and returns the outcome for the messages; `None` if there is no such group.
    pub(super) fn settle(
        &mut self,
        id: GroupId,
        settlement: Settlement<'_>,
        now_ms: u64,
    ) -> Option<ReturnOutcome> {
        let Settlement { index, acks, returns, expired, seek_count } = settlement;
        self.used_index = index;
        let policy = self.dead_letter_policy(now_ms);
        if self.groups.get(&id)?.seek_count() != seek_count {
            // The messages were delivered before the group was moved.
            return Some(ReturnOutcome::default());
        }
        let mut unheld = Vec::with_capacity(returns.len());
        for &back in returns {
            unheld.extend(self.defer_held(id, back).into_iter().map(|range| Return { range, ..back }));
        }
        let (expired, stable) = (self.spare_held(id, expired), self.stable_offset());
        let taken = self.change_group(id, |group| {
            for &range in acks {
                group.ack(range, stable);
            }
            let mut taken = ReturnOutcome::default();
            for back in unheld {
                group.take_back(back, stable, policy, &mut taken);
            }
            for range in expired {
                group.declare_dead(range, DeadLetterReason::Expired, stable, policy, &mut taken);
            }
            taken
        })?;
        self.free_holes(acks.iter().chain(&taken.dropped).copied());
        Some(taken)
    }

    pub(super) fn dead_letters_moved(&mut self, id: GroupId, up_to: Sequence) -> Outcome {
        let next_offset = self.next_offset;
        match self.change_group(id, |group| group.dead_letters_moved(up_to, next_offset)) {
            Some(moved) => {
                self.free_holes(moved);
                Outcome::DeadLettersMoved
            }
            None => Outcome::GroupNotFound,
        }
    }

    pub(super) fn change_group<T>(&mut self, id: GroupId, change: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let group = self.groups.get_mut(&id)?;
        let floor_before = group.acked_floor();
        let result = change(group);
        let holds_queue = floor_before == self.first_offset && group.acked_floor() > floor_before;
        self.changed_groups.insert(id);
        // Nothing can be freed if another group's floor is lower.
        if holds_queue {
            self.free_acked();
        }
        Some(result)
    }

    /// Returns the raft index of the last entry that published to the queue, settled messages or changed its settings.
    pub const fn used_index(&self) -> u64 {
        self.used_index
    }

    /// Whether it accepts no more changes, and waits to be deleted.
    pub const fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// Retires the queue, if it expires when unused and has not been used since the entry at `used_index`. Dead letters
    /// have to be moved first. Returns whether it is retired.
    pub(super) fn retire(&mut self, used_index: u64) -> bool {
        let is_unused = self.used_index == used_index && self.settings.expires_ms.is_some();
        self.is_retired |= is_unused && !self.has_dead_letters() && self.staged_changes().next().is_none();
        self.is_retired
    }

    pub(super) const fn revive(&mut self) {
        self.is_retired = false;
    }
}
