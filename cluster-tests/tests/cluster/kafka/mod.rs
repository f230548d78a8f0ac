//! Tests Kafka's protocol.

mod abandoned_groups;
mod active_segment;
mod admin;
mod bridge;
mod client_quotas;
mod cluster_defaults;
mod connections;
mod fetching;
pub(crate) mod groups;
mod isolation_levels;
mod late_compaction;
pub(crate) mod records;
mod recreated_topics;
mod shares;
mod transactions;
