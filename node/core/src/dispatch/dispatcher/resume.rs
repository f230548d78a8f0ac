//! Resumes an earlier leader's deliveries: consumers reconnect, and the group waits for them.

use skein_proto::{ids::Offset, limits::GROUP_CONSUMERS_MAX};

use super::{Dispatcher, retained_parts};
use crate::{
    dispatch::{Claim, ConsumerId, GroupKey, Now, Stored, group::Work},
    offsets::{OffsetRange, OffsetSet},
};

/// How many times its credit a consumer may claim. It claims its unacked messages, which are within its credit, and its
/// unanswered settlements, each of which had freed credit for as many messages again.
const CLAIMED_CREDITS_MAX: u32 = 8;

/// The state that a reconnected consumer resumes with.
#[derive(Debug)]
pub struct Resumption {
    /// The messages that it holds again.
    pub held: OffsetSet,
    /// Its ids from before, which have ended.
    pub former: Vec<ConsumerId>,
}

impl Dispatcher {
    /// Restores a reconnected consumer's leases from its lost stream, up to a few times its credit, except for messages
    /// that are settled or leased to another consumer. Its former id can no longer take or settle messages; that id's
    /// other messages count as never delivered.
    ///
    /// Messages that it returned in an attempt that has ended are left to other consumers: an earlier leader may have
    /// delivered them to one that has yet to reconnect.
    ///
    /// If the group is in its grace period, that now lasts until `others_until_ms` at most, by the steady clock, so
    /// that the other consumers can come back as well. It ends early when all have.
    pub fn resume(
        &mut self,
        id: ConsumerId,
        claim: &Claim,
        now: Now,
        others_until_ms: u64,
        stored: &dyn Stored,
    ) -> Resumption {
        let former = self.former(id, claim);
        for former in &former {
            self.leave(*former, &OffsetSet::new(), stored);
        }
        let mut resumed = Resumption { held: OffsetSet::new(), former };
        // The consumer may hold messages that were not due yet when this leader took over.
        self.release_due(now.wall_ms, stored);
        let Some(consumer) = self.consumers.get_mut(&id) else { return resumed };
        let key = consumer.key;
        let Some(group) = self.groups.get_mut(&key) else { return resumed };
        if let Some(last) = claim.held.iter().map(|range| range.end()).max() {
            let last_claimed = Offset::new(last.get().saturating_sub(1));
            self.timers.set(key, group.sort_for(key.queue, last_claimed, stored), stored);
        }
        let until_ms = now.steady_ms.saturating_add(u64::from(group.rules().lease_ms));
        // Credit does not bound these consumers' leases: it may have been lowered, or does not apply.
        let is_unbounded = consumer.options.polls || consumer.options.counts_prefetched;
        // A single active consumer's successor may hold older messages by now, which these would overtake.
        let is_replaced =
            group.rules().single_active && group.grace_until_ms <= now.steady_ms && !group.leased.is_empty();
        let most = if is_replaced {
            0
        } else if is_unbounded {
            u32::MAX
        } else {
            consumer.credit.messages.saturating_mul(CLAIMED_CREDITS_MAX)
        };
        let returned = claim.returned.iter();
        let done: OffsetSet =
            returned.flat_map(|(range, &attempt)| group.back_since(range, attempt)).collect();
        for range in claim.held.iter().flat_map(|range| done.gaps(*range)) {
            let left = most.saturating_sub(u32::try_from(consumer.unacked().0).unwrap_or(u32::MAX));
            for Work { range, attempt } in group.resume(range, left) {
                for (part, bytes) in retained_parts(group, key.queue, range, stored) {
                    let lease = consumer.next_lease(part, attempt, bytes, until_ms);
                    consumer.grant(lease);
                    // It lost its stream, not its life.
                    group.suspects.clear(part);
                    self.deadlines.leases.insert((until_ms, id, part.first));
                    resumed.held.insert(part);
                }
            }
        }
        group.update_unacked_max(consumer);
        // The group does not wait for a consumer without a former id, such as one whose first attempt has failed.
        if claim.before != ConsumerId::NOBODY {
            consumer.before = Some(claim.before);
            group.back.insert(claim.before, id);
        }
        let expected = usize::try_from(claim.group_consumers).unwrap_or(usize::MAX).min(GROUP_CONSUMERS_MAX);
        group.back_expected = group.back_expected.max(expected);
        let are_all_back = (1..=group.back.len()).contains(&group.back_expected);
        if consumer.options.counts_prefetched && resumed.held.len() == group.leased.len().max(1) {
            self.keep_active(key, id);
        }
        self.shorten_grace(key, if are_all_back { now.steady_ms } else { others_until_ms });
        self.offer_turn(id);
        resumed
    }

    /// Returns the parts of a range that were recently given up, even if they have been moved or dropped since.
    #[doc(hidden)]
    pub fn recently_given_up(&self, key: GroupKey, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        self.groups.get(&key).into_iter().flat_map(move |group| group.given_up.overlapping(range))
    }

    /// Prefers the consumer that holds all leases, unless the summary's active one is back. After two quick failovers,
    /// the summary may name a consumer by an id that it never learned.
    fn keep_active(&mut self, key: GroupKey, id: ConsumerId) {
        if let Some(group) = self.groups.get_mut(&key).filter(|group| group.grace_until_ms > 0)
            && (group.preferred.is_none() || group.preferred != group.active)
        {
            group.preferred = Some(id);
            self.choose_active(key);
        }
    }

