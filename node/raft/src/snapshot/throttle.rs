//! Throttles the snapshots that a node sends, all of them together, so that publishes have the rest of the network and
//! of the disks.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use skein_node_env::{clock::Clock, lock::Mutex};

/// Lets a limited number of bytes per second pass. Time in which nothing was sent is not made up for.
pub(crate) struct Throttle {
    /// 0 for no limit.
    bytes_per_s: u64,
    clock: Clock,
    /// When the bytes booked so far will have passed, by the monotonic clock.
    through_at: Mutex<Duration>,
    passed_bytes: AtomicU64,
}

impl Throttle {
    pub(crate) const fn new(bytes_per_s: u64, clock: Clock) -> Self {
        Self { bytes_per_s, clock, through_at: Mutex::new(Duration::ZERO), passed_bytes: AtomicU64::new(0) }
    }

    /// The number of bytes that have passed since the node started.
    pub(crate) fn passed_bytes(&self) -> u64 {
        self.passed_bytes.load(Ordering::Relaxed)
    }

    /// Waits until this many bytes may pass.
    pub(crate) async fn pass(&self, bytes: usize) {
        self.passed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let wait = self.book(bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Books this many bytes, and returns how long they must wait for those booked before.
    fn book(&self, bytes: usize) -> Duration {
        if self.bytes_per_s == 0 {
            return Duration::ZERO;
        }
        let now = self.clock.monotonic();
        let took = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        let mut through_at = self.through_at.lock();
        let starts_at = now.max(*through_at);
        *through_at = starts_at + took;
        starts_at - now
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skein_node_env::clock::TimeSource;

    use super::*;
    use crate::testing::SetTime;

    #[test]
    fn a_send_is_delayed_by_the_bytes_sent_before_it() {
        let time = Arc::new(SetTime::default());
        let clock = || Clock::from_source(Arc::clone(&time) as Arc<dyn TimeSource>);
        let throttle = Throttle::new(1 << 20, clock());
        let wait_ms = |at_ms: u64, bytes: usize| {
            time.set(Duration::from_millis(at_ms));
            throttle.book(bytes).as_millis()
        };
        assert_eq!(wait_ms(0, 1 << 20), 0, "the first waits for nobody");
        assert_eq!(wait_ms(0, 512 << 10), 1_000);
        assert_eq!(wait_ms(250, 1 << 20), 1_250);
        assert_eq!([wait_ms(9_000, 1 << 20), wait_ms(9_000, 1)], [0, 1_000], "a pause is not caught up on");
        let unbounded = Throttle::new(0, clock());
        assert_eq!([7, 1 << 30].map(|bytes| unbounded.book(bytes)), [Duration::ZERO; 2]);
    }
}
