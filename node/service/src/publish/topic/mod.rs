//! Publishing to a topic: each message goes to the queues whose bindings match it.

mod fan_out;
mod headers;
mod partitioner;
mod patterns;
mod publish;
mod queue_sink;
mod routing;
mod shard_sinks;
mod shard_writer;
mod tables;
mod target;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod unrouted;
mod walk;

pub(super) use self::publish::TopicPublisher;
pub(crate) use self::routing::entry_shard;
pub use self::{tables::RoutingTables, unrouted::UNROUTED};
