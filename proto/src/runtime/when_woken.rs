//! Saves a busy task from polling for rare events: a shutdown, a change of leader, a timer.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures::Stream;

use super::signal::Signal;

/// A future or stream that, once it is pending, is polled again only after it has woken its task. Make it outside the
/// loop that waits for it.
pub struct WhenWoken<T> {
    inner: Pin<Box<T>>,
    signal: Arc<Signal>,
}

impl<T> WhenWoken<T> {
    /// Wraps a future or a stream.
    pub fn new(inner: T) -> Self {
        let signal = Arc::<Signal>::default();
        signal.raise();
        Self { inner: Box::pin(inner), signal }
    }

    fn poll_with<R>(
        &mut self,
        cx: &Context<'_>,
        poll: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<R> {
        if !self.signal.is_raised(cx.waker()) {
            return Poll::Pending;
        }
        self.signal.lower();
        let waker = Waker::from(Arc::clone(&self.signal));
        let polled = poll(self.inner.as_mut(), &mut Context::from_waker(&waker));
        if polled.is_ready() {
            // A stream may have more, and owes no wake-up for it.
            self.signal.raise();
        }
        polled
    }
}

impl<T: Future> Future for WhenWoken<T> {
    type Output = T::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T::Output> {
        self.get_mut().poll_with(cx, T::poll)
    }
}

impl<T: Stream> Stream for WhenWoken<T> {
    type Item = T::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T::Item>> {
        self.get_mut().poll_with(cx, T::poll_next)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::{FutureExt as _, StreamExt as _, channel::mpsc, stream};

    use super::*;

    #[test]
    fn a_stream_is_polled_only_while_it_may_have_something() {
        let ((sender, mut receiver), polls) = (mpsc::unbounded(), Cell::new(0));
        let mut items = WhenWoken::new(stream::poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_next_unpin(cx)
        }));
        let mut take = || [(); 5].map(|()| items.next().now_or_never().flatten());
        assert_eq!((take(), polls.get()), ([None; 5], 1));
        sender.unbounded_send(1).unwrap();
        sender.unbounded_send(2).unwrap();
        assert_eq!((take(), polls.get()), ([Some(1), Some(2), None, None, None], 4));
    }

    #[test]
    fn the_task_that_asked_last_is_woken() {
        let (sender, receiver) = futures::channel::oneshot::channel();
        let mut answer = WhenWoken::new(receiver);
        let tasks = [Arc::<Signal>::default(), Arc::default()];
        for task in &tasks {
            let waker = Waker::from(Arc::clone(task));
            assert!(answer.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
        }
        sender.send(7).unwrap();
        assert_eq!(tasks.map(|task| task.is_raised(Waker::noop())), [false, true]);
        assert_eq!(answer.now_or_never(), Some(Ok(7)));
    }
}
