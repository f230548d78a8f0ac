//! Publishes a stream of messages: many in flight, confirmed in order, without loss or duplicate across failures.

mod batcher;
mod confirm;
mod error;
mod pacer;
mod partition_stream;
mod partitioner;
mod rate_quota;
mod session;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use skein_proto::{broker::Reason, ids::ShardId, limits};
use tokio::time;

use self::{
    batcher::{Limits, Refusal},
    partition_stream::PartitionStream,
    partitioner::Partitioner,
    session::Destination,
};
pub use self::{confirm::Confirm, error::TrySendError};
use crate::{
    client::Client,
    error::{ConfirmError, Error, SendError},
    message::{EncodableMessage, Message, Provenance},
};

/// The default limit of unconfirmed bytes. Enough for 1 GB/s of messages at 8 ms of confirm latency.
const WINDOW_BYTES: usize = 8 << 20;

/// The default limit of unconfirmed messages. Enough for a million messages a second during a failover of 60 ms.
const WINDOW_MESSAGES: usize = 65_536;

/// The default limit of bytes in a batch. Larger batches cost latency and save nothing.
const BATCH_BYTES: usize = 256 << 10;

/// The default limit of messages in a batch.
const BATCH_MESSAGES: usize = 4_096;

/// How long messages wait by default while the cluster accepts none. Long enough to restart a cluster.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the node has to end the stream once everything is confirmed. No message depends on the stream by then.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings of a [`Producer`] that is not built yet.
#[derive(Debug, Clone)]
pub struct ProducerBuilder {
    client: Client,
    destination: Destination,
    /// Whether a name that a queue and a topic share means the queue or the topic; `None` for the older of the two.
    kind: Option<Kind>,
    limits: Limits,
    delivery_timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Queue,
    Topic,
}

impl Client {
    /// Prepares to publish to `queue`.
    #[must_use]
    pub fn producer(&self, queue: impl Into<String>) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), queue.into())
    }
}

impl ProducerBuilder {
    fn new(client: Client, queue: String) -> Self {
        let limits = Limits {
            window_bytes: WINDOW_BYTES,
            window_messages: WINDOW_MESSAGES,
            batch_bytes: BATCH_BYTES,
            batch_messages: BATCH_MESSAGES,
            message_bytes: limits::MESSAGE_BYTES_MAX_CEILING,
            priority_max: limits::PRIORITY_MAX,
            until_failure: false,
            is_timeout_strict: false,
        };
        let destination = Destination { name: queue, ..Destination::default() };
        Self { client, destination, kind: None, limits, delivery_timeout: DELIVERY_TIMEOUT }
    }

    /// Sets how many unconfirmed bytes there may be before [`Producer::send`] waits. Default: 8 MiB. An empty window
    /// always accepts one message.
    #[must_use]
    pub fn window_bytes(mut self, bytes: usize) -> Self {
        self.limits.window_bytes = bytes;
        self
    }

    /// Sets how many unconfirmed messages there may be before [`Producer::send`] waits. Default: 65,536; at least 1.
    #[must_use]
    pub fn window_messages(mut self, messages: usize) -> Self {
        self.limits.window_messages = messages.max(1);
        self
    }

