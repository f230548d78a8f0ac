//! Publishes, receives and settles messages with single calls instead of streams.

use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use skein_proto::{
    broker::Reason,
    ids::{Offset, Sequence},
    limits,
    partitions::{self, KeyHash},
    schema::node::{self, broker_client::BrokerClient},
};
use tokio::time::{self, Instant};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error, MalformedMessage, reason_of},
    message::{EncodableMessage, Message, Provenance},
    retry::Backoff,
    routing::Channel,
    wire_time::{duration_ms, wall_time},
};

/// A message taken with [`Client::receive`], to be settled by its token.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Received {
    /// The message.
    pub message: Message,
    /// How it came to the queue.
    pub provenance: Provenance,
    /// Its position in the queue, or in its partition.
    pub offset: Offset,
    /// The partition that the message is in; `None` if the queue has no partitions.
    pub partition: Option<u32>,
    /// 1 on first delivery.
    pub attempt: u32,
    /// When it was published, by the clock of the leader at that time.
    pub published_at: SystemTime,
    /// The token to settle the message with.
    pub lease_token: LeaseToken,
}

/// Identifies one delivery of one message.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LeaseToken(String);

/// Acks, nacks and lease extensions for messages taken with [`Client::receive`].
#[derive(Debug, Clone, Default)]
pub struct Settlement {
    acks: Vec<String>,
    nacks: Vec<node::TokenNack>,
    extends: Vec<node::TokenExtend>,
}

/// One message that was not settled, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotSettled {
    /// The token of the message.
    pub lease_token: LeaseToken,
    /// The reason, for programs.
    pub reason: Reason,
    /// The explanation, for people.
    pub message: String,
}

/// How a batch is sent with a single call.
#[derive(Debug, Clone, Default)]
pub(crate) struct SendOptions {
    /// Whether to refuse the batch if no queue of the topic gets one of its messages.
    pub(crate) mandatory: bool,
    /// Whether the destination is the topic, even if an older queue has its name.
    pub(crate) to_topic: bool,
    /// The number of partitions that the destination was chosen from; 0 if it is not a partition.
    pub(crate) partitions: u32,
}

impl Client {
    /// Publishes messages as one batch, all or none, and returns the offset of the first; the others follow. Internal
    /// retries do not publish them twice. For more than a few messages a second use a [`Producer`](crate::Producer).
    /// A single message may be larger than a batch, up to 16 MiB, if the nodes are configured for that.
    ///
    /// # Errors
    /// When the queue does not exist, the batch is empty or too large (4 MiB, 16,384 messages), or the cluster does
    /// not answer; only in that last case may it have been published.
    pub async fn send(&self, queue: &str, messages: Vec<Message>) -> Result<Offset, Error> {
        let was_known = self.router().shard_of(queue).is_some();
        let sent = match self.send_to_queue(queue, messages.clone()).await {
            // The queue has been recreated since its shard was cached, with or without partitions.
            Err(Error::NotAccepted(cause))
                if was_known && matches!(cause.reason, Reason::Partitioned | Reason::QueueNotFound) =>
            {
                self.router().forget_shard(queue);
                self.send_to_queue(queue, messages).await
            }
            sent => sent,
        };
        Ok(Offset::new(sent?.first_offset))
    }

    async fn send_to_queue(&self, queue: &str, messages: Vec<Message>) -> Result<node::Confirm, Error> {
        match self.partitioning_of(queue).await? {
            Some(partitioning) => self.send_to_partition(queue, partitioning, messages).await,
            None => self.send_batch(queue, messages, SendOptions::default()).await,
        }
    }

