//! Turns of the consumers in a group, and groups that are moved or whose queue changes.

use std::collections::BTreeSet;

use skein_proto::limits::GROUP_CONSUMERS_MAX;

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, brief, claim, id, poll},
    *,
};

/// A dispatcher with a group 1 of 20 fresh messages.
fn dispatcher(single_active: bool) -> Dispatcher {
    let mut dispatcher = Dispatcher::new();
    let rules = Rules { single_active, ..RULES };
    let start = GroupStart { next_offset: Offset::new(20), rules, ..NEW };
    dispatcher.add_group(key(1), start, &ALL_RETAINED);
    dispatcher
}

fn add(dispatcher: &mut Dispatcher, consumer: u64, messages: u32, priority: i32) {
    dispatcher.add_consumer(key(1), id(consumer), Credit { messages, ..PLENTY }, priority).unwrap();
}

#[test]
fn a_higher_priority_takes_all_it_can_before_the_others_get_any() {
    let mut dispatcher = dispatcher(false);
    add(&mut dispatcher, 1, 100, 0);
    add(&mut dispatcher, 2, 3, 7);
    add(&mut dispatcher, 3, 3, 7);
    let delivered = poll(&mut dispatcher, 0);
    let shares: Vec<u32> = [1, 2, 3].map(|consumer| count_for(&delivered, consumer)).into();
    assert_eq!(shares, [14, 3, 3]);
    assert!(delivered.iter().all(|delivery| delivery.consumer != id(1) || delivery.first.get() >= 6));
    // When they have room again, they get the next messages first.
    dispatcher.ack_at(id(2), range_of(0, 3), 0);
    dispatcher.handle_appended(QUEUE, Offset::new(22), &ALL_RETAINED);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(2, 20, 2, 1)]);
}

fn count_for(delivered: &[Delivery], consumer: u64) -> u32 {
    let its = delivered.iter().filter(|delivery| delivery.consumer == id(consumer));
    its.map(|delivery| delivery.count).sum()
}

#[test]
fn only_one_consumer_is_active_and_the_next_waits_for_what_it_holds() {
    let mut dispatcher = dispatcher(true);
    add(&mut dispatcher, 1, 4, 0);
    add(&mut dispatcher, 2, 100, 0);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 0, 4, 1)]);
    dispatcher.ack_at(id(1), range_of(0, 2), 0);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 4, 1, 1), (1, 5, 1, 1)]);
    // The first consumer takes no more, but keeps what it holds: the next one would overtake it.
    dispatcher.detach(id(1));
    assert_eq!(brief(&poll(&mut dispatcher, 0)), []);
    dispatcher.ack_at(id(1), range_of(2, 3), 0);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), []);
    dispatcher.ack_at(id(1), range_of(5, 1), 0);
    assert_eq!(count_for(&poll(&mut dispatcher, 0), 2), 14);
}

#[test]
fn an_active_consumer_that_is_gone_or_outranked_is_followed() {
    let mut dispatcher = dispatcher(true);
    add(&mut dispatcher, 1, 2, 0);
    add(&mut dispatcher, 2, 2, 0);
    add(&mut dispatcher, 3, 2, 0);
    poll(&mut dispatcher, 0);
    let returned = dispatcher.remove_consumer(id(1));
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [], "earlier messages are on their way back");
    for Returned { key, range, attempt, .. } in returned {
        dispatcher.handle_returned(key, range, attempt, 0, &ALL_RETAINED);
    }
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(2, 0, 2, 2)]);
    add(&mut dispatcher, 4, 2, 1);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), []);
    dispatcher.ack_at(id(2), range_of(0, 1), 0);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), []);
    assert_eq!(dispatcher.expire(u64::from(LEASE_MS)).len(), 1);
    assert_eq!(brief(&poll(&mut dispatcher, u64::from(LEASE_MS))), []);
    dispatcher.handle_returned(key(1), range_of(1, 1), 2, 0, &ALL_RETAINED);
    assert_eq!(brief(&poll(&mut dispatcher, u64::from(LEASE_MS))), [(4, 1, 1, 3), (4, 2, 1, 1)]);
    // Now all consumers may take messages.
    dispatcher.change_queue(QUEUE, RULES, &ALL_RETAINED);
    let delivered = poll(&mut dispatcher, u64::from(LEASE_MS));
    assert_eq!([2, 3, 4].map(|consumer| count_for(&delivered, consumer)), [2, 2, 0]);
}

