//! The counts of all queues that this node leads at one moment, and their sums.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use futures::future;
use skein_node_core::broker::{self, Group, Queue};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    NodeHandles,
    shards::LocalShards,
    stats::{backlog, message_end},
};
use skein_proto::{
    ids::{QueueId, ShardId},
    names, partitions,
    schema::node::{GetOverviewResponse, QueueDepth, Traffic, TrafficRates},
};
use tokio::{task, time};

use crate::kafka_readers::{self, KafkaReaders, ReadersByQueue, ReadersByShard, unread};

/// How many of the deepest queues an overview names.
const DEEPEST_MAX: usize = 10;

/// An average over more than this says little about the present.
const RATE_SPAN_MAX: Duration = Duration::from_secs(60);

/// How long a delivery task or a coordinator may take to answer. One that has lost its quorum may not answer at all.
const CONSUMERS_WAIT_MAX: Duration = Duration::from_millis(500);

pub(super) struct Sample {
    /// By the monotonic clock.
    pub(super) taken_at: Duration,
    /// The time since the sample before, if that is recent.
    span: Option<Duration>,
    /// The queues of each shard, by id.
    shards: BTreeMap<ShardId, Vec<Row>>,
    readers: ReadersByShard,
}

/// One queue or partition.
struct Row {
    id: QueueId,
    qualified: String,
    is_partition: bool,
    groups: u64,
    consumers: u64,
    messages: u64,
    message_end: u64,
    bytes: u64,
    backlog: u64,
    unacked: u64,
    parked: u64,
    total: Traffic,
    /// The part of `total` since the sample before.
    recent: Traffic,
}

impl Sample {
    pub(super) async fn take(handles: &NodeHandles, kafka: &dyn KafkaReaders, before: Option<&Self>) -> Self {
        let local = LocalShards::new(handles);
        let ids: Vec<_> = (1..=handles.groups.formed_shard_count()).map(ShardId::new).collect();
        let asked: Vec<_> = ids.iter().map(|shard| count_consumers(&local, *shard)).collect();
        let readers = kafka_readers::ask_shards(kafka, handles.shard_count, &[], CONSUMERS_WAIT_MAX);
        let (consumers, mut readers) = tokio::join!(future::join_all(asked), readers);
        // Old offsets are better than none: topics would seem unread during their coordinator's failover.
        for (shard, answer) in before.into_iter().flat_map(|before| &before.readers) {
            readers.entry(*shard).or_insert_with(|| answer.clone());
        }
        let by_queue = kafka_readers::by_queue(&readers);
        let (taken_at, mut shards) = (handles.clock.monotonic(), BTreeMap::new());
        for (id, consumers) in ids.into_iter().zip(consumers) {
            let (Some(consumers), Some(here)) = (consumers, local.replica_of(id)) else { continue };
            let mut rows: Vec<Row> = here.replica().with_messages(|shard| {
                let open = shard.queues().filter(|queue| !queue.is_retired());
                open.map(|queue| Row::new(queue, shard.traffic().of_queue(queue.id()))).collect()
            });
            for (queue, count) in consumers {
                if let Ok(at) = rows.binary_search_by_key(&queue, |row| row.id) {
                    rows[at].consumers += count;
                }
            }
            rows.iter_mut().for_each(|row| row.add_kafka_groups(&by_queue));
            shards.insert(id, rows);
            task::consume_budget().await;
        }
        Self { readers, ..Self::after(before, taken_at, shards) }
    }

    /// Works out the traffic since the sample before. A shard that it lacks has none: its counts may be of any age.
    fn after(before: Option<&Self>, taken_at: Duration, mut shards: BTreeMap<ShardId, Vec<Row>>) -> Self {
        for (shard, rows) in &mut shards {
            let Some(earlier) = before.and_then(|before| before.shards.get(shard)) else { continue };
            for row in rows {
                let known = earlier.binary_search_by_key(&row.id, |row| row.id);
                let base = known.map(|at| earlier[at].total).unwrap_or_default();
                row.recent = combine(row.total, base, u64::saturating_sub);
            }
        }
        // After a handover, no node has counted the whole span, and a rate would show an outage.
        let span = before
            .filter(|before| before.shards.keys().eq(shards.keys()))
            .map(|before| taken_at.saturating_sub(before.taken_at));
        let span = span.filter(|span| !span.is_zero() && *span <= RATE_SPAN_MAX);
        Self { taken_at, span, shards, readers: ReadersByShard::new() }
    }

