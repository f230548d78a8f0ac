//! Describes how a queue was declared, and which nodes have it.

use skein_node_core::broker::QueueType;
use skein_node_service_base::{NodeHandles, arguments, shards::LocalShards};
use skein_proto::{names::node_name, schema::node::QueueDeclaration};

use super::queue_arguments::type_of;

/// A queue in RabbitMQ's terms. A partitioned queue has the nodes of its first partition.
#[derive(Debug, Default)]
pub struct QueueDetails {
    pub declaration: QueueDeclaration,
    pub queue_type: &'static str,
    pub leader: Option<String>,
    pub replicas: Vec<String>,
}

impl QueueDetails {
    /// Describes the queue of a qualified name, as far as this node knows it.
    pub(crate) fn of(handles: &NodeHandles, name: &str) -> Option<Self> {
        let (shard, declared) = handles.groups.catalog().replica().with_catalog(|catalog| {
            catalog
                .queue_or_first_partition(name)
                .map(|queue| (queue.shard, queue.settings.declaration.clone()))
        })?;
        let native = QueueDeclaration { durable: true, ..QueueDeclaration::default() };
        let declaration = declared.map_or(native, |declared| QueueDeclaration {
            durable: declared.durable,
            exclusive: declared.exclusive_to.is_some(),
            auto_delete: declared.auto_delete,
            arguments: Some(arguments::decode(&declared.arguments)),
        });
        let queue_type = match declaration.arguments.as_ref().map(type_of) {
            Some(QueueType::Quorum) => "quorum",
            Some(QueueType::Stream) => "stream",
            _ => "classic",
        };
        let voters = handles.groups.get(shard).map(|group| group.known_replicas().voters).unwrap_or_default();
        Some(Self {
            declaration,
            queue_type,
            leader: LocalShards::new(handles).leader_of(shard).map(|node| node_name(node.get())),
            replicas: voters.iter().map(|node| node_name(node.get())).collect(),
        })
    }
}
