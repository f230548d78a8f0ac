//! A model of the dispatcher: every message of two groups of one queue, each in the state that it must be in.

mod abandon;
mod next;

use std::collections::{BTreeMap, BTreeSet};

use super::*;

pub(super) struct Model {
    dispatcher: Dispatcher,
    now: Now,
    stored: TestStored,
    groups: [Vec<State>; 2],
    rules: Rules,
    /// The share that each group owes its lower priorities, in hundredths of a message.
    owed_percent: [u32; 2],
    consumers: BTreeMap<ConsumerId, ModelConsumer>,
    slots: [Option<ConsumerId>; 6],
    next_consumer: u64,
    records: abandon::Records,
}

struct ModelConsumer {
    group: usize,
    credit: Credit,
    detached: bool,
    polls: bool,
}

#[derive(Debug, Clone, Copy)]
enum SettleAction {
    Ack,
    Nack,
    Extend(u32),
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Fresh,
    Ready {
        attempts: u32,
        not_before_ms: u64,
    },
    Leased {
        consumer: ConsumerId,
        until_ms: u64,
        attempt: u32,
    },
    /// On its way back to the core.
    Returning {
        attempt: u32,
    },
    Gone,
}

impl Model {
    const START_MS: u64 = 1 << 40;

    /// The first group is new; the second was taken over from another leader.
    pub(super) fn new(special: bool, rules: Rules) -> Self {
        let stored = TestStored { special, ..scenarios::ALL_RETAINED };
        let mut dispatcher = Dispatcher::with_short_key_queues();
        let mut states = [vec![State::Fresh; 12], vec![State::Fresh; 12]];
        let mut ready = OffsetRuns::new();
        for (offset, attempts, not_before_ms) in [(0, 0, 0), (2, 1, 0), (3, 3, 20), (4, 1, 30), (6, 1, 30)] {
            ready.insert(range_of(offset, 1), Ready { attempts, not_before_ms });
            states[1][offset as usize] = State::Ready { attempts, not_before_ms };
        }
        for gone in [1, 5, 7] {
            states[1][gone] = State::Gone;
        }
        let next_offset = Offset::new(12);
        let start = |ready, fresh_from| GroupStart {
            rules,
            ready,
            fresh_from: Offset::new(fresh_from),
            next_offset,
            held_back_until_ms: 0,
            seek_count: 0,
            is_filtered: false,
        };
        dispatcher.add_group(key(0), start(OffsetRuns::new(), 0), &stored);
        dispatcher.add_group(key(1), start(ready, 8), &stored);
        let consumers = BTreeMap::new();
        Self {
            dispatcher,
            // The clocks are far apart, so that taking one for the other is found out.
            now: Now { wall_ms: 0, steady_ms: Self::START_MS },
            stored,
            groups: states,
            rules,
            owed_percent: [0; 2],
            consumers,
            slots: [None; 6],
            next_consumer: 1,
            records: abandon::Records::default(),
        }
    }

