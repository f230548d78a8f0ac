//! A consumer group as its dispatcher sees it: its deliverable messages, and its round robin.

mod invariants;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{Offset, QueueId};

use super::{
    ConsumerId, GroupKey, GroupStart, MessageState, Ready, Rules, Stored, Waiting,
    consumer::Consumer,
    keys::{KeyQueueMax, KeyQueues, LOOKAHEAD_CLAIMED_MAX, LOOKAHEAD_MESSAGES_MAX, LOOKAHEAD_STEP},
    priority_queues::PriorityQueues,
    round_robin::RoundRobin,
    suspects::Suspects,
    timers::NewTimers,
};
use crate::offsets::{OffsetRange, OffsetRuns, OffsetSet};

/// How many separate ranges of given-up messages a group remembers for consumers that reconnect.
const GIVEN_UP_RANGES_MAX: usize = 256;

/// One consumer group. Every offset below `next_offset` is in exactly one state: leased, ready, in its key's queue,
/// delayed, fresh, or not the dispatcher's (acked, dead-lettered, or being returned to the core).
#[derive(Debug)]
pub(super) struct Group {
    rules: Rules,
    /// How often the core had moved the group when the dispatcher got to know it.
    pub(super) seek_count: u32,
    /// Whether it may want only some of the messages.
    pub(super) is_filtered: bool,
    /// The messages that were scanned. Those that come back after that are scanned again.
    pub(super) scanned: OffsetSet,
    /// Whether it is scheduled for a filter scan.
    pub(super) is_scan_scheduled: bool,
    /// Messages from here on were never delivered. They may be delivered in order, or must be sorted first.
    pub(super) fresh_from: Offset,
    pub(super) next_offset: Offset,
    /// Fresh messages that are acked already, in a group that sorts by key. They are left out when their turn comes.
    skipped: OffsetSet,
    /// The end of the grace period after a change of leader, by the steady clock; 0 once it is over.
    pub(super) grace_until_ms: u64,
    /// Nothing is delivered before this steady time, as a backoff.
    pub(super) paused_until_ms: u64,
    /// Whether an operator has stopped its deliveries.
    pub(super) is_paused: bool,
    /// Whether nothing is delivered or expired until the caller says so.
    pub(super) is_held: bool,
    /// The same, for all groups of its queue.
    pub(super) is_suspended: bool,
    /// Whether the caller wants to know when its ready messages may have changed.
    pub(super) is_watched: bool,
    /// Messages from here on have just arrived, and do not expire before the consumers have had a turn.
    pub(super) arrived_from: Option<Offset>,
    pub(super) suspects: Suspects,
    /// Returned messages that have reached their consumer's limit of attempts, until the caller takes them.
    pub(super) exhausted: OffsetSet,
    /// Messages that have expired while they could not be handed out, or may have.
    pub(super) overdue: Vec<OffsetRange>,
    /// The highest offsets that were given up under this leader. The core counts them as acked once they are gone.
    pub(super) given_up: OffsetSet,
    /// The consumers that have come back, by their former ids.
    pub(super) back: BTreeMap<ConsumerId, ConsumerId>,
    /// How many consumers there were under an earlier leader, according to those that have come back.
    pub(super) back_expected: usize,
    ready: PriorityQueues,
    /// Deliverable messages whose order by key matters.
    keys: KeyQueues,
    /// Messages that are deliverable later.
    delayed: OffsetRuns<Ready>,
    pub(super) leased: OffsetSet,
    /// Messages on their way back to the core.
    returning: OffsetSet,
    /// All consumers, including those that only keep leases.
    pub(super) consumers: BTreeSet<ConsumerId>,
    /// The consumers that take messages: the highest priority first, and then the oldest.
    pub(super) attached: BTreeSet<(Reverse<i32>, ConsumerId)>,
    /// The consumers with credit. May contain a few that cannot take messages, which are skipped.
    pub(super) round_robin: RoundRobin,
    /// The consumer that takes messages, if only one may.
    pub(super) active: Option<ConsumerId>,
    /// The consumer that was active on an earlier stream. It goes before others of its priority.
    pub(super) preferred: Option<ConsumerId>,
    /// The consumer that must stay the only one.
    pub(super) exclusive: Option<ConsumerId>,
    /// How many consumers count their prefetched messages.
    pub(super) counting: u32,
    /// The most messages that all consumers hold, until one of them gets more credit.
    pub(super) unacked_max: u64,
    /// Whether consumers have come.
    pub(super) has_begun: bool,
    pub(super) delivered_total: u64,
}

