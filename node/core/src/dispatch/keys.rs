//! The messages with keys that a group can deliver: one of each key at a time, in order.
//!
//! Only the first messages of each key are in its queue. The others stay in the *backlog*, of which only ranges of
//! offsets is in memory, so that other keys can be found behind any number of them.

mod backlog;
mod invariants;

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::Offset;

use crate::offsets::{OffsetRange, OffsetSet};

/// How many messages are looked at before any consumer needs them, and in one poll. All key queues share as many,
/// unless messages have to be watched for when they are due or expire. Each takes some 60 bytes.
pub(super) const LOOKAHEAD_MESSAGES_MAX: u64 = 100_000;

/// How many messages are looked at together for consumers that would be idle otherwise.
pub(super) const LOOKAHEAD_STEP: u64 = 4_096;

/// How many more are looked at for a consumer that claims messages from an earlier leader, which may have looked any
/// distance ahead. It takes about a tenth of a second; what lies further on is delivered again.
pub(super) const LOOKAHEAD_CLAIMED_MAX: u64 = 1_000_000;

/// A key queue may have this many waiting messages however full the others are.
const KEY_QUEUE_MIN: u64 = 2;

/// The most messages that a key queue takes from the backlog.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyQueueMax(pub(super) u64);

impl Default for KeyQueueMax {
    /// Enough that the backlog is read in stretches, and few enough that some hundred stuck keys leave room for others.
    fn default() -> Self {
        Self(256)
    }
}

/// A FIFO queue for each slot that keys hash to.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    messages: BTreeMap<Offset, Member>,
    /// No key queue is empty.
    key_queues: BTreeMap<u16, KeyQueue>,
    /// The first message of each key queue that nothing holds up, with its attempts.
    open: BTreeMap<Offset, u32>,
    waiting_count: u64,
    /// Messages with keys that wait for their first attempt, and are in no key queue yet.
    backlog: OffsetSet,
    /// The key queues whose next message may be in the backlog, by where they go on there.
    starved: BTreeSet<(Offset, u16)>,
    key_queue_max: KeyQueueMax,
}

/// A message of a key queue.
#[derive(Debug, Clone, Copy)]
struct Member {
    slot: u16,
    place: MessageState,
}

#[derive(Debug, Clone, Copy)]
enum MessageState {
    /// It waits, and was delivered this often.
    Waits { attempts: u32 },
    /// It holds up its key queue: a consumer has it, or it is on its way back from one, or delayed after that.
    Out,
}

#[derive(Debug, Default)]
struct KeyQueue {
    /// The messages that wait. Scheduled ones come in any order.
    waiting: BTreeSet<Offset>,
    out_count: u64,
    /// The stretch of the backlog outside of which it has no messages.
    backlog: Option<OffsetRange>,
}

