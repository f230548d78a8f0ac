//! Partitioned queues: combines the answers of all partitions, and decides when a new partition may deliver.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_proto::{
    ids::Offset,
    node::{
        CreateGroupResponse, GetGroupResponse, GetQueueResponse, Group as GroupInfo, GroupConsumer,
        PurgeQueueResponse, Queue as QueueInfo, QueueCounts, SeekGroupResponse, UpdateGroupResponse,
    },
    partitions,
};
use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tonic::Status;

use super::{Api, fit, names::QueueRef, status};
use crate::{
    broker::{Command, Outcome, PartitionLook, Position},
    dispatch::GroupKey,
    planted::{Bug, is_planted},
};

/// The shortest pause before a partition that waits for older ones checks them again.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// The pause after a check is this many times as long as the check took, so that checks take little of the node's time.
const LOOKS_SHARE: u32 = 10;

/// The longest pause after a check. One that takes long waits for a node that does not answer.
const LOOK_AGAIN_WITHIN: Duration = Duration::from_millis(500);

/// How long a publisher waits, usually milliseconds, until a partition has heard of those created with it or after it.
const HEAR_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a partition that has not heard of the others yet is asked again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(10);

/// The most consumers in one answer, so that clients can decode it.
const CONSUMERS_LISTED_MAX: usize = 10_000;

/// How often a call restarts because partitions were added.
pub(super) const GROWTHS_MAX: u32 = 8;

/// How long to wait for this node's replica of an older partition's shard to catch up with its leader, before the
/// leader is asked again.
const HEARD_WAIT_MAX: Duration = Duration::from_secs(1);

impl Api {
    /// Returns the names of a queue's partitions; `None` if it has none.
    pub(super) async fn partition_names(&self, queue: &str) -> Option<Vec<String>> {
        if self.known_destination(queue).is_none() && self.known_partitions(queue).is_none() {
            self.catch_up_catalog().await;
        }
        let count = self.known_partitions(queue)?;
        Some((0..count).map(|partition| partitions::name(queue, partition)).collect())
    }

    /// Returns how many partitions a queue has, as far as this node knows; `None` if it has none.
    pub(super) fn known_partitions(&self, queue: &str) -> Option<u32> {
        self.groups.catalog().replica().with_catalog(|catalog| catalog.partitions(queue))
    }

    /// Returns how many partitions there are of the queue that this partition belongs to; 0 if it is no partition.
    pub(super) fn partitions_with(&self, queue: &QueueRef) -> u32 {
        queue.as_partition().and_then(|(whole, _)| self.known_partitions(whole)).unwrap_or_default()
    }

    /// Makes a publisher try again if it spreads messages over more partitions than this one, which this node leads,
    /// has heard of. A publisher that spreads them over fewer is refused only once the log says so: its batch may have
    /// been stored before.
    pub(super) fn check_partitions(&self, queue: &QueueRef, known: u32) -> Result<(), Status> {
        let partitions = self
            .group(queue.shard)?
            .replica()
            .with_messages(|shard| shard.queue(queue.id).map_or(0, |queue| queue.settings().partitions));
        if known <= partitions { Ok(()) } else { Err(status::not_heard_yet(&queue.name)) }
    }

