//! Sends requests over queues: a request goes to one queue, and its answer comes through a private one.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::oneshot, time};

use crate::{
    client::Client,
    consumer::Consumer,
    error::{ConsumeError, RequestError},
    message::Message,
    settings::QueueSettings,
};

/// The most requests of one requester that may wait for their answers.
const REQUESTS_WAITING_MAX: usize = 10_000;

/// A reply queue is deleted after it has not been read for this long.
const REPLY_QUEUE_EXPIRES: Duration = Duration::from_secs(60);

/// The group in which a requester reads its reply queue.
const REPLY_GROUP: &str = "requester";

/// Marks an answer as an error. Its value is the error's kind, and the body is its text.
const ERROR_HEADER: &str = "skein-error";

/// Sends requests and gets their answers. Owns a private reply queue, which is deleted at once by [`Requester::close`],
/// and otherwise a minute after it was last read.
///
/// A requester survives the loss of nodes, as producers and consumers do. Answers that arrive after it has ended are
/// discarded.
///
/// ```no_run
/// # async fn run(client: skein_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use skein_client::Message;
///
/// let requester = client.requester().await?;
/// let answer = requester.request("tax", Message::new("two geese"), Duration::from_secs(5)).await?;
/// println!("{:?}", answer.body);
/// requester.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Requester {
    client: Client,
    reply_queue: String,
    waiting: Arc<PendingRequests>,
    /// Dropping it ends the task that reads the reply queue.
    _lives: oneshot::Sender<()>,
}

/// An error as the answer to a request. A handler of [`Client::serve`] fails with it, and the requester finds it with
/// [`ErrorReply::check`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text} ({kind})")]
#[non_exhaustive]
pub struct ErrorReply {
    /// A name of the application's choice for programs, such as `unknown-product`.
    pub kind: String,
    /// The error message, for people.
    pub text: String,
}

/// The requests that wait for an answer, by correlation id; or why answers cannot be read any more.
#[derive(Debug)]
struct PendingRequests(Mutex<Result<Answers, RequestError>>);

type Answers = HashMap<String, oneshot::Sender<Message>>;

/// Stops waiting for an answer when it is dropped, whatever the reason.
struct PendingGuard {
    waiting: Arc<PendingRequests>,
    correlation_id: String,
}

impl Client {
    /// Creates a requester with a private reply queue. The user needs the configure and consume permissions on
    /// `reply.*`, and the publish permission on the queues that it sends requests to.
    ///
    /// # Errors
    /// When the reply queue may not be created, or the cluster does not answer.
    pub async fn requester(&self) -> Result<Requester, RequestError> {
        let reply_queue = format!("reply.{:032x}", rand::random::<u128>());
        let settings = QueueSettings { expires: Some(REPLY_QUEUE_EXPIRES), ..QueueSettings::default() };
        self.create_queue(&reply_queue, settings).await?;
        let replies = self.consumer(&reply_queue, REPLY_GROUP).build().await?;
        let waiting = Arc::new(PendingRequests(Mutex::new(Ok(HashMap::new()))));
        let (lives, ended) = oneshot::channel();
        tokio::spawn(dispatch_replies(replies, Arc::clone(&waiting), ended));
        Ok(Requester { client: self.clone(), reply_queue, waiting, _lives: lives })
    }
}

