//! Follows the messages that a publisher has handed over together, until every queue has answered for them.

use std::{
    mem,
    ops::Range,
    sync::{
        Arc, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::task::AtomicWaker;
use skein_node_core::batch;
use skein_node_env::lock::Mutex;
use skein_node_service_base::{Error, meter::MeterCharge};
use tokio::sync::watch;

/// Messages of a publisher that a queue has not stored. If the error is of the kind `Unavailable`, it may have.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Refusal {
    /// Their numbers.
    pub numbers: Range<u64>,
    /// Why.
    pub error: Arc<Error>,
}

/// Messages on their way. All of them share one allocation and one wake-up.
pub(super) struct PendingConfirms {
    /// Counts a message once for each queue that has not answered for it.
    unanswered: AtomicUsize,
    waker: AtomicWaker,
    state: Mutex<State>,
}

struct State {
    refusals: Vec<Refusal>,
    /// Released by the last answer, whether or not the publisher looks.
    charge: Option<MeterCharge>,
    /// For others than the publisher. The last answer drops it.
    watched: Option<watch::Sender<()>>,
}

/// Consecutive messages for one queue, with their pending confirms. It must be finished: dropping it is no answer.
pub(super) struct MessageRun {
    /// The messages, as a batch.
    pub(super) bytes: Bytes,
    pub(super) first: u64,
    pub(super) count: usize,
    pub(super) confirms: Arc<PendingConfirms>,
    /// The publisher of a dead letter gets a nack anyway, and no error of this queue.
    pub(super) is_dead_letter: bool,
}

impl PendingConfirms {
    pub(super) fn new(copies: usize, charge: Option<MeterCharge>) -> Arc<Self> {
        let state =
            Mutex::new(State { refusals: Vec::new(), charge: charge.filter(|_| copies > 0), watched: None });
        Arc::new(Self { unanswered: AtomicUsize::new(copies), waker: AtomicWaker::new(), state })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unanswered.load(Ordering::Acquire) == 0
    }

    pub(super) fn poll_finished(&self, context: &Context<'_>) -> Poll<()> {
        if !self.is_finished() {
            self.waker.register(context.waker());
        }
        if self.is_finished() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until every message has its outcome. For waiters other than the publisher.
    pub(super) async fn finished(&self) {
        let mut watched = self.state().watched.get_or_insert_default().subscribe();
        if !self.is_finished() {
            let _ = watched.changed().await;
        }
    }

    pub(super) fn take_refusals(&self) -> Vec<Refusal> {
        mem::take(&mut self.state().refusals)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl MessageRun {
    /// Answers for the messages: without a refusal, they are stored.
    pub(super) fn finish(self, refusal: Option<&Arc<Error>>) {
        let Self { first, count, confirms, is_dead_letter, .. } = self;
        if let Some(error) = refusal.filter(|_| !is_dead_letter) {
            let numbers = first..first + count as u64;
            confirms.state().refusals.push(Refusal { numbers, error: Arc::clone(error) });
        }
        if confirms.unanswered.fetch_sub(count, Ordering::AcqRel) == count {
            let mut state = confirms.state();
            (state.charge, state.watched) = (None, None);
            drop(state);
            confirms.waker.wake();
        }
    }

    /// Returns a run with the dead letter of one of its messages. The publisher then waits for that too.
    pub(super) fn dead_letter(&self, number: u64, bytes: Bytes) -> Self {
        self.confirms.unanswered.fetch_add(1, Ordering::AcqRel);
        Self { bytes, first: number, count: 1, confirms: Arc::clone(&self.confirms), is_dead_letter: true }
    }

    /// Takes off the first `count` messages, which are fewer than it has.
    pub(super) fn split_to(&mut self, count: usize) -> Self {
        let length = batch::encoded_messages(&self.bytes).take(count).map(|(entry, _)| entry.len()).sum();
        let (bytes, confirms) = (self.bytes.split_to(length), Arc::clone(&self.confirms));
        let taken = Self { bytes, first: self.first, count, confirms, ..*self };
        self.first += count as u64;
        self.count -= count;
        taken
    }
}
