//! Publishing to a topic: each message goes to the queues whose bindings match it.

mod fan_out;
mod partitioner;
mod publish;
mod queue_sink;
mod routing;
mod target;
mod unrouted;

pub(super) use self::publish::TopicPublisher;
pub(in crate::service) use self::routing::entry_shard;
pub use self::{routing::RoutingTables, unrouted::UNROUTED};