    pub(super) fn step(&mut self, step: Step) {
        match step {
            Step::Append(count) => {
                for states in &mut self.groups {
                    states.extend(vec![State::Fresh; count as usize]);
                }
                let next_offset = Offset::new(self.groups[0].len() as u64);
                self.dispatcher.handle_appended(QUEUE, next_offset, &self.stored);
            }
            Step::Purge(count) => self.purge(count),
            Step::Add(slot, credit) => self.add(slot, credit),
            Step::SetCredit(slot, credit) => self.with(slot, |dispatcher, id, consumer| {
                consumer.credit = credit;
                dispatcher.set_credit(id, credit);
            }),
            Step::Detach(slot) => self.with(slot, |dispatcher, id, consumer| {
                consumer.detached = true;
                dispatcher.detach(id);
            }),
            Step::Leave(slot, seen) => self.leave(slot, seen),
            Step::ReleaseUnseen(slot, range) => self.release_unseen(slot, range),
            Step::Remove(slot) => self.remove(slot),
            Step::Ack(slot, range) => self.settle(slot, range, SettleAction::Ack),
            Step::Nack(slot, range) => self.settle(slot, range, SettleAction::Nack),
            Step::NackAll(slot, range) => self.nack_all(slot, range),
            Step::Extend(slot, range, ms) => {
                let consumer = self.slots[slot].unwrap_or(ConsumerId::new(0));
                let unacked = self.dispatcher.unacked(consumer);
                self.settle(slot, range, SettleAction::Extend(ms));
                assert_eq!(
                    self.dispatcher.unacked(consumer),
                    unacked,
                    "splitting leases changed their bytes"
                );
            }
            Step::Wait(ms) => {
                self.wait(ms);
                self.expire();
            }
            Step::SetClock(ms) => self.now.wall_ms += ms,
            Step::TakeBack(range, delay_ms) => self.take_back(range, delay_ms),
            Step::GiveUp(range) => self.give_up(range),
            Step::Scan(group, range) => self.scan(group, range),
            Step::Poll => self.poll(),
            Step::Cancel(slot) => self.with(slot, |dispatcher, id, consumer| {
                consumer.polls = true;
                dispatcher.cancel(id);
            }),
            Step::PollOne(slot) => self.poll_one(slot),
            Step::Discard(group) => self.discard(group),
        }
        self.check();
    }

    /// Checks that with enough credit everything is delivered, and that with everything settled all credit is back.
    pub(super) fn settle_everything(&mut self) {
        let all = range_of(0, u64::MAX);
        self.take_back(all, None);
        self.wait(1_000);
        self.expire();
        self.take_back(all, None);
        for slot in 0..self.slots.len() {
            self.remove(slot);
            self.take_back(all, None);
            self.add(slot, Credit { messages: 10_000, bytes: 1 << 40 });
        }
        // Of each key, and of some suspects, there is only one message at a time.
        for _ in 0..self.groups[0].len() {
            self.poll();
            for slot in 0..self.slots.len() {
                self.settle(slot, all, SettleAction::Ack);
            }
            if self.groups.iter().flatten().all(|state| *state == State::Gone) {
                break;
            }
        }
        for state in self.groups.iter().flatten() {
            assert!(matches!(state, State::Gone), "{state:?} is left over");
        }
        self.check();
        assert_eq!(self.dispatcher.lease_ends_count(), 0);
        for id in self.consumers.keys() {
            assert_eq!(self.dispatcher.unacked(*id), Some((0, 0)), "credit leaked");
        }
    }

    fn with(&mut self, slot: usize, act: impl FnOnce(&mut Dispatcher, ConsumerId, &mut ModelConsumer)) {
        if let Some(id) = self.slots[slot]
            && let Some(consumer) = self.consumers.get_mut(&id)
        {
            act(&mut self.dispatcher, id, consumer);
        }
    }

    fn add(&mut self, slot: usize, credit: Credit) {
        let group = slot % 2;
        let id = ConsumerId::new(self.next_consumer);
        self.next_consumer += 1;
        self.remove(slot);
        self.slots[slot] = Some(id);
        self.consumers.insert(id, ModelConsumer { group, credit, detached: false, polls: false });
        self.dispatcher.add_consumer(key(group as u32), id, credit, 0).unwrap();
    }

