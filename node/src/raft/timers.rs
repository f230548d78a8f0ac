//! A group's heartbeat interval and election timeouts, and the leader lease that follows from them.

use std::time::Duration;

/// Timers of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// How often a leader tells idle followers that it is there.
    pub heartbeat: Duration,
    /// The shortest silence after which a follower stands for election.
    pub election_min: Duration,
    /// The longest silence after which a follower stands for election.
    pub election_max: Duration,
}

impl Timers {
    /// How long a leader may count on the followers that answered it: they elect no other leader meanwhile.
    #[must_use]
    pub fn lease(self) -> Duration {
        self.election_max / 2
    }

    /// The least that a follower waits in addition to the lease. openraft takes the lease itself for the most.
    pub(super) fn beyond_lease_min(self) -> Duration {
        self.election_min.saturating_sub(self.lease()).max(self.heartbeat + Duration::from_millis(1))
    }
}
