//! Consumes a queue as a member of a group: messages are delivered within a credit, and acked in ranges.

mod acks;
mod delivery;
mod handover;
mod inbox;
mod offset_set;
mod partition_stream;
mod ranges;
mod session;

use std::{
    path::{Path, PathBuf},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, StreamExt as _, TryStreamExt as _, future, stream};
use skein_proto::{ids::ShardId, limits, partitions};

pub(crate) use self::delivery::{PendingAcks, SETTLE_DURATION_MAX};
use self::partition_stream::PartitionStream;
pub use self::{
    acks::Settled,
    delivery::{BatchMessages, Delivery, DeliveryBatch},
};
use crate::{
    client::Client,
    error::{ConsumeError, Error},
    position::Position,
    routing::LOOKUPS_MAX,
};

/// The default limit of unsettled messages. Enough for 100k messages a second at 10 ms from delivery to ack.
const CREDIT_MESSAGES: u32 = 1_000;

/// The default limit of unsettled bytes. Enough to keep one batch in flight even if all batches have the maximum size.
const CREDIT_BYTES: u64 = 8 << 20;

/// How long a consumer that ends waits for the answers to its acks. Messages that are not acked by then are delivered
/// again.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of a [`Consumer`] that is not built yet.
#[derive(Debug, Clone)]
pub struct ConsumerBuilder {
    client: Client,
    queue: String,
    group: String,
    credit_messages: u32,
    credit_bytes: u64,
    priority: i32,
    auto_extend: bool,
    exclusive: bool,
    name: String,
}

impl Client {
    /// Prepares to consume `queue` as a member of `group`, which is created when its first consumer subscribes.
    #[must_use]
    pub fn consumer(&self, queue: impl Into<String>, group: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::new(self.clone(), queue.into(), group.into())
    }
}

impl ConsumerBuilder {
    fn new(client: Client, queue: String, group: String) -> Self {
        Self {
            client,
            queue,
            group,
            credit_messages: CREDIT_MESSAGES,
            credit_bytes: CREDIT_BYTES,
            priority: 0,
            auto_extend: false,
            exclusive: false,
            name: process_name(),
        }
    }

    /// Sets the consumer's name, as shown in the details of its group. Default: the program and its process id, such as
    /// `billing:4711`. The cluster adds the address.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets how many delivered messages may be unsettled at a time. Default: 1,000; at most 131,072.
    #[must_use]
    pub fn credit_messages(mut self, messages: u32) -> Self {
        self.credit_messages = messages.clamp(1, limits::CREDIT_MESSAGES_MAX);
        self
    }

    /// Sets how many delivered bytes may be unsettled at a time. Default: 8 MiB. One message is always delivered.
    #[must_use]
    pub fn credit_bytes(mut self, bytes: u64) -> Self {
        self.credit_bytes = bytes.max(1);
        self
    }

    /// Sets the priority. Consumers of a group with a higher priority are served first; the others get messages only
    /// while those can take no more. Default: 0.
    #[must_use]
    pub fn priority(mut self, priority: i32) -> Self {
        self.priority = priority;
        self
    }

    /// Keeps extending the leases of messages that were taken, until they are settled. For work that may take longer
    /// than the queue's lease. A message that is dropped without being settled then stays leased until the consumer
    /// ends.
    #[must_use]
    pub fn auto_extend(mut self) -> Self {
        self.auto_extend = true;
        self
    }

    /// Makes this the only consumer of its group. It fails with
    /// [`Reason::ConsumerExclusive`](crate::Reason::ConsumerExclusive) if there is another, and so do other consumers
    /// while it is subscribed. Needs feature level 4.
    #[must_use]
    pub fn exclusive(mut self) -> Self {
        self.exclusive = true;
        self
    }

    /// Looks the queue up and subscribes in the background. A group that does not exist is created, and starts at the
    /// oldest message.
    ///
    /// # Errors
    /// When the queue does not exist, or the cluster does not answer.
    pub async fn build(self) -> Result<Consumer, Error> {
        if self.exclusive {
            self.client.require_amqp_level("exclusive consumers").await?;
        }
        // The queue may have been recreated, with or without partitions.
        self.client.router().forget_shard(&self.queue);
        let Some(partitions) = self.client.partitions_of(&self.queue).await? else {
            let shard = self.client.shard_of(&self.queue).await?;
            return Ok(Consumer {
                streams: vec![PartitionStream::start(self, None, shard)],
                turn: 0,
                whole: None,
            });
        };
        // Create the group in all partitions before any message is delivered: a newer partition waits for the older
        // ones.
        self.client.create_group(&self.queue, &self.group, Position::First).await?;
        let whole = Self {
            credit_messages: (self.credit_messages / partitions).max(1),
            credit_bytes: (self.credit_bytes / u64::from(partitions)).max(1),
            ..self
        };
        let starting = stream::iter(0..partitions).map(|partition| whole.stream(partition));
        let streams = starting.buffered(LOOKUPS_MAX).try_collect().await?;
        Ok(Consumer { streams, turn: 0, whole: Some(whole) })
    }

    /// Starts the stream of one partition.
    async fn stream(&self, partition: u32) -> Result<PartitionStream, Error> {
        let queue = partitions::name(&self.queue, partition);
        let shard = self.client.shard_of(&queue).await?;
        Ok(PartitionStream::start(Self { queue, ..self.clone() }, Some(partition), shard))
    }
}

fn process_name() -> String {
    let program = std::env::args_os().next().map(PathBuf::from);
    let program = program.as_deref().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    format!("{program}:{}", std::process::id())
}

