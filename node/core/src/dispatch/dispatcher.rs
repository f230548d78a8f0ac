//! Hands out messages, and keeps the leases on them.

mod abandon;
mod deprecated;
mod filter_scan;
mod invariants;
mod operator;
mod pull;
mod ready;
mod resume;
mod settle;
mod stats;
mod suspend;
mod waits;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use skein_node_planted::{Bug, is_planted};
use skein_proto::{
    ids::{Offset, QueueId},
    limits::GROUP_CONSUMERS_MAX,
};

pub use self::{operator::MessageState, resume::Resumption};
use super::{
    AddConsumerError, AddWithError, ConsumerId, ConsumerOptions, Credit, Delivery, Expired, GroupKey,
    GroupStart, Now, Ready, Returned, Rules, Stored,
    consumer::Consumer,
    deadlines::Deadlines,
    group::{Group, waiting_parts},
    keys::{KeyQueueMax, LOOKAHEAD_MESSAGES_MAX},
    round::Round,
    timers::Timers,
};
use crate::{invariants::Pacer, offsets::OffsetRange};

/// All groups and consumers of one shard.
#[derive(Debug, Default)]
pub struct Dispatcher {
    groups: BTreeMap<GroupKey, Group>,
    consumers: BTreeMap<ConsumerId, Consumer>,
    /// The groups that may have something to hand out; all others are left alone.
    work: BTreeSet<GroupKey>,
    deadlines: Deadlines,
    timers: Timers,
    /// Groups whose grace period has ended, until [`Dispatcher::take_released`] returns them.
    released: Vec<GroupKey>,
    /// Groups that may have messages to scan, in turn. Some may have none any more, and are skipped.
    scan_queue: VecDeque<GroupKey>,
    /// Groups that had more messages to look at than one poll may.
    unfinished: BTreeSet<GroupKey>,
    /// Consumers whose leases have expired, until [`Dispatcher::take_lapsed`] returns them.
    lapsed: Vec<(ConsumerId, u64)>,
    /// Watched groups whose ready messages may have changed, until [`Dispatcher::take_changed`] returns them.
    changed: Vec<GroupKey>,
    /// The queues whose groups neither deliver nor expire messages.
    suspended: BTreeSet<QueueId>,
    key_queue_max: KeyQueueMax,
    pub(super) checks: Pacer,
}

impl Dispatcher {
    /// Creates a dispatcher without groups.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a dispatcher that has few messages of each key in memory, so that small tests reach the limit.
    #[cfg(any(test, feature = "testing"))]
    pub fn with_short_key_queues() -> Self {
        Self { key_queue_max: KeyQueueMax(2), ..Self::default() }
    }

    /// Starts to deliver for a group. A group that is known already is left as it is.
    #[expect(clippy::needless_pass_by_value, reason = "a start is made for one group and used once")]
    pub fn add_group(&mut self, key: GroupKey, start: GroupStart, stored: &dyn Stored) {
        if self.groups.contains_key(&key) {
            return;
        }
        let mut group = Group::new(&start, self.key_queue_max);
        group.is_suspended = self.suspended.contains(&key.queue);
        for (range, &ready) in start.ready.iter() {
            let timers = group.take_back(key.queue, range, ready, stored);
            self.timers.set(key, timers, stored);
        }
        let timers = group.sort(key.queue, stored);
        self.timers.set(key, timers, stored);
        if group.grace_until_ms > 0 {
            self.deadlines.grace_periods.insert((group.grace_until_ms, key));
        }
        self.groups.insert(key, group);
        self.work.insert(key);
    }

    /// Changes the rules by which a queue's groups deliver.
    pub fn change_queue(&mut self, queue: QueueId, rules: Rules, stored: &dyn Stored) {
        let keys: Vec<_> = self.groups.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect();
        for key in keys {
            let Some(group) = self.groups.get_mut(&key) else { continue };
            let timers = group.change_rules(key, rules, stored);
            let consumers: Vec<_> = group.consumers.iter().copied().collect();
            self.timers.set(key, timers, stored);
            self.choose_active(key);
            for id in consumers {
                self.offer_turn(id);
            }
        }
    }

