//! Lets TLS handshakes begin a few at a time, the most promising first.
//!
//! Each costs a signature. If they began as connections are accepted, a flood would hold up the node's other work and
//! the accepting too, and new clients would wait behind all of it in the kernel. So connections from quiet addresses go
//! first, and among the others the newest: those have not given up, and are the last to be evicted.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
};

use skein_node_env::{lock::Mutex, tasks};
use tokio::sync::{Notify, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::pending::Pending;

/// After so many handshakes other tasks run: a few milliseconds with an RSA key.
const BURST: usize = 4;

/// Addresses with this many waiting connections, or more, count as equally busy.
const BUSY_FROM: usize = 8;

pub(super) struct HandshakeQueue {
    shared: Arc<Shared>,
    _serving: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Shared {
    /// Bounded by the pool that the connections are in.
    waiting: Mutex<BTreeMap<Rank, oneshot::Sender<()>>>,
    has_waiting: Notify,
}

/// How busy a connection's address is, and the connection's number. The least goes first.
type Rank = (usize, Reverse<u64>);

/// Takes a connection out of the queue when it is closed.
struct QueueGuard<'a>(&'a Shared, Rank);

impl HandshakeQueue {
    /// Must run within a tokio runtime.
    pub(super) fn new() -> Self {
        let shared = Arc::<Shared>::default();
        Self { _serving: AbortOnDropHandle::new(tasks::spawn(Arc::clone(&shared).serve())), shared }
    }

    /// Waits until a connection may begin its handshake.
    pub(super) async fn wait(&self, connection: &Pending) {
        let rank = (connection.count_of_source().min(BUSY_FROM), Reverse(connection.number()));
        let (begin, begun) = oneshot::channel();
        self.shared.waiting().insert(rank, begin);
        let _waiting = QueueGuard(&self.shared, rank);
        self.shared.has_waiting.notify_one();
        // The sender is not dropped before it has sent.
        let _ = begun.await;
    }
}

impl Shared {
    async fn serve(self: Arc<Self>) {
        loop {
            self.has_waiting.notified().await;
            while self.begin_some() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns whether any were waiting.
    fn begin_some(&self) -> bool {
        let mut waiting = self.waiting();
        let has_any = !waiting.is_empty();
        for (_, begin) in std::iter::from_fn(|| waiting.pop_first()).take(BURST) {
            // Its connection may have been closed this moment.
            let _ = begin.send(());
        }
        has_any
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<Rank, oneshot::Sender<()>>> {
        self.waiting.lock()
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::node::pending::PendingPool;

    #[tokio::test]
    async fn a_quiet_address_goes_first_and_then_the_newest_of_a_flood() {
        let (pool, queue) = (PendingPool::new(32, "connections"), HandshakeQueue::new());
        let mut connections = Vec::new();
        for host in [1].into_iter().chain([2; 20]) {
            connections.push(pool.enter([10, 0, 0, host].into(), &CancellationToken::new()).await);
        }
        assert!(queue.wait(&connections[1]).now_or_never().is_none());
        assert!(queue.shared.waiting().is_empty(), "a connection that is closed waits no more");

        let waits = connections.iter().map(|connection| queue.wait(connection).map(|()| connection.number()));
        let order: Vec<_> = waits.collect::<FuturesUnordered<_>>().collect().await;
        assert_eq!(order, [0].into_iter().chain((1..=20).rev()).collect::<Vec<_>>());
    }
}
