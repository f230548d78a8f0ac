//! The calls of Kafka clients. They find leaders themselves, so nothing on a message's path is forwarded.

mod admin;
mod cluster;
mod epochs;
mod groups;
mod native;
mod records;
mod topics;
mod transactions;

use std::sync::Arc;

use skein_node_service_admin::QueueAdmin;
use skein_node_service_base::{
    DeliveryBudget, Error, NodeHandles, RequestContext,
    catch_up::SharedCatchUp,
    guard::{Action, Guard, Requirement, Resource},
    quota::Quotas,
    router::Router,
    transactions::Transactions,
};
use tokio::task;

use self::{
    cluster::LeaderProbes,
    groups::Coordinators,
    records::Records,
    topics::{ClusterTag, TopicKey, Topics, is_topic_name},
};
pub use self::{groups::shard_of as coordinator_shard, native::NativeCalls};

/// The part of this crate that listeners may use.
pub mod api {
    pub use skein_node_core::{
        broker::OWNER_IDLE_MAX_MS as TRANSACTIONAL_ID_EXPIRATION_MS, offsets::OffsetRange,
    };

    pub use crate::{
        KafkaService,
        admin::*,
        cluster::*,
        epochs::Placement,
        groups::{
            FetchedOffset, GroupConfig, GroupQuery, OFFSET_RETENTION, OffsetToCommit, ShareOffset, ShareTopic,
        },
        records::*,
        topics::TopicKey,
        transactions::{TRANSACTION_TIMEOUT_MAX_MS, TransactionalProducer},
    };
}

/// The calls of Kafka's clients on one node. Those that take a context check the caller's rights.
pub struct KafkaService {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    quotas: Arc<Quotas>,
    deliveries: DeliveryBudget,
    queues: QueueAdmin,
    transactions: Transactions,
    tag: ClusterTag,
    catch_up: SharedCatchUp,
    leaders: LeaderProbes,
    records: Records,
    groups: Coordinators,
}

impl KafkaService {
    /// Creates it from parts that it shares with the rest of the service.
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        guard: &Arc<Guard>,
        quotas: &Arc<Quotas>,
        deliveries: &DeliveryBudget,
        queues: &QueueAdmin,
        transactions: &Transactions,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            guard: Arc::clone(guard),
            quotas: Arc::clone(quotas),
            deliveries: deliveries.clone(),
            queues: queues.clone(),
            transactions: transactions.clone(),
            tag: ClusterTag::of(&handles.cluster_id),
            catch_up: SharedCatchUp::new(handles),
            leaders: LeaderProbes::new(handles),
            records: Records::new(handles),
            groups: Coordinators::new(handles),
        }
    }

    /// Reads the topics of the caller's namespace, under the catalog's lock. Checks no permission.
    fn with_topics<T>(&self, context: &RequestContext, read: impl FnOnce(Topics<'_>) -> T) -> T {
        let catalog = self.handles.groups.catalog().replica();
        catalog.with_catalog(|catalog| read(Topics::new(catalog, &context.namespace, self.tag)))
    }

    /// Waits until the catalog has every topic that was created before. False if its leader does not answer.
    async fn catch_up_topics(&self) -> bool {
        self.catch_up.catch_up().await
    }

    /// Allows an action on a topic, given by its name in the caller's namespace.
    async fn allow(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        name: &str,
    ) -> Result<(), Error> {
        // A request may name thousands, and the guard rarely waits.
        task::consume_budget().await;
        self.guard.require(context, call, Requirement::On(action, name.to_owned())).await
    }

    /// The same for a group or a transactional id.
    async fn allow_on(
        &self,
        context: &RequestContext,
        call: &'static str,
        resource: Resource,
        action: Action,
        name: &str,
    ) -> Result<(), Error> {
        task::consume_budget().await;
        self.guard.require(context, call, Requirement::OnResource(resource, action, name.to_owned())).await
    }
}