impl Requester {
    /// Sends a request to a queue, and waits up to `timeout` for the answer. Sets the message's `reply_to` and, if it
    /// has none, its `correlation_id`, which the answer has as well. A request that no server has taken within
    /// `timeout` is not delivered any more, unless it has a time to live of its own.
    ///
    /// An error reply is returned like any answer. [`ErrorReply::check`] distinguishes the two.
    ///
    /// # Errors
    /// When the request was not stored, or no answer came in time: it may have been handled anyway.
    pub async fn request(
        &self,
        queue: &str,
        mut message: Message,
        timeout: Duration,
    ) -> Result<Message, RequestError> {
        if message.correlation_id.is_empty() {
            message.correlation_id = format!("{:032x}", rand::random::<u128>());
        }
        message.reply_to.clone_from(&self.reply_queue);
        message.ttl = message.ttl.or(Some(timeout));
        let (answer, answered) = oneshot::channel();
        let _waits = self.waiting.add(&message.correlation_id, answer)?;
        let ask = async {
            self.client.send(queue, vec![message]).await?;
            // The sender is dropped only with this call, or when answers are not read any more.
            answered
                .await
                .map_err(|_| self.waiting.lock().as_ref().err().cloned().unwrap_or(RequestError::NotRead))
        };
        time::timeout(timeout, ask).await.unwrap_or(Err(RequestError::TimedOut { timeout }))
    }

    /// The queue that answers come through.
    #[must_use]
    pub fn reply_queue(&self) -> &str {
        &self.reply_queue
    }

    /// Deletes the reply queue. Answers that come later are discarded.
    pub async fn close(self) {
        // If this fails, the queue expires a little later.
        let _ = self.client.delete_queue(&self.reply_queue).await;
    }
}

impl ErrorReply {
    /// Creates an error for a handler to answer with.
    #[must_use]
    pub fn new(kind: impl Into<String>, text: impl Into<String>) -> Self {
        Self { kind: kind.into(), text: text.into() }
    }

    /// Returns an ordinary answer as it is.
    ///
    /// # Errors
    /// When the answer is an error reply: it has the header `skein-error`.
    pub fn check(answer: Message) -> Result<Message, Self> {
        match answer.headers.get(ERROR_HEADER) {
            Some(kind) => {
                Err(Self::new(String::from_utf8_lossy(kind), String::from_utf8_lossy(&answer.body)))
            }
            None => Ok(answer),
        }
    }

    pub(crate) fn into_message(self) -> Message {
        Message::new(self.text).header(ERROR_HEADER, self.kind)
    }
}

impl PendingRequests {
    fn add(
        self: &Arc<Self>,
        correlation_id: &str,
        answer: oneshot::Sender<Message>,
    ) -> Result<PendingGuard, RequestError> {
        let mut lock = self.lock();
        let waiting = lock.as_mut().map_err(|error| error.clone())?;
        if waiting.len() >= REQUESTS_WAITING_MAX {
            return Err(RequestError::TooMany { max: REQUESTS_WAITING_MAX });
        }
        if waiting.contains_key(correlation_id) {
            return Err(RequestError::SameCorrelationId { correlation_id: correlation_id.to_owned() });
        }
        waiting.insert(correlation_id.to_owned(), answer);
        Ok(PendingGuard { waiting: Arc::clone(self), correlation_id: correlation_id.to_owned() })
    }

    /// Passes an answer to the request that waits for it. If there is none, the answer came too late, or twice.
    fn answer(&self, message: Message) {
        let waits = self.lock().as_mut().ok().and_then(|waiting| waiting.remove(&message.correlation_id));
        if let Some(waits) = waits {
            let _ = waits.send(message);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Result<Answers, RequestError>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        if let Ok(waiting) = self.waiting.lock().as_mut() {
            waiting.remove(&self.correlation_id);
        }
    }
}

/// Passes answers to the waiting requests, until the requester has ended or the queue cannot be read any more.
async fn dispatch_replies(
    mut replies: Consumer,
    waiting: Arc<PendingRequests>,
    mut ended: oneshot::Receiver<()>,
) {
    let why = loop {
        let next = tokio::select! {
            next = replies.next() => next,
            _ = &mut ended => None,
        };
        let delivery = match next {
            Some(Ok(delivery)) => delivery,
            Some(Err(ConsumeError::NotAccepted(cause))) if cause.bars_connection() => {
                break RequestError::Refused(cause);
            }
            _ => break RequestError::NotRead,
        };
        // The answer is passed on below, or no request waits for it: either way it need not be redelivered.
        drop(delivery.ack());
        waiting.answer(delivery.message);
    };
    *waiting.lock() = Err(why);
}