/// Messages that could be delivered together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Work {
    pub(super) range: OffsetRange,
    /// The attempt that their delivery will be.
    pub(super) attempt: u32,
}

impl Group {
    /// Creates a group that has nothing to deliver yet but fresh messages.
    pub(super) fn new(start: &GroupStart, key_queue_max: KeyQueueMax) -> Self {
        Self {
            rules: start.rules,
            seek_count: start.seek_count,
            is_filtered: start.is_filtered,
            scanned: OffsetSet::new(),
            is_scan_scheduled: false,
            fresh_from: start.fresh_from,
            next_offset: start.next_offset.max(start.fresh_from),
            skipped: OffsetSet::new(),
            grace_until_ms: start.held_back_until_ms,
            paused_until_ms: 0,
            is_paused: false,
            is_held: false,
            is_suspended: false,
            is_watched: false,
            arrived_from: None,
            suspects: Suspects::default(),
            exhausted: OffsetSet::default(),
            overdue: Vec::new(),
            given_up: OffsetSet::new(),
            back: BTreeMap::new(),
            back_expected: 0,
            ready: PriorityQueues::new(start.rules.lower_percent),
            keys: KeyQueues::new(key_queue_max),
            delayed: OffsetRuns::new(),
            leased: OffsetSet::new(),
            returning: OffsetSet::new(),
            consumers: BTreeSet::new(),
            attached: BTreeSet::new(),
            round_robin: RoundRobin::default(),
            active: None,
            preferred: None,
            exclusive: None,
            counting: 0,
            unacked_max: 0,
            has_begun: false,
            delivered_total: 0,
        }
    }

    pub(super) const fn rules(&self) -> Rules {
        self.rules
    }

    /// Returns how long a lease lasts that begins now.
    pub(super) fn lease_ms(&self) -> u32 {
        if is_planted(Bug::LeaseCutShort) { self.rules.lease_ms / 1_000 } else { self.rules.lease_ms }
    }

    /// Whether this consumer may take a turn. If only one is active, it waits until no other consumer holds anything
    /// and nothing is on its way back, so that no message overtakes an earlier one. As in AMQP, one that counts what it
    /// has prefetched does not wait.
    pub(super) fn may_take(&self, id: ConsumerId, consumer: &Consumer) -> bool {
        !self.rules.single_active
            || is_planted(Bug::AllActive)
            || (self.active == Some(id)
                && (consumer.options.counts_prefetched
                    || (self.leased.len() == consumer.unacked().0 && self.returning.is_empty())))
    }

    /// Whether it waits for its former consumers, or for the caller.
    pub(super) const fn is_waiting(&self) -> bool {
        self.grace_until_ms > 0 || self.is_held || self.is_suspended
    }

    /// Notes how many messages a consumer may hold from now on; a polling one, with its next message.
    pub(super) fn update_unacked_max(&mut self, consumer: &mut Consumer) {
        let (unacked, _) = consumer.unacked();
        let unacked_max =
            if consumer.options.polls { unacked + 1 } else { unacked.max(consumer.credit.messages.into()) };
        self.unacked_max =
            self.unacked_max - std::mem::replace(&mut consumer.unacked_max, unacked_max) + unacked_max;
    }

    /// Stops counting a consumer as one, and takes it out of the round robin.
    pub(super) fn unattach(&mut self, id: ConsumerId, consumer: &mut Consumer) {
        self.attached.remove(&(Reverse(consumer.priority), id));
        self.round_robin.remove(id, consumer);
        self.exclusive.take_if(|exclusive| *exclusive == id);
    }

    /// Returns the messages that [`Group::ready_count`] counts: the highest priority first, and then the oldest.
    pub(super) fn ready_ranges(&self) -> impl Iterator<Item = OffsetRange> {
        let fresh = OffsetRange::between(self.fresh_from, self.next_offset);
        self.ready.in_order().chain(self.keys.waiting()).chain(self.skipped.gaps(fresh))
    }

