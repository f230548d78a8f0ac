//! Lists, describes and deletes the consumer groups of Kafka clients.

use std::{collections::BTreeMap, time::SystemTime};

use skein_proto::{
    broker::{self, kafka_groups_client::KafkaGroupsClient},
    features::FeatureLevel,
    ids::{NodeId, Offset},
};

use crate::{
    client::{Client, Repeat},
    error::Error,
    wire_time::wall_time,
};

/// A consumer group of Kafka clients. It belongs to a namespace, not to a queue, and does not prevent the deletion of
/// messages.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaGroup {
    /// The group id.
    pub name: String,
    /// The state as Kafka names it, such as `Stable` or `Empty`.
    pub state: String,
    /// The rebalance protocol: `classic`, or `consumer` for that of KIP-848.
    pub protocol: String,
    /// The kind of group, such as `consumer` or `connect`. Empty if the group has only committed offsets.
    pub protocol_type: String,
    /// The number of members.
    pub member_count: u32,
    /// The sum of the lags of its partitions, without queues that the caller may not see.
    pub lag: u64,
    /// The node that coordinates the group.
    pub coordinator: NodeId,
}

/// A Kafka consumer group with its members and offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaGroupDetails {
    /// The group.
    pub group: KafkaGroup,
    /// Its members.
    pub members: Vec<KafkaMember>,
    /// The partitions that have a committed offset or are assigned, sorted by queue and partition.
    pub offsets: Vec<KafkaOffset>,
    /// Whether members or offsets are left out, because the answer would exceed 4 MiB.
    pub is_truncated: bool,
}

/// A member of a Kafka consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaMember {
    /// The id that the coordinator gave it.
    pub member_id: String,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    /// The name that the client gave itself.
    pub client_id: String,
    /// The address that it connected from.
    pub client_host: String,
    /// The partitions that are assigned to it, by queue.
    pub assignments: BTreeMap<String, Vec<u32>>,
}

/// The position of a Kafka consumer group in a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaOffset {
    /// The name of the queue.
    pub queue: String,
    /// The number of the partition; 0 for a queue without partitions.
    pub partition: u32,
    /// The offset at which the group continues; `None` if it has committed none.
    pub committed: Option<Offset>,
    /// When that was committed.
    pub committed_at: Option<SystemTime>,
    /// The offset that the next published message gets; `None` if the partition's leader did not answer.
    pub end: Option<Offset>,
    /// The end minus the committed offset. As in Kafka's tools, deleted messages are included.
    pub lag: Option<u64>,
}

impl Client {
    /// Lists the Kafka consumer groups of the namespace by name. With a queue, only those that read it, each with its
    /// lag in that queue. A cluster below feature level 5 has none.
    ///
    /// # Errors
    /// When the queue does not exist or the caller may not see it, or a shard has no leader.
    pub async fn list_kafka_groups(&self, queue: Option<&str>) -> Result<Vec<KafkaGroup>, Error> {
        let mut groups: Vec<KafkaGroup> = Vec::new();
        let known_level = self.router().subscribe().borrow().feature_level;
        let needed = FeatureLevel::KAFKA.get();
        // Older nodes do not know the call.
        if known_level < needed && self.topology().await?.feature_level < needed {
            return Ok(groups);
        }
        loop {
            let request = broker::ListKafkaGroupsRequest {
                queue: queue.unwrap_or_default().to_owned(),
                after: groups.last().map(|last| last.name.clone()).unwrap_or_default(),
                page_size: 0,
            };
            let page = self.call(Repeat::Reads, None, |channel| {
                let request = request.clone();
                async move { KafkaGroupsClient::new(channel).list_kafka_groups(request).await }
            });
            let page = page.await?;
            let is_last = !page.more || page.groups.is_empty();
            groups.extend(page.groups.into_iter().map(KafkaGroup::from));
            if is_last {
                return Ok(groups);
            }
        }
    }

    /// Describes a Kafka consumer group.
    ///
    /// # Errors
    /// When there is none ([`Reason::GroupNotFound`](crate::Reason::GroupNotFound)), or the caller may not see it.
    pub async fn get_kafka_group(&self, name: &str) -> Result<KafkaGroupDetails, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| {
            let request = broker::GetKafkaGroupRequest { name: name.to_owned() };
            async move { KafkaGroupsClient::new(channel).get_kafka_group(request).await }
        });
        let broker::GetKafkaGroupResponse { group, members, offsets, truncated } = answer.await?;
        Ok(KafkaGroupDetails {
            group: group.unwrap_or_default().into(),
            members: members.into_iter().map(KafkaMember::from).collect(),
            offsets: offsets.into_iter().map(KafkaOffset::from).collect(),
            is_truncated: truncated,
        })
    }

    /// Deletes a Kafka consumer group with its committed offsets. Returns whether there was one.
    ///
    /// # Errors
    /// When it has members, or the caller may not delete it.
    pub async fn delete_kafka_group(&self, name: &str) -> Result<bool, Error> {
        let answer = self.call(Repeat::IfNotDone, None, |channel| {
            let request = broker::DeleteKafkaGroupRequest { name: name.to_owned() };
            async move { KafkaGroupsClient::new(channel).delete_kafka_group(request).await }
        });
        Ok(answer.await?.deleted)
    }
}

impl From<broker::KafkaGroup> for KafkaGroup {
    fn from(group: broker::KafkaGroup) -> Self {
        Self {
            name: group.name,
            state: group.state,
            protocol: group.protocol,
            protocol_type: group.protocol_type,
            member_count: group.members,
            lag: group.lag,
            coordinator: NodeId::new(group.coordinator_node_id),
        }
    }
}

impl From<broker::KafkaMember> for KafkaMember {
    fn from(member: broker::KafkaMember) -> Self {
        Self {
            member_id: member.member_id,
            instance_id: Some(member.instance_id).filter(|id| !id.is_empty()),
            client_id: member.client_id,
            client_host: member.client_host,
            assignments: member.assignments.into_iter().map(|of| (of.queue, of.partitions)).collect(),
        }
    }
}

impl From<broker::KafkaOffset> for KafkaOffset {
    fn from(offset: broker::KafkaOffset) -> Self {
        Self {
            queue: offset.queue,
            partition: offset.partition,
            committed: offset.committed_offset.map(Offset::new),
            committed_at: (offset.committed_at_ms != 0).then(|| wall_time(offset.committed_at_ms)),
            end: offset.end_offset.map(Offset::new),
            lag: offset.lag,
        }
    }
}
