//! Finds out which Kafka groups read a queue. Their offsets are with their coordinators, not in the queue's shard.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{self, BoxFuture};
use skein_node_peer::forward::{KafkaCommit, KafkaReader, KafkaReadersRequest, KafkaReadersResponse};
use skein_node_service_base::{Error, RequestContext};

/// Asks the coordinators of Kafka's groups, which a crate above this one implements.
pub trait KafkaReaders: Send + Sync {
    /// Returns what the groups of one shard read, from its leader.
    fn of_shard<'a>(
        &'a self,
        context: &'a RequestContext,
        request: KafkaReadersRequest,
    ) -> BoxFuture<'a, Result<KafkaReadersResponse, Error>>;
}

/// The answers of coordinators, by shard.
pub(crate) type ReadersByShard = BTreeMap<u32, KafkaReadersResponse>;

/// The groups that read each partition, by queue id.
pub(crate) type ReadersByQueue<'a> = BTreeMap<u64, Vec<(&'a KafkaReader, &'a KafkaCommit)>>;

/// Asks every shard about some queues, or about all if none is given. Leaves out the shards that do not answer in time.
pub(crate) async fn ask_shards(
    kafka: &dyn KafkaReaders,
    shard_count: u32,
    queue_ids: &[u64],
    wait: Duration,
) -> ReadersByShard {
    let context = RequestContext::internal().with_timeout(Some(wait));
    let ask =
        |shard_id| kafka.of_shard(&context, KafkaReadersRequest { shard_id, queue_ids: queue_ids.to_vec() });
    let asked: Vec<_> = (1..=shard_count).map(ask).collect();
    let answers = future::join_all(asked).await;
    (1..).zip(answers).filter_map(|(shard, answer)| Some((shard, answer.ok()?))).collect()
}

pub(crate) fn by_queue(shards: &ReadersByShard) -> ReadersByQueue<'_> {
    let mut queues = ReadersByQueue::new();
    for reader in shards.values().flat_map(|answer| &answer.readers) {
        for commit in &reader.partitions {
            queues.entry(commit.queue_id).or_default().push((reader, commit));
        }
    }
    queues
}

/// Returns how many messages follow a commit. Unlike Kafka's lag, this never exceeds the number of stored messages.
pub(crate) fn unread(commit: &KafkaCommit, message_end: u64, stored_count: u64) -> u64 {
    message_end.saturating_sub(commit.offset).min(stored_count)
}
