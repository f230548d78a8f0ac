//! The only place that reads the time.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// A source of time. Cheap to clone. Tests use their own [`TimeSource`].
#[derive(Clone)]
pub struct Clock(Arc<dyn TimeSource>);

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
        Self(Arc::new(RealTime { start: Instant::now() }))
    }

    /// Returns a clock that reads another source.
    pub fn from_source(source: Arc<dyn TimeSource>) -> Self {
        Self(source)
    }

    /// Returns the time since some fixed moment; never goes back. For measuring and for deadlines.
    pub fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    /// Returns the CPU time that the process has used.
    pub fn cpu_time(&self) -> Duration {
        self.0.cpu_time()
    }

    /// Returns the milliseconds since the Unix epoch; may jump. For people to read, and for replicated time, which the
    /// broker core makes monotonic.
    pub fn wall_ms(&self) -> u64 {
        millis(self.0.wall())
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
