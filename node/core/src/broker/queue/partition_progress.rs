//! An older partition's progress, which gates delivery from a newer one.

use super::Queue;
use crate::broker::Group;

/// A group's progress in a partition, which gates delivery from a newer partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionProgress {
    /// The partition count that it has applied.
    pub partitions: u32,
    /// Whether it is older than the newer one, and has recorded the expansion barrier.
    pub has_grown: bool,
    /// Whether the group has no messages left whose keys now belong to the newer partition.
    pub is_done: bool,
    /// Whether it has the group.
    pub has_group: bool,
    /// Whether there may be messages for the group.
    pub has_unacked: bool,
    /// Its groups, each with its filter as it is stored; empty for none.
    pub groups: Vec<(String, Vec<u8>)>,
    /// How many partitions there were before each time that some were added.
    pub counts_before: Vec<u32>,
}

impl PartitionProgress {
    /// Whether its partition count includes the newer one.
    pub fn knows_partition(&self, newer: u32) -> bool {
        self.partitions > newer
    }

    /// Deprecated name of [`knows_partition`](Self::knows_partition).
    #[deprecated(note = "use `knows_partition`")]
    pub fn has_heard_of(&self, newer: u32) -> bool {
        self.knows_partition(newer)
    }
}

impl Queue {
    /// Returns `group`'s progress in this partition, which gates delivery from partition `newer`.
    pub fn progress_for(&self, newer: u32, group: &str, now_ms: u64) -> PartitionProgress {
        let known = self.group_by_name(group);
        let filter = |group: &Group| group.filter().map(|filter| filter.to_vec()).unwrap_or_default();
        PartitionProgress {
            partitions: self.settings().partitions,
            has_grown: self.growth_to(newer).is_some(),
            is_done: self.is_done_with_moved(newer, group, now_ms),
            has_group: known.is_some(),
            has_unacked: known.is_none_or(|group| group.backlog_count(self.next_offset()) > 0),
            groups: self.groups().map(|group| (group.name().to_owned(), filter(group))).collect(),
            counts_before: self.growths().map(|barrier| barrier.from).collect(),
        }
    }

    /// Returns the names of its paused groups.
    #[doc(hidden)]
    pub fn paused_groups(&self) -> Vec<String> {
        self.groups().filter(|group| group.is_paused()).map(|group| group.name().to_owned()).collect()
    }

    /// Deprecated name of [`progress_for`](Self::progress_for).
    #[deprecated(note = "use `progress_for`")]
    pub fn look(&self, newer: u32, group: &str, now_ms: u64) -> PartitionProgress {
        self.progress_for(newer, group, now_ms)
    }
}
