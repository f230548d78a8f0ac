//! Transactions: acks and messages for any queues and topics, which take effect together or not at all.

mod worker;

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use skein_proto::{
    broker::Reason,
    features::FeatureLevel,
    limits,
    node::{CommitRequest, TransactionBatch, transactions_client::TransactionsClient},
};
use tokio::time::{self, Instant};
use tonic::{Code, Response};

use crate::{
    client::{Client, Repeat},
    consumer::{Delivery, DeliveryBatch, PendingAcks},
    error::{Cause, Error, TransactionError},
    message::{EncodableMessage, Message},
    retry::{Backoff, DELAY_MAX},
    routing::Channel,
    unary::random_producer_id,
};

/// The maximum size of the messages that nodes accept in a transaction.
const BYTES_MAX: usize = 16 << 20;

/// A transaction with an unknown outcome is resent for this long. Nodes remember outcomes for at least 5 minutes.
const RESEND_FOR: Duration = Duration::from_secs(60);

/// Acks and messages that take effect together. Nothing is sent before [`Transaction::commit`], so dropping a
/// transaction abandons it. Needs feature level 8.
///
/// ```no_run
/// # use skein_client::{Client, Delivery, Message, TransactionError};
/// # async fn run(client: Client, order: Delivery) -> Result<(), TransactionError> {
/// client.transaction().ack(&order).publish("invoices", Message::new("30 euros")).commit().await
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    client: Client,
    messages: BTreeMap<String, Vec<Message>>,
    acks: PendingAcks,
}

/// A final answer: the transaction is committed, or no copy of its request ever will be.
type Decision = Result<(), Cause>;

impl Client {
    /// Returns an empty transaction. Any number of them may be committed concurrently.
    pub fn transaction(&self) -> Transaction {
        Transaction { client: self.clone(), messages: BTreeMap::new(), acks: PendingAcks::default() }
    }
}

impl Transaction {
    /// Acks a message. Only one transaction can ever do that for a group, regardless of leases. The consumer must
    /// stay open until the commit.
    pub fn ack(mut self, delivery: &Delivery) -> Self {
        self.acks.add(delivery);
        self
    }

    /// Like [`Transaction::ack`], for all messages of a batch.
    pub fn ack_batch(mut self, batch: &DeliveryBatch) -> Self {
        self.acks.add_batch(batch);
        self
    }

    /// Publishes a message to a queue or a topic. Messages with the same destination keep their order.
    pub fn publish(mut self, destination: impl Into<String>, message: Message) -> Self {
        self.messages.entry(destination.into()).or_default().push(message);
        self
    }

    /// Commits the transaction. While the outcome is unknown, it is resent for about a minute, and takes effect once.
    /// If the future is dropped, the outcome is unknown.
    ///
    /// # Errors
    /// See [`TransactionError`]. After any error the deliveries are still leased to the consumer: nack them, or try
    /// again.
    pub async fn commit(self) -> Result<(), TransactionError> {
        let Self { client, messages, acks } = self;
        let mut request = CommitRequest {
            batches: encode(messages).map_err(TransactionError::NotAccepted)?,
            acks: acks.to_wire().map_err(TransactionError::NotAccepted)?,
            ..CommitRequest::default()
        };
        if request.batches.is_empty() && request.acks.is_empty() {
            return Ok(());
        }
        let level = client.require_level(FeatureLevel::TRANSACTIONS, "transactions").await;
        level.map_err(|error| TransactionError::NotAccepted(error.cause().clone()))?;

        (request.producer_id, request.sequence) =
            client.idle_producers().pop().unwrap_or_else(|| (random_producer_id(), 0));
        let decision = decide(&client, &mut request).await;
        // The id selects the shard that decides. If that may be unavailable, the next transaction tries another.
        if !decision.as_ref().is_err_and(Error::is_retryable) {
            client.idle_producers().push((request.producer_id, request.sequence));
        }
        match decision {
            Ok(Ok(())) => {
                acks.end_leases();
                Ok(())
            }
            Ok(Err(cause)) if cause.reason == Reason::LeaseLost => {
                Err(TransactionError::AlreadyProcessed(cause))
            }
            Ok(Err(cause)) | Err(Error::NotAccepted(cause)) => Err(TransactionError::NotAccepted(cause)),
            Err(Error::OutcomeUnknown(cause)) => Err(TransactionError::OutcomeUnknown(cause)),
        }
    }
}

