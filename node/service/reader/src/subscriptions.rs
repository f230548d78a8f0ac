//! Adds consumers to the groups of the queues that this node leads.

use std::sync::Arc;

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use skein_node_core::{
    broker::{Outcome, Position},
    dispatch::{Credit, GroupKey},
};
use skein_node_env::watches::ReadWatch as _;
use skein_node_service_base::{
    DeliveryBudget, Error, NodeHandles, RequestContext, errors, feature_levels,
    guard::Audit,
    partition::Expansion,
    resolver::{self, QueueRef, Resolver},
    shards::LocalShards,
};
use skein_node_shard::{ConsumerOptions, DeliveryHandle, JoinMode, LeaderSubscription};

use super::{budgeted_reader::BudgetedReader, filtered_reader::FilteredReader};

/// The leader's part of consuming.
pub(super) struct Subscriptions {
    pub handles: Arc<NodeHandles>,
    pub resolver: Resolver,
    pub shards: LocalShards,
    pub expansion: Expansion,
    pub budget: DeliveryBudget,
}

impl Subscriptions {
    /// Adds a consumer to a group of a queue whose shard this node leads. Creates the group if there is none.
    pub(super) async fn subscribe(
        &self,
        context: &RequestContext,
        queue: &QueueRef,
        group_name: &str,
        credit: Credit,
        mode: JoinMode,
        options: ConsumerOptions,
    ) -> Result<(GroupKey, DeliveryHandle, LeaderSubscription), Error> {
        resolver::check_group_name(group_name)?;
        self.expansion.ensure_open(queue).await?;
        let delivery = self.shards.delivery(queue.shard).await?;
        // The controller does this as well, but a message may exhaust its attempts sooner.
        self.shards.server(queue.shard)?.ensure_feature_level().await.map_err(errors::from_propose)?;
        let group = if mode.was_there() {
            // Consumers that were in a deleted group must not bring it back.
            self.shards.find_group(queue, group_name)?
        } else {
            let made = self
                .shards
                .server(queue.shard)?
                .find_or_create_group(queue.id, group_name, Position::First)
                .await;
            match made.map_err(errors::from_propose)? {
                Outcome::GroupCreated { group, created } => {
                    if created {
                        let call = if matches!(mode, JoinMode::Once) { "Receive" } else { "Consume" };
                        Audit::group_created(context, call, &queue.name, group_name, Position::First);
                    }
                    group
                }
                outcome => return Err(errors::from_outcome(&outcome, &queue.name)),
            }
        };
        let key = GroupKey { queue: queue.id, group };
        let subscription = delivery
            .subscribe_with(key, credit, mode, options)
            .await
            .map_err(|error| errors::from_subscribe(error, &queue.name, group_name))?;
        Ok((key, delivery, subscription))
    }

    /// Refuses a feature that a node of an older version would ignore if it became leader.
    pub(super) async fn require_amqp_level(&self, what: &str) -> Result<(), Error> {
        feature_levels::require_amqp_level(&self.handles, what).await
    }

    /// Resolves once this node knows of another leader than now. A stream would tell only a client that reads.
    pub(super) fn leader_replaced(&self, queue: &str) -> BoxFuture<'static, ()> {
        let queue = self.resolver.known_queue(queue);
        let Some(group) = queue.and_then(|queue| self.shards.group(queue.shard).ok()) else {
            return future::pending().boxed();
        };
        let mut leadership = group.leadership();
        let then = *leadership.current();
        async move { drop(leadership.wait_for(|now| now.leader.is_some() && *now != then).await) }.boxed()
    }

    /// Returns a reader for the messages of one consumer.
    pub(super) fn reader(
        &self,
        queue: &QueueRef,
        key: GroupKey,
        delivery: DeliveryHandle,
    ) -> Result<FilteredReader, Error> {
        let server = self.shards.server(queue.shard)?;
        let bodies = BudgetedReader::new(server.bodies().nonblocking_reader(), self.budget.clone());
        Ok(FilteredReader::new(key, Arc::clone(server.group().replica()), delivery, bodies))
    }
}
