//! Order by key, one scenario for each promise. Offsets 0 and 1 have no key, 2 and 3 the first one, and so on up to 6
//! and 7, which have the third; then this repeats.

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, brief, id, poll, resume},
    *,
};
use crate::dispatch::keys::LOOKAHEAD_MESSAGES_MAX;

const COUNT: u64 = LOOKAHEAD_MESSAGES_MAX + 5_000;
const BY_KEY: Rules = Rules { by_key: true, ..RULES };

/// A dispatcher with consumers 1 and 2 of a group 1, which has this many fresh messages.
fn dispatcher(next_offset: u64) -> Dispatcher {
    let mut dispatcher = Dispatcher::new();
    let start = GroupStart { next_offset: Offset::new(next_offset), rules: BY_KEY, ..NEW };
    dispatcher.add_group(key(1), start, &ALL_RETAINED);
    for consumer in 1..=2 {
        dispatcher.add_consumer(key(1), id(consumer), PLENTY, 0).unwrap();
    }
    dispatcher
}

fn offsets(delivered: &[Delivery]) -> Vec<u64> {
    delivered
        .iter()
        .flat_map(|delivery| (0..delivery.count).map(|n| delivery.first.get() + u64::from(n)))
        .collect()
}

#[test]
fn of_each_key_one_message_is_out_at_a_time() {
    let mut dispatcher = dispatcher(12);
    let delivered = poll(&mut dispatcher, 0);
    assert_eq!(offsets(&delivered), [0, 1, 2, 4, 6, 8, 9]);
    let holder = delivered.iter().find(|delivery| delivery.first.get() == 4).unwrap().consumer;
    dispatcher.ack_at(holder, range_of(4, 1), 0);
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [5]);
}

#[test]
fn a_resuming_consumer_keeps_messages_beyond_the_lookahead() {
    let mut dispatcher = dispatcher(COUNT);
    let ahead = [range_of(LOOKAHEAD_MESSAGES_MAX + 8, 1)];
    assert_eq!(resume(&mut dispatcher, 1, &ahead, 0), ahead);
}

#[test]
fn adjacent_messages_go_to_one_consumer_up_to_its_share() {
    let mut dispatcher = dispatcher(16);
    let delivered = poll(&mut dispatcher, 0);
    assert_eq!(offsets(&delivered), [0, 1, 2, 4, 6, 8, 9]);
    let of = |offset| {
        delivered.iter().find(|delivery| delivery.first.get() <= offset && offset < delivery.end().get())
    };
    let consumer = |offset: u64| of(offset).unwrap().consumer;
    assert_eq!((consumer(0), consumer(1)), (consumer(2), consumer(2)));
    assert_ne!(consumer(2), consumer(4), "another one's turn");
}

#[test]
fn delivery_of_adjacent_messages_stays_within_the_credit() {
    let mut dispatcher = Dispatcher::new();
    let [fresh_from, next_offset] = [7, 16].map(Offset::new);
    dispatcher.add_group(key(1), GroupStart { fresh_from, next_offset, rules: BY_KEY, ..NEW }, &ALL_RETAINED);
    dispatcher.add_consumer(key(1), id(1), Credit { messages: 2, ..PLENTY }, 0).unwrap();
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 7, 1, 1), (1, 8, 1, 1)]);
}

#[test]
fn an_ack_from_a_detached_consumer_unblocks_the_key() {
    let mut dispatcher = dispatcher(4);
    let delivered = poll(&mut dispatcher, 0);
    let holder = delivered.iter().find(|delivery| delivery.first.get() == 2).unwrap().consumer;
    dispatcher.detach(holder);
    dispatcher.ack_at(holder, range_of(2, 1), 0);
    let next = poll(&mut dispatcher, 0);
    assert_eq!(offsets(&next), [3]);
    assert_ne!(next[0].consumer, holder);
}

