//! The only place that reads the time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use tokio::sync::watch;

use crate::watches::ReadWatch as _;

/// The system clock is used for as long as it is this close to the cluster's time.
#[doc(hidden)]
pub const TOLERANCE_MS: u64 = 1_000;

/// Stands for the epoch of a clock that follows the system clock wherever that goes.
const NO_EPOCH: i64 = i64::MIN;

/// A source of time. Cheap to clone. Tests use their own [`TimeSource`].
#[derive(Clone)]
pub struct Clock(Arc<Inner>);

struct Inner {
    source: Arc<dyn TimeSource>,
    /// The cluster's time at which the monotonic time was zero. So it does not follow a jump of the system clock.
    epoch_ms: AtomicI64,
    trust: watch::Sender<Trust>,
}

/// How far a node has come in comparing its clock with the others, in rising order.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// It has not asked yet.
    Unchecked,
    /// No other node has answered.
    Alone,
    /// Too few clocks, or contradicting ones, were read.
    Guessed,
    /// A majority of the clocks has agreed.
    Confirmed,
}

/// The source of a [`Clock`]'s time.
pub trait TimeSource: Send + Sync {
    /// Time since some fixed moment; never goes back.
    fn monotonic(&self) -> Duration;
    /// Time since the Unix epoch; may jump.
    fn wall(&self) -> Duration;
    /// The CPU time that the process has used. By default, work takes none.
    fn cpu_time(&self) -> Duration {
        Duration::ZERO
    }
}

impl Clock {
    /// Returns a clock that reads the operating system's clocks.
    #[allow(clippy::disallowed_methods, reason = "the one place that reads the clock")]
    pub fn real() -> Self {
        Self::from_source(Arc::new(RealTime { start: Instant::now() }))
    }

    /// Returns a clock that reads another source.
    pub fn from_source(source: Arc<dyn TimeSource>) -> Self {
        Self(Arc::new(Inner {
            source,
            epoch_ms: NO_EPOCH.into(),
            trust: watch::Sender::new(Trust::Confirmed),
        }))
    }

    /// Returns the time since some fixed moment; never goes back. For measuring and for deadlines.
    pub fn monotonic(&self) -> Duration {
        self.0.source.monotonic()
    }

    /// Returns the CPU time that the process has used.
    pub fn cpu_time(&self) -> Duration {
        self.0.source.cpu_time()
    }

    /// Returns the milliseconds since the Unix epoch; may jump. For people to read, and for replicated time, which the
    /// broker core makes monotonic. A node gets its cluster's time while its system clock is far from that.
    pub fn wall_ms(&self) -> u64 {
        self.read().1
    }

    /// Returns the system clock's time, and the time to use.
    fn read(&self) -> (u64, u64) {
        let (system_ms, epoch_ms) = (self.system_ms(), self.0.epoch_ms.load(Ordering::Relaxed));
        let cluster_ms =
            (epoch_ms != NO_EPOCH).then(|| millis(self.monotonic()).saturating_add_signed(epoch_ms));
        (system_ms, cluster_ms.filter(|ms| ms.abs_diff(system_ms) > TOLERANCE_MS).unwrap_or(system_ms))
    }
}

/// The comparison with the other nodes' clocks.
#[doc(hidden)]
impl Clock {
    /// Returns a clock with the same source, for a node that has yet to compare it.
    pub(crate) fn unchecked(&self) -> Self {
        let clock = Self::from_source(Arc::clone(&self.0.source));
        clock.0.trust.send_replace(Trust::Unchecked);
        clock
    }

    /// Sets the cluster's time at which the monotonic time was zero. With `None`, the system clock counts.
    pub fn follow(&self, epoch_ms: Option<i64>) {
        self.0.epoch_ms.store(epoch_ms.unwrap_or(NO_EPOCH), Ordering::Relaxed);
    }

    /// Notes the result of a comparison. Trust never falls, since the time follows the monotonic clock from then on.
    pub fn raise_trust(&self, to: Trust) {
        self.0.trust.send_if_modified(|trust| std::mem::replace(trust, to.max(*trust)) < to);
    }

    /// Returns how far [`wall_ms`](Self::wall_ms) may be trusted.
    pub fn trust(&self) -> Trust {
        *self.0.trust.current()
    }

    /// Waits until the clock has this trust, or more.
    pub async fn trusted(&self, needed: Trust) {
        // Cannot fail: the sender is here.
        let _ = self.0.trust.subscribe().wait_for(|trust| *trust >= needed).await;
    }

    /// Returns what the system clock shows, in milliseconds since the Unix epoch.
    pub fn system_ms(&self) -> u64 {
        millis(self.0.source.wall())
    }

    /// Returns how far the system clock is ahead of the cluster's time; 0 within the tolerance.
    pub fn offset_ms(&self) -> i64 {
        let (system_ms, wall_ms) = self.read();
        system_ms.wrapping_sub(wall_ms).cast_signed()
    }
}

/// Converts a duration to whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

struct RealTime {
    start: Instant,
}

#[allow(clippy::disallowed_methods, reason = "the one place that reads the clock")]
impl TimeSource for RealTime {
    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }

    fn wall(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    fn cpu_time(&self) -> Duration {
        rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).try_into().unwrap_or_default()
    }
}
