//! Answers requests that come over a queue.

use std::{error::Error as StdError, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use skein_proto::broker::Reason;

use crate::{
    client::Client,
    consumer::Delivery,
    error::{Error, ServeError},
    message::Message,
    request::ErrorReply,
};

/// Requests that one server handles at a time.
const REQUESTS_AT_ONCE_MAX: u32 = 64;

/// The redelivery delay of a request whose reply queue was full.
const FULL_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The group that servers of one queue share.
pub const SERVER_GROUP: &str = "server";

/// Why a request cannot be answered now, or an [`ErrorReply`] to answer it with.
pub type HandlerError = Box<dyn StdError + Send + Sync>;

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
        // Extend leases, so that no other server handles a slow request as well.
        let requests = self.consumer(queue, SERVER_GROUP).credit_messages(REQUESTS_AT_ONCE_MAX).auto_extend();
        let mut requests = requests.build().await?;
        let mut handling = FuturesUnordered::new();
        loop {
            tokio::select! {
                next = requests.next() => match next {
                    Some(Ok(request)) => {
                        let answer = handler(request.message.clone());
                        handling.push(self.handle(request, answer));
                    }
                    Some(Err(error)) => return Err(error.into()),
                    None => return Ok(()),
                },
                Some(()) = handling.next(), if !handling.is_empty() => {}
            }
        }
    }

    /// Handles one request, and settles it.
    async fn handle(&self, request: Delivery, answer: impl Future<Output = Result<Message, HandlerError>>) {
        let (offset, attempt) = (request.offset, request.attempt);
        let Message { reply_to, correlation_id, .. } = &request.message;
        let answer =
            answer.await.or_else(|error| error.downcast::<ErrorReply>().map(|reply| reply.into_message()));
        let answer = match answer {
            Ok(answer) => Message { correlation_id: correlation_id.clone(), ..answer },
            Err(error) => {
                tracing::warn!(%offset, attempt, %error, "a request failed");
                drop(request.nack());
                return;
            }
        };
        match self.reply(reply_to, answer).await {
            Ok(()) => drop(request.ack()),
            Err(error) if error.is_retryable() => {
                tracing::warn!(%offset, attempt, reply_to, %error, "an answer is not stored yet");
                drop(request.nack());
            }
            Err(error) if is_full(&error) => {
                tracing::warn!(%offset, attempt, reply_to, %error, "an answer waits for room");
                drop(request.nack_after(FULL_AGAIN_AFTER));
            }
            // The request is not at fault, so leave it for another server.
            Err(error) if error.cause().bars_connection() && error.reason() != Reason::AccessDenied => {
                tracing::warn!(%offset, attempt, reply_to, %error, "this server is refused");
                drop(request.nack_after(FULL_AGAIN_AFTER));
            }
            // Another attempt would fail in the same way, and other requests are waiting.
            Err(error) => {
                tracing::warn!(%offset, attempt, reply_to, %error, "an answer cannot be stored");
                drop(request.reject());
            }
        }
    }

    async fn reply(&self, reply_to: &str, answer: Message) -> Result<(), Error> {
        if reply_to.is_empty() {
            return Ok(());
        }
        match self.send(reply_to, vec![answer]).await {
            Ok(_) => Ok(()),
            Err(error) if error.reason() == Reason::QueueNotFound => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error.reason(), Reason::QueueFull | Reason::QuotaExceeded)
}
