//! A group's heartbeat interval and election timeouts, and the leader lease that follows from them.

use std::time::Duration;

/// Timers of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// How often a leader sends a heartbeat to idle followers.
    pub heartbeat: Duration,
    /// The shortest silence after which a follower stands for election.
    pub election_min: Duration,
    /// The longest silence after which a follower stands for election.
    pub election_max: Duration,
}

impl Timers {
    /// The leader lease: how long followers that answered a leader elect no other.
    #[must_use]
    pub fn lease(self) -> Duration {
        self.election_max / 2
    }

    /// The least that a follower waits in addition to the lease. openraft takes the lease itself for the most.
    pub(super) fn beyond_lease_min(self) -> Duration {
        self.election_min.saturating_sub(self.lease()).max(self.heartbeat + Duration::from_millis(1))
    }
}
