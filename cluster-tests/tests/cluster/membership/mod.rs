//! Tests which nodes belong to a cluster, where its replicas are, and its feature level.

mod added_shards;
mod bootstrap;
mod feature_levels;
mod joining;
mod node_changes;
mod placement;
mod planner;
mod self_repair;
