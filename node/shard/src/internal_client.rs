//! The interface through which a shard's background tasks call the rest of the cluster.

use bytes::Bytes;
use futures::future::BoxFuture;
use skein_proto::{
    ids::{ProducerId, QueueId, Sequence},
    schema::broker::Message,
};

/// The node's own client: reaches queues wherever their leaders are. The layer above implements it.
pub trait InternalClient: Send + Sync + 'static {
    /// Publishes messages to a queue, each once, however often this is called for it.
    fn publish(
        &self,
        queue: String,
        letters: DeadLetterBatch,
    ) -> BoxFuture<'static, Result<(), InternalClientError>>;

    /// Publishes messages to the queues that a dead-letter route leads to: to each once, however often this is called
    /// for it. Returns the outcome for each message.
    #[doc(hidden)]
    fn route_batch(
        &self,
        letters: RoutedBatch,
    ) -> BoxFuture<'static, Result<Vec<RouteOutcome>, InternalClientError>> {
        self.route(letters.convert())
    }

    /// The released form of `route_batch`, whose messages lack the fields that were added since.
    fn route(
        &self,
        _letters: RoutedLetters,
    ) -> BoxFuture<'static, Result<Vec<RouteOutcome>, InternalClientError>> {
        Box::pin(async {
            Err(InternalClientError("this client cannot follow dead-letter routes".to_owned()))
        })
    }

    /// Compiles a group's stored filter.
    fn filter(&self, encoded: &[u8]) -> FilterPredicate;

    /// Whether a queue must stay because others name it, as far as this node knows.
    fn is_needed(&self, queue: &str) -> bool;

    /// Deletes a queue, if the queue of that name still has this id.
    fn delete(&self, name: String, queue: QueueId) -> BoxFuture<'static, Result<(), InternalClientError>>;
}

/// Tells whether a filter matches an encoded message.
pub type FilterPredicate = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// Why a request failed. The caller retries it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InternalClientError(pub String);

/// Dead letters that go to a queue together.
#[derive(Debug, Clone)]
pub struct DeadLetterBatch {
    /// The producer that publishes them, the same under every leader.
    pub producer: ProducerId,
    /// The part of the producer's messages that they belong to.
    pub part: Sequence,
    /// Each message as a batch, with its place in that part. Places rise.
    pub messages: Vec<(u32, Bytes)>,
}

/// Dead letters that take a route together.
#[doc(hidden)]
pub type RoutedBatch = RoutedLetters<Message>;

/// Dead letters that take a route together, by default as the released type of message.
#[derive(Debug, Clone)]
pub struct RoutedLetters<M = skein_proto::broker::Message> {
    /// The namespace of their queue.
    pub namespace: String,
    /// The local name of the topic; empty for the queues that their keys name.
    pub topic: String,
    /// The producer that publishes them, the same under every leader.
    pub producer: ProducerId,
    /// The part of the producer's messages that they belong to.
    pub part: Sequence,
    /// Each message, with its place in that part. Places rise.
    pub messages: Vec<(u32, M)>,
}

impl<M> RoutedLetters<M> {
    /// Converts between the released and the live type of message.
    #[doc(hidden)]
    pub fn convert<N: From<M>>(self) -> RoutedLetters<N> {
        let Self { namespace, topic, producer, part, messages } = self;
        let messages = messages.into_iter().map(|(place, message)| (place, message.into())).collect();
        RoutedLetters { namespace, topic, producer, part, messages }
    }
}

/// The outcome of routing a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteOutcome {
    /// All queues that want it have stored it.
    Stored,
    /// Some have, and the others are full.
    PartlyStored,
    /// All are full.
    Refused,
    /// No queue wants it.
    Unroutable,
    /// The topic does not exist.
    NoTopic,
    /// It has died in all queues that want it, and no consumer has rejected it since.
    Cycle,
}
