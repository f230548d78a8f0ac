//! The invariants of the dispatcher: groups, consumers and deadlines agree, and no message has two leases.

use std::cmp::Reverse;

use skein_node_planted::{Bug, is_planted};

use super::{Consumer, ConsumerId, Dispatcher, Group, GroupKey};
use crate::{
    invariants::{Verdict, require},
    offsets::OffsetSet,
};

/// Checking a group or a consumer takes several look-ups, and costs about as much as so many items.
const BASE_ITEMS: usize = 6;

impl Dispatcher {
    /// In a debug build, panics if a check is due and an invariant is broken.
    pub(super) fn check_invariants(&mut self) {
        // The planted bug has to reach the clients, whose checks it tests.
        if self.checks.step()
            && !is_planted(Bug::LeaseGrantedTwice)
            && self.checks.admit(self.item_count())
            && let Err(broken) = self.verify()
        {
            panic!("broken invariant in the dispatcher: {broken}");
        }
    }

    fn item_count(&self) -> usize {
        let ranges: usize = self.groups.values().map(Group::item_count).sum();
        ranges + self.deadlines.leases.len() + BASE_ITEMS * (self.groups.len() + self.consumers.len())
    }

    fn verify(&self) -> Verdict {
        for (&key, group) in &self.groups {
            group.verify()?;
            self.verify_members(key, group)?;
            require(
                group.is_suspended == self.suspended.contains(&key.queue),
                "a group is not suspended like its queue",
            )?;
            let grace_ends = group.grace_until_ms == 0
                || self.deadlines.grace_periods.contains(&(group.grace_until_ms, key));
            require(grace_ends, "a grace period has no deadline")?;
        }
        let member_count: usize = self.groups.values().map(|group| group.consumers.len()).sum();
        require(member_count == self.consumers.len(), "a consumer is in no group")?;
        let lease_count = self.consumers.values().flat_map(Consumer::leases).count();
        require(lease_count == self.deadlines.leases.len(), "a deadline has no lease")?;
        let idle_count = self.consumers.values().filter(|consumer| consumer.idle_until_ms.is_some()).count();
        require(idle_count == self.deadlines.idling.len(), "a deadline has no idle consumer")
    }

    fn verify_members(&self, key: GroupKey, group: &Group) -> Verdict {
        let mut leased = OffsetSet::new();
        let (mut unacked, mut unacked_max, mut counting, mut attached, mut slots) = (0, 0, 0, 0, 0);
        for &id in &group.consumers {
            let consumer = self.consumers.get(&id).filter(|consumer| consumer.key == key);
            let consumer = consumer.ok_or("a group lists a consumer that is not its own")?;
            consumer.verify(id, &self.deadlines)?;
            verify_turn(group, id, consumer)?;
            consumer.leases().for_each(|range| leased.insert(range));
            unacked += consumer.unacked().0;
            unacked_max += consumer.unacked_max;
            counting += u32::from(consumer.options.counts_prefetched);
            attached += usize::from(consumer.is_attached());
            slots += usize::from(consumer.slot.is_some());
        }
        require(unacked == leased.len(), "a message has two leases")?;
        require(leased == group.leased, "a group's leases are not those of its consumers")?;
        require(unacked_max == group.unacked_max, "a group's credit does not add up")?;
        require(
            (counting, attached) == (group.counting, group.attached.len()),
            "a group miscounts its consumers",
        )?;
        require(group.round_robin.is_consistent(slots), "a round robin miscounts its consumers")?;
        let needs_active = group.rules().single_active && attached > 0;
        require(group.active.is_some() == needs_active, "an active consumer is missing or superfluous")?;
        let is_attached = |id| self.consumers.get(id).is_some_and(Consumer::is_attached);
        require(
            group.active.iter().chain(&group.exclusive).all(is_attached),
            "the active or exclusive consumer has left",
        )
    }
}

fn verify_turn(group: &Group, id: ConsumerId, consumer: &Consumer) -> Verdict {
    let is_listed = group.attached.contains(&(Reverse(consumer.priority), id));
    require(is_listed == consumer.is_attached(), "a group is wrong about who is attached")?;
    if consumer.slot.is_some() {
        require(group.round_robin.contains(id, consumer), "a consumer is not in its slot")
    } else {
        require(!consumer.takes_more() || group.rules().single_active, "a consumer with credit gets no turn")
    }
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use skein_proto::ids::Offset;

    use super::*;
    use crate::{
        dispatch::tests::{
            key,
            scenarios::{ALL_RETAINED, NEW, PLENTY, at, id},
        },
        offsets::OffsetRange,
    };

    /// Returns a dispatcher with two consumers, of which the first holds the only message.
    fn busy() -> Dispatcher {
        let mut dispatcher = Dispatcher::new();
        dispatcher.add_group(key(1), NEW, &ALL_RETAINED);
        (1..=2).for_each(|number| dispatcher.add_consumer(key(1), id(number), PLENTY, 0).unwrap());
        dispatcher.handle_appended(key(1).queue, Offset::new(1), &ALL_RETAINED);
        dispatcher.poll(at(0), &ALL_RETAINED, &mut Vec::new());
        dispatcher
    }

    #[test]
    #[should_panic(expected = "a message has two leases")]
    fn a_poll_finds_a_second_lease() {
        let mut dispatcher = busy();
        dispatcher.groups.get_mut(&key(1)).unwrap().put_back(OffsetRange::new(Offset::ZERO, 1), 0, 0);
        assert_eq!(dispatcher.verify(), Err("a message is in two states"));
        dispatcher.work.insert(key(1));
        dispatcher.poll(at(0), &ALL_RETAINED, &mut Vec::new());
    }

    #[test]
    fn wrong_credit_and_a_lost_deadline_are_found() {
        let mut dispatcher = busy();
        dispatcher.groups.get_mut(&key(1)).unwrap().unacked_max += 1;
        assert_eq!(dispatcher.verify(), Err("a group's credit does not add up"));
        dispatcher.deadlines.leases.clear();
        assert_eq!(dispatcher.verify(), Err("a lease has no deadline"));
    }
}
