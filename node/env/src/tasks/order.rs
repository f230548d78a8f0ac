//! Makes the busy threads of a multi-threaded runtime run tasks in the order in which they were woken.
//!
//! tokio runs the task that was woken last first. That suits a lone message, which then wakes no other thread. Under
//! load, it carries each message through all its tasks alone, so that entries and writes stay small.

use std::{cell::Cell, future::poll_fn, mem, task::Poll};

use futures::{FutureExt as _, future::BoxFuture};

/// A thread is busy from this many recent polls on. Lone messages stay below it.
const BUSY_POLLS: u32 = 48;

thread_local! {
    /// Halved at each sleep. `None` on threads that do not report their sleeps, whose order is left alone.
    static RECENT_POLLS: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Notes that this worker thread is about to sleep, for lack of tasks.
pub fn note_sleep() {
    RECENT_POLLS.set(Some(RECENT_POLLS.get().unwrap_or_default() / 2));
}

/// On a busy thread, sends the task to the back of the queue once before each poll.
pub(super) fn in_order<T>(mut future: BoxFuture<'static, T>) -> impl Future<Output = T> {
    let mut has_yielded = false;
    poll_fn(move |cx| {
        if !mem::take(&mut has_yielded) && count_poll() > BUSY_POLLS {
            has_yielded = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        future.poll_unpin(cx)
    })
}

/// The count is capped, so that a few sleeps end a long busy period.
fn count_poll() -> u32 {
    let polls = RECENT_POLLS.get().map(|polls| (polls + 1).min(8 * BUSY_POLLS));
    RECENT_POLLS.set(polls);
    polls.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn yields() -> bool {
        in_order(async {}.boxed()).now_or_never().is_none()
    }

    #[test]
    fn tasks_yield_once_on_a_busy_worker_and_nowhere_else() {
        assert!((0..1_000).all(|_| !yields()));
        note_sleep();
        assert_eq!((0..1_000).filter(|_| !yields()).count(), BUSY_POLLS as usize);
        let mut task = in_order(async {}.boxed()).boxed();
        assert_eq!([(); 2].map(|()| (&mut task).now_or_never()), [None, Some(())]);
        (0..4).for_each(|_| note_sleep());
        assert!(!yields());
    }
}
