//! What the background tasks of a shard need from the rest of the cluster.

use bytes::Bytes;
use futures::future::BoxFuture;
use skein_proto::ids::{ProducerId, QueueId, Sequence};

/// The node's own client: reaches queues wherever their leaders are. The layer above implements it.
pub trait InternalClient: Send + Sync + 'static {
    /// Publishes messages to a queue, each once, however often this is called for it.
    fn publish(
        &self,
        queue: String,
        letters: DeadLetterBatch,
    ) -> BoxFuture<'static, Result<(), InternalClientError>>;

    /// Compiles a group's stored filter.
    fn filter(&self, kept: &[u8]) -> FilterPredicate;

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
