//! The work for one message, join, leave or timer does not grow with the size of the group.
//!
//! Work is counted in comparisons of consumer ids, which looking a consumer up takes, and so does any scan.

use std::{cell::Cell, cmp::Ordering};

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, claim, id},
    *,
};

thread_local! {
    static COMPARISONS: Cell<u64> = const { Cell::new(0) };
}

impl Ord for ConsumerId {
    fn cmp(&self, other: &Self) -> Ordering {
        COMPARISONS.set(COMPARISONS.get() + 1);
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for ConsumerId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ConsumerId {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

const SMALL: u64 = 200;
const LARGE: u64 = 20_000;
const STEPS: u64 = 100;

/// One group, with consumers numbered from 1.
struct LargeGroup {
    dispatcher: Dispatcher,
    stored: TestStored,
    size: u64,
    next_offset: u64,
    /// The deliveries that are not acked yet.
    unacked: Vec<Delivery>,
}

impl LargeGroup {
    fn new(size: u64, start: GroupStart, credit: Credit) -> Self {
        let (mut dispatcher, next_offset) = (Dispatcher::new(), start.next_offset.get());
        // Checks of invariants scan the consumers, so put them off for good.
        dispatcher.checks.admit(usize::MAX);
        dispatcher.add_group(key(1), start, &ALL_RETAINED);
        for consumer in 1..=size {
            dispatcher.add_consumer(key(1), id(consumer), credit, 0).unwrap();
        }
        Self { dispatcher, stored: ALL_RETAINED, size, next_offset, unacked: Vec::new() }
    }

    /// Publishes, and returns how many messages are delivered.
    fn publish(&mut self, count: u64) -> u32 {
        self.next_offset += count;
        self.dispatcher.handle_appended(QUEUE, Offset::new(self.next_offset), &self.stored);
        let before = self.unacked.len();
        self.dispatcher.poll(Now { wall_ms: u64::MAX, steady_ms: 0 }, &self.stored, &mut self.unacked);
        self.unacked[before..].iter().map(|delivery| delivery.count).sum()
    }

    fn ack(&mut self, index: usize) {
        let delivery = self.unacked.swap_remove(index);
        let range = OffsetRange::between(delivery.first, delivery.end());
        assert!(self.dispatcher.ack_at(delivery.consumer, range, 0).iter().all(|(_, result)| result.is_ok()));
    }
}

/// Checks that a hundred times as many consumers cost no more than deeper trees explain.
fn assert_logarithmic(prepare: impl Fn(u64) -> LargeGroup, step: impl Fn(&mut LargeGroup, u64)) {
    let [small, large] = [SMALL, LARGE].map(|size| {
        let mut group = prepare(size);
        COMPARISONS.set(0);
        (1..=STEPS).for_each(|number| step(&mut group, number));
        COMPARISONS.get()
    });
    assert!(small > 0 && large <= 4 * small, "{small} comparisons among {SMALL}, {large} among {LARGE}");
}

#[test]
fn joining_and_leaving() {
    for single_active in [false, true] {
        let start = GroupStart { rules: Rules { single_active, ..RULES }, ..NEW };
        assert_logarithmic(
            |size| LargeGroup::new(size, start.clone(), PLENTY),
            |group, number| {
                group.dispatcher.add_consumer(key(1), id(group.size + number), PLENTY, 0).unwrap();
                // A long poll that times out, and a stream that breaks.
                group.dispatcher.detach(id(2 * number));
                group.dispatcher.remove_consumer(id(2 * number - 1));
                assert_eq!(u64::from(group.dispatcher.counts(key(1)).consumers), group.size - number);
            },
        );
    }
}

#[test]
fn delivering_to_idle_consumers() {
    for (special, by_key) in [(false, false), (true, false), (false, true)] {
        let start = GroupStart { rules: Rules { by_key, ..RULES }, ..NEW };
        assert_logarithmic(
            |size| LargeGroup {
                stored: TestStored { special, ..ALL_RETAINED },
                ..LargeGroup::new(size, start.clone(), PLENTY)
            },
            |group, _| {
                let mut delivered = group.publish(6);
                while !group.unacked.is_empty() {
                    group.ack(0);
                    delivered += group.publish(0);
                }
                assert_eq!(delivered, 6);
            },
        );
    }
}

#[test]
fn delivering_to_consumers_that_are_short_of_bytes() {
    assert_logarithmic(
        |size| {
            let mut group = LargeGroup::new(size, NEW, Credit { messages: 100, bytes: 20 });
            group.publish(10 * size);
            group
        },
        |group, number| {
            // Each step delivers one message, so that the sizes of messages do not decide how much work there is.
            let consumer = id(number);
            let (messages, bytes) = group.dispatcher.unacked(consumer).unwrap();
            group
                .dispatcher
                .set_credit(consumer, Credit { messages: messages as u32 + 1, bytes: bytes + 13 });
            assert!(group.publish(0) >= 1);
        },
    );
}

#[test]
fn isolating_a_suspect_among_busy_consumers() {
    assert_logarithmic(
        |size| {
            let mut group = LargeGroup::new(size, NEW, PLENTY);
            group.publish(size);
            // The message of the first consumer kills it, and one more.
            let poison = group.unacked.swap_remove(0);
            for victim in [poison.consumer, id(size + 1)] {
                if victim != poison.consumer {
                    group.dispatcher.add_consumer(key(1), victim, PLENTY, 1).unwrap();
                    assert_eq!(group.publish(0), 1);
                }
                let [back] = group.dispatcher.remove_consumer(victim)[..] else { panic!("it held one") };
                group.dispatcher.handle_returned(back.key, back.range, back.attempt, 0, &ALL_RETAINED);
            }
            assert_eq!(group.publish(0), 0);
            group
        },
        |group, number| {
            group.dispatcher.set_credit(id(number + 1), PLENTY);
            assert_eq!(group.publish(1), 0, "nobody is free to take it alone");
            if number == STEPS {
                group.ack(0);
                assert_eq!(u64::from(group.publish(0)), STEPS + 1);
            }
        },
    );
}

#[test]
fn searching_keys_for_consumers_that_have_withdrawn_their_credit() {
    let start = GroupStart { rules: Rules { by_key: true, ..RULES }, ..NEW };
    assert_logarithmic(
        |size| {
            let mut group = LargeGroup::new(1, start.clone(), Credit { messages: u32::MAX, ..PLENTY });
            // Three keys are stuck with so many messages that new ones are sorted only for a consumer with credit.
            group.publish(140_000);
            group.publish(0);
            group.dispatcher.detach(id(1));
            for consumer in 2..=size {
                group.dispatcher.add_consumer(key(1), id(consumer), PLENTY, 0).unwrap();
                group.dispatcher.set_credit(id(consumer), Credit { messages: 0, bytes: 0 });
            }
            group
        },
        |group, number| {
            group.dispatcher.set_credit(id(number + 1), Credit { messages: 0, bytes: 0 });
            assert_eq!(group.publish(1), 0);
        },
    );
}

#[test]
fn resuming_after_a_failover_and_expiring() {
    assert_logarithmic(
        |size| {
            let start = GroupStart { next_offset: Offset::new(size + 1), held_back_until_ms: 2_000, ..NEW };
            let mut group = LargeGroup::new(size, start, PLENTY);
            for consumer in STEPS + 1..=size {
                let claim = claim(&[range_of(consumer, 1)], size as u32, id(size + consumer));
                group.dispatcher.resume(id(consumer), &claim, at(1_000), 2_000, &ALL_RETAINED);
            }
            group
        },
        |group, number| {
            let claim = claim(&[range_of(number, 1)], group.size as u32, id(group.size + number));
            let resumed = group.dispatcher.resume(id(number), &claim, at(number), 2_000, &ALL_RETAINED);
            assert_eq!(resumed.held.len(), 1);
            assert_eq!(group.dispatcher.expire(number + u64::from(LEASE_MS)).len(), 1);
        },
    );
}

#[test]
fn a_blocked_consumer_keeps_its_priority_for_a_message_that_fits() {
    let mut group = LargeGroup::new(1, NEW, PLENTY);
    // The messages have 1, 8 and 2 bytes.
    group.dispatcher.add_consumer(key(1), id(2), Credit { messages: 10, bytes: 5 }, 1).unwrap();
    for _ in 0..3 {
        group.publish(1);
    }
    let takers: Vec<_> = group.unacked.iter().map(|delivery| delivery.consumer.get()).collect();
    assert_eq!(takers, [2, 1, 2]);
}