    /// Sums up the queues of a namespace that may be listed. A partition goes by the name of its queue for that.
    #[boxed]
    pub(super) async fn sum(
        &self,
        namespace: &str,
        shard_count: u32,
        may_list: &(dyn Fn(&str) -> bool + Sync),
    ) -> GetOverviewResponse {
        let mut sum = GetOverviewResponse::default();
        let (mut total, mut recent) = (Traffic::default(), Traffic::default());
        for rows in self.shards.values() {
            for row in rows {
                // Matching permissions against 100,000 names takes too long for one turn.
                task::consume_budget().await;
                let (of_row, name) = names::split(&row.qualified);
                let partition = if row.is_partition { partitions::parse(name) } else { None };
                let (whole, number) = partition.unwrap_or((name, 0));
                if of_row == namespace && may_list(whole) {
                    row.add_to(&mut sum, name, number == 0);
                    total = combine(total, row.total, u64::saturating_add);
                    recent = combine(recent, row.recent, u64::saturating_add);
                }
            }
        }
        let is_missing = |shard: &u32| !self.shards.contains_key(&ShardId::new(*shard));
        GetOverviewResponse {
            totals: Some(total),
            rates: self.span.map(|span| rates(recent, span)),
            missing_shard_ids: (1..=shard_count).filter(is_missing).collect(),
            ..sum
        }
    }
}

impl Row {
    fn new(queue: &Queue, traffic: broker::Traffic) -> Self {
        let broker::Traffic { published, delivered, acked, dropped } = traffic;
        Self {
            id: queue.id(),
            qualified: queue.name().to_owned(),
            is_partition: queue.settings().partitions > 0,
            groups: queue.groups().len() as u64,
            consumers: 0,
            messages: queue.listed_count(),
            message_end: message_end(queue),
            bytes: queue.kept_bytes(),
            backlog: backlog(queue),
            unacked: queue.groups().map(|group| group.backlog_count(queue.next_offset())).sum(),
            parked: queue.groups().map(Group::parked_count).sum(),
            total: Traffic { published, delivered, acked, dropped },
            recent: Traffic::default(),
        }
    }

    fn add_kafka_groups(&mut self, readers: &ReadersByQueue<'_>) {
        for (reader, commit) in readers.get(&self.id.get()).into_iter().flatten() {
            let count = unread(commit, self.message_end, self.messages);
            self.backlog = if self.groups == 0 { count } else { self.backlog.max(count) };
            self.unacked += count;
            self.groups += 1;
            // One member reads each partition.
            self.consumers += u64::from(reader.members > 0);
        }
    }

    /// A queue with partitions and its groups are counted with the first partition.
    fn add_to(&self, sum: &mut GetOverviewResponse, name: &str, is_first: bool) {
        let Self { consumers, messages, bytes, backlog, .. } = *self;
        if is_first {
            sum.queues += 1;
            sum.groups += self.groups;
        }
        sum.consumers += consumers;
        sum.messages += messages;
        sum.bytes += bytes;
        sum.unacked_messages += self.unacked;
        sum.parked_messages += self.parked;
        let last = sum.deepest_queues.get(DEEPEST_MAX - 1);
        if backlog > 0 && last.is_none_or(|last| (Reverse(backlog), name) < rank(last)) {
            let depth =
                QueueDepth { name: name.to_owned(), backlog_messages: backlog, messages, bytes, consumers };
            sum.deepest_queues.push(depth);
            keep_deepest(&mut sum.deepest_queues);
        }
    }
}

/// Adds the sums of another node.
pub(super) fn add_overview(sum: &mut GetOverviewResponse, more: GetOverviewResponse) {
    sum.queues += more.queues;
    sum.groups += more.groups;
    sum.consumers += more.consumers;
    sum.messages += more.messages;
    sum.bytes += more.bytes;
    sum.unacked_messages += more.unacked_messages;
    sum.parked_messages += more.parked_messages;
    sum.totals =
        Some(combine(sum.totals.unwrap_or_default(), more.totals.unwrap_or_default(), u64::saturating_add));
    // A sum over only some nodes would be mistaken for the cluster's rates.
    sum.rates = sum.rates.zip(more.rates).map(|(one, other)| TrafficRates {
        published: one.published + other.published,
        delivered: one.delivered + other.delivered,
        acked: one.acked + other.acked,
        dropped: one.dropped + other.dropped,
    });
    sum.missing_shard_ids.retain(|shard| more.missing_shard_ids.contains(shard));
    sum.deepest_queues.extend(more.deepest_queues);
    keep_deepest(&mut sum.deepest_queues);
}

