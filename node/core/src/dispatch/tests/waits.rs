//! Why messages wait.

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, id, poll},
    *,
};
use crate::dispatch::{BlockReason, DelayedMessages, Waits};

const TWO: Credit = Credit { messages: 2, ..PLENTY };

fn with_ten(start: GroupStart) -> Dispatcher {
    let mut dispatcher = Dispatcher::new();
    dispatcher.add_group(key(1), GroupStart { next_offset: Offset::new(10), ..start }, &ALL_RETAINED);
    dispatcher
}

fn waits(dispatcher: &mut Dispatcher, now_ms: u64) -> Waits {
    poll(dispatcher, now_ms);
    dispatcher.waits(key(1), dispatcher.counts(key(1)).ready, at(now_ms))
}

#[test]
fn ready_messages_wait_for_the_grace_then_a_consumer_then_its_credit() {
    let mut dispatcher = with_ten(GroupStart { held_back_until_ms: 5, ..NEW });
    assert_eq!(waits(&mut dispatcher, 0).ready, Some((BlockReason::Grace, 10)));
    assert_eq!(waits(&mut dispatcher, 5).ready, Some((BlockReason::NoConsumer, 10)));
    dispatcher.add_consumer(key(1), id(1), TWO, 0).unwrap();
    assert_eq!(dispatcher.waits(key(1), 10, at(5)), Waits::default(), "they are about to be delivered");
    assert_eq!(waits(&mut dispatcher, 5).ready, Some((BlockReason::NoCredit, 8)));
    dispatcher.pause(key(1), 20);
    let backoff = DelayedMessages { count: 8, next_due_ms: 20 };
    assert_eq!(waits(&mut dispatcher, 6), Waits { backoff, ..Waits::default() });
    dispatcher.set_credit(id(1), PLENTY);
    assert_eq!(waits(&mut dispatcher, 20), Waits::default());
}

#[test]
fn a_standby_is_no_help_to_the_single_active_consumer() {
    let mut dispatcher = with_ten(GroupStart { rules: Rules { single_active: true, ..RULES }, ..NEW });
    dispatcher.add_consumer(key(1), id(1), TWO, 0).unwrap();
    assert_eq!(waits(&mut dispatcher, 0).ready, Some((BlockReason::NoCredit, 8)));
    dispatcher.add_consumer(key(1), id(2), PLENTY, 0).unwrap();
    assert_eq!(waits(&mut dispatcher, 0).ready, Some((BlockReason::SingleActive, 8)));
    let loads = [1, 2].map(|consumer| dispatcher.load_of(id(consumer)).unwrap());
    assert_eq!(loads.map(|load| (load.unacked_messages, load.is_standby)), [(2, false), (0, true)]);
    assert_eq!(dispatcher.consumer_counts().collect::<Vec<_>>(), [(QUEUE, 2)]);
}

#[test]
fn messages_wait_behind_their_key() {
    let mut dispatcher = with_ten(GroupStart { rules: Rules { by_key: true, ..RULES }, ..NEW });
    dispatcher.add_consumer(key(1), id(1), PLENTY, 0).unwrap();
    // Three keys have two messages each, and four messages have none.
    assert_eq!(waits(&mut dispatcher, 0), Waits { behind_key: 3, ..Waits::default() });
}

#[test]
fn returned_and_scheduled_messages_are_told_apart_with_the_first_due_time() {
    let mut ready = OffsetRuns::new();
    ready.insert(range_of(0, 2), Ready { attempts: 1, not_before_ms: 900 });
    ready.insert(range_of(2, 3), Ready { attempts: 2, not_before_ms: 700 });
    ready.insert(range_of(5, 5), Ready { attempts: 0, not_before_ms: 800 });
    let mut dispatcher = with_ten(GroupStart { ready, fresh_from: Offset::new(10), ..NEW });
    let (backoff, scheduled) =
        (DelayedMessages { count: 5, next_due_ms: 700 }, DelayedMessages { count: 5, next_due_ms: 800 });
    assert_eq!(waits(&mut dispatcher, 0), Waits { backoff, scheduled, ..Waits::default() });
}