    /// Removes the first messages of one of [`Group::ready_ranges`].
    pub(super) fn remove_ready(&mut self, range: OffsetRange) {
        if range.first == self.fresh_from {
            self.advance_fresh(range.end());
        } else {
            self.expire(range);
        }
    }

    /// Returns the next messages to deliver: sorted or returned ones go before fresh ones.
    pub(super) fn next_work(&self) -> Option<Work> {
        let ready = self.ready.first();
        if let Some((first, attempts)) = self.keys.first()
            && ready.is_none_or(|(range, _)| first < range.first)
        {
            return Some(Work { range: OffsetRange::new(first, 1), attempt: attempts.saturating_add(1) });
        }
        if let Some((range, attempts)) = ready {
            return Some(Work { range, attempt: attempts.saturating_add(1) });
        }
        let range = OffsetRange::between(self.fresh_from, self.next_offset);
        (!range.is_empty() && !self.rules.by_key).then_some(Work { range, attempt: 1 })
    }

    /// Returns everything that can be delivered, if priorities alone decide the order.
    pub(super) fn by_priority(&self) -> Option<&PriorityQueues> {
        let decides = self.ready.are_several() && !self.ready.are_shared() && !self.rules.by_key;
        (decides && self.suspects.is_empty() && self.fresh_from >= self.next_offset).then_some(&self.ready)
    }

    /// Notes that everything in [`Group::by_priority`] is being delivered.
    pub(super) fn take_all(&mut self) {
        self.ready.clear();
    }

    /// Puts back messages of [`Group::by_priority`] that are not delivered after all.
    pub(super) fn put_back(&mut self, range: OffsetRange, attempts: u32, priority: u8) {
        self.ready.insert(range, attempts, priority);
    }

    /// Whether there are messages that could be sorted, but have not been.
    pub(super) fn can_scan_ahead(&self) -> bool {
        self.rules.by_key && self.fresh_from < self.next_offset
    }

    /// Sorts some more messages, however many wait already: none of those can be delivered. Subtracts them from
    /// `budget`.
    pub(super) fn scan_ahead(&mut self, queue: QueueId, stored: &dyn Stored, budget: &mut u64) -> NewTimers {
        // There may be a long stretch without messages, such as those that were published twice.
        let retained = stored.next_kept(queue, self.fresh_from).unwrap_or(self.next_offset);
        self.advance_fresh(retained.clamp(self.fresh_from, self.next_offset));
        *budget = budget.saturating_sub(LOOKAHEAD_STEP);
        self.sort_ahead(queue, LOOKAHEAD_STEP, stored)
    }

    /// See [`KeyQueues::refill`].
    pub(super) fn refill_keys(&mut self, queue: QueueId, stored: &dyn Stored, budget: &mut u64) {
        if self.keys.needs_refill() {
            self.keys.refill(queue, stored, budget);
        }
    }

    /// Returns how many messages are deliverable now, or will be once those before them are settled.
    pub(super) fn ready_count(&self) -> u64 {
        self.ready.len() + self.keys.len() + self.next_offset.since(self.fresh_from) - self.skipped.len()
    }

    /// Returns how many entries the order of keys takes in memory.
    #[cfg(test)]
    pub(super) fn key_entry_count(&self) -> usize {
        self.keys.entry_count()
    }

    pub(super) const fn delayed_count(&self) -> u64 {
        self.delayed.len()
    }

    /// Returns the size and the delay of each run of delayed messages, lowest offsets first.
    pub(super) fn delayed_runs(&self) -> impl Iterator<Item = (u64, Ready)> {
        self.delayed.iter().map(|(range, ready)| (range.count, *ready))
    }

    /// Returns how many of the ready messages wait for an earlier one with their key.
    pub(super) fn behind_key_count(&self) -> u64 {
        self.keys.len() - self.keys.open_count()
    }

    pub(super) fn state_of_unleased(&self, offset: Offset) -> MessageState {
        let range = OffsetRange::new(offset, 1);
        let is_next =
            || !self.ready.overlapping(range).is_empty() || self.keys.open_in(range).next().is_some();
        match self.delayed.overlapping(range).next() {
            Some((_, ready)) => MessageState::Delayed(ready.not_before_ms),
            None if self.returning.contains(offset) => MessageState::Returning,
            None if self.rules.by_key && offset < self.fresh_from && !is_next() => MessageState::BehindKey,
            None => MessageState::Ready,
        }
    }

