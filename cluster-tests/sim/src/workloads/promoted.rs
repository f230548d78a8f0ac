//! The workload that moves from site to site: a pipeline, transactions, a Kafka reader and a cold queue.
//!
//! All queues retain their messages, so a site can be judged without changing it.

mod ledger;
mod reader;

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::{self, LocalBoxFuture};
use skein_client::{CreateOptions, Message, Position, QueueSettings, Retention};
use skein_proto::broker::SetShardCountRequest;
use tokio::time;

use self::{
    ledger::{ADDED, COLD, Confirm, GROUP, HALVES, INPUTS, Ledger, OUTPUTS, browse, output_of},
    reader::Reader,
};
use crate::{archive::bucket, clients::Clients, replicas, system, trace, world::Plan};

/// Entries cost CPU time, so the clients are slow except during a promotion.
const PAUSE_MAX: Duration = Duration::from_millis(300);
const HURRIED_PAUSE_MAX: Duration = Duration::from_millis(40);
const HURRY_TIME: Duration = Duration::from_millis(1_300);

/// Eight of these fill a cold object.
const COLD_BODY_BYTES: usize = 16 << 10;
const COLD_PAUSE: Duration = Duration::from_millis(150);

/// A shard is added up to so long after a site has begun to serve, and gets its queue a second later.
const GROWTH_DELAY_MAX: Duration = Duration::from_secs(3);

pub(crate) struct Workload {
    plan: Plan,
    ledger: RefCell<Ledger>,
    reader: Reader,
    hurries_until: Cell<Duration>,
}

impl Workload {
    pub(crate) fn new(plan: &Plan) -> Self {
        let (ledger, reader, hurries_until) = Default::default();
        Self { plan: plan.clone(), ledger, reader, hurries_until }
    }

    /// Queues that are created in a row go to different shards.
    pub(crate) async fn create_queues(&self, cx: &Clients) -> Result<()> {
        cx.retry("creating queues", async || {
            for queue in [INPUTS, OUTPUTS].into_iter().chain(HALVES) {
                cx.client.create_queue(queue, retained()).await?;
            }
            if let Some(bytes) = self.plan.local_bytes {
                cx.client
                    .create_queue_with(COLD, retained(), CreateOptions::new().local_max_bytes(bytes))
                    .await?;
            }
            cx.client.create_group(INPUTS, GROUP, Position::First).await?;
            Ok(())
        })
        .await
    }

    /// Keeps a site busy until the steps end.
    pub(crate) async fn during<T>(&self, cx: &Clients, steps: LocalBoxFuture<'_, Result<T>>) -> Result<T> {
        // Checkpoints give the standby digests to compare, also after the faults.
        let mut endless = Box::new(cx.clone());
        endless.world.healed_at += Duration::from_hours(1);
        let writers: [LocalBoxFuture<'_, ()>; 5] = [
            Box::pin(self.feed(cx, INPUTS)),
            Box::pin(self.work(cx)),
            Box::pin(self.transact(cx)),
            Box::pin(self.feed_cold(cx)),
            Box::pin(self.grow(cx)),
        ];
        let checkpoints = Box::pin(replicas::ask_for_checkpoints(&endless));
        tokio::select! {
            biased;
            outcome = steps => outcome,
            Err(error) = Box::pin(self.reader.run(cx, async || self.pause().await)) => Err(error),
            _ = future::join(future::join_all(writers), checkpoints) => unreachable!("the writers never end"),
        }
    }

    /// Speeds the clients up for a while, and waits until their slow pauses are over.
    pub(crate) async fn hurry(&self) {
        self.hurries_until.set(system::now() + HURRY_TIME);
        time::sleep(PAUSE_MAX).await;
    }

    /// Waits for a new output, ack and transaction.
    pub(crate) async fn until_served(&self, cx: &Clients) -> Result<()> {
        let since = system::now();
        cx.retry("writes to be confirmed", async || self.ledger.borrow().check_progress(since)).await
    }

    /// Judges a successor before anything is written to it.
    pub(crate) async fn take_over(&self, cx: &Clients, lost_after: Option<Duration>) -> Result<()> {
        if let Some(at) = lost_after {
            self.ledger.replace_with(|ledger| ledger.before(at));
        }
        let what = if lost_after.is_some() { "after a forced promotion" } else { "after a hand-over" };
        self.check(cx, Duration::MAX).await.context(what)?;
        let outputs = cx.retry("the outputs", async || browse(cx, OUTPUTS).await).await?;
        self.reader.move_on(lost_after.and(Some(i64::try_from(outputs.len())?)));
        Ok(())
    }

