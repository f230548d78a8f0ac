//! Publishes and handles keyed messages in a queue that gets more and more partitions, and checks the outcome: each key
//! keeps its order, and nothing is lost or stored twice.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, Position, Producer, QueueSettings, QueueUpdate};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time,
};

use super::DELIVERY_TIMEOUT;
use crate::{key_order::KeyOrder, workload::join_all};

const QUEUE: &str = "meters";
const GROUP: &str = "charts";

const KEYS: usize = 10;
const WORKERS: usize = 4;

/// Each key has a message this often.
const PUBLISH_EVERY: Duration = Duration::from_millis(100);

/// How many messages may wait to be handled: more would only show how slow the machine is.
const BACKLOG_MAX: usize = 500;

const PARTITIONS_FIRST: u32 = 2;

/// The most partitions: each is a queue that nodes are asked about, and more would show nothing new.
const PARTITIONS_MAX: u32 = 48;

/// Once the cluster is healthy, confirming all messages takes at most this long, and so does handling them afterwards.
const DRAIN_LIMIT: Duration = Duration::from_secs(60);

/// The queue, with its publisher and its consumers.
pub(super) struct KeyedWorkload {
    client: Client,
    order: KeyOrder,
    partitions: u32,
    stop: watch::Sender<bool>,
    /// The publishing task. It returns how many messages each key had.
    publishing: JoinHandle<Result<usize>>,
    workers: JoinSet<Result<()>>,
}

impl KeyedWorkload {
    /// Creates the queue, and starts publishing and consuming.
    pub(super) async fn start(client: Client) -> Result<Self> {
        let settings = QueueSettings {
            partitions: Some(PARTITIONS_FIRST),
            order_by_key: true,
            ..QueueSettings::default()
        };
        client.create_queue(QUEUE, settings).await?;
        client.create_group(QUEUE, GROUP, Position::First).await?;
        let order = KeyOrder::open(KEYS);
        let mut workers = JoinSet::new();
        for _ in 0..WORKERS {
            let (order, client) = (order.clone(), client.clone());
            workers.spawn(async move { order.work(client, QUEUE, GROUP, usize::MAX).await });
        }
        let stop = watch::Sender::new(false);
        let producer = client.producer(QUEUE).delivery_timeout(DELIVERY_TIMEOUT).build().await?;
        let publishing = tokio::spawn(publish(producer, order.clone(), stop.subscribe()));
        Ok(Self { client, order, partitions: PARTITIONS_FIRST, stop, publishing, workers })
    }

    /// Gives the queue this many more partitions, up to a limit. Also repeats earlier calls that failed.
    pub(super) async fn grow(&mut self, more: u32) -> Result<()> {
        self.partitions = (self.partitions + more).min(PARTITIONS_MAX);
        self.client.update_queue(QUEUE, QueueUpdate::new().partitions(self.partitions)).await?;
        Ok(())
    }

    /// Stops publishing, waits until the backlog is handled, and checks the results. The cluster must be healthy.
    pub(super) async fn finish(mut self) -> Result<()> {
        self.stop.send_replace(true);
        let published =
            time::timeout(DRAIN_LIMIT, self.publishing).await.context("publishing does not end")???;
        self.order.end_at(published);
        let drained = time::timeout(DRAIN_LIMIT, join_all(&mut self.workers)).await;
        self.order.check()?;
        let done = self.order.done_count();
        drained.with_context(|| {
            format!("{done} are handled, of {published} messages of each of {KEYS} keys")
        })??;
        let mut stored = 0;
        for partition in 0..self.partitions {
            stored += self.client.get_queue(&format!("{QUEUE}/{partition}")).await?.next_offset.get();
        }
        ensure!(stored == (published * KEYS) as u64, "{stored} are stored, of {published} of each key");
        Ok(())
    }
}

async fn publish(producer: Producer, order: KeyOrder, stop: watch::Receiver<bool>) -> Result<usize> {
    let mut places = 0;
    while !*stop.borrow() {
        if (places * KEYS).saturating_sub(order.done_count()) > BACKLOG_MAX {
            time::sleep(PUBLISH_EVERY).await;
            continue;
        }
        order.publish(&producer, places..places + 1, PUBLISH_EVERY).await?;
        places += 1;
    }
    producer.close().await.context("closing the producer")?;
    Ok(places)
}
