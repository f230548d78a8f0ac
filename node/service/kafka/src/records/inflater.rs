//! Inflates and converts batches on a bounded number of threads.

use std::sync::Arc;

use skein_node_env::tasks;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most batches that are inflated or converted at once. Each takes a thread, and up to some 50 MiB.
const INFLATIONS_MAX: usize = 4;

/// Its clones share their slots.
#[derive(Clone)]
pub(crate) struct Inflater(Arc<Semaphore>);

impl Inflater {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(INFLATIONS_MAX)))
    }

    /// Does work on a batch off the runtime's threads. The slot stands for the memory of the result.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> (T, OwnedSemaphorePermit) {
        let slot = Arc::clone(&self.0).acquire_owned().await.expect("the slots are never closed");
        // The thread holds the slot, since the caller may be dropped meanwhile.
        tasks::spawn_blocking(move || (work(), slot)).await.expect("reading a batch does not panic")
    }
}
