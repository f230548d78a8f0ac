//! The memory that a connection and its node have for messages that have not arrived whole.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use skein_node_service::meter::{Meter, MeterCharge};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};

pub(super) const NO_MEMORY: &str =
    "the node, or this connection, has too many large messages on their way; publish it again later";

/// Each connection's own budget, so that ordinary messages never wait for large ones.
pub(super) const OWN_BYTES_MAX: usize = 256 << 10;

/// The most of one connection, whose channels may take turns with their frames: three of the largest, and some.
const CONNECTION_BYTES_MAX: usize = 64 << 20;

/// How long a message waits for the node's memory before it is refused.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(60);

/// A client that holds some of the node's memory has this time to fill it, and more by the slowest rate below.
const SEND_WAIT_MIN: Duration = Duration::from_secs(30);
const SEND_BYTES_PER_S_MIN: usize = 32 << 10;

/// The memory of one connection's unfinished messages.
pub(super) struct ContentMemory {
    node: Arc<Semaphore>,
    pub(super) used: Meter,
    pub(super) message_bytes_max: usize,
    /// For the message whose header was read last. Nothing is read meanwhile.
    waiting: Option<BoxFuture<'static, Option<OwnedSemaphorePermit>>>,
    /// When the messages that hold the node's memory must have arrived.
    due: Option<Instant>,
}

impl ContentMemory {
    pub(super) fn new(node: &Arc<Semaphore>, message_bytes_max: usize) -> Self {
        Self { node: Arc::clone(node), used: Meter::default(), message_bytes_max, waiting: None, due: None }
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Returns the node's memory for the message that waits, or `None` if it has waited too long.
    pub(super) fn poll_waiting(&mut self, cx: &mut Context<'_>) -> Poll<Option<OwnedSemaphorePermit>> {
        let Some(waiting) = &mut self.waiting else { return Poll::Pending };
        let permit = ready!(waiting.poll_unpin(cx));
        self.waiting = None;
        self.allow_time_for(self.used.used());
        Poll::Ready(permit)
    }

    pub(super) fn stop_waiting(&mut self) {
        self.waiting = None;
    }

    /// Returns when the unfinished messages must have arrived, if they hold any of the node's memory.
    pub(super) fn due(&mut self) -> Option<Instant> {
        self.due = self.due.filter(|_| self.used.used() > 0);
        self.due
    }

    /// Restarts the client's deadline, because it was the node that did not read.
    pub(super) fn reset_deadline(&mut self) {
        if self.due().is_some() {
            self.allow_time_for(self.used.used());
        }
    }

    /// `None` if the message is refused. It may have to wait for its permit.
    pub(super) fn reserve(&mut self, bytes: usize) -> Option<(MeterCharge, Option<OwnedSemaphorePermit>)> {
        let others = self.used.used();
        if others == 0 {
            self.due = None;
        }
        if others + bytes <= OWN_BYTES_MAX {
            return Some((self.used.charge(bytes), None));
        }
        if others + bytes > CONNECTION_BYTES_MAX {
            return None;
        }
        let permit = Arc::clone(&self.node).try_acquire_many_owned(bytes as u32).ok();
        if permit.is_none() {
            // Connections that waited while they held some of the memory would wait for each other.
            if others > OWN_BYTES_MAX {
                return None;
            }
            let permit =
                time::timeout(MEMORY_WAIT_MAX, Arc::clone(&self.node).acquire_many_owned(bytes as u32));
            self.waiting = Some(async { permit.await.ok()?.ok() }.boxed());
        }
        self.allow_time_for(others + bytes);
        Some((self.used.charge(bytes), permit))
    }

    fn allow_time_for(&mut self, bytes: usize) {
        let time = SEND_WAIT_MIN + Duration::from_secs((bytes / SEND_BYTES_PER_S_MIN) as u64);
        self.due = self.due.max(Some(Instant::now() + time));
    }
}
