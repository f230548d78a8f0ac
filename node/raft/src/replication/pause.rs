//! Makes a shard's proposer wait while leadership is transferred.

use skein_node_env::watches::ReadWatch as _;
use tokio::sync::watch;

/// The end that makes the proposer wait.
pub(crate) struct Pause {
    /// How many pauses are in force.
    wanted: watch::Sender<u32>,
    is_idle: watch::Receiver<bool>,
}

/// The proposer's end.
pub(crate) struct PauseWatch {
    wanted: watch::Receiver<u32>,
    is_idle: watch::Sender<bool>,
}

/// The proposer proposes nothing until this is dropped.
pub(crate) struct PauseGuard<'a>(&'a Pause);

/// Makes both ends of a pause.
pub(crate) fn pause() -> (Pause, PauseWatch) {
    let (wanted, wanted_watch) = watch::channel(0);
    let (is_idle, is_idle_watch) = watch::channel(true);
    (Pause { wanted, is_idle: is_idle_watch }, PauseWatch { wanted: wanted_watch, is_idle })
}

impl Pause {
    /// Makes the proposer wait.
    pub(crate) fn begin(&self) -> PauseGuard<'_> {
        self.wanted.send_modify(|wanted| *wanted += 1);
        PauseGuard(self)
    }
}

impl PauseGuard<'_> {
    /// Waits until no entry is in flight.
    pub(crate) async fn wait_idle(&self) {
        // An error means that the group is stopping, and nothing will be proposed.
        let _ = self.0.is_idle.clone().wait_for(|is_idle| *is_idle).await;
    }
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.wanted.send_modify(|wanted| *wanted -= 1);
    }
}

impl PauseWatch {
    /// Whether the proposer must wait.
    pub(crate) fn is_wanted(&self) -> bool {
        *self.wanted.current() > 0
    }

    /// Waits until [`is_wanted`](Self::is_wanted) may have changed.
    ///
    /// # Errors
    /// If the other end is gone, and with it anything that could want a pause.
    pub(crate) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        self.wanted.changed().await
    }

    /// Tells the other end whether no entry is in flight.
    pub(crate) fn tell(&self, is_idle: bool) {
        self.is_idle.send_if_modified(|told| std::mem::replace(told, is_idle) != is_idle);
    }
}