impl KeyQueues {
    pub(super) fn new(key_queue_max: KeyQueueMax) -> Self {
        Self { key_queue_max, ..Self::default() }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.key_queue_max);
    }

    /// Returns how many messages wait, in key queues or in the backlog.
    pub(super) const fn len(&self) -> u64 {
        self.waiting_count + self.backlog.len()
    }

    /// Returns how many messages could be delivered now.
    pub(super) fn open_count(&self) -> u64 {
        self.open.len() as u64
    }

    /// Returns how many entries are in memory.
    pub(super) fn entry_count(&self) -> usize {
        self.messages.len() + self.backlog.range_count()
    }

    /// Returns the message that comes next, with its attempts.
    pub(super) fn first(&self) -> Option<(Offset, u32)> {
        self.open.first_key_value().map(|(&first, &attempts)| (first, attempts))
    }

    /// Returns all messages that wait: those in key queues, and then the backlog.
    pub(super) fn waiting(&self) -> impl Iterator<Item = OffsetRange> {
        let all = OffsetRange::new(Offset::ZERO, u64::MAX);
        self.overlapping(all).map(|(offset, _)| OffsetRange::new(offset, 1)).chain(self.backlog.iter())
    }

    /// Returns the messages of a range that wait in key queues, with their attempts.
    pub(super) fn overlapping(&self, range: OffsetRange) -> impl Iterator<Item = (Offset, u32)> {
        self.messages.range(offsets(range)).filter_map(|(&offset, member)| match member.place {
            MessageState::Waits { attempts } => Some((offset, attempts)),
            MessageState::Out => None,
        })
    }

    /// Returns the messages of a range that wait and could be delivered now, with their attempts.
    pub(super) fn open_in(&self, range: OffsetRange) -> impl Iterator<Item = (Offset, u32)> {
        self.open.range(offsets(range)).map(|(&offset, &attempts)| (offset, attempts))
    }

    /// Adds messages to their key queue, where they wait. If they held it up, they no longer do.
    pub(super) fn insert(&mut self, slot: u16, range: OffsetRange, attempts: u32) {
        for offset in each(range) {
            self.forget(offset);
            self.messages.insert(offset, Member { slot, place: MessageState::Waits { attempts } });
            self.waiting_count += 1;
            self.change_queue(slot, |key_queue| {
                key_queue.waiting.insert(offset);
            });
        }
    }

    /// Adds messages that wait for their first attempt: to their key queue as far as it has room, and else to the
    /// backlog.
    pub(super) fn offer(&mut self, slot: u16, range: OffsetRange) {
        let backlog = self.key_queues.get(&slot).and_then(|key_queue| key_queue.backlog);
        let is_behind = backlog.is_some_and(|span| span.first <= range.first);
        let rest = if is_behind { range } else { self.take_in(slot, range) };
        if rest.is_empty() {
            return;
        }
        // They may have been out, and come back unseen.
        self.finish(rest);
        self.backlog.insert(rest);
        let span = backlog.unwrap_or(rest);
        let span = OffsetRange::between(span.first.min(rest.first), span.end().max(rest.end()));
        self.change_queue(slot, |key_queue| key_queue.backlog = Some(span));
    }

    /// Puts messages that wait for their first attempt into their key queue while it has room. Returns the rest.
    fn take_in(&mut self, slot: u16, range: OffsetRange) -> OffsetRange {
        let waiting = self.key_queues.get(&slot).map(|key_queue| &key_queue.waiting);
        let length = waiting.map_or(0, BTreeSet::len) as u64;
        let share = (LOOKAHEAD_MESSAGES_MAX / self.key_queues.len().max(1) as u64).min(self.key_queue_max.0);
        let shared_capacity =
            share.saturating_sub(length).min(LOOKAHEAD_MESSAGES_MAX.saturating_sub(self.waiting_count));
        // A key queue that is full of later messages cannot go on without this one.
        let comes_first = waiting.and_then(BTreeSet::first).is_some_and(|first| range.first < *first);
        let capacity = shared_capacity.max(KEY_QUEUE_MIN.saturating_sub(length)).max(comes_first.into());
        let (taken, rest) = range.split_at(range.first.plus(capacity));
        self.backlog.remove(taken);
        self.insert(slot, taken, 0);
        rest
    }

    /// Removes and returns the messages of a range that are in the backlog.
    pub(super) fn take_backlog(&mut self, range: OffsetRange) -> Vec<OffsetRange> {
        let taken = self.backlog.overlapping(range).collect();
        self.backlog.remove(range);
        taken
    }

    /// Makes messages hold up their key queue, whether they wait there or not.
    pub(super) fn hold(&mut self, slot: u16, range: OffsetRange) {
        for offset in each(range) {
            if is_planted(Bug::KeyNotHeld) {
                self.forget(offset);
                continue;
            }
            match self.messages.insert(offset, Member { slot, place: MessageState::Out }).map(|was| was.place)
            {
                Some(MessageState::Out) => {}
                Some(MessageState::Waits { .. }) => {
                    self.waiting_count -= 1;
                    self.change_queue(slot, |key_queue| {
                        key_queue.waiting.remove(&offset);
                        key_queue.out_count += 1;
                    });
                }
                None => self.change_queue(slot, |key_queue| key_queue.out_count += 1),
            }
        }
    }

    /// Takes out a waiting message, which holds up its key queue from now on. Returns false if it does not wait.
    pub(super) fn take(&mut self, offset: Offset) -> bool {
        let member = self.messages.get(&offset);
        let Some(&Member { slot, place: MessageState::Waits { .. } }) = member else { return false };
        self.hold(slot, OffsetRange::new(offset, 1));
        true
    }

    /// Removes the messages of a range that hold up their key queues: they are done.
    pub(super) fn finish(&mut self, range: OffsetRange) {
        self.forget_those(range, |place| matches!(place, MessageState::Out));
    }

    /// Removes the messages of a range that wait.
    pub(super) fn remove(&mut self, range: OffsetRange) {
        self.forget_those(range, |place| matches!(place, MessageState::Waits { .. }));
        self.backlog.remove(range);
    }

    fn forget_those(&mut self, range: OffsetRange, is_meant: impl Fn(MessageState) -> bool) {
        let members = self.messages.range(offsets(range));
        let meant: Vec<_> =
            members.filter(|(_, member)| is_meant(member.place)).map(|(&offset, _)| offset).collect();
        meant.into_iter().for_each(|offset| self.forget(offset));
    }

    /// Takes a message out of its key queue, if it is in one.
    fn forget(&mut self, offset: Offset) {
        let Some(Member { slot, place }) = self.messages.remove(&offset) else { return };
        match place {
            MessageState::Waits { .. } => {
                self.waiting_count -= 1;
                self.change_queue(slot, |key_queue| {
                    key_queue.waiting.remove(&offset);
                });
            }
            MessageState::Out => self.change_queue(slot, |key_queue| key_queue.out_count -= 1),
        }
    }

    /// Changes a key queue, and updates which of its messages can be delivered.
    fn change_queue(&mut self, slot: u16, change: impl FnOnce(&mut KeyQueue)) {
        let mut entry = match self.key_queues.entry(slot) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => entry.insert_entry(KeyQueue::default()),
        };
        let key_queue = entry.get_mut();
        let (before, starved_before) = (key_queue.open(), key_queue.starves_from());
        change(key_queue);
        let (after, starved_after) = (key_queue.open(), key_queue.starves_from());
        if key_queue.is_empty() {
            entry.remove();
        }
        if starved_before != starved_after {
            if let Some(from) = starved_before {
                self.starved.remove(&(from, slot));
            }
            self.starved.extend(starved_after.map(|from| (from, slot)));
        }
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.open.remove(&before);
        }
        if let Some(after) = after
            && let Some(&Member { place: MessageState::Waits { attempts }, .. }) = self.messages.get(&after)
        {
            self.open.insert(after, attempts);
        }
    }
}

impl KeyQueue {
    /// Returns the message that can be delivered.
    fn open(&self) -> Option<Offset> {
        self.waiting.first().copied().filter(|_| self.out_count == 0 && self.starves_from().is_none())
    }

    /// Returns from where on to search the backlog, if the message to deliver now may be there.
    fn starves_from(&self) -> Option<Offset> {
        let from = self.backlog?.first;
        (self.out_count == 0 && self.waiting.first().is_none_or(|first| from < *first)).then_some(from)
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.out_count == 0 && self.backlog.is_none()
    }
}

fn offsets(range: OffsetRange) -> std::ops::Range<Offset> {
    range.first..range.end().max(range.first)
}

fn each(range: OffsetRange) -> impl Iterator<Item = Offset> {
    (0..range.count).map(move |n| range.first.plus(n))
}
