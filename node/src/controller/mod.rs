//! Compares the state that the cluster should have with the state that it has, and closes the gap.

mod leaders;
mod leftovers;
mod level;
mod queues;
mod reachable_since;
mod replicas;
mod roster;

pub use leaders::LeaderBalance;
pub use leftovers::let_go_of_leftovers;
pub use level::LevelKeeper;
pub use queues::reconcile_queues;
pub use reachable_since::ReachableSince;
pub use replicas::{Activities, ReplicaKeeper, placed_at_first};
pub use roster::{RosterKeeper, introduce};
