//! What a worker's handler gets, and how it can fail.

use std::{
    any::Any,
    error::Error as StdError,
    iter,
    panic::{self, AssertUnwindSafe},
    time::{Duration, SystemTime},
};

use futures::FutureExt as _;
use skein_proto::ids::Offset;

use crate::{
    consumer::{Delivery, SETTLE_DURATION_MAX},
    message::{Message, Provenance},
};

/// How far an error's sources are followed. The texts of more would not fit into a nack.
const SOURCES_MAX: usize = 32;

/// Why a handler has failed. [`Reject`], [`RetryAfter`] and, for a request, [`ErrorReply`](crate::ErrorReply) have
/// their own meanings, and must be boxed directly: `anyhow` hides their types. Any other error nacks the message.
pub type HandlerError = Box<dyn StdError + Send + Sync>;

/// A message for a handler. Unlike a [`Delivery`], it is settled by the handler's result.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Job {
    /// The message.
    pub message: Message,
    /// How it came to the queue.
    pub provenance: Provenance,
    /// Its position in the queue or partition.
    pub offset: Offset,
    /// 1 on first delivery.
    pub attempt: u32,
    /// When it was published, by the clock of the leader at that time.
    pub published_at: SystemTime,
    /// The partition that the message was in; `None` if the queue has no partitions.
    pub partition: Option<u32>,
}

/// A handler's error for a message that would fail on every attempt. It has the effect of [`Delivery::reject_with`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Reject {
    text: String,
}

/// A handler's error that chooses the delay before the next attempt. This attempt counts like any other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct RetryAfter {
    delay: Duration,
    text: String,
}

/// One call of a handler, whose panic becomes an error if `catches` is set.
pub(crate) struct Invocation<F> {
    running: Result<F, String>,
    catches: bool,
}

impl Job {
    pub(crate) fn of(delivery: &Delivery) -> Self {
        let Delivery { offset, attempt, published_at, partition, .. } = *delivery;
        let (message, provenance) = (delivery.message.clone(), delivery.provenance.clone());
        Self { message, provenance, offset, attempt, published_at, partition }
    }
}

impl Reject {
    /// Creates the error, with a text for the dead letter.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into() }
    }
}

impl RetryAfter {
    /// Creates the error, with a text for the dead letter. A delay of more than a day counts as a day.
    #[must_use]
    pub fn new(delay: Duration, text: impl Into<String>) -> Self {
        Self { delay: delay.min(SETTLE_DURATION_MAX), text: text.into() }
    }
}

impl<F> Invocation<F> {
    pub(crate) fn begin(catches: bool, call: impl FnOnce() -> F) -> Self {
        let running =
            panic::catch_unwind(AssertUnwindSafe(call)).map_err(|payload| on_panic(payload, catches));
        Self { running, catches }
    }

    pub(crate) async fn finish<T>(self) -> Result<T, HandlerError>
    where
        F: Future<Output = Result<T, HandlerError>>,
    {
        let running = self.running?;
        let finished = AssertUnwindSafe(running).catch_unwind().await;
        finished.unwrap_or_else(|payload| Err(on_panic(payload, self.catches).into()))
    }
}

/// Settles a delivery as its handler's error demands.
pub(crate) fn fail(delivery: &Delivery, error: &(dyn StdError + 'static)) {
    let text = error_text(error);
    tracing::warn!(offset = %delivery.offset, attempt = delivery.attempt, error = ?text, "a handler failed");
    drop(match error.downcast_ref::<RetryAfter>() {
        Some(retry) => delivery.nack_after_with(retry.delay, &text),
        None if error.is::<Reject>() => delivery.reject_with(&text),
        None => delivery.nack_with(&text),
    });
}

/// Joins the texts of an error and its sources, except those that it quotes itself.
fn error_text(error: &dyn StdError) -> String {
    let sources = iter::successors(error.source(), |&source| source.source()).take(SOURCES_MAX);
    sources.fold(error.to_string(), |text, source| {
        if text.contains(&source.to_string()) { text } else { format!("{text}: {source}") }
    })
}

fn on_panic(payload: Box<dyn Any + Send>, catches: bool) -> String {
    if !catches {
        panic::resume_unwind(payload);
    }
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
    format!("the handler panicked: {}", text.unwrap_or("no message"))
}

#[cfg(test)]
mod tests {
    use std::future::{self, Ready};

    use super::*;

    #[tokio::test]
    async fn a_panic_before_or_within_the_future_is_an_error() {
        type Handled = Result<(), HandlerError>;
        let before = Invocation::<Ready<Handled>>::begin(true, || panic!("no geese"));
        assert_eq!(before.finish().await.unwrap_err().to_string(), "the handler panicked: no geese");
        let within =
            Invocation::begin(true, || future::ready(2).map(|count| -> Handled { panic!("{count} geese") }));
        assert_eq!(within.finish().await.unwrap_err().to_string(), "the handler panicked: 2 geese");
    }

    #[test]
    fn an_error_text_has_each_source_once() {
        let error = anyhow::anyhow!("refused").context("no database (refused)").context("cannot bill");
        assert_eq!(error_text(&*error), "cannot bill: no database (refused)");
    }
}
