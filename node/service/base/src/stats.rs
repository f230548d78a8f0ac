//! Stats of queues and groups, reported by the node that leads their shard.

use std::{collections::BTreeMap, time::Duration};

use skein_node_core::broker::{self, DropCounts, GroupTraffic, Owner, Traffic};
use skein_node_env::tasks::boxed;
use skein_proto::{
    ids::ShardId,
    names,
    schema::node::{Group, Overflow, Queue, QueueSettings},
};

use super::{NodeHandles, resolver::Resolver};
use crate::local_view::LocalView;

/// Stats of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueStats {
    /// Its name.
    pub name: String,
    /// Messages that it keeps.
    pub messages: u64,
    /// Bytes of the batches that hold them.
    pub bytes: u64,
    /// Beyond how many messages it refuses publishes; `None` if it does not.
    pub messages_max: Option<u64>,
    /// Beyond how many bytes it refuses publishes; `None` if it does not.
    pub bytes_max: Option<u64>,
    /// Messages that it has dropped.
    pub drops: DropCounts,
    /// Its groups.
    pub groups: Vec<GroupStats>,
}

/// Stats of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStats {
    /// Its name.
    pub name: String,
    /// Messages that it has not acked.
    pub unacked_messages: u64,
    /// Bytes of the batches that hold them.
    pub unacked_bytes: u64,
    /// How long the oldest unacked message has waited; `None` if all are acked.
    pub oldest_unacked_age: Option<Duration>,
    /// Messages that consumers hold.
    pub leased_messages: u64,
    /// Messages that are not due yet, or lie in or behind an unfinished transaction.
    pub delayed_messages: u64,
    /// Messages that came back and are not acked.
    pub returned_messages: u64,
    /// Consumers that are connected.
    pub consumers: u32,
    /// Dead letters that wait to be moved to the dead-letter queue.
    pub dead_letters_waiting: u64,
    /// Messages that exhausted their attempts and are parked.
    pub parked_messages: u64,
    /// Messages moved to the dead-letter queue.
    pub dead_lettered_total: u64,
    /// Messages that exhausted their attempts or were rejected, and were dropped.
    pub dropped_total: u64,
}

/// The traffic of a queue and its groups while this node led them.
#[derive(Debug, Default)]
pub struct QueueTraffic {
    /// The number of messages published to the queue.
    pub published: u64,
    /// The number of deliveries to all groups, and of records that Kafka's clients fetched.
    pub delivered: u64,
    /// With their names.
    pub groups: Vec<(String, GroupTraffic)>,
}

impl NodeHandles {
    /// Returns up to `count_max` queues whose shards this node leads, those with the longest backlog first, and
    /// of those the ones with the most traffic. As many again follow that have parked messages, which are no
    /// backlog.
    #[boxed]
    pub async fn busiest_queues(&self, count_max: usize) -> Vec<QueueStats> {
        let mut backlogs = Vec::new();
        for group in self.groups.iter().skip(1).filter(|group| group.is_leader()) {
            group.replica().with_messages(|shard| {
                let summary = |queue: &broker::Queue| {
                    let rank = (backlog(queue), shard.traffic().of_queue(queue.id()).published);
                    (rank, queue.name().to_owned(), queue.has_parked(), queue.drops())
                };
                backlogs.extend(shard.queues().map(summary));
            });
        }
        backlogs.sort_unstable_by(|(left, left_name, ..), (right, right_name, ..)| {
            right.cmp(left).then_with(|| left_name.cmp(right_name))
        });
        let now_ms = self.clock.wall_ms();
        let mut queues = Vec::new();
        let others = backlogs.split_off(count_max.min(backlogs.len()));
        let with_parked = others.into_iter().filter(|(_, _, has_parked, _)| *has_parked).take(count_max);
        for (_, name, _, drops) in backlogs.into_iter().chain(with_parked) {
            if let Some(queue) = Resolver::new(self).known_queue(&name) {
                queues.push(QueueStats::new(LocalView::new(self).describe(&queue).await, drops, now_ms));
            }
        }
        queues
    }

    /// Returns each shard's traffic while this node led it, including shards that it no longer leads.
    #[doc(hidden)]
    pub fn traffic_by_shard(&self) -> Vec<(ShardId, Traffic)> {
        let shards = self.groups.iter().skip(1);
        shards
            .map(|group| (group.shard(), group.replica().with_messages(|shard| shard.traffic().total())))
            .collect()
    }

    /// Returns the traffic of a queue, given by its qualified name; `None` if it is gone.
    #[doc(hidden)]
    pub fn traffic_of(&self, name: &str) -> Option<QueueTraffic> {
        let queue = Resolver::new(self).known_queue(name)?;
        self.groups.get(queue.shard)?.replica().with_messages(|shard| {
            let (groups, traffic) = (shard.queue(queue.id)?.groups(), shard.traffic());
            let groups =
                groups.map(|group| (group.name().to_owned(), traffic.of_group(queue.id, group.id())));
            let Traffic { published, delivered, .. } = traffic.of_queue(queue.id);
            Some(QueueTraffic { published, delivered, groups: groups.collect() })
        })
    }

