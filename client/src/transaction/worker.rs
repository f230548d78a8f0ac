//! A worker that commits a transaction for each message of a queue.

use std::time::Duration;

use skein_proto::{broker::Reason, features::FeatureLevel};
use tokio::time;

use super::Transaction;
use crate::{
    client::Client,
    consumer::Delivery,
    error::{ServeError, TransactionError},
    message::Message,
    worker::{self, HandlerError, Invocation, Job, Worker},
};

/// The pause before retrying a transaction that found a queue full or unavailable.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Client {
    /// Processes the messages of a queue for a group, up to 64 at a time, until the queue cannot be read.
    ///
    /// The handler adds its results to a transaction, which is committed with the message's ack. It may run more than
    /// once for a message, but only one run's results are published. If it fails, or the transaction is refused, the
    /// message is nacked. While a destination is full or unavailable, the worker waits and keeps the message leased.
    ///
    /// It listens for no signal, and dropping the future abandons the running handlers. [`Worker::process`] stops
    /// gracefully, and has more options.
    ///
    /// ```no_run
    /// # async fn run(client: skein_client::Client) -> Result<(), skein_client::ServeError> {
    /// client.process("orders", "billing", |order, transaction| async move {
    ///     Ok(transaction.publish("invoices", order))
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the cluster's feature level is below 8, or the queue does not exist or cannot be read any more.
    pub async fn process<H, F>(&self, queue: &str, group: &str, handler: H) -> Result<(), ServeError>
    where
        H: Fn(Message, Transaction) -> F,
        F: Future<Output = Result<Transaction, HandlerError>>,
    {
        let worker = self.worker(queue).unmanaged();
        worker.process(group, move |job: Job, transaction| handler(job.message, transaction)).await
    }
}

impl Worker {
    /// Processes the queue's messages for a group, as [`Client::process`] does, until the worker is stopped.
    ///
    /// # Errors
    /// When the cluster's feature level is below 8, or the queue does not exist or cannot be read any more.
    pub async fn process<H, F>(self, group: &str, handler: H) -> Result<(), ServeError>
    where
        H: Fn(Job, Transaction) -> F,
        F: Future<Output = Result<Transaction, HandlerError>>,
    {
        let (client, catches) = (self.client(), self.catches_panics);
        client.require_level(FeatureLevel::TRANSACTIONS, "transactions").await?;
        let begin = move |delivery: Delivery| {
            let invocation = Invocation::begin(catches, || handler(Job::of(&delivery), client.transaction()));
            settle(delivery, invocation)
        };
        self.run(group, begin).await.map(drop)
    }
}

async fn settle<F>(delivery: Delivery, invocation: Invocation<F>)
where
    F: Future<Output = Result<Transaction, HandlerError>>,
{
    let mut transaction = match invocation.finish().await {
        Ok(transaction) => transaction.ack(&delivery),
        Err(error) => return worker::fail(&delivery, &*error),
    };
    transaction.messages.values_mut().flatten().for_each(|message| message.inherit_trace(&delivery.message));
    match commit_patiently(transaction).await {
        Ok(()) => {}
        Err(TransactionError::AlreadyProcessed(_)) => drop(delivery.nack()),
        Err(error) => {
            tracing::warn!(offset = %delivery.offset, attempt = delivery.attempt, %error, "a transaction failed");
            drop(delivery.nack_with(&format!("the transaction failed: {error}")));
        }
    }
}

/// Retries while a destination is full or unavailable: a nack would use up the attempts of a message that is not at
/// fault. The transaction's ack makes retries safe.
async fn commit_patiently(transaction: Transaction) -> Result<(), TransactionError> {
    loop {
        let Err(error) = transaction.clone().commit().await else { return Ok(()) };
        let is_full = matches!(error.reason(), Reason::QueueFull | Reason::QuotaExceeded | Reason::TooMany);
        if !is_full && !error.is_retryable() {
            return Err(error);
        }
        tracing::warn!(%error, "a transaction waits");
        time::sleep(RETRY_PAUSE).await;
    }
}
