//! The sums of a namespace over all its queues.

use skein_proto::{
    broker::{self, cluster_client::ClusterClient},
    ids::ShardId,
};

use crate::{
    client::{Client, Repeat},
    error::Error,
};

/// The sums over the queues of a namespace that the caller may list.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Overview {
    /// The number of queues. A partitioned queue counts once.
    pub queue_count: u64,
    /// The number of consumer groups. A group of a partitioned queue counts once.
    pub group_count: u64,
    /// Connected consumers, once for each partition that they read.
    pub consumer_count: u64,
    /// Stored messages.
    pub message_count: u64,
    /// The bytes of the batches that hold them.
    pub message_bytes: u64,
    /// Messages that are not acked, once for each group.
    pub unacked_count: u64,
    /// Parked messages, once for each group.
    pub parked_count: u64,
    /// The traffic rates since any client last asked for them; `None` if that was over a minute ago, or never.
    pub rates: Option<TrafficRates>,
    /// The names and backlogs of up to ten queues or partitions, the longest backlog first.
    pub deepest_queues: Vec<(String, u64)>,
    /// The shards that are missing from the sums, because they have no leader or it did not answer.
    pub missing_shards: Vec<ShardId>,
}

/// Messages per second.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct TrafficRates {
    /// Stored, once for each queue.
    pub published: f64,
    /// Delivered to consumer groups, redeliveries included.
    pub delivered: f64,
    /// Acked, including those that filters skipped.
    pub acked: f64,
    /// Dropped before a group had acked them.
    pub dropped: f64,
}

impl Client {
    /// Sums up the namespace. Cheap enough to be called every few seconds: the numbers are up to two seconds old.
    ///
    /// # Errors
    /// When the caller has no permission in the namespace, or the cluster does not answer or is too old.
    pub async fn overview(&self) -> Result<Overview, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            ClusterClient::new(channel).get_overview(broker::GetOverviewRequest {}).await
        });
        let wire = answer.await?;
        let deepest = wire.deepest_queues.into_iter().map(|queue| (queue.name, queue.backlog_messages));
        Ok(Overview {
            queue_count: wire.queues,
            group_count: wire.groups,
            consumer_count: wire.consumers,
            message_count: wire.messages,
            message_bytes: wire.bytes,
            unacked_count: wire.unacked_messages,
            parked_count: wire.parked_messages,
            rates: wire.rates.map(|broker::TrafficRates { published, delivered, acked, dropped }| {
                TrafficRates { published, delivered, acked, dropped }
            }),
            deepest_queues: deepest.collect(),
            missing_shards: wire.missing_shard_ids.into_iter().map(ShardId::new).collect(),
        })
    }
}
