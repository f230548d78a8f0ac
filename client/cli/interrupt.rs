//! Ends commands early on Ctrl-C or a termination signal.

use std::{process, sync::OnceLock, time::Duration};

use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::Instant,
};

/// The exit code that shells report for a process that was ended by Ctrl-C.
const INTERRUPTED_CODE: i32 = 130;

/// The same for a termination signal.
const TERMINATED_CODE: i32 = 143;

/// Signals this close together count as one: `timeout` sends its signal to the process, and then to the process group.
const SAME_SIGNAL_WITHIN: Duration = Duration::from_millis(100);

/// The exit code of the first signal.
static CODE: OnceLock<i32> = OnceLock::new();

/// Waits for Ctrl-C or a termination signal. Returns at once if one has come before. A second signal ends the process.
pub(crate) async fn interrupted() {
    static HEARD: OnceLock<watch::Receiver<bool>> = OnceLock::new();
    let mut heard = HEARD.get_or_init(listen).clone();
    if heard.wait_for(|heard| *heard).await.is_err() {
        // The signal handlers are not installed, so a signal ends the process by default.
        std::future::pending::<()>().await;
    }
}

/// Ends the process with the code that the signal would have given it, for a command that has left its work undone.
pub(crate) fn exit() -> ! {
    process::exit(CODE.get().copied().unwrap_or(INTERRUPTED_CODE))
}

fn listen() -> watch::Receiver<bool> {
    let (heard, receiver) = watch::channel(false);
    let signals = [SignalKind::interrupt(), SignalKind::terminate()].map(signal);
    if let [Ok(mut interrupt), Ok(mut terminate)] = signals {
        tokio::spawn(async move {
            let mut first_at: Option<Instant> = None;
            loop {
                let code = tokio::select! {
                    _ = interrupt.recv() => INTERRUPTED_CODE,
                    _ = terminate.recv() => TERMINATED_CODE,
                };
                CODE.get_or_init(|| code);
                heard.send_replace(true);
                if first_at.get_or_insert_with(Instant::now).elapsed() > SAME_SIGNAL_WITHIN {
                    process::exit(INTERRUPTED_CODE);
                }
            }
        });
    }
    receiver
}
