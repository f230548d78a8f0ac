//! The expansion barrier, which keeps keys in order while partitions are added. A partition records from which offset
//! on it has no messages of the keys that moved.

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::Offset;

use super::Queue;
use crate::{broker::Outcome, offsets::OffsetRange};

/// One addition of partitions, as an older partition records it.
///
/// Everything from `at` on was published with knowledge of all partitions. So all messages whose keys went to a new
/// partition lie before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Growth {
    /// How many partitions there were before.
    pub from: u32,
    /// How many partitions there have been since.
    pub to: u32,
    /// The offset of the next message at that time.
    pub at: Offset,
}

impl Queue {
    /// Returns all additions of partitions to its whole queue, first to last.
    pub fn growths(&self) -> impl Iterator<Item = Growth> {
        self.growths.iter().copied()
    }

    /// Returns the offset before which this partition may have messages of keys that now belong to a newer one: `None`
    /// if it does not know that one yet, and zero if it has no such messages.
    pub fn moved_before(&self, newer: u32) -> Option<Offset> {
        if self.settings.partitions <= newer {
            return None;
        }
        Some(self.growth_to(newer).map_or(Offset::ZERO, |barrier| barrier.at))
    }

    /// Whether a group is done with all messages of keys that now belong to a newer partition, so that it may get their
    /// messages from that one. Messages that are scheduled for later do not count: they take their place when due.
    pub fn is_done_with_moved(&self, newer: u32, group: &str, now_ms: u64) -> bool {
        let Some(moved_before) = self.moved_before(newer) else { return false };
        let Some(group) = self.group_by_name(group) else { return true };
        // Its dead messages are not delivered again, however long they wait for a dead-letter queue.
        let open = group.open_in(OffsetRange::between(Offset::ZERO, moved_before));
        let mut parts = open.flat_map(|range| {
            let waiting = self.waiting(range.first);
            waiting.take_while(move |part| part.range.first < range.end())
        });
        parts.all(|part| part.deliver_at_ms > now_ms)
    }

    /// Returns the addition that brought a newer partition; `None` for one that was there from the beginning.
    pub fn growth_to(&self, newer: u32) -> Option<Growth> {
        self.growths().find(|barrier| (barrier.from..barrier.to).contains(&newer))
    }

    pub(super) fn note_expansion_barrier(&mut self, to: u32) {
        let from = self.settings.partitions;
        if from > 0 && to > from {
            self.growths.push(Growth { from, to, at: self.next_offset });
        }
    }

    /// Refuses a batch whose publisher chose this partition among another number of partitions.
    pub(super) fn check_partitions(&self, known: u32) -> Option<Outcome> {
        let is_known = known == 0 || known == self.settings.partitions || is_planted(Bug::OldPartitionTakes);
        (!is_known).then_some(Outcome::PartitionsChanged)
    }
}
