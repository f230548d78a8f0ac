//! Tells consumers their group's lease time and size. Consumers report the size when they reconnect, so that a new
//! leader can end its grace period once all are back.

use std::{collections::BTreeMap, time::Duration};

use skein_node_core::dispatch::{ConsumerId, GroupKey};
use skein_node_env::watches::ReadWatch as _;
use skein_proto::ids::QueueId;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use crate::tracked_group::fingerprint;

/// The shortest time between two updates of the size to one consumer.
const SIZE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// That time grows by this much with each consumer, so that a group gets about 1,000 updates a second at most, however
/// many consumers come and go. A stale size is safe: a new leader takes the largest that it is told, and the latest
/// consumer has the exact one.
const SIZE_INTERVAL_PER_CONSUMER: Duration = Duration::from_millis(1);

/// An update sent to the consumers of a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupUpdate {
    /// How many consumers the group has.
    pub consumers: u32,
    /// How long a consumer may hold a message, in milliseconds.
    pub lease_ms: u32,
}

/// The streaming consumers of each group.
#[derive(Debug, Default)]
pub(super) struct GroupMembers(BTreeMap<GroupKey, Members>);

#[derive(Debug, Default)]
struct Members {
    /// The consumers, with their names.
    consumers: BTreeMap<ConsumerId, String>,
    /// The combined [`fingerprint`] of the consumers.
    fingerprint: u64,
    latest: watch::Sender<GroupUpdate>,
    /// Wakes consumers that ignore `latest` until their next update of the size is due.
    lease_ms: watch::Sender<u32>,
}

/// The updates of a group, for one consumer.
#[derive(Debug, Clone)]
pub struct GroupUpdates {
    latest: watch::Receiver<GroupUpdate>,
    lease_ms: watch::Receiver<u32>,
    told: GroupUpdate,
    next_size_at: Instant,
}

impl GroupMembers {
    /// Adds a consumer to a group. Consumers that may still come back count as well: `expected` in all.
    pub(super) fn join(
        &mut self,
        key: GroupKey,
        consumer: (ConsumerId, String),
        expected: u32,
        lease_ms: u32,
    ) -> GroupUpdates {
        let members = self.0.entry(key).or_default();
        members.fingerprint ^= fingerprint(consumer.0);
        members.consumers.extend([consumer]);
        members.publish_size(expected);
        members.publish_lease(lease_ms);
        let told = *members.latest.current();
        GroupUpdates {
            latest: members.latest.subscribe(),
            lease_ms: members.lease_ms.subscribe(),
            told,
            next_size_at: Instant::now() + SIZE_INTERVAL_PER_CONSUMER * told.consumers,
        }
    }

    /// Returns the consumers of a group, with their names.
    pub(super) fn consumers(&self, key: GroupKey) -> impl Iterator<Item = (ConsumerId, &str)> {
        let members = self.0.get(&key).into_iter();
        members.flat_map(|members| members.consumers.iter().map(|(id, name)| (*id, name.as_str())))
    }

    /// Returns how many consumers a group has, and the newest of them.
    pub(super) fn census(&self, key: GroupKey) -> (u32, ConsumerId) {
        let Some(Members { consumers, .. }) = self.0.get(&key) else { return (0, ConsumerId::NOBODY) };
        let newest = consumers.last_key_value().map_or(ConsumerId::NOBODY, |(&id, _)| id);
        (u32::try_from(consumers.len()).unwrap_or(u32::MAX), newest)
    }

    /// Returns the combined [`fingerprint`] of a group's consumers.
    pub(super) fn fingerprint(&self, key: GroupKey) -> u64 {
        self.0.get(&key).map_or(0, |members| members.fingerprint)
    }

    /// Removes a consumer from a group, if it is there.
    pub(super) fn leave(&mut self, key: GroupKey, consumer: ConsumerId, expected: u32) {
        let Some(members) = self.0.get_mut(&key) else { return };
        if members.consumers.remove(&consumer).is_some() {
            members.fingerprint ^= fingerprint(consumer);
        }
        if members.consumers.is_empty() {
            self.0.remove(&key);
        } else {
            members.publish_size(expected);
        }
    }

    /// Counts only the consumers that are connected: the group's grace period is over.
    pub(super) fn end_grace(&mut self, key: GroupKey) {
        if let Some(members) = self.0.get(&key) {
            members.publish_size(0);
        }
    }

    /// Tells the consumers of a queue how long they may hold a message from now on.
    pub(super) fn change_lease(&mut self, queue: QueueId, lease_ms: u32) {
        for (_, members) in self.0.range(GroupKey::all_of(queue)) {
            members.publish_lease(lease_ms);
        }
    }

    /// Removes a group.
    pub(super) fn end(&mut self, key: GroupKey) {
        self.0.remove(&key);
    }

    /// Removes all groups of a queue.
    pub(super) fn end_all(&mut self, queue: QueueId) {
        let keys: Vec<_> = self.0.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect();
        for key in keys {
            self.0.remove(&key);
        }
    }
}

impl Members {
    fn publish_size(&self, expected: u32) {
        let count = u32::try_from(self.consumers.len()).unwrap_or(u32::MAX).max(expected);
        self.latest.send_if_modified(|latest| replace(&mut latest.consumers, count));
    }

    fn publish_lease(&self, lease_ms: u32) {
        self.latest.send_if_modified(|latest| replace(&mut latest.lease_ms, lease_ms));
        self.lease_ms.send_if_modified(|known| replace(known, lease_ms));
    }
}

