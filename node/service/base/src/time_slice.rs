//! Lets a loop of steps with unknown costs give way to other tasks.

use std::time::Duration;

use tokio::{task, time::Instant};

/// Far below the heartbeats of Raft.
const SLICE: Duration = Duration::from_millis(5);

/// The time for which a loop has kept its thread.
pub struct TimeSlice(Instant);

impl TimeSlice {
    pub fn begin() -> Self {
        Self(Instant::now())
    }

    /// Yields, and begins another slice, if this one is used up.
    pub async fn yield_if_over(&mut self) {
        if self.0.elapsed() >= SLICE {
            task::yield_now().await;
            *self = Self::begin();
        }
    }
}