/// Returns the consumers of each group of a shard; `None` unless this node serves it.
async fn count_consumers(local: &LocalShards, shard: ShardId) -> Option<Vec<(QueueId, u64)>> {
    let delivery = local.current_delivery(shard)?;
    time::timeout(CONSUMERS_WAIT_MAX, delivery.consumer_counts()).await.ok().flatten()
}

fn keep_deepest(queues: &mut Vec<QueueDepth>) {
    queues.sort_by(|one, other| rank(one).cmp(&rank(other)));
    queues.truncate(DEEPEST_MAX);
}

fn rank(queue: &QueueDepth) -> (Reverse<u64>, &str) {
    (Reverse(queue.backlog_messages), &queue.name)
}

fn combine(one: Traffic, other: Traffic, by: fn(u64, u64) -> u64) -> Traffic {
    Traffic {
        published: by(one.published, other.published),
        delivered: by(one.delivered, other.delivered),
        acked: by(one.acked, other.acked),
        dropped: by(one.dropped, other.dropped),
    }
}

fn rates(traffic: Traffic, span: Duration) -> TrafficRates {
    let rate = |count: u64| count as f64 / span.as_secs_f64();
    TrafficRates {
        published: rate(traffic.published),
        delivered: rate(traffic.delivered),
        acked: rate(traffic.acked),
        dropped: rate(traffic.dropped),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue with one group that has acked none of its messages.
    fn row(id: u64, name: &str, published: u64) -> Row {
        Row {
            id: QueueId::new(id),
            qualified: name.to_owned(),
            is_partition: name.starts_with("parts/"),
            groups: 1,
            consumers: 0,
            messages: published,
            message_end: published,
            bytes: 0,
            backlog: published,
            unacked: published,
            parked: 0,
            total: Traffic { published, ..Traffic::default() },
            recent: Traffic::default(),
        }
    }

    fn sample(before: Option<&Sample>, at_s: u64, shards: Vec<(u32, Vec<Row>)>) -> Sample {
        let shards = shards.into_iter().map(|(shard, rows)| (ShardId::new(shard), rows));
        Sample::after(before, Duration::from_secs(at_s), shards.collect())
    }

    #[tokio::test]
    async fn a_sum_has_only_what_the_caller_may_list_and_counts_partitions_once() {
        let elsewhere = names::qualify("shop", "orders");
        let rows =
            vec![row(1, "parts/0", 1), row(2, "secret", 50), row(3, &elsewhere, 70), row(4, "parts/9", 0)];
        let may_list = |name: &str| name == "parts" || name.starts_with("orders");
        let mut sum = sample(None, 0, vec![(1, rows)]).sum("default", 3, &may_list).await;
        assert_eq!((sum.queues, sum.groups, sum.messages, sum.deepest_queues.len()), (1, 1, 1, 1));

        let rows = (1..=12).map(|id| row(id, &format!("orders-{id}"), id)).collect();
        add_overview(&mut sum, sample(None, 0, vec![(3, rows)]).sum("default", 3, &may_list).await);
        assert_eq!((sum.queues, sum.messages, sum.missing_shard_ids), (13, 79, vec![2]));
        assert!(sum.deepest_queues.iter().map(|queue| queue.backlog_messages).eq((3..=12).rev()));
    }

    #[tokio::test]
    async fn rates_do_not_jump_when_queues_are_deleted_or_shards_come_back() {
        let rate =
            async |sample: &Sample| sample.sum("default", 2, &|_| true).await.rates.map(|all| all.published);
        let first = sample(None, 0, vec![(1, vec![row(1, "a", 10), row(2, "deleted", 500)])]);
        assert_eq!(rate(&first).await, None);
        let shards = vec![(1, vec![row(1, "a", 14), row(3, "new", 2)])];
        let second = sample(Some(&first), 2, shards);
        assert_eq!(rate(&second).await, Some(3.0));
        let more = vec![(1, Vec::new()), (2, vec![row(4, "led before", 900)])];
        assert_eq!(rate(&sample(Some(&second), 4, more)).await, None);
        assert_eq!(rate(&sample(Some(&second), 63, vec![(1, Vec::new())])).await, None);
    }
}
