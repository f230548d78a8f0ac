//! Decides whether and when a session that the node carries across leader changes connects again.

use std::time::Duration;

use skein_node_env::watches::ReadWatch as _;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use super::{Error, ErrorKind, errors};

/// How long a session goes without a leader before its client gets the error.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The pause is a tenth of the outage so far, within these bounds. Consumers must be back within the new leader's
/// grace period, but thousands of them must not poll through a long outage.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The retries of one session.
pub struct Failover {
    stopping: watch::Receiver<bool>,
    outage_max: Duration,
    outage_since: Option<Instant>,
}

impl Failover {
    pub const fn new(stopping: watch::Receiver<bool>) -> Self {
        Self::with_outage_max(stopping, OUTAGE_MAX)
    }

    /// For a session with its own limit on the time without a leader.
    pub const fn with_outage_max(stopping: watch::Receiver<bool>, outage_max: Duration) -> Self {
        Self { stopping, outage_max, outage_since: None }
    }

    /// Ends the outage: a leader serves the session.
    pub const fn recovered(&mut self) {
        self.outage_since = None;
    }

    /// Pauses before the next attempt. Returns the error if no attempt should follow.
    pub async fn pause_after(&mut self, error: Error) -> Result<(), Error> {
        let outage = self.outage_since.get_or_insert_with(Instant::now).elapsed();
        if error.kind() != ErrorKind::Unavailable || outage >= self.outage_max {
            return Err(error);
        }
        time::sleep(backoff(outage)).await;
        if *self.stopping.current() { Err(errors::shutting_down()) } else { Ok(()) }
    }
}

/// Returns the pause before the next attempt.
pub(crate) fn backoff(outage: Duration) -> Duration {
    (outage / 10).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_missing_leader_is_waited_for_and_not_for_ever() {
        let (stop, stopping) = watch::channel(false);
        let mut failover = Failover::new(stopping);
        assert_eq!(failover.pause_after(errors::group_moved()).await, Err(errors::group_moved()));
        let began = Instant::now();
        while failover.pause_after(errors::leader_gone()).await.is_ok() {}
        assert!((OUTAGE_MAX..=OUTAGE_MAX + PAUSE_MAX).contains(&began.elapsed()));
        failover.recovered();
        assert_eq!(failover.pause_after(errors::leader_gone()).await, Ok(()));
        stop.send_replace(true);
        assert_eq!(failover.pause_after(errors::leader_gone()).await, Err(errors::shutting_down()));
    }
}
