//! Answers requests that come over a queue.

use std::time::Duration;

use skein_proto::broker::Reason;

use crate::{
    client::Client,
    consumer::Delivery,
    error::{Error, ServeError},
    message::Message,
    request::ErrorReply,
    worker::{self, HandlerError, Invocation, Job, Worker},
};

/// The redelivery delay of a request whose reply queue was full.
const FULL_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The group that servers of one queue share.
pub const SERVER_GROUP: &str = "server";

impl Client {
    /// Answers the requests in a queue, up to 64 at a time, until the queue cannot be read. Several servers of one
    /// queue share its requests. A message without `reply_to` is handled, and its answer discarded.
    ///
    /// A request is acked once its answer is stored. If the handler fails, or the answer cannot be stored for the
    /// moment, the request is nacked and redelivered according to the queue's settings, to this server or another one.
    /// So a request may be handled more than once, and the requester gets the first answer. If the reply queue is full,
    /// the request is redelivered after a second. A request whose answer is permanently refused is rejected; an answer
    /// whose reply queue is gone is discarded.
    ///
    /// A handler that fails with an [`ErrorReply`] has answered: its requester gets that, and the request is acked.
    ///
    /// The user needs the consume permission on the queue, and the publish permission on `reply.*`.
    ///
    /// It listens for no signal, and dropping the future abandons the running handlers. [`Worker::serve`] stops
    /// gracefully, and has more options.
    ///
    /// ```no_run
    /// # async fn run(client: skein_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use skein_client::Message;
    ///
    /// client.serve("tax", |request| async move { Ok(Message::new(format!("19 % of {:?}", request.body))) }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the queue does not exist or cannot be read any more.
    pub async fn serve<H, F>(&self, queue: &str, handler: H) -> Result<(), ServeError>
    where
        H: Fn(Message) -> F,
        F: Future<Output = Result<Message, HandlerError>>,
    {
        let worker = self.worker(queue).unmanaged();
        worker.serve(move |job: Job| handler(job.message)).await
    }
}

impl Worker {
    /// Answers the queue's requests, as [`Client::serve`] does, until the worker is stopped.
    ///
    /// # Errors
    /// When the queue does not exist or cannot be read any more.
    pub async fn serve<H, F>(self, handler: H) -> Result<(), ServeError>
    where
        H: Fn(Job) -> F,
        F: Future<Output = Result<Message, HandlerError>>,
    {
        let (client, catches) = (self.client(), self.catches_panics);
        let begin = move |request: Delivery| {
            let invocation = Invocation::begin(catches, || handler(Job::of(&request)));
            handle(client.clone(), request, invocation)
        };
        self.run(SERVER_GROUP, begin).await.map(drop)
    }
}

/// Handles one request, and settles it.
async fn handle<F>(client: Client, request: Delivery, invocation: Invocation<F>)
where
    F: Future<Output = Result<Message, HandlerError>>,
{
    let (offset, attempt) = (request.offset, request.attempt);
    let Message { reply_to, correlation_id, .. } = &request.message;
    let mut answer = match invocation.finish().await {
        Ok(answer) => answer,
        Err(error) => match error.downcast::<ErrorReply>() {
            Ok(refusal) => refusal.into_message(),
            Err(error) => return worker::fail(&request, &*error),
        },
    };
    answer.correlation_id.clone_from(correlation_id);
    answer.inherit_trace(&request.message);
    let Err(error) = reply(&client, reply_to, answer).await else { return drop(request.ack()) };
    let text = format!("the answer was not stored: {error}");
    if error.is_retryable() {
        tracing::warn!(%offset, attempt, reply_to, %error, "an answer is not stored yet");
        drop(request.nack_with(&text));
    } else if is_full(&error) {
        tracing::warn!(%offset, attempt, reply_to, %error, "an answer waits for room");
        drop(request.nack_after_with(FULL_AGAIN_AFTER, &text));
    } else if error.cause().bars_connection() && error.reason() != Reason::AccessDenied {
        // The request is not at fault, so leave it for another server.
        tracing::warn!(%offset, attempt, reply_to, %error, "this server is refused");
        drop(request.nack_after_with(FULL_AGAIN_AFTER, &text));
    } else {
        // Another attempt would fail in the same way, and other requests are waiting.
        tracing::warn!(%offset, attempt, reply_to, %error, "an answer cannot be stored");
        drop(request.reject_with(&text));
    }
}

async fn reply(client: &Client, reply_to: &str, answer: Message) -> Result<(), Error> {
    if reply_to.is_empty() {
        return Ok(());
    }
    match client.send(reply_to, vec![answer]).await {
        Ok(_) => Ok(()),
        Err(error) if error.reason() == Reason::QueueNotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error.reason(), Reason::QueueFull | Reason::QuotaExceeded)
}
