//! Runs a handler for each message of a queue, and stops gracefully.

mod handler;
mod signals;

use std::{fmt, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use skein_proto::limits;
use tokio::time;

pub use self::handler::{HandlerError, Job, Reject, RetryAfter};
pub(crate) use self::handler::{Invocation, fail};
use crate::{client::Client, consumer::Delivery, error::ServeError};

/// Enough for 6,000 messages a second at 10 ms from delivery to commit.
const CONCURRENCY_DEFAULT: u32 = 64;

/// Leaves time to close within the 30 s after which Kubernetes kills a process.
const STOP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(25);

/// Runs a handler for each message of a queue, with [`Worker::process`] or [`Worker::serve`], until SIGTERM or SIGINT.
///
/// ```no_run
/// # async fn run(client: skein_client::Client) -> Result<(), skein_client::ServeError> {
/// use skein_client::Reject;
///
/// client.worker("orders").process("billing", |order, transaction| async move {
///     if order.message.body.is_empty() {
///         return Err(Reject::new("not an order").into());
///     }
///     Ok(transaction.publish("invoices", order.message))
/// }).await
/// # }
/// ```
///
/// A handler's error or panic nacks the message, with the queue's backoff; [`Reject`] and [`RetryAfter`] choose
/// otherwise. The error's text reaches the dead letter. Results and replies get the message's `traceparent` and
/// `tracestate`, unless they have their own. Leases are extended for as long as a handler runs.
///
/// When it stops, the worker begins no more handlers, lets the running ones finish and commit, and returns `Ok`.
/// Messages that it has not begun go back at no cost in attempts.
///
/// All handlers run in the worker's task, so move blocking work to [`tokio::task::spawn_blocking`].
///
/// Tokio never removes a signal handler: once a worker has run, the two signals no longer end the process. They stop
/// every worker, including later ones. A program that does more than run workers should use [`Worker::stop_on`].
#[must_use = "a worker does nothing until it processes or serves"]
pub struct Worker {
    client: Client,
    queue: String,
    concurrency: u32,
    stop_timeout: Duration,
    /// `None`: a signal stops the worker.
    stop: Option<BoxFuture<'static, ()>>,
    pub(crate) catches_panics: bool,
}

impl Client {
    /// Prepares a worker for `queue`.
    pub fn worker(&self, queue: impl Into<String>) -> Worker {
        Worker {
            client: self.clone(),
            queue: queue.into(),
            concurrency: CONCURRENCY_DEFAULT,
            stop_timeout: STOP_TIMEOUT_DEFAULT,
            stop: None,
            catches_panics: true,
        }
    }
}

impl Worker {
    /// Sets how many handlers may run at a time. Default: 64; at least 1. Each partition gets an equal share. Fewer
    /// run while their messages add up to 8 MiB.
    pub fn concurrency(mut self, handlers: u32) -> Self {
        self.concurrency = handlers.clamp(1, limits::CREDIT_MESSAGES_MAX);
        self
    }

    /// Sets how long a stop waits for running handlers. Default: 25 s. Then their futures are dropped, and their
    /// messages are delivered again. Closing takes up to 5 s more if the cluster does not answer.
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.stop_timeout = timeout;
        self
    }

    /// Stops the worker when `stop` resolves, and leaves signals alone.
    pub fn stop_on(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = Some(stop.boxed());
        self
    }

    /// Runs a handler that settles each delivery itself. Returns how many handlers the stop has abandoned.
    #[doc(hidden)]
    pub async fn run<H, F>(self, group: &str, handler: H) -> Result<usize, ServeError>
    where
        H: Fn(Delivery) -> F,
        F: Future<Output = ()>,
    {
        let Self { client, queue, concurrency, stop_timeout, stop, .. } = self;
        let mut stop = stop.unwrap_or_else(signals::received);
        let consumer = client.consumer(queue.as_str(), group).credit_messages(concurrency).auto_extend();
        let mut consumer = Box::pin(consumer.build()).await?;
        let mut running = FuturesUnordered::<F>::new();
        loop {
            // The credit is no limit: each partition has some, and a handler may outlive its lease.
            let has_capacity = running.len() < concurrency as usize;
            tokio::select! {
                biased;
                () = &mut stop => break,
                _ = running.next(), if !running.is_empty() => {}
                next = consumer.next(), if has_capacity => match next {
                    Some(delivery) => running.push(handler(delivery?)),
                    None => break,
                },
            }
        }
        // An older cluster would end the stream. It goes on delivering, and gets those messages back at the close.
        if client.has_amqp_level() {
            consumer.cancel();
        }
        let _ = time::timeout(stop_timeout, async { while running.next().await.is_some() {} }).await;
        let abandoned_count = running.len();
        drop(running);
        if abandoned_count > 0 {
            tracing::warn!(%queue, group, abandoned_count, "handlers did not finish within the stop timeout");
        }
        consumer.close().await;
        Ok(abandoned_count)
    }

    /// Leaves signals and panics to the program, as [`Client::process`] and [`Client::serve`] do.
    pub(crate) fn unmanaged(self) -> Self {
        Self { catches_panics: false, ..self }.stop_on(std::future::pending())
    }

    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker")
            .field("queue", &self.queue)
            .field("concurrency", &self.concurrency)
            .field("stop_timeout", &self.stop_timeout)
            .finish_non_exhaustive()
    }
}
