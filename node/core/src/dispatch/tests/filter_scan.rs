//! Messages that a group does not want, while it has no consumers.

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, brief, id, poll},
    *,
};

/// A dispatcher with a filtered group 1 and a group 2 without a filter, of this many messages each.
fn dispatcher(messages: u64, rules: Rules) -> Dispatcher {
    let mut dispatcher = Dispatcher::new();
    for (group, is_filtered) in [(1, true), (2, false)] {
        let start = GroupStart { next_offset: Offset::new(messages), rules, is_filtered, ..NEW };
        dispatcher.add_group(key(group), start, &ALL_RETAINED);
    }
    dispatcher
}

/// Returns where messages are to be scanned, after a poll.
fn next(dispatcher: &mut Dispatcher) -> Option<OffsetRange> {
    assert_eq!(brief(&poll(dispatcher, 0)), []);
    let (group, range) = dispatcher.next_filter_scan()?;
    assert_eq!(group, key(1), "only this group has a filter");
    assert_eq!(dispatcher.next_filter_scan(), None, "it is named once");
    Some(range)
}

fn scan(dispatcher: &mut Dispatcher, range: OffsetRange, unmatched: &[OffsetRange]) -> Vec<OffsetRange> {
    dispatcher.finish_filter_scan(key(1), range, &unmatched.iter().copied().collect(), &ALL_RETAINED)
}

#[test]
fn a_filter_scan_needs_no_consumer_and_reads_each_message_once() {
    for by_key in [false, true] {
        let mut dispatcher = dispatcher(20, Rules { by_key, ..RULES });
        assert_eq!(next(&mut dispatcher), Some(range_of(0, 20)));
        let unmatched = [range_of(0, 2), range_of(4, 3)];
        assert_eq!(scan(&mut dispatcher, range_of(0, 8), &unmatched), unmatched);
        assert_eq!(next(&mut dispatcher), Some(range_of(8, 12)));
        assert_eq!(scan(&mut dispatcher, range_of(8, 12), &[range_of(9, 11)]), [range_of(9, 11)]);
        assert_eq!(next(&mut dispatcher), None);
        dispatcher.handle_appended(QUEUE, Offset::new(21), &ALL_RETAINED);
        assert_eq!(next(&mut dispatcher), Some(range_of(20, 1)));

        dispatcher.add_consumer(key(1), id(1), PLENTY, 0).unwrap();
        let delivered: Vec<_> =
            poll(&mut dispatcher, 0).iter().flat_map(|d| d.first.get()..d.end().get()).collect();
        assert_eq!(delivered, if by_key { vec![2, 7, 8, 20] } else { vec![2, 3, 7, 8, 20] });
    }
}

#[test]
fn a_filter_scan_stops_while_the_group_has_a_consumer() {
    let mut dispatcher = dispatcher(20, RULES);
    assert_eq!(next(&mut dispatcher), Some(range_of(0, 20)));
    dispatcher.add_consumer(key(1), id(1), Credit { messages: 2, ..PLENTY }, 0).unwrap();
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 0, 2, 1)]);
    // It came while the messages were scanned, and holds some of them.
    assert_eq!(scan(&mut dispatcher, range_of(0, 10), &[range_of(1, 3)]), [range_of(2, 2)]);
    assert_eq!(next(&mut dispatcher), None, "it is there");
    let returned = dispatcher.remove_consumer(id(1));
    assert_eq!(returned, [scenarios::returned(0, 1, true), scenarios::returned(1, 1, false)]);
    dispatcher.handle_returned(key(1), range_of(0, 2), 1, 0, &ALL_RETAINED);
    assert_eq!(next(&mut dispatcher), Some(range_of(0, 20)));
    assert_eq!(scan(&mut dispatcher, range_of(0, 20), &[range_of(1, 1)]), [range_of(1, 1)]);
}

#[test]
fn a_message_that_a_consumer_holds_on_to_holds_up_no_others() {
    let mut dispatcher = dispatcher(20, RULES);
    dispatcher.add_consumer(key(1), id(1), Credit { messages: 1, ..PLENTY }, 0).unwrap();
    assert_eq!(brief(&poll(&mut dispatcher, 0)), [(1, 0, 1, 1)]);
    dispatcher.detach(id(1));
    assert_eq!(next(&mut dispatcher), Some(range_of(0, 20)));
    assert_eq!(scan(&mut dispatcher, range_of(0, 10), &[range_of(0, 1)]), []);
    assert_eq!(next(&mut dispatcher), Some(range_of(10, 10)));
    assert_eq!(scan(&mut dispatcher, range_of(10, 10), &[range_of(10, 10)]), [range_of(10, 10)]);
    assert_eq!(next(&mut dispatcher), None);

    let returned = dispatcher.expire(u64::from(LEASE_MS));
    assert_eq!(returned, [scenarios::returned(0, 1, true)]);
    dispatcher.handle_returned(key(1), range_of(0, 1), 1, 0, &ALL_RETAINED);
    assert_eq!(next(&mut dispatcher), Some(range_of(0, 20)));
    assert_eq!(scan(&mut dispatcher, range_of(0, 5), &[range_of(0, 1)]), [range_of(0, 1)]);
    assert_eq!(next(&mut dispatcher), None);
}

#[test]
fn a_new_filter_restarts_the_scan_and_removing_it_stops_the_scan() {
    let mut dispatcher = dispatcher(20, RULES);
    scan(&mut dispatcher, range_of(0, 20), &[]);
    assert_eq!(next(&mut dispatcher), None);
    dispatcher.change_filter(key(1), true);
    assert_eq!(next(&mut dispatcher), Some(range_of(0, 20)));
    dispatcher.change_filter(key(1), false);
    assert_eq!(next(&mut dispatcher), None);
}

#[test]
fn a_new_leader_waits_for_consumers_before_a_filter_scan() {
    let mut dispatcher = Dispatcher::new();
    let start =
        GroupStart { next_offset: Offset::new(20), held_back_until_ms: 2_000, is_filtered: true, ..NEW };
    dispatcher.add_group(key(1), start, &ALL_RETAINED);
    assert_eq!(next(&mut dispatcher), None);
    dispatcher.poll(at(2_000), &ALL_RETAINED, &mut Vec::new());
    assert_eq!(dispatcher.next_filter_scan(), Some((key(1), range_of(0, 20))));
}
