//! Limits the requests to an endpoint: fewer while it is busy, and one probe at a time while it is down.

use std::{cell::RefCell, time::Duration};

use tokio::{
    sync::{Mutex, Notify},
    time::{self, Instant},
};

use super::verdict::Verdict;

/// A quick restart of the endpoint is hardly noticed.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// How late the end of a long outage is noticed.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

pub(super) struct Throttle {
    window: RefCell<Window>,
    /// Serves waiting messages in order, so that they take turns as the probe.
    turn: Mutex<()>,
    released: Notify,
}

/// The right to make one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Permit {
    epoch: u64,
    /// How many outages had ended when the request began.
    pub(super) recovery_count: u64,
}

/// A congestion window with additive increase and multiplicative decrease, and a circuit breaker.
#[derive(Debug, Default)]
struct Window {
    size: u32,
    size_max: u32,
    running_count: u32,
    /// Answers since the size has changed.
    answer_count: u32,
    /// Rises with each setback. Requests that began before it count no more, so those that fail together count once.
    epoch: u64,
    /// During an outage: when the next probe is due.
    probe_at: Option<Instant>,
    probe_count: u32,
    recovery_count: u64,
}

impl Throttle {
    pub(super) fn new(concurrency: u32) -> Self {
        Self { window: RefCell::new(Window::new(concurrency)), turn: Mutex::new(()), released: Notify::new() }
    }

    /// Waits until a request may begin. Cancel safe.
    pub(super) async fn acquire(&self) -> Permit {
        let _turn = self.turn.lock().await;
        loop {
            let now = Instant::now();
            let permit = self.window.borrow_mut().acquire(now);
            let probe_at = self.window.borrow().probe_at;
            match (permit, probe_at) {
                (Some(permit), _) => return permit,
                (None, Some(at)) if now < at => time::sleep_until(at).await,
                (None, _) => self.released.notified().await,
            }
        }
    }

    /// Gives a permit back unused.
    pub(super) fn cancel(&self) {
        self.window.borrow_mut().running_count -= 1;
        self.released.notify_one();
    }

    /// Ends a request. Returns whether that has ended an outage.
    pub(super) fn release(&self, permit: Permit, verdict: Verdict) -> bool {
        let has_recovered = self.window.borrow_mut().release(permit, verdict, Instant::now());
        self.released.notify_one();
        has_recovered
    }
}

impl Window {
    fn new(size: u32) -> Self {
        Self { size, size_max: size, ..Self::default() }
    }

    fn acquire(&mut self, now: Instant) -> Option<Permit> {
        let limit = self.probe_at.map_or(self.size, |at| u32::from(now >= at));
        if self.running_count >= limit {
            return None;
        }
        self.running_count += 1;
        Some(Permit { epoch: self.epoch, recovery_count: self.recovery_count })
    }

    fn release(&mut self, permit: Permit, verdict: Verdict, now: Instant) -> bool {
        self.running_count -= 1;
        if permit.epoch != self.epoch {
            return false;
        }
        match verdict {
            Verdict::Down | Verdict::Dropped => {
                // If a message crashes the endpoint, few others should be with it the next time.
                if verdict == Verdict::Dropped {
                    (self.size, self.answer_count) = (1, 0);
                }
                self.probe_count = self.probe_count.saturating_add(1);
                self.probe_at = Some(now + backoff(self.probe_count));
            }
            Verdict::Busy { .. } => (self.size, self.answer_count) = ((self.size / 2).max(1), 0),
            Verdict::TimedOut => return false,
            Verdict::Ack | Verdict::Nack | Verdict::Reject => return self.on_answer(),
        }
        self.epoch += 1;
        false
    }

    fn on_answer(&mut self) -> bool {
        self.answer_count += 1;
        if self.answer_count >= self.size {
            (self.size, self.answer_count) = ((self.size + 1).min(self.size_max), 0);
        }
        let has_recovered = self.probe_at.take().is_some();
        self.probe_count = 0;
        self.recovery_count += u64::from(has_recovered);
        has_recovered
    }
}

/// Returns the pause after so many failures in a row.
pub(super) fn backoff(failure_count: u32) -> Duration {
    (BACKOFF_MIN * 2_u32.saturating_pow(failure_count.saturating_sub(1))).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Begins as many requests as the window allows, ends them all with `verdict`, and returns their number.
    fn round(window: &mut Window, verdict: Verdict, now: Instant) -> usize {
        let permits: Vec<_> = std::iter::from_fn(|| window.acquire(now)).collect();
        for permit in &permits {
            window.release(*permit, verdict, now);
        }
        permits.len()
    }

    #[test]
    fn a_busy_endpoint_halves_the_window_and_answers_widen_it() {
        let (mut window, now) = (Window::new(4), Instant::now());
        let busy = Verdict::Busy { retry_after: Duration::ZERO };
        assert_eq!([busy; 4].map(|verdict| round(&mut window, verdict, now)), [4, 2, 1, 1]);
        assert_eq!([Verdict::Ack; 5].map(|verdict| round(&mut window, verdict, now)), [1, 2, 3, 4, 4]);
    }

    #[test]
    fn an_outage_allows_single_probes_with_growing_pauses() {
        let (mut window, start) = (Window::new(4), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(
            [0, 99, 100, 299, 300].map(|ms| round(&mut window, Verdict::Down, at(ms))),
            [4, 0, 1, 0, 1]
        );
        assert_eq!([700, 700].map(|ms| round(&mut window, Verdict::Ack, at(ms))), [1, 4]);
        assert_eq!(window.recovery_count, 1);
        round(&mut window, Verdict::Dropped, at(700));
        let verdicts = [Verdict::TimedOut, Verdict::Ack, Verdict::Ack];
        assert_eq!(verdicts.map(|verdict| round(&mut window, verdict, at(800))), [1, 1, 2]);
        assert_eq!(backoff(u32::MAX), BACKOFF_MAX);
    }
}