    /// Publishes a batch to each of several queues, all or none, and returns the offset of the first message in each.
    /// The queues must be in the same shard: see [`Client::create_colocated_queue`]. Internal retries do not publish
    /// the batches twice. A [`Client::transaction`] publishes atomically to any queues and topics, at a higher cost.
    ///
    /// # Errors
    /// When there are no batches or more than 16; when a queue does not exist, is named twice, is in another shard than
    /// the first ([`Reason::NotColocated`]), has partitions or a deduplication window, or is full; when a batch is
    /// empty or too large; or when the cluster does not answer. Only in that last case may the batches have been
    /// published.
    pub async fn send_atomic<Q: Into<String>>(
        &self,
        batches: impl IntoIterator<Item = (Q, Vec<Message>)>,
    ) -> Result<Vec<Offset>, Error> {
        let batches = batches.into_iter().map(|(queue, messages)| {
            Ok(node::QueueBatch {
                queue: queue.into(),
                batch: encode_batch(messages, limits::BATCH_BYTES_MAX)?,
            })
        });
        let mut batches = batches.collect::<Result<Vec<_>, Error>>()?.into_iter();
        let Some(node::QueueBatch { queue, batch }) = batches.next() else {
            let sentence = "there is no batch to publish; give at least one";
            return Err(Error::NotAccepted(Cause::new(Code::InvalidArgument, Reason::BatchEmpty, sentence)));
        };
        let shard = self.shard_of(&queue).await?;
        let request = node::SendRequest {
            queue,
            producer_id: random_producer_id(),
            sequence: Sequence::FIRST.get(),
            batch,
            also: batches.collect(),
            ..node::SendRequest::default()
        };
        let answer = self
            .call(Repeat::Sequenced, Some(shard), |channel| {
                let request = request.clone();
                async move { broker(channel).send(request).await }
            })
            .await?;
        let confirms = answer.confirm.into_iter().chain(answer.also);
        Ok(confirms.map(|confirm| Offset::new(confirm.first_offset)).collect())
    }

    /// The former name of [`Client::send_atomic`].
    #[deprecated(since = "0.2.0", note = "use `send_atomic`")]
    pub async fn send_together<Q: Into<String>>(
        &self,
        batches: impl IntoIterator<Item = (Q, Vec<Message>)>,
    ) -> Result<Vec<Offset>, Error> {
        self.send_atomic(batches).await
    }

    /// Publishes messages that belong to the same partition. Fails if they no longer do, because partitions were added.
    async fn send_to_partition(
        &self,
        queue: &str,
        (mut partitions, hash): (u32, KeyHash),
        messages: Vec<Message>,
    ) -> Result<node::Confirm, Error> {
        let deadline = Instant::now() + self.request_timeout();
        let mut backoff = Backoff::default();
        loop {
            let partition = partition_of(&messages, hash, partitions)?;
            let options = SendOptions { partitions, ..SendOptions::default() };
            let sent = self.send_batch(&partitions::name(queue, partition), messages.clone(), options).await;
            match sent {
                Err(error) if error.reason() == Reason::PartitionsChanged => {
                    let known = partitions;
                    partitions = self.partitions_of(queue).await?.unwrap_or_default();
                    if partitions <= known {
                        // The node that was asked does not yet know of the new partitions.
                        if Instant::now() >= deadline {
                            return Err(error);
                        }
                        partitions = known;
                        time::sleep(backoff.next_delay(rand::random())).await;
                    }
                }
                sent => return sent,
            }
        }
    }

    /// Publishes the first batch of a producer to a queue or a topic.
    pub(crate) async fn send_batch(
        &self,
        destination: &str,
        messages: Vec<impl Into<EncodableMessage>>,
        options: SendOptions,
    ) -> Result<node::Confirm, Error> {
        // A large message is sent in a batch of its own. Whether it is accepted depends on the node's settings.
        let is_alone = messages.len() == 1 && self.has_amqp_level();
        let bytes_max = if is_alone { limits::LARGE_MESSAGE_BYTES_MAX } else { limits::BATCH_BYTES_MAX };
        let batch = encode_batch(messages, bytes_max)?;
        let request = node::SendRequest {
            queue: destination.to_owned(),
            producer_id: random_producer_id(),
            sequence: Sequence::FIRST.get(),
            batch,
            mandatory: options.mandatory,
            to_topic: options.to_topic,
            partitions: options.partitions,
            ..node::SendRequest::default()
        };
        let shard = self.shard_to_publish_to(destination).await?;
        let answer = self
            .call(Repeat::Sequenced, Some(shard), |channel| {
                let request = request.clone();
                async move { broker(channel).send(request).await }
            })
            .await;
        match answer {
            // One queue of the topic is full, but others may have stored the batch.
            Err(Error::NotAccepted(cause))
                if matches!(cause.reason, Reason::QueueFull | Reason::QuotaExceeded)
                    && !cause.was_never_sent()
                    && self.may_be_topic(destination).await =>
            {
                Err(Error::OutcomeUnknown(cause))
            }
            answer => Ok(answer?.confirm.unwrap_or_default()),
        }
    }

