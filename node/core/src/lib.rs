//! The deterministic core of a node: no I/O, clock, randomness or tasks.
//!
//! [`broker`] is the replicated state machine. [`dispatch`] decides, on a shard's leader, which consumer gets which
//! message. Neither names the other.

pub mod batch;
pub mod broker;
pub mod compat;
pub mod dispatch;
mod invariants;
pub mod offsets;
pub mod planner;
