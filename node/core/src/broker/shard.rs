//! The state of a shard that carries messages.

mod change;
mod checkpoint;
mod cold;
mod invariants;
mod lost_entries;
mod parking;
mod queue_expiry;
mod staging;
mod time;
mod transactions;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, Offset, ProducerId, QueueId, Sequence},
    names::{DEFAULT_GROUP, REDRIVE_GROUP},
};

use self::staging::Staging;
use super::{
    BlockSlice, Command, CoordinatedGroup, DropCounts, EntryMeta, Epoch, Event, Home, LivePart, LiveSize,
    LogTime, Losses, Outcome, Participant, Position, PublishPart, PublishedBatch, Queue, RecordKey, Returned,
    Rewind, Settings,
    closed_queues::ClosedQueues,
    coordination::CoordinatedGroups,
    group::ReturnOutcome,
    live::{LiveTally, Precision, union},
    queue::{Batch, PerMessageBatch, Settlement},
    settings::CommonSettings,
    traffic::ShardTraffic,
};
use crate::{invariants::Pacer, offsets::OffsetRange};

/// If more queues with messages are deleted between two passes of compaction, the next one looks at all entries.
const FREED_RANGES_MAX: usize = 1 << 16;

/// The queues, groups and producers that result from the entries of one log.
#[derive(Debug, Default)]
pub struct Shard {
    /// The time of the newest entry.
    time: LogTime,
    rewind: Option<Rewind>,
    epoch: Epoch,
    /// See [`ShardRecord::cold_floor`](super::ShardRecord::cold_floor).
    cold_floor: u64,
    replicated_index: u64,
    /// Ids are not used again: a command that opens one of these comes from a node that does not know of the deletion.
    closed_queues: ClosedQueues,
    /// Boxed, since a tree that grows at its end leaves almost half of its capacity unused.
    queues: BTreeMap<QueueId, Box<Queue>>,
    /// The queues that drop messages after some time, or expire themselves. Derived from `queues`.
    aging_queues: BTreeSet<QueueId>,
    /// The queues that have parked messages, and some that had. Derived from `queues`.
    parking_queues: BTreeSet<QueueId>,
    /// The queues that have the group of earlier redrives, and some that had. Derived from `queues`.
    legacy_queues: BTreeSet<QueueId>,
    /// Its feature level; `None` stands for the first.
    raised_to: Option<FeatureLevel>,
    drops: DropCounts,
    losses: Losses,
    traffic: ShardTraffic,
    common_settings: CommonSettings,
    coordinated: CoordinatedGroups,
    home: Home,
    participant: Participant,
    /// Tracks which of `queues` are being restored. Only storage operations see these queues.
    staging: Staging,
    observer: Option<PendingEvents>,
    /// Queues that changed since the last checkpoint.
    changed_queues: BTreeSet<QueueId>,
    /// Records of queues that were closed since the last checkpoint.
    gone: BTreeSet<RecordKey>,
    /// The entries in which deleted queues had messages, since [`Shard::take_freed`]; `None` stands for all.
    freed: Option<Vec<Range<u64>>>,
    head_changed: bool,
    checks: Pacer,
}

/// The events since the dispatcher last asked. It asks after every entry, whose commands bound the size.
#[derive(Debug, Default)]
struct PendingEvents {
    events: Vec<Event>,
    appended: BTreeMap<QueueId, Offset>,
    /// Ranges with messages that were acked without a delivery: for a redrive to another group, or by a transaction.
    reserved: Vec<(QueueId, OffsetRange)>,
}

impl Shard {
    /// Creates a shard without queues.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies one entry, and returns one outcome for each command, in order. Entries come in the order of the log.
    pub fn apply_entry(&mut self, entry: EntryMeta, commands: &[Command]) -> Vec<Outcome> {
        self.advance_time(entry.leader_time_ms);
        self.replicated_index = self.replicated_index.max(entry.replicated_index);
        self.head_changed = true;
        let outcomes = commands.iter().map(|command| self.apply_command(entry.index, command)).collect();
        debug_assert_eq!(self.verify_if_due(), Ok(()), "broken invariant after entry {}", entry.index);
        outcomes
    }

    /// Returns the queue with this id.
    pub fn queue(&self, id: QueueId) -> Option<&Queue> {
        self.queues.get(&id).filter(|_| !self.staging.has(id)).map(Box::as_ref)
    }

