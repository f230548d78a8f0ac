//! A shard's epoch, which keeps the producers of its dead letters and redrives apart across a loss of entries.
//!
//! Those producers identify a message by its sequence or offset. After a loss these numbers are used again, and other
//! queues would take new messages for duplicates. A message that has survived with its number keeps its producer, since
//! its destination may have stored it already.

use std::collections::BTreeMap;

use skein_proto::ids::{GroupId, ProducerId, QueueId, Sequence};

use super::Queue;

/// Bounds the shard's record. Further groups' dead letters may be stored twice.
const SURVIVING_GROUPS_MAX: usize = 10_000;

/// The time between two losses of entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Epoch {
    /// 0 until the first loss.
    pub number: u64,
    /// `None` if lost entries may have given the surviving messages' numbers to others.
    pub former: Option<FormerEpoch>,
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