    fn leave(&mut self, slot: usize, seen: OffsetRange) {
        let Some(id) = self.slots[slot] else { return };
        self.dispatcher.leave(id, &[seen].into_iter().collect(), &self.stored);
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.detached = true;
        }
        self.undo_deliveries(slot, |offset| !seen.contains(offset));
    }

    fn release_unseen(&mut self, slot: usize, range: OffsetRange) {
        let Some(id) = self.slots[slot] else { return };
        self.dispatcher.release_unseen(id, [range], &self.stored);
        self.undo_deliveries(slot, |offset| range.contains(offset));
    }

    fn undo_deliveries(&mut self, slot: usize, is_unseen: impl Fn(Offset) -> bool) {
        for (offset, state) in (0..).zip(&mut self.groups[slot % 2]) {
            if let State::Leased { consumer, attempt, .. } = *state
                && Some(consumer) == self.slots[slot]
                && is_unseen(Offset::new(offset))
            {
                let is_purged = offset < self.stored.first;
                let ready = State::Ready { attempts: attempt - 1, not_before_ms: 0 };
                *state = if is_purged { State::Gone } else { ready };
            }
        }
    }

    fn remove(&mut self, slot: usize) {
        let Some(id) = self.slots[slot].take() else { return };
        let returned = self.dispatcher.remove_consumer(id);
        assert_eq!(listed(&returned), self.abandon(id, true));
        self.consumers.remove(&id);
    }

    fn expire(&mut self) {
        let returned = self.dispatcher.expire(self.now.steady_ms);
        let ids: Vec<_> = self.consumers.keys().copied().collect();
        assert_eq!(listed(&returned), ids.into_iter().flat_map(|id| self.abandon(id, false)).collect());
    }

    fn wait(&mut self, ms: u64) {
        self.now.wall_ms += ms;
        self.now.steady_ms += ms;
    }

    fn settle(&mut self, slot: usize, range: OffsetRange, how: SettleAction) {
        let Some(id) = self.slots[slot] else { return };
        let steady_ms = self.now.steady_ms;
        let settlements = match how {
            SettleAction::Ack => self.dispatcher.ack_at(id, range, steady_ms),
            SettleAction::Nack => self.dispatcher.nack_at(id, range, steady_ms),
            SettleAction::Extend(lease_ms) => self.dispatcher.extend_by(id, range, lease_ms, steady_ms),
        };
        let group = slot % 2;
        let known = self.dispatcher.unacked(id).is_some() || self.holds(id) > 0;
        let (mut reached, mut late) = (range.first, false);
        for (part, result) in settlements {
            assert_eq!(part.first, reached, "the parts do not make up the whole");
            reached = part.end();
            for offset in part.first.get()..part.end().get().min(500) {
                let state = self.groups[group].get(offset as usize);
                let expected = match state {
                    Some(&State::Leased { consumer, attempt, .. }) if consumer == id => Ok(attempt),
                    None | Some(State::Fresh) if known => Err(Refusal::NotDelivered),
                    _ => Err(Refusal::LeaseLost),
                };
                // Purged messages count as delivered, fresh or not.
                let purged = offset < self.stored.first && expected == Err(Refusal::NotDelivered);
                // Sorted messages count as delivered as well, whether they were or not.
                let is_sorted = self.stored.special || self.rules.by_key;
                let sorted = is_sorted && state.is_some() && expected == Err(Refusal::NotDelivered);
                let expected = if purged || sorted { Err(Refusal::LeaseLost) } else { expected };
                assert_eq!(result, expected, "at {offset}");
                let (Ok(attempt), message) = (result, (group, offset as usize)) else { continue };
                self.groups[group][message.1] = match how {
                    SettleAction::Ack => State::Gone,
                    SettleAction::Nack => State::Returning { attempt },
                    SettleAction::Extend(ms) => {
                        State::Leased { consumer: id, until_ms: steady_ms + u64::from(ms), attempt }
                    }
                };
                match how {
                    SettleAction::Ack | SettleAction::Nack => self.note_settled(id, message),
                    SettleAction::Extend(lease_ms) => self.note_extended(id, message, lease_ms),
                }
            }
            if result == Err(Refusal::LeaseLost) && !matches!(how, SettleAction::Extend(_)) {
                late = true;
            }
        }
        assert_eq!(reached, range.end());
        if late {
            self.note_late(id);
        }
    }

    /// Checks that exactly what the consumer holds and what could be delivered is returned.
    fn nack_all(&mut self, slot: usize, range: OffsetRange) {
        // Only a poll makes messages deliverable whose time has come.
        self.poll();
        let Some(id) = self.slots[slot].filter(|id| self.dispatcher.unacked(*id).is_some()) else { return };
        let returned: OffsetRuns<_> =
            self.dispatcher.nack_all_at(id, range, self.now.steady_ms, &self.stored).into_iter().collect();
        for offset in range.first.get() as usize..range.end().get() as usize {
            if matches!(self.groups[slot % 2].get(offset), Some(State::Leased { consumer, .. }) if *consumer == id)
            {
                self.note_settled(id, (slot % 2, offset));
            }
        }
        self.reach(slot % 2, range);
        let states = (0..range.end().get()).zip(&mut self.groups[slot % 2]);
        for (offset, state) in states.skip(range.first.get() as usize) {
            let is_due = |at_ms: u64| at_ms.max(self.stored.waits(offset).deliver_at_ms) <= self.now.wall_ms;
            let attempt = match *state {
                State::Leased { consumer, attempt, .. } if consumer == id => Some(attempt),
                State::Fresh if is_due(0) => Some(1),
                State::Ready { attempts, not_before_ms } if is_due(not_before_ms) => Some(attempts + 1),
                _ => None,
            };
            let result = returned.get(Offset::new(offset)).map(|(_, &result)| result);
            assert_eq!(result, attempt.map(Ok), "at {offset}");
            *state = attempt.map_or(*state, |attempt| State::Returning { attempt });
        }
    }

    fn purge(&mut self, count: u64) {
        let first = (self.stored.first + count).min(self.groups[0].len() as u64);
        self.stored.first = first;
        for state in self.groups.iter_mut().flat_map(|states| &mut states[..first as usize]) {
            if !matches!(state, State::Leased { .. }) {
                *state = State::Gone;
            }
        }
        self.dispatcher.handle_purged(QUEUE, Offset::new(first));
    }

    fn take_back(&mut self, range: OffsetRange, delay_ms: Option<u64>) {
        let delayed_until_ms = delay_ms.map_or(0, |delay_ms| self.now.wall_ms + delay_ms);
        // Only an attempt that was spent is followed by a delay.
        let not_before_ms = |attempt| if attempt > 0 { delayed_until_ms } else { 0 };
        for (group, states) in self.groups.iter_mut().enumerate() {
            // Adjacent messages come back together.
            let mut returned = OffsetRuns::new();
            for (offset, state) in (0..).zip(states) {
                let State::Returning { attempt } = *state else {
                    continue;
                };
                if offset < self.stored.first {
                    *state = State::Gone;
                } else if range.contains(Offset::new(offset)) {
                    *state = State::Ready { attempts: attempt, not_before_ms: not_before_ms(attempt) };
                    returned.insert(range_of(offset, 1), attempt);
                }
            }
            for (range, &attempt) in returned.iter() {
                let key = key(group as u32);
                self.dispatcher.handle_returned(key, range, attempt, not_before_ms(attempt), &self.stored);
            }
        }
    }

    fn give_up(&mut self, range: OffsetRange) {
        for (group, states) in self.groups.iter_mut().enumerate() {
            for (offset, state) in (0..).zip(states) {
                if matches!(state, State::Returning { .. }) && range.contains(Offset::new(offset)) {
                    *state = State::Gone;
                    self.dispatcher.handle_dead_lettered(key(group as u32), range_of(offset, 1));
                }
            }
        }
    }

    /// Checks that exactly the messages were taken out that wait.
    fn scan(&mut self, group: usize, range: OffsetRange) {
        let unmatched = [range].into_iter().collect();
        let taken = self.dispatcher.finish_filter_scan(key(group as u32), range, &unmatched, &self.stored);
        let taken: OffsetSet = taken.into_iter().collect();
        self.reach(group, range);
        for (offset, state) in (0..range.end().get()).zip(&mut self.groups[group]) {
            let offset = Offset::new(offset);
            let waits = matches!(state, State::Fresh | State::Ready { .. });
            assert_eq!(taken.contains(offset), waits && range.contains(offset), "at {offset}");
            if taken.contains(offset) {
                *state = State::Gone;
            }
        }
    }

    /// Notes that fresh messages up to the end of a range count as delivered, like those that were sorted.
    fn reach(&mut self, group: usize, range: OffsetRange) {
        let (is_sorted, states) = (self.stored.special || self.rules.by_key, &mut self.groups[group]);
        if !is_sorted && range.first.get() < states.len() as u64 {
            let reached = states.iter_mut().take(range.end().get() as usize);
            for state in reached.filter(|state| **state == State::Fresh) {
                *state = State::Ready { attempts: 0, not_before_ms: 0 };
            }
        }
    }

    fn poll(&mut self) {
        let mut deliveries = Vec::new();
        let expired = self.dispatcher.take_expired(self.now, &self.stored);
        self.expire_messages(&expired);
        self.dispatcher.poll(self.now, &self.stored, &mut deliveries);
        let mut takers: Vec<_> = deliveries.iter().map(|delivery| delivery.consumer).collect();
        for delivery in deliveries {
            self.deliver(delivery);
        }
        takers.sort_unstable();
        takers.dedup();
        for id in takers {
            assert!(!self.consumers[&id].polls, "{id:?} has not asked");
            let credit = self.consumers[&id].credit;
            let (messages, bytes) = self.dispatcher.unacked(id).unwrap();
            assert!(messages <= u64::from(credit.messages), "{messages} messages for {credit:?}");
            assert!(bytes <= credit.bytes || messages == 1, "{bytes} bytes for {credit:?}");
        }
        for group in 0..self.groups.len() {
            self.check_nothing_left(group);
        }
    }

    /// Checks that a polling consumer gets the next message if there is one, whatever its credit.
    fn poll_one(&mut self, slot: usize) {
        self.poll();
        let Some(id) = self.slots[slot] else { return };
        let ModelConsumer { group, detached, polls, .. } = self.consumers[&id];
        let delivery = self.dispatcher.poll_one(id, self.now, &self.stored);
        let gets_one = polls && !detached && self.next_work(group).is_some();
        assert_eq!(delivery.map(|delivery| delivery.count), gets_one.then_some(1));
        delivery.into_iter().for_each(|delivery| self.deliver(delivery));
    }

    /// Checks that exactly the messages are ready that wait and are due.
    fn discard(&mut self, group: usize) {
        self.poll();
        let key = key(group as u32);
        let ranges: Vec<_> = self.dispatcher.ready_ranges(key).collect();
        self.dispatcher.remove_ready(key, &ranges, &self.stored);
        assert_eq!(self.dispatcher.counts(key).ready, 0);
        let ready: OffsetSet = ranges.iter().copied().collect();
        assert_eq!(ready.len(), ranges.iter().map(|range| range.count).sum::<u64>(), "listed twice");
        for (offset, state) in (0..).zip(&mut self.groups[group]) {
            let is_due = |at_ms: u64| at_ms.max(self.stored.waits(offset).deliver_at_ms) <= self.now.wall_ms;
            let is_ready = match *state {
                State::Fresh => is_due(0),
                State::Ready { not_before_ms, .. } => is_due(not_before_ms),
                _ => false,
            };
            assert_eq!(ready.contains(Offset::new(offset)), is_ready, "at {offset}");
            *state = if is_ready { State::Gone } else { *state };
        }
    }

    fn deliver(&mut self, delivery: Delivery) {
        let Delivery { consumer: id, key, first, count, attempt, bytes, place } = delivery;
        let group = key.group.get() as usize;
        let consumer = &self.consumers[&id];
        assert!(consumer.group == group && !consumer.detached);
        assert!(count > 0);
        assert_eq!(Some(first.get()), self.next_work(group).map(|(offset, _)| offset), "out of order");
        for offset in first.get()..first.get() + u64::from(count) {
            assert_eq!(self.next_work(group), Some((offset, attempt)));
            self.note_share(group, offset);
            assert_eq!(self.note_delivered(id, (group, offset as usize)), place + offset - first.get());
            let until_ms = self.now.steady_ms + u64::from(LEASE_MS);
            self.groups[group][offset as usize] = State::Leased { consumer: id, until_ms, attempt };
        }
        let offsets = first.get()..first.get() + u64::from(count);
        assert_eq!(bytes, offsets.map(TestStored::size).sum::<u64>());
    }

    /// Checks that exactly the expired messages that no consumer holds were dead-lettered.
    fn expire_messages(&mut self, expired: &[Expired]) {
        let mut listed = BTreeSet::new();
        for Expired { key, range } in expired {
            for offset in range.first.get()..range.end().get() {
                assert!(listed.insert((key.group.get() as usize, offset)), "given up twice");
            }
        }
        for (group, states) in self.groups.iter_mut().enumerate() {
            for (offset, state) in (0..).zip(states) {
                let waits = matches!(state, State::Fresh | State::Ready { .. });
                let is_over =
                    self.stored.waits(offset).expires_at_ms.is_some_and(|at_ms| at_ms <= self.now.wall_ms);
                if waits && is_over {
                    assert!(listed.remove(&(group, offset)), "{offset} may not wait any longer");
                    *state = State::Gone;
                }
            }
        }
        assert!(listed.is_empty(), "{listed:?} could wait");
    }

    /// Checks that after a poll no consumer could take the next message.
    fn check_nothing_left(&self, group: usize) {
        let Some((offset, _)) = self.next_work(group) else {
            return;
        };
        for (&id, consumer) in &self.consumers {
            if consumer.group != group || consumer.detached || consumer.polls {
                continue;
            }
            let (messages, bytes) = self.dispatcher.unacked(id).unwrap();
            let takes = messages < u64::from(consumer.credit.messages)
                && (messages == 0 || bytes + TestStored::size(offset) <= consumer.credit.bytes)
                && self.has_capacity(id, (group, offset as usize));
            assert!(!takes, "{id:?} could take {offset}");
        }
    }

    fn holds(&self, id: ConsumerId) -> u64 {
        let unacked = |state: &&State| matches!(state, State::Leased { consumer, .. } if *consumer == id);
        self.groups.iter().flatten().filter(unacked).count() as u64
    }

    fn check(&self) {
        for (&id, consumer) in &self.consumers {
            let unacked = self.dispatcher.unacked(id);
            if consumer.detached && self.holds(id) == 0 {
                assert_eq!(unacked, None, "a detached consumer is remembered without leases");
                continue;
            }
            let (messages, bytes) = unacked.unwrap();
            assert_eq!(messages, self.holds(id));
            assert!(messages > 0 || bytes == 0, "credit leaked");
        }
        for (group, states) in self.groups.iter().enumerate() {
            let counts = self.dispatcher.counts(key(group as u32));
            let leased = states.iter().filter(|state| matches!(state, State::Leased { .. })).count() as u64;
            let waiting =
                states.iter().filter(|state| matches!(state, State::Fresh | State::Ready { .. })).count()
                    as u64;
            let attached = self
                .consumers
                .values()
                .filter(|consumer| consumer.group == group && !consumer.detached && !consumer.polls)
                .count();
            assert_eq!((counts.leased, counts.ready + counts.delayed), (leased, waiting));
            assert_eq!(counts.consumers, attached as u32);
        }
        // Messages whose time has come are not waited for any more, or not yet seen by a poll.
        let later = |at_ms: u64| at_ms.checked_sub(self.now.wall_ms).filter(|&in_ms| in_ms > 0);
        let states = self.groups.iter().flat_map(|states| (0..).zip(states));
        let deadlines = states.flat_map(|(offset, state)| {
            let waits = self.stored.waits(offset);
            let expires = waits.expires_at_ms.and_then(later);
            match *state {
                State::Leased { until_ms, .. } => [until_ms.checked_sub(self.now.steady_ms), None],
                State::Ready { not_before_ms, .. } => {
                    [later(not_before_ms.max(waits.deliver_at_ms)), expires]
                }
                State::Fresh => [later(waits.deliver_at_ms), expires],
                _ => [None, None],
            }
        });
        if let Some(earliest) = deadlines.flatten().min() {
            let deadline = self.dispatcher.due_in_ms(self.now);
            assert!(
                deadline.is_some_and(|deadline| deadline <= earliest),
                "{deadline:?} is after {earliest}"
            );
        }
    }
}

/// Returns each message that came back, by group and offset, with its attempt and whether that is spent.
fn listed(returned: &[Returned]) -> BTreeMap<(usize, usize), (u32, bool)> {
    let mut listed = BTreeMap::new();
    for &Returned { key, range, attempt, is_spent } in returned {
        for offset in range.first.get()..range.end().get() {
            assert_eq!(listed.insert((key.group.get() as usize, offset as usize), (attempt, is_spent)), None);
        }
    }
    listed
}