    /// Checks that an idle site has all that was confirmed before a time. Transactions may still have to be resolved.
    pub(crate) async fn check(&self, cx: &Clients, before: Duration) -> Result<()> {
        let ledger = self.ledger.borrow().before(before);
        cx.retry("the queues to be whole", async || Box::pin(ledger.check(cx)).await).await
    }

    pub(crate) async fn check_former_reader(&self, cx: &Clients) -> Result<()> {
        self.reader.check_former(cx).await
    }

    /// Waits until the cold queue has objects, if there is one, and reads it.
    pub(crate) async fn check_cold(&self, cx: &Clients) -> Result<()> {
        if self.plan.local_bytes.is_none() {
            return Ok(());
        }
        let ledger = self.ledger.borrow().clone();
        cx.retry("reading the queue cold", async || {
            ensure!(bucket::object_count("cold") > 0, "it has no object");
            ledger.read(cx, COLD).await.map(drop)
        })
        .await
    }

    async fn pause(&self) {
        let max = if system::now() < self.hurries_until.get() { HURRIED_PAUSE_MAX } else { PAUSE_MAX };
        time::sleep(rand::random_range(system::TICK..max)).await;
    }

    /// Returns whether the message was confirmed.
    async fn publish(&self, cx: &Clients, queue: &'static str, body: Bytes) -> bool {
        let Ok(offset) = cx.client.send(queue, vec![Message::new(body.clone())]).await else { return false };
        self.ledger.borrow_mut().note(Confirm::Message { queue, offset: offset.get(), body });
        true
    }

    async fn feed(&self, cx: &Clients, queue: &'static str) {
        loop {
            self.publish(cx, queue, new_body(0)).await;
            self.pause().await;
        }
    }

    async fn feed_cold(&self, cx: &Clients) {
        while self.plan.local_bytes.is_some() {
            self.publish(cx, COLD, new_body(COLD_BODY_BYTES)).await;
            time::sleep(COLD_PAUSE).await;
        }
    }

    /// Publishes each input to another shard, awaits the confirm, and acks the input.
    async fn work(&self, cx: &Clients) {
        loop {
            if let Ok(mut consumer) = cx.client.consumer(INPUTS, GROUP).build().await {
                while let Some(Ok(delivery)) = consumer.next().await {
                    let offset = delivery.offset.get();
                    while !self.publish(cx, OUTPUTS, output_of(offset, &delivery.message.body)).await {
                        self.pause().await;
                    }
                    if delivery.ack().await.is_ok() {
                        self.ledger.borrow_mut().note(Confirm::Ack(offset));
                    }
                }
            }
            self.pause().await;
        }
    }

    async fn transact(&self, cx: &Clients) {
        loop {
            let body = new_body(0);
            let [left, right] = HALVES.map(|_| Message::new(body.clone()));
            if cx
                .client
                .transaction()
                .publish(HALVES[0], left)
                .publish(HALVES[1], right)
                .commit()
                .await
                .is_ok()
            {
                self.ledger.borrow_mut().note(Confirm::Transaction(body));
            }
            self.pause().await;
        }
    }

    /// Each site repeats this, since a forced promotion may have lost the shard or its queue.
    async fn grow(&self, cx: &Clients) {
        if !self.plan.adds_shard {
            return;
        }
        time::sleep(rand::random_range(Duration::ZERO..GROWTH_DELAY_MAX)).await;
        let request = SetShardCountRequest { shard_count: cx.world.shards + 1 };
        while cx.client.set_shard_count(&request).await.is_err() {
            self.pause().await;
        }
        trace::count("shards added before a promotion", usize::from(cx.world.site == 0));
        time::sleep(Duration::from_secs(1)).await;
        while cx.client.create_queue(ADDED, retained()).await.is_err() {
            self.pause().await;
        }
        self.feed(cx, ADDED).await;
    }
}

fn retained() -> QueueSettings {
    QueueSettings { retention: Retention::Limits, max_deliveries: Some(1_000), ..QueueSettings::default() }
}

fn new_body(padding_bytes: usize) -> Bytes {
    format!("{}{}", rand::random::<u64>(), " ".repeat(padding_bytes)).into()
}
