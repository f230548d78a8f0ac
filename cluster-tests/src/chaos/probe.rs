//! Publishes a small message to a queue's leader every few milliseconds, and records when each was confirmed. This
//! shows to within a few milliseconds how long a publisher waits for a confirm.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Result, ensure};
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

/// How many confirms can be awaited, in order: more than are under way in any outage.
const WAITING_MAX: usize = 65_536;

/// How many messages the probe's queue keeps.
const RETAINED_MESSAGES: u64 = 1_000;

/// A publisher that runs until it is dropped.
pub(super) struct Probe {
    confirmed: Arc<Mutex<Vec<Moment>>>,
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
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut turns = time::interval(SEND_EVERY);
            turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                turns.tick().await;
                // This fails only if the producer is closed, which means that the run is at its end.
                let Ok(confirm) = producer.send("probe").await else { return };
                if sent.send(confirm).await.is_err() {
                    return;
                }
            }
        });
        let (recorder, moments) = (recorder.clone(), Arc::clone(&confirmed));
        tasks.spawn(async move {
            while let Some(confirm) = waiting.recv().await {
                if confirm.await.is_ok() {
                    moments.lock().unwrap_or_else(PoisonError::into_inner).push(recorder.now());
                }
            }
        });
        Ok(Self { confirmed, _tasks: tasks })
    }

    /// Waits until this many more messages are confirmed.
    pub(super) async fn wait_confirmed(&self, more: usize, limit: Duration) -> Result<()> {
        let count = || self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).len();
        let target = count() + more;
        wait::until(&format!("{more} more messages of a probe confirmed"), limit, async || {
            ensure!(count() >= target, "some are missing");
            Ok(())
        })
        .await
    }

    /// Returns when messages were confirmed so far, in order.
    pub(super) fn confirmed(&self) -> Vec<Moment> {
        self.confirmed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
