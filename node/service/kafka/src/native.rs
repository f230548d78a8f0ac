//! The calls that the rest of the service makes: for native clients, for other nodes, and for restores.

use std::sync::Arc;

use futures::future::BoxFuture;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse, FindOffsetRequest, FindOffsetResponse,
    KafkaReadersRequest, KafkaReadersResponse, QueueBoundsResponse,
};
use skein_node_service_admin::KafkaReaders;
use skein_node_service_base::{
    Error, RequestContext,
    forwarding::{ClaimGroupRequest, ClaimGroupResponse},
};
use skein_proto::{ids::ShardId, node};

use crate::KafkaService;

/// Calls that have passed the guard already. Listeners do not get this type.
#[derive(Clone)]
pub struct NativeCalls(pub Arc<KafkaService>);

impl NativeCalls {
    /// Tracks leaders and coordinates groups. Never returns.
    #[boxed]
    pub async fn run(&self) {
        tokio::join!(self.0.watch_leaders(), self.0.coordinate_continually());
    }

    /// Lists the groups of all shards that the caller may know of.
    #[boxed]
    pub async fn list_groups(
        &self,
        context: &RequestContext,
        request: node::ListKafkaGroupsRequest,
    ) -> Result<node::ListKafkaGroupsResponse, Error> {
        self.0.merge_groups(context, request).await
    }

    /// Describes a group, on its coordinator.
    #[boxed]
    pub async fn get_group(
        &self,
        context: &RequestContext,
        request: node::GetKafkaGroupRequest,
    ) -> Result<node::GetKafkaGroupResponse, Error> {
        self.0.view_group(context, request).await
    }

    /// Deletes a group, on its coordinator.
    #[boxed]
    pub async fn delete_group(
        &self,
        context: &RequestContext,
        request: node::DeleteKafkaGroupRequest,
    ) -> Result<node::DeleteKafkaGroupResponse, Error> {
        self.0.remove_group(context, request).await
    }

    /// Resets a group's offsets, on its coordinator.
    #[boxed]
    pub async fn reset_group(
        &self,
        context: &RequestContext,
        request: node::ResetKafkaGroupRequest,
    ) -> Result<node::ResetKafkaGroupResponse, Error> {
        self.0.reset_offsets(context, request).await
    }

    /// Claims a native group for a share group, on its coordinator.
    #[boxed]
    pub async fn claim_group(
        &self,
        context: &RequestContext,
        request: ClaimGroupRequest,
    ) -> Result<ClaimGroupResponse, Error> {
        self.0.claim_group(context, request).await
    }

    /// Finds offsets for a reset, on the leader of their partition.
    #[boxed]
    pub async fn find_offset(
        &self,
        context: &RequestContext,
        request: FindOffsetRequest,
    ) -> Result<FindOffsetResponse, Error> {
        self.0.find_offset(context, request).await
    }

    /// Lists what the groups of one shard read.
    #[boxed]
    pub async fn readers(
        &self,
        context: &RequestContext,
        request: KafkaReadersRequest,
    ) -> Result<KafkaReadersResponse, Error> {
        self.0.readers_of_shard(context, request).await
    }

    /// Lists the groups that one shard coordinates.
    #[boxed]
    pub async fn groups_of_shard(
        &self,
        context: &RequestContext,
        request: node::ShardKafkaGroupsRequest,
    ) -> Result<node::ListKafkaGroupsResponse, Error> {
        self.0.groups_of_shard(context, request).await
    }

    /// Returns the bounds of queues in one shard, from which lag is computed.
    #[boxed]
    pub async fn queue_ends(
        &self,
        context: &RequestContext,
        request: node::QueueEndsRequest,
    ) -> Result<QueueBoundsResponse, Error> {
        self.0.queue_ends(context, request).await
    }

    /// Reserves a block of producer ids in the catalog.
    #[boxed]
    pub async fn allocate_producer_ids(
        &self,
        context: &RequestContext,
        request: AllocateProducerIdsRequest,
    ) -> Result<AllocateProducerIdsResponse, Error> {
        self.0.allocate_producer_ids(context, request).await
    }

    /// Tells a shard's coordinator of the groups that a restore has stored.
    pub fn adopt_groups(&self, shard: ShardId) {
        self.0.adopt_groups(shard);
    }
}

impl KafkaReaders for NativeCalls {
    fn of_shard<'a>(
        &'a self,
        context: &'a RequestContext,
        request: KafkaReadersRequest,
    ) -> BoxFuture<'a, Result<KafkaReadersResponse, Error>> {
        Box::pin(self.readers(context, request))
    }
}
