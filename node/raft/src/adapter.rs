//! Adapts the node's log and checkpoints to openraft's storage traits, and wraps a running openraft instance.

mod convert;
pub(super) mod handle;
pub(super) mod heartbeat_acks;
pub(super) mod log_store;
pub(super) mod self_vote;
pub(super) mod state_machine;
