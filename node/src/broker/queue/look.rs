//! What newer partitions and their nodes need to know of an older one.

use super::Queue;
use crate::broker::Group;

/// How a partition stands, as seen from a newer one and for one of its groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionLook {
    /// How many partitions it has heard of.
    pub partitions: u32,
    /// Whether it was there before the newer one, and has heard of that.
    pub has_grown: bool,
    /// Whether the group has nothing left of what now belongs to the newer one.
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

impl PartitionLook {
    /// Whether it has heard of the newer one.
    #[must_use]
    pub fn has_heard_of(&self, newer: u32) -> bool {
        self.partitions > newer
    }
}

impl Queue {
    /// Returns how this partition stands, as seen from a newer one and for one of its groups.
    #[must_use]
    pub fn look(&self, newer: u32, group: &str, now_ms: u64) -> PartitionLook {
        let known = self.group_by_name(group);
        let filter = |group: &Group| group.filter().map(|filter| filter.to_vec()).unwrap_or_default();
        PartitionLook {
            partitions: self.settings().partitions,
            has_grown: self.growth_to(newer).is_some(),
            is_done: self.is_done_with_moved(newer, group, now_ms),
            has_group: known.is_some(),
            has_unacked: known.is_none_or(|group| group.backlog_count(self.next_offset()) > 0),
            groups: self.groups().map(|group| (group.name().to_owned(), filter(group))).collect(),
            counts_before: self.growths().map(|growth| growth.from).collect(),
        }
    }
}