    /// Sets the size of the largest batch in bytes. Default: 256 KiB; at most 4 MiB. A larger message is sent in a
    /// batch of its own.
    #[must_use]
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.limits.batch_bytes = bytes.clamp(1, limits::BATCH_BYTES_MAX);
        self
    }

    /// Sets the size of the largest batch in messages. Default: 4,096; at most 16,384.
    #[must_use]
    pub fn batch_messages(mut self, messages: usize) -> Self {
        self.limits.batch_messages = messages.clamp(1, limits::BATCH_MESSAGES_MAX);
        self
    }

    /// Sets how long a message may wait for its confirm, whatever the cause of the delay. Checked in steps of a
    /// twentieth of that time, at most 250 ms. See [`Producer`] for what happens then. Default: a [stall
    /// timeout](Self::stall_timeout) of 60 s.
    #[must_use]
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        (self.delivery_timeout, self.limits.is_timeout_strict) = (timeout, true);
        self
    }

    /// Like [`Self::delivery_timeout`], which it replaces, but backpressure does not count: the timeout restarts with
    /// each confirm, and does not expire while a rate quota throttles the stream. Default: 60 s.
    #[must_use]
    pub fn stall_timeout(mut self, timeout: Duration) -> Self {
        (self.delivery_timeout, self.limits.is_timeout_strict) = (timeout, false);
        self
    }

    /// Makes the producer close itself when a message fails, and fail all later messages. Unless an outcome is unknown,
    /// the messages before the first failure are stored and none after it, so the application knows where to resume.
    /// Has no effect on partitioned queues, which have no common order.
    #[must_use]
    pub fn until_failure(mut self) -> Self {
        self.limits.until_failure = true;
        self
    }

    /// Makes a topic refuse a whole batch with [`Reason::NotRouted`] if no queue gets one of
    /// its messages; with [`Self::until_failure`], the messages before that one are stored. Without this setting, such
    /// a message is dropped and confirmed.
    #[must_use]
    pub fn mandatory(mut self) -> Self {
        self.destination.mandatory = true;
        self
    }

    /// Publishes to the topic of this name. Without this or [`Self::to_queue`], a name that a queue and a topic share
    /// means the older of the two.
    #[must_use]
    pub fn to_topic(self) -> Self {
        Self { kind: Some(Kind::Topic), ..self }
    }

    /// Publishes to the queue of this name, even if an older topic has it too.
    #[must_use]
    pub fn to_queue(self) -> Self {
        Self { kind: Some(Kind::Queue), ..self }
    }

    /// Looks the queue or topic up and starts the producer.
    ///
    /// # Errors
    /// When neither a queue nor a topic of that name exists, or the cluster does not answer.
    pub async fn build(self) -> Result<Producer, Error> {
        let Self { client, mut destination, kind, mut limits, delivery_timeout } = self;
        let limits_wait = client.request_timeout();
        // The queue may have been recreated, with or without partitions.
        client.router().forget_shard(&destination.name);
        let queue = match kind {
            Some(Kind::Topic) => None,
            _ => match client.get_queue(&destination.name).await {
                Err(error) if kind.is_none() && error.reason() == Reason::QueueNotFound => None,
                queue => Some(queue?),
            },
        };
        if queue.as_ref().is_some_and(|queue| queue.priority_max.is_some()) {
            limits.priority_max = u8::MAX;
        }
        if let Some(whole) = queue.as_ref().filter(|queue| queue.is_partitioned()) {
            let partitions = (whole.settings.partitions.unwrap_or(1), whole.partitioner);
            // The streams stay open until all are done: messages that one partition refuses may go to another.
            let settings = (Limits { until_failure: false, ..limits }, delivery_timeout);
            let partitioner = Partitioner::start(client, destination.name, partitions, settings).await?;
            return Ok(Producer { target: Target::Partitions(partitioner), limits_wait });
        }
        // Below feature level 4, a queue and a topic cannot share a name.
        let shard = match (queue, kind) {
            (Some(queue), Some(Kind::Queue)) if client.has_amqp_level() => {
                destination.queue_id = queue.id.get();
                queue.shard
            }
            (Some(queue), _) => queue.shard,
            (None, Some(_)) => {
                destination.to_topic = client.has_amqp_level();
                ShardId::new(client.look_up_topic(&destination.name).await?.shard_id)
            }
            (None, None) => client.shard_to_publish_to(&destination.name).await?,
        };
        let settings = (limits, delivery_timeout);
        let stream = PartitionStream::start(client, destination, shard, settings, None, Arc::default());
        Ok(Producer { target: Target::One(stream), limits_wait })
    }
}