    /// Like [`Shard::queue`], and also returns a queue that a restore has staged in full and that is not open yet.
    pub fn whole_queue(&self, id: QueueId) -> Option<&Queue> {
        self.queues.get(&id).filter(|_| !self.staging.is_partial(id)).map(Box::as_ref)
    }

    /// Whether a queue was closed, which follows its deletion from the catalog.
    pub fn has_closed(&self, id: QueueId) -> bool {
        self.closed_queues.contains(id)
    }

    /// Returns all queues, by id.
    pub fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.stored_queues().filter(|queue| !self.staging.has(queue.id()))
    }

    /// Returns all queues by id, including those that are being restored and are not open yet.
    pub fn stored_queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values().map(Box::as_ref)
    }

    /// Returns the Kafka groups that this shard's leader coordinates, by name.
    pub fn coordinated_groups(&self) -> impl Iterator<Item = &CoordinatedGroup> {
        self.coordinated.iter()
    }

    /// Returns the usage of its limits by Kafka groups.
    #[doc(hidden)]
    pub fn coordinated_usage(&self) -> super::CoordinatedUsage {
        self.coordinated.usage()
    }

    /// Returns the Kafka group with this qualified name.
    pub fn coordinated_group(&self, name: &str) -> Option<&CoordinatedGroup> {
        self.coordinated.get(name)
    }

    /// Returns where the message at `first` is stored, with up to `count_max` messages of the same block. `None` if
    /// there is no such queue, the message is not kept, or `count_max` is 0.
    pub fn locate(&self, queue: QueueId, first: Offset, count_max: u32) -> Option<BlockSlice> {
        self.queue(queue)?.locate(first, count_max)
    }

    /// Returns the queues that age: those that drop messages after some time, or are deleted when they are unused.
    pub fn aging_queues(&self) -> impl Iterator<Item = &Queue> {
        self.aging_queues.iter().filter_map(|id| self.queue(*id))
    }

    /// Returns the groups of earlier redrives that do harm, and can be deleted.
    pub fn harmful_legacy_groups(&mut self) -> Vec<(QueueId, GroupId)> {
        self.legacy_queues
            .retain(|id| self.queues.get(id).is_some_and(|queue| queue.legacy_group().is_some()));
        let queues = self.legacy_queues.iter().filter_map(|id| self.queue(*id));
        let harmed = queues.filter(|queue| queue.has_harmful_legacy_group());
        harmed.filter_map(|queue| Some((queue.id(), queue.legacy_group()?.id()))).collect()
    }

    /// Returns the queues that keep something longer than allowed.
    pub fn trims_due(&self, now_ms: u64) -> impl Iterator<Item = QueueId> {
        let (aging, now_ms) = (self.aging_queues.iter().copied(), self.aging_ms(now_ms));
        let passed_ms = self.time.at(now_ms).passed_ms;
        aging.filter(move |id| self.queues.get(id).is_some_and(|queue| queue.is_trim_due(now_ms, passed_ms)))
    }

    /// Returns the parts of these entries that some group may still need, by rising index and position.
    pub fn live_parts(&self, entries: Range<u64>) -> Vec<LivePart> {
        let mut parts: Vec<_> =
            self.stored_queues().flat_map(|queue| queue.live_parts(entries.clone())).collect();
        parts.sort_unstable();
        parts
    }

    /// Returns how much of each of these ranges of entries some group may still need, in their order. The ranges may
    /// overlap. Looks at every page in them, but only into those that lie on a range's border.
    pub fn live_in(&self, ranges: &[Range<u64>]) -> Vec<LiveSize> {
        let mut tally = LiveTally::new(ranges, Precision::Exact);
        while self.tally_step(&mut tally) {}
        tally.answer(ranges)
    }

    /// Adds a bounded number of pages to the tally, and returns whether more follow. Entries may be applied between
    /// steps; blocks that they free may still be counted.
    pub fn tally_step(&self, tally: &mut LiveTally) -> bool {
        let (first_queue, first_page) = tally.cursor;
        for (&id, queue) in self.queues.range(first_queue..) {
            if let Some(page) = queue.tally_live(if id == first_queue { first_page } else { 0 }, tally) {
                tally.cursor = (id, page);
                return true;
            }
        }
        false
    }

    /// Takes ranges of entries outside of which nothing was freed since the last call. The first call gets all entries.
    pub fn take_freed(&mut self) -> Vec<Range<u64>> {
        let mut freed: Vec<_> = self.queues.values_mut().filter_map(|queue| queue.take_freed()).collect();
        match self.freed.replace(Vec::new()) {
            Some(of_deleted) => freed.extend(of_deleted),
            None => freed.push(0..u64::MAX),
        }
        union(freed)
    }

    /// Returns the lowest raft index from `from` on whose entry some group may still need. Asks every queue.
    pub fn next_live_index(&self, from: u64) -> Option<u64> {
        self.stored_queues().filter_map(|queue| queue.next_live_index(from)).min()
    }

    /// Returns the highest index that is known to be on the disks of all replicas.
    pub const fn replicated_index(&self) -> u64 {
        self.replicated_index
    }

    /// Returns the core's time: the highest leader time seen, in milliseconds since the Unix epoch.
    pub const fn time_ms(&self) -> u64 {
        self.time.highest_ms
    }

    /// Returns the leader's time at the newest entry. An entry with this time changes no timer.
    #[doc(hidden)]
    pub const fn leader_time_ms(&self) -> u64 {
        self.time.leader_ms
    }

    /// Returns its epoch, which names the producers of its dead letters and redrives.
    #[doc(hidden)]
    pub const fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    /// Returns the time by which the idleness of producers is measured.
    pub const fn elapsed_ms(&self) -> u64 {
        self.time.elapsed_ms
    }

    /// Returns its queues' traffic counts for the time that this node served them.
    pub const fn traffic(&self) -> &ShardTraffic {
        &self.traffic
    }

    /// Returns the shard's traffic counters for updating.
    pub const fn traffic_mut(&mut self) -> &mut ShardTraffic {
        &mut self.traffic
    }

    /// Counts the bytes of `count` delivered messages, which are taken to have their queue's mean size.
    #[doc(hidden)]
    pub fn count_delivered_bytes(&mut self, queue: QueueId, count: u64) {
        let mean_bytes =
            self.queue(queue).and_then(|queue| queue.kept_bytes().checked_div(queue.message_count()));
        self.traffic.count_bytes(count.saturating_mul(mean_bytes.unwrap_or_default()));
    }

    /// Starts or stops collecting events. Events that were collected before are dropped.
    pub fn observe(&mut self, on: bool) {
        self.observer = on.then(PendingEvents::default);
    }

    /// Takes the events since the last call. An observer asks after each entry, so that events do not pile up.
    pub fn take_events(&mut self) -> Vec<Event> {
        let Some(observer) = &mut self.observer else {
            return Vec::new();
        };
        let (mut events, appended) =
            (std::mem::take(&mut observer.events), std::mem::take(&mut observer.appended));
        events
            .extend(appended.into_iter().map(|(queue, next_offset)| Event::Appended { queue, next_offset }));
        events
    }

    /// Takes the ranges in which groups may have acked messages without a delivery. Comes after the events.
    pub fn take_reserved(&mut self) -> Vec<(QueueId, OffsetRange)> {
        self.observer.as_mut().map(|observer| std::mem::take(&mut observer.reserved)).unwrap_or_default()
    }

    fn apply_command(&mut self, index: u64, command: &Command) -> Outcome {
        match command {
            Command::OpenQueue { queue, name, settings, revision } => {
                self.open_queue(*queue, name, settings, *revision, index)
            }
            Command::CloseQueue { queue } => self.close_queue(*queue),
            Command::RetireQueue { queue, used_index } => self.retire_queue(*queue, *used_index),
            Command::ReviveQueue { queue } => self.revive_queue(*queue),
            Command::PurgeQueue { queue } => self.purge_queue(*queue),
            Command::Publish { queue, producer, count, block, runs, partitions } => {
                let batch = Batch {
                    index,
                    time: self.time,
                    span: *block,
                    count: *count,
                    runs,
                    max_timestamp_ms: None,
                };
                self.append(*queue, batch, |queue| queue.publish(*producer, *partitions, batch))
            }
            Command::PublishEach { queue, producer, block, messages, routed, partitions } => {
                let count = u32::try_from(messages.len()).unwrap_or(u32::MAX);
                let batch =
                    Batch { index, time: self.time, span: *block, count, runs: &[], max_timestamp_ms: None };
                let (producer, routed, partitions) = (*producer, *routed, *partitions);
                let each = PerMessageBatch { producer, routed, messages, partitions, body_lengths: &[] };
                self.append(*queue, batch, |queue| queue.publish_each(each, batch))
            }
            Command::PublishTogether { producer, parts } => self.publish_together(index, *producer, parts),
            Command::CreateGroup { queue, name, start, filter } => {
                self.create_group(*queue, name, *start, filter)
            }
            Command::UpdateGroup { queue, group, filter } => self.update_group(*queue, *group, filter),
            Command::SeekGroup { queue, group, to } => self.seek_group(*queue, *group, *to),
            Command::DeleteGroup { queue, group } => self.delete_group(*queue, *group),
            Command::Settle { queue, group, acks, returns, expired, seek_count } => {
                let settlement = Settlement { index, acks, returns, expired, seek_count: *seek_count };
                self.settle(*queue, *group, settlement)
            }
            Command::Trim { queue } => self.trim(*queue),
            Command::Offload(extents) => self.offload(index, extents),
            Command::CorrectTime => self.correct_time(),
            Command::BeginEpoch { epoch_min, is_prefix, term } => {
                self.begin_epoch(index, *term, *epoch_min, *is_prefix)
            }
            Command::DeadLettersMoved { queue, group, up_to } => match self.change_dead_letters(*queue) {
                Some(queue) => queue.dead_letters_moved(*group, *up_to),
                None => Outcome::QueueNotFound,
            },
            Command::RaiseFeatureLevel { level } => self.raise_feature_level(*level),
            Command::Unpark { queue, unpark } => self.unpark(*queue, *unpark),
            Command::Change { queue, change } => self.apply_change(index, *queue, change),
            Command::Coordinate { term, change } => self.coordinate(*term, change),
            Command::Transaction(step) => self.take_transaction_step(index, step),
            Command::Restore { attempt, piece } => Outcome::Restore(self.stage(index, *attempt, piece)),
        }
    }

    fn open_queue(
        &mut self,
        id: QueueId,
        name: &str,
        settings: &Settings,
        revision: u64,
        index: u64,
    ) -> Outcome {
        if self.closed_queues.contains(id) || self.queue(id).is_some_and(Queue::is_retired) {
            return self.refusal(id);
        }
        let is_restored = self.unstage(id, settings);
        let (at, limits_ms) = ((index, self.time), self.limits_ms());
        let settings = self.common_settings.share(settings);
        let needs_group = settings.declaration.is_some() && self.queue(id).is_none() && !settings.is_stream();
        match self.change_queue(id) {
            Some(queue) => {
                let taken = queue.reopen(name, settings, revision, at, limits_ms);
                self.note_dropped(id, taken);
            }
            None => {
                let queue = Queue::new(id, name.to_owned(), settings, revision, index, self.feature_level());
                self.queues.insert(id, Box::new(queue));
                self.changed_queues.insert(id);
            }
        }
        self.note_aging(id);
        self.note(Event::QueueOpened { queue: id });
        if is_restored {
            self.note_groups(id);
        }
        if needs_group {
            self.create_group(id, DEFAULT_GROUP, Position::First, &[]);
        }
        Outcome::Opened
    }

    fn close_queue(&mut self, id: QueueId) -> Outcome {
        // Even if the queue is not open: the command to open it may come late.
        self.closed_queues.insert(id);
        let Some(queue) = self.queues.remove(&id) else {
            return Outcome::QueueNotFound;
        };
        self.epoch.forget_queue(id);
        self.staging.remove(id);
        self.traffic.forget_queue(id, queue.groups().map(super::Group::id));
        self.changed_queues.remove(&id);
        self.aging_queues.remove(&id);
        self.parking_queues.remove(&id);
        self.note_deleted(*queue);
        self.note(Event::QueueClosed { queue: id });
        Outcome::Closed
    }

    /// Leaves a queue's records to the next checkpoint, and its messages to compaction.
    fn note_deleted(&mut self, queue: Queue) {
        self.gone.extend(queue.saved_keys());
        self.freed.take_if(|freed| freed.len() >= FREED_RANGES_MAX);
        if let Some(freed) = &mut self.freed {
            freed.extend(queue.into_freed());
        }
    }

    fn purge_queue(&mut self, id: QueueId) -> Outcome {
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let messages = queue.purge();
        let below = queue.first_offset();
        self.note(Event::Purged { queue: id, below });
        Outcome::Purged { messages }
    }

    fn trim(&mut self, id: QueueId) -> Outcome {
        let (time, limits_ms) = (self.time, self.limits_ms());
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        queue.forget_ids(time);
        let unparked = queue.drop_expired_parked(limits_ms);
        let taken = queue.enforce_limits(limits_ms);
        self.note_dropped(id, taken);
        for (group, taken) in unparked {
            self.note_loss(id, Some(group), taken.loss);
        }
        Outcome::Trimmed
    }

    /// Publishes a batch to each of several queues, if all of them accept theirs.
    fn publish_together(
        &mut self,
        index: u64,
        producer: Option<(ProducerId, Sequence)>,
        parts: &[PublishPart],
    ) -> Outcome {
        let at = (index, self.time);
        let mut known = Vec::with_capacity(parts.len());
        for (place, part) in parts.iter().enumerate() {
            let checked = match self.change_queue(part.queue) {
                Some(queue) => queue.check_publish(producer, &batch_of(part, at)),
                None => Err(self.refusal(part.queue)),
            };
            match checked {
                Ok(before) => known.push(before),
                Err(because) => return Outcome::RefusedTogether { place, because: Box::new(because) },
            }
        }
        if known.iter().any(Option::is_some) {
            let forgotten = known.iter().position(Option::is_none);
            return match forgotten {
                None => {
                    let batches = known.into_iter().flatten().collect();
                    Outcome::PublishedTogether { batches, duplicate: true }
                }
                // The queue had the batch and forgot it, or never had it, as when only the others got this sequence.
                Some(place) => Outcome::RefusedTogether { place, because: Box::new(Outcome::SequenceTooOld) },
            };
        }
        let mut batches = Vec::with_capacity(parts.len());
        for part in parts {
            let batch = batch_of(part, at);
            let outcome = self.append(part.queue, batch, |queue| queue.publish(producer, 0, batch));
            let Outcome::Published { first_offset: first, count, .. } = outcome else {
                unreachable!("a queue took a batch back that it had found good: {outcome:?}");
            };
            batches.push(PublishedBatch { first, count });
        }
        Outcome::PublishedTogether { batches, duplicate: false }
    }

    /// Appends a batch to a queue, and then enforces the queue's limits.
    fn append(&mut self, id: QueueId, batch: Batch<'_>, take: impl FnOnce(&mut Queue) -> Outcome) -> Outcome {
        let limits_ms = self.limits_ms();
        let Some(queue) = self.change_queue(id) else {
            return self.refusal(id);
        };
        let before = queue.next_offset();
        // Only duplicates take offsets without being stored.
        let retained_before = queue.settings().dedup_window_ms.map(|_| queue.message_count());
        let outcome = take(queue);
        let next_offset = queue.next_offset();
        let stored = retained_before
            .map_or(next_offset.since(before), |retained| queue.message_count().saturating_sub(retained));
        if next_offset != before || matches!(outcome, Outcome::Published { duplicate: false, .. }) {
            let taken = queue.enforce_limits(limits_ms);
            let (stable_offset, stored) =
                (queue.stable_offset(), if queue.is_staging() { 0 } else { stored });
            self.traffic.count_published(id, stored, self.time.leader_ms);
            self.traffic.count_bytes(batch.span.length.into());
            self.note_dropped(id, taken);
            if let Some(observer) = &mut self.observer {
                observer.appended.insert(id, stable_offset);
            }
        }
        outcome
    }

    fn create_group(&mut self, id: QueueId, name: &str, start: Position, filter: &[u8]) -> Outcome {
        let skipped_seeks = self.epoch.skipped_seeks();
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let outcome = queue.create_group(name, start, filter);
        if let Outcome::GroupCreated { group, created: true } = outcome {
            // A lost group may have had the same id.
            queue.change_group(group, |group| group.skip_seeks(skipped_seeks));
            self.legacy_queues.extend((name == REDRIVE_GROUP).then_some(id));
            self.note(Event::GroupCreated { queue: id, group });
        }
        outcome
    }

    fn update_group(&mut self, id: QueueId, group: GroupId, filter: &[u8]) -> Outcome {
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let outcome = queue.update_group(group, filter);
        if outcome == Outcome::GroupUpdated {
            self.note(Event::FilterChanged { queue: id, group });
        }
        outcome
    }

    fn delete_group(&mut self, id: QueueId, group: GroupId) -> Outcome {
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let outcome = queue.delete_group(group);
        if outcome == Outcome::GroupDeleted {
            self.traffic.forget_group(id, group);
            self.note(Event::GroupDeleted { queue: id, group });
        }
        outcome
    }

    fn seek_group(&mut self, id: QueueId, group: GroupId, to: Position) -> Outcome {
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let outcome = queue.seek_group(group, to);
        if let Outcome::GroupMoved { .. } = outcome {
            self.note(Event::GroupMoved { queue: id, group });
        }
        outcome
    }

    fn settle(&mut self, id: QueueId, group: GroupId, settlement: Settlement<'_>) -> Outcome {
        let time_ms = self.time_ms();
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let Some(taken_back) = queue.settle(group, settlement, time_ms) else {
            return Outcome::GroupNotFound;
        };
        let acked = settlement.acks.iter().fold(0, |sum: u64, range| sum.saturating_add(range.count));
        self.traffic.count_acked(id, group, acked, time_ms);
        if let Some(group) = self.queues.get(&id).and_then(|queue| queue.group(group)) {
            self.traffic.note_oldest(id, group, time_ms);
        }
        self.note_taken_back(id, group, taken_back);
        Outcome::Settled
    }

    /// Notes events for messages that came back to a group, or died.
    fn note_taken_back(&mut self, id: QueueId, group: GroupId, taken_back: ReturnOutcome) {
        self.note_loss(id, Some(group), taken_back.loss);
        for (range, returned) in taken_back.redeliver {
            let Returned { attempts, not_before_ms } = returned;
            self.note(Event::Returned { queue: id, group, range, attempts, not_before_ms });
        }
        for range in taken_back.dead {
            self.note(Event::GivenUp { queue: id, group, range });
        }
        if taken_back.has_dead_letters {
            self.note(Event::DeadLettersPending { queue: id, group });
        }
    }

    /// Records events for messages that a queue dropped because of its limits.
    fn note_dropped(&mut self, id: QueueId, taken: ReturnOutcome) {
        self.note_loss(id, None, taken.loss);
        if let Some(below) = taken.dropped_below {
            self.note(Event::Purged { queue: id, below });
        }
        for group in taken.dead_letter_groups {
            self.note(Event::DeadLettersPending { queue: id, group });
        }
    }

    fn note_aging(&mut self, id: QueueId) {
        let ages = |queue: &Queue| {
            let settings @ Settings { max_age_ms, expires_ms, dedup_window_ms, .. } = queue.settings();
            // A declared queue has a timer of its own for this.
            let expires_ms = expires_ms.filter(|_| settings.declaration.is_none());
            max_age_ms.or(expires_ms).or(*dedup_window_ms).is_some()
                || queue.has_ttl()
                || super::ActiveSegment::for_max_bytes(settings).is_some()
        };
        if self.queue(id).is_some_and(ages) {
            self.aging_queues.insert(id);
        } else {
            self.aging_queues.remove(&id);
        }
    }

    /// Returns a queue to be changed, and notes that for the next checkpoint; `None` if it is retired or not there.
    fn change_queue(&mut self, id: QueueId) -> Option<&mut Queue> {
        let queue = self.queues.get_mut(&id).filter(|queue| !queue.is_retired() && !self.staging.has(id))?;
        self.changed_queues.insert(id);
        Some(queue)
    }

    /// Like [`Shard::change_queue`], and also returns a retired queue for as long as it has dead letters to move.
    fn change_dead_letters(&mut self, id: QueueId) -> Option<&mut Queue> {
        let queue = self.queues.get_mut(&id).filter(|_| !self.staging.has(id));
        let queue = queue.filter(|queue| !queue.is_retired() || queue.has_dead_letters())?;
        self.changed_queues.insert(id);
        Some(queue)
    }

    /// Returns why a queue accepts nothing. A retired one may be revived, so it is not said to be gone: a topic would
    /// otherwise confirm messages without it.
    fn refusal(&self, id: QueueId) -> Outcome {
        if self.queues.contains_key(&id) { Outcome::Retired } else { Outcome::QueueNotFound }
    }

    fn note(&mut self, event: Event) {
        if let Some(observer) = &mut self.observer {
            observer.events.push(event);
        }
    }
}

fn batch_of(part: &PublishPart, (index, time): (u64, LogTime)) -> Batch<'_> {
    let PublishPart { block: span, count, runs, .. } = part;
    Batch { index, time, span: *span, count: *count, runs, max_timestamp_ms: None }
}
