//! Hands the requests of a stream that are being replicated from the task that takes them to the one that answers.
//!
//! A channel of futures would wake the answering task twice for each: once to fetch it, and once for its outcome.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker, ready},
};

use futures::{FutureExt as _, future::MaybeDone};
use skein_node_env::lock::Mutex;
use tokio::task::coop::cooperative;

/// A queue that has grown beyond this many requests gives its memory back when it is emptied.
const IDLE_CAPACITY_MAX: usize = 64;

/// The end that adds requests, for one task. Dropping it ends the [`Outcomes`] after the last one.
pub struct InFlight<F: Future>(Arc<Mutex<State<F>>>);

/// The end that takes outcomes, in the order of their requests. Only the oldest future is polled, so each must only
/// wait for work that is driven elsewhere.
pub struct Outcomes<F: Future>(Arc<Mutex<State<F>>>);

struct State<F: Future> {
    requests: VecDeque<MaybeDone<F>>,
    requests_max: usize,
    /// Whether one of the ends is gone.
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

pub fn channel<F: Future>(requests_max: usize) -> (InFlight<F>, Outcomes<F>) {
    let state =
        State { requests: VecDeque::new(), requests_max, is_closed: false, reader: None, writer: None };
    let state = Arc::new(Mutex::new(state));
    (InFlight(Arc::clone(&state)), Outcomes(state))
}

impl<F: Future + Unpin> InFlight<F> {
    /// Waits for capacity for one request. Returns false if the reader of the outcomes is gone.
    pub async fn wait_for_capacity(&self) -> bool {
        // A stream that always finds requests must still let other tasks run.
        cooperative(poll_fn(|cx| self.poll_until(cx, |state| !state.is_full()))).await
    }

    /// Waits until nobody takes outcomes any more.
    pub async fn closed(&self) {
        poll_fn(|cx| self.poll_until(cx, |_| false)).await;
    }

    /// Adds a request, for which the caller has waited for [capacity](Self::wait_for_capacity).
    pub fn push(&self, request: F) {
        self.add(MaybeDone::Future(request));
    }

    /// Adds a final outcome, regardless of capacity.
    pub fn end_with(self, outcome: F::Output) {
        self.add(MaybeDone::Done(outcome));
    }

    fn add(&self, mut request: MaybeDone<F>) {
        let mut state = lock(&self.0);
        // The reader is woken by the first request's outcome, as if it had polled that itself.
        let is_first = state.requests.is_empty();
        let reader = state
            .reader
            .take_if(|reader| is_first && request.poll_unpin(&mut Context::from_waker(reader)).is_ready());
        state.requests.push_back(request);
        drop(state);
        wake(reader);
    }

    fn poll_until(&self, cx: &Context<'_>, is_met: impl Fn(&State<F>) -> bool) -> Poll<bool> {
        let mut state = lock(&self.0);
        if state.is_closed || is_met(&state) {
            return Poll::Ready(!state.is_closed);
        }
        register(&mut state.writer, cx);
        Poll::Pending
    }
}

impl<F: Future + Unpin> Outcomes<F> {
    /// Takes the oldest request's outcome; `None` if no more will come. The task is also woken when the other end goes.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let mut state = lock(&self.0);
        register(&mut state.reader, cx);
        let Some(oldest) = state.requests.front_mut() else {
            return if state.is_closed { Poll::Ready(None) } else { Poll::Pending };
        };
        ready!(oldest.poll_unpin(cx));
        let outcome = Pin::new(oldest).take_output();
        let writer = state.change_and_unblock(|state| drop(state.requests.pop_front()));
        if state.requests.is_empty() && state.requests.capacity() > IDLE_CAPACITY_MAX {
            state.requests = VecDeque::new();
        }
        drop(state);
        wake(writer);
        Poll::Ready(outcome)
    }

