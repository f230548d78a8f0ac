//! A node's data on disk: one [`log`] for all shards, and a [`checkpoint`] of each shard's state.

pub mod checkpoint;
pub mod log;
