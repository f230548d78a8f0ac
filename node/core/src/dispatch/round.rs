//! One group's turn in a poll: its consumers take messages in turns until none can take more.

mod bulk_assign;

use std::collections::BTreeMap;

use super::{
    ConsumerId, Delivery, GroupKey, Stored,
    consumer::{Consumer, Lease},
    deadlines::Deadlines,
    group::{Group, Work},
    round_robin::{Blocked, Requirement},
    timers::Timers,
};
use crate::offsets::OffsetRange;

/// One group's turn in a poll.
pub(super) struct Round<'a> {
    pub(super) key: GroupKey,
    pub(super) steady_ms: u64,
    pub(super) stored: &'a dyn Stored,
    pub(super) group: &'a mut Group,
    pub(super) consumers: &'a mut BTreeMap<ConsumerId, Consumer>,
    pub(super) timers: &'a mut Timers,
    pub(super) deadlines: &'a mut Deadlines,
    /// How many more messages may be looked at in search of keys that can go on. The shard is locked meanwhile.
    pub(super) scan_budget: u64,
}

impl Round<'_> {
    pub(super) fn hand_out(&mut self, deliveries: &mut Vec<Delivery>) {
        self.assign_all(deliveries);
        // Not computed again after each delivery: shares of what is left would become ever smaller.
        let mut share = fair_share(self.group);
        while let Some(work) = self.next_work() {
            let Some((id, messages_left)) = self.next_consumer(Some(work)) else {
                break;
            };
            match self.deliver(id, work, share.min(messages_left)) {
                Attempt::Delivered(delivery) => {
                    deliveries.push(delivery);
                    // A blocked consumer may be entitled to the next message.
                    if !self.group.round_robin.has_blocked() {
                        self.deliver_those_behind(delivery, share, deliveries);
                    }
                    self.wait_for_turn(id);
                }
                Attempt::Blocked(blocked) => {
                    if let Some(consumer) = self.consumers.get_mut(&id) {
                        self.group.round_robin.block(id, consumer, blocked);
                    }
                }
                Attempt::Missing => {
                    self.keep_turn(id);
                    // The queue was closed: the next events say so.
                    let first = work.range.first;
                    let Some(next) = self.stored.next_kept(self.key.queue, first) else {
                        break;
                    };
                    // The core frees what all groups have acked without an event, so do not wait for one.
                    self.group.forget(OffsetRange::between(first, next.max(first.plus(1))));
                    share = fair_share(self.group);
                }
            }
        }
    }

    /// Gives a consumer the next message, ignoring its credit and the round robin.
    pub(super) fn hand_one(&mut self, id: ConsumerId) -> Option<Delivery> {
        let queue = self.key.queue;
        loop {
            let Some(work) = self.next_work() else {
                if self.scan_budget == 0 || !self.group.can_scan_ahead() {
                    return None;
                }
                let timers = self.group.scan_ahead(queue, self.stored, &mut self.scan_budget);
                self.timers.set(self.key, timers, self.stored);
                continue;
            };
            match self.deliver(id, work, 1) {
                Attempt::Delivered(delivery) => return Some(delivery),
                Attempt::Blocked(_) => return None,
                Attempt::Missing => {
                    let first = work.range.first;
                    let next = self.stored.next_kept(queue, first)?;
                    self.group.forget(OffsetRange::between(first, next.max(first.plus(1))));
                }
            }
        }
    }

    /// Takes the next consumer that may take messages out of the round robin; a blocked one only if `work` may fit.
    /// Also returns how many messages it has credit for.
    fn next_consumer(&mut self, work: Option<Work>) -> Option<(ConsumerId, u32)> {
        let requirement = work.filter(|_| self.group.round_robin.has_blocked()).map(|work| {
            let (_, suspicion) = self.group.suspects.first_alike(work.range);
            Requirement {
                bytes: self.stored.fit(self.key.queue, work.range.first, 1, 0).map_or(0, |(_, bytes)| bytes),
                unacked_max: suspicion.map_or(u32::MAX, |suspicion| suspicion.unacked_max),
            }
        });
        loop {
            let id = self.group.round_robin.next(requirement)?;
            let consumer = self.consumers.get_mut(&id).expect("a consumer leaves the round robin first");
            self.group.round_robin.remove(id, consumer);
            if consumer.takes_more() && self.group.may_take(id, consumer) {
                return Some((id, consumer.messages_left()));
            }
        }
    }

    /// Returns the next messages to deliver. Scans further ahead if necessary.
    fn next_work(&mut self) -> Option<Work> {
        let queue = self.key.queue;
        self.group.refill_keys(queue, self.stored, &mut self.scan_budget);
        let mut work = self.group.next_work();
        while work.is_none() && self.scan_budget > 0 && self.group.can_scan_ahead() && self.has_taker() {
            let timers = self.group.scan_ahead(queue, self.stored, &mut self.scan_budget);
            self.timers.set(self.key, timers, self.stored);
            work = self.group.next_work();
        }
        work
    }

    fn has_taker(&self) -> bool {
        let takes = |id, consumer: &Consumer| consumer.takes_more() && self.group.may_take(id, consumer);
        let round_robin = &self.group.round_robin;
        round_robin.has_blocked() || round_robin.ready().any(|id| takes(id, &self.consumers[&id]))
    }

    fn deliver(&mut self, id: ConsumerId, work: Work, count_max: u32) -> Attempt {
        let consumer =
            self.consumers.get_mut(&id).expect("a consumer is looked up before it is delivered to");
        let (alike, suspicion) = self.group.suspects.first_alike(work.range);
        let capacity = match consumer.capacity_beside(suspicion) {
            Ok(capacity) => capacity,
            Err(strictest) => {
                let until_ms =
                    consumer.idle_until_ms.get_or_insert(self.steady_ms + strictest.idle_timeout_ms());
                self.deadlines.idling.insert((*until_ms, id));
                let unacked = u32::try_from(consumer.unacked().0)
                    .ok()
                    .filter(|_| consumer.capacity_beside(None).is_ok());
                return Attempt::Blocked(Blocked::Isolation { unacked: unacked.unwrap_or(u32::MAX) });
            }
        };
        let count_max = u32::try_from(alike.count).unwrap_or(u32::MAX).min(count_max).min(capacity);
        let fit = self.stored.fit(self.key.queue, work.range.first, count_max, consumer.bytes_left());
        let Some((count, bytes)) = fit.filter(|&(count, _)| count > 0) else {
            return Attempt::Missing;
        };
        if bytes > consumer.bytes_left() && !consumer.holds_nothing() {
            return Attempt::Blocked(Blocked::Bytes { left: consumer.bytes_left() });
        }
        let range = OffsetRange::new(work.range.first, u64::from(count));
        self.group.lease(range);
        self.deadlines.end_idling(id, consumer);
        let until_ms = self.steady_ms.saturating_add(consumer.lease_ms(self.group.lease_ms()));
        let lease = Lease { suspicion, ..consumer.next_lease(range, work.attempt, bytes, until_ms) };
        Attempt::Delivered(grant(id, consumer, self.deadlines, lease))
    }

    /// Gives a consumer the messages right behind one that it got, up to its share. If keys matter, each message is
    /// delivered alone; adjacent ones that one consumer has are sent, acked and freed together.
    fn deliver_those_behind(&mut self, mut last: Delivery, share: u32, deliveries: &mut Vec<Delivery>) {
        if !self.group.rules().by_key {
            return;
        }
        let mut left = share.saturating_sub(last.count);
        while left > 0
            && let Some(work) = self.next_work()
            && (work.range.first, work.attempt) == (last.end(), last.attempt)
            && let Some(consumer) =
                self.consumers.get(&last.consumer).filter(|consumer| consumer.takes_more())
            && let count_max = left.min(consumer.messages_left())
            && let Attempt::Delivered(delivery) = self.deliver(last.consumer, work, count_max)
        {
            left -= delivery.count;
            deliveries.push(delivery);
            last = delivery;
        }
    }

    /// Puts a consumer that took nothing back at the front of the turns.
    fn keep_turn(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            self.group.round_robin.push_front(id, consumer);
        }
    }

    fn wait_for_turn(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && consumer.takes_more()
        {
            self.group.round_robin.push_back(id, consumer);
        }
    }
}

fn grant(id: ConsumerId, consumer: &mut Consumer, deadlines: &mut Deadlines, lease: Lease) -> Delivery {
    // Adjacent messages are mostly settled together.
    if !consumer.grant_behind(lease) {
        consumer.grant(lease);
        deadlines.leases.insert((lease.until_ms, id, lease.range.first));
    }
    let Lease { range, attempt, bytes, place, .. } = lease;
    let count = u32::try_from(range.count).expect("no larger than a block");
    Delivery { consumer: id, key: consumer.key, first: range.first, count, attempt, bytes, place }
}

/// The result of offering messages to a consumer.
enum Attempt {
    Delivered(Delivery),
    Blocked(Blocked),
    /// The message is not kept.
    Missing,
}

/// Returns how many messages a consumer gets at a time, so that something is left for the others.
fn fair_share(group: &Group) -> u32 {
    let takers = group.round_robin.sharer_count().max(1);
    let share = group.ready_count().div_ceil(takers as u64);
    u32::try_from(share).unwrap_or(u32::MAX)
}