    /// Returns the number of unfinished transactions and the age of the oldest, by namespace, for the homes that this
    /// node leads, and for its participants whose home has no quorum. The default namespace is always included.
    #[doc(hidden)]
    pub fn open_transactions(&self) -> BTreeMap<String, (u64, Duration)> {
        let mut sums = BTreeMap::from([(names::DEFAULT_NAMESPACE.to_owned(), (0, Duration::ZERO))]);
        let now_ms = self.clock.wall_ms();
        let mut add = |namespace: &str, since_ms: u64| {
            let (count, oldest) = sums.entry(namespace.to_owned()).or_default();
            *count += 1;
            *oldest = Duration::from_millis(now_ms.saturating_sub(since_ms)).max(*oldest);
        };
        let unavailable = self.shards_without_quorum();
        let mut in_doubt = BTreeMap::new();
        for group in self.groups.iter().skip(1).filter(|group| group.is_leader()) {
            group.replica().with_messages(|shard| {
                for transaction in shard.home().transactions().values() {
                    add(namespace_of(&transaction.owner), transaction.began_at_ms);
                }
                let staged = shard
                    .participant()
                    .transactions()
                    .iter()
                    .filter(|(id, _)| unavailable.contains(&id.home));
                in_doubt.extend(staged.filter_map(|(id, staged)| {
                    Some((*id, (staged_namespace(shard, staged)?.to_owned(), staged.since_ms)))
                }));
            });
        }
        in_doubt.values().for_each(|(namespace, since_ms)| add(namespace, *since_ms));
        sums
    }

    /// Returns the drop counts of each shard that this node leads.
    pub fn drops_by_shard(&self) -> Vec<(ShardId, DropCounts)> {
        let leading = self.groups.iter().skip(1).filter(|group| group.is_leader());
        leading.map(|group| (group.shard(), group.replica().with_messages(|shard| shard.drops()))).collect()
    }
}

/// Returns the namespace of a transaction, by what it has staged in a shard. `None` if all of that was deleted.
pub fn staged_namespace<'a>(
    shard: &'a broker::Shard,
    staged: &'a broker::StagedTransaction,
) -> Option<&'a str> {
    let queues = staged.queues.iter().filter_map(|id| Some(shard.queue(*id)?.name()));
    queues.chain(staged.offsets.keys().map(String::as_str)).next().map(|name| names::split(name).0)
}

impl QueueStats {
    fn new(queue: Queue, drops: DropCounts, now_ms: u64) -> Self {
        let counts = queue.counts.unwrap_or_default();
        let groups = counts.groups.into_iter().map(|group| GroupStats::new(group, now_ms));
        let refuses = queue.settings.filter(|settings| settings.overflow() == Overflow::RejectPublish);
        let limit = |limit: fn(&QueueSettings) -> u64| refuses.as_ref().map(limit).filter(|limit| *limit > 0);
        Self {
            name: queue.name,
            messages: counts.messages,
            bytes: counts.bytes,
            messages_max: limit(|settings| settings.max_messages),
            bytes_max: limit(|settings| settings.max_bytes),
            drops,
            groups: groups.collect(),
        }
    }
}

impl GroupStats {
    fn new(group: Group, now_ms: u64) -> Self {
        let oldest_at_ms = (group.oldest_unacked_at_ms != 0).then_some(group.oldest_unacked_at_ms);
        Self {
            name: group.name,
            unacked_messages: group.unacked_messages,
            unacked_bytes: group.unacked_bytes,
            oldest_unacked_age: oldest_at_ms.map(|at_ms| Duration::from_millis(now_ms.saturating_sub(at_ms))),
            leased_messages: group.leased_messages,
            delayed_messages: group.delayed_messages,
            returned_messages: group.returned_messages,
            consumers: group.consumers,
            dead_letters_waiting: group.dead_letters_waiting,
            parked_messages: group.parked_messages,
            dead_lettered_total: group.dead_lettered_total,
            dropped_total: group.dropped_total,
        }
    }

    /// Returns how many messages are ready for the next consumer with credit.
    pub fn ready_messages(&self) -> u64 {
        // The stats are not all counted at the same moment.
        let others = self.leased_messages + self.delayed_messages + self.dead_letters_waiting;
        self.unacked_messages.saturating_sub(others)
    }
}

/// Returns how many messages the slowest group has not acked; without groups, how many are kept.
pub fn backlog(queue: &broker::Queue) -> u64 {
    let unacked = queue.groups().map(|group| group.backlog_count(queue.next_offset()));
    unacked.max().unwrap_or_else(|| queue.listed_count())
}

/// Returns the offset up to which a Kafka group must commit to have no lag. Many clients never commit past the markers
/// and aborted records that follow the last message.
pub fn message_end(queue: &broker::Queue) -> u64 {
    match queue.message_count() {
        0 if queue.hidden_batches().is_some() => 0,
        0 => queue.next_offset().get(),
        _ => queue.newest().get() + 1,
    }
}

/// Returns the namespace of an owner's transactions.
pub fn namespace_of(owner: &Owner) -> &str {
    match owner {
        Owner::Kafka(qualified) => names::split(qualified).0,
        Owner::Native { namespace, .. } => namespace,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_messages_without_a_lease_are_ready() {
        let stats = |unacked_messages| {
            let (leased_messages, delayed_messages, dead_letters_waiting) = (3, 2, 1);
            let group = Group {
                unacked_messages,
                leased_messages,
                delayed_messages,
                dead_letters_waiting,
                ..Group::default()
            };
            GroupStats::new(group, 0)
        };
        assert_eq!(stats(10).ready_messages(), 4);
        assert_eq!(stats(5).ready_messages(), 0, "one was acked while they were counted");
    }
}
