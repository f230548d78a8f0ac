//! Publishes numbered messages of many keys, and checks that consumers get those of each key in order.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, Consumer, Delivery, Message, Producer};
use tokio::time;

use crate::{by_hand::body, wait};

/// How long a consumer waits for a message before it checks whether all are done.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Tracks which messages of each key are done: a consumer has acked them, and no consumer has received them again
/// since. Clones are cheap, and share their state.
#[derive(Debug, Clone)]
pub struct KeyOrder {
    keys: usize,
    nack_delay: Duration,
    allows_stale: bool,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Debug, Default)]
struct Progress {
    done: BTreeMap<String, Vec<bool>>,
    /// How many messages each key has, once that is known.
    messages_per_key: Option<usize>,
    violations: Vec<String>,
}

impl KeyOrder {
    /// Returns a tracker of this many keys, with this many messages each.
    pub fn new(keys: usize, messages_per_key: usize) -> Self {
        let order = Self::open(keys);
        order.end_at(messages_per_key);
        order
    }

    /// Returns a tracker of this many keys. [`KeyOrder::end_at`] sets later how many messages each has.
    pub fn open(keys: usize) -> Self {
        Self { keys, nack_delay: Duration::from_millis(30), allows_stale: false, progress: Arc::default() }
    }

    /// Tolerates skewed clocks, by nacking without a delay, and deposed leaders, whose deliveries then undo no ack.
    #[must_use]
    pub fn under_any_fault(self) -> Self {
        Self { nack_delay: Duration::ZERO, allows_stale: true, ..self }
    }

    /// Sets how many messages each key has.
    pub fn end_at(&self, messages_per_key: usize) {
        self.with(|progress| progress.messages_per_key = Some(messages_per_key));
    }

    /// Returns one message for each key, at position `place` in that key's order.
    pub fn messages(&self, place: usize) -> impl Iterator<Item = Message> + use<> {
        (0..self.keys).map(move |key| Message::new(place.to_string()).key(format!("customer-{key}")))
    }

    /// Publishes each key's messages at these positions, with `interval` between two positions. It does not wait for
    /// confirms.
    ///
    /// # Errors
    /// When the producer accepts no more messages.
    pub async fn publish(&self, producer: &Producer, places: Range<usize>, interval: Duration) -> Result<()> {
        for place in places {
            for message in self.messages(place) {
                drop(producer.send(message).await?);
            }
            time::sleep(interval).await;
        }
        Ok(())
    }

    /// Handles messages of a queue until all are done, or until it has handled `count_max`. It nacks two of every five
    /// messages when they come for the first time.
    ///
    /// # Errors
    /// When the consumer ends, or gets a message that is not one of these.
    pub async fn work(self, client: Client, queue: &str, group: &str, count_max: usize) -> Result<()> {
        let mut consumer = client.consumer(queue, group).credit_messages(8).build().await?;
        for _ in 0..count_max {
            let Some(delivery) = self.take(&mut consumer).await? else { break };
            let key = String::from_utf8_lossy(&delivery.message.key).into_owned();
            let place: usize = body(&delivery.message).parse()?;
            self.on_delivery(&key, place, &delivery);
            // The outcome is not awaited: if the lease was lost, a consumer gets the message again.
            drop(match (place % 5, delivery.attempt) {
                (2, 1) => delivery.nack(),
                (4, 1) => delivery.nack_after(self.nack_delay),
                _ => {
                    self.on_done(&key, place);
                    delivery.ack()
                }
            });
        }
        consumer.close().await;
        Ok(())
    }

    /// Checks the deliveries since the last call.
    ///
    /// # Errors
    /// When messages came before earlier ones of their keys were done.
    pub fn check(&self) -> Result<()> {
        let violations = self.with(|progress| std::mem::take(&mut progress.violations));
        ensure!(violations.is_empty(), "keys are out of order: {violations:#?}");
        Ok(())
    }

    /// Judges like [`KeyOrder::check`], and waits until all messages of the queue count as acked.
    ///
    /// # Errors
    /// Like [`KeyOrder::check`], and when some are not acked in time.
    pub async fn finish(&self, client: &Client, queue: &str, group: &str, limit: Duration) -> Result<()> {
        self.check()?;
        wait::until("all of them to count as acked", limit, async || {
            let group = client.get_group(queue, group).await?;
            ensure!(group.unacked_count == 0, "{group:?}");
            Ok(())
        })
        .await
    }

    /// Forgets which messages are done: another group, or the same one again, should get all of them from the first on.
    pub fn forget(&self) {
        self.with(|progress| progress.done.clear());
    }

    /// Returns the next message; `None` if all are done.
    async fn take(&self, consumer: &mut Consumer) -> Result<Option<Delivery>> {
        loop {
            if let Ok(delivery) = time::timeout(RECEIVE_TIMEOUT, consumer.next()).await {
                return Ok(Some(delivery.context("the consumer ended")??));
            }
            if self.is_complete() {
                return Ok(None);
            }
        }
    }

    /// Returns how many messages are done.
    pub fn done_count(&self) -> usize {
        self.with(|progress| progress.done.values().flatten().filter(|done| **done).count())
    }

    fn on_delivery(&self, key: &str, place: usize, delivery: &Delivery) {
        self.with(|Progress { done, violations, .. }| {
            let done = done.entry(key.to_owned()).or_default();
            done.resize(done.len().max(place + 1), false);
            if let Some(missing) = done[..place].iter().position(|done| !done) {
                let Delivery { offset, attempt, partition, .. } = delivery;
                let at = format!("offset {offset}, attempt {attempt}, partition {partition:?}");
                violations.push(format!("{place} of key {key} ({at}) came before {missing} was done"));
            }
            done[place] &= self.allows_stale;
        });
    }

    fn on_done(&self, key: &str, place: usize) {
        self.with(|progress| {
            if let Some(done) = progress.done.get_mut(key) {
                done[place] = true;
            }
        });
    }

    fn is_complete(&self) -> bool {
        self.with(|Progress { done, messages_per_key, .. }| {
            let is_done =
                |done: &Vec<bool>| Some(done.len()) == *messages_per_key && done.iter().all(|done| *done);
            done.len() == self.keys && done.values().all(is_done)
        })
    }

    fn with<T>(&self, act: impl FnOnce(&mut Progress) -> T) -> T {
        act(&mut self.progress.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
