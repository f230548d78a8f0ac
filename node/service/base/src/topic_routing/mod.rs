//! Finds the queues that get a message which is published to a topic.

mod by_name;
pub mod consistent_hash;
mod filters;
mod headers;
mod patterns;
mod tables;
#[cfg(test)]
mod tests;
mod walk;

pub use self::{
    by_name::queues_named,
    filters::{RoutingTable, entry_shard},
    tables::RoutingTables,
    walk::delay_queue_of,
};
