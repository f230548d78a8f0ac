//! Names of the log events that the simulator's checks depend on, so that their sentences can be reworded.

/// This node begins to serve as leader. Has the fields `shard` and `term`.
pub const LEADER_STARTED: &str = "leader_started";

/// This node no longer serves as leader. Has the fields `shard` and `term`.
pub const LEADER_STOPPED: &str = "leader_stopped";

/// The replicas of a shard have different states at one index.
pub const STATES_DIFFER: &str = "states_differ";
