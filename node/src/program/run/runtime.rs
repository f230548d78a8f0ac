//! The async runtime of a node.

use std::io;

use skein_node_env::tasks;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::oneshot,
};

/// How many tasks a thread runs before it ends a turn although more are ready: about a millisecond of small
/// work. With tokio's 61, a busy node made a third more fsyncs.
const TURN_TASKS_MAX: u32 = 255;

/// Runs tasks apart from the thread that starts the node, which may block.
pub(super) enum NodeRuntime {
    /// Runs tasks in the order in which they were woken, so that each finds more work. Several threads do that only
    /// while they are busy.
    OneThread {
        handle: Handle,
        /// The thread ends when this is dropped.
        running: oneshot::Sender<()>,
    },
    Threads(Runtime),
}

impl NodeRuntime {
    pub(super) fn start(threads: usize) -> io::Result<Self> {
        if threads > 1 {
            return Builder::new_multi_thread()
                .worker_threads(threads)
                .event_interval(TURN_TASKS_MAX)
                .on_thread_park(tasks::note_sleep)
                .enable_all()
                .build()
                .map(Self::Threads);
        }
        let runtime = Builder::new_current_thread().event_interval(TURN_TASKS_MAX).enable_all().build()?;
        let (handle, (running, ended)) = (runtime.handle().clone(), oneshot::channel());
        tasks::spawn_thread("tokio-rt-worker", move || {
            let _ = runtime.block_on(ended);
            runtime.shutdown_background();
        })?;
        Ok(Self::OneThread { handle, running })
    }

    /// Runs `main` on this thread. Background reads, such as the scrub's, are not awaited: nothing depends on them.
    pub(super) fn run<T>(self, main: impl Future<Output = T>) -> T {
        match self {
            Self::OneThread { handle, running } => {
                let ended = handle.block_on(main);
                drop(running);
                ended
            }
            Self::Threads(runtime) => {
                let ended = runtime.block_on(main);
                runtime.shutdown_background();
                ended
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[test]
    fn tasks_and_timers_run_while_the_first_thread_blocks() {
        for threads in [1, 2] {
            NodeRuntime::start(threads).unwrap().run(async {
                let (done, has_run) = mpsc::channel();
                tasks::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    done.send(()).unwrap();
                });
                has_run.recv_timeout(Duration::from_secs(60)).unwrap();
            });
        }
    }
}
