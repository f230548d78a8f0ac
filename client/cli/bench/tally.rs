//! Compares the messages that were confirmed with those that arrived.

use std::collections::BTreeMap;

use super::load::{ConsumerStats, ProducerStats};

/// A set of sequences that are mostly dense: one bit each.
#[derive(Debug, Default, Clone)]
pub(super) struct SequenceSet {
    words: Vec<u64>,
    count: u64,
}

impl SequenceSet {
    /// Adds a sequence. Returns whether it was new.
    pub(super) fn insert(&mut self, sequence: u64) -> bool {
        let word =
            usize::try_from(sequence / 64).expect("a measurement has fewer messages than memory has bits");
        if word >= self.words.len() {
            self.words.resize((word + 1).next_power_of_two(), 0);
        }
        let bit = 1 << (sequence % 64);
        let is_new = self.words[word] & bit == 0;
        self.words[word] |= bit;
        self.count += u64::from(is_new);
        is_new
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Adds the sequences of another set. Returns how many were in both.
    fn merge(&mut self, other: &Self) -> u64 {
        self.words.resize(self.words.len().max(other.words.len()), 0);
        let mut common_count = 0;
        for (word, other) in self.words.iter_mut().zip(&other.words) {
            common_count += u64::from((*word & other).count_ones());
            *word |= other;
        }
        self.count += other.count - common_count;
        common_count
    }

    /// Returns how many sequences are in this set and not in the other.
    fn missing_from(&self, other: &Self) -> u64 {
        let others = other.words.iter().chain(std::iter::repeat(&0));
        self.words.iter().zip(others).map(|(word, other)| u64::from((word & !other).count_ones())).sum()
    }
}

/// The numbers of lost and duplicated messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Confirmed and never received.
    pub(super) lost_count: u64,
    /// Received again, counted each time.
    pub(super) duplicated_count: u64,
}

impl Verdict {
    /// Adds up two verdicts.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            lost_count: self.lost_count + other.lost_count,
            duplicated_count: self.duplicated_count + other.duplicated_count,
        }
    }

    pub(super) fn of(published: &[ProducerStats], consumed: &[ConsumerStats]) -> Self {
        let mut verdict = Self::default();
        let mut received: BTreeMap<u32, SequenceSet> = BTreeMap::new();
        for consumed in consumed {
            verdict.duplicated_count += consumed.duplicated_count;
            for (producer, sequences) in &consumed.received {
                verdict.duplicated_count += received.entry(*producer).or_default().merge(sequences);
            }
        }
        for published in published {
            verdict.lost_count +=
                published.confirmed.missing_from(received.entry(published.producer).or_default());
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(sequences: impl IntoIterator<Item = u64>) -> SequenceSet {
        let mut set = SequenceSet::default();
        for sequence in sequences {
            set.insert(sequence);
        }
        set
    }

    #[test]
    fn sets_count_only_new_sequences() {
        let mut sequences = set([0, 1, 63, 64, 1_000]);
        assert!(!sequences.insert(64));
        assert_eq!(sequences.count(), 5);
        assert_eq!(sequences.merge(&set([1, 2, 5_000])), 1);
        assert_eq!(sequences.count(), 7);
    }

    #[test]
    fn lost_and_duplicated_messages_are_counted() {
        let published = [ProducerStats { producer: 0, confirmed: set(0..100), ..ProducerStats::default() }];
        let consumed = [
            ConsumerStats { received: [(0, set(0..50))].into(), duplicated_count: 2 },
            ConsumerStats { received: [(0, set(45..98))].into(), ..ConsumerStats::default() },
        ];
        let verdict = Verdict::of(&published, &consumed);
        assert_eq!(verdict, Verdict { lost_count: 2, duplicated_count: 7 });
    }
}
