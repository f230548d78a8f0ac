//! Publishing to a topic: each message goes to the queues whose bindings match it.

mod fan_out;
mod partitioner;
mod publish;
mod queue_sink;
mod shard_sinks;
mod shard_writer;
mod target;
mod unconfirmed;
mod unrouted;

pub(super) use self::{
    fan_out::{FanOut, Selection},
    partitioner::Partitioner,
    publish::{TopicPublisher, not_routed},
    queue_sink::known_partitions,
};
pub use self::{target::is_not_found, unrouted::UNROUTED};
