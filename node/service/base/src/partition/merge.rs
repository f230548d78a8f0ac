//! Merges the answers of all partitions into one for their queue.

use std::collections::BTreeMap;

use skein_proto::{
    limits::GROUP_CONSUMERS_LISTED_MAX,
    schema::node::{
        CreateGroupResponse, GetGroupResponse, GetQueueResponse, Group as GroupInfo, GroupConsumer,
        GroupWait, ListUnackedResponse, PauseGroupResponse, PurgeQueueResponse, Queue as QueueInfo,
        QueueCounts, SeekGroupResponse, UpdateGroupResponse,
    },
};

use super::DistinctConsumers;
use crate::{Error, errors, response_size};

/// An answer for a partitioned queue that is combined from the answers of its partitions.
pub trait Merge: Sized {
    /// Whether it answers a call that changes something.
    const IS_CHANGE: bool = true;

    fn merge(queue: &str, answers: Vec<Self>) -> Self;

    /// Returns the error to report when a partition refuses a call. If partitions before it have made the change, the
    /// error must not claim that nothing was done.
    fn refused(partition: &str, refused: Error, before: &[Self]) -> Error {
        if Self::IS_CHANGE && !before.is_empty() { errors::partly_done(partition, refused) } else { refused }
    }
}

impl Merge for GetQueueResponse {
    const IS_CHANGE: bool = false;

    fn merge(queue: &str, answers: Vec<Self>) -> Self {
        Self { queue: describe(queue, answers.into_iter().filter_map(|answer| answer.queue)) }
    }
}

impl Merge for PurgeQueueResponse {
    fn merge(_: &str, answers: Vec<Self>) -> Self {
        Self { purged_messages: answers.iter().map(|answer| answer.purged_messages).sum() }
    }
}

impl Merge for CreateGroupResponse {
    fn merge(_: &str, answers: Vec<Self>) -> Self {
        Self { created: answers.iter().any(|answer| answer.created) }
    }
}

impl Merge for PauseGroupResponse {
    fn merge(_: &str, _: Vec<Self>) -> Self {
        Self {}
    }
}

impl Merge for ListUnackedResponse {
    const IS_CHANGE: bool = false;

    fn merge(_: &str, answers: Vec<Self>) -> Self {
        let paused = answers.iter().any(|answer| answer.paused);
        let mut messages: Vec<_> = answers.into_iter().flat_map(|answer| answer.messages).collect();
        messages.sort_by_key(|message| message.published_at_ms);
        Self { messages, paused }
    }
}

impl Merge for UpdateGroupResponse {
    fn merge(_: &str, answers: Vec<Self>) -> Self {
        Self { group: answers.into_iter().filter_map(|answer| answer.group).reduce(added) }
    }
}

impl Merge for GetGroupResponse {
    const IS_CHANGE: bool = false;

    fn merge(_: &str, answers: Vec<Self>) -> Self {
        let (mut groups, mut distinct) = (Vec::new(), DistinctConsumers::default());
        let mut by_name: BTreeMap<String, GroupConsumer> = BTreeMap::new();
        let mut by_reason: BTreeMap<i32, GroupWait> = BTreeMap::new();
        for Self { group, consumers, waits } in answers {
            groups.extend(group);
            distinct.add_partition(consumers.iter().map(|consumer| consumer.name.clone()));
            for consumer in consumers {
                match by_name.get_mut(&consumer.name) {
                    Some(sum) => add_consumer(sum, &consumer),
                    None => _ = by_name.insert(consumer.name.clone(), consumer),
                }
            }
            for wait in waits {
                let sum = by_reason.entry(wait.reason).or_insert(GroupWait { messages: 0, ..wait });
                sum.messages += wait.messages;
                sum.next_due_at_ms = sum.next_due_at_ms.min(wait.next_due_at_ms);
            }
        }
        // A partition lists only so many of its consumers.
        let consumers = groups.iter().map(|group| group.consumers).fold(distinct.count(), u32::max);
        Self {
            group: groups.into_iter().reduce(added).map(|sum| GroupInfo { consumers, ..sum }),
            consumers: by_name.into_values().take(GROUP_CONSUMERS_LISTED_MAX).collect(),
            waits: by_reason.into_values().collect(),
        }
    }
}

impl Merge for SeekGroupResponse {
    fn merge(_: &str, _: Vec<Self>) -> Self {
        Self { offset: 0 }
    }
}

/// Describes a partitioned queue from its partitions.
pub fn describe(queue: &str, partitions: impl Iterator<Item = QueueInfo>) -> Option<QueueInfo> {
    let mut settings = None;
    let mut counts = QueueCounts::default();
    let mut are_known = true;
    let mut groups: BTreeMap<String, GroupInfo> = BTreeMap::new();
    for partition in partitions {
        settings = settings.or(partition.settings);
        are_known &= partition.counts.is_some();
        let QueueCounts { messages, bytes, groups: of_partition, published_total, cold_bytes, .. } =
            partition.counts.unwrap_or_default();
        counts.messages += messages;
        counts.bytes += bytes;
        counts.published_total += published_total;
        counts.cold_bytes += cold_bytes;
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
        // A sum over only some partitions would be mistaken for the queue's total.
        counts: are_known.then_some(counts),
        ..QueueInfo::default()
    };
    response_size::queue(&mut whole);
    Some(whole)
}

/// Adds a consumer's leases and credit in another partition. It is on standby only if it is so in all partitions.
fn add_consumer(sum: &mut GroupConsumer, more: &GroupConsumer) {
    sum.leased_messages += more.leased_messages;
    sum.leased_bytes += more.leased_bytes;
    sum.credit_messages += more.credit_messages;
    sum.credit_bytes = sum.credit_bytes.saturating_add(more.credit_bytes);
    sum.standby &= more.standby;
}

/// Adds up a group's stats from two partitions. They have no common floor.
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
        delivered_total: one.delivered_total + other.delivered_total,
        acked_total: one.acked_total + other.acked_total,
        ready_messages: one.ready_messages + other.ready_messages,
    }
}
