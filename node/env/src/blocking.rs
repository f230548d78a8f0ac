//! The only ways in which a thread blocks, apart from the disk and from locks.
//!
//! A [`Scheduler`] can take the place of the operating system's. The simulator's runs all of a node's threads in turns.

use std::{
    cell::RefCell,
    io,
    pin::pin,
    rc::Rc,
    sync::{
        Condvar, LockResult, Mutex, MutexGuard,
        mpsc::{Receiver, RecvTimeoutError, TryRecvError},
    },
    thread,
    time::Duration,
};

use futures::FutureExt as _;
use tokio::runtime::Handle;

thread_local! {
    static SCHEDULER: RefCell<Option<Rc<dyn Scheduler>>> = const { RefCell::new(None) };
}

/// Runs threads cooperatively, on the operating system's thread on which it is [set](set_scheduler).
pub trait Scheduler {
    /// Starts a thread, and returns its id.
    fn spawn(&self, body: Box<dyn FnOnce() + Send>) -> u64;
    /// Waits for the end of a thread, unless that is the caller.
    fn join(&self, thread: u64);
    /// Suspends the calling thread, which must hold no lock, until its next turn. Returns the time that has passed.
    fn suspend(&self) -> Duration;
    /// Returns the origin of the process's [ticks](crate::ticks), so that simulated nodes need not share one.
    #[doc(hidden)]
    fn tick_origin(&self) -> Option<tokio::time::Instant> {
        None
    }
}

/// A thread for work that blocks all its life, as the log's writer does.
pub struct Thread(Started);

enum Started {
    BySystem(thread::JoinHandle<()>),
    ByScheduler(u64),
}

impl Thread {
    /// Starts a named thread.
    ///
    /// # Errors
    /// When the operating system refuses another thread.
    #[allow(clippy::disallowed_methods, reason = "the seam for threads")]
    pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        Ok(Self(match scheduler() {
            Some(scheduler) => Started::ByScheduler(scheduler.spawn(Box::new(body))),
            None => Started::BySystem(thread::Builder::new().name(name.to_owned()).spawn(body)?),
        }))
    }

    /// Waits for the thread's end, unless it is the caller. A panic on it has been reported already.
    pub fn join(self) {
        match (self.0, scheduler()) {
            (Started::BySystem(handle), _) if handle.thread().id() != thread::current().id() => {
                drop(handle.join());
            }
            (Started::ByScheduler(id), Some(scheduler)) => scheduler.join(id),
            _ => {}
        }
    }
}

/// Sets the scheduler of all threads and blocking tasks that the calling thread starts from now on.
pub fn set_scheduler(scheduler: Option<Rc<dyn Scheduler>>) {
    SCHEDULER.set(scheduler);
}

pub(crate) fn scheduler() -> Option<Rc<dyn Scheduler>> {
    // A log may be dropped while its thread ends.
    SCHEDULER.try_with(|scheduler| scheduler.borrow().clone()).ok()?
}

/// Like [`thread::sleep`].
pub fn sleep(duration: Duration) {
    match scheduler() {
        Some(scheduler) => poll(&*scheduler, |waited| (waited >= duration).then_some(())),
        None => thread::sleep(duration),
    }
}

/// Like [`Condvar::wait`], with the mutex of the guard. It may return without a notification.
///
/// # Errors
/// When the mutex is poisoned.
pub fn wait<'a, T>(
    signal: &Condvar,
    mutex: &'a Mutex<T>,
    guard: MutexGuard<'a, T>,
) -> LockResult<MutexGuard<'a, T>> {
    let Some(scheduler) = scheduler() else { return signal.wait(guard) };
    drop(guard);
    scheduler.suspend();
    mutex.lock()
}

/// Like [`Receiver::recv`]; `None` when all senders are gone.
pub fn recv<T>(receiver: &Receiver<T>) -> Option<T> {
    recv_timeout(receiver, Duration::MAX).ok()
}

/// Like [`Receiver::recv_timeout`].
///
/// # Errors
/// When the time is over, or all senders are gone.
pub fn recv_timeout<T>(receiver: &Receiver<T>, timeout: Duration) -> Result<T, RecvTimeoutError> {
    let Some(scheduler) = scheduler() else { return receiver.recv_timeout(timeout) };
    poll(&*scheduler, |waited| match receiver.try_recv() {
        Err(TryRecvError::Empty) => (waited >= timeout).then_some(Err(RecvTimeoutError::Timeout)),
        received => Some(received.map_err(|_| RecvTimeoutError::Disconnected)),
    })
}

/// Like [`Handle::block_on`].
pub fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let Some(scheduler) = scheduler() else { return runtime.block_on(future) };
    let mut future = pin!(future);
    poll(&*scheduler, |_| future.as_mut().now_or_never())
}

/// Calls `attempt` once in each turn, with the time waited so far, until it returns a value.
fn poll<T>(scheduler: &dyn Scheduler, mut attempt: impl FnMut(Duration) -> Option<T>) -> T {
    let mut waited = Duration::ZERO;
    loop {
        match attempt(waited) {
            Some(value) => return value,
            None => waited += scheduler.suspend(),
        }
    }
}
