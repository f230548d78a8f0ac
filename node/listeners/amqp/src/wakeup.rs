//! Lets the parts of a task wake each other without a trip through the scheduler.
//!
//! A task that is woken while it runs goes to the back of the run queue, and another thread is roused for it. The parts
//! of a connection wake each other for every request.

use std::{
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Wake, Waker},
};

use skein_node_env::lock::Mutex;

/// After so many rounds other tasks run, so that a busy connection delays them by a millisecond or two.
const ROUNDS_MAX: usize = 3;

/// The waker that the parts of one task are polled with.
#[derive(Default)]
pub(super) struct Wakeup(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` while the task runs, or is about to.
    task: Option<Waker>,
    is_woken: bool,
}

impl Wakeup {
    /// Polls `round` again for as long as it is woken meanwhile, within a limit.
    pub(super) fn poll(
        self: &Arc<Self>,
        task: &Context<'_>,
        mut round: impl FnMut(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        let waker = Waker::from(Arc::clone(self));
        *self.state() = State::default();
        for _ in 0..ROUNDS_MAX {
            if round(&mut Context::from_waker(&waker)).is_ready() {
                return Poll::Ready(());
            }
            let mut state = self.state();
            if !std::mem::take(&mut state.is_woken) {
                state.task = Some(task.waker().clone());
                return Poll::Pending;
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state();
        state.is_woken = true;
        let task = state.task.take();
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_task_is_woken_only_from_outside_or_after_too_many_rounds() {
        // Another one stands in for the task.
        let (wakeup, task) = (Arc::new(Wakeup::default()), Arc::new(Wakeup::default()));
        let task_waker = Waker::from(Arc::clone(&task));
        let run = |self_wakes: usize| {
            let mut rounds = 0;
            let _ = wakeup.poll(&Context::from_waker(&task_waker), |cx| {
                rounds += 1;
                if rounds <= self_wakes {
                    cx.waker().wake_by_ref();
                }
                Poll::Pending
            });
            (rounds, std::mem::take(&mut task.state().is_woken))
        };
        assert_eq!([0, 1, 100, 0].map(run), [(1, false), (2, false), (ROUNDS_MAX, true), (1, false)]);
        wakeup.wake_by_ref();
        assert!(task.state().is_woken);
    }
}