    /// Makes sure that a partition which was added later, and which this node leads, has the groups of the older ones,
    /// so that consumers of all partitions miss none of its messages. From then on, groups are created in all of them.
    pub(super) async fn ensure_groups_of_older(&self, queue: &QueueRef) -> Result<(), Status> {
        let Some((_, newer)) = queue.as_partition() else { return Ok(()) };
        let older = queue.older_partitions();
        let Some(first) = older.first().and_then(|first| self.known_queue(first)) else { return Ok(()) };
        if is_planted(Bug::NewPartitionForgets) {
            return Ok(());
        }
        let here = self.group(queue.shard)?.replica();
        let has_messages = || {
            here.with_messages(|shard| {
                shard.queue(queue.id).is_some_and(|queue| queue.next_offset() > Offset::ZERO)
            })
        };
        if has_messages() {
            // It has had the groups since before its first message. Later changes were made in all partitions.
            return Ok(());
        }
        // An older partition that has not heard of this one still takes messages whose keys now belong here. They would
        // come after newer ones that are taken here.
        if !self.all_older(queue, "", |older| older.has_heard_of(newer)).await {
            return Err(status::not_heard_yet(&queue.name));
        }
        // One call at a time: a call that deletes a group either finds it here, or no call is about to create it.
        let _creating = self.creating_groups_of_older.lock().await;
        if has_messages() || self.groups_lacking(queue, &first, newer).await?.is_empty() {
            return Ok(());
        }
        // The groups may have been deleted without this node having heard of it.
        if !self.has_heard_of_older(queue).await {
            return Err(status::not_heard_yet(&queue.name));
        }
        for (name, filter) in self.groups_lacking(queue, &first, newer).await? {
            let create = Command::CreateGroup { queue: queue.id, name, start: Position::First, filter };
            match self.propose(queue, create).await? {
                Outcome::GroupCreated { .. } => {}
                outcome => return Err(status::from_outcome(&outcome, &queue.name)),
            }
        }
        Ok(())
    }

    /// Returns the groups that the first partition has and this one lacks, with names and filters. This one was added
    /// later, and is led here.
    async fn groups_lacking(
        &self,
        queue: &QueueRef,
        first: &QueueRef,
        newer: u32,
    ) -> Result<Vec<(String, Vec<u8>)>, Status> {
        let first = self.look_at(first, newer, "").await;
        let first = first.ok_or_else(|| status::not_heard_yet(&queue.name))?;
        let groups = if first.has_grown { first.groups } else { Vec::new() };
        Ok(self.group(queue.shard)?.replica().with_messages(|shard| {
            let here = shard.queue(queue.id);
            let is_missing = |name: &str| here.is_none_or(|queue| queue.group_by_name(name).is_none());
            groups.into_iter().filter(|(name, _)| is_missing(name)).collect()
        }))
    }

    /// Waits until a group is done with the messages in older partitions whose keys now belong to this one. Without the
    /// wait, its consumers would get messages of a key before those that were published earlier.
    ///
    /// A group that has begun here does not wait again: no more messages of these keys come into older partitions.
    pub(super) async fn wait_for_older_partitions(&self, queue: &QueueRef, group: &str) {
        if self.has_begun(queue, group).await {
            return;
        }
        loop {
            let begun = self.clock.monotonic();
            // Asking the leaders costs more than looking at the replicas here, and helps only if all looks done here.
            if self.are_older_partitions_done(queue, group).await
                && self.has_heard_of_older(queue).await
                && self.are_older_partitions_done(queue, group).await
            {
                return;
            }
            let took = self.clock.monotonic().saturating_sub(begun);
            time::sleep(pause_after(took, LOOK_AGAIN_AFTER)).await;
        }
    }

    /// Whether a group has had consumers in this partition since this node leads it and the group was last moved.
    async fn has_begun(&self, queue: &QueueRef, group: &str) -> bool {
        let delivery = self.shards.get(queue.shard).and_then(|server| server.delivery().borrow().clone());
        match (delivery, self.find_group(queue, group)) {
            (Some(delivery), Ok(group)) => {
                delivery.counts(GroupKey { queue: queue.id, group }).await.has_begun
            }
            _ => false,
        }
    }

    /// Waits until this node's replicas of the older partitions' shards have caught up with their leaders. Returns
    /// false if one of them does not. Shards without a replica here are skipped: for those, the leader is always asked.
    async fn has_heard_of_older(&self, queue: &QueueRef) -> bool {
        if is_planted(Bug::OlderNotAsked) {
            return true;
        }
        let older = queue.older_partitions();
        let older = older.iter().filter_map(|older| self.known_queue(older));
        let shards: BTreeSet<_> = older.map(|older| older.shard).collect();
        let heard = shards.into_iter().map(|shard| async move {
            let group = self.groups.get(shard)?;
            if !group.is_here() {
                return Some(());
            }
            let index = self.read_index(group).await?;
            let applied = group.replica().wait_applied(index);
            time::timeout(HEARD_WAIT_MAX, applied).await.ok().map(drop)
        });
        future::join_all(heard).await.iter().all(Option::is_some)
    }

