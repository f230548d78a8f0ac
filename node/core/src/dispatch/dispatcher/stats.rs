//! Statistics of groups and consumers.

use skein_proto::ids::{Offset, QueueId};

use super::Dispatcher;
use crate::dispatch::{ConsumerId, GroupCounts, GroupKey, Occupancy, consumer::Consumer};

impl Dispatcher {
    /// Returns how busy a group is; all zero for an unknown one.
    pub fn counts(&self, key: GroupKey) -> GroupCounts {
        self.groups.get(&key).map_or_else(GroupCounts::default, |group| GroupCounts {
            leased: group.leased.len(),
            consumers: u32::try_from(group.attached.len()).unwrap_or(u32::MAX),
            ready: group.ready_count(),
            delayed: group.delayed_count(),
        })
    }

    /// Returns how many messages a group was handed since it is known here.
    pub fn delivered_total(&self, key: GroupKey) -> u64 {
        self.groups.get(&key).map_or(0, |group| group.delivered_total)
    }

    /// Returns the occupancy of a group, or the default if the group is unknown.
    pub fn occupancy(&self, key: GroupKey) -> Occupancy {
        self.groups.get(&key).map_or_else(Occupancy::default, |group| {
            let is_in_grace = group.grace_until_ms > 0;
            let next = group.next_work().map(|work| work.range.first);
            Occupancy {
                counting: group.counting,
                unacked_max: group.unacked_max.max(group.leased.len()),
                is_overtaken: next
                    .zip(group.leased.end())
                    .is_some_and(|(next, leased_end)| next < leased_end),
                is_exclusive: group.exclusive.is_some(),
                active: if is_in_grace { group.preferred } else { group.active },
                is_in_grace,
            }
        })
    }

    /// Returns the end of a group's queue, as far as the group was told.
    pub fn known_end(&self, key: GroupKey) -> Option<Offset> {
        self.groups.get(&key).map(|group| group.next_offset)
    }

    /// Whether any group of a queue has a consumer that is handed messages as they come.
    pub fn has_consumers(&self, queue: QueueId) -> bool {
        self.groups.range(GroupKey::all_of(queue)).any(|(_, group)| !group.attached.is_empty())
    }

    /// Whether a consumer is handed messages as they come: it has neither left, nor was it cancelled, nor does it poll.
    pub fn is_attached(&self, id: ConsumerId) -> bool {
        self.consumers.get(&id).is_some_and(Consumer::is_attached)
    }

    /// Returns how often the core had moved a group when its current deliveries were handed out.
    pub fn seek_count(&self, key: GroupKey) -> u32 {
        self.groups.get(&key).map_or(0, |group| group.seek_count)
    }

    /// Whether a group has had consumers since it is known here.
    pub fn has_begun(&self, key: GroupKey) -> bool {
        self.groups.get(&key).is_some_and(|group| group.has_begun)
    }

    /// Whether any consumer takes messages of a queue, or holds any.
    pub fn is_in_use(&self, queue: QueueId) -> bool {
        self.groups.range(GroupKey::all_of(queue)).any(|(_, group)| !group.consumers.is_empty())
    }

    /// Returns the group that a consumer takes messages of, or took them before it was detached.
    pub fn group_of(&self, id: ConsumerId) -> Option<GroupKey> {
        self.consumers.get(&id).map(|consumer| consumer.key)
    }

    /// Returns how many messages a consumer holds, and its priority.
    pub fn consumer(&self, id: ConsumerId) -> Option<(u64, i32)> {
        self.consumers.get(&id).map(|consumer| (consumer.unacked().0, consumer.priority))
    }

    /// Returns the messages and bytes that count against a consumer's credit.
    #[cfg(test)]
    pub(in crate::dispatch) fn unacked(&self, id: ConsumerId) -> Option<(u64, u64)> {
        self.consumers.get(&id).map(Consumer::unacked)
    }

    /// Whether the isolation of suspects keeps a consumer from taking messages.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_kept_idle(&self, id: ConsumerId) -> bool {
        self.consumers.get(&id).is_some_and(|consumer| consumer.idle_until_ms.is_some())
    }

    #[cfg(test)]
    pub(in crate::dispatch) fn key_entry_count(&self, key: GroupKey) -> usize {
        self.groups[&key].key_entry_count()
    }

    #[cfg(test)]
    pub(in crate::dispatch) fn lease_ends_count(&self) -> usize {
        self.deadlines.leases.len()
    }
}
