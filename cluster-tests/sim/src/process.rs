//! A simulated process: a tokio runtime and cooperative threads, which run only when it is stepped.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    mem,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    ptr::NonNull,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use corosensei::{Coroutine, Yielder};
use rand::seq::SliceRandom as _;
use skein_node_env::blocking::{self, Scheduler};
use tokio::{runtime, sync::Notify, task, time::Instant};

use crate::system;

thread_local! {
    /// The yielder of the simulated thread that is running, which is used to suspend it.
    static RUNNING: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
}

pub(crate) struct Process {
    runtime: runtime::Runtime,
    idle: Arc<Notify>,
    threads: Rc<Threads>,
}

#[derive(Default)]
struct Threads {
    next_id: Cell<u64>,
    tick_origin: OnceCell<Instant>,
    /// All threads except the running one, by id.
    suspended: RefCell<BTreeMap<u64, Coroutine<(), (), ()>>>,
}

impl Process {
    pub(crate) fn new() -> Self {
        let idle = Arc::new(Notify::new());
        let (mut builder, parks) = (runtime::Builder::new_current_thread(), Arc::clone(&idle));
        let runtime = builder.enable_time().on_thread_park(move || parks.notify_waiters()).build();
        Self {
            runtime: runtime.expect("a runtime without I/O needs no resources"),
            idle,
            threads: Rc::default(),
        }
    }

    /// Resumes each thread once, then runs `main` and the tasks until all are idle. Returns `main`'s result if it
    /// ended.
    pub(crate) fn step<T>(&self, main: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Option<T> {
        blocking::set_scheduler(Some(self.threads.clone()));
        let _runtime = self.runtime.enter();
        self.threads.give_turns();
        let idle = async {
            // Lets the runtime fire the timers that are due.
            task::yield_now().await;
            self.idle.notified().await;
        };
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                result = main => Some(result),
                () = idle => None,
            }
        })
    }

    /// Ends the process. Destructors run within its runtime, but any task or thread that they spawn never runs.
    pub(crate) fn kill(self, main: impl Sized) {
        blocking::set_scheduler(Some(self.threads.clone()));
        let handle = self.runtime.handle().clone();
        let _runtime = handle.enter();
        drop((main, self));
    }
}

/// Whether the caller is a simulated thread. Tasks cannot block, since that would stop every process.
pub(crate) fn may_block() -> bool {
    RUNNING.get().is_some()
}

impl Threads {
    fn give_turns(&self) {
        let mut ids: Vec<_> = self.suspended.borrow().keys().copied().collect();
        ids.shuffle(&mut rand::rng());
        for id in ids {
            let mut thread = self.suspended.borrow_mut().remove(&id).expect("only this loop removes threads");
            thread.resume(());
            if !thread.done() {
                self.suspended.borrow_mut().insert(id, thread);
            }
        }
    }
}

impl Scheduler for Threads {
    fn spawn(&self, body: Box<dyn FnOnce() + Send>) -> u64 {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let thread = Coroutine::new(move |yielder, ()| {
            RUNNING.set(Some(yielder.into()));
            // The panic hook has reported any panic. Unwinding further would leave `RUNNING` dangling.
            _ = panic::catch_unwind(AssertUnwindSafe(body));
            RUNNING.set(None);
        });
        self.suspended.borrow_mut().insert(id, thread);
        id
    }

    /// Waits for a thread, unless the caller is a task. A task joins one only when it drops the log, as its process
    /// ends.
    fn join(&self, thread: u64) {
        while may_block() && self.suspended.borrow().contains_key(&thread) {
            self.suspend();
        }
    }

    #[expect(unsafe_code, reason = "the code that blocks cannot pass the yielder along")]
    fn suspend(&self) -> Duration {
        let (since, running) = (system::now(), RUNNING.take().expect("only threads may block"));
        // SAFETY: `RUNNING` is set only while its coroutine runs, and so while that borrows the yielder.
        unsafe { running.as_ref() }.suspend(());
        RUNNING.set(Some(running));
        system::now() - since
    }

    fn tick_origin(&self) -> Option<Instant> {
        Some(*self.tick_origin.get_or_init(Instant::now))
    }
}

impl Drop for Threads {
    /// Leaks the threads, since a crash does not unwind them.
    fn drop(&mut self) {
        mem::forget(self.suspended.take());
    }
}