/// Sends the request under its next sequence, and again after a refusal that is transient or whose reason was lost.
async fn decide(client: &Client, request: &mut CommitRequest) -> Result<Decision, Error> {
    let (deadline, mut backoff) = (Instant::now() + client.request_timeout(), Backoff::default());
    loop {
        request.sequence += 1;
        let decision = resend(client, request).await?;
        if !decision.as_ref().is_err_and(Cause::is_retryable) || Instant::now() >= deadline {
            return Ok(decision);
        }
        time::sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Sends the same request until its outcome is known. Once a call is unanswered, only a decision determines the
/// outcome.
async fn resend(client: &Client, request: &CommitRequest) -> Result<Decision, Error> {
    // Any node would do. A participant's leader saves a hop, and spreads the load.
    let queues = request.batches.iter().map(|batch| &batch.queue);
    let mut queues = queues.chain(request.acks.iter().map(|acks| &acks.queue));
    let shard = queues.find_map(|queue| client.router().shard_of(queue));
    let (deadline, mut is_unknown) = (Instant::now() + RESEND_FOR, false);
    loop {
        let cause =
            match client.call(Repeat::Sequenced, shard, |channel| send(channel, request.clone())).await {
                Err(Error::OutcomeUnknown(cause)) => cause,
                Err(Error::NotAccepted(cause)) if is_unknown => cause,
                known => return known,
            };
        if !cause.is_retryable() || Instant::now() >= deadline {
            return Err(Error::OutcomeUnknown(cause));
        }
        is_unknown = true;
        time::sleep(DELAY_MAX).await;
    }
}

async fn send(channel: Channel, request: CommitRequest) -> tonic::Result<Response<Decision>> {
    match TransactionsClient::new(channel).commit(request).await {
        Ok(_) => Ok(Response::new(Ok(()))),
        Err(status) if status.code() == Code::Aborted => Ok(Response::new(Err(Cause::from_status(&status)))),
        Err(status) => Err(status),
    }
}

/// Packs each destination's messages into as few batches as possible.
fn encode(messages: BTreeMap<String, Vec<Message>>) -> Result<Vec<TransactionBatch>, Cause> {
    let (mut batches, mut total_bytes) = (Vec::new(), 0);
    for (queue, messages) in messages {
        let mut add = |batch: BytesMut| {
            batches.push(TransactionBatch {
                queue: queue.clone(),
                batch: batch.freeze(),
                ..Default::default()
            });
        };
        let (mut batch, mut count) = (BytesMut::new(), 0);
        for message in messages.into_iter().map(EncodableMessage::new) {
            total_bytes += message.batch_bytes();
            if total_bytes > BYTES_MAX {
                let sentence = format!("a transaction may publish {BYTES_MAX} bytes; split it");
                return Err(Cause::new(Code::InvalidArgument, Reason::BatchTooLarge, sentence));
            }
            let fits = batch.len() + message.batch_bytes() <= limits::BATCH_BYTES_MAX;
            if count == limits::BATCH_MESSAGES_MAX || (count > 0 && !fits) {
                add(batch.split());
                count = 0;
            }
            message.append_to(&mut batch);
            count += 1;
        }
        add(batch);
    }
    Ok(batches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::BatchReader;

    #[test]
    fn messages_are_packed_within_the_limits() {
        let counts = |count, bytes| {
            let messages = vec![Message::new(vec![0_u8; bytes]); count];
            let batches = encode([("orders".to_owned(), messages)].into()).map_err(|cause| cause.reason)?;
            Ok(batches.into_iter().map(|batch| BatchReader::new(batch.batch).count()).collect::<Vec<_>>())
        };
        assert_eq!(counts(limits::BATCH_MESSAGES_MAX + 1, 1), Ok(vec![limits::BATCH_MESSAGES_MAX, 1]));
        assert_eq!(counts(5, 1 << 20), Ok(vec![3, 2]));
        assert_eq!(counts(2, 5 << 20), Ok(vec![1, 1]));
        assert_eq!(counts(16, 1 << 20), Err(Reason::BatchTooLarge));
    }
}
