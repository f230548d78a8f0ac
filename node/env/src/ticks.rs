//! Timers for periodic work that fire at the same instants: waking up costs an idle node more than the work does.
//!
//! A period's ticks are its multiples since one origin. So those of 200 ms and 500 ms coincide with those of 50 ms.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{self, Instant, Interval, MissedTickBehavior, Sleep};

use crate::blocking;

/// [`steady_deadline`] shortens a period by at most one such part. Of 50 ms, that is more than timers round up.
const SLACK_PARTS: u32 = 16;

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until the next tick, which is at most `period` away.
pub fn next(period: Duration) -> Sleep {
    time::sleep_until(last_tick(Instant::now(), period) + period)
}

/// Returns an interval that fires at once, and then at each tick.
pub fn interval(period: Duration) -> Interval {
    let mut interval = time::interval_at(last_tick(Instant::now(), period), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// Returns the deadline that follows `previous`, for a loop that measures its own lateness. It is a whole period away
/// while the loop is late. Otherwise it approaches the ticks in small steps.
pub fn steady_deadline(previous: Instant, period: Duration) -> Instant {
    let (now, slack) = (Instant::now(), period / SLACK_PARTS);
    if now > previous + slack {
        return now + period;
    }
    (last_tick(now, period) + period).max(now + period.saturating_sub(slack))
}

fn last_tick(now: Instant, period: Duration) -> Instant {
    let origin =
        blocking::scheduler().and_then(|scheduler| scheduler.tick_origin()).unwrap_or_else(|| *ORIGIN);
    let since_ns = now.saturating_duration_since(origin).as_nanos().checked_rem(period.as_nanos());
    now - Duration::from_nanos(since_ns.and_then(|ns| u64::try_from(ns).ok()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(50);

    #[tokio::test(start_paused = true)]
    async fn timers_that_start_apart_fire_together() {
        time::sleep_until(*ORIGIN + Duration::from_secs(3_600)).await;
        let early = next(4 * PERIOD).deadline();
        time::sleep(Duration::from_millis(170)).await;
        let (late, started, mut ticks) = (next(PERIOD).deadline(), Instant::now(), interval(2 * PERIOD));
        assert!(ticks.tick().await <= started);
        assert_eq!([late, ticks.tick().await], [early; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_loop_waits_a_whole_period_and_then_returns_to_the_ticks_gradually() {
        let missed = *ORIGIN + Duration::from_secs(3_600);
        time::sleep_until(missed + PERIOD / 2).await;
        let mut due = steady_deadline(missed, PERIOD);
        assert_eq!(due, Instant::now() + PERIOD);
        for _ in 0..SLACK_PARTS {
            time::sleep_until(due).await;
            due = steady_deadline(due, PERIOD);
            assert!((PERIOD * 9 / 10..=PERIOD).contains(&(due - Instant::now())));
        }
        assert_eq!(due, next(PERIOD).deadline());
    }
}
