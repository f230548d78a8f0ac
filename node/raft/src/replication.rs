//! Log replication: proposing entries, sending them to followers, taking them from a leader, and purging them.

pub(super) mod follower;
mod lagging_followers;
mod log_ends;
pub(super) mod network;
pub(super) mod pacing;
pub(super) mod pause;
pub(super) mod progress;
pub(super) mod proposals;
pub(super) mod proposer;
pub(super) mod purge;