#[test]
fn an_active_consumer_does_not_wait_for_what_never_comes_back() {
    let mut dispatcher = dispatcher(true);
    add(&mut dispatcher, 1, 2, 0);
    poll(&mut dispatcher, 0);
    dispatcher.nack_at(id(1), range_of(0, 2), 0);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), []);
    dispatcher.handle_dead_lettered(key(1), range_of(0, 2));
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 2, 2, 1)]);
    dispatcher.nack_at(id(1), range_of(2, 2), 0);
    dispatcher.handle_purged(QUEUE, Offset::new(4));
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 4, 1, 1), (1, 5, 1, 1)]);
}

#[test]
fn remaining_delayed_messages_are_delivered_when_due() {
    let mut dispatcher = dispatcher(false);
    add(&mut dispatcher, 1, 20, 0);
    poll(&mut dispatcher, 0);
    dispatcher.nack_at(id(1), range_of(0, 10), 0);
    dispatcher.handle_returned(key(1), range_of(0, 10), 1, 30, &ALL_RETAINED);
    // The oldest messages are purged, and some in the middle wait longer.
    dispatcher.handle_purged(QUEUE, Offset::new(3));
    dispatcher.handle_returned(key(1), range_of(5, 2), 1, 40, &ALL_RETAINED);
    let offsets = |delivered: &[Delivery]| -> Vec<u64> {
        let each = |delivery: &Delivery| {
            let first = delivery.first.get();
            first..first + u64::from(delivery.count)
        };
        delivered.iter().flat_map(each).collect()
    };
    assert_eq!(offsets(&poll(&mut dispatcher, 30)), [3, 4, 7, 8, 9]);
    assert_eq!(offsets(&poll(&mut dispatcher, 40)), [5, 6]);
    assert_eq!(dispatcher.counts(key(1)).delayed, 0);
}

#[test]
fn lower_priorities_have_their_share_while_they_wait() {
    let mut dispatcher = Dispatcher::new();
    let special = TestStored { special: true, ..ALL_RETAINED };
    let rules = Rules { lower_percent: 25, ..RULES };
    let start = GroupStart { next_offset: Offset::new(24), rules, ..NEW };
    dispatcher.add_group(key(1), start, &special);
    add(&mut dispatcher, 1, 100, 0);
    let mut delivered = Vec::new();
    dispatcher.poll(at(1_000), &special, &mut delivered);
    let offsets = delivered.iter().flat_map(|delivery| {
        let first = delivery.first.get();
        first..first + u64::from(delivery.count)
    });
    let priorities: Vec<_> = offsets.map(|offset| special.waits(offset).priority).collect();
    // The message for lower priorities is the one with the lowest offset. When the highest priority is done, the next
    // one is the highest.
    let expected = [2, 2, 2, 0, 2, 2, 2, 0, 1, 1, 1, 0, 1, 1, 1, 0, 1, 1, 1, 0, 0, 0, 0, 0];
    assert_eq!(priorities, expected);
}

/// Returns which consumer gets which of 24 messages with priorities, in the order in which they are sent.
fn assigned(credits: &[u32]) -> Vec<(u64, u64)> {
    let mut dispatcher = Dispatcher::new();
    let special = TestStored { special: true, ..ALL_RETAINED };
    dispatcher.add_group(key(1), GroupStart { next_offset: Offset::new(24), ..NEW }, &special);
    for (consumer, &messages) in (1..).zip(credits) {
        add(&mut dispatcher, consumer, messages, 0);
    }
    let mut delivered = Vec::new();
    dispatcher.poll(at(1_000), &special, &mut delivered);
    let each = delivered.iter().flat_map(|delivery| {
        let first = delivery.first.get();
        (first..first + u64::from(delivery.count)).map(|offset| (delivery.consumer.get(), offset))
    });
    each.collect()
}

#[test]
fn neighbours_go_together_where_all_can_be_taken_and_the_most_urgent_are_sent_first() {
    let by_urgency = |count| {
        let special = TestStored { special: true, ..ALL_RETAINED };
        let mut offsets: Vec<_> = (0..24).collect();
        offsets.sort_by_key(|offset| std::cmp::Reverse(special.waits(*offset).priority));
        offsets.truncate(count);
        offsets
    };
    let together = assigned(&[100, 4, 100]);
    assert_eq!(together.iter().map(|(_, offset)| *offset).collect::<Vec<_>>(), by_urgency(24));
    let of = |consumer| {
        let its = together.iter().filter(|(id, _)| *id == consumer);
        its.map(|(_, offset)| *offset).collect::<BTreeSet<_>>()
    };
    assert_eq!([1, 2, 3].map(of), [(0..8).chain(20..24).collect(), (8..12).collect(), (12..20).collect()]);

    // There is one message too many for the consumers: the least urgent one waits.
    let most = assigned(&[20, 3]);
    assert_eq!(most.iter().map(|(_, offset)| *offset).collect::<Vec<_>>(), by_urgency(23));
    assert!(most.iter().filter(|(id, _)| *id == 1).count() == 20);
}

