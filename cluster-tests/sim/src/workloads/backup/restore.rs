//! Restores a backup into a new cluster. During the restore, each node must show either all of the backup or nothing.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    mem::{self, ManuallyDrop},
    os::fd::AsRawFd as _,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{
    TryStreamExt as _,
    future::{join_all, try_join_all},
};
use rand::seq::IteratorRandom as _;
use skein_client::{BackupFile, Offset};
use skein_cluster_tests::recorder::Recorder;
use skein_proto::broker::{GetQueueRequest, ListQueuesRequest, queues_client::QueuesClient};
use tokio::time;

use super::ledger::{ACCOUNTS, Backup, Contents, DEAD, GROUP, INPUTS, OUTPUTS, QUEUE};
use crate::{
    clients::{Clients, STEP_LIMIT},
    cluster::{Cluster, roster},
    network::{CLIENTS, Host, Interface},
    process::Process,
    system, trace,
    world::{Fault, Kind, World},
};

const KINDS: [Kind; 6] =
    [Kind::Crash, Kind::PowerLoss, Kind::Freeze, Kind::CutOff, Kind::ResetConnections, Kind::StalledDisk];

const FAULT_MS_MAX: u64 = 1_500;

/// The time within which a deposed leader steps down. Until then, it may still serve browse requests.
const STEP_DOWN: Duration = Duration::from_millis(500);

/// The non-empty queue lists and the end offsets that nodes showed during a restore.
#[derive(Debug, Default)]
struct Shown {
    lists: BTreeSet<Vec<String>>,
    ends: BTreeSet<u64>,
}

pub(super) fn run(source: &World, backup: &Backup, has_faults: bool) -> Result<()> {
    // The new cluster reuses the ids of nodes that have left the old one.
    roster::with(mem::take);
    let mut world = source.resized(if has_faults { 3 } else { 1 }, rand::random_range(1..=3));
    // A piece is written as one entry, which does not fit into the simulator's smaller segments.
    world.segment_bytes = 4 << 20;
    let (network, faults) = (Interface::default(), RefCell::new(Vec::new()));
    // These are never dropped, since their destructors need their runtimes.
    let mut cluster = ManuallyDrop::new(Cluster::new(world.clone(), network.clone()));
    let process = ManuallyDrop::new(Process::new());
    let mut clients = ManuallyDrop::new(Box::pin(async {
        let cx = Clients::connect(&world, &[], network.of(CLIENTS), &Recorder::start()).await?;
        cx.retry("the cluster to form", async || Ok(cx.client.abort_restore().await?)).await?;
        if has_faults {
            faults.replace((0..rand::random_range(1..=3)).map(|_| draw_fault(&world)).collect());
        }
        let healed_at =
            faults.borrow().iter().map(|fault: &Fault| fault.during.end).max().unwrap_or_default();
        restore_and_check(&cx, backup, healed_at).await
    }));
    let deadline = system::now() + 3 * STEP_LIMIT;
    while !trace::has_failed() {
        system::tick();
        ensure!(system::now() < deadline, "the clients hang");
        apply(&faults.borrow(), &mut cluster);
        cluster.step()?;
        trace::enter(CLIENTS);
        if let Some(outcome) = process.step(clients.as_mut()) {
            return outcome;
        }
    }
    Ok(())
}

fn apply(faults: &[Fault], cluster: &mut Cluster) {
    let now = system::now();
    if faults.iter().any(|fault| [fault.during.start, fault.during.end].contains(&now)) {
        let active: Vec<_> = faults.iter().filter(|fault| fault.during.contains(&now)).collect();
        trace::note(format_args!("FAULTS: {active:?}"));
        cluster.set_faults(&active);
    }
}

/// Returns a whole number of ticks, up to about the time that a restore takes.
fn draw_time(world: &World) -> Duration {
    (2 * world.latency + world.sync_time) * rand::random_range(1..20)
}

fn draw_fault(world: &World) -> Fault {
    let start = system::now() + draw_time(world);
    Fault {
        kind: KINDS[rand::random_range(0..KINDS.len())],
        nodes: (1..=world.nodes).sample(&mut rand::rng(), if rand::random_ratio(1, 4) { 3 } else { 1 }),
        during: start..start + Duration::from_millis(rand::random_range(1..FAULT_MS_MAX)),
    }
}

