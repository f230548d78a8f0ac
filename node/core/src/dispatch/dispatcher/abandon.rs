//! Ends leases that their consumer has not settled, because their time is over or it is gone, and decides which of the
//! messages have spent an attempt.
//!
//! A message spends an attempt only if the consumer has evidently begun it: it passed it, stopped at it, or reported it
//! on leaving. If the consumer may have died, all its unacked messages become suspects, and a message spends its last
//! attempt only if it was the only one. None of this applies to a consumer that counts prefetched messages, or pulls:
//! all of its messages spend an attempt.

use std::collections::BTreeMap;

use super::Dispatcher;
use crate::{
    dispatch::{
        ConsumerId, Returned,
        consumer::{Consumer, Lease},
        group::Group,
    },
    offsets::OffsetRange,
};

impl Dispatcher {
    /// Ends the leases whose time is over by the steady clock. Returns the messages, which the core has to take back.
    pub fn expire(&mut self, steady_ms: u64) -> Vec<Returned> {
        let mut returned = Vec::new();
        for (id, leases) in self.take_overdue(steady_ms) {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            let key = consumer.key;
            let Some(group) = self.groups.get_mut(&key) else { continue };
            if leases.iter().any(|lease| consumer.progress.is_new_stall(lease.place)) {
                consumer.note_stall(&leases);
            }
            self.lapsed.extend(leases.iter().map(Lease::end_place).max().map(|below| (id, below)));
            if consumer.detached {
                // Without a stream, this is the only sign of a death.
                after_death(group, consumer, leases, &mut returned);
            } else {
                after_timeout(group, consumer, leases, &mut returned);
            }
            self.offer_turn(id);
            self.offer_turn_to_active(key);
            self.forget_if_done(id);
        }
        returned
    }

    /// Takes the consumers whose leases have expired since the last call, each with the
    /// [place](crate::dispatch::Delivery::place) after the last of these messages.
    pub fn take_lapsed(&mut self) -> Vec<(ConsumerId, u64)> {
        std::mem::take(&mut self.lapsed)
    }

    /// Ends all leases of a consumer that is gone. Returns the messages, which the core has to take back.
    pub(super) fn abandon_all(&mut self, id: ConsumerId, consumer: &mut Consumer) -> Vec<Returned> {
        let leases: Vec<_> = consumer.end_all().collect();
        for lease in &leases {
            self.deadlines.leases.remove(&(lease.until_ms, id, lease.range.first));
        }
        let mut returned = Vec::new();
        if let Some(group) = self.groups.get_mut(&consumer.key) {
            consumer.note_stall(&leases);
            after_death(group, consumer, leases, &mut returned);
        }
        returned
    }

    /// Ends and returns the leases whose time is over, unless their consumer's progress has renewed them. Renewals take
    /// effect only here, so that a settlement costs the same however much its consumer holds.
    fn take_overdue(&mut self, steady_ms: u64) -> BTreeMap<ConsumerId, Vec<Lease>> {
        let mut overdue: BTreeMap<_, Vec<_>> = BTreeMap::new();
        while let Some(&(until_ms, id, first)) = self.deadlines.leases.first()
            && until_ms <= steady_ms
        {
            self.deadlines.leases.pop_first();
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            let Some(lease) = consumer.end(first) else { continue };
            let until_ms = consumer.progress.renewed_until_ms(lease.place);
            if until_ms > steady_ms && !lease.is_cut_short && consumer.pull_limits.is_none() {
                consumer.grant(Lease { until_ms, ..lease });
                self.deadlines.leases.insert((until_ms, id, first));
            } else {
                overdue.entry(id).or_default().push(lease);
            }
        }
        overdue
    }
}

/// Gives back leases of a consumer that is still connected: these messages did not kill it.
fn after_timeout(
    group: &mut Group,
    consumer: &Consumer,
    mut leases: Vec<Lease>,
    returned: &mut Vec<Returned>,
) {
    leases.sort_unstable_by_key(|lease| lease.range.first);
    for lease in leases {
        let begun_count = match consumer.counts_all() {
            true => lease.range.count,
            false => consumer.progress.begun_count(lease.place, lease.range.count),
        };
        group.suspects.clear(OffsetRange::new(lease.range.first, begun_count));
        give_back(group, consumer, lease, begun_count, returned);
    }
}

/// Gives back leases of a consumer that one of its messages may have killed.
fn after_death(
    group: &mut Group,
    consumer: &mut Consumer,
    mut leases: Vec<Lease>,
    returned: &mut Vec<Returned>,
) {
    if consumer.counts_all() {
        return after_timeout(group, consumer, leases, returned);
    }
    // Leases that expire one after the other were held together all the same.
    let unacked_count = consumer.unacked().0 + leases.iter().map(|lease| lease.range.count).sum::<u64>();
    consumer.abandoned_count = consumer.abandoned_count.max(unacked_count);
    let (unacked_count, max_deliveries) = (consumer.abandoned_count, group.rules().max_deliveries);
    let oldest = leases.iter().map(|lease| lease.place).min();
    leases.sort_unstable_by_key(|lease| lease.range.first);
    for lease in leases {
        let Lease { range, attempt, place, .. } = lease;
        let begun_count = match unacked_count == 1 || consumer.has_seen_all {
            true => range.count,
            false => consumer.progress.begun_count(place, range.count),
        };
        group.suspects.add(range, unacked_count);
        if oldest == Some(place) && begun_count > 0 {
            let is_nearly_exhausted = attempt.saturating_add(1) >= max_deliveries;
            group.suspects.single_out(OffsetRange::new(range.first, 1), is_nearly_exhausted);
        }
        let is_spared = attempt >= max_deliveries && unacked_count > 1;
        give_back(group, consumer, lease, if is_spared { 0 } else { begun_count }, returned);
    }
}

/// Puts the messages of a lease on their way back to the core. The first `spent_count` have spent their attempt.
fn give_back(
    group: &mut Group,
    consumer: &Consumer,
    lease: Lease,
    spent_count: u64,
    all: &mut Vec<Returned>,
) {
    let (key, Lease { range, attempt, .. }) = (consumer.key, lease);
    group.give_back(range);
    if consumer.is_last_attempt(attempt) {
        group.exhausted.insert(range);
    }
    let (spent, unspent) = range.split_at(range.first.plus(spent_count));
    for (range, is_spent) in [(spent, true), (unspent, false)] {
        let follows = |last: &Returned| {
            (last.key, last.attempt, last.is_spent, last.range.end()) == (key, attempt, is_spent, range.first)
        };
        match all.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if follows(last) => last.range.count += range.count,
            _ => all.push(Returned { key, range, attempt, is_spent }),
        }
    }
}