    /// Notes that the first messages of the next work, `range`, were delivered.
    pub(super) fn lease(&mut self, range: OffsetRange) {
        if range.first == self.fresh_from {
            self.fresh_from = range.end();
        } else if !self.keys.take(range.first) {
            self.ready.take_first(range);
        }
        self.leased.insert(range);
    }

    /// Notes that leased messages are on their way back to the core.
    pub(super) fn give_back(&mut self, range: OffsetRange) {
        self.leased.remove(range);
        self.returning.insert(range);
    }

    /// Notes that messages are done, so that the next ones with the same key can follow.
    pub(super) fn finish(&mut self, range: OffsetRange) {
        self.returning.remove(range);
        self.keys.finish(range);
        self.suspects.clear(range);
    }

    /// Leases the messages that no consumer holds of a range that an earlier leader delivered, up to `count_max`.
    /// Returns the parts with their attempts. Of each key, only the first waiting message is leased: if one comes
    /// before a claimed message, it was not done after all.
    pub(super) fn resume(&mut self, range: OffsetRange, count_max: u32) -> Vec<Work> {
        // The earlier leader delivered in order, so messages before the range may have been delivered as well.
        let range = self.reach(range);
        let mut left = u64::from(count_max);
        let mut free = Vec::new();
        let keyed =
            self.keys.open_in(range).map(|(offset, attempts)| (OffsetRange::new(offset, 1), attempts));
        for (run, attempts) in self.ready.overlapping(range).into_iter().chain(keyed) {
            let taken = OffsetRange::new(run.first, run.count.min(left));
            if taken.is_empty() {
                break;
            }
            left -= taken.count;
            free.push(Work { range: taken, attempt: attempts.saturating_add(1) });
        }
        for work in &free {
            // The messages may be in any priority queue.
            if !self.keys.take(work.range.first) && !is_planted(Bug::LeaseGrantedTwice) {
                self.ready.remove(work.range);
            }
            self.leased.insert(work.range);
        }
        free
    }

    /// Remembers that messages were given up, and forgets the lowest offsets beyond the limit.
    pub(super) fn note_given_up(&mut self, range: OffsetRange) {
        self.given_up.insert(range);
        while self.given_up.range_count() > GIVEN_UP_RANGES_MAX {
            let Some(lowest) = self.given_up.iter().next() else { break };
            self.given_up.remove(lowest);
        }
    }

    /// Returns the messages of a range that are deliverable again after this attempt or a later one.
    pub(super) fn back_since(&self, range: OffsetRange, attempt: u32) -> Vec<OffsetRange> {
        self.sorted_in(range).filter(|(_, attempts)| *attempts >= attempt).map(|(part, _)| part).collect()
    }

    /// Returns the deliverable messages of a range, except fresh ones, with their attempts.
    fn sorted_in(&self, range: OffsetRange) -> impl Iterator<Item = (OffsetRange, u32)> {
        let keyed =
            self.keys.overlapping(range).map(|(offset, attempts)| (OffsetRange::new(offset, 1), attempts));
        self.ready.overlapping(range).into_iter().chain(keyed)
    }

    /// Takes out the deliverable messages of a range, as if they had been delivered and were on their way back.
    pub(super) fn take_out(&mut self, range: OffsetRange) -> Vec<Work> {
        let range = self.reach(range);
        let work = |(range, attempts): (_, u32)| Work { range, attempt: attempts.saturating_add(1) };
        let taken: Vec<_> = self.sorted_in(range).map(work).collect();
        for work in &taken {
            // The messages may be in any priority queue.
            if !self.keys.take(work.range.first) {
                self.ready.remove(work.range);
            }
            self.returning.insert(work.range);
        }
        taken
    }

    /// Sorts the messages of a range that wait in the backlog of their keys, so that they can be taken out.
    pub(super) fn ready_backlog(&mut self, queue: QueueId, range: OffsetRange, stored: &dyn Stored) {
        let range = self.reach(range);
        for run in self.keys.take_backlog(range) {
            waiting_parts(queue, run, true, stored).iter().for_each(|part| self.make_ready(part, 0));
        }
    }

