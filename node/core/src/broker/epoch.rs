//! A shard's epoch, which keeps new messages apart from those of lost entries.
//!
//! The producers of dead letters and redrives identify a message by its sequence or offset. After a loss these numbers
//! are used again, and other queues would take new messages for duplicates. A message that has survived with its number
//! keeps its producer, since its destination may have stored it already. Consumers remember lost offsets as well.

use std::collections::BTreeMap;

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{GroupId, Offset, ProducerId, QueueId, Sequence};

use super::Queue;

/// Bounds the shard's record. Further groups' dead letters may be stored twice.
const SURVIVING_GROUPS_MAX: usize = 10_000;

/// Bounds the shard's record. Readers from before further losses go back too far.
const TRUNCATIONS_MAX: usize = 4;

/// With the terms that a loss skips, this gives more moves of a group than the lost entries can have held.
const SEEKS_PER_TERM: u64 = 64;

/// The time between two losses of entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Epoch {
    /// 0 until the first loss.
    pub number: u64,
    /// `None` if lost entries may have given the surviving messages' numbers to others.
    pub former: Option<FormerEpoch>,
    /// The newest losses, oldest first.
    pub truncations: Vec<Truncation>,
}

/// Where the queues ended after a loss of entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Truncation {
    /// The first term after the loss.
    pub term: u64,
    /// The next offset of each queue, unless that was 0.
    pub ends: BTreeMap<QueueId, Offset>,
}

/// The messages that keep the producers of the epoch before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerEpoch {
    /// That epoch's number.
    pub number: u64,
    /// The entry that ended it.
    pub end_index: u64,
    /// Each group's newest dead letter that was yet to be moved.
    pub last_dead_letters: BTreeMap<(QueueId, GroupId), Sequence>,
}

impl Epoch {
    /// Returns the producer that redrives the messages of an entry.
    pub fn redrive_producer(&self, base: ProducerId, index: u64) -> ProducerId {
        self.producer(base, |former| index < former.end_index)
    }

    /// Returns the producer that moves a dead letter, the same under every leader.
    pub fn dead_letter_producer(&self, queue: QueueId, group: GroupId, sequence: Sequence) -> ProducerId {
        let base = ProducerId::mixed([queue.get(), u64::from(group.get())]);
        self.producer(base, |former| Some(&sequence) <= former.last_dead_letters.get(&(queue, group)))
    }

    /// Returns the term in which it began; 0 until the first loss.
    pub fn first_term(&self) -> u64 {
        self.truncations.last().map_or(0, |newest| newest.term)
    }

    /// Returns the offset from which a queue may have other messages than it had in a term; `None` without a loss
    /// since.
    pub fn truncated_at(&self, queue: QueueId, term: u64) -> Option<Offset> {
        let next = self.truncations.iter().find(|truncation| truncation.term > term)?;
        (!is_planted(Bug::LostEpochHidden)).then(|| next.ends.get(&queue).copied().unwrap_or(Offset::ZERO))
    }

    /// Returns how many moves every group skips, so that none has a run that a consumer knows from lost entries.
    pub(super) fn skipped_seeks(&self) -> u32 {
        u32::try_from(self.first_term().wrapping_mul(SEEKS_PER_TERM) % (1 << 31)).unwrap_or_default()
    }

    pub(super) fn note_truncation(&mut self, truncation: Truncation) {
        if self.truncations.len() >= TRUNCATIONS_MAX {
            let merged = self.truncations.remove(1);
            self.truncations[0].term = merged.term;
        }
        self.truncations.push(truncation);
    }

    pub(super) fn forget_queue(&mut self, queue: QueueId) {
        for truncation in &mut self.truncations {
            truncation.ends.remove(&queue);
        }
    }

    /// Returns what remains of this epoch if it ends at an entry.
    pub(super) fn ending_at<'a>(&self, index: u64, queues: impl Iterator<Item = &'a Queue>) -> FormerEpoch {
        let groups = queues.flat_map(|queue| queue.groups().map(move |group| (queue.id(), group)));
        let waiting = groups
            .filter_map(|(queue, group)| Some(((queue, group.id()), group.dead_letters().last()?.sequence)));
        let last_dead_letters = waiting.take(SURVIVING_GROUPS_MAX).collect();
        FormerEpoch { number: self.number, end_index: index, last_dead_letters }
    }

    fn producer(&self, base: ProducerId, has_survived: impl Fn(&FormerEpoch) -> bool) -> ProducerId {
        match self.former.as_ref().filter(|former| has_survived(former)).map_or(self.number, |it| it.number) {
            0 => base,
            number => ProducerId::mixed([base.get(), number]),
        }
    }
}
