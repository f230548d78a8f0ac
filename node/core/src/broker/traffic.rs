//! Counts the traffic of a shard's queues while this node serves them. Not part of the replicated state.
//!
//! Only the leader counts, and it keeps its counts when it is deposed. So each message is counted by one node, and no
//! count jumps when leadership moves.

use std::collections::BTreeMap;

use skein_proto::ids::{GroupId, Offset, QueueId};

use super::Group;

/// A rate covers the current step and the one before: long enough to even out batches, and short enough to watch.
const RATE_STEP_MS: u64 = 5_000;

/// Rates over a shorter time would be noise.
const RATE_SPAN_MS_MIN: u64 = 1_000;

/// The traffic of one shard on this node.
#[derive(Debug, Default)]
pub struct ShardTraffic {
    is_counting: bool,
    /// When this node last began to count.
    started_at_ms: u64,
    /// Includes the queues that are deleted.
    total: Traffic,
    /// Published and delivered.
    bytes: u64,
    /// Only the queues and groups that have had traffic.
    queues: BTreeMap<QueueId, Traffic>,
    groups: BTreeMap<(QueueId, GroupId), (GroupTraffic, Progress)>,
    recent: BTreeMap<QueueId, RecentCounts>,
}

/// The messages that were published to a queue in one step, and in the step before.
#[derive(Debug, Clone, Copy, Default)]
struct RecentCounts {
    step: u64,
    current: u64,
    previous: u64,
}

impl RecentCounts {
    const fn at(self, now_ms: u64) -> Self {
        let step = now_ms / RATE_STEP_MS;
        match step.checked_sub(self.step) {
            Some(0) => self,
            Some(1) => Self { step, current: 0, previous: self.current },
            _ => Self { step, current: 0, previous: 0 },
        }
    }
}

/// When a group last acked, or got its first delivery after that. Further deliveries are no progress: a consumer that
/// hangs gets them too.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    at_ms: u64,
    awaits_ack: bool,
    /// Its oldest pending messages as of its last settlement, and since when each has been the oldest.
    oldest: [(Option<Offset>, u64); 2],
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
    pub fn start_counting(&mut self, now_ms: u64) {
        (self.is_counting, self.started_at_ms) = (true, now_ms);
        self.recent.clear();
        for (traffic, progress) in self.groups.values_mut() {
            (traffic.acked_in_term, *progress) = (0, Progress::default());
        }
    }

    pub const fn stop_counting(&mut self) {
        self.is_counting = false;
    }

    pub const fn total(&self) -> Traffic {
        self.total
    }

    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn of_queue(&self, queue: QueueId) -> Traffic {
        self.queues.get(&queue).copied().unwrap_or_default()
    }

    /// Returns a queue's recent publish rate, over no more than the time since counting started.
    #[doc(hidden)]
    pub fn published_per_s(&self, queue: QueueId, now_ms: u64) -> f64 {
        let recent = self.recent.get(&queue).copied().unwrap_or_default().at(now_ms);
        let since_ms = (recent.step.saturating_sub(1) * RATE_STEP_MS).max(self.started_at_ms);
        let span_ms = now_ms.saturating_sub(since_ms).max(RATE_SPAN_MS_MIN);
        recent.current.saturating_add(recent.previous) as f64 * 1_000.0 / span_ms as f64
    }

    pub fn of_group(&self, queue: QueueId, group: GroupId) -> GroupTraffic {
        self.groups.get(&(queue, group)).map(|(traffic, _)| *traffic).unwrap_or_default()
    }

    pub const fn started_at_ms(&self) -> u64 {
        self.started_at_ms
    }

    /// Returns when a group last made progress; 0 if it has made none since counting started.
    pub fn progress_at_ms(&self, queue: QueueId, group: GroupId) -> u64 {
        self.groups.get(&(queue, group)).map_or(0, |(_, progress)| progress.at_ms)
    }

    /// Returns a group's oldest unacked and oldest returned message, if they have been that since before a time.
    pub fn oldest_since(
        &self,
        queue: QueueId,
        group: GroupId,
        before_ms: u64,
    ) -> impl Iterator<Item = Offset> {
        let oldest = self.groups.get(&(queue, group)).into_iter().flat_map(|(_, progress)| progress.oldest);
        oldest.filter_map(move |(offset, since_ms)| offset.filter(|_| since_ms < before_ms))
    }

    pub(super) fn note_oldest(&mut self, queue: QueueId, group: &Group, now_ms: u64) {
        let Some((_, progress)) = self.groups.get_mut(&(queue, group.id())).filter(|_| self.is_counting)
        else {
            return;
        };
        for (offset, known) in
            group.oldest_pending(progress.oldest[0].0).into_iter().zip(&mut progress.oldest)
        {
            if known.0 != offset {
                *known = (offset, now_ms);
            }
        }
    }

    pub fn count_delivered(&mut self, queue: QueueId, group: GroupId, count: u64, now_ms: u64) {
        if self.add(queue, count, |traffic| &mut traffic.delivered) {
            let (of_group, progress) = self.groups.entry((queue, group)).or_default();
            of_group.delivered += count;
            if !progress.awaits_ack {
                *progress = Progress { at_ms: now_ms, awaits_ack: true, ..*progress };
            }
        }
    }

    /// Counts records that a Kafka client has fetched as delivered. A Fetch names no group. A follower counts too,
    /// since its leader never sees these Fetches.
    pub fn count_fetched(&mut self, queue: QueueId, count: u64) {
        self.total.delivered += count;
        self.queues.entry(queue).or_default().delivered += count;
    }

    pub(super) const fn count_bytes(&mut self, bytes: u64) {
        if self.is_counting {
            self.bytes = self.bytes.saturating_add(bytes);
        }
    }

    pub(super) fn count_published(&mut self, queue: QueueId, count: u64, now_ms: u64) {
        if self.add(queue, count, |traffic| &mut traffic.published) {
            let recent = self.recent.entry(queue).or_default();
            *recent = recent.at(now_ms);
            recent.current = recent.current.saturating_add(count);
        }
    }

    pub(super) fn count_acked(&mut self, queue: QueueId, group: GroupId, count: u64, now_ms: u64) {
        if self.add(queue, count, |traffic| &mut traffic.acked) {
            let (of_group, progress) = self.groups.entry((queue, group)).or_default();
            *progress = Progress { at_ms: now_ms, awaits_ack: false, ..*progress };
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
        self.recent.remove(&queue);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_steady_from_the_start_of_a_term_and_falls_to_zero() {
        let (mut traffic, queue) = (ShardTraffic::default(), QueueId::new(1));
        traffic.start_counting(103_000);
        for second in 103..120 {
            traffic.count_published(queue, 50, second * 1_000);
            assert_eq!(traffic.published_per_s(queue, (second + 1) * 1_000), 50.0);
        }
        assert_eq!(traffic.published_per_s(queue, 125_000), 0.0);
    }

    #[test]
    fn redeliveries_without_an_ack_are_no_progress() {
        let (mut traffic, queue, group) = (ShardTraffic::default(), QueueId::new(1), GroupId::new(1));
        traffic.start_counting(10);
        assert_eq!(traffic.progress_at_ms(queue, group), 0);
        traffic.count_delivered(queue, group, 1, 20);
        traffic.count_acked(queue, group, 0, 30);
        traffic.count_delivered(queue, group, 1, 40);
        assert_eq!(traffic.progress_at_ms(queue, group), 20);
        traffic.count_acked(queue, group, 1, 50);
        assert_eq!(traffic.progress_at_ms(queue, group), 50);
    }
}
