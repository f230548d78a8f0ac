//! Keeps the rate of calls bounded, however many long polls one client has open.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

/// A long poll is a series of calls. Each call waits at least this long times the number of open polls, so an idle
/// client makes about 1,000 calls a second.
const CALL_WAIT_PER_POLL: Duration = Duration::from_millis(1);

/// The upper limit of the wait that the number of polls can cause. Nodes allow a minute.
const CALL_WAIT_MAX: Duration = Duration::from_secs(30);

/// Counts the open long polls of a client.
#[derive(Debug, Default)]
pub(crate) struct LongPolls(AtomicU32);

/// Counts as an open long poll until it is dropped.
pub(crate) struct LongPoll<'a>(&'a AtomicU32);

impl LongPolls {
    pub(crate) fn begin(&self) -> LongPoll<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        LongPoll(&self.0)
    }
}

impl LongPoll<'_> {
    /// Returns how long the next call may wait: `usual`, unless there are many polls.
    pub(crate) fn call_wait(&self, usual: Duration) -> Duration {
        (CALL_WAIT_PER_POLL * self.0.load(Ordering::Relaxed)).min(CALL_WAIT_MAX).max(usual)
    }
}

impl Drop for LongPoll<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_wait_longer_only_while_many_polls_are_open() {
        let (polls, usual) = (LongPolls::default(), Duration::from_secs(2));
        let mut open: Vec<_> = (0..40_000).map(|_| polls.begin()).collect();
        for (count, wait_s) in [(40_000, 30), (20_000, 20), (2_000, 2), (1, 2)] {
            open.truncate(count);
            assert_eq!(open[0].call_wait(usual), Duration::from_secs(wait_s));
        }
    }
}