    /// Treats fresh messages up to the end of a range like those that came back, so that some can be taken out of the
    /// middle. Returns the part of the range that can be reached.
    fn reach(&mut self, range: OffsetRange) -> OffsetRange {
        let range = range.intersect(OffsetRange::between(Offset::ZERO, self.reachable_end()));
        if !range.is_empty() && range.end() > self.fresh_from {
            self.ready.insert(OffsetRange::between(self.fresh_from, range.end()), 0, 0);
            self.fresh_from = range.end();
        }
        range
    }

    /// If keys matter, messages have to be sorted before anything can happen to them.
    const fn reachable_end(&self) -> Offset {
        if self.rules.by_key { self.fresh_from } else { self.next_offset }
    }

    /// Returns where there may be messages that the group does not want, and that no consumer comes across.
    pub(super) fn unscanned(&self) -> OffsetRange {
        let is_left_alone = self.attached.is_empty() && self.grace_until_ms == 0;
        let end = if self.is_filtered && is_left_alone { self.reachable_end() } else { Offset::ZERO };
        OffsetRange::between(self.scanned.first_gap(Offset::ZERO), end)
    }

    /// Removes and returns the messages of a range that wait, fresh ones included.
    pub(super) fn pass_over(&mut self, range: OffsetRange) -> Vec<OffsetRange> {
        let range = self.reach(range);
        self.expire(range)
    }

    /// Like [`Group::pass_over`], also for messages that lie beyond those that are sorted by key.
    pub(super) fn skip(&mut self, range: OffsetRange) {
        self.pass_over(range);
        self.skipped.insert(range.intersect(OffsetRange::between(self.fresh_from, self.next_offset)));
        self.advance_fresh(self.fresh_from);
    }

    /// Treats waiting messages as if they were on their way back to the core.
    pub(super) fn await_returns(&mut self, key: GroupKey, messages: &OffsetSet, stored: &dyn Stored) {
        for range in messages.iter() {
            self.pass_over(range).into_iter().for_each(|part| self.returning.insert(part));
        }
        self.hold_up_keys(key, stored);
    }

    /// Lets the fresh messages begin at the first one from an offset on that is not skipped.
    fn advance_fresh(&mut self, from: Offset) {
        self.fresh_from = self.skipped.first_gap(from);
        self.skipped.remove(OffsetRange::between(Offset::ZERO, self.fresh_from));
    }

    /// Makes messages deliverable again, as far as they were delivered.
    pub(super) fn take_back(
        &mut self,
        queue: QueueId,
        range: OffsetRange,
        ready: Ready,
        stored: &dyn Stored,
    ) -> NewTimers {
        self.returning.remove(range);
        let delivered = OffsetRange::between(Offset::ZERO, self.fresh_from);
        // Leave out leased messages: no message has two holders.
        let free: Vec<_> = self.leased.gaps(range.intersect(delivered)).collect();
        let mut timers = NewTimers::default();
        for part in free {
            self.ready.remove(part);
            self.delayed.remove(part);
            self.keys.remove(part);
            self.scanned.remove(part);
            self.place(queue, part, ready, stored, &mut timers);
        }
        timers
    }

    /// Sorts the fresh messages, unless they may be delivered in order. If only keys matter, sorts no more than needed.
    pub(super) fn sort(&mut self, queue: QueueId, stored: &dyn Stored) -> NewTimers {
        self.sort_ahead(queue, LOOKAHEAD_MESSAGES_MAX.saturating_sub(self.keys.len()), stored)
    }

    /// Sorts as far as an earlier leader may have, if consumers claim messages from there.
    pub(super) fn sort_for(&mut self, queue: QueueId, claimed: Offset, stored: &dyn Stored) -> NewTimers {
        if !self.rules.by_key {
            return NewTimers::default();
        }
        let ahead = claimed.get().saturating_add(1).saturating_sub(self.fresh_from.get());
        let timers = self.sort_ahead(queue, ahead.min(LOOKAHEAD_CLAIMED_MAX), stored);
        self.refill_keys(queue, stored, &mut { LOOKAHEAD_CLAIMED_MAX });
        timers
    }

