//! Finds the topics that a client asks for, and creates missing ones if it wants that.

use std::time::Duration;

use futures::future;
use skein_kafka::{ResponseError, Uuid};
use skein_node_core::broker::Role;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext,
    guard::{Action, Requirement, Rights},
};
use skein_proto::node::Reason;
use tokio::time;

use super::{ConfigOverrides, TOPICS_AT_ONCE, TopicError, TopicKey};
use crate::{
    KafkaService,
    epochs::Placement,
    is_topic_name,
    topics::{Topic, Topics},
};

/// How long an answer about known topics waits for the catalog's leader: many round trips, and less than a failover may
/// cost a producer.
const REFRESH_MAX: Duration = Duration::from_millis(200);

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
}

/// A caller's permissions on a topic that is visible to it.
#[derive(Debug, Clone, Copy)]
pub struct TopicRights {
    pub may_publish: bool,
    pub may_consume: bool,
    pub may_configure: bool,
}

/// Returns the times that apply to all consumer groups of KIP-848, by Kafka's names.
pub fn kafka_group_config() -> [(&'static str, u64); 2] {
    let settings = skein_coordinator::Settings::default();
    [
        ("consumer.heartbeat.interval.ms", settings.consumer_heartbeat_interval_ms),
        ("consumer.session.timeout.ms", settings.consumer_session_timeout_ms),
    ]
}

impl KafkaService {
    /// Lets the catalog catch up, but not for long. Returns whether it has.
    #[boxed]
    pub async fn refresh_topics(&self) -> bool {
        time::timeout(REFRESH_MAX, self.catch_up_topics()).await.unwrap_or(false)
    }

    /// Returns the topics that the caller may know of.
    #[boxed]
    pub async fn list_topics(&self, context: &RequestContext) -> Result<Vec<TopicView>, Error> {
        self.guard.require(context, "Metadata", Requirement::Namespace).await?;
        let views = |topics: Topics<'_>| topics.all().into_iter().map(|topic| view(topics, topic)).collect();
        let mut views: Vec<TopicView> = self.with_topics(context, views);
        let access = self.guard.access();
        let rights = Rights::of(&context.principal, &access);
        views.retain(|topic| rights.may(Action::Describe, &context.namespace, &topic.name));
        Ok(views)
    }

    /// Returns the topic of each key. `is_current` is the answer of [`Self::refresh_topics`]. With
    /// `new_partitions`, missing topics are created.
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
            is_current = self.catch_up_topics().await;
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
        self.allow_topic(context, "DescribeConfigs", Action::Describe, name).await?;
        // As it is now, if the catalog has a leader; else as it is known.
        let known = self.known_topic(context, TopicKey::Name(name)).is_some();
        if known {
            self.refresh_topics().await;
        } else {
            self.wait_for_catalog(context).await?;
        }
        let key = TopicKey::Name(name);
        let topic = self.known_topic(context, key).ok_or_else(|| TopicError::unknown(key))?;
        Ok(ConfigOverrides::of(&topic.first.settings))
    }

    /// Allows a caller to see the configuration of a consumer group, or to change it.
    #[boxed]
    pub async fn allow_group_config(
        &self,
        context: &RequestContext,
        group: &str,
        changes: bool,
    ) -> Result<(), Error> {
        let (call, action) = match changes {
            true => ("AlterConfigs", Action::Configure),
            false => ("DescribeConfigs", Action::Describe),
        };
        context.until_deadline(self.allow(context, call, action, group)).await
    }

    /// Returns the caller's permissions on a topic in its namespace.
    pub fn topic_rights(&self, context: &RequestContext, topic: &str) -> TopicRights {
        let access = self.guard.access();
        let may = |action| Rights::of(&context.principal, &access).may(action, &context.namespace, topic);
        TopicRights {
            may_publish: may(Action::Publish),
            may_consume: may(Action::Consume),
            may_configure: may(Action::Configure),
        }
    }

    /// Whether the caller has the admin role.
    pub fn is_cluster_admin(&self, context: &RequestContext) -> bool {
        Rights::of(&context.principal, &self.guard.access()).has(Role::Admin)
    }

    /// Returns how many replicas each partition has.
    pub fn replication_factor(&self) -> i16 {
        let catalog = self.handles.groups.catalog().replica();
        let replicas =
            catalog.with_catalog(|catalog| catalog.nodes().count().min(catalog.shard_replicas() as usize));
        i16::try_from(replicas.max(1)).unwrap_or(i16::MAX)
    }

    pub(super) fn known_topic(&self, context: &RequestContext, key: TopicKey<'_>) -> Option<Topic> {
        self.with_topics(context, |topics| look_up(topics, key))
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
        Ok(context.until_deadline(Box::pin(self.allow(context, call, action, name))).await?)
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
        let known = || self.with_topics(context, |topics| Some(view(topics, look_up(topics, key)?)));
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
                let settings = ConfigOverrides::default().into_settings(partitions);
                let created = Box::pin(self.create_topic_queue(context, name, settings)).await;
                match created {
                    // The backup may have the topic.
                    Err(error) if error.reason() == Some(Reason::RestoreInProgress) => Err(not_yet()),
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
                    _ if !self.catch_up_topics().await => known().ok_or_else(not_yet),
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

fn look_up(topics: Topics<'_>, key: TopicKey<'_>) -> Option<Topic> {
    match key {
        TopicKey::Name(name) => topics.by_name(name),
        TopicKey::Id(id) => topics.by_id(id),
    }
}

fn view(topics: Topics<'_>, Topic { name, id, partitions, .. }: Topic) -> TopicView {
    let queues = (0..partitions).map_while(|partition| topics.partition(&name, partition));
    let partitions = queues.map(|queue| topics.placement(&queue)).collect();
    TopicView { name, id, partitions }
}

fn not_yet() -> TopicError {
    TopicError::refused(ResponseError::LeaderNotAvailable, "this node cannot tell yet; ask again")
}