#[test]
fn a_returned_message_blocks_its_key() {
    let mut dispatcher = dispatcher(4);
    poll(&mut dispatcher, 0);
    let both = [id(1), id(2)];
    let nacked = both.map(|consumer| dispatcher.nack_at(consumer, range_of(2, 1), 0));
    assert!(nacked.concat().contains(&(range_of(2, 1), Ok(1))));
    assert!(poll(&mut dispatcher, 0).is_empty(), "it is on its way back");
    dispatcher.handle_returned(key(1), range_of(2, 1), 1, 30, &ALL_RETAINED);
    assert!(poll(&mut dispatcher, 29).is_empty(), "it is held back");
    let again = poll(&mut dispatcher, 30);
    assert_eq!(
        again.iter().map(|delivery| (delivery.first.get(), delivery.attempt)).collect::<Vec<_>>(),
        [(2, 2)]
    );
    // The message's consumer is gone, and the message has come back too often.
    dispatcher.remove_consumer(again[0].consumer);
    assert!(poll(&mut dispatcher, 30).is_empty());
    dispatcher.handle_dead_lettered(key(1), range_of(2, 1));
    assert_eq!(offsets(&poll(&mut dispatcher, 30)), [3]);
}

#[test]
fn a_new_leader_resumes_no_message_behind_an_unacked_one_of_its_key() {
    let mut dispatcher = Dispatcher::new();
    let start = GroupStart { next_offset: Offset::new(6), rules: BY_KEY, held_back_until_ms: 2_000, ..NEW };
    dispatcher.add_group(key(1), start, &ALL_RETAINED);
    dispatcher.add_consumer(key(1), id(1), PLENTY, 0).unwrap();
    // The consumer held the second message of one key, whose first it had acked, and the first of another key.
    let resumed = resume(&mut dispatcher, 1, &[range_of(3, 1), range_of(4, 1)], 0);
    assert_eq!(resumed, [range_of(4, 1)]);
    assert_eq!(brief(&poll(&mut dispatcher, 250)), [(1, 0, 2, 1), (1, 2, 1, 1)]);
}

#[test]
fn key_ordering_can_be_enabled_and_disabled_later() {
    let mut dispatcher = dispatcher(8);
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [0, 1, 2, 4, 6]);
    dispatcher.change_queue(QUEUE, RULES, &ALL_RETAINED);
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [3, 5, 7]);
    dispatcher.handle_appended(QUEUE, Offset::new(14), &ALL_RETAINED);
    dispatcher.change_queue(QUEUE, BY_KEY, &ALL_RETAINED);
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [8, 9], "the keys of all others are out");
    for consumer in 1..=2 {
        dispatcher.ack_at(id(consumer), range_of(2, 2), 0);
    }
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [10]);
}

#[test]
fn a_dead_message_blocks_no_key_even_while_leased() {
    let mut dispatcher = dispatcher(4);
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [0, 1, 2]);
    dispatcher.change_queue(QUEUE, RULES, &ALL_RETAINED);
    let dead = TestStored { dead: range_of(2, 1), ..ALL_RETAINED };
    dispatcher.change_queue(QUEUE, BY_KEY, &dead);
    assert_eq!(offsets(&poll(&mut dispatcher, 0)), [3]);
}

#[test]
fn a_long_backlog_is_scanned_incrementally() {
    let mut dispatcher = dispatcher(COUNT);
    let group = key(1);
    assert_eq!(dispatcher.counts(group).ready, COUNT);
    let mut delivered = 0;
    while let count @ 1.. =
        poll(&mut dispatcher, 0).iter().map(|delivery| u64::from(delivery.count)).sum::<u64>()
    {
        delivered += count;
        for consumer in 1..=2 {
            dispatcher.ack_at(id(consumer), range_of(0, COUNT), 0);
        }
    }
    assert_eq!(delivered, COUNT);
}

#[test]
fn messages_after_a_long_gap_are_found() {
    let mut dispatcher = dispatcher(3 * COUNT + 2);
    let stored = TestStored { first: 3 * COUNT, ..ALL_RETAINED };
    let mut deliveries = Vec::new();
    dispatcher.poll(at(0), &stored, &mut deliveries);
    assert_eq!(offsets(&deliveries), [3 * COUNT, 3 * COUNT + 1]);
}