    /// Removes a group with its consumers, and returns their ids.
    pub fn remove_group(&mut self, key: GroupKey) -> Vec<ConsumerId> {
        let Some(group) = self.groups.remove(&key) else {
            return Vec::new();
        };
        self.work.remove(&key);
        self.deadlines.grace_periods.remove(&(group.grace_until_ms, key));
        self.deadlines.pauses.remove(&(group.paused_until_ms, key));
        for id in &group.consumers {
            let Some(mut consumer) = self.consumers.remove(id) else {
                continue;
            };
            self.deadlines.end_idling(*id, &mut consumer);
            for lease in consumer.end_all() {
                self.deadlines.leases.remove(&(lease.until_ms, *id, lease.range.first));
            }
        }
        group.consumers.into_iter().collect()
    }

    /// Removes all groups of a queue with their consumers, and returns their ids.
    pub fn remove_queue(&mut self, queue: QueueId) -> Vec<ConsumerId> {
        let keys: Vec<_> = self.groups.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect();
        keys.into_iter().flat_map(|key| self.remove_group(key)).collect()
    }

    /// Notes the new end of a queue.
    pub fn handle_appended(&mut self, queue: QueueId, next_offset: Offset, stored: &dyn Stored) {
        for (&key, group) in self.groups.range_mut(GroupKey::all_of(queue)) {
            if next_offset > group.next_offset {
                group.next_offset = next_offset;
                self.work.insert(key);
                self.timers.set(key, group.sort(queue, stored), stored);
            }
        }
    }

    /// Delivers messages again that the core took back. Messages that a consumer holds, or that were never delivered,
    /// are left as they are.
    pub fn handle_returned(
        &mut self,
        key: GroupKey,
        range: OffsetRange,
        attempts: u32,
        not_before_ms: u64,
        stored: &dyn Stored,
    ) {
        let Some(group) = self.groups.get_mut(&key) else {
            return;
        };
        // A redrive brings parked messages back.
        group.given_up.remove(range);
        let timers = group.take_back(key.queue, range, Ready { attempts, not_before_ms }, stored);
        self.timers.set(key, timers, stored);
        self.work.insert(key);
        self.offer_turn_to_active(key);
    }

    /// Forgets messages that the core took back and dead-lettered, so that those behind them can follow.
    pub fn handle_dead_lettered(&mut self, key: GroupKey, range: OffsetRange) {
        if let Some(group) = self.groups.get_mut(&key) {
            group.finish(range);
            group.note_given_up(range);
            self.work.insert(key);
            self.offer_turn_to_active(key);
        }
    }

    /// Delivers nothing below an offset any more. Consumers keep what they hold until they settle it.
    pub fn handle_purged(&mut self, queue: QueueId, below: Offset) {
        let keys: Vec<_> = self.groups.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect();
        for key in keys {
            let Some(group) = self.groups.get_mut(&key) else { continue };
            group.forget(OffsetRange::between(Offset::ZERO, below));
            self.work.insert(key);
            self.offer_turn_to_active(key);
        }
    }

    /// Forgets messages that compaction has dropped. One that a consumer holds keeps the next of its key waiting until
    /// its lease ends: that is the very message which has replaced it.
    pub fn handle_compacted(&mut self, queue: QueueId, ranges: &[OffsetRange]) {
        let keys: Vec<_> = self.groups.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect();
        for key in keys {
            let Some(group) = self.groups.get_mut(&key) else { continue };
            let unleased: Vec<_> = ranges.iter().flat_map(|range| group.leased.gaps(*range)).collect();
            unleased.into_iter().for_each(|range| group.forget(range));
            self.work.insert(key);
            self.offer_turn_to_active(key);
        }
    }

    /// Adds a consumer that was not there before.
    #[cfg(any(test, feature = "testing"))]
    pub fn add_consumer(
        &mut self,
        key: GroupKey,
        id: ConsumerId,
        credit: Credit,
        priority: i32,
    ) -> Result<(), AddConsumerError> {
        self.add_back(ConsumerId::NOBODY, key, id, credit, priority)
    }

    /// Adds a consumer that takes messages of a group. `before` is its id from before, or [`ConsumerId::NOBODY`]; if
    /// that is still there, it takes no place of its own.
    ///
    /// # Errors
    /// When there is no such group, or it has [`GROUP_CONSUMERS_MAX`] other consumers or an exclusive one.
    ///
    /// # Panics
    /// When a consumer with this id is still known.
    pub fn add_back(
        &mut self,
        before: ConsumerId,
        key: GroupKey,
        id: ConsumerId,
        credit: Credit,
        priority: i32,
    ) -> Result<(), AddConsumerError> {
        self.add_with(before, key, id, credit, priority, ConsumerOptions::default()).map_err(|error| {
            match error {
                AddWithError::Exclusive => AddConsumerError::TooMany,
                AddWithError::Other(error) => error,
            }
        })
    }