    /// Lets a group's grace period, if it is in one, end by this time of the steady clock.
    pub fn shorten_grace(&mut self, key: GroupKey, until_ms: u64) {
        if let Some(group) = self.groups.get_mut(&key).filter(|group| group.grace_until_ms > until_ms) {
            self.deadlines.grace_periods.remove(&(group.grace_until_ms, key));
            group.grace_until_ms = until_ms;
            self.deadlines.grace_periods.insert((until_ms, key));
        }
    }

    /// Returns the former ids of this consumer that are still known: the one on the stream that is lost, and the one on
    /// a stream whose first response it never got.
    fn former(&self, id: ConsumerId, claim: &Claim) -> Vec<ConsumerId> {
        let Some(key) = self.group_of(id) else { return Vec::new() };
        let unanswered = self.groups.get(&key).and_then(|group| group.back.get(&claim.before).copied());
        let former = [Some(claim.before), unanswered].into_iter().flatten();
        former.filter(|former| *former != id && self.group_of(*former) == Some(key)).collect()
    }

    /// Tells a group in its grace period how many consumers it had under the earlier leader, and which was active.
    pub fn await_consumers(&mut self, key: GroupKey, count: u32, active: Option<ConsumerId>) {
        if let Some(group) = self.groups.get_mut(&key) {
            group.back_expected = usize::try_from(count).unwrap_or(usize::MAX).min(GROUP_CONSUMERS_MAX);
            group.preferred = active;
        }
    }

    /// Returns how many consumers a group had under an earlier leader while it waits for them, and then 0.
    pub fn expected(&self, key: GroupKey) -> u32 {
        let in_grace = self.groups.get(&key).filter(|group| group.grace_until_ms > 0);
        in_grace.map_or(0, |group| u32::try_from(group.back_expected).unwrap_or(u32::MAX))
    }

    /// Takes the groups that have left their grace period since the last call.
    pub fn take_released(&mut self) -> Vec<GroupKey> {
        std::mem::take(&mut self.released)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        dispatch::{
            Credit,
            tests::{
                key,
                scenarios::{ALL_RETAINED, NEW, PLENTY, at, id},
            },
        },
        offsets::OffsetRuns,
    };

    #[test]
    fn the_consumer_that_holds_the_messages_stays_active_under_any_former_id() {
        let (mut dispatcher, mut start) = (Dispatcher::new(), NEW);
        (start.rules.single_active, start.next_offset, start.held_back_until_ms) = (true, Offset::new(3), 9);
        dispatcher.add_group(key(1), start, &ALL_RETAINED);
        dispatcher.await_consumers(key(1), 2, Some(id(9)));
        for consumer in [id(2), id(3)] {
            dispatcher.add_consumer(key(1), consumer, PLENTY, 0).unwrap();
        }
        dispatcher.consumers.get_mut(&id(3)).unwrap().options.counts_prefetched = true;
        let held = vec![OffsetRange::new(Offset::ZERO, 1)];
        let claim = Claim { held, returned: OffsetRuns::new(), group_consumers: 2, before: id(1), run: None };
        dispatcher.resume(id(3), &claim, at(0), 5, &ALL_RETAINED);
        assert_eq!(dispatcher.occupancy(key(1)).active, Some(id(3)));
    }

    #[test]
    fn the_highest_given_up_offsets_are_remembered_unless_redriven_or_acked() {
        let (mut dispatcher, mut start) = (Dispatcher::new(), NEW);
        (start.fresh_from, start.next_offset) = (Offset::new(600), Offset::new(600));
        dispatcher.add_group(key(1), start, &ALL_RETAINED);
        let message = |number: u64| OffsetRange::new(Offset::new(2 * number), 1);
        (0..300).for_each(|number| dispatcher.handle_dead_lettered(key(1), message(number)));
        dispatcher.handle_returned(key(1), message(299), 0, 0, &ALL_RETAINED);
        dispatcher.skip(key(1), message(298), &ALL_RETAINED);
        let remembered = dispatcher.recently_given_up(key(1), OffsetRange::new(Offset::ZERO, 600));
        assert_eq!(Vec::from_iter(remembered), Vec::from_iter((44..298).map(message)));
    }

    #[test]
    fn a_single_active_consumer_resumes_nothing_beside_its_successor() {
        for (single_active, resumed) in [(false, 2), (true, 0)] {
            let (mut dispatcher, mut start) = (Dispatcher::new(), NEW);
            start.rules.single_active = single_active;
            dispatcher.add_group(key(1), start, &ALL_RETAINED);
            dispatcher.add_consumer(key(1), id(2), Credit { messages: 1, ..PLENTY }, 0).unwrap();
            dispatcher.handle_appended(key(1).queue, Offset::new(3), &ALL_RETAINED);
            dispatcher.poll(at(0), &ALL_RETAINED, &mut Vec::new());
            dispatcher.add_consumer(key(1), id(3), PLENTY, 0).unwrap();
            let held = vec![OffsetRange::new(Offset::ZERO, 3)];
            let claim =
                Claim { held, returned: OffsetRuns::new(), group_consumers: 2, before: id(1), run: None };
            assert_eq!(dispatcher.resume(id(3), &claim, at(0), 0, &ALL_RETAINED).held.len(), resumed);
        }
    }
}
