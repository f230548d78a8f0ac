//! Reads topics from this node's catalog, and lets that catch up with its leader.

use std::{sync::Arc, time::Duration};

use skein_kafka::ResponseError;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    NodeHandles, RequestContext, catch_up::SharedCatchUp, resolver::QueueRef, shards::LocalShards,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
    names,
};
use tokio::time;

use crate::topics::{ClusterTag, TopicPartition, Topics};

/// How long an answer about known topics waits for the catalog's leader: many round trips, and less than a failover may
/// cost a producer.
const REFRESH_MAX: Duration = Duration::from_millis(200);

/// This node's catalog, which may be behind, as Kafka's clients see it.
pub struct TopicCatalog {
    handles: Arc<NodeHandles>,
    tag: ClusterTag,
    catch_up: SharedCatchUp,
}

impl TopicCatalog {
    pub(crate) fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            handles: Arc::clone(handles),
            tag: ClusterTag::of(&handles.cluster_id),
            catch_up: SharedCatchUp::new(handles),
        }
    }

    /// Returns the cluster's feature level.
    pub fn feature_level(&self) -> FeatureLevel {
        self.handles.groups.catalog().feature_level()
    }

    /// Lets the catalog catch up, but not for long. Returns whether it has.
    #[boxed]
    pub async fn refresh(&self) -> bool {
        time::timeout(REFRESH_MAX, self.catch_up()).await.unwrap_or(false)
    }

    /// Waits until the catalog has every topic that was created before. False if its leader does not answer.
    pub(crate) async fn catch_up(&self) -> bool {
        self.catch_up.catch_up().await
    }

    /// Like [`Self::catch_up`], with the error of a coordinator.
    pub(crate) async fn require_caught_up(&self) -> Result<(), ResponseError> {
        self.catch_up().await.then_some(()).ok_or(ResponseError::CoordinatorLoadInProgress)
    }

    /// Reads the topics of the caller's namespace, under the catalog's lock. Checks no permission.
    pub(crate) fn with_topics<T>(&self, context: &RequestContext, read: impl FnOnce(Topics<'_>) -> T) -> T {
        let catalog = self.handles.groups.catalog().replica();
        catalog.with_catalog(|catalog| read(Topics::new(catalog, &context.namespace, self.tag)))
    }

    /// A forwarded call has its namespace only in the group's qualified name.
    pub(crate) fn with_topics_of_group<T>(&self, group: &str, read: impl FnOnce(Topics<'_>) -> T) -> T {
        let catalog = self.handles.groups.catalog().replica();
        catalog.with_catalog(|catalog| read(Topics::new(catalog, names::split(group).0, self.tag)))
    }

    /// Omits queues that their shards have closed, which only a lagging catalog still lists.
    pub(crate) fn queues_of(
        &self,
        context: &RequestContext,
        partitions: &[TopicPartition<'_>],
    ) -> Vec<Option<(ShardId, QueueId)>> {
        let queues: Vec<Option<QueueRef>> = self.with_topics(context, |topics| {
            let find = |(topic, partition): &TopicPartition<'_>| {
                topics.partition(topic, u32::try_from(*partition).ok()?)
            };
            partitions.iter().map(find).collect()
        });
        let shards = LocalShards::new(&self.handles);
        let open = |queue: QueueRef| (!shards.has_closed(&queue)).then_some((queue.shard, queue.id));
        queues.into_iter().map(|queue| queue.and_then(open)).collect()
    }
}
