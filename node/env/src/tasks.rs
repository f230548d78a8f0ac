//! The only place that starts tasks.

mod order;

use std::{future::Future, thread};

use futures::FutureExt as _;
pub use skein_node_macros::boxed;
use tokio::{sync::oneshot, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::order::in_order;
#[doc(hidden)]
pub use self::order::note_sleep;
use crate::{blocking, telemetry::profile};

/// Starts a task whose end, for whatever reason, concerns only its owner.
#[allow(clippy::disallowed_methods, reason = "the one place that spawns")]
#[track_caller]
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Boxed, so that tokio's task machinery is compiled once for each type of output.
    tokio::spawn(in_order(profile::task(future.boxed())))
}

/// Starts a named thread of the operating system. A node's parts use [`blocking::Thread`].
///
/// # Errors
/// When the operating system refuses another thread.
#[allow(clippy::disallowed_methods, reason = "the one place that spawns")]
pub fn spawn_thread<F>(name: &str, body: F) -> std::io::Result<thread::JoinHandle<()>>
where
    F: FnOnce() + Send + 'static,
{
    thread::Builder::new().name(name.to_owned()).spawn(body)
}

/// Runs work that blocks for a moment, such as a disk read, off the async threads.
#[allow(clippy::disallowed_methods, reason = "the one place that spawns")]
pub fn spawn_blocking<F, T>(body: F) -> JoinHandle<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    let Some(scheduler) = blocking::scheduler() else { return tokio::task::spawn_blocking(body) };
    let (done, result) = oneshot::channel();
    scheduler.spawn(Box::new(move || drop(done.send(body()))));
    spawn(result.map(|result| result.expect("blocking work has panicked")))
}

/// Tasks that are stopped and awaited together. Dropping the group cancels its token.
#[derive(Debug, Default)]
pub struct TaskGroup {
    token: CancellationToken,
    tracker: TaskTracker,
}

impl TaskGroup {
    /// Returns the token that is cancelled when the group shuts down.
    pub const fn token(&self) -> &CancellationToken {
        &self.token
    }

    /// Starts a task that is dropped, wherever it waits, when the group shuts down.
    #[track_caller]
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let task = self.token.child_token().run_until_cancelled_owned(profile::task(future.boxed()));
        self.tracker.spawn(in_order(task.boxed()));
    }

    /// Starts a task that watches the [`token`](Self::token) and ends by itself.
    #[track_caller]
    pub fn spawn_graceful(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(in_order(profile::task(future.boxed())));
    }

    /// Cancels the token, and waits until all tasks have ended.
    pub async fn shutdown(&self) {
        self.token.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

impl Drop for TaskGroup {
    fn drop(&mut self) {
        self.token.cancel();
    }
}

/// Wakes `waker` once this thread has run the tasks that are ready, or a few hundred of them. Outside a runtime,
/// that is at once.
pub fn wake_after_turn(waker: &std::task::Waker) {
    let _ = std::pin::pin!(tokio::task::yield_now()).poll(&mut std::task::Context::from_waker(waker));
}

/// Lets the tasks run that are ready now. Unlike `yield_now`, it does not also wait for those that they wake.
pub async fn yield_to_ready() {
    let mut has_yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return std::task::Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[tokio::test]
    async fn a_task_that_yields_to_the_ready_ones_goes_on_before_those_that_they_start() {
        let (ran, mut order) = tokio::sync::mpsc::unbounded_channel();
        let other = ran.clone();
        spawn(async move {
            yield_to_ready().await;
            ran.send("yielded").unwrap();
        });
        spawn(async move {
            other.send("ready").unwrap();
            spawn(async move { other.send("started").unwrap() });
        });
        for expected in ["ready", "yielded", "started"] {
            assert_eq!(order.recv().await, Some(expected));
        }
    }

    #[tokio::test]
    async fn shutdown_drops_plain_tasks_and_waits_for_graceful_ones() {
        let group = TaskGroup::default();
        let ((held, mut dropped), (finish, mut finished)) = (oneshot::channel::<()>(), oneshot::channel());
        group.spawn(async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        let token = group.token().clone();
        group.spawn_graceful(async move {
            token.cancelled().await;
            tokio::task::yield_now().await;
            finish.send(()).unwrap();
        });
        group.shutdown().await;
        assert_eq!((dropped.try_recv(), finished.try_recv()), (Err(TryRecvError::Closed), Ok(())));
    }
}
