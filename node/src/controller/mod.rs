//! Reconciliation loops: each compares the cluster's desired state with its actual state, and closes the gap.

mod leaders;
mod level;
mod member_list;
mod queues;
mod reachable_since;
mod replica_gc;
mod replicas;
mod unavailable_shards;

use std::sync::Arc;

pub use leaders::LeaderBalance;
pub use level::LevelReconciler;
pub use member_list::{MemberListReconciler, introduce};
pub use queues::reconcile_queues;
pub use reachable_since::ReachableSince;
pub use replica_gc::gc_removed_replicas;
pub use replicas::{Activities, ReplicaReconciler, placed_at_first};
use skein_node_raft::{RaftGroups, Transport};
pub(crate) use unavailable_shards::mark_unavailable_shards;

/// Deprecated name of [`ReplicaReconciler`].
#[deprecated(note = "use `ReplicaReconciler`")]
pub type ReplicaKeeper = ReplicaReconciler;

/// Deprecated name of [`MemberListReconciler`].
#[deprecated(note = "use `MemberListReconciler`")]
pub type RosterKeeper = MemberListReconciler;

/// Deprecated name of [`LevelReconciler`].
#[deprecated(note = "use `LevelReconciler`")]
pub type LevelKeeper = LevelReconciler;

/// Deprecated name of [`gc_removed_replicas`].
#[deprecated(note = "use `gc_removed_replicas`")]
pub async fn let_go_of_leftovers(groups: Arc<RaftGroups>, transport: Arc<dyn Transport>) {
    gc_removed_replicas(groups, transport).await;
}
