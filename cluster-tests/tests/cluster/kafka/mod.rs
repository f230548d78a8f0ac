//! Tests Kafka's protocol.

mod abandoned_groups;
mod active_segment;
mod admin;
mod bridge;
mod cluster_defaults;
mod connections;
mod fetching;
pub(crate) mod groups;
mod isolation_levels;
pub(crate) mod records;
mod recreated_topics;
mod shares;
mod transactions;