    /// Takes up to `messages_max` messages for `group`, and waits up to `wait` for the first one. Each is leased until
    /// it is settled with [`Client::settle`] or its lease runs out. Returns an empty list if no message arrives in
    /// time. If the node stops responding, the call is repeated on another one; after any other loss of an answer it
    /// fails. The messages in a lost answer are redelivered when their leases expire.
    ///
    /// # Errors
    /// When the queue does not exist, or the cluster does not answer.
    pub async fn receive(
        &self,
        queue: &str,
        group: &str,
        messages_max: u32,
        wait: Duration,
    ) -> Result<Vec<Received>, Error> {
        let shard = self.shard_of(queue).await?;
        let deadline = Instant::now() + wait;
        // A longer wait is split into several calls, so that a slow answer is not mistaken for a dead node.
        let usual_wait = self.attempt_timeout() / 2;
        let long_poll = self.long_polls().begin();
        loop {
            let wait_max = long_poll.call_wait(usual_wait);
            let rest = deadline.saturating_duration_since(Instant::now());
            let request = node::ReceiveRequest {
                queue: queue.to_owned(),
                group: group.to_owned(),
                messages_max,
                bytes_max: limits::BATCH_BYTES_MAX as u64,
                wait_ms: duration_ms(rest.min(wait_max)),
            };
            let extra = rest.min(wait_max).saturating_sub(usual_wait);
            let answer = self
                .call_with_extra_time(extra, Repeat::IfNotDoneOrBroken, Some(shard), |channel| {
                    // A repeated call waits only for the time that is left.
                    let rest_ms = duration_ms(deadline.saturating_duration_since(Instant::now()));
                    let request = node::ReceiveRequest {
                        wait_ms: request.wait_ms.min(rest_ms.saturating_add(1)),
                        ..request.clone()
                    };
                    async move { broker(channel).receive(request).await }
                })
                .await?;
            if !answer.messages.is_empty() || rest <= wait_max {
                return answer.messages.into_iter().map(received).collect();
            }
        }
    }

    /// Settles messages taken with [`Client::receive`], and returns those that were not settled.
    ///
    /// # Errors
    /// When the queue or group does not exist, or the cluster does not answer; in that last case some may have been
    /// settled.
    pub async fn settle(
        &self,
        queue: &str,
        group: &str,
        settlement: Settlement,
    ) -> Result<Vec<NotSettled>, Error> {
        let shard = self.shard_of(queue).await?;
        let request = settlement.into_wire(queue, group);
        let answer = self
            .call(Repeat::IfNotDone, Some(shard), |channel| {
                let request = request.clone();
                async move { broker(channel).settle(request).await }
            })
            .await?;
        let not_settled = |failure: node::TokenFailure| NotSettled {
            reason: reason_of(failure.reason),
            lease_token: LeaseToken(failure.lease_token),
            message: failure.message,
        };
        Ok(answer.failures.into_iter().map(not_settled).collect())
    }
}

impl Settlement {
    /// Creates an empty settlement.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Acks the message as processed.
    #[must_use]
    pub fn ack(mut self, lease_token: LeaseToken) -> Self {
        self.acks.push(lease_token.0);
        self
    }

    /// Returns the message to the queue, to be redelivered after the queue's redelivery delay. Without such a delay,
    /// nacks back off from the fourth attempt on.
    #[must_use]
    pub fn nack(mut self, lease_token: LeaseToken) -> Self {
        let lease_token = lease_token.0;
        self.nacks.push(node::TokenNack { lease_token, ..Default::default() });
        self
    }

    /// Rejects the message: it is not delivered to the group again, and goes to the dead-letter queue if there is one.
    #[must_use]
    pub fn reject(mut self, lease_token: LeaseToken) -> Self {
        let lease_token = lease_token.0;
        self.nacks.push(node::TokenNack { lease_token, reject: true, ..Default::default() });
        self
    }

