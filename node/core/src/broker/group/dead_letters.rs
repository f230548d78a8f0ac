//! A group's dead letters, until they are in the dead-letter queue.

use std::collections::BTreeMap;

use skein_proto::ids::{Offset, Sequence};

use crate::offsets::{OffsetRange, OffsetSet};

/// A dead message that waits to be moved to the dead-letter queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetter {
    /// Its number among the group's dead letters: 1, 2, 3, ...
    pub sequence: Sequence,
    /// Which message.
    pub offset: Offset,
    /// Why and when it died.
    pub given_up: DeadLetterInfo,
}

/// Why and when a message died, and after how many attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterInfo {
    /// How often it was delivered.
    pub attempts: u32,
    /// Why.
    pub reason: DeadLetterReason,
    /// When, by the core's time.
    pub at_ms: u64,
}

/// Why a group gives a message up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterReason {
    /// It came back too often.
    MaxDeliveries,
    /// No consumer took it in time.
    Expired,
    /// The queue was full, and it was the oldest.
    Overflow,
    /// A consumer rejected it.
    Rejected,
}

/// Consecutive messages with consecutive dead-letter sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterRun {
    /// The sequence of the first one.
    pub first_sequence: Sequence,
    /// Which messages.
    pub range: OffsetRange,
    /// Why and when they died.
    pub given_up: DeadLetterInfo,
}

impl DeadLetterRun {
    /// Returns its messages, one by one.
    pub fn messages(self) -> impl Iterator<Item = DeadLetter> {
        let Self { first_sequence, range, given_up } = self;
        (0..range.count).map(move |n| DeadLetter {
            sequence: Sequence::new(first_sequence.get() + n),
            offset: range.first.plus(n),
            given_up,
        })
    }

    /// Returns the messages of the run that are in `part`.
    fn clip(self, part: OffsetRange) -> Self {
        let range = self.range.intersect(part);
        let skipped = range.first.since(self.range.first);
        Self { first_sequence: Sequence::new(self.first_sequence.get() + skipped), range, ..self }
    }
}

/// The messages that wait to be moved to the dead-letter queue.
#[derive(Debug)]
pub(super) struct DeadLetters {
    by_sequence: BTreeMap<Sequence, (OffsetRange, DeadLetterInfo)>,
    pub(super) offsets: OffsetSet,
    pub(super) next: Sequence,
}

impl DeadLetters {
    pub(super) const fn starting_at(next: Sequence) -> Self {
        Self { by_sequence: BTreeMap::new(), offsets: OffsetSet::new(), next }
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = DeadLetterRun> {
        self.by_sequence.iter().map(|(&first_sequence, &(range, given_up))| DeadLetterRun {
            first_sequence,
            range,
            given_up,
        })
    }

    pub(super) fn run_count(&self) -> usize {
        self.by_sequence.len()
    }

    pub(super) fn get(&self, sequence: Sequence) -> Option<DeadLetter> {
        let (first, &(range, given_up)) = self.by_sequence.range(..=sequence).next_back()?;
        let place = sequence.get() - first.get();
        (place < range.count).then(|| DeadLetter { sequence, offset: range.first.plus(place), given_up })
    }

    pub(super) fn push(&mut self, range: OffsetRange, given_up: DeadLetterInfo) {
        self.put(DeadLetterRun { first_sequence: self.next, range, given_up });
        self.next = Sequence::new(self.next.get() + range.count);
    }

    /// Whether the sequences of a run come after those of all others, and before the next one.
    pub(super) fn may_follow(&self, run: DeadLetterRun) -> bool {
        let last = self.by_sequence.last_key_value();
        let free_from = last.map_or(Sequence::FIRST.get(), |(first, (range, _))| first.get() + range.count);
        let first = run.first_sequence.get();
        first >= free_from && first.saturating_add(run.range.count) <= self.next.get()
    }

    pub(super) fn put(&mut self, run: DeadLetterRun) {
        if !run.range.is_empty() {
            self.by_sequence.insert(run.first_sequence, (run.range, run.given_up));
            self.offsets.insert(run.range);
        }
    }

    pub(super) fn take_up_to(&mut self, up_to: Sequence) -> Vec<DeadLetterRun> {
        let mut taken = Vec::new();
        while let Some((&first_sequence, &(range, given_up))) = self.by_sequence.first_key_value()
            && first_sequence <= up_to
        {
            let count = (up_to.get() - first_sequence.get()).saturating_add(1);
            let run = DeadLetterRun { first_sequence, range, given_up };
            let (moved, rest) = range.split_at(OffsetRange::new(range.first, count).end());
            self.by_sequence.pop_first();
            self.offsets.remove(range);
            taken.push(run.clip(moved));
            self.put(run.clip(rest));
        }
        taken
    }

    /// Removes messages that were acked or dropped after all. Mostly these are the oldest, which have the lowest
    /// sequences, so that the walk through the runs is short.
    pub(super) fn remove(&mut self, range: OffsetRange) {
        let mut left: u64 = self.offsets.overlapping(range).map(|part| part.count).sum();
        let mut hit = Vec::new();
        let mut runs = self.runs();
        while left > 0
            && let Some(run) = runs.next()
        {
            let count = run.range.intersect(range).count;
            if count > 0 {
                left -= count;
                hit.push(run);
            }
        }
        drop(runs);
        for run in hit {
            self.by_sequence.remove(&run.first_sequence);
            self.offsets.remove(run.range);
            self.put(run.clip(OffsetRange::between(run.range.first, range.first)));
            self.put(run.clip(OffsetRange::between(range.end(), run.range.end())));
        }
    }

    pub(super) fn clear(&mut self) {
        self.by_sequence.clear();
        self.offsets.clear();
    }
}
