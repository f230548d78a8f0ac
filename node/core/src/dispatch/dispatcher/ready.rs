//! The ready messages of a group, for callers that take them out of turn: to poll, to purge, or to keep a limit.

use skein_proto::ids::QueueId;

use super::Dispatcher;
use crate::{
    dispatch::{
        ConsumerId, Delivery, GroupKey, Now, Stored, group::Group, keys::LOOKAHEAD_MESSAGES_MAX, round::Round,
    },
    offsets::OffsetRange,
};

/// The most consumers whose unused credit is added up, so that no step scans them all.
const SUMMED_CONSUMERS_MAX: usize = 64;

impl Dispatcher {
    /// Keeps a group from delivering and from expiring messages, or lets it go on.
    pub fn hold(&mut self, key: GroupKey, is_held: bool) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        if std::mem::replace(&mut group.is_held, is_held) && !is_held {
            self.timers.expire_overdue(key, &mut group.overdue);
            self.work.insert(key);
        }
    }

    /// Whether a group is held, suspended or in its grace period. It does not know then which messages are ready.
    pub fn is_waiting(&self, key: GroupKey) -> bool {
        self.groups.get(&key).is_some_and(Group::is_waiting)
    }

    /// Whether the last [`Dispatcher::poll`] has left some of a group's messages for the next one to look at.
    #[doc(hidden)]
    pub fn is_unfinished(&self, key: GroupKey) -> bool {
        self.unfinished.contains(&key)
    }

    /// Whether a queue is suspended, or any of its groups [waits](Self::is_waiting).
    pub fn is_any_waiting(&self, queue: QueueId) -> bool {
        self.suspended.contains(&queue)
            || self.groups.range(GroupKey::all_of(queue)).any(|(_, group)| group.is_waiting())
    }

    /// Sets whether [`Dispatcher::take_changed`] names a group.
    pub fn watch(&mut self, key: GroupKey, is_watched: bool) {
        if let Some(group) = self.groups.get_mut(&key) {
            group.is_watched = is_watched;
        }
    }

    /// Takes the watched groups that have had a turn since the last call.
    pub fn take_changed(&mut self) -> Vec<GroupKey> {
        std::mem::take(&mut self.changed)
    }

    /// Lets the messages that are appended next expire only after the consumers have had a turn at them.
    pub fn spare_arrivals(&mut self, key: GroupKey) {
        if let Some(group) = self.groups.get_mut(&key) {
            group.arrived_from.get_or_insert(group.next_offset);
            self.work.insert(key);
        }
    }

    /// Notes that a polling consumer is about to take one more message.
    pub fn expect_poll(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Some(group) = self.groups.get_mut(&consumer.key)
        {
            group.update_unacked_max(consumer);
        }
    }

    /// Hands the next ready message to a polling consumer. To be called after [`Dispatcher::poll`], so that consumers
    /// with credit go first.
    pub fn poll_one(&mut self, id: ConsumerId, now: Now, stored: &dyn Stored) -> Option<Delivery> {
        let consumer =
            self.consumers.get_mut(&id).filter(|consumer| consumer.options.polls && !consumer.detached)?;
        let key = consumer.key;
        let group = self.groups.get_mut(&key).filter(|group| !group.is_waiting() && !group.is_paused)?;
        // A poll cannot wait for capacity, so neither its credit nor isolation applies.
        consumer.credit.bytes = u64::MAX;
        consumer.is_exempt = true;
        let mut round = Round {
            key,
            steady_ms: now.steady_ms,
            stored,
            group,
            consumers: &mut self.consumers,
            timers: &mut self.timers,
            deadlines: &mut self.deadlines,
            scan_budget: LOOKAHEAD_MESSAGES_MAX,
        };
        let delivery = round.hand_one(id)?;
        group.delivered_total += 1;
        // The next message may be small enough for a consumer for which this one was too large.
        self.unfinished.extend(group.round_robin.has_blocked().then_some(key));
        Some(delivery)
    }

    /// Returns the ready messages of a group: the highest priority first, and then the oldest.
    pub fn ready_ranges(&self, key: GroupKey) -> impl Iterator<Item = OffsetRange> {
        self.groups.get(&key).into_iter().flat_map(Group::ready_ranges)
    }

    /// Forgets messages, each range of which is the beginning of one of [`Dispatcher::ready_ranges`]. The core has to
    /// end them.
    pub fn remove_ready(&mut self, key: GroupKey, ranges: &[OffsetRange], stored: &dyn Stored) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        ranges.iter().for_each(|range| group.remove_ready(*range));
        self.timers.set(key, group.sort(key.queue, stored), stored);
        self.work.insert(key);
    }

    /// Returns how many open messages a group can have without any of them being ready: those that are held or not
    /// due, and those that consumers would take at once.
    pub fn exempt_count(&self, key: GroupKey) -> u64 {
        let Some(group) = self.groups.get(&key) else { return 0 };
        // Credit that is unused although messages are ready is of no use.
        let may_take = !group.is_paused && (group.ready_count() == 0 || group.is_held);
        let takers_max = if may_take { SUMMED_CONSUMERS_MAX } else { 0 };
        let takers = group.round_robin.ready().take(takers_max).filter_map(|id| self.consumers.get(&id));
        let unused: u64 = takers.map(|consumer| u64::from(consumer.messages_left())).sum();
        group.leased.len() + group.delayed_count() + unused
    }
}
