//! One group's turn in a poll: its consumers take messages in turns until none can take more.

mod hands;

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::Offset;

use super::{
    ConsumerId, Delivery, GroupKey, Stored,
    alarms::AlarmClock,
    consumer::{Consumer, Lease},
    dispatcher::end_idling,
    group::{Group, Work},
};
use crate::offsets::OffsetRange;

/// One group's turn in a poll.
pub(super) struct Round<'a> {
    pub(super) key: GroupKey,
    pub(super) steady_ms: u64,
    pub(super) stored: &'a dyn Stored,
    pub(super) group: &'a mut Group,
    pub(super) consumers: &'a mut BTreeMap<ConsumerId, Consumer>,
    pub(super) alarms: &'a mut AlarmClock,
    pub(super) lease_ends: &'a mut BTreeSet<(u64, ConsumerId, Offset)>,
    pub(super) idle_ends: &'a mut BTreeSet<(u64, ConsumerId)>,
    /// How many more messages may be looked at in search of keys that can go on. The shard is locked meanwhile.
    pub(super) look_budget: u64,
}

impl Round<'_> {
    pub(super) fn hand_out(&mut self, deliveries: &mut Vec<Delivery>) {
        self.deal_all(deliveries);
        // Not computed again after each delivery: shares of what is left would become ever smaller.
        let mut share = fair_share(self.group);
        // Consumers that cannot take the next message beside those that they hold. Each gets another turn after the
        // message went to another consumer.
        let mut passed = Vec::new();
        while let Some(work) = self.next_work() {
            let Some(id) = self.group.turns.pop_front() else {
                break;
            };
            let Some(consumer) = self.consumers.get_mut(&id) else {
                continue;
            };
            consumer.in_turn = false;
            if !consumer.takes_more() || !self.group.may_take(id, consumer) {
                continue;
            }
            let count_max = share.min(consumer.messages_left());
            match self.deliver(id, work, count_max) {
                Attempt::Delivered(delivery) => {
                    deliveries.push(delivery);
                    if passed.is_empty() {
                        self.deliver_those_behind(delivery, share, deliveries);
                    }
                    for id in passed.drain(..) {
                        self.wait_for_turn(id);
                    }
                    self.wait_for_turn(id);
                }
                Attempt::NoRoom => passed.push(id),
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
        for id in passed {
            self.wait_for_turn(id);
        }
    }

    /// Returns what to deliver next. Looks further ahead if necessary.
    fn next_work(&mut self) -> Option<Work> {
        let queue = self.key.queue;
        self.group.refill_keys(queue, self.stored, &mut self.look_budget);
        let mut work = self.group.next_work();
        while work.is_none() && self.look_budget > 0 && self.group.could_look_further() && self.has_taker() {
            let alarms = self.group.look_further(queue, self.stored, &mut self.look_budget);
            self.alarms.set(self.key, alarms, self.stored);
            work = self.group.next_work();
        }
        work
    }

    fn has_taker(&self) -> bool {
        let takes = |id, consumer: &Consumer| consumer.takes_more() && self.group.may_take(id, consumer);
        self.group.turns.iter().any(|id| self.consumers.get(&id).is_some_and(|consumer| takes(id, consumer)))
    }

    fn deliver(&mut self, id: ConsumerId, work: Work, count_max: u32) -> Attempt {
        let until_ms = self.lease_end_ms();
        let consumer =
            self.consumers.get_mut(&id).expect("a consumer is looked up before it is delivered to");
        let (alike, suspicion) = self.group.suspects.first_alike(work.range);
        let room = match consumer.room_beside(suspicion) {
            Ok(room) => room,
            Err(strictest) => {
                let until_ms = consumer.idle_until_ms.get_or_insert(self.steady_ms + strictest.patience_ms());
                self.idle_ends.insert((*until_ms, id));
                return Attempt::NoRoom;
            }
        };
        let count_max = u32::try_from(alike.count).unwrap_or(u32::MAX).min(count_max).min(room);
        let fit = self.stored.fit(self.key.queue, work.range.first, count_max, consumer.bytes_left());
        let Some((count, bytes)) = fit.filter(|&(count, _)| count > 0) else {
            return Attempt::Missing;
        };
        if bytes > consumer.bytes_left() && !consumer.holds_nothing() {
            return Attempt::NoRoom;
        }
        let range = OffsetRange::new(work.range.first, u64::from(count));
        self.group.lease(range);
        end_idling(self.idle_ends, id, consumer);
        let lease = Lease { suspicion, ..consumer.next_lease(range, work.attempt, bytes, until_ms) };
        Attempt::Delivered(grant(id, consumer, self.lease_ends, lease))
    }

    /// Returns when a lease ends that begins now.
    fn lease_end_ms(&self) -> u64 {
        self.steady_ms.saturating_add(u64::from(self.group.lease_ms()))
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
            consumer.in_turn = true;
            self.group.turns.push_front(id, consumer.priority);
        }
    }

    fn wait_for_turn(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && consumer.takes_more()
        {
            consumer.in_turn = true;
            self.group.turns.push_back(id, consumer.priority);
        }
    }
}

fn grant(
    id: ConsumerId,
    consumer: &mut Consumer,
    lease_ends: &mut BTreeSet<(u64, ConsumerId, Offset)>,
    lease: Lease,
) -> Delivery {
    // Adjacent messages are mostly settled together.
    if !consumer.grant_behind(lease) {
        consumer.grant(lease);
        lease_ends.insert((lease.until_ms, id, lease.range.first));
    }
    let Lease { range, attempt, bytes, place, .. } = lease;
    let count = u32::try_from(range.count).expect("no larger than a block");
    Delivery { consumer: id, key: consumer.key, first: range.first, count, attempt, bytes, place }
}

/// The result of offering messages to a consumer.
enum Attempt {
    Delivered(Delivery),
    /// The consumer holds other messages, and has too few bytes left for even one more, or a suspect must be isolated.
    NoRoom,
    /// The message is not kept.
    Missing,
}

/// Returns how many messages a consumer gets at a time, so that something is left for the others.
fn fair_share(group: &Group) -> u32 {
    let takers = group.turns.sharer_count().max(1);
    let share = group.ready_count().div_ceil(takers as u64);
    u32::try_from(share).unwrap_or(u32::MAX)
}
