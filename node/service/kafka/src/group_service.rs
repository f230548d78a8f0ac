//! Serves the requests of Kafka's clients about groups, on their coordinators.

mod administration;
mod lost_positions;
mod membership;
mod offsets;

use std::sync::Arc;

use skein_kafka::ResponseError;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    NodeHandles, RequestContext,
    guard::{Action, Guard, Resource},
};
use skein_proto::names;

pub use self::offsets::{FetchedOffset, GroupQuery, OffsetToCommit};
use crate::{
    authorizer::{Authorizer, group_refusal},
    catalog::TopicCatalog,
    cluster::{Broker, Leaders},
    groups::{Coordinators, ShareGroups},
    records::PartitionOffsets,
    shared::SharedParts,
    transactions::TransactionCoordinator,
};

/// Serves the requests about the members and the committed offsets of groups.
pub struct GroupService {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    catalog: Arc<TopicCatalog>,
    authorizer: Arc<Authorizer>,
    leaders: Arc<Leaders>,
    coordinators: Arc<Coordinators>,
    share_groups: Arc<ShareGroups>,
    transactions: Arc<TransactionCoordinator>,
    offsets: Arc<PartitionOffsets>,
}

impl GroupService {
    pub(crate) fn new(
        shared: &SharedParts,
        coordinators: &Arc<Coordinators>,
        share_groups: &Arc<ShareGroups>,
        transactions: &Arc<TransactionCoordinator>,
        offsets: &Arc<PartitionOffsets>,
    ) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            guard: Arc::clone(&shared.guard),
            catalog: Arc::clone(&shared.catalog),
            authorizer: Arc::clone(&shared.authorizer),
            leaders: Arc::clone(&shared.leaders),
            coordinators: Arc::clone(coordinators),
            share_groups: Arc::clone(share_groups),
            transactions: Arc::clone(transactions),
            offsets: Arc::clone(offsets),
        }
    }

    /// Returns the coordinator of each group. It is for the coordinator to refuse an invalid name: some clients repeat
    /// this question for ever, whatever the error.
    #[boxed]
    pub async fn find_coordinators(
        &self,
        context: &RequestContext,
        groups: &[&str],
    ) -> Vec<Result<Broker, ResponseError>> {
        let shard_of =
            |group: &&str| self.coordinators.shard_of_group(&names::qualify(&context.namespace, group));
        let cluster = self.leaders.settled_cluster(context, groups.iter().map(shard_of).collect()).await;
        let mut found = Vec::with_capacity(groups.len());
        for group in groups {
            let allowed = Box::pin(self.authorizer.allow_on(
                context,
                "FindCoordinator",
                Resource::Group,
                Action::Describe,
                group,
            ))
            .await;
            let leader = cluster.leader(shard_of(group));
            let broker = leader.and_then(|leader| cluster.broker(leader)).cloned();
            found.push(match allowed {
                Ok(()) => broker.ok_or(ResponseError::CoordinatorNotAvailable),
                Err(error) => Err(group_refusal(&error)),
            });
        }
        found
    }
}