    /// Whether a group is done with the older partitions, by this node's replicas of their shards where it has any. A
    /// replica that lags may say so too early: it may not know of the group yet, or that it was moved back.
    async fn are_older_partitions_done(&self, queue: &QueueRef, group: &str) -> bool {
        is_planted(Bug::NewPartitionHurries) || self.all_older(queue, group, |older| older.is_done).await
    }

    /// Whether something holds for each partition that was there before this one, as far as this node can find out. It
    /// does not hold for a partition that nothing is known of.
    async fn all_older(&self, queue: &QueueRef, group: &str, holds: impl Fn(&PartitionLook) -> bool) -> bool {
        let Some((_, newer)) = queue.as_partition() else { return true };
        let older = queue.older_partitions();
        let older: Option<Vec<_>> = older.iter().map(|name| self.known_queue(name)).collect();
        let Some(older) = older else { return false };
        let looks = future::join_all(older.iter().map(|older| self.look_at(older, newer, group))).await;
        looks.iter().all(|look| look.as_ref().is_some_and(&holds))
    }
}

/// Returns how long to wait before partitions are looked at again, if that took so long.
pub(super) fn pause_after(took: Duration, at_least: Duration) -> Duration {
    (took * LOOKS_SHARE).clamp(at_least, LOOK_AGAIN_WITHIN)
}

/// Tells the consumers of a partition when partitions are added.
pub(super) struct MorePartitions {
    /// How many partitions are known; 0 for a queue that is no partition.
    pub(super) known: u32,
    api: Arc<Api>,
    queue: QueueRef,
    catalog_applied: watch::Receiver<u64>,
}

impl MorePartitions {
    pub(super) fn of(api: &Arc<Api>, queue: &QueueRef) -> Self {
        Self {
            catalog_applied: api.groups.catalog().replica().applied_index(),
            known: api.partitions_with(queue),
            api: Arc::clone(api),
            queue: queue.clone(),
        }
    }

    /// Waits until partitions are added, and returns how many there are then.
    pub(super) async fn next(&mut self) -> u32 {
        while self.known > 0 && self.catalog_applied.changed().await.is_ok() {
            let now = self.api.partitions_with(&self.queue);
            if now > self.known {
                self.known = now;
                return now;
            }
        }
        std::future::pending().await
    }
}

/// Repeats a call as long as the partition has not heard yet how many partitions there are, and so has done nothing.
pub(super) async fn until_heard<T, F>(ask: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let deadline = Instant::now() + HEAR_WAIT_MAX;
    loop {
        match ask().await {
            Err(status) if status::is_not_heard_yet(&status) && Instant::now() < deadline => {
                time::sleep(ASK_AGAIN_AFTER).await;
            }
            answer => return answer,
        }
    }
}

/// An answer for a partitioned queue that is combined from the answers of its partitions.
pub(super) trait OfAll: Sized {
    /// Whether it answers a call that changes something.
    const IS_CHANGE: bool = true;

    fn of_all(queue: &str, answers: Vec<Self>) -> Self;

    /// Returns the error to report when a partition refuses a call. If partitions before it have made the change, the
    /// error must not claim that nothing was done.
    fn refused(partition: &str, refused: Status, before: &[Self]) -> Status {
        if Self::IS_CHANGE && !before.is_empty() { status::partly_done(partition, refused) } else { refused }
    }
}

impl OfAll for GetQueueResponse {
    const IS_CHANGE: bool = false;

    fn of_all(queue: &str, answers: Vec<Self>) -> Self {
        Self { queue: describe(queue, answers.into_iter().filter_map(|answer| answer.queue)) }
    }
}

impl OfAll for PurgeQueueResponse {
    fn of_all(_: &str, answers: Vec<Self>) -> Self {
        Self { purged_messages: answers.iter().map(|answer| answer.purged_messages).sum() }
    }
}

