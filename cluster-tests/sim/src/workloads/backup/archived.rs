//! The workload `archive`: that of backups with a pipeline and purges, whose backups are extracted from the archive.

use std::{cell::RefCell, collections::BTreeMap, fs::File, ops::Range, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use skein_client::{BackupSummary, Message, QueueSettings, Retention};
use skein_node_service_archive::{Cut, Target};
use tokio::time;

use super::{
    Workload,
    ledger::{Backup, Ledger, Purge},
    pipeline, restore, transfers,
};
use crate::{
    archive::{self, INTERVAL, Image, bucket},
    clients::Clients,
    system, trace,
    world::{Fault, World},
};

const PAUSE_MAX: Duration = Duration::from_secs(4);

/// How often the ledger is copied, if it has changed. The clients cannot know when a cut is taken.
const COPY_EVERY: Duration = Duration::from_millis(20);

thread_local! {
    static LEDGERS: RefCell<BTreeMap<Duration, Ledger>> = RefCell::default();
    static PURGES: RefCell<Vec<Purge>> = RefCell::default();
    static EXTRACTED: RefCell<Vec<Backup>> = RefCell::default();
}

pub(crate) async fn run(cx: &Clients) -> Result<()> {
    let workload = Workload::create(cx).await?;
    cx.retry("creating the pipeline", async || pipeline::create_queues(cx).await).await?;
    let Workload { ledger, is_transferring, .. } = &workload;
    let copy = || {
        LEDGERS.with_borrow_mut(|copies| {
            if copies.values().next_back().map(Ledger::event_count) != Some(ledger.borrow().event_count()) {
                copies.insert(system::now(), ledger.borrow().clone());
            }
        });
    };
    let copying = async {
        loop {
            copy();
            time::sleep(COPY_EVERY).await;
        }
    };
    tokio::select! {
        biased;
        failed = workload.consume() => failed?,
        failed = transfers::run(cx, ledger, is_transferring) => failed?,
        failed = Box::pin(pipeline::run(cx, ledger, is_transferring.subscribe())) => failed?,
        () = Box::pin(work_in_bursts(&workload)) => {}
        () = copying => {}
    }
    copy();
    Ok(())
}

/// Keeps the backup of a cut for [`restore_all`], if this workload had its queues by then.
pub(crate) fn add_cut(file: File, summary: BackupSummary, during: Range<Duration>) {
    let ledgers = LEDGERS.with_borrow(|copies| {
        let (_, before) = copies.range(..during.start).next_back()?;
        let (_, after) = copies.range(..=during.end + 2 * COPY_EVERY).next_back()?;
        Some((before.clone(), after.clone()))
    });
    let backup = ledgers.map(|(before, after)| Backup { file, summary, during, before, after, undone: None });
    EXTRACTED.with_borrow_mut(|extracted| extracted.extend(backup));
}

/// Keeps a backup from just before a purge, if the image has one around which all cuts are whole.
pub(crate) async fn add_purge(image: &Image, faults: &[Fault]) -> Result<()> {
    let is_archived = |purge: &Purge| {
        let periods = || image.cuts.iter().map(|cut| archive::period_of(cut, faults));
        let first = periods().rposition(|period| period.end < purge.during.start)?;
        let last = periods().position(|period| period.start > purge.during.end)?;
        Some(image.cuts[first..=last].iter().all(Cut::is_whole))
    };
    let found = PURGES.with_borrow_mut(|purges| {
        let index = purges.iter().position(|purge| is_archived(purge) == Some(true))?;
        Some(purges.remove(index))
    });
    let Some(purge) = found else { return Ok(()) };
    let removal = image.history.removals(Some(&purge.queue), u64::MAX, usize::MAX).await?.pop();
    let removal = removal.with_context(|| format!("the archive does not list {purge:?}"))?;
    let target = Target::before(&image.history, &removal).await?;
    let (file, summary) = image.extract(&target).await.with_context(|| format!("before {purge:?}"))?;
    let (during, before, after) = (purge.during.clone(), Ledger::default(), Ledger::default());
    EXTRACTED.with_borrow_mut(|all| {
        all.push(Backup { file, summary, during, before, after, undone: Some(purge) });
    });
    Ok(())
}

pub(super) fn restore_all(world: &World) -> Result<()> {
    for backup in EXTRACTED.take() {
        let what = format!("restoring the archive as of {:?}", backup.during);
        trace::note(&what);
        restore::run(world, &backup, false).context(what)?;
    }
    Ok(())
}

/// Entries cost CPU time, so the clients rest except around the cuts that images end with.
async fn work_in_bursts(workload: &Workload<'_>) {
    let cx = workload.cx;
    while cx.is_running() {
        pipeline::feed(cx, &workload.ledger).await;
        _ = time::timeout(rand::random_range(Duration::ZERO..PAUSE_MAX), cx.until_healed()).await;
        until_next_cut().await;
        time::sleep(INTERVAL / 2).await;
        workload.is_transferring.send_replace(true);
        let cutting = async {
            until_next_cut().await;
            archive::take_image();
            workload.is_transferring.send_replace(false);
        };
        // A purge that fails promises nothing.
        let ((), (), purged) = futures::join!(cutting, workload.publish(), purge(cx));
        PURGES.with_borrow_mut(|purges| purges.extend(purged));
    }
}

async fn until_next_cut() {
    let (count, deadline) = (bucket::cut_count(), system::now() + 3 * INTERVAL);
    while bucket::cut_count() == count && system::now() < deadline {
        time::sleep(COPY_EVERY).await;
    }
}

/// Purges a new queue among publishes, some of which may share the purge's entry.
async fn purge(cx: &Clients) -> Result<Purge> {
    let queue = format!("purged-{}", system::now().as_millis());
    cx.client
        .create_queue(&queue, QueueSettings { retention: Retention::Limits, ..QueueSettings::default() })
        .await?;
    let pause = || time::sleep(rand::random_range(Duration::ZERO..cx.world.sync_time));
    let send = async || {
        pause().await;
        let message = Message::new(rand::random::<u64>().to_string());
        anyhow::Ok((cx.client.send(&queue, vec![message.clone()]).await?.get(), message.body))
    };
    let (first, start) = (send().await, system::now());
    let purging = async {
        pause().await;
        cx.client.purge_queue(&queue).await
    };
    let (sent, count) = futures::join!(join_all((0..6).map(|_| send())), purging);
    let (count, during) = (count?, start..system::now());
    ensure!(cx.client.get_queue(&queue).await?.first_offset.get() == count, "the purge was repeated");
    let mut bodies: BTreeMap<_, _> = sent.into_iter().chain([first]).collect::<Result<_>>()?;
    bodies.retain(|offset, _| *offset < count);
    Ok(Purge { queue, during, bodies })
}