/// Publishes messages to one queue, or to a topic. A message to a topic is confirmed once every queue that gets it has
/// stored it; the offsets of such confirms are meaningless.
///
/// In a partitioned queue, messages with the same key go to the same partition, and keep their order even when
/// partitions are added. Messages without a key are spread by their id or, if they have none, go to any partition. Each
/// partition has its own window and offsets.
///
/// Messages are gathered into batches automatically: an idle producer sends the first message at once, and while
/// batches are in flight the following messages form larger ones. Messages sent from one task keep their order.
///
/// A batch is kept until it is confirmed. When the connection or the node is lost, the producer reconnects and sends
/// everything unconfirmed again; the cluster stores each message once.
///
/// A message that is not confirmed within the delivery timeout fails: with [`ConfirmError::NotAccepted`] if it never
/// left this machine, for example because its shard has no leader. Otherwise it fails with
/// [`ConfirmError::OutcomeUnknown`], together with everything else that was sent and not yet confirmed. Messages after
/// that are deduplicated on their own, and may overtake those that were given up.
///
/// When the queue is deleted or full ([`Reason::QueueFull`]), all pending messages fail at once, so that none overtakes
/// a refused message and the publisher learns of the failure promptly. A batch that does not fit is split first, so
/// that the queue accepts as many messages as fit.
///
/// The same applies to a quota of stored bytes. A rate quota only slows the producer down: [`Producer::send`] waits.
///
/// When the cluster refuses the credentials, the permission or the namespace, the producer ends. Messages in flight
/// fail with [`ConfirmError::OutcomeUnknown`], and later ones with [`SendError::Denied`].
///
/// After a producer is dropped, the messages that it has accepted are published in the background, as long as the
/// runtime lives and the delivery timeout allows; [`Producer::close`] waits for that.
///
/// ```no_run
/// # async fn run(client: skein_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use skein_client::Message;
///
/// let producer = client.producer("orders").build().await?;
/// let first = producer.send(Message::new("one")).await?;
/// let second = producer.send(Message::new("two")).await?;
/// assert!(first.await? < second.await?);
/// producer.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Producer {
    target: Target,
    /// How long a large message waits for a node to report its size limit.
    limits_wait: Duration,
}

#[derive(Debug)]
enum Target {
    /// To a queue, or to a topic.
    One(PartitionStream),
    /// To the partitions of a queue.
    Partitions(Arc<Partitioner>),
}

impl Producer {
    /// Queues a message for sending, waiting for space in the window, and returns a future of its offset. The message
    /// is sent whether or not that future is awaited.
    ///
    /// # Errors
    /// When the message is too large for the cluster, or the producer is closed or was denied.
    pub async fn send(&self, message: impl Into<Message>) -> Result<Confirm, SendError> {
        self.send_encodable(EncodableMessage::new(message.into())).await
    }

    /// Like [`Self::send`], for a message that was received. If an AMQP client has published it, AMQP consumers get its
    /// original properties, unless you have changed its headers, ids, reply queue, content type, TTL or priority.
    /// A Kafka record keeps its timestamp and the order of its headers, unless you have changed its key or headers. A
    /// tombstone stays one, unless you have given it a body.
    ///
    /// # Errors
    /// Like [`Self::send`].
    pub async fn republish(&self, message: Message, provenance: &Provenance) -> Result<Confirm, SendError> {
        self.send_encodable(EncodableMessage::with_provenance(message, &provenance.republished())).await
    }

    /// Like [`Self::send`], for a tombstone: a message without a body, which deletes its key from a queue with
    /// [compaction](crate::Compaction). Kafka consumers see a null value.
    ///
    /// # Errors
    /// Like [`Self::send`].
    pub async fn send_tombstone(&self, key: impl Into<Bytes>) -> Result<Confirm, SendError> {
        let message = Message::default().key(key);
        self.send_encodable(EncodableMessage::with_provenance(message, &Provenance::tombstone())).await
    }

