//! How many replicas a queue has, and whether that meets a client's wish.

use skein_node_core::broker::Catalog;

/// Returns how many replicas each queue has.
pub fn count(catalog: &Catalog) -> usize {
    catalog.nodes().count().min(catalog.shard_replicas() as usize).max(1)
}
