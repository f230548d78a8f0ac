//! Publishes a small message to a queue's leader every few milliseconds, and records when each was confirmed. This
//! shows to within a few milliseconds how long a publisher waits for a confirm.

use std::{
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use skein_client::{Client, Confirm, Overflow, QueueSettings, Retention};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{self, MissedTickBehavior},
};

use super::DELIVERY_TIMEOUT;
use crate::{history::Moment, recorder::Recorder, wait};

/// How often a message is sent.
const SEND_EVERY: Duration = Duration::from_millis(2);

/// How many confirms can be awaited, in order: more than are in flight in any outage.
const WAITING_MAX: usize = 65_536;

/// How many messages the probe's queue retains.
const RETAINED_MESSAGES: u64 = 1_000;

/// A publisher that runs until it is dropped.
pub(super) struct Probe {
    confirmed: Arc<Mutex<Vec<Moment>>>,
    /// The error of the first publish that failed. The library retries for longer than any outage.
    failure: Arc<OnceLock<String>>,
    _tasks: JoinSet<()>,
}

impl Probe {
    /// Starts publishing to a new queue in the same shard as `queue`.
    pub(super) async fn start(client: &Client, recorder: &Recorder, queue: &str) -> Result<Self> {
        let name = format!("probe-{queue}");
        let settings = QueueSettings {
            retention: Retention::Limits,
            max_messages: Some(RETAINED_MESSAGES),
            overflow: Some(Overflow::DropOldest),
            ..QueueSettings::default()
        };
        client.create_colocated_queue(&name, settings, queue).await?;
        let producer = client.producer(&name).delivery_timeout(DELIVERY_TIMEOUT).build().await?;
        let confirmed = Arc::<Mutex<Vec<Moment>>>::default();
        let (sent, mut waiting) = mpsc::channel::<Confirm>(WAITING_MAX);
        let (mut tasks, failure) = (JoinSet::new(), Arc::<OnceLock<String>>::default());
        let (of_sender, of_confirm) = (Arc::clone(&failure), Arc::clone(&failure));
        tasks.spawn(async move {
            let mut turns = time::interval(SEND_EVERY);
            turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                turns.tick().await;
                let confirm = match producer.send("probe").await {
                    Ok(confirm) => confirm,
                    Err(error) => return drop(of_sender.set(error.to_string())),
                };
                if sent.send(confirm).await.is_err() {
                    return;
                }
            }
        });
        let (recorder, moments) = (recorder.clone(), Arc::clone(&confirmed));
        tasks.spawn(async move {
            while let Some(confirm) = waiting.recv().await {
                match confirm.await {
                    Ok(_) => moments.lock().unwrap_or_else(PoisonError::into_inner).push(recorder.now()),
                    Err(error) => drop(of_confirm.set(error.to_string())),
                }
            }
        });
        Ok(Self { confirmed, failure, _tasks: tasks })
    }

    /// Fails if any publish has failed.
    pub(super) fn check(&self) -> Result<()> {
        match self.failure.get() {
            Some(why) => bail!("a publish of a probe has failed: {why}"),
            None => Ok(()),
        }
    }

    /// Waits until this many more messages are confirmed.
    pub(super) async fn wait_confirmed(&self, more: usize, limit: Duration) -> Result<()> {
        let count = || self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).len();
        let target = count() + more;
        wait::until(&format!("{more} more messages of a probe confirmed"), limit, async || {
            ensure!(count() >= target, "some are missing; the first failure: {:?}", self.failure.get());
            Ok(())
        })
        .await
    }

    /// Returns when messages were confirmed so far, in order.
    pub(super) fn confirmed(&self) -> Vec<Moment> {
        self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
