//! Finds the topics that a client asks for, and creates missing ones if it wants that.

use std::time::Duration;

use futures::future;
use skein_kafka::{ResponseError, Uuid};
use skein_node_core::broker::Role;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext,
    guard::{Action, Requirement, Rights},
    kafka_config::listed_replicas,
    replicas,
};
use skein_proto::{
    ids::ShardId,
    schema::node::{AclOperation, Reason},
};

use super::{Administration, ConfigOverrides, TOPICS_AT_ONCE, TopicError, TopicKey};
use crate::{
    epochs::Placement,
    topics::{Topic, Topics, is_topic_name},
};

/// How long one request may spend on permissions and on creating topics. The client then asks again.
const LOOKUP_MAX: Duration = Duration::from_secs(3);

/// The most topics that one request creates by naming them. The others follow when the client asks again.
const AUTO_CREATIONS_MAX: usize = 4 * TOPICS_AT_ONCE;

/// A topic with the placement of each partition.
#[derive(Debug, Clone)]
pub struct TopicView {
    /// The name of the topic.
    pub name: String,
    /// The Kafka topic id.
    pub id: Uuid,
    /// The placement of each partition, by partition index.
    pub partitions: Vec<Placement>,
    /// The replication factor that a client has asked for, if it is below the cluster's.
    pub listed_replicas: Option<usize>,
}

impl TopicView {
    /// Returns the shard of a partition, if that exists.
    pub fn shard(&self, partition: i32) -> Option<ShardId> {
        Some(self.partitions.get(usize::try_from(partition).ok()?)?.shard)
    }
}

/// Kafka's operations on a topic.
const TOPIC_OPERATIONS: [(AclOperation, Action); 8] = [
    (AclOperation::Read, Action::Consume),
    (AclOperation::Write, Action::Publish),
    (AclOperation::Create, Action::Create),
    (AclOperation::Delete, Action::Delete),
    (AclOperation::Alter, Action::Alter),
    (AclOperation::Describe, Action::Describe),
    (AclOperation::DescribeConfigs, Action::DescribeConfigs),
    (AclOperation::AlterConfigs, Action::AlterConfigs),
];

impl Administration {
    /// Returns the topics that the caller may know of.
    #[boxed]
    pub async fn list_topics(&self, context: &RequestContext) -> Result<Vec<TopicView>, Error> {
        self.guard.require(context, "Metadata", Requirement::Namespace).await?;
        let views = |topics: Topics<'_>| topics.all().into_iter().map(|topic| view(topics, topic)).collect();
        let mut views: Vec<TopicView> = self.catalog.with_topics(context, views);
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        views.retain(|topic| rights.may(Action::Describe, &context.namespace, &topic.name));
        Ok(views)
    }

