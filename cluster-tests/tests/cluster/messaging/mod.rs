//! Tests publishing and consuming through the native API.

mod added_partitions;
mod atomic_publish;
mod dedup;
mod defaults;
mod delivery;
mod delivery_order;
mod keys;
mod large_messages;
mod limits;
mod native_transactions;
pub(crate) mod parking;
pub(crate) mod queue_partitions;
mod redrive;
mod replay;
mod request_reply;
mod topic_partitions;
mod topic_shards;
mod topics;
