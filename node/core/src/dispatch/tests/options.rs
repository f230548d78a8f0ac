//! Consumers that are exclusive, poll, or count their prefetched messages.

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, brief, claim, id, poll, returned},
    *,
};

const PLAIN: ConsumerOptions = ConsumerOptions { exclusive: false, polls: false, counts_prefetched: false };
const EXCLUSIVE: ConsumerOptions = ConsumerOptions { exclusive: true, ..PLAIN };
const POLLING: ConsumerOptions = ConsumerOptions { polls: true, ..PLAIN };
const COUNTING: ConsumerOptions = ConsumerOptions { counts_prefetched: true, ..PLAIN };

fn dispatcher(messages: u64, start: GroupStart) -> Dispatcher {
    let mut dispatcher = Dispatcher::new();
    dispatcher.add_group(key(1), GroupStart { next_offset: Offset::new(messages), ..start }, &ALL_RETAINED);
    dispatcher
}

/// Adds a consumer that had the id `before`; 0 for none.
fn add(
    dispatcher: &mut Dispatcher,
    before: u64,
    consumer: u64,
    options: ConsumerOptions,
) -> Result<(), AddWithError> {
    dispatcher.add_with(id(before), key(1), id(consumer), PLENTY, 0, options)
}

#[test]
fn an_exclusive_consumer_is_alone_but_for_those_that_poll_and_its_former_self() {
    let refused = Err(AddWithError::Exclusive);
    let mut dispatcher = dispatcher(0, NEW);
    add(&mut dispatcher, 0, 1, PLAIN).unwrap();
    assert_eq!(add(&mut dispatcher, 0, 2, EXCLUSIVE), refused);
    dispatcher.cancel(id(1));
    add(&mut dispatcher, 0, 2, EXCLUSIVE).unwrap();
    add(&mut dispatcher, 0, 3, POLLING).unwrap();
    assert_eq!(add(&mut dispatcher, 0, 4, PLAIN), refused);

    add(&mut dispatcher, 2, 4, EXCLUSIVE).unwrap();
    dispatcher.resume(id(4), &claim(&[], 1, id(2)), at(0), 0, &ALL_RETAINED);
    assert_eq!(add(&mut dispatcher, 0, 5, PLAIN), refused);
    assert_eq!(dispatcher.counts(key(1)).consumers, 1);
    dispatcher.remove_consumer(id(4));
    add(&mut dispatcher, 0, 5, PLAIN).unwrap();
}

#[test]
fn all_that_a_counting_consumer_held_spends_an_attempt_and_is_never_isolated() {
    let mut dispatcher = dispatcher(4, NEW);
    for attempt in 1..5 {
        add(&mut dispatcher, 0, attempt.into(), COUNTING).unwrap();
        assert_eq!(brief(&poll(&mut dispatcher, 0)), [(attempt.into(), 0, 4, attempt)]);
        assert_eq!(
            dispatcher.remove_consumer(id(attempt.into())),
            [Returned { attempt, ..returned(0, 4, true) }]
        );
        dispatcher.handle_returned(key(1), range_of(0, 4), attempt, 0, &ALL_RETAINED);
    }
}

#[test]
fn the_next_consumer_becomes_active_while_a_cancelled_one_keeps_its_leases() {
    let mut dispatcher = dispatcher(2, GroupStart { rules: Rules { single_active: true, ..RULES }, ..NEW });
    assert_eq!(add(&mut dispatcher, 0, 1, EXCLUSIVE), Err(AddWithError::Exclusive));
    add(&mut dispatcher, 0, 1, COUNTING).unwrap();
    add(&mut dispatcher, 0, 2, COUNTING).unwrap();
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 0, 2, 1)]);
    dispatcher.cancel(id(1));
    dispatcher.handle_appended(QUEUE, Offset::new(3), &ALL_RETAINED);
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(2, 2, 1, 1)]);
    assert_eq!(dispatcher.ack_at(id(1), range_of(0, 2), 0), [(range_of(0, 2), Ok(1))]);
}

#[test]
fn a_polling_consumer_reclaims_what_it_holds_whatever_its_credit() {
    let mut dispatcher = dispatcher(20, GroupStart { held_back_until_ms: 2_000, ..NEW });
    dispatcher.add_with(id(7), key(1), id(1), Credit { messages: 0, bytes: 0 }, 0, POLLING).unwrap();
    assert_eq!(dispatcher.poll_one(id(1), at(0), &ALL_RETAINED), None, "others may come back");
    let resumed = dispatcher.resume(id(1), &claim(&[range_of(0, 12)], 1, id(7)), at(1), 250, &ALL_RETAINED);
    assert_eq!(resumed.held.len(), 12);
    assert_eq!(brief(&poll(&mut dispatcher, 1)), []);
    assert_eq!(brief(dispatcher.poll_one(id(1), at(1), &ALL_RETAINED).as_slice()), [(1, 12, 1, 1)]);
}