    /// Sorts the fresh messages; if only keys matter, no more than `capacity`.
    fn sort_ahead(&mut self, queue: QueueId, capacity: u64, stored: &dyn Stored) -> NewTimers {
        const FRESH: Ready = Ready { attempts: 0, not_before_ms: 0 };
        let mut timers = NewTimers::default();
        if !stored.is_ordinary(queue) {
            // Each message has to be watched for when it expires.
            for run in self.keys.take_backlog(OffsetRange::between(Offset::ZERO, self.fresh_from)) {
                self.place(queue, run, FRESH, stored, &mut timers);
            }
        }
        let end = match (stored.is_ordinary(queue), self.rules.by_key) {
            (true, false) => self.fresh_from,
            (true, true) => self.next_offset.min(OffsetRange::new(self.fresh_from, capacity).end()),
            (false, _) => self.next_offset,
        };
        let fresh = OffsetRange::between(self.fresh_from, end);
        if !fresh.is_empty() {
            let parts: Vec<_> = self.skipped.gaps(fresh).collect();
            self.advance_fresh(end);
            for part in parts {
                self.place(queue, part, FRESH, stored, &mut timers);
            }
        }
        timers
    }

    /// Changes the rules of the group, also for messages that wait already.
    pub(super) fn change_rules(&mut self, key: GroupKey, rules: Rules, stored: &dyn Stored) -> NewTimers {
        let queue = key.queue;
        let is_resorted = rules.by_key != self.rules.by_key;
        self.rules = rules;
        self.ready.set_lower_percent(rules.lower_percent);
        let mut timers = NewTimers::default();
        let all = OffsetRange::between(Offset::ZERO, self.fresh_from);
        if is_resorted {
            let mut waiting: Vec<_> = self.sorted_in(all).collect();
            waiting.extend(self.keys.take_backlog(all).into_iter().map(|run| (run, 0)));
            self.ready.remove(all);
            self.keys.clear();
            self.hold_up_keys(key, stored);
            for (range, attempts) in waiting {
                self.place(queue, range, Ready { attempts, not_before_ms: 0 }, stored, &mut timers);
            }
        } else {
            for (range, _) in self.ready.overlapping(all) {
                note_expiries(queue, range, stored, &mut timers);
            }
            for (offset, _) in self.keys.overlapping(all) {
                note_expiries(queue, OffsetRange::new(offset, 1), stored, &mut timers);
            }
        }
        for (range, _) in self.delayed.iter() {
            note_expiries(queue, range, stored, &mut timers);
        }
        let NewTimers { delays, expiries } = self.sort(queue, stored);
        timers.delays.extend(delays);
        timers.expiries.extend(expiries);
        if !rules.by_key {
            // Fresh messages are delivered without being sorted from now on.
            for range in std::mem::take(&mut self.skipped).iter() {
                self.pass_over(range);
            }
        }
        timers
    }

    /// Makes messages hold up their key if a consumer holds them, or gave them back and they are not deliverable yet.
    fn hold_up_keys(&mut self, key: GroupKey, stored: &dyn Stored) {
        if !self.rules.by_key {
            return;
        }
        let delayed = self.delayed.iter().filter(|(_, ready)| ready.attempts > 0).map(|(range, _)| range);
        // Leased or returning messages may have been dead-lettered since, and no event would release their keys.
        let out = self.leased.iter().chain(self.returning.iter());
        let out = out.flat_map(|range| stored.open_in(key, range).iter().collect::<Vec<_>>());
        for range in out.chain(delayed).collect::<Vec<_>>() {
            let parts = waiting_parts(key.queue, range, true, stored).into_iter();
            for part in parts.filter(|part| part.key_slot != 0) {
                self.keys.hold(part.key_slot, part.range);
            }
        }
    }

    /// Makes the delayed messages of a range deliverable whose time has come. Others of the range may be gone by now.
    pub(super) fn release(&mut self, queue: QueueId, range: OffsetRange, now_ms: u64, stored: &dyn Stored) {
        let delayed = self.delayed.overlapping(range).map(|(part, &ready)| (part, ready));
        let due: Vec<_> = delayed.filter(|(_, ready)| ready.not_before_ms <= now_ms).collect();
        for (part, Ready { attempts, .. }) in due {
            self.delayed.remove(part);
            for part in waiting_parts(queue, part, self.rules.by_key, stored) {
                self.make_ready(&part, attempts);
            }
        }
    }