/// Takes messages of one queue for one consumer group.
///
/// A message is leased to this consumer. Unless it is acked before its lease expires, it is redelivered, perhaps to
/// another consumer. At least two thirds of the queue's lease are left when the message is taken; [`Delivery::extend`]
/// and [`ConsumerBuilder::auto_extend`] prolong it. Prefetched messages stay leased until they are taken, so a slow
/// consumer should have a small credit. Dropping a [`Delivery`] does nothing: its lease expires, or ends with the
/// consumer. If the process dies, an attempt is counted only for the messages that it had evidently begun; others may
/// be redelivered with the same [`Delivery::attempt`].
///
/// When the connection or the node is lost, the consumer subscribes again, resumes the leases of its unacked messages,
/// and sends its pending acks. Messages that were delivered to another consumer meanwhile cannot be resumed: if they
/// were not taken yet, they are discarded; otherwise their acks fail with
/// [`SettleError::LeaseLost`](crate::SettleError::LeaseLost).
///
/// From a partitioned queue, a consumer takes messages of all partitions in turn, including partitions that are added
/// later. A new partition delivers to a group once the group has finished the messages that were in the older
/// partitions when it was added. The credit is divided among the partitions that exist when the consumer is built.
///
/// A consumer is a [`Stream`]. It ends after an error, and reports only errors that are not transient. Dropping it
/// sends the pending acks and returns all other messages to the queue; [`Consumer::close`] waits for that.
///
/// ```no_run
/// # async fn run(client: skein_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut consumer = client.consumer("orders", "mail").credit_messages(100).build().await?;
/// while let Some(delivery) = consumer.next().await {
///     let delivery = delivery?;
///     if delivery.message.body.is_empty() {
///         delivery.nack();
///     } else {
///         delivery.ack();
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    /// A single stream for a queue without partitions, otherwise one for each partition, in order.
    streams: Vec<PartitionStream>,
    /// The stream to poll first for the next message, so that partitions are served round-robin.
    turn: usize,
    /// The settings for streams to new partitions; `None` for a queue without partitions.
    whole: Option<ConsumerBuilder>,
}

impl Consumer {
    /// Returns the next message; `None` after an error.
    ///
    /// Cancel safe: no message is lost when the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Delivery, ConsumeError>> {
        std::future::poll_fn(|cx| self.poll_delivery(cx)).await
    }

    /// Returns the next messages that arrived together, with consecutive offsets; `None` after an error. If there are
    /// many small messages, this is cheaper than taking one at a time.
    ///
    /// Cancel safe: no message is lost when the future is dropped.
    pub async fn next_batch(&mut self) -> Option<Result<DeliveryBatch, ConsumeError>> {
        std::future::poll_fn(|cx| self.poll_batch(cx)).await
    }

    /// Returns how often a stream of this consumer has ended or could not be opened, for example because a leader
    /// changed. The consumer reconnects by itself, but messages that were in flight may be delivered again.
    #[must_use]
    pub fn interruptions(&self) -> u64 {
        self.streams.iter().map(PartitionStream::interruptions).sum()
    }

    /// Sends the pending acks, returns unsettled messages to the queue, and ends the stream. Waits up to 5 s for the
    /// answers to the acks. Messages that were not taken from the consumer do not count as delivered.
    pub async fn close(mut self) {
        self.begin_close();
        future::join_all(self.streams.iter_mut().map(PartitionStream::ended)).await;
    }

    /// Ends the deliveries, and keeps the leases. Needs feature level 4.
    pub(crate) fn cancel(&self) {
        self.streams.iter().for_each(PartitionStream::cancel);
    }

    fn poll_delivery(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Delivery, ConsumeError>>> {
        self.poll_streams(cx, PartitionStream::poll_delivery)
    }

    fn poll_batch(&mut self, cx: &Context<'_>) -> Poll<Option<Result<DeliveryBatch, ConsumeError>>> {
        self.poll_streams(cx, PartitionStream::poll_batch)
    }

    /// Polls the streams round-robin. An error on one stream ends all of them.
    fn poll_streams<T>(
        &mut self,
        cx: &Context<'_>,
        mut poll: impl FnMut(&mut PartitionStream, &Context<'_>) -> Poll<Option<Result<T, ConsumeError>>>,
    ) -> Poll<Option<Result<T, ConsumeError>>> {
        self.join_new_partitions();
        let count = self.streams.len();
        let mut are_all_over = true;
        for place in (self.turn..self.turn + count).map(|later| later % count) {
            match poll(&mut self.streams[place], cx) {
                Poll::Ready(Some(next)) => {
                    self.turn = place + 1;
                    if next.is_err() {
                        self.begin_close();
                    }
                    return Poll::Ready(Some(next));
                }
                Poll::Ready(None) => {}
                Poll::Pending => are_all_over = false,
            }
        }
        if are_all_over { Poll::Ready(None) } else { Poll::Pending }
    }

    /// Adds streams for partitions that were added meanwhile.
    fn join_new_partitions(&mut self) {
        let Some(whole) = &self.whole else { return };
        let count = self.streams.iter().map(PartitionStream::reported_partitions).max().unwrap_or_default();
        for partition in u32::try_from(self.streams.len()).unwrap_or(u32::MAX)..count {
            let queue = partitions::name(&whole.queue, partition);
            // The shard is not known yet: the stream looks it up.
            let builder = ConsumerBuilder { queue, ..whole.clone() };
            let stream = PartitionStream::start(builder, Some(partition), ShardId::CATALOG);
            self.streams.push(stream);
        }
    }

    fn begin_close(&self) {
        self.streams.iter().for_each(PartitionStream::begin_close);
    }
}

impl Stream for Consumer {
    type Item = Result<Delivery, ConsumeError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_delivery(cx)
    }
}
