//! Workers that die, hang or are slow, with a core that takes messages back at once.

use std::collections::{BTreeMap, VecDeque};

use super::{
    scenarios::{ALL_RETAINED, NEW, PLENTY, at, brief, id, poll},
    *,
};

const COUNT: u64 = 1_000;

/// A group, and what became of its messages.
struct Run {
    dispatcher: Dispatcher,
    max_deliveries: u32,
    now_ms: u64,
    last_consumer: u64,
    acked: OffsetSet,
    dead: Vec<u64>,
    /// The attempts that messages have spent, if any.
    spent: BTreeMap<u64, u32>,
}

impl Run {
    fn new(count: u64, max_deliveries: u32) -> Self {
        let mut dispatcher = Dispatcher::new();
        let rules = Rules { max_deliveries, ..RULES };
        dispatcher.add_group(
            key(1),
            GroupStart { rules, next_offset: Offset::new(count), ..NEW },
            &ALL_RETAINED,
        );
        let (acked, dead, spent) = Default::default();
        Self { dispatcher, max_deliveries, now_ms: 0, last_consumer: 0, acked, dead, spent }
    }

    fn join(&mut self) -> ConsumerId {
        self.last_consumer += 1;
        self.dispatcher.add_consumer(key(1), id(self.last_consumer), PLENTY, 0).unwrap();
        id(self.last_consumer)
    }

    fn take(&mut self) -> Vec<u64> {
        let deliveries = poll(&mut self.dispatcher, self.now_ms);
        deliveries.iter().flat_map(|delivery| delivery.first.get()..delivery.end().get()).collect()
    }

    fn ack(&mut self, consumer: ConsumerId, offset: u64) {
        let settled = self.dispatcher.ack_at(consumer, range_of(offset, 1), self.now_ms);
        assert!(settled[0].1.is_ok(), "{offset}: {settled:?}");
        self.acked.insert(range_of(offset, 1));
    }

    fn die(&mut self, consumer: ConsumerId) {
        let returned = self.dispatcher.remove_consumer(consumer);
        self.take_back(&returned);
    }

    fn wait(&mut self, ms: u64) {
        self.now_ms += ms;
        let returned = self.dispatcher.expire(self.now_ms);
        self.take_back(&returned);
    }

    fn take_back(&mut self, returned: &[Returned]) {
        for back in returned {
            let offsets = back.range.first.get()..back.range.end().get();
            if back.is_spent {
                self.spent.extend(offsets.clone().map(|offset| (offset, back.attempt)));
            }
            if back.spent_attempts() >= self.max_deliveries {
                self.dead.extend(offsets);
                self.dispatcher.handle_dead_lettered(back.key, back.range);
            } else {
                self.dispatcher.handle_returned(
                    back.key,
                    back.range,
                    back.spent_attempts(),
                    0,
                    &ALL_RETAINED,
                );
            }
        }
    }

    /// Runs a worker that takes up to `width` messages at a time and acks them together, until the poison kills it or
    /// it gets no more. Returns whether it died.
    fn work(&mut self, poison: u64, width: usize, has_stream: bool) -> bool {
        let mut consumer = self.join();
        let mut prefetched = VecDeque::new();
        loop {
            if prefetched.is_empty() && !has_stream && self.dispatcher.unacked(consumer).is_none() {
                consumer = self.join();
            }
            prefetched.extend(self.take());
            if !has_stream {
                self.dispatcher.detach(consumer);
            }
            let begun: Vec<_> = prefetched.drain(..width.min(prefetched.len())).collect();
            if begun.is_empty() || begun.contains(&poison) {
                if has_stream {
                    self.die(consumer);
                } else {
                    self.wait(LEASE_MS.into());
                }
                return !begun.is_empty();
            }
            begun.into_iter().for_each(|offset| self.ack(consumer, offset));
        }
    }
}

#[test]
fn only_the_poison_message_is_dead_lettered_wherever_it_is_and_however_it_is_consumed() {
    for max_deliveries in [1, 2, 3, 20] {
        for poison in [0, 1, 7, 500, 999] {
            for (width, has_stream) in
                [1, 8, 1_000].into_iter().flat_map(|width| [(width, true), (width, false)])
            {
                let case =
                    format!("{max_deliveries} attempts, at {poison}, {width} wide, stream: {has_stream}");
                let mut run = Run::new(COUNT, max_deliveries);
                let deaths = (0..100).take_while(|_| run.work(poison, width, has_stream)).count();
                assert_eq!((run.acked.len(), &run.dead[..]), (COUNT - 1, &[poison][..]), "{case}");
                assert!(deaths as u32 <= max_deliveries + 4, "{deaths} deaths: {case}");
                if width == 1 {
                    assert_eq!(run.spent, BTreeMap::from([(poison, max_deliveries)]), "{case}");
                }
            }
        }
    }
}

