//! Counts the traffic of a shard's queues while this node serves them. Not part of the replicated state.
//!
//! Only the leader counts, and it keeps its counts when it is deposed. So each message is counted by one node, and no
//! count jumps when leadership moves.

use std::collections::BTreeMap;

use skein_proto::ids::{GroupId, QueueId};

/// The traffic of one shard on this node.
#[derive(Debug, Default)]
pub struct ShardTraffic {
    is_counting: bool,
    /// Includes the queues that are deleted.
    total: Traffic,
    /// Only the queues and groups that have had traffic.
    queues: BTreeMap<QueueId, Traffic>,
    groups: BTreeMap<(QueueId, GroupId), GroupTraffic>,
}

/// Numbers of messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of messages published.
    pub published: u64,
    /// The number of messages delivered.
    pub delivered: u64,
    /// The number of messages acked.
    pub acked: u64,
    /// The number of messages dropped.
    pub dropped: u64,
}

/// The traffic of one consumer group on this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupTraffic {
    /// The number of messages delivered to the group.
    pub delivered: u64,
    /// The number of messages that the group acked.
    pub acked: u64,
    /// The part of `acked` since this node last became the leader.
    pub acked_in_term: u64,
}

impl ShardTraffic {
    pub fn start_counting(&mut self) {
        self.is_counting = true;
        self.groups.values_mut().for_each(|group| group.acked_in_term = 0);
    }

    pub const fn stop_counting(&mut self) {
        self.is_counting = false;
    }

    pub const fn total(&self) -> Traffic {
        self.total
    }

    pub fn of_queue(&self, queue: QueueId) -> Traffic {
        self.queues.get(&queue).copied().unwrap_or_default()
    }

    pub fn of_group(&self, queue: QueueId, group: GroupId) -> GroupTraffic {
        self.groups.get(&(queue, group)).copied().unwrap_or_default()
    }

    pub fn count_delivered(&mut self, queue: QueueId, group: GroupId, count: u64) {
        if self.add(queue, count, |traffic| &mut traffic.delivered) {
            self.groups.entry((queue, group)).or_default().delivered += count;
        }
    }

    pub(super) fn count_published(&mut self, queue: QueueId, count: u64) {
        self.add(queue, count, |traffic| &mut traffic.published);
    }

    pub(super) fn count_acked(&mut self, queue: QueueId, group: GroupId, count: u64) {
        if self.add(queue, count, |traffic| &mut traffic.acked) {
            let of_group = self.groups.entry((queue, group)).or_default();
            of_group.acked = of_group.acked.saturating_add(count);
            of_group.acked_in_term = of_group.acked_in_term.saturating_add(count);
        }
    }

    pub(super) fn count_dropped(&mut self, queue: QueueId, count: u64) {
        self.add(queue, count, |traffic| &mut traffic.dropped);
    }

    pub(super) fn forget_group(&mut self, queue: QueueId, group: GroupId) {
        self.groups.remove(&(queue, group));
    }

    pub(super) fn forget_queue(&mut self, queue: QueueId, groups: impl Iterator<Item = GroupId>) {
        self.queues.remove(&queue);
        groups.for_each(|group| self.forget_group(queue, group));
    }

    /// Returns whether anything was counted.
    fn add(&mut self, queue: QueueId, count: u64, counter: fn(&mut Traffic) -> &mut u64) -> bool {
        if !self.is_counting || count == 0 {
            return false;
        }
        for traffic in [&mut self.total, self.queues.entry(queue).or_default()] {
            let counter = counter(traffic);
            *counter = counter.saturating_add(count);
        }
        true
    }
}
