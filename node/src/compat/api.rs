//! The names that the service layer and the gRPC listener had in the first release.

use std::sync::Arc;

use futures::future::BoxFuture;
pub use skein_node_grpc::{BrokerService, ClusterService, QueuesService, TopicsService};
pub use skein_node_service::{
    Activities, Admission, GroupStats as GroupFigures, NodeHandles as Api, QueueStats as QueueFigures,
    RoutingTables, ServiceSlot as ApiSlot, UNROUTED, WriteBacklog as Unwritten,
};
use skein_node_service::{Service, ServiceLimits};
use skein_node_shard::{DeadLetterBatch, FilterPredicate, InternalClient, InternalClientError};
use skein_proto::ids::QueueId;

/// Makes the calls of shards. [`Service`] does that by itself.
pub struct ApiCourier(pub Arc<Api>);

#[allow(deprecated, reason = "the module implements its own deprecated type")]
impl ApiCourier {
    fn service(&self) -> Service {
        Service::new(Arc::clone(&self.0), ServiceLimits::default())
    }
}

#[allow(deprecated, reason = "the module implements its own deprecated type")]
impl InternalClient for ApiCourier {
    fn publish(
        &self,
        queue: String,
        letters: DeadLetterBatch,
    ) -> BoxFuture<'static, Result<(), InternalClientError>> {
        InternalClient::publish(&self.service(), queue, letters)
    }

    fn filter(&self, encoded: &[u8]) -> FilterPredicate {
        self.service().filter(encoded)
    }

    fn is_needed(&self, queue: &str) -> bool {
        self.service().is_needed(queue)
    }

    fn delete(&self, name: String, queue: QueueId) -> BoxFuture<'static, Result<(), InternalClientError>> {
        self.service().delete(name, queue)
    }
}
