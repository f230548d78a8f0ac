//! A precise timer for loads at a fixed rate, which `amqp-load` also compiles. Tokio's timer ticks once a millisecond:
//! messages would be sent late and in bursts, and the delay would count as latency.

use std::{
    thread,
    time::{Duration, Instant},
};

/// How many producers get a timerfd: a quarter of the usual limit on open files. The others sleep on threads.
const TIMERFDS_MAX: u32 = 256;

/// The longest that a sleep blocks a thread. The program cannot exit during that time.
const BLOCKING_SLEEP_MAX: Duration = Duration::from_millis(50);

/// Sleeps on a timerfd where there is one, because a second thread costs two more wake-ups for each message.
pub(super) struct Timer(Option<timerfd::TimerFd>);

impl Timer {
    pub(super) fn for_producer(index: u32) -> Self {
        Self(if index < TIMERFDS_MAX { timerfd::TimerFd::new() } else { None })
    }

    /// Cancel safe.
    pub(super) async fn sleep_until(&mut self, due: Instant) {
        let left = move || due.saturating_duration_since(Instant::now());
        if let Some(timerfd) = &mut self.0
            && timerfd.sleep(left()).await.is_ok()
        {
            return;
        }
        if let Some(coarse) = left().checked_sub(BLOCKING_SLEEP_MAX) {
            tokio::time::sleep(coarse).await;
        }
        // This fails only when the runtime shuts down.
        let _ = tokio::task::spawn_blocking(move || thread::sleep(left())).await;
    }
}

#[cfg(target_os = "linux")]
mod timerfd {
    use std::{io, time::Duration};

    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };
    use tokio::{io::AsyncReadExt as _, net::unix::pipe::Receiver};

    /// Tokio's pipe reads any non-blocking descriptor, and unlike `AsyncFd` needs no unsafe code.
    pub(super) struct TimerFd(Receiver);

    impl TimerFd {
        pub(super) fn new() -> Option<Self> {
            let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
            let descriptor = timerfd_create(TimerfdClockId::Monotonic, flags).ok()?;
            Receiver::from_owned_fd_unchecked(descriptor).ok().map(Self)
        }

        /// Setting the timer discards the expiry of a sleep that was cancelled.
        pub(super) async fn sleep(&mut self, time: Duration) -> io::Result<()> {
            // Zero would disarm the timer.
            let it_value = Timespec::try_from(time.max(Duration::from_nanos(1))).map_err(io::Error::other)?;
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
            self.0.read_u64().await?;
            Ok(())
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod timerfd {
    use std::{io, time::Duration};

    pub(super) enum TimerFd {}

    impl TimerFd {
        pub(super) fn new() -> Option<Self> {
            None
        }

        pub(super) async fn sleep(&mut self, _: Duration) -> io::Result<()> {
            match *self {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_sleep_ends_when_it_is_due_even_after_a_cancelled_one() {
        for index in [0, TIMERFDS_MAX] {
            let mut timer = Timer::for_producer(index);
            assert_eq!(timer.0.is_some(), index == 0 && cfg!(target_os = "linux"));
            timer.sleep_until(Instant::now()).await;
            let _ = timer.sleep_until(Instant::now()).now_or_never();
            let due = Instant::now() + Duration::from_millis(3);
            timer.sleep_until(due).await;
            assert!(Instant::now() >= due);
        }
    }
}