async fn restore_and_check(cx: &Clients, backup: &Backup, healed_at: Duration) -> Result<()> {
    if let Some(purge) = &backup.undone {
        restore(cx, backup).await?;
        let stored = browse(cx, &purge.queue).await?;
        ensure!(stored == purge.bodies, "undoing {purge:?} gives {stored:?}");
        trace::count("purges undone", 1);
        return Ok(());
    }
    let shown = RefCell::default();
    let restoring = async {
        restore(cx, backup).await?;
        time::sleep((healed_at + STEP_DOWN).saturating_sub(system::now())).await;
        read(cx).await
    };
    let contents = tokio::select! {
        biased;
        contents = Box::pin(restoring) => contents?,
        _ = join_all((1..=cx.world.nodes).map(|node| watch(cx, node, &shown))) => unreachable!("watching never ends"),
    };
    let (shown, Contents { queues, end, .. }) = (shown.take(), &contents);
    let is_whole =
        shown.lists.iter().all(|list| list == queues) && shown.ends.iter().all(|shown| shown == end);
    ensure!(is_whole, "a part of {queues:?} with the end {end} was visible: {shown:?}");
    trace::count("restores", 1);
    if !backup.before.inputs.is_empty() {
        backup.check_pipeline(&drain(cx, INPUTS).await?.1, &browse(cx, OUTPUTS).await?)?;
    }
    backup.check(&contents)
}

async fn restore(cx: &Clients, backup: &Backup) -> Result<()> {
    // The file has no name, so a seed that is killed leaves nothing behind.
    let file = BackupFile::open(format!("/proc/self/fd/{}", backup.file.as_raw_fd()), drop)?;
    if rand::random() {
        _ = time::timeout(draw_time(&cx.world), Box::pin(cx.client.restore(&file, drop))).await;
        if rand::random() {
            trace::count("aborted restores", cx.client.abort_restore().await?.into());
        }
    }
    let restored =
        cx.retry("the restore", async || Ok(Box::pin(cx.client.restore(&file, drop)).await?)).await?;
    trace::count("resumed restores", restored.was_resumed.into());
    Ok(())
}

async fn watch(cx: &Clients, node: Host, shown: &RefCell<Shown>) {
    let mut queues = QueuesClient::new(cx.channel(node));
    loop {
        let listed =
            queues.list_queues(ListQueuesRequest { prefix: QUEUE.to_owned(), ..Default::default() }).await;
        let names: Vec<_> =
            listed.into_iter().flat_map(|list| list.into_inner().queues).map(|queue| queue.name).collect();
        shown.borrow_mut().lists.extend((!names.is_empty()).then_some(names));
        let described = queues.get_queue(GetQueueRequest { name: QUEUE.to_owned() }).await;
        // Without a leader, a node describes its own replica, which may lag.
        let queue = described
            .ok()
            .and_then(|answer| answer.into_inner().queue)
            .filter(|queue| queue.leader_node_id != 0);
        shown.borrow_mut().ends.extend(queue.and_then(|queue| queue.counts).map(|counts| counts.next_offset));
        time::sleep(draw_time(&cx.world)).await;
    }
}

/// Drains a queue. Returns its end offset, and the messages that were delivered to [`GROUP`].
async fn drain(cx: &Clients, queue: &str) -> Result<(u64, BTreeMap<u64, Bytes>)> {
    let mut unsettled = BTreeMap::new();
    let mut consumer = cx.client.consumer(queue, GROUP).build().await?;
    let mut draining = Box::pin(cx.retry("draining", async || {
        let queue = cx.client.get_queue(queue).await?;
        let group = queue.groups.iter().find(|group| group.name == GROUP).context("the group is lost")?;
        ensure!(group.unacked_count + group.dead_letters_waiting_count == 0, "{group:?}");
        Ok(queue.next_offset.get())
    }));
    let end = loop {
        let delivery = tokio::select! {
            biased;
            delivery = consumer.next() => delivery.context("the consumer ended")??,
            end = &mut draining => break end?,
        };
        unsettled.insert(delivery.offset.get(), delivery.message.body.clone());
        drop(delivery.ack());
    };
    Ok((end, unsettled))
}

async fn read(cx: &Clients) -> Result<Contents> {
    let stored = browse(cx, QUEUE).await?;
    let (end, unsettled) = drain(cx, QUEUE).await?;
    let accounts = try_join_all(ACCOUNTS.map(|account| drain(cx, account))).await?;
    let tokens = accounts.into_iter().flat_map(|(_, tokens)| tokens.into_values()).collect();
    // A node that has just recovered may still list no queues.
    let listing = cx.retry("listing", async || {
        let queues = cx.client.list_queues_with_prefix(QUEUE).await?;
        ensure!(!queues.is_empty(), "there are no queues");
        Ok(queues.into_iter().map(|queue| queue.name).collect())
    });
    Ok(Contents { queues: listing.await?, end, stored, unsettled, dead: browse(cx, DEAD).await?, tokens })
}

async fn browse(cx: &Clients, queue: &str) -> Result<BTreeMap<u64, Bytes>> {
    cx.retry("browsing", async || {
        let messages = cx.client.browse(queue, Offset::ZERO, None).await?;
        Ok(messages.map_ok(|stored| (stored.offset.get(), stored.message.body)).try_collect().await?)
    })
    .await
}
