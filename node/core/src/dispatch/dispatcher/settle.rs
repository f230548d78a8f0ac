//! Ends leases: their consumer settles them or leaves. Its settlements show its progress.

use skein_proto::ids::Offset;

use super::Dispatcher;
use crate::{
    dispatch::{
        ConsumerId, GroupKey, Ready, Refusal, Settlements, Stored,
        consumer::{Consumer, Lease},
        group::Group,
    },
    offsets::{OffsetRange, OffsetSet},
};

impl Dispatcher {
    /// Ends leases whose messages are done.
    pub fn ack_at(&mut self, id: ConsumerId, range: OffsetRange, steady_ms: u64) -> Settlements {
        self.settle(id, range, LeaseAction::Finish, steady_ms)
    }

    /// Ends leases whose messages the core has to take back.
    pub fn nack_at(&mut self, id: ConsumerId, range: OffsetRange, steady_ms: u64) -> Settlements {
        self.settle(id, range, LeaseAction::Return, steady_ms)
    }

    /// Ends a consumer's leases like [`Dispatcher::nack_at`], and treats the range's deliverable messages as leased to
    /// it as well. Returns only the messages that the core has to take back.
    pub fn nack_all_at(
        &mut self,
        id: ConsumerId,
        range: OffsetRange,
        steady_ms: u64,
        stored: &dyn Stored,
    ) -> Settlements {
        if let Some((key, group)) = self.group_of(id).and_then(|key| Some((key, self.groups.get_mut(&key)?)))
        {
            group.ready_backlog(key.queue, range, stored);
        }
        self.nack_sorted(id, range, steady_ms)
    }

    pub(super) fn nack_sorted(&mut self, id: ConsumerId, range: OffsetRange, steady_ms: u64) -> Settlements {
        let key = self.group_of(id);
        let group = key.and_then(|key| self.groups.get_mut(&key));
        let waiting = group.map(|group| group.take_out(range)).unwrap_or_default();
        // The next messages may be small enough for a consumer for which these were too large.
        self.work.extend(key);
        let leases = self.consumers.get(&id).into_iter().flat_map(Consumer::leases);
        let unacked: Vec<_> =
            leases.map(|lease| lease.intersect(range)).filter(|part| !part.is_empty()).collect();
        let unacked = unacked.into_iter().flat_map(|part| self.nack_at(id, part, steady_ms));
        waiting.into_iter().map(|work| (work.range, Ok(work.attempt))).chain(unacked).collect()
    }

    /// Makes leases end `lease_ms` from now.
    pub fn extend_by(
        &mut self,
        id: ConsumerId,
        range: OffsetRange,
        lease_ms: u32,
        steady_ms: u64,
    ) -> Settlements {
        self.settle(id, range, LeaseAction::Extend { lease_ms }, steady_ms)
    }

