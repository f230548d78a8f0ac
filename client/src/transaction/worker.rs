//! A worker that commits a transaction for each message of a queue.

use std::time::Duration;

use futures::TryStreamExt as _;
use skein_proto::{broker::Reason, features::FeatureLevel};
use tokio::time;

use super::Transaction;
use crate::{
    client::Client,
    consumer::Delivery,
    error::{ServeError, TransactionError},
    message::Message,
    serve::HandlerError,
};

/// Messages that one worker processes at a time.
const CONCURRENCY: u32 = 64;

/// The pause before retrying a transaction that found a queue full or unavailable.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Client {
    /// Processes the messages of a queue for a group, up to 64 at a time, until the queue cannot be read.
    ///
    /// The handler adds its results to a transaction, which is committed with the message's ack. It may run more than
    /// once for a message, but only one run's results are published. If it fails, or the transaction is refused, the
    /// message is nacked. While a destination is full or unavailable, the worker waits and keeps the message leased.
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
        self.require_level(FeatureLevel::TRANSACTIONS, "transactions").await?;
        let consumer = self.consumer(queue, group).credit_messages(CONCURRENCY).auto_extend().build().await?;
        let processing = consumer.try_for_each_concurrent(CONCURRENCY as usize, |delivery| {
            let handled = handler(delivery.message.clone(), self.transaction());
            async move {
                let transaction = handled.await.map_err(|error| error.to_string());
                settle(&delivery, transaction).await;
                Ok(())
            }
        });
        Ok(processing.await?)
    }
}

async fn settle(delivery: &Delivery, handled: Result<Transaction, String>) {
    let (offset, attempt) = (delivery.offset, delivery.attempt);
    match handled {
        Ok(transaction) => match commit_patiently(transaction.ack(delivery)).await {
            Ok(()) => return,
            Err(TransactionError::AlreadyProcessed(_)) => {}
            Err(error) => tracing::warn!(%offset, attempt, %error, "a transaction failed"),
        },
        Err(error) => tracing::warn!(%offset, attempt, %error, "a handler failed"),
    }
    drop(delivery.nack());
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