    /// Removes and returns the messages of a range that no consumer holds.
    pub(super) fn expire(&mut self, range: OffsetRange) -> Vec<OffsetRange> {
        let delayed: Vec<_> = self.delayed.overlapping(range).map(|(part, _)| part).collect();
        for &part in &delayed {
            self.keys.finish(part);
        }
        let backlog = self.keys.take_backlog(range);
        let ready = self.ready.overlapping(range).into_iter().map(|(part, _)| part);
        let keyed = self.keys.overlapping(range).map(|(offset, _)| OffsetRange::new(offset, 1));
        let expired: Vec<_> = ready.chain(keyed).chain(backlog).chain(delayed).collect();
        expired.iter().for_each(|part| self.suspects.clear(*part));
        self.ready.remove(range);
        self.keys.remove(range);
        self.delayed.remove(range);
        expired
    }

    /// Forgets messages that are not kept. Leases continue: their acks are accepted, and change nothing.
    pub(super) fn forget(&mut self, missing: OffsetRange) {
        self.ready.remove(missing);
        self.delayed.remove(missing);
        self.keys.remove(missing);
        self.finish(missing);
        if missing.contains(self.fresh_from) {
            self.advance_fresh(missing.end());
            self.next_offset = self.next_offset.max(missing.end());
        }
    }

    /// Puts messages where they belong: with those that can be delivered now, or with those that wait.
    fn place(
        &mut self,
        queue: QueueId,
        range: OffsetRange,
        ready: Ready,
        stored: &dyn Stored,
        timers: &mut NewTimers,
    ) {
        let may_stay_in_backlog = ready.attempts == 0 && stored.is_ordinary(queue);
        for part in waiting_parts(queue, range, self.rules.by_key, stored) {
            let Waiting { range, deliver_at_ms, expires_at_ms, key_slot, .. } = part;
            let deliver_at_ms = if is_planted(Bug::DeliveredEarly) { 0 } else { deliver_at_ms };
            let not_before_ms = ready.not_before_ms.max(deliver_at_ms);
            if not_before_ms == 0 && key_slot != 0 && may_stay_in_backlog {
                self.keys.offer(key_slot, range);
            } else if not_before_ms == 0 {
                self.make_ready(&part, ready.attempts);
            } else {
                self.delayed.insert(range, Ready { not_before_ms, ..ready });
                timers.delays.push((not_before_ms, range));
                if key_slot != 0 && ready.attempts > 0 {
                    // Later messages of its key wait for it. A message that was never delivered only takes its place
                    // when it is due.
                    self.keys.hold(key_slot, range);
                }
            }
            timers.expiries.extend(expires_at_ms.map(|at_ms| (at_ms, range)));
        }
    }

    fn make_ready(&mut self, part: &Waiting, attempts: u32) {
        match part.key_slot {
            0 => self.ready.insert(part.range, attempts, part.priority),
            slot => self.keys.insert(slot, part.range, attempts),
        }
    }
}

fn note_expiries(queue: QueueId, range: OffsetRange, stored: &dyn Stored, timers: &mut NewTimers) {
    for Waiting { range, expires_at_ms, .. } in waiting_parts(queue, range, false, stored) {
        timers.expiries.extend(expires_at_ms.map(|at_ms| (at_ms, range)));
    }
}

/// Returns the parts of a range that wait for the same, and that have the same key if `by_key`. Leaves out messages
/// that are not kept, unless all of the queue's messages are ordinary and keys do not matter.
pub(super) fn waiting_parts(
    queue: QueueId,
    range: OffsetRange,
    by_key: bool,
    stored: &dyn Stored,
) -> Vec<Waiting> {
    if stored.is_ordinary(queue) && !by_key {
        return vec![Waiting::ordinary(range)];
    }
    let mut parts: Vec<Waiting> = Vec::new();
    stored.visit_waiting(queue, range.first, &mut |next| {
        if next.range.first >= range.end() {
            return false;
        }
        let key_slot = if by_key { next.key_slot } else { 0 };
        let part = Waiting { range: next.range.intersect(range), key_slot, ..next };
        match parts.last_mut() {
            Some(last) if last.range.end() == part.range.first && part.waits_as(last) => {
                last.range.count += part.range.count;
            }
            _ => parts.push(part),
        }
        next.range.end() < range.end()
    });
    parts
}