    async fn send_encodable(&self, message: EncodableMessage) -> Result<Confirm, SendError> {
        if message.message_bytes() > limits::MESSAGE_BYTES_MAX_CEILING {
            // Only some nodes accept a message of this size. If no node reports its limit in time, the message is
            // refused.
            let _ = Box::pin(time::timeout(self.limits_wait, self.wait_for_limits())).await;
        }
        loop {
            match self.offer(&message) {
                Ok(confirm) => return Ok(confirm),
                Err(Refusal::For(error)) => return Err(error),
                Err(Refusal::Full) => self.wait_for_capacity(&message).await,
            }
        }
    }

    /// Queues a message for sending if the window has space. Until a node has reported its size limit, 2 MiB is
    /// assumed.
    ///
    /// # Errors
    /// When the window is full, the message is too large for the cluster, or the producer is closed or was denied.
    pub fn try_send(&self, message: impl Into<Message>) -> Result<Confirm, TrySendError> {
        let message = EncodableMessage::new(message.into());
        self.offer(&message).map_err(|refused| match refused {
            Refusal::Full => TrySendError::Full(Box::new(message.into_message())),
            Refusal::For(error) => TrySendError::Refused(error),
        })
    }

    /// Waits until all messages accepted so far are confirmed or have failed.
    ///
    /// # Errors
    /// The first failure since the last flush.
    pub async fn flush(&self) -> Result<(), ConfirmError> {
        match &self.target {
            Target::One(stream) => stream.flush().await,
            Target::Partitions(partitioner) => partitioner.flush().await,
        }
    }

    /// Returns how many confirmed messages were dropped because the topic routed them to no queue; 0 for a queue.
    /// Messages whose confirm was lost with a connection are not counted.
    #[must_use]
    pub fn unrouted_count(&self) -> u64 {
        match &self.target {
            Target::One(stream) => stream.unrouted_count(),
            Target::Partitions(_) => 0,
        }
    }

    /// Returns how many confirmed messages were not stored, because their ids were in the queue's dedup window; 0 for a
    /// topic. Messages whose confirm was lost with a connection are not counted, and older nodes report none.
    #[must_use]
    pub fn discarded_count(&self) -> u64 {
        match &self.target {
            Target::One(stream) => stream.batcher().discarded_count(),
            Target::Partitions(partitioner) => partitioner.discarded_count(),
        }
    }

    /// Whether the messages go to a topic. Known once one is confirmed.
    #[must_use]
    pub fn is_topic(&self) -> bool {
        matches!(&self.target, Target::One(stream) if stream.batcher().is_topic())
    }

    /// Flushes, and ends the stream.
    ///
    /// # Errors
    /// The first failure since the last flush.
    pub async fn close(self) -> Result<(), ConfirmError> {
        self.begin_close();
        let flushed = self.flush().await;
        match &self.target {
            Target::One(stream) => stream.ended().await,
            Target::Partitions(partitioner) => partitioner.ended().await,
        }
        flushed
    }

    fn offer(&self, message: &EncodableMessage) -> Result<Confirm, Refusal> {
        match &self.target {
            Target::One(stream) => stream.offer(message),
            Target::Partitions(partitioner) => partitioner.offer(message),
        }
    }

    async fn wait_for_capacity(&self, message: &EncodableMessage) {
        match &self.target {
            Target::One(stream) => stream.wait_for_capacity(message).await,
            Target::Partitions(partitioner) => partitioner.wait_for_capacity(message).await,
        }
    }

    async fn wait_for_limits(&self) {
        match &self.target {
            Target::One(stream) => stream.wait_for_limits().await,
            Target::Partitions(partitioner) => partitioner.wait_for_limits().await,
        }
    }

    fn begin_close(&self) {
        match &self.target {
            Target::One(stream) => stream.begin_close(),
            Target::Partitions(partitioner) => partitioner.begin_close(),
        }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        // A single stream publishes the rest and ends by itself.
        if let Target::Partitions(partitioner) = &self.target {
            partitioner.finish_later();
        }
    }
}