/// Sets a value, and returns whether that changed it.
fn replace(known: &mut u32, value: u32) -> bool {
    std::mem::replace(known, value) != value
}

impl GroupUpdates {
    /// Returns the update that was reported last.
    pub const fn told(&self) -> GroupUpdate {
        self.told
    }

    /// Waits for the next update. Never ends once the group is gone.
    ///
    /// Cancel safe: the next call reports what this one did not.
    pub async fn next(&mut self) -> GroupUpdate {
        let told = self.told;
        if self.latest.wait_for(|latest| *latest != told).await.is_err() {
            return std::future::pending().await;
        }
        let new_lease = self.lease_ms.wait_for(|lease_ms| *lease_ms != told.lease_ms);
        // The size has to wait until it is due; a lease must not.
        if time::timeout_at(self.next_size_at, new_lease).await.is_ok_and(|lease| lease.is_err()) {
            return std::future::pending().await;
        }
        self.told = *self.latest.current();
        let interval = SIZE_INTERVAL_MIN.max(SIZE_INTERVAL_PER_CONSUMER * self.told.consumers);
        self.next_size_at = Instant::now() + interval;
        self.told
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use futures::FutureExt as _;
    use skein_node_env::tasks;
    use skein_proto::ids::GroupId;

    use super::*;

    const KEY: GroupKey = GroupKey { queue: QueueId::new(1), group: GroupId::new(1) };

    fn named(id: u64) -> (ConsumerId, String) {
        (ConsumerId::new(id), String::new())
    }

    #[tokio::test(start_paused = true)]
    async fn consumers_learn_the_size_of_their_group_and_not_too_often() {
        let mut members = GroupMembers::default();
        let mut updates = members.join(KEY, named(1), 0, 30_000);
        assert_eq!(updates.told().consumers, 1);
        members.join(KEY, named(2), 0, 30_000);
        assert_eq!(updates.next().await.consumers, 2);
        let told_at = Instant::now();
        for consumer in 3..100 {
            members.join(KEY, named(consumer), 0, 30_000);
        }
        assert_eq!(updates.next().await.consumers, 99);
        assert!((SIZE_INTERVAL_MIN..2 * SIZE_INTERVAL_MIN).contains(&told_at.elapsed()));
        members.leave(KEY, ConsumerId::new(1_000), 0);
        assert!(!updates.latest.has_changed().unwrap(), "a long poll that ends wakes nobody");
    }

    #[tokio::test(start_paused = true)]
    async fn churn_in_a_large_group_wakes_few_consumers_and_all_learn_the_final_size() {
        const SIZE: u32 = 5_000;
        const CHURN_SECONDS: u32 = 10;
        let mut members = GroupMembers::default();
        let wakeups = Arc::new(AtomicU32::new(0));
        let mut consumers = Vec::new();
        for id in 1..=SIZE {
            let mut updates = members.join(KEY, named(id.into()), SIZE, 30_000);
            let mut consumer = Box::pin(async move { while updates.next().await.consumers != SIZE + 7 {} });
            let wakeups = Arc::clone(&wakeups);
            consumers.push(tasks::spawn(std::future::poll_fn(move |cx| {
                wakeups.fetch_add(1, Ordering::Relaxed);
                consumer.poll_unpin(cx)
            })));
        }
        for _ in 0..CHURN_SECONDS * 50 {
            members.join(KEY, named(0), 0, 30_000);
            time::sleep(Duration::from_millis(10)).await;
            members.leave(KEY, ConsumerId::new(0), 0);
            time::sleep(Duration::from_millis(10)).await;
        }
        // An update takes two wakeups, one by the change and one when it is due.
        let wakeups = wakeups.load(Ordering::Relaxed);
        assert!(wakeups <= 2 * (SIZE + CHURN_SECONDS * 1_000), "{wakeups}");
        for id in 1..=7 {
            members.join(KEY, named((SIZE + id).into()), 0, 30_000);
        }
        let all_told = futures::future::try_join_all(consumers);
        time::timeout(Duration::from_secs(6), all_told).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn consumers_that_may_still_come_back_count() {
        let mut members = GroupMembers::default();
        let mut updates = members.join(KEY, named(1), 3, 30_000);
        assert_eq!(updates.told().consumers, 3);
        members.join(KEY, named(2), 3, 30_000);
        members.end_grace(KEY);
        assert_eq!(updates.next().await.consumers, 2);
        for consumer in [1, 2] {
            members.leave(KEY, ConsumerId::new(consumer), 0);
        }
        assert!(members.0.is_empty());
        members.join(KEY, named(1), 0, 30_000);
        members.end_all(KEY.queue);
        assert!(members.0.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_lease_is_told_at_once_even_while_the_size_has_to_wait() {
        let mut members = GroupMembers::default();
        let mut updates = members.join(KEY, named(1), 20_000, 30_000);
        members.end_grace(KEY);
        {
            let mut next = std::pin::pin!(updates.next());
            assert_eq!(next.as_mut().now_or_never(), None);
            members.change_lease(KEY.queue, 5_000);
            assert_eq!(next.now_or_never(), Some(GroupUpdate { consumers: 1, lease_ms: 5_000 }));
        }
        members.change_lease(KEY.queue, 5_000);
        members.change_lease(QueueId::new(2), 1_000);
        let next = time::timeout(Duration::from_secs(60), updates.next());
        assert!(next.await.is_err(), "nothing has changed");
    }
}
