//! The model's history: decaying statistics, and probation after failures.

use std::time::Duration;

/// The time in which a remembered delay loses half of its weight.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// The longest probation. Relapses are forgotten after twice this long without a failure.
const PROBATION_MAX: Duration = Duration::from_secs(600);

/// The longest recent delay. One long delay says little about the next, so it counts in full only if it recurs.
#[derive(Debug, Default)]
pub(super) struct Peak {
    longest: Duration,
    expected: Duration,
}

impl Peak {
    /// Records a delay. Without a precedent, it counts for at most `first_max`.
    pub(super) fn record(&mut self, delay: Duration, first_max: Duration) {
        self.expected = self.expected.max(delay.min(self.longest.max(first_max)));
        self.longest = self.longest.max(delay);
    }

    pub(super) fn decay(&mut self, elapsed: Duration) {
        let factor = 0.5_f64.powf(elapsed.div_duration_f64(HALF_LIFE));
        self.longest = self.longest.mul_f64(factor);
        self.expected = self.expected.mul_f64(factor);
    }

    pub(super) const fn get(&self) -> Duration {
        self.expected
    }
}

/// How long something must work before it is trusted again: twice as long after each relapse.
#[derive(Debug, Default)]
pub(super) struct Probation {
    length: Duration,
    failed_at: Duration,
}

impl Probation {
    /// Starts the probation over. A failure during it belongs to the same episode, and is no relapse.
    pub(super) fn fail(&mut self, now: Duration, first_length: Duration) {
        if now.saturating_sub(self.failed_at) >= 2 * PROBATION_MAX {
            self.length = first_length;
        } else if self.left(now).is_zero() {
            self.length = (2 * self.length).clamp(first_length, PROBATION_MAX);
        }
        self.failed_at = now;
    }

    pub(super) fn left(&self, now: Duration) -> Duration {
        (self.failed_at + self.length).saturating_sub(now)
    }
}

/// How long a condition has held without a break.
#[derive(Debug, Default)]
pub(super) struct Streak(Option<Duration>);

impl Streak {
    /// Records whether the condition holds now. Returns whether it has for at least `length`.
    pub(super) fn reaches(&mut self, now: Duration, holds: bool, length: Duration) -> bool {
        self.0 = holds.then(|| self.0.unwrap_or(now));
        self.0.is_some_and(|since| now.saturating_sub(since) >= length)
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
