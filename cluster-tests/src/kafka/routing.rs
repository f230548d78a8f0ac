//! Creates topics, and finds leaders and coordinators, through the first running node of an open cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::{
    CreateTopicsRequest, FindCoordinatorRequest, MetadataRequest,
    create_topics_request::{CreatableTopic, CreatableTopicConfig},
    create_topics_response::CreatableTopicResult,
    metadata_request::MetadataRequestTopic,
};

use super::{Connection, connect, text, topic};
use crate::{cluster::Cluster, wait};

const LIMIT: Duration = Duration::from_secs(30);

/// Creates a topic with these configurations.
///
/// # Errors
/// When the cluster refuses.
pub async fn create_topic(
    cluster: &Cluster,
    name: &str,
    partitions: i32,
    configs: &[(&str, &str)],
) -> Result<()> {
    let created = any(cluster).await?.create_topic(name, partitions, configs).await?;
    ensure!(created.error_code == 0, "{name} is refused: {created:?}");
    Ok(())
}

/// Waits until a partition has a running leader, and returns its id and a connection to it.
///
/// # Errors
/// When the partition has no leader in time.
pub async fn leader(cluster: &Cluster, name: &str, partition: i32) -> Result<(u64, Connection)> {
    wait::until("a leader for the partition", LIMIT, async || {
        let node_id = any(cluster).await?.leader_of(name, partition).await?;
        Ok((node_id, connect(cluster, node_id).await?))
    })
    .await
}

/// Waits until a consumer group has a running coordinator, and returns its id and a connection to it.
///
/// # Errors
/// When the group has no coordinator in time.
pub async fn coordinator(cluster: &Cluster, group: &str) -> Result<(u64, Connection)> {
    wait::until("a coordinator for the group", LIMIT, async || {
        let found =
            any(cluster).await?.call(3, &FindCoordinatorRequest::default().with_key(text(group))).await?;
        ensure!(found.error_code == 0, "{found:?}");
        let node_id = found.node_id.0.try_into()?;
        Ok((node_id, connect(cluster, node_id).await?))
    })
    .await
}

async fn any(cluster: &Cluster) -> Result<Connection> {
    connect(cluster, *cluster.running().first().context("no node runs")?).await
}

impl Connection {
    /// Creates a topic with these configurations.
    ///
    /// # Errors
    /// When the connection ends. A refusal is in the answer.
    pub async fn create_topic(
        &mut self,
        name: &str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Result<CreatableTopicResult> {
        let config = |(name, value): &(&str, &str)| {
            CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
        };
        let new = CreatableTopic::default().with_name(topic(name)).with_num_partitions(partitions);
        let new = new.with_replication_factor(-1).with_configs(configs.iter().map(config).collect());
        let request = CreateTopicsRequest::default().with_topics(vec![new]).with_timeout_ms(30_000);
        self.call(7, &request).await?.topics.pop().context("the topic has no answer")
    }

    /// Asks which node leads a partition.
    ///
    /// # Errors
    /// When the node names none.
    pub async fn leader_of(&mut self, name: &str, partition: i32) -> Result<u64> {
        let requested = vec![MetadataRequestTopic::default().with_name(Some(topic(name)))];
        let request =
            MetadataRequest::default().with_topics(Some(requested)).with_allow_auto_topic_creation(false);
        let metadata = self.call(12, &request).await?;
        let mut partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
        let found = partitions.find(|found| found.partition_index == partition);
        let leader = found.and_then(|found| found.leader_id.0.try_into().ok());
        leader.with_context(|| format!("no leader is named in {:?}", metadata.topics))
    }
}
