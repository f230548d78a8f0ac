//! Describes and changes topics, configurations and brokers. Changes take the native calls, with their guard, audit
//! and quotas.

mod brokers;
mod changes;
mod defaults;
mod groups;
mod lookup;
mod overrides;
mod replicas;

use std::sync::Arc;

use skein_kafka::ResponseError;
use skein_node_service_admin::QueueAdmin;
pub use skein_node_service_base::kafka_config::{
    ConfigDefinition, ConfigType, TOPIC_CONFIGS,
    broker::BROKER_TUNINGS,
    cluster::{ClusterConfig, TopicDefault},
    group::GROUP_CONFIGS,
};
use skein_node_service_base::{Error, NodeHandles, guard::Guard, router::Router};

pub use self::{
    brokers::ClusterAccess,
    changes::NewTopic,
    lookup::TopicView,
    overrides::{ConfigChange, ConfigOperation, ConfigOverrides},
};
pub(crate) use self::{defaults::DefaultsRule, overrides::TopicConfig};
use crate::{
    authorizer::Authorizer, catalog::TopicCatalog, cluster::Leaders, shared::SharedParts, topics::TopicKey,
};

/// How many topics of one request are served at once. They share entries of the catalog, and questions to its leader.
pub const TOPICS_AT_ONCE: usize = 32;

/// Serves the requests about topics, configurations and brokers.
pub struct Administration {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    queues: QueueAdmin,
    catalog: Arc<TopicCatalog>,
    authorizer: Arc<Authorizer>,
    leaders: Arc<Leaders>,
}

impl Administration {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            guard: Arc::clone(&shared.guard),
            queues: shared.queues.clone(),
            catalog: Arc::clone(&shared.catalog),
            authorizer: Arc::clone(&shared.authorizer),
            leaders: Arc::clone(&shared.leaders),
        }
    }
}

/// Why a topic was not described or changed.
#[derive(Debug, Clone, PartialEq)]
pub enum TopicError {
    /// By a rule of Kafka, which has an error for it.
    Refused(ResponseError, String),
    /// A native call has failed.
    Failed(Error),
}

impl TopicError {
    /// Creates a refusal with a Kafka error code and a message for the client.
    pub fn refused(code: ResponseError, message: impl Into<String>) -> Self {
        Self::Refused(code, message.into())
    }

    fn unknown(key: TopicKey<'_>) -> Self {
        match key {
            TopicKey::Name(name) => {
                Self::refused(ResponseError::UnknownTopicOrPartition, format!("there is no topic {name:?}"))
            }
            TopicKey::Id(_) => Self::refused(ResponseError::UnknownTopicId, "no topic has this id"),
        }
    }

    fn invalid_name() -> Self {
        let message = "a topic's name has 1 to 249 of a-z, A-Z, 0-9, '.', '_' and '-', and is not '.', '..' or that of \
                       an internal topic such as __consumer_offsets, which Skein does not have";
        Self::refused(ResponseError::InvalidTopicException, message)
    }
}

impl From<Error> for TopicError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}
