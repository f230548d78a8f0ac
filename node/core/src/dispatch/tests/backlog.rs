//! Order by key with long backlogs: keys that are stuck hold up no others, at a bounded cost.

use std::{cell::Cell, collections::BTreeMap};

use super::{
    scenarios::{ALL_RETAINED, NEW, at, claim, id},
    *,
};
use crate::dispatch::keys::{LOOKAHEAD_MESSAGES_MAX, LOOKAHEAD_STEP};

/// Messages with the key slots that a function gives, and a count of how many were looked at.
struct KeyedStore {
    slot_of: fn(u64) -> u16,
    looks: Cell<u64>,
}

impl Stored for KeyedStore {
    fn fit(&self, _queue: QueueId, _first: Offset, _count_max: u32, _bytes_max: u64) -> Option<(u32, u64)> {
        Some((1, 1))
    }

    fn next_kept(&self, _queue: QueueId, from: Offset) -> Option<Offset> {
        Some(from)
    }

    fn open_in(&self, key: GroupKey, range: OffsetRange) -> OffsetSet {
        ALL_RETAINED.open_in(key, range)
    }

    fn is_ordinary(&self, _queue: QueueId) -> bool {
        true
    }

    fn visit_waiting(&self, _queue: QueueId, from: Offset, visit: &mut dyn FnMut(Waiting) -> bool) {
        for offset in from.get().. {
            self.looks.set(self.looks.get() + 1);
            if !visit(Waiting { key_slot: (self.slot_of)(offset), ..Waiting::ordinary(range_of(offset, 1)) })
            {
                return;
            }
        }
    }
}

/// A group with one consumer that has credit for every key.
struct Run {
    dispatcher: Dispatcher,
    stored: KeyedStore,
    /// The last message of each key that was delivered.
    last: BTreeMap<u16, u64>,
    held: Vec<u64>,
    entries_max: usize,
}

impl Run {
    fn new(count: u64, slot_of: fn(u64) -> u16) -> Self {
        let (mut dispatcher, stored) = (Dispatcher::new(), KeyedStore { slot_of, looks: Cell::new(0) });
        let rules = Rules { by_key: true, ..RULES };
        dispatcher.add_group(key(1), GroupStart { rules, next_offset: Offset::new(count), ..NEW }, &stored);
        dispatcher.add_consumer(key(1), id(1), Credit { messages: 100_000, bytes: 1 << 30 }, 0).unwrap();
        Self { dispatcher, stored, last: BTreeMap::new(), held: Vec::new(), entries_max: 0 }
    }

    /// Acks the messages of all keys that are not stuck until no more come. Returns how many.
    fn work(&mut self, is_stuck: impl Fn(u16) -> bool) -> u64 {
        let slot_of = self.stored.slot_of;
        let mut acked = 0;
        loop {
            let (looks, mut deliveries) = (self.stored.looks.get(), Vec::new());
            self.dispatcher.poll(at(0), &self.stored, &mut deliveries);
            assert!(self.stored.looks.get() - looks <= LOOKAHEAD_MESSAGES_MAX + LOOKAHEAD_STEP);
            self.entries_max = self.entries_max.max(self.dispatcher.key_entry_count(key(1)));
            for offset in deliveries.iter().map(|delivery| delivery.first.get()) {
                assert!(self.last.insert(slot_of(offset), offset) < Some(offset), "{offset} was overtaken");
                self.held.push(offset);
            }
            let done: Vec<_> = self.held.extract_if(.., |offset| !is_stuck(slot_of(*offset))).collect();
            if done.is_empty() && self.dispatcher.due_in_ms(at(0)) != Some(0) {
                return acked;
            }
            for offset in done {
                self.dispatcher.ack_at(id(1), range_of(offset, 1), 0);
                acked += 1;
            }
        }
    }
}

#[test]
fn other_keys_flow_behind_a_stuck_one_which_follows_in_order() {
    let mut run = Run::new(311_000, |offset| if offset < 310_000 { 1 } else { 2 + (offset % 10) as u16 });
    assert_eq!(run.work(|slot| slot == 1), 1_000);
    assert_eq!(run.dispatcher.counts(key(1)).ready, 309_999);
    assert_eq!(run.work(|_| false), 310_000);
    assert!(run.entries_max < 2_000, "{} entries", run.entries_max);
    assert!(run.stored.looks.get() < 4 * 311_000, "{} looks", run.stored.looks.get());
}

#[test]
fn a_key_flows_among_so_many_stuck_ones_that_they_fill_all_key_queues() {
    let mut run = Run::new(400_000, |offset| 1 + (offset % 1_000) as u16);
    assert_eq!(run.work(|slot| slot != 7), 400);
    assert!((run.entries_max as u64) < LOOKAHEAD_MESSAGES_MAX + 5_000, "{} entries", run.entries_max);
    assert!(run.stored.looks.get() < 3 * 400_000, "{} looks", run.stored.looks.get());
}

#[test]
fn keys_that_advance_together_share_the_reading_of_the_backlog() {
    let mut run = Run::new(300_000, |offset| {
        let mixed = offset.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        1 + (((mixed ^ (mixed >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 32) % 1_000) as u16
    });
    assert_eq!(run.work(|_| false), 300_000);
    assert!(run.stored.looks.get() < 10 * 300_000, "{} looks", run.stored.looks.get());
}

#[test]
fn a_consumer_that_comes_back_keeps_what_lies_far_behind_a_stuck_key() {
    let mut run = Run::new(400_001, |offset| if offset < 400_000 { 1 } else { 2 });
    let held = [range_of(0, 1), range_of(400_000, 1)];
    let resumed = run.dispatcher.resume(id(1), &claim(&held, 1, id(100)), at(0), 250, &run.stored);
    assert_eq!(resumed.held.iter().collect::<Vec<_>>(), held);
}
