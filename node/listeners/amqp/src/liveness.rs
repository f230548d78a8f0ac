//! Decides when a connection needs a heartbeat, and when its client is taken for dead.

use std::time::Duration;

use tokio::time::Instant;

/// How long a client may take no bytes once the node has stopped reading because of that, or has failed to write.
const STALL_MAX: Duration = Duration::from_secs(30);

/// When a client was last heard and last written to.
pub(super) struct Liveness {
    /// `None` if the client need not send heartbeats.
    timeout: Option<Duration>,
    /// `None` if the client wants no heartbeats.
    pub(super) client_timeout: Option<Duration>,
    read_at: Instant,
    pub(super) written_at: Instant,
    stalled_at: Option<Instant>,
}

impl Liveness {
    pub(super) fn new(heartbeat_s: u16, now: Instant) -> Self {
        let timeout = (heartbeat_s > 0).then(|| Duration::from_secs(heartbeat_s.into()));
        Self { timeout, client_timeout: timeout, read_at: now, written_at: now, stalled_at: None }
    }

    /// Notes that the client has sent something, or that the node has not listened.
    pub(super) const fn record_read(&mut self, now: Instant) {
        self.read_at = now;
    }

    /// Notes whether the connection cannot go on unless the client reads.
    pub(super) fn set_stalled(&mut self, is_stalled: bool, now: Instant) {
        self.stalled_at = is_stalled.then(|| self.stalled_at.unwrap_or(now));
    }

    /// Returns how often the two methods below must be asked.
    pub(super) fn period(&self) -> Option<Duration> {
        let stall = self.stalled_at.map(|_| STALL_MAX / 10);
        self.timeout.into_iter().chain(self.client_timeout).map(|timeout| timeout / 2).chain(stall).min()
    }

    /// With the period above, the node is never silent for more than three quarters of the timeout.
    pub(super) fn needs_heartbeat(&self, now: Instant) -> bool {
        self.client_timeout.is_some_and(|timeout| now - self.written_at >= timeout / 4)
    }

    /// Returns why the client is taken for dead, if it is.
    pub(super) fn verdict(&self, now: Instant) -> Option<&'static str> {
        if self.timeout.is_some_and(|timeout| now - self.read_at > 2 * timeout) {
            return Some("the client has missed two heartbeats");
        }
        let is_stuck = self.stalled_at.is_some_and(|since| now - since.max(self.written_at) >= STALL_MAX);
        is_stuck.then_some("the client does not read")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_dead_after_two_timeouts_of_silence_or_a_long_stall() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut beating = Liveness::new(60, start);
        beating.record_read(at(10));
        assert_eq!((beating.needs_heartbeat(at(14)), beating.needs_heartbeat(at(30))), (false, true));
        assert_eq!((beating.verdict(at(130)).is_some(), beating.verdict(at(131)).is_some()), (false, true));

        let mut quiet = Liveness::new(0, start);
        assert_eq!(
            (quiet.period(), quiet.verdict(at(9_999)), quiet.needs_heartbeat(at(99))),
            (None, None, false)
        );
        quiet.set_stalled(true, at(100));
        quiet.set_stalled(true, at(110));
        assert!(
            quiet.period().is_some() && quiet.verdict(at(129)).is_none() && quiet.verdict(at(130)).is_some()
        );
        quiet.written_at = at(120);
        assert_eq!(quiet.verdict(at(149)), None, "it reads, if slowly");
    }
}
