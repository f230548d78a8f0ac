//! Keeps the dispatcher in step with the replicated state: where groups stand at first, and what each event changes.

use skein_node_core::{
    broker::{Event, Queue, Shard},
    dispatch::{ConsumerId, Dispatcher, GroupKey},
    offsets::OffsetRange,
};
use skein_proto::ids::QueueId;

use super::stored::{StoredMessages, group_start, held_acks, rules};

/// The effects of an event outside the dispatcher.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// Consumers that the dispatcher no longer knows: their streams end.
    pub(super) ended: Vec<ConsumerId>,
    /// A group whose dead letters wait to be moved to another queue.
    pub(super) dead_letters: Option<GroupKey>,
}

/// Starts to deliver for all groups. Returns those whose dead letters wait to be moved to another queue.
///
/// Groups with something to deliver have a grace period until the given steady time, for the consumers of an earlier
/// leader.
pub(super) fn add_all_groups(
    dispatcher: &mut Dispatcher,
    shard: &Shard,
    held_back_until_ms: u64,
) -> Vec<GroupKey> {
    let queues = shard.queues().filter(|queue| !queue.is_retired());
    let keys = queues
        .flat_map(|queue| queue.groups().map(|group| GroupKey { queue: queue.id(), group: group.id() }));
    keys.filter_map(|key| add_group(dispatcher, shard, key, held_back_until_ms)).collect()
}

/// Tells the dispatcher what has changed.
pub(super) fn apply_event(dispatcher: &mut Dispatcher, shard: &Shard, event: &Event) -> Effects {
    let stored = &StoredMessages(shard);
    let mut effects = Effects::default();
    match *event {
        Event::QueueOpened { queue } => {
            if let Some(settings) = shard.queue(queue).map(Queue::settings) {
                dispatcher.change_queue(queue, rules(settings), stored);
            }
            for group in shard.queue(queue).into_iter().flat_map(Queue::groups) {
                dispatcher.set_paused(GroupKey { queue, group: group.id() }, group.is_paused());
            }
        }
        Event::QueueClosed { queue } => effects.ended = dispatcher.remove_queue(queue),
        Event::Appended { queue, next_offset } => {
            if let Some(queue) = shard.queue(queue).filter(|queue| !queue.is_ordinary()) {
                spare_arrivals(dispatcher, queue);
            }
            dispatcher.handle_appended(queue, next_offset, stored);
        }
        Event::GroupCreated { queue, group } => {
            effects.dead_letters = add_group(dispatcher, shard, GroupKey { queue, group }, 0);
        }
        Event::GroupMoved { queue, group } => {
            // Its consumers subscribe again, and then hold nothing.
            let key = GroupKey { queue, group };
            effects.ended = dispatcher.remove_group(key);
            effects.dead_letters = add_group(dispatcher, shard, key, 0);
        }
        Event::FilterChanged { queue, group } => {
            let of_queue = shard.queue(queue).and_then(|queue| queue.group(group));
            let is_filtered = of_queue.is_some_and(|group| group.filter().is_some());
            dispatcher.change_filter(GroupKey { queue, group }, is_filtered);
        }
        Event::GroupDeleted { queue, group } => {
            effects.ended = dispatcher.remove_group(GroupKey { queue, group });
        }
        Event::Returned { queue, group, range, attempts, not_before_ms } => {
            let key = GroupKey { queue, group };
            dispatcher.handle_returned(key, range, attempts, not_before_ms, stored);
        }
        Event::GivenUp { queue, group, range } => {
            dispatcher.handle_dead_lettered(GroupKey { queue, group }, range);
        }
        Event::Purged { queue, below } => dispatcher.handle_purged(queue, below),
        Event::Compacted { queue, ref ranges } => dispatcher.handle_compacted(queue, ranges),
        Event::DeadLettersPending { queue, group } => {
            effects.dead_letters = Some(GroupKey { queue, group });
        }
    }
    effects
}

/// Keeps each group of a queue from delivering the messages in a range that it has acked.
pub(super) fn skip_acked(dispatcher: &mut Dispatcher, shard: &Shard, queue: QueueId, range: OffsetRange) {
    for group in shard.queue(queue).into_iter().flat_map(Queue::groups) {
        for acked in group.acked_in(range) {
            dispatcher.skip(GroupKey { queue, group: group.id() }, acked, &StoredMessages(shard));
        }
    }
}

/// Gives the consumers of a queue a turn at its new messages, if these might otherwise expire before that.
fn spare_arrivals(dispatcher: &mut Dispatcher, queue: &Queue) {
    for group in queue.groups() {
        let key = GroupKey { queue: queue.id(), group: group.id() };
        if dispatcher.known_end(key).is_some_and(|from| queue.spares_arrivals(from)) {
            dispatcher.spare_arrivals(key);
        }
    }
}

/// Starts to deliver for a group. Returns it if dead letters wait to be moved.
fn add_group(
    dispatcher: &mut Dispatcher,
    shard: &Shard,
    key: GroupKey,
    held_back_until_ms: u64,
) -> Option<GroupKey> {
    let start = group_start(shard, key, held_back_until_ms)?;
    dispatcher.add_group(key, start, &StoredMessages(shard));
    let queue = shard.queue(key.queue)?;
    let deferred = held_acks(queue, key.group).flat_map(|held| &held.deferred).map(|back| back.range);
    dispatcher.await_returns(key, &deferred.collect(), &StoredMessages(shard));
    let group = queue.group(key.group)?;
    dispatcher.set_paused(key, group.is_paused());
    (group.dead_letter_count() > 0).then_some(key)
}
