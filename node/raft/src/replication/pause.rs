//! Makes a shard's proposer wait while leadership is transferred, or the archive takes a cut.

use skein_node_env::watches::ReadWatch as _;
use tokio::sync::watch;

/// The end that makes the proposer wait.
#[derive(Clone)]
pub(crate) struct Pause {
    /// How many pauses are in force.
    requests: watch::Sender<u32>,
    is_idle: watch::Receiver<bool>,
}

/// The proposer's end.
pub(crate) struct PauseWatch {
    requests: watch::Receiver<u32>,
    is_idle: watch::Sender<bool>,
}

/// The proposer proposes nothing until this is dropped.
pub(crate) struct PauseGuard(Pause);

/// Makes both ends of a pause.
pub(crate) fn pause() -> (Pause, PauseWatch) {
    let (requests, requests_watch) = watch::channel(0);
    let (is_idle, is_idle_watch) = watch::channel(true);
    (Pause { requests, is_idle: is_idle_watch }, PauseWatch { requests: requests_watch, is_idle })
}

impl Pause {
    /// Makes the proposer wait.
    pub(crate) fn begin(&self) -> PauseGuard {
        self.requests.send_modify(|requests| *requests += 1);
        PauseGuard(self.clone())
    }
}

impl PauseGuard {
    /// Waits until no entry is in flight.
    pub(crate) async fn wait_idle(&self) {
        // An error means that the group is stopping, and nothing will be proposed.
        let _ = self.0.is_idle.clone().wait_for(|is_idle| *is_idle).await;
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        self.0.requests.send_modify(|requests| *requests -= 1);
    }
}

impl PauseWatch {
    /// Whether the proposer must wait.
    pub(crate) fn is_requested(&self) -> bool {
        *self.requests.current() > 0
    }

    /// Waits until [`is_requested`](Self::is_requested) may have changed.
    ///
    /// # Errors
    /// If the other end is gone, and with it anything that could want a pause.
    pub(crate) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.requests.changed().await
    }

    /// Tells the other end whether no entry is in flight.
    pub(crate) fn report_idle(&self, is_idle: bool) {
        self.is_idle.send_if_modified(|reported| std::mem::replace(reported, is_idle) != is_idle);
    }
}