#[test]
fn one_crash_slows_nothing_down_and_two_little() {
    let mut run = Run::new(COUNT, 20);
    for _ in 0..2 {
        let consumer = run.join();
        assert_eq!(run.take().len() as u64, COUNT);
        run.die(consumer);
    }
    let consumer = run.join();
    let mut sizes = Vec::new();
    while run.acked.len() < COUNT {
        let taken = run.take();
        sizes.push(taken.len());
        taken.into_iter().for_each(|offset| run.ack(consumer, offset));
    }
    assert_eq!(sizes, [1, 125, 125, 125, 125, 125, 125, 125, 124]);
}

#[test]
fn a_consumer_that_holds_a_suspect_for_good_is_kept_idle_for_a_while_only() {
    let mut run = Run::new(5, 20);
    for _ in 0..2 {
        let consumer = run.join();
        run.take();
        run.die(consumer);
    }
    let consumer = run.join();
    assert_eq!(run.take(), [0]);
    run.dispatcher.extend_by(consumer, range_of(0, 1), 60_000, 0);
    assert_eq!(run.dispatcher.due_in_ms(at(0)), Some(1_000));
    run.wait(999);
    assert!(run.take().is_empty());
    run.wait(1);
    assert_eq!(run.take(), [1, 2, 3, 4]);
    // If the message only takes long to kill, it is alone for longer next time.
    run.die(consumer);
    run.join();
    assert_eq!(run.take(), [0]);
    run.dispatcher.extend_by(id(run.last_consumer), range_of(0, 1), 60_000, run.now_ms);
    assert_eq!(run.dispatcher.due_in_ms(at(run.now_ms)), Some(2_000));
    assert!(run.dispatcher.has_persistent_suspect(key(1)));
}

#[test]
fn a_message_reported_as_seen_spends_an_attempt_but_its_last_only_in_isolation() {
    let mut run = Run::new(3, 2);
    let mut takes = Vec::new();
    for _ in 0..3 {
        let consumer = run.join();
        takes.push(run.take());
        run.dispatcher.leave(consumer, &[range_of(0, 3)].into_iter().collect(), &ALL_RETAINED);
        run.dispatcher.note_seen(consumer);
        run.die(consumer);
    }
    assert_eq!(takes, [vec![0, 1, 2], vec![0], vec![1, 2]]);
    assert_eq!((run.spent, run.dead), (BTreeMap::from([(0, 2), (1, 1), (2, 1)]), vec![0]));
}

#[test]
fn prefetched_messages_wait_without_expiring_and_a_forgotten_one_expires() {
    for has_stream in [true, false] {
        let mut run = Run::new(COUNT, 20);
        let consumer = run.join();
        let taken = run.take();
        if !has_stream {
            run.dispatcher.detach(consumer);
        }
        for offset in taken.into_iter().filter(|offset| *offset != 500) {
            run.wait(u64::from(LEASE_MS) - 1);
            assert_eq!(run.spent.contains_key(&500), offset > 501, "at {offset}");
            run.ack(consumer, offset);
        }
        assert_eq!(run.spent, BTreeMap::from([(500, 1)]));
    }
}

#[test]
fn extending_the_current_message_keeps_those_behind_it_but_none_that_was_passed() {
    let mut run = Run::new(5, 20);
    let consumer = run.join();
    run.take();
    run.ack(consumer, 2);
    for _ in 0..10 {
        run.dispatcher.extend_by(consumer, range_of(0, 1), LEASE_MS, run.now_ms);
        run.wait(u64::from(LEASE_MS) - 1);
    }
    assert_eq!(run.spent, BTreeMap::from([(1, 1)]));
    assert_eq!(run.dispatcher.unacked(consumer).unwrap().0, 3);
}

#[test]
fn a_consumer_that_hangs_spends_the_attempts_of_one_message_however_the_others_trickle_in() {
    let mut run = Run::new(0, 20);
    run.join();
    for ms in 0..5 * u64::from(LEASE_MS) {
        run.dispatcher.handle_appended(QUEUE, Offset::new(1 + ms / 7), &ALL_RETAINED);
        run.take();
        run.wait(1);
    }
    assert_eq!(run.spent, BTreeMap::from([(0, 5)]));
}

#[test]
fn after_a_pause_returned_messages_are_delivered_first() {
    let mut run = Run::new(1, 20);
    let consumer = run.join();
    run.take();
    run.dispatcher.nack_at(consumer, range_of(0, 1), 0);
    run.dispatcher.pause(key(1), 30);
    run.dispatcher.handle_returned(key(1), range_of(0, 1), 1, 0, &ALL_RETAINED);
    run.dispatcher.handle_appended(QUEUE, Offset::new(2), &ALL_RETAINED);
    assert_eq!((poll(&mut run.dispatcher, 29), run.dispatcher.due_in_ms(at(29))), (vec![], Some(1)));
    assert_eq!(brief(&poll(&mut run.dispatcher, 30)), [(1, 0, 1, 2), (1, 1, 1, 1)]);
}
