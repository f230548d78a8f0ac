//! Takes backups while messages are published, acked, transferred and dead-lettered. [`restore_all`] checks them
//! afterwards, because a restore needs an empty cluster.

pub(crate) mod archived;
mod ledger;
mod pipeline;
mod restore;
mod transfers;

use std::{cell::RefCell, time::Duration};

use anyhow::{Context as _, Result};
use rand::seq::SliceRandom as _;
use skein_client::{BackupWriter, Message, Position, QueueSettings};
use tokio::{sync::watch, time};

use self::ledger::{ARCHIVE, BATCH, Backup, DEAD, GROUP, Ledger, QUEUE, is_rejected};
use crate::{
    clients::{Clients, STEP_LIMIT},
    system, trace,
    world::World,
};

const PAUSE_MAX: Duration = Duration::from_secs(6);

/// The most backups that are restored. Each restore has to start a cluster.
const RESTORES_MAX: usize = 4;

thread_local! {
    static BACKUPS: RefCell<Vec<Backup>> = RefCell::default();
}

struct Workload<'a> {
    cx: &'a Clients,
    ledger: RefCell<Ledger>,
    body_bytes: usize,
    /// True from just before each backup until its end.
    is_transferring: watch::Sender<bool>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let workload = Workload::create(cx).await?;
    tokio::select! {
        biased;
        failed = workload.consume() => failed,
        failed = transfers::run(cx, &workload.ledger, &workload.is_transferring) => failed,
        ended = Box::pin(workload.back_up_repeatedly()) => ended,
        () = async { cx.until_healed().await; time::sleep(STEP_LIMIT * 2).await } => anyhow::bail!("a backup hangs"),
    }
}

/// Restores some of the backups into new clusters, the first one under faults.
pub(crate) fn restore_all(world: &World) -> Result<()> {
    let mut backups = BACKUPS.take();
    backups.shuffle(&mut rand::rng());
    for (index, backup) in backups.iter().take(RESTORES_MAX).enumerate() {
        let what = format!("restoring the backup of {:?}", backup.during);
        trace::note(&what);
        restore::run(world, backup, index == 0).context(what)?;
    }
    archived::restore_all(world)
}

impl<'a> Workload<'a> {
    async fn create(cx: &'a Clients) -> Result<Self> {
        let has_archive = rand::random();
        let settings = QueueSettings {
            dead_letter_queue: Some(DEAD.to_owned()),
            max_deliveries: Some(1_000),
            ..QueueSettings::default()
        };
        cx.retry("creating queues", async || {
            cx.client.create_queue(DEAD, QueueSettings::default()).await?;
            cx.client.create_queue(QUEUE, settings.clone()).await?;
            transfers::create_accounts(cx).await?;
            if has_archive {
                cx.client.create_group(QUEUE, ARCHIVE, Position::First).await?;
            }
            Ok(cx.client.create_group(QUEUE, GROUP, Position::First).await?)
        })
        .await?;
        // With large bodies, a shard has several pieces and fills the network's window.
        let body_bytes = if rand::random_ratio(1, 4) { 20_000 } else { 20 };
        Ok(Self {
            cx,
            ledger: RefCell::new(Ledger { has_archive, ..Ledger::default() }),
            body_bytes,
            is_transferring: watch::Sender::new(false),
        })
    }

    async fn back_up_repeatedly(&self) -> Result<()> {
        let cx = self.cx;
        let up_to = |time| rand::random_range(Duration::ZERO..time);
        // About the time that it takes to make a backup, or to settle a batch.
        let flight = 12 * cx.world.latency + 6 * cx.world.sync_time;
        while cx.is_running() {
            let name = format!("{QUEUE}.{}", system::now().as_millis());
            if cx.client.create_queue(&name, QueueSettings::default()).await.is_ok() {
                self.ledger.borrow_mut().queues.push(name);
            }
            let aimed =
                cx.faults.iter().filter_map(|fault| fault.during.start.checked_sub(system::now() + flight));
            _ = time::timeout(aimed.fold(up_to(PAUSE_MAX), Duration::min), cx.until_healed()).await;
            self.is_transferring.send_replace(true);
            let backing_up = async {
                time::sleep(up_to(flight)).await;
                self.back_up().await
            };
            if let ((), Err(error)) = futures::join!(self.publish(), backing_up) {
                trace::note(format_args!("a backup failed: {error:#}"));
                trace::count("failed backups", 1);
            }
            self.is_transferring.send_replace(false);
        }
        cx.retry("a backup after the faults", async || self.back_up().await).await
    }

    async fn back_up(&self) -> Result<()> {
        let (file, before, start) = (tempfile::tempfile()?, self.ledger.borrow().clone(), system::now());
        let (writer, mut restart_count) = (BackupWriter::to_stream(file.try_clone()?), 0);
        let summary =
            self.cx.client.backup(writer, |progress| restart_count = progress.restart_count).await?;
        trace::count("backups that started over", usize::from(restart_count > 0));
        let (during, after) = (start..system::now(), self.ledger.borrow().clone());
        BACKUPS.with_borrow_mut(|backups| {
            backups.push(Backup { file, summary, during, before, after, undone: None });
        });
        Ok(())
    }

    async fn publish(&self) {
        for _ in 0..2 {
            let new = |_| Message::new(format!("{:<1$}", rand::random::<u64>(), self.body_bytes));
            let messages: Vec<_> = (0..BATCH).map(new).collect();
            if let Ok(first) = self.cx.client.send(QUEUE, messages.clone()).await {
                let bodies = messages.into_iter().map(|message| message.body);
                self.ledger.borrow_mut().bodies.extend((first.get()..).zip(bodies));
            }
        }
    }

    /// Settles one message at a time, which keeps dead letters moving during a backup. Ends only with an error.
    async fn consume(&self) -> Result<()> {
        let cx = self.cx;
        let mut consumer =
            cx.retry("subscribing", async || Ok(cx.client.consumer(QUEUE, GROUP).build().await?)).await?;
        loop {
            let delivery = consumer.next().await.context("the consumer ended")??;
            let offset = delivery.offset.get();
            self.ledger.borrow_mut().bodies.insert(offset, delivery.message.body.clone());
            self.ledger.borrow_mut().delivered.insert(offset);
            let settling = if is_rejected(offset) { delivery.reject() } else { delivery.ack() };
            if settling.await.is_ok() {
                self.ledger.borrow_mut().settled.insert(offset);
            }
        }
    }
}
