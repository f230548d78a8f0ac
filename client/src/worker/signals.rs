//! Waits for the signals that ask a process to stop.

use std::{io, sync::LazyLock};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture, Shared},
};

/// One listener for the whole process, so that a worker which is starting or restarting misses no signal.
static LISTENER: LazyLock<Shared<BoxFuture<'static, ()>>> = LazyLock::new(|| listen().boxed().shared());

/// Resolves once SIGTERM or SIGINT has come. No signal handler is installed before the first poll.
pub(super) fn received() -> BoxFuture<'static, ()> {
    LISTENER.clone().boxed()
}

async fn listen() {
    if let Err(error) = next_signal().await {
        tracing::warn!(%error, "cannot listen for signals, so workers will not stop gracefully");
        future::pending::<()>().await;
    }
}

#[cfg(unix)]
async fn next_signal() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
async fn next_signal() -> io::Result<()> {
    tokio::signal::ctrl_c().await
}
