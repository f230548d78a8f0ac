//! The requests that wait for one channel.

use std::{
    mem,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
};

use skein_node_env::lock::Mutex;
use skein_node_service::meter::{Meter, MeterCharge};

/// A smaller message that has to wait is copied: it would keep all of its read in memory.
const COPY_BELOW_BYTES: usize = 4 << 10;

/// A request that can wait in an inbox.
pub(super) trait Queued {
    /// Estimates the memory that it holds.
    fn bytes(&self) -> usize;

    /// Copies its bytes out of the buffer that they were read into.
    fn detach(&mut self) {}
}

/// Shared by a channel and the reader of its connection.
pub(super) struct Inbox<R>(Arc<Mutex<State<R>>>);

/// All requests that had gathered.
pub(super) struct Burst<R> {
    pub(super) requests: Vec<R>,
    /// Whether no others will follow.
    pub(super) is_last: bool,
    /// Their part of the connection's backlog.
    pub(super) charge: MeterCharge,
}

struct State<R> {
    requests: Vec<R>,
    charge: MeterCharge,
    /// `Some` while the channel has nothing to do.
    idle: Option<Waker>,
    is_busy: bool,
    is_finished: bool,
}

impl<R> Clone for Inbox<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R: Queued> Inbox<R> {
    /// The requests count towards `backlog`, in bytes.
    pub(super) fn new(backlog: &Meter) -> Self {
        let charge = backlog.charge(0);
        let state = State { requests: Vec::new(), charge, idle: None, is_busy: false, is_finished: false };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Adds a request, unless the inbox is finished.
    pub(super) fn push(&self, mut request: R) {
        let mut state = self.state();
        if state.is_finished {
            return;
        }
        let bytes = request.bytes();
        if state.is_busy && bytes < COPY_BELOW_BYTES {
            request.detach();
        }
        let amount = state.charge.amount() + bytes + size_of::<R>();
        state.charge.set(amount);
        state.requests.push(request);
        state.wake();
    }

    /// Takes no more requests. Those that wait are still served.
    pub(super) fn finish(&self) {
        let mut state = self.state();
        state.is_finished = true;
        state.wake();
    }

    pub(super) fn take(&self) -> Burst<R> {
        let mut state = self.state();
        state.is_busy = true;
        let requests = mem::take(&mut state.requests);
        Burst { requests, is_last: state.is_finished, charge: state.charge.take() }
    }

    /// Waits until [`take`](Self::take) has something to report.
    pub(super) fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.is_finished || !state.requests.is_empty() {
            return Poll::Ready(());
        }
        (state.idle, state.is_busy) = (Some(cx.waker().clone()), false);
        Poll::Pending
    }

    fn state(&self) -> MutexGuard<'_, State<R>> {
        self.0.lock()
    }
}

impl<R> State<R> {
    fn wake(&mut self) {
        if let Some(channel) = self.idle.take() {
            channel.wake();
        }
    }
}
