//! Makes a shard's proposer wait while leadership is transferred, or the archive takes a cut.

use skein_node_env::watches::ReadWatch as _;
use tokio::sync::watch;

/// The end that makes the proposer wait.
#[derive(Clone)]
pub(crate) struct Pause {
    requests: watch::Sender<Requests>,
    is_idle: watch::Receiver<bool>,
}

/// The proposer's end.
pub(crate) struct PauseWatch {
    requests: watch::Receiver<Requests>,
    is_idle: watch::Sender<bool>,
}

/// The proposer proposes nothing until this is dropped.
pub(crate) struct PauseGuard {
    pause: Pause,
    is_immediate: bool,
}

/// The pauses that are in force.
#[derive(Clone, Copy, Default)]
struct Requests {
    count: u32,
    /// How many of them allow no last entry for deferred commands.
    immediate_count: u32,
}

/// Makes both ends of a pause.
pub(crate) fn pause() -> (Pause, PauseWatch) {
    let (requests, requests_watch) = watch::channel(Requests::default());
    let (is_idle, is_idle_watch) = watch::channel(true);
    (Pause { requests, is_idle: is_idle_watch }, PauseWatch { requests: requests_watch, is_idle })
}

impl Pause {
    /// Makes the proposer wait.
    pub(crate) fn begin(&self) -> PauseGuard {
        self.request(true)
    }

    /// Makes the proposer wait once it has proposed the commands that it has deferred.
    pub(crate) fn begin_after_flush(&self) -> PauseGuard {
        self.request(false)
    }

    fn request(&self, is_immediate: bool) -> PauseGuard {
        self.requests.send_modify(|requests| {
            requests.count += 1;
            requests.immediate_count += u32::from(is_immediate);
        });
        PauseGuard { pause: self.clone(), is_immediate }
    }
}

impl PauseGuard {
    /// Waits until no entry is in flight.
    pub(crate) async fn wait_idle(&self) {
        // An error means that the group is stopping, and nothing will be proposed.
        let _ = self.pause.is_idle.clone().wait_for(|is_idle| *is_idle).await;
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        self.pause.requests.send_modify(|requests| {
            requests.count -= 1;
            requests.immediate_count -= u32::from(self.is_immediate);
        });
    }
}

impl PauseWatch {
    /// Whether the proposer must wait.
    pub(crate) fn is_requested(&self) -> bool {
        self.requests.current().count > 0
    }

    /// Whether deferred commands may still be proposed as the pause begins.
    pub(crate) fn allows_flush(&self) -> bool {
        self.requests.current().immediate_count == 0
    }

    /// Waits until [`is_requested`](Self::is_requested) may have changed.
    ///
    /// # Errors
    /// If the other end is gone, and with it anything that could want a pause.
    pub(crate) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.requests.changed().await
    }

    /// Tells the other end whether no entry is in flight, and no flush is to come.
    pub(crate) fn report_idle(&self, is_idle: bool) {
        self.is_idle.send_if_modified(|reported| std::mem::replace(reported, is_idle) != is_idle);
    }
}