    /// Notes that a consumer which has left has looked at all that it still holds, by its own report.
    pub fn note_seen(&mut self, id: ConsumerId) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.has_seen_all = true;
        }
    }

    /// Hands nothing to a consumer any more. It keeps the messages that it has seen, like a detached consumer. Others
    /// get the rest, as if it had never been delivered.
    pub fn leave(&mut self, id: ConsumerId, seen: &OffsetSet, stored: &dyn Stored) {
        let Some(consumer) = self.consumers.get(&id) else { return };
        let key = consumer.key;
        let unseen: Vec<_> = consumer.leases().flat_map(|range| seen.gaps(range)).collect();
        self.release_unseen(id, unseen, stored);
        self.detach(id);
        self.offer_turn_to_active(key);
    }

    /// Takes back what a consumer holds of these ranges, as if it had never been delivered.
    #[doc(hidden)]
    pub fn release_unseen(
        &mut self,
        id: ConsumerId,
        ranges: impl IntoIterator<Item = OffsetRange>,
        stored: &dyn Stored,
    ) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        let key = consumer.key;
        let Some(group) = self.groups.get_mut(&key) else { return };
        for unseen in ranges {
            let mut reached = unseen.first;
            while let Some(split) = consumer.end_in(OffsetRange::between(reached, unseen.end())) {
                self.deadlines.split_lease(id, &split);
                let ended = split.ended;
                let Lease { range, attempt, .. } = ended;
                group.leased.remove(range);
                // Some of the messages may be freed by now, or wait to be moved to another queue.
                let open = stored.open_in(key, range);
                open.gaps(range).for_each(|done| group.finish(done));
                let ready = Ready { attempts: attempt.saturating_sub(1), not_before_ms: 0 };
                for left in open.iter() {
                    self.timers.set(key, group.take_back(key.queue, left, ready, stored), stored);
                }
                self.deadlines.end_idling(id, consumer);
                reached = range.end();
            }
        }
        self.work.insert(key);
        self.after_leases_ended(key, id);
    }

    /// The consumer may have credit again, and a single active consumer may have waited for these leases.
    fn after_leases_ended(&mut self, key: GroupKey, id: ConsumerId) {
        self.offer_turn(id);
        self.offer_turn_to_active(key);
        self.forget_if_done(id);
    }

    fn settle(
        &mut self,
        id: ConsumerId,
        range: OffsetRange,
        how: LeaseAction,
        steady_ms: u64,
    ) -> Settlements {
        let mut settlements = Vec::new();
        let Some(consumer) = self.consumers.get_mut(&id) else {
            refuse(&mut settlements, range, range.end());
            return settlements;
        };
        let key = consumer.key;
        let Some(group) = self.groups.get_mut(&key) else {
            return settlements;
        };
        let mut reached = range.first;
        while let Some(split) = consumer.end_in(OffsetRange::between(reached, range.end())) {
            self.deadlines.split_lease(id, &split);
            let ended = split.ended;
            match how {
                LeaseAction::Finish => {
                    group.leased.remove(ended.range);
                    group.finish(ended.range);
                }
                LeaseAction::Return => {
                    group.give_back(ended.range);
                    group.suspects.clear(ended.range);
                    if consumer.is_last_attempt(ended.attempt) {
                        group.exhausted.insert(ended.range);
                    }
                }
                LeaseAction::Extend { lease_ms } => {
                    let until_ms = steady_ms + u64::from(lease_ms);
                    let is_cut_short = lease_ms < group.rules().lease_ms;
                    self.deadlines.leases.insert((until_ms, id, ended.range.first));
                    consumer.grant(Lease { until_ms, is_cut_short, ..ended });
                }
            }
            note_progress(consumer, group, ended.end_place(), how, steady_ms);
            if !how.is_extension() {
                self.deadlines.end_idling(id, consumer);
            }
            refuse(&mut settlements, OffsetRange::between(reached, ended.range.first), group.fresh_from);
            settlements.push((ended.range, Ok(ended.attempt)));
            reached = ended.range.end();
        }
        refuse(&mut settlements, OffsetRange::between(reached, range.end()), group.fresh_from);
        if !how.is_extension() && settlements.iter().any(|(_, result)| *result == Err(Refusal::LeaseLost)) {
            // It is working through deliveries whose leases have expired, and its unacked messages wait behind them.
            consumer.progress.renew(consumer.progress.passed_below(), steady_ms, group.lease_ms());
        }
        if group.rules().by_key {
            // The next messages of a key may be for another consumer, even if this one takes no more.
            self.work.insert(key);
        }
        self.after_leases_ended(key, id);
        settlements
    }
}

/// The effect of a settlement on leases.
#[derive(Debug, Clone, Copy)]
enum LeaseAction {
    Finish,
    Return,
    Extend { lease_ms: u32 },
}

impl LeaseAction {
    const fn is_extension(self) -> bool {
        matches!(self, Self::Extend { .. })
    }
}

/// Renews the leases that may have waited for the message before a place, which the consumer has settled or extended.
fn note_progress(consumer: &mut Consumer, group: &Group, place: u64, how: LeaseAction, steady_ms: u64) {
    let progress = &mut consumer.progress;
    // Extensions can go on for ever, and must not keep a forgotten message from expiring.
    let from = if how.is_extension() { place.max(progress.passed_below()) } else { place };
    progress.renew(from, steady_ms, group.lease_ms());
    // With a filter, the node acks unwanted messages in the consumer's name, ahead of where that is.
    if !how.is_extension() && !group.is_filtered {
        progress.pass(place);
    }
}

/// Adds why messages that a consumer does not hold cannot be settled.
fn refuse(settlements: &mut Settlements, range: OffsetRange, fresh_from: Offset) {
    let (delivered, fresh) = range.split_at(fresh_from);
    for (part, refusal) in [(delivered, Refusal::LeaseLost), (fresh, Refusal::NotDelivered)] {
        if !part.is_empty() {
            settlements.push((part, Err(refusal)));
        }
    }
}