#[test]
fn a_group_that_is_moved_begins_anew_without_consumers() {
    let mut dispatcher = dispatcher(false);
    add(&mut dispatcher, 1, 4, 0);
    poll(&mut dispatcher, 0);
    assert_eq!(dispatcher.remove_group(key(1)), [id(1)]);
    let start =
        GroupStart { fresh_from: Offset::new(18), next_offset: Offset::new(20), seek_count: 1, ..NEW };
    dispatcher.add_group(key(1), start, &ALL_RETAINED);
    assert_eq!(dispatcher.seek_count(key(1)), 1);
    assert_eq!(dispatcher.ack_at(id(1), range_of(0, 4), 0), [(range_of(0, 4), Err(Refusal::LeaseLost))]);
    add(&mut dispatcher, 2, 4, 0);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(2, 18, 2, 1)]);
}

#[test]
fn a_time_to_live_that_is_set_later_holds_for_what_waits() {
    let mut dispatcher = dispatcher(false);
    let special = TestStored { special: true, ..ALL_RETAINED };
    assert_eq!(dispatcher.take_expired(at(1_000), &special), []);
    dispatcher.change_queue(QUEUE, RULES, &special);
    // Every fourth message expires, from offset 3 on.
    assert_eq!(dispatcher.due_in_ms(at(0)), Some(13), "offset 1 is due");
    let expired = dispatcher.take_expired(at(46), &special);
    assert_eq!(expired, [Expired { key: key(1), range: range_of(3, 1) }]);
    // Now the messages may wait for ever.
    assert_eq!(dispatcher.take_expired(at(1_000), &ALL_RETAINED), []);
}

#[test]
fn messages_that_a_consumer_may_still_hold_do_not_expire() {
    let mut dispatcher = Dispatcher::new();
    let special = TestStored { special: true, ..ALL_RETAINED };
    let start = GroupStart { next_offset: Offset::new(8), held_back_until_ms: 2_000, ..NEW };
    dispatcher.add_group(key(1), start, &special);
    assert_eq!(dispatcher.take_expired(at(100), &special), []);
    add(&mut dispatcher, 1, 100, 0);
    let claim = claim(&[range_of(3, 1)], 0, ConsumerId::new(u64::MAX));
    let resumed = dispatcher.resume(id(1), &claim, at(100), 350, &special);
    assert_eq!(resumed.held.iter().collect::<Vec<_>>(), [range_of(3, 1)]);
    // The group now waits for others only until then.
    let expired = dispatcher.take_expired(at(350), &special);
    assert_eq!(expired, [Expired { key: key(1), range: range_of(7, 1) }]);
    // The message comes back, and has waited too long.
    dispatcher.nack_at(id(1), range_of(3, 1), 0);
    dispatcher.handle_returned(key(1), range_of(3, 1), 1, 0, &special);
    let expired = dispatcher.take_expired(at(2_000), &special);
    assert_eq!(expired, [Expired { key: key(1), range: range_of(3, 1) }]);
}

#[test]
fn a_consumer_that_resumes_in_a_full_group_replaces_itself() {
    let mut dispatcher = dispatcher(false);
    (1..=GROUP_CONSUMERS_MAX as u64).for_each(|consumer| add(&mut dispatcher, consumer, 1, 0));
    let mut back = |before: u64, new: u64| dispatcher.add_back(id(before), key(1), id(new), PLENTY, 0);
    assert_eq!(back(0, 50_000), Err(AddConsumerError::TooMany));
    assert_eq!(back(7, 50_000), Ok(()));
    assert_eq!(back(8, 50_001), Err(AddConsumerError::TooMany), "the first one's former id is still there");
    dispatcher.resume(id(50_000), &claim(&[], 0, id(7)), at(0), 0, &ALL_RETAINED);
    assert_eq!(dispatcher.counts(key(1)).consumers, GROUP_CONSUMERS_MAX as u32);
}
