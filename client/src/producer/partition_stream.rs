//! Publishes to one queue, partition or topic: buffers pending messages, and runs the task that sends them.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use skein_proto::ids::ShardId;
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{self, Instant},
};

use super::{
    CLOSE_TIMEOUT, Confirm,
    batcher::{Batcher, Limits, Refusal},
    confirm::{self, BatchOutcome},
    partitioner::Partitioner,
    session::{Destination, ProducerSession},
};
use crate::{client::Client, error::ConfirmError, message::EncodableMessage};

/// A producer's connection to one queue, partition or topic.
#[derive(Debug)]
pub(super) struct PartitionStream {
    shared: Arc<Shared>,
    /// The task that sends; `None` once a caller waits for its end.
    session: Mutex<Option<JoinHandle<()>>>,
}

/// State shared by the producer and its session.
#[derive(Debug)]
pub(super) struct Shared {
    batcher: Mutex<Batcher>,
    /// Notified when the window has space, when a stream has opened, and when the producer is closed.
    pub(super) capacity: Arc<Notify>,
}

impl PartitionStream {
    /// Starts the send task. `partitioner` is given for a partition. `capacity` is notified when the window has space.
    pub(super) fn start(
        client: Client,
        destination: Destination,
        shard: ShardId,
        (limits, delivery_timeout): (Limits, Duration),
        partitioner: Option<Arc<Partitioner>>,
        capacity: Arc<Notify>,
    ) -> Self {
        let batcher = Mutex::new(Batcher::new(limits, delivery_timeout));
        let shared = Arc::new(Shared { batcher, capacity });
        let session = ProducerSession::new(
            client,
            destination,
            shard,
            Arc::clone(&shared),
            delivery_timeout,
            partitioner,
        );
        Self { shared, session: Mutex::new(Some(tokio::spawn(session.run()))) }
    }

    pub(super) fn offer(&self, message: &EncodableMessage) -> Result<Confirm, Refusal> {
        let (confirm, waker) = {
            let mut batcher = self.shared.lock();
            let confirm = batcher.push(message, Instant::now)?;
            (confirm, batcher.waker_if_sendable())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(confirm)
    }

    /// Locks the batcher. A caller that changes what is to be sent must wake the session afterwards.
    pub(super) fn batcher(&self) -> MutexGuard<'_, Batcher> {
        self.shared.lock()
    }

    pub(super) async fn wait_for_capacity(&self, message: &EncodableMessage) {
        let mut capacity = std::pin::pin!(self.shared.capacity.notified());
        // No notification is missed from here on, so check again before waiting.
        capacity.as_mut().enable();
        if !self.shared.lock().has_capacity(message) {
            capacity.await;
        }
    }

    /// Waits until a node has reported its limits, or the stream is closed.
    pub(super) async fn wait_for_limits(&self) {
        loop {
            let mut capacity = std::pin::pin!(self.shared.capacity.notified());
            capacity.as_mut().enable();
            if !self.shared.lock().awaits_limits() {
                return;
            }
            capacity.await;
        }
    }

    /// Returns the outcome of the newest batch, if any batch is still pending.
    pub(super) fn last_outcome(&self) -> Option<Arc<BatchOutcome>> {
        self.shared.lock().last_outcome()
    }

    pub(super) fn unrouted_count(&self) -> u64 {
        self.shared.lock().unrouted_count()
    }

    pub(super) fn take_first_failure(&self) -> Option<ConfirmError> {
        self.shared.lock().take_first_failure()
    }

    /// Wakes callers that wait for capacity, after something other than a confirm freed some.
    pub(super) fn notify_capacity(&self) {
        self.shared.capacity.notify_waiters();
    }

    pub(super) async fn flush(&self) -> Result<(), ConfirmError> {
        if let Some(last) = self.last_outcome() {
            confirm::settled(last).await;
        }
        self.take_first_failure().map_or(Ok(()), Err)
    }

    pub(super) fn begin_close(&self) {
        let waker = self.shared.lock().close();
        if let Some(waker) = waker {
            waker.wake();
        }
        self.shared.capacity.notify_waiters();
    }

    /// Waits for the stream to end, once all messages are settled. A clean shutdown is optional by then.
    pub(super) async fn ended(&self) {
        let session = self.session.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(session) = session {
            let _ = time::timeout(CLOSE_TIMEOUT, session).await;
        }
    }
}

impl Drop for PartitionStream {
    /// Closes the stream. Accepted messages are still sent, and then the session ends.
    fn drop(&mut self) {
        self.begin_close();
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Batcher> {
        self.batcher.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