    /// Like [`Dispatcher::add_back`], for a consumer with options.
    ///
    /// # Panics
    /// When a consumer with this id is still known.
    pub fn add_with(
        &mut self,
        before: ConsumerId,
        key: GroupKey,
        id: ConsumerId,
        credit: Credit,
        priority: i32,
        options: ConsumerOptions,
    ) -> Result<(), AddWithError> {
        let is_there = |former: &Consumer| former.key == key && !former.detached;
        let comes_back = before != ConsumerId::NOBODY && self.consumers.get(&before).is_some_and(is_there);
        let group = self.groups.get_mut(&key).ok_or(AddWithError::Other(AddConsumerError::NoGroup))?;
        let taken =
            if options.polls { group.consumers.len() - group.attached.len() } else { group.attached.len() };
        if taken >= GROUP_CONSUMERS_MAX + usize::from(comes_back) {
            return Err(AddWithError::Other(AddConsumerError::TooMany));
        }
        let unanswered = group.back.get(&before).copied();
        let is_former = |other: ConsumerId| other == before || Some(other) == unanswered;
        if !options.polls {
            let has_others = || group.attached.iter().any(|&(_, other)| !is_former(other));
            let is_not_alone = options.exclusive && (group.rules().single_active || has_others());
            if is_not_alone || group.exclusive.is_some_and(|exclusive| !is_former(exclusive)) {
                return Err(AddWithError::Exclusive);
            }
            group.attached.insert((Reverse(priority), id));
            group.exclusive = options.exclusive.then_some(id);
            let was_active = options.counts_prefetched && group.active.is_some_and(is_former);
            if was_active || group.preferred.is_some_and(is_former) {
                group.preferred = Some(id);
            }
        }
        let mut consumer = Consumer::new(key, credit, priority);
        consumer.options = options;
        group.update_unacked_max(&mut consumer);
        group.counting += u32::from(options.counts_prefetched);
        group.has_begun = true;
        group.consumers.insert(id);
        let previous = self.consumers.insert(id, consumer);
        assert!(previous.is_none(), "a consumer id was used twice");
        self.choose_active(key);
        self.offer_turn(id);
        Ok(())
    }

