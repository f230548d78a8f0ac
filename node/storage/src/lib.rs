//! A node's data on disk: one [`log`] for all shards, and a [`checkpoint`] of each shard's state.

#[doc(hidden)]
pub mod buffers;
pub mod checkpoint;
pub mod log;