    /// Returns the message to the queue, to be redelivered no sooner than `delay` from now, whatever the queue's
    /// redelivery delay is. `delay` has millisecond precision, and is at most a day.
    #[must_use]
    pub fn nack_after(mut self, lease_token: LeaseToken, delay: Duration) -> Self {
        let (lease_token, delay_ms) = (lease_token.0, Some(duration_ms(delay)));
        self.nacks.push(node::TokenNack { lease_token, delay_ms, ..Default::default() });
        self
    }

    /// Makes the lease end `lease` from now. `lease` has millisecond precision, and is at most a day.
    #[must_use]
    pub fn extend(mut self, lease_token: LeaseToken, lease: Duration) -> Self {
        self.extends.push(node::TokenExtend { lease_token: lease_token.0, lease_ms: duration_ms(lease) });
        self
    }

    fn into_wire(self, queue: &str, group: &str) -> node::SettleRequest {
        node::SettleRequest {
            queue: queue.to_owned(),
            group: group.to_owned(),
            acks: self.acks,
            nacks: self.nacks,
            extends: self.extends,
        }
    }
}

impl LeaseToken {
    /// Returns the token as text, to store it or pass it on.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for LeaseToken {
    fn from(token: String) -> Self {
        Self(token)
    }
}

/// Creates a broker client that accepts the largest messages that nodes send.
pub(crate) fn broker(channel: Channel) -> BrokerClient<Channel> {
    BrokerClient::new(channel)
        .max_decoding_message_size(limits::LARGE_GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(limits::LARGE_GRPC_MESSAGE_BYTES_MAX)
}

/// Returns a random id, but never 0, which would turn deduplication off.
pub(crate) fn random_producer_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

fn received(wire: node::ReceivedMessage) -> Result<Received, Error> {
    // Nodes of the first release name the partition only in the lease token, before a slash.
    let of_token = || wire.lease_token.split_once('/')?.0.parse().ok();
    let (message, provenance) = Message::from_wire(wire.message).map_err(malformed)?;
    Ok(Received {
        partition: wire.partition.or_else(of_token),
        message,
        provenance,
        offset: Offset::new(wire.offset),
        attempt: wire.attempt,
        published_at: wall_time(wire.published_at_ms),
        lease_token: LeaseToken(wire.lease_token),
    })
}

pub(crate) fn malformed(error: MalformedMessage) -> Error {
    Error::NotAccepted(Cause::new(Code::DataLoss, Reason::MalformedMessage, error.to_string()))
}

/// Returns the one partition that all of these messages belong to, or a random one if they have neither key nor id.
fn partition_of(messages: &[Message], hash: KeyHash, partitions: u32) -> Result<u32, Error> {
    let keys = messages.iter().filter_map(Message::partition_key);
    let partition = hash.common_partition(keys, partitions).map_err(|partitions::MixedPartitions| {
        let sentence = "the messages belong to several partitions, and are published all or none; send those with the \
                        same key together, or use a producer";
        Error::NotAccepted(Cause::new(Code::InvalidArgument, Reason::Partitioned, sentence))
    })?;
    Ok(partition.unwrap_or_else(|| rand::random_range(0..partitions)))
}

fn encode_batch(messages: Vec<impl Into<EncodableMessage>>, bytes_max: usize) -> Result<Bytes, Error> {
    if messages.len() > limits::BATCH_MESSAGES_MAX {
        return Err(batch_too_large());
    }
    let mut batch = BytesMut::new();
    for message in messages {
        let message: EncodableMessage = message.into();
        if batch.len() + message.batch_bytes() > bytes_max {
            return Err(batch_too_large());
        }
        message.append_to(&mut batch);
    }
    Ok(batch.freeze())
}

fn batch_too_large() -> Error {
    let sentence = format!(
        "a batch may have {} messages and {} bytes; send several, or use a producer",
        limits::BATCH_MESSAGES_MAX,
        limits::BATCH_BYTES_MAX
    );
    Error::NotAccepted(Cause::new(Code::InvalidArgument, Reason::BatchTooLarge, sentence))
}