    /// From now on, delivers to a consumer only when it polls. It no longer counts as a consumer, but keeps its leases.
    pub fn cancel(&mut self, id: ConsumerId) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        let key = consumer.key;
        let Some(group) = self.groups.get_mut(&key) else { return };
        consumer.options.polls = true;
        group.unattach(id, consumer);
        group.update_unacked_max(consumer);
        self.choose_active(key);
        self.work.insert(key);
    }

    /// Sets a consumer's credit. It keeps any leases that exceed the new credit.
    pub fn set_credit(&mut self, id: ConsumerId, credit: Credit) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.credit = credit;
            if let Some(group) = self.groups.get_mut(&consumer.key) {
                group.update_unacked_max(consumer);
            }
            self.offer_turn(id);
        }
    }

    /// Removes a consumer, and returns the messages that it held. The core has to take them back.
    pub fn remove_consumer(&mut self, id: ConsumerId) -> Vec<Returned> {
        let Some(mut consumer) = self.consumers.remove(&id) else {
            return Vec::new();
        };
        let key = consumer.key;
        self.deadlines.end_idling(id, &mut consumer);
        let returned = self.abandon_all(id, &mut consumer);
        if let Some(group) = self.groups.get_mut(&key) {
            group.consumers.remove(&id);
            group.unacked_max -= consumer.unacked_max;
            group.counting -= u32::from(consumer.options.counts_prefetched);
            if let Some(before) = consumer.before
                && group.back.get(&before) == Some(&id)
            {
                group.back.remove(&before);
            }
            group.unattach(id, &mut consumer);
        }
        self.choose_active(key);
        self.work.insert(key);
        returned
    }

    /// Hands nothing to a consumer any more. It keeps its leases until they are settled or expire, and is forgotten
    /// with the last one.
    pub fn detach(&mut self, id: ConsumerId) {
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return;
        };
        if !consumer.detached {
            consumer.detached = true;
            if let Some(group) = self.groups.get_mut(&consumer.key) {
                group.unattach(id, consumer);
            }
            let key = consumer.key;
            self.choose_active(key);
            self.work.insert(key);
        }
        self.forget_if_done(id);
    }

    /// Lets a group deliver nothing before a time, by the steady clock.
    pub fn pause(&mut self, key: GroupKey, until_ms: u64) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        if until_ms > group.paused_until_ms {
            self.deadlines.pauses.remove(&(group.paused_until_ms, key));
            group.paused_until_ms = until_ms;
            self.deadlines.pauses.insert((until_ms, key));
        }
    }

    /// Whether some message of a group keeps being there when consumers die, even in isolation.
    pub fn has_persistent_suspect(&self, key: GroupKey) -> bool {
        self.groups.get(&key).is_some_and(|group| group.suspects.has_persistent())
    }

    /// Removes and returns the expired messages that no consumer holds. The core has to dead-letter them. To be called
    /// before each [`Dispatcher::poll`], which does not look at when messages expire.
    pub fn take_expired(&mut self, now: Now, stored: &dyn Stored) -> Vec<Expired> {
        let mut expired = Vec::new();
        if is_planted(Bug::ExpiredDelivered) {
            // Timers that stay due would make the caller spin.
            self.timers.expiries.clear();
            return expired;
        }
        self.end_grace_periods(now.steady_ms);
        while let Some(&(at_ms, key, first, count)) = self.timers.expiries.first()
            && at_ms <= now.wall_ms
        {
            self.timers.expiries.pop_first();
            let Some(group) = self.groups.get_mut(&key) else { continue };
            if group.is_waiting() || group.arrived_from.is_some_and(|arrived| first >= arrived) {
                // A consumer from before may come back to say that it holds them, or one may yet take them on arrival.
                group.overdue.push(OffsetRange::new(first, count));
                continue;
            }
            for part in waiting_parts(key.queue, OffsetRange::new(first, count), false, stored) {
                match part.expires_at_ms {
                    Some(at_ms) if at_ms <= now.wall_ms => {
                        let parts = group.expire(part.range).into_iter();
                        expired.extend(parts.map(|range| Expired { key, range }));
                        // The next messages may be small enough for a consumer for which these were too large.
                        self.work.insert(key);
                    }
                    // The queue now lets these messages wait longer.
                    Some(at_ms) => {
                        self.timers.expiries.insert((at_ms, key, part.range.first, part.range.count));
                    }
                    None => {}
                }
            }
        }
        expired
    }

    /// Hands out everything that can be delivered, and appends it to `deliveries`. The consumers' credits are the
    /// bound.
    pub fn poll(&mut self, now: Now, stored: &dyn Stored, deliveries: &mut Vec<Delivery>) {
        self.release_due(now.wall_ms, stored);
        self.end_grace_periods(now.steady_ms);
        self.end_waits(now.steady_ms);
        self.work.extend(std::mem::take(&mut self.unfinished));
        let delivers = |group: &&mut Group| !group.is_waiting() && group.paused_until_ms <= now.steady_ms;
        while let Some(key) = self.work.pop_first() {
            self.schedule_filter_scan(key);
            if let Some(group) = self.groups.get_mut(&key).filter(delivers) {
                let before = deliveries.len();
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
                if !round.group.is_paused {
                    round.hand_out(deliveries);
                }
                if round.scan_budget == 0 {
                    self.unfinished.insert(key);
                }
                group.delivered_total +=
                    deliveries[before..].iter().map(|each| u64::from(each.count)).sum::<u64>();
                if group.arrived_from.take().is_some() {
                    self.timers.expire_overdue(key, &mut group.overdue);
                }
                if group.is_watched {
                    self.changed.push(key);
                }
            }
        }
        self.check_invariants();
    }

    /// Returns in how many milliseconds to call [`Dispatcher::expire`] and [`Dispatcher::poll`], if nothing else
    /// happens before.
    pub fn due_in_ms(&self, now: Now) -> Option<u64> {
        let delay = self.timers.delays.first().map(|&(at_ms, ..)| at_ms);
        let expiry = self.timers.expiries.first().map(|&(at_ms, ..)| at_ms);
        let unfinished = self.unfinished.first().map(|_| now.steady_ms);
        let steady = [self.deadlines.next_ms(), unfinished].into_iter().flatten();
        let steady = steady.map(|at_ms| at_ms.saturating_sub(now.steady_ms));
        let wall = [delay, expiry].into_iter().flatten().map(|at_ms| at_ms.saturating_sub(now.wall_ms));
        steady.chain(wall).min()
    }

    /// Adds a consumer to the round robin if it can take messages, and removes it if not. Call this whenever its credit
    /// or its leases change: that may unblock it.
    fn offer_turn(&mut self, id: ConsumerId) {
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return;
        };
        let Some(group) = self.groups.get_mut(&consumer.key) else {
            return;
        };
        if !consumer.takes_more() || !group.may_take(id, consumer) {
            return group.round_robin.remove(id, consumer);
        }
        group.round_robin.push_back(id, consumer);
        if group.next_work().is_some() || group.can_scan_ahead() {
            self.work.insert(consumer.key);
        }
    }

    /// Chooses the active consumer of a group in which only one takes messages: the one with the highest priority, and
    /// of those the preferred one, or the one that came first.
    fn choose_active(&mut self, key: GroupKey) {
        let Some(group) = self.groups.get_mut(&key) else { return };
        let first = group.attached.first().filter(|_| group.rules().single_active);
        let preferred = |priority| group.preferred.filter(|&id| group.attached.contains(&(priority, id)));
        let active = first.map(|&(priority, id)| preferred(priority).unwrap_or(id));
        if let Some(former) = std::mem::replace(&mut group.active, active) {
            self.offer_turn(former);
        }
        self.offer_turn_to_active(key);
    }

    /// Offers a turn to the active consumer, which may have had to wait until no other consumer held anything.
    fn offer_turn_to_active(&mut self, key: GroupKey) {
        if let Some(id) = self.groups.get(&key).and_then(|group| group.active) {
            self.offer_turn(id);
        }
    }

    /// Ends the grace periods that are over.
    fn end_grace_periods(&mut self, steady_ms: u64) {
        while let Some(&(at_ms, key)) = self.deadlines.grace_periods.first()
            && at_ms <= steady_ms
        {
            self.deadlines.grace_periods.pop_first();
            if let Some(group) = self.groups.get_mut(&key) {
                group.grace_until_ms = 0;
                // One that comes back too late must not displace its successor.
                group.preferred.take_if(|preferred| Some(*preferred) != group.active);
                self.timers.expire_overdue(key, &mut group.overdue);
                self.work.insert(key);
                self.released.push(key);
            }
        }
    }

    /// Lets the groups and consumers go on whose wait is over.
    fn end_waits(&mut self, steady_ms: u64) {
        while let Some(&(until_ms, key)) = self.deadlines.pauses.first()
            && until_ms <= steady_ms
        {
            self.deadlines.pauses.pop_first();
            self.work.insert(key);
        }
        while let Some(&(until_ms, id)) = self.deadlines.idling.first()
            && until_ms <= steady_ms
        {
            self.deadlines.idling.pop_first();
            if let Some(consumer) = self.consumers.get_mut(&id) {
                consumer.idle_until_ms = None;
                consumer.is_exempt = !consumer.holds_nothing();
                self.offer_turn(id);
            }
        }
    }

    fn release_due(&mut self, now_ms: u64, stored: &dyn Stored) {
        while let Some(&(at_ms, key, first, count)) = self.timers.delays.first()
            && at_ms <= now_ms
        {
            self.timers.delays.pop_first();
            if let Some(group) = self.groups.get_mut(&key) {
                group.release(key.queue, OffsetRange::new(first, count), now_ms, stored);
                self.work.insert(key);
            }
        }
    }

    fn forget_if_done(&mut self, id: ConsumerId) {
        if self.consumers.get(&id).is_some_and(|consumer| consumer.detached && consumer.holds_nothing()) {
            self.remove_consumer(id);
        }
    }
}

/// Returns the parts of a leased range that are kept, each within one block, with their bytes. Ends the lease on the
/// others, which no group needs any more.
fn retained_parts(
    group: &mut Group,
    queue: QueueId,
    range: OffsetRange,
    stored: &dyn Stored,
) -> Vec<(OffsetRange, u64)> {
    let mut parts = Vec::new();
    let mut rest = range;
    while !rest.is_empty() {
        let count_max = u32::try_from(rest.count).unwrap_or(u32::MAX);
        match stored.fit(queue, rest.first, count_max, u64::MAX).filter(|&(count, _)| count > 0) {
            Some((count, bytes)) => {
                let (part, after) = rest.split_at(rest.first.plus(u64::from(count)));
                parts.push((part, bytes));
                rest = after;
            }
            None => {
                let next = stored.next_kept(queue, rest.first).unwrap_or(rest.end());
                let (missing, after) = rest.split_at(next.max(rest.first.plus(1)));
                group.leased.remove(missing);
                group.finish(missing);
                rest = after;
            }
        }
    }
    parts
}
