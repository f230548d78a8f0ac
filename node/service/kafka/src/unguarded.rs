//! The calls that the rest of the service makes: for native clients, for other nodes, and for restores.

mod groups;
mod readers;
mod reset;

use std::sync::Arc;

use futures::future::BoxFuture;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse, FindOffsetRequest, FindOffsetResponse,
    KafkaReadersRequest, KafkaReadersResponse, QueueBoundsResponse,
};
use skein_node_service_admin::{KafkaReaders, reconciler::SettingsReconciler};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext,
    forwarding::{ClaimGroupRequest, ClaimGroupResponse},
    guard::Guard,
};
use skein_proto::{ids::ShardId, schema::node};

use crate::{
    admin::DefaultsRule,
    catalog::TopicCatalog,
    cluster::Leaders,
    groups::{Coordinators, GroupLags, ShareGroups},
    producer_ids::ProducerIds,
    records::PartitionOffsets,
    shared::SharedParts,
};

/// Calls that do not ask the guard: their callers have done that, or are other nodes. Listeners do not get this type.
#[derive(Clone)]
pub struct UnguardedCalls {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    catalog: Arc<TopicCatalog>,
    leaders: Arc<Leaders>,
    coordinators: Arc<Coordinators>,
    lags: Arc<GroupLags>,
    share_groups: Arc<ShareGroups>,
    producer_ids: Arc<ProducerIds>,
    offsets: Arc<PartitionOffsets>,
}

impl UnguardedCalls {
    pub(crate) fn new(
        shared: &SharedParts,
        coordinators: &Arc<Coordinators>,
        lags: &Arc<GroupLags>,
        share_groups: &Arc<ShareGroups>,
        producer_ids: &Arc<ProducerIds>,
        offsets: &Arc<PartitionOffsets>,
    ) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            guard: Arc::clone(&shared.guard),
            catalog: Arc::clone(&shared.catalog),
            leaders: Arc::clone(&shared.leaders),
            coordinators: Arc::clone(coordinators),
            lags: Arc::clone(lags),
            share_groups: Arc::clone(share_groups),
            producer_ids: Arc::clone(producer_ids),
            offsets: Arc::clone(offsets),
        }
    }

    /// Tracks leaders, coordinates groups, and gives topics the cluster's defaults. Never returns.
    #[boxed]
    pub async fn run(&self) {
        let defaults =
            SettingsReconciler::new(&self.handles, Box::new(DefaultsRule(Arc::clone(&self.handles))));
        tokio::join!(
            self.leaders.watch(),
            self.coordinators.run(),
            self.producer_ids.keep_stock(),
            defaults.run()
        );
    }

    /// Claims a native group for a share group, on its coordinator.
    #[boxed]
    pub async fn claim_group(
        &self,
        context: &RequestContext,
        request: ClaimGroupRequest,
    ) -> Result<ClaimGroupResponse, Error> {
        self.share_groups.claim_group(context, request).await
    }

    /// Finds offsets for a reset, on the leader of their partition.
    #[boxed]
    pub async fn find_offset(
        &self,
        context: &RequestContext,
        request: FindOffsetRequest,
    ) -> Result<FindOffsetResponse, Error> {
        self.offsets.find_offset(context, request).await
    }

    /// Returns the bounds of queues in one shard, from which lag is computed.
    #[boxed]
    pub async fn queue_ends(
        &self,
        context: &RequestContext,
        request: node::QueueEndsRequest,
    ) -> Result<QueueBoundsResponse, Error> {
        self.lags.queue_ends(context, request).await
    }

    /// Reserves a block of producer ids in the catalog.
    #[boxed]
    pub async fn allocate_producer_ids(
        &self,
        context: &RequestContext,
        request: AllocateProducerIdsRequest,
    ) -> Result<AllocateProducerIdsResponse, Error> {
        self.producer_ids.allocate_block(context, request).await
    }

    /// Tells a shard's coordinator of the groups that a restore has stored.
    pub fn adopt_groups(&self, shard: ShardId) {
        self.coordinators.adopt_groups(shard);
    }
}

impl KafkaReaders for UnguardedCalls {
    fn of_shard<'a>(
        &'a self,
        context: &'a RequestContext,
        request: KafkaReadersRequest,
    ) -> BoxFuture<'a, Result<KafkaReadersResponse, Error>> {
        Box::pin(self.readers(context, request))
    }
}
