//! Finds the queues that get a message which is published to a topic.

pub mod consistent_hash;
mod filters;
mod headers;
mod patterns;
mod tables;
#[cfg(test)]
mod tests;
mod walk;

pub use self::{
    filters::{RoutingTable, entry_shard},
    tables::RoutingTables,
};
