//! Keeps messages leased while printing waits for a reader, and those to be nacked until the command ends. If each were
//! returned at once, the command would fetch it again and again, until its deliveries are used up.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use skein_client::{Client, Error, LeaseToken, NotSettled, Offset, Received, Settlement};
use tokio::{task::JoinHandle, time};

use super::CREDIT_MESSAGES;

/// The lease of an unacked message, regardless of the queue's. If this process is killed, the message is redelivered
/// after this time.
const LEASE: Duration = Duration::from_secs(30);

/// How often leases are extended. This tolerates two late extensions.
const EXTEND_EVERY: Duration = Duration::from_secs(10);

/// The shortest lease there is; 0 would stand for the queue's.
const LEASE_MIN: Duration = Duration::from_millis(1);

/// The messages that are received and not settled; no more than `--count`.
pub(super) struct Unacked {
    leases: Arc<Leases>,
    /// Extends the leases. It is a separate task, since printing blocks while the output is not read.
    extender: JoinHandle<()>,
}

struct Leases {
    client: Client,
    queue: String,
    group: String,
    /// By partition and offset.
    tokens: Mutex<BTreeMap<(Option<u32>, Offset), LeaseToken>>,
}

impl Unacked {
    pub(super) fn new(client: &Client, queue: &str, group: &str) -> Self {
        let (client, queue, group) = (client.clone(), queue.to_owned(), group.to_owned());
        let leases = Arc::new(Leases { client, queue, group, tokens: Mutex::default() });
        Self { extender: tokio::spawn(Arc::clone(&leases).keep()), leases }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leases.tokens().is_empty()
    }

    /// Tracks messages and extends their leases. Returns the new ones: a message is redelivered if its lease was lost
    /// with a leader.
    pub(super) async fn hold(&self, mut received: Vec<Received>) -> Result<Vec<Received>, Error> {
        let tokens: Vec<_> = received.iter().map(|received| received.lease_token.clone()).collect();
        received.retain(|Received { partition, offset, lease_token, .. }| {
            self.leases.tokens().insert((*partition, *offset), lease_token.clone()).is_none()
        });
        self.leases.settle(&tokens, extend).await?;
        Ok(received)
    }

    /// Acks or rejects messages. Returns those whose leases were lost.
    pub(super) async fn finish(
        &self,
        messages: &[Received],
        how: fn(Settlement, LeaseToken) -> Settlement,
    ) -> Result<Vec<NotSettled>, Error> {
        let tokens = self.leases.remove(messages);
        self.leases.settle(&tokens, how).await
    }

    /// Lets the leases of unprinted messages expire at once. A nack would use up an attempt of each message, perhaps
    /// its last; an expiry counts only against the first message.
    pub(super) async fn release(&self, messages: &[Received]) {
        // If this fails, the leases end later.
        let _ = self.finish(messages, |settlement, token| settlement.extend(token, LEASE_MIN)).await;
    }

    /// Returns all messages to the queue. Those whose leases are lost are back already.
    pub(super) async fn give_back(self) -> Result<(), Error> {
        self.extender.abort();
        self.leases.settle(&self.leases.all(), Settlement::nack).await.map(drop)
    }
}

impl Leases {
    async fn keep(self: Arc<Self>) {
        loop {
            time::sleep(EXTEND_EVERY).await;
            // If this fails, the messages are redelivered, and `hold` recognises them.
            let _ = self.settle(&self.all(), extend).await;
        }
    }

    async fn settle(
        &self,
        tokens: &[LeaseToken],
        how: fn(Settlement, LeaseToken) -> Settlement,
    ) -> Result<Vec<NotSettled>, Error> {
        let mut failures = Vec::new();
        for tokens in tokens.chunks(CREDIT_MESSAGES as usize) {
            let settlement = tokens.iter().cloned().fold(Settlement::new(), how);
            failures.extend(self.client.settle(&self.queue, &self.group, settlement).await?);
        }
        Ok(failures)
    }

    fn remove(&self, messages: &[Received]) -> Vec<LeaseToken> {
        let mut tokens = self.tokens();
        messages.iter().filter_map(|message| tokens.remove(&(message.partition, message.offset))).collect()
    }

    fn all(&self) -> Vec<LeaseToken> {
        self.tokens().values().cloned().collect()
    }

    fn tokens(&self) -> MutexGuard<'_, BTreeMap<(Option<u32>, Offset), LeaseToken>> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn extend(settlement: Settlement, token: LeaseToken) -> Settlement {
    settlement.extend(token, LEASE)
}
