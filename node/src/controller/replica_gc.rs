//! Garbage-collects the replicas that were removed from this node, to free their disk space.

use std::{sync::Arc, time::Duration};

use skein_node_env::ticks;
use skein_node_raft::{RaftGroups, Transport};
use skein_proto::ids::ShardId;

/// How often to look for such replicas. Only disk space depends on it.
const RECONCILE_EVERY: Duration = Duration::from_secs(1);

/// Runs for the node's life.
pub async fn gc_removed_replicas(groups: Arc<RaftGroups>, transport: Arc<dyn Transport>) {
    let mut ticks = ticks::interval(RECONCILE_EVERY);
    loop {
        ticks.tick().await;
        // A node that leaves the cluster keeps its replica of the catalog, from which it learns that it has left.
        let left_over =
            groups.iter().filter(|group| group.shard() != ShardId::CATALOG && group.has_removed_replica());
        for group in left_over {
            if group.gc_removed_replica(transport.as_ref()).await {
                tracing::info!(shard = %group.shard(), "garbage-collected a removed replica");
            }
        }
    }
}
