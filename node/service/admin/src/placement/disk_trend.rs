//! Estimates when a node's disk reaches its watermark.

use std::{collections::VecDeque, time::Duration};

/// The rate is that of this much time, sampled at this interval.
const WINDOW: Duration = Duration::from_secs(300);
const SAMPLE_EVERY: Duration = Duration::from_secs(10);

/// A longer time says nothing: checkpoints and the file system's own records vary by that much.
const HORIZON: Duration = Duration::from_hours(90 * 24);

/// The recent amounts of space that was left for messages, oldest first.
#[derive(Debug, Default)]
pub(super) struct DiskTrend(VecDeque<(Duration, u64)>);

impl DiskTrend {
    /// Takes a sample, if one is due.
    pub(super) fn sample(&mut self, now: Duration, left_bytes: impl FnOnce() -> u64) {
        if self.0.back().is_none_or(|(at, _)| now >= *at + SAMPLE_EVERY) {
            self.0.retain(|(at, _)| now <= *at + WINDOW);
            self.0.push_back((now, left_bytes()));
        }
    }

    /// Returns when nothing is left; `None` if the disk does not fill.
    pub(super) fn full_in(&self, now: Duration, left_bytes: u64) -> Option<Duration> {
        let (since, before_bytes) = self.0.front().filter(|(since, _)| now >= *since + SAMPLE_EVERY)?;
        let windows =
            left_bytes as f64 / before_bytes.checked_sub(left_bytes).filter(|taken| *taken > 0)? as f64;
        let seconds = now.saturating_sub(*since).as_secs_f64() * windows;
        Duration::try_from_secs_f64(seconds).ok().filter(|time| *time <= HORIZON)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_five_minutes_count() {
        let (mut trend, at) = (DiskTrend::default(), Duration::from_secs);
        (0..=600).for_each(|second| trend.sample(at(second), || 10_000 - 10 * second.saturating_sub(300)));
        assert_eq!(trend.full_in(at(600), 7_000).map(|time| time.as_secs_f64().round()), Some(700.0));
        assert_eq!(trend.full_in(at(600), 10_000), None);
    }
}
