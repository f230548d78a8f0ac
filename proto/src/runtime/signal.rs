//! A waker that remembers that it was used.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
};

use futures::task::AtomicWaker;

/// Passes a wake-up on to a task, which can then tell it from its other wake-ups.
#[derive(Default)]
pub(super) struct Signal {
    is_raised: AtomicBool,
    task: AtomicWaker,
}

impl Signal {
    /// Has `task` woken when the signal is raised next.
    pub(super) fn register(&self, task: &Waker) {
        self.task.register(task);
    }

    /// Returns whether the signal is raised. If it is raised later, `task` is woken.
    pub(super) fn is_raised(&self, task: &Waker) -> bool {
        self.register(task);
        self.is_raised.load(Ordering::Acquire)
    }

    /// Raises the signal without a wake-up.
    pub(super) fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
    }

    pub(super) fn lower(&self) {
        // Not a store: the caller must see what came before a wake-up that this cancels.
        self.is_raised.swap(false, Ordering::AcqRel);
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_raised.swap(true, Ordering::AcqRel);
        self.task.wake();
    }
}
