//! Consumers that come back and have returned messages without an answer.

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, brief, claim, id, poll},
    *,
};

/// The dispatcher of a leader that has just taken over. Offsets 0 and 2 came back after their first attempt, 1 and 3
/// are acked, and 4 has never come back.
fn taken_over(rules: Rules) -> Dispatcher {
    let back = Ready { attempts: 1, not_before_ms: 0 };
    let ready = [0, 2].map(|offset| (range_of(offset, 1), back)).into_iter().collect();
    let (fresh_from, next_offset) = (Offset::new(4), Offset::new(5));
    let start = GroupStart { rules, ready, fresh_from, next_offset, held_back_until_ms: 2_000, ..NEW };
    let mut dispatcher = Dispatcher::new();
    dispatcher.add_group(key(1), start, &ALL_RETAINED);
    dispatcher
}

/// Resumes a consumer that has returned some of what it claims in this attempt, and returns what it holds again.
fn resume(
    dispatcher: &mut Dispatcher,
    consumer: u64,
    held: &[OffsetRange],
    returned: &[OffsetRange],
    attempt: u32,
) -> Vec<OffsetRange> {
    dispatcher.add_consumer(key(1), id(consumer), PLENTY, 0).unwrap();
    let returned = returned.iter().map(|range| (*range, attempt)).collect();
    let claim = Claim { returned, ..claim(held, 2, id(consumer + 100)) };
    dispatcher.resume(id(consumer), &claim, at(0), 250, &ALL_RETAINED).held.iter().collect()
}

#[test]
fn a_message_returned_in_an_earlier_attempt_stays_with_its_current_consumer() {
    for by_key in [false, true] {
        let mut dispatcher = taken_over(Rules { by_key, ..RULES });
        // The return of the last message has not reached the old leader, and has to be sent again.
        let all = [range_of(0, 5)];
        assert_eq!(resume(&mut dispatcher, 1, &all, &all, 1), [range_of(4, 1)]);
        assert_eq!(dispatcher.nack_at(id(1), range_of(4, 1), 0), [(range_of(4, 1), Ok(1))]);

        // The other consumer got them in the second attempt, and has returned one of them. That did not arrive either.
        let both = [range_of(0, 1), range_of(2, 1)];
        assert_eq!(resume(&mut dispatcher, 2, &both, &both[1..], 2), both);
        assert_eq!(dispatcher.ack_at(id(2), both[0], 0), [(both[0], Ok(2))]);
        assert_eq!(dispatcher.nack_at(id(2), both[1], 0), [(both[1], Ok(2))]);
    }
}

#[test]
fn unacked_messages_are_resumed_even_if_the_leader_had_taken_them_back() {
    let mut dispatcher = taken_over(RULES);
    // The old leader had noticed that the consumer was gone. Only the return of offset 0 counts as carried out.
    let held = [range_of(0, 1), range_of(2, 1)];
    assert_eq!(resume(&mut dispatcher, 1, &held, &held[..1], 1), [range_of(2, 1)]);
    // Nobody else claims the message.
    let mut deliveries = Vec::new();
    dispatcher.poll(at(250), &ALL_RETAINED, &mut deliveries);
    let delivered = deliveries.iter().map(|delivery| (delivery.first.get(), delivery.attempt));
    assert_eq!(delivered.collect::<Vec<_>>(), [(0, 2), (4, 1)]);
}

#[test]
fn nack_all_unblocks_later_messages_and_counts_one_delivery_each() {
    for by_key in [false, true] {
        let mut dispatcher = Dispatcher::new();
        let start = GroupStart { rules: Rules { by_key, ..RULES }, next_offset: Offset::new(20), ..NEW };
        dispatcher.add_group(key(1), start, &ALL_RETAINED);
        let one = Credit { messages: 1, ..PLENTY };
        for consumer in [1, 2] {
            dispatcher.add_consumer(key(1), id(consumer), one, 0).unwrap();
        }
        assert_eq!(brief(&poll(&mut dispatcher, 0)).len(), 2);
        let held = dispatcher.unacked(id(2));
        let returned = dispatcher.nack_all_at(id(1), range_of(0, 10), 0, &ALL_RETAINED);
        assert!(returned.iter().all(|(_, result)| *result == Ok(1)), "{returned:?}");
        let returned: OffsetSet = returned.into_iter().map(|(range, _)| range).collect();
        assert_eq!((returned.len(), dispatcher.unacked(id(2))), (9, held), "another consumer holds one");
        for range in returned.iter() {
            dispatcher.handle_returned(key(1), range, 1, 60_000, &ALL_RETAINED);
        }
        // Messages with the same keys wait for them.
        let next = if by_key { 16 } else { 10 };
        assert_eq!(brief(&poll(&mut dispatcher, 1)), [(1, next, 1, 1)]);
        dispatcher.remove_consumer(id(1));
        dispatcher.add_consumer(key(1), id(3), one, 0).unwrap();
        let first = returned.iter().next().unwrap().first.get();
        assert_eq!(brief(&poll(&mut dispatcher, 60_000)), [(3, first, 1, 2)]);
    }
}