    /// Changes how many requests may wait here.
    pub fn limit(&self, requests_max: usize) {
        let writer = lock(&self.0).change_and_unblock(|state| state.requests_max = requests_max);
        wake(writer);
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).requests.is_empty()
    }

    /// Whether no more requests are added.
    pub fn is_closed(&self) -> bool {
        lock(&self.0).is_closed
    }
}

impl<F: Future> State<F> {
    fn is_full(&self) -> bool {
        self.requests.len() >= self.requests_max
    }

    /// Applies a change, and returns the writer's waker if the queue was full and no longer is.
    fn change_and_unblock(&mut self, change: impl FnOnce(&mut Self)) -> Option<Waker> {
        let was_full = self.is_full();
        change(self);
        if was_full && !self.is_full() { self.writer.take() } else { None }
    }
}

impl<F: Future> Drop for InFlight<F> {
    fn drop(&mut self) {
        close(&self.0, |state| state.reader.take());
    }
}

impl<F: Future> Drop for Outcomes<F> {
    fn drop(&mut self) {
        close(&self.0, |state| state.writer.take());
    }
}

fn close<F: Future>(state: &Mutex<State<F>>, other_end: impl FnOnce(&mut State<F>) -> Option<Waker>) {
    let mut state = lock(state);
    state.is_closed = true;
    let other_end = other_end(&mut state);
    drop(state);
    wake(other_end);
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

fn register(slot: &mut Option<Waker>, cx: &Context<'_>) {
    if !slot.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
        *slot = Some(cx.waker().clone());
    }
}

fn wake(waker: Option<Waker>) {
    waker.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::{
        future,
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering},
        task::Wake,
    };

    use tokio::sync::oneshot;

    use super::*;

    /// Counts its wake-ups.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn task() -> (Waker, impl Fn() -> usize) {
        let task = Arc::<Task>::default();
        (Arc::clone(&task).into(), move || task.0.swap(0, Ordering::Relaxed))
    }

    #[test]
    fn the_reader_is_woken_only_by_the_oldest_outcome_and_by_the_end() {
        let ((in_flight, mut outcomes), (waker, wakes)) = (channel(2), task());
        let mut next = || outcomes.poll_next(&mut Context::from_waker(&waker));
        assert_eq!(next(), Poll::Pending);
        let [first, second] = [(); 2].map(|()| {
            let (reply, outcome) = oneshot::channel();
            in_flight.push(outcome);
            reply
        });
        second.send(2).unwrap();
        assert_eq!(wakes(), 0);
        first.send(1).unwrap();
        assert_eq!(wakes(), 1);
        let ready = |number| Poll::Ready(Some(Ok(number)));
        assert_eq!([next(), next(), next()], [ready(1), ready(2), Poll::Pending]);
        in_flight.end_with(Ok(3));
        assert_eq!((wakes(), next(), next()), (1, ready(3), Poll::Ready(None)));
    }

    #[test]
    fn the_writer_waits_for_capacity_until_the_reader_is_gone() {
        let ((in_flight, mut outcomes), (waker, wakes)) = (channel(1), task());
        let poll_capacity = || pin!(in_flight.wait_for_capacity()).poll(&mut Context::from_waker(&waker));
        in_flight.push(future::ready(1));
        assert_eq!(poll_capacity(), Poll::Pending);
        assert_eq!(outcomes.poll_next(&mut Context::from_waker(Waker::noop())), Poll::Ready(Some(1)));
        assert_eq!((wakes(), poll_capacity()), (1, Poll::Ready(true)));
        in_flight.push(future::ready(2));
        assert_eq!(poll_capacity(), Poll::Pending);
        outcomes.limit(2);
        assert_eq!((wakes(), poll_capacity()), (1, Poll::Ready(true)));
        in_flight.push(future::ready(3));
        assert_eq!(poll_capacity(), Poll::Pending);
        drop(outcomes);
        assert_eq!((wakes(), poll_capacity()), (1, Poll::Ready(false)));
    }
}