    /// Returns the topic of each key. `is_current` is the answer of [`crate::catalog::TopicCatalog::refresh`].
    /// With `new_partitions`, missing topics are created.
    #[boxed]
    pub async fn find_topics(
        &self,
        context: &RequestContext,
        keys: &[TopicKey<'_>],
        mut is_current: bool,
        new_partitions: Option<u32>,
    ) -> Vec<Result<TopicView, TopicError>> {
        let context = &context.clone().with_timeout(Some(LOOKUP_MAX));
        // Known topics do not wait for a catalog without a leader.
        if !is_current && keys.iter().all(|key| self.known_topic(context, *key).is_none()) {
            is_current = self.catalog.catch_up().await;
        }
        let (mut found, mut creations) = (Vec::with_capacity(keys.len()), 0);
        for keys in keys.chunks(TOPICS_AT_ONCE) {
            let mut finding = Vec::with_capacity(keys.len());
            for key in keys {
                let missing = match new_partitions {
                    _ if !is_current => MissingTopicAction::Undecided,
                    None => MissingTopicAction::Unknown,
                    Some(_) if creations >= AUTO_CREATIONS_MAX => MissingTopicAction::Undecided,
                    Some(partitions) => {
                        creations += usize::from(self.known_topic(context, *key).is_none());
                        MissingTopicAction::Create { partitions }
                    }
                };
                finding.push(self.find_kafka_topic(context, *key, missing));
            }
            found.extend(future::join_all(finding).await);
        }
        found
    }

    /// Returns the configuration of a topic.
    #[boxed]
    pub async fn topic_config(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> Result<ConfigOverrides, TopicError> {
        self.allow_topic(context, "DescribeConfigs", Action::DescribeConfigs, name).await?;
        // As it is now, if the catalog has a leader; else as it is known.
        let known = self.known_topic(context, TopicKey::Name(name)).is_some();
        if known {
            self.catalog.refresh().await;
        } else {
            self.wait_for_catalog(context).await?;
        }
        let key = TopicKey::Name(name);
        let topic = self.known_topic(context, key).ok_or_else(|| TopicError::unknown(key))?;
        Ok(ConfigOverrides::of(&topic.first.settings).in_effect(self.replica_count()))
    }

    /// Returns the caller's authorised operations on a topic, as Kafka's bit set.
    pub fn operations_on_topic(&self, context: &RequestContext, topic: &str) -> i32 {
        let access = self.guard.access();
        let may = |action| Rights::of(context, &access).may(action, &context.namespace, topic);
        bit_set(TOPIC_OPERATIONS.map(|(operation, action)| (operation, may(action))))
    }

    /// The same on the cluster.
    pub fn operations_on_cluster(&self, context: &RequestContext) -> i32 {
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        bit_set([
            (AclOperation::Create, rights.may_on_cluster(Action::Create, Role::Admin)),
            (AclOperation::Describe, rights.may_on_cluster(Action::Describe, Role::None)),
            (AclOperation::DescribeConfigs, rights.may_on_cluster(Action::DescribeConfigs, Role::None)),
            (AclOperation::Alter, rights.may_on_cluster(Action::Alter, Role::Admin)),
            (AclOperation::AlterConfigs, rights.may_on_cluster(Action::AlterConfigs, Role::Admin)),
            (AclOperation::ClusterAction, rights.has(Role::Admin)),
            (AclOperation::IdempotentWrite, true),
        ])
    }

    /// Whether the caller may see a topic's configuration.
    pub fn may_describe_config(&self, context: &RequestContext, topic: &str) -> bool {
        Rights::of(context, &self.guard.access()).may(Action::DescribeConfigs, &context.namespace, topic)
    }

    /// Returns how many replicas each partition has.
    pub fn replication_factor(&self) -> i16 {
        i16::try_from(self.replica_count()).unwrap_or(i16::MAX)
    }

    pub(super) fn replica_count(&self) -> usize {
        self.handles.groups.catalog().replica().with_catalog(replicas::count)
    }

    pub(super) fn known_topic(&self, context: &RequestContext, key: TopicKey<'_>) -> Option<Topic> {
        self.catalog.with_topics(context, |topics| look_up(topics, key))
    }

    /// Checks the name, and then the permission.
    pub(super) async fn allow_topic(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        name: &str,
    ) -> Result<(), TopicError> {
        if !is_topic_name(name) {
            return Err(TopicError::invalid_name());
        }
        Ok(context.until_deadline(Box::pin(self.authorizer.allow(context, call, action, name))).await?)
    }

    /// Like [`Self::allow_topic`]. A caller that gave only an id does not learn the name from a refusal.
    pub(super) async fn allow_topic_by_key(
        &self,
        context: &RequestContext,
        (call, action): (&'static str, Action),
        key: TopicKey<'_>,
        name: &str,
    ) -> Result<(), TopicError> {
        match (self.allow_topic(context, call, action, name).await, key) {
            (Err(TopicError::Failed(error)), TopicKey::Id(_))
                if error.kind() == ErrorKind::PermissionDenied =>
            {
                let message = "the user lacks the permission on the topic with this id".to_owned();
                Err(error.with_message(message).into())
            }
            (allowed, _) => allowed,
        }
    }

    async fn find_kafka_topic(
        &self,
        context: &RequestContext,
        key: TopicKey<'_>,
        missing: MissingTopicAction,
    ) -> Result<TopicView, TopicError> {
        let known = || self.catalog.with_topics(context, |topics| Some(view(topics, look_up(topics, key)?)));
        let need = ("Metadata", Action::Describe);
        if let Some(topic) = known() {
            self.allow_topic_by_key(context, need, key, &topic.name).await?;
            return Ok(topic);
        }
        if let TopicKey::Name(name) = key {
            self.allow_topic_by_key(context, need, key, name).await?;
        }
        match (missing, key) {
            (MissingTopicAction::Undecided, _) => Err(not_yet()),
            (MissingTopicAction::Create { partitions }, TopicKey::Name(name)) => {
                let settings = ConfigOverrides::default()
                    .with_defaults(&self.cluster_config())
                    .into_settings(partitions);
                let created = Box::pin(self.create_topic_queue(context, name, settings)).await;
                match created {
                    // The backup may have the topic.
                    Err(error) if error.reason_code() == Some(Reason::RestoreInProgress) => Err(not_yet()),
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
                    _ if !self.catalog.catch_up().await => known().ok_or_else(not_yet),
                    Ok(_) => known().ok_or_else(not_yet),
                    // A native topic, or an exclusive queue, has the name.
                    Err(taken) => known().ok_or_else(|| {
                        TopicError::refused(ResponseError::InvalidTopicException, taken.message())
                    }),
                }
            }
            _ => Err(TopicError::unknown(key)),
        }
    }
}

/// How to handle a topic that this node does not know.
#[derive(Debug, Clone, Copy)]
enum MissingTopicAction {
    Unknown,
    /// The client is to ask again.
    Undecided,
    Create {
        partitions: u32,
    },
}

fn bit_set(operations: impl IntoIterator<Item = (AclOperation, bool)>) -> i32 {
    operations.into_iter().map(|(operation, is_set)| i32::from(is_set) << operation as i32).sum()
}

fn look_up(topics: Topics<'_>, key: TopicKey<'_>) -> Option<Topic> {
    match key {
        TopicKey::Name(name) => topics.by_name(name),
        TopicKey::Id(id) => topics.by_id(id),
    }
}

pub(super) fn view(topics: Topics<'_>, Topic { name, id, partitions, first }: Topic) -> TopicView {
    let queues = (0..partitions).map_while(|partition| topics.partition(&name, partition));
    let partitions = queues.map(|queue| topics.placement(&queue)).collect();
    TopicView { name, id, partitions, listed_replicas: listed_replicas(&first.settings.kafka_config) }
}

fn not_yet() -> TopicError {
    TopicError::refused(ResponseError::LeaderNotAvailable, "this node cannot tell yet; ask again")
}