impl OfAll for CreateGroupResponse {
    fn of_all(_: &str, answers: Vec<Self>) -> Self {
        Self { created: answers.iter().any(|answer| answer.created) }
    }
}

impl OfAll for UpdateGroupResponse {
    fn of_all(_: &str, answers: Vec<Self>) -> Self {
        Self { group: answers.into_iter().filter_map(|answer| answer.group).reduce(added) }
    }
}

impl OfAll for GetGroupResponse {
    const IS_CHANGE: bool = false;

    fn of_all(_: &str, answers: Vec<Self>) -> Self {
        let (groups, consumers): (Vec<_>, Vec<_>) =
            answers.into_iter().map(|answer| (answer.group, answer.consumers)).unzip();
        let mut by_name: BTreeMap<String, GroupConsumer> = BTreeMap::new();
        for consumer in consumers.into_iter().flatten() {
            let sum = by_name
                .entry(consumer.name.clone())
                .or_insert_with(|| GroupConsumer { leased_messages: 0, ..consumer.clone() });
            sum.leased_messages += consumer.leased_messages;
        }
        Self {
            group: groups.into_iter().flatten().reduce(added),
            consumers: by_name.into_values().take(CONSUMERS_LISTED_MAX).collect(),
        }
    }
}

impl OfAll for SeekGroupResponse {
    fn of_all(_: &str, _: Vec<Self>) -> Self {
        Self { offset: 0 }
    }
}

/// Describes a partitioned queue from its partitions.
pub(super) fn describe(queue: &str, partitions: impl Iterator<Item = QueueInfo>) -> Option<QueueInfo> {
    let mut settings = None;
    let mut counts = QueueCounts::default();
    let mut are_known = true;
    let mut groups: BTreeMap<String, GroupInfo> = BTreeMap::new();
    for partition in partitions {
        settings = settings.or(partition.settings);
        are_known &= partition.counts.is_some();
        let QueueCounts { messages, bytes, groups: of_partition, .. } = partition.counts.unwrap_or_default();
        counts.messages += messages;
        counts.bytes += bytes;
        for group in of_partition {
            let sum = match groups.remove(&group.name) {
                Some(sum) => added(sum, group),
                None => GroupInfo { acked_floor: 0, ..group },
            };
            groups.insert(sum.name.clone(), sum);
        }
    }
    counts.groups = groups.into_values().collect();
    let mut whole = QueueInfo {
        name: queue.to_owned(),
        settings: Some(settings?),
        // Counts of only some partitions would be taken for those of all.
        counts: are_known.then_some(counts),
        ..QueueInfo::default()
    };
    fit::queue(&mut whole);
    Some(whole)
}

/// Adds up a group's figures from two partitions. They have no common floor.
fn added(one: GroupInfo, other: GroupInfo) -> GroupInfo {
    let oldest =
        |times_ms: [u64; 2]| times_ms.into_iter().filter(|at_ms| *at_ms != 0).min().unwrap_or_default();
    GroupInfo {
        name: one.name,
        acked_floor: 0,
        unacked_messages: one.unacked_messages + other.unacked_messages,
        leased_messages: one.leased_messages + other.leased_messages,
        consumers: one.consumers + other.consumers,
        dead_letters_waiting: one.dead_letters_waiting + other.dead_letters_waiting,
        returned_messages: one.returned_messages + other.returned_messages,
        dead_lettered_total: one.dead_lettered_total + other.dead_lettered_total,
        dropped_total: one.dropped_total + other.dropped_total,
        unacked_bytes: one.unacked_bytes + other.unacked_bytes,
        oldest_unacked_at_ms: oldest([one.oldest_unacked_at_ms, other.oldest_unacked_at_ms]),
        parked_messages: one.parked_messages + other.parked_messages,
        oldest_parked_at_ms: oldest([one.oldest_parked_at_ms, other.oldest_parked_at_ms]),
        filter_omitted: (one.filter_omitted || other.filter_omitted)
            && one.filter.is_none()
            && other.filter.is_none(),
        filter: one.filter.or(other.filter),
        delayed_messages: one.delayed_messages + other.delayed_messages,
    }
}
