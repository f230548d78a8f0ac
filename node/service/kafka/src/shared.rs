//! The parts that most types of this crate are made from.

use std::sync::Arc;

use skein_node_service_admin::QueueAdmin;
use skein_node_service_base::{
    DeliveryBudget, NodeHandles, guard::Guard, partition::Expansion, quota::Quotas, router::Router,
    transactions::Transactions,
};
use skein_node_service_writer::WritePath;

use crate::{authorizer::Authorizer, catalog::TopicCatalog, cluster::Leaders};

/// Exists only while the types are created. Each keeps the parts that it uses.
pub(crate) struct SharedParts {
    pub handles: Arc<NodeHandles>,
    pub router: Router,
    pub guard: Arc<Guard>,
    pub quotas: Arc<Quotas>,
    pub path: Arc<WritePath>,
    pub deliveries: DeliveryBudget,
    pub queues: QueueAdmin,
    /// Runs the steps of transactions on their home shards.
    pub homes: Transactions,
    pub expansion: Expansion,
    pub catalog: Arc<TopicCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub leaders: Arc<Leaders>,
}
