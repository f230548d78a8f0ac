//! Adds up the partitions of a queue, with their own groups and the Kafka groups that read them.

use std::collections::BTreeMap;

use skein_node_peer::forward::PartitionBacklog;
use skein_node_service_base::partition::DistinctConsumers;
use skein_proto::schema::node::{GroupBacklog, QueueBacklog, StuckReason};

use super::stuck;
use crate::kafka_readers::{ReadersByQueue, unread};

/// A [`QueueBacklog`] without the room for details, which would be most of a scan's memory.
#[derive(Clone)]
pub(super) struct QueueSum {
    pub name: String,
    pub backlog_messages: u64,
    pub consumers: u32,
    pub published_per_s: f64,
    pub groups: Vec<GroupBacklog>,
}

impl From<QueueSum> for QueueBacklog {
    fn from(QueueSum { name, backlog_messages, consumers, published_per_s, groups }: QueueSum) -> Self {
        Self { name, backlog_messages, consumers, groups, published_per_s, details: None }
    }
}

pub(super) fn of_queue<'a>(
    name: String,
    partitions: impl Iterator<Item = &'a PartitionBacklog>,
    readers: &ReadersByQueue<'_>,
    recent_ms: u64,
) -> QueueSum {
    let mut native: BTreeMap<&str, (GroupBacklog, DistinctConsumers<u32>)> = BTreeMap::new();
    let mut kafka: BTreeMap<&str, GroupBacklog> = BTreeMap::new();
    let (mut backlog_messages, mut published_per_s) = (0, 0.0);
    for partition in partitions {
        published_per_s += partition.published_per_s;
        let mut slowest = None;
        let mut add = |sum: &mut GroupBacklog, count: u64, stuck: i32, transaction_id: &str| {
            slowest = slowest.max(Some(count));
            sum.backlog_messages += count;
            let is_graver = rank(stuck) > rank(sum.stuck);
            if is_graver {
                sum.stuck = stuck;
            }
            if !transaction_id.is_empty() && (is_graver || sum.transaction_id.is_empty()) {
                transaction_id.clone_into(&mut sum.transaction_id);
            }
        };
        for group in &partition.groups {
            let (sum, consumers) = native.entry(&group.name).or_default();
            consumers.add_partition(group.consumers.iter().copied());
            add(sum, group.backlog_messages, group.stuck, &group.transaction_id);
        }
        for (reader, commit) in readers.get(&partition.queue_id).into_iter().flatten() {
            let sum = kafka.entry(&reader.group).or_default();
            sum.consumers = reader.members;
            let stuck = stuck::of_kafka(reader, commit, partition, recent_ms);
            let awaited = stuck::awaited_by_kafka(commit, partition).map_or("", |blocking| &blocking.id);
            add(sum, unread(commit, partition.next_offset, partition.messages), stuck.into(), awaited);
        }
        backlog_messages += slowest.unwrap_or(partition.messages);
    }
    let native = native.into_iter().map(|(name, (sum, consumers))| GroupBacklog {
        name: name.to_owned(),
        consumers: consumers.count(),
        ..sum
    });
    let kafka =
        kafka.into_iter().map(|(name, sum)| GroupBacklog { name: name.to_owned(), kafka: true, ..sum });
    let groups: Vec<_> = native.chain(kafka).collect();
    QueueSum {
        name,
        published_per_s,
        backlog_messages,
        consumers: groups.iter().map(|group| group.consumers).sum(),
        groups,
    }
}

/// A transaction must not hide a fault of the consumers in another partition. Of those faults, "no consumer" is the
/// lowest, so one that explains more replaces it.
const fn rank(stuck: i32) -> (bool, i32) {
    (stuck != 0 && stuck != StuckReason::Transaction as i32, stuck)
}
