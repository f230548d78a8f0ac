//! Measures three real nodes with some retained data, and then with ten times as much. It is no simulation, and is in
//! this package because it needs the node's test support.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program's output")]

use std::{fs, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use futures::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};
use skein_client::{Message, Producer, QueueSettings, Retention, ShardId};
use skein_cluster_tests::{
    checkpoints,
    cluster::{Cluster, Setup},
    faults::files::copy_files,
    wait,
};
use skein_node_raft::testing::bodiless::{self, BATCH_BYTES, ENTRY_BATCHES};
use skein_node_storage::log;
use tokio::time::{self, Instant};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SHARDS: u32 = 8;
const GB: f64 = 1e9;
/// The node that is killed and started.
const VICTIM: u64 = 1;
const RESTARTS: usize = 5;
const START_LIMIT: Duration = Duration::from_secs(300);
/// The load under which confirms are timed. Within 10 s, it triggers checkpoints and a compaction pass.
const BATCHES_PER_S: u32 = 2_000;

static BODY: [u8; BATCH_BYTES as usize] = [7; _];

/// Measures three nodes with some retained data, and with ten times as much. SKEIN_NODE_BIN names their program.
#[derive(Parser)]
struct Options {
    /// The smaller size, in GB on each node.
    #[arg(long)]
    gb: f64,
    /// Write only pages and indexes, and leave holes for the bodies. Scrubbing is off.
    #[arg(long)]
    bodiless: bool,
    /// How many queues share the data.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(i64::from(SHARDS)..))]
    queues: u32,
    /// For how many seconds confirms are timed. Idle nodes are watched three times as long.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    seconds: u32,
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    let settings = if options.bodiless { "[log]\nscrub_bytes_per_s = 0\n" } else { "" }.to_owned();
    let mut cluster = Cluster::start_with(&Setup { shards: SHARDS, settings, ..Setup::default() }).await?;
    let client = cluster.admin_client().await?;
    for queue in 0..options.queues {
        let settings = QueueSettings { retention: Retention::Limits, ..QueueSettings::default() };
        client.create_queue(&name(queue), settings).await?;
    }
    let small = grow(&mut cluster, &options, options.gb).await.with_context(|| cluster.log_tails())?;
    let large = grow(&mut cluster, &options, 9.0 * options.gb).await.with_context(|| cluster.log_tails())?;
    println!("| | {} GB | {} GB | ratio |\n|---|--:|--:|--:|", options.gb, 10.0 * options.gb);
    for ((what, small), (_, large)) in small.into_iter().zip(large) {
        println!("| {what} | {small:.1} | {large:.1} | {:.1} |", large / small);
    }
    Ok(())
}

/// Adds data, and takes all measurements.
async fn grow(cluster: &mut Cluster, options: &Options, gb: f64) -> Result<Vec<(&'static str, f64)>> {
    let (begun, batch_count) = (Instant::now(), (gb * GB) as u64 / u64::from(BATCH_BYTES));
    if options.bodiless {
        fill_bodiless(cluster, batch_count).await?;
    } else {
        fill(&producers(cluster, options).await?, batch_count).await?;
        checkpoints::compare(cluster).await?;
        cluster.kill(VICTIM)?;
    }
    eprintln!("added {gb} GB in {:.0?}", begun.elapsed());
    let first_start = start(cluster, &[VICTIM]).await?;
    let producers = producers(cluster, options).await?;
    let (mut failovers, mut starts, mut start_cpu) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..RESTARTS {
        cluster.make_leader(&name(0), VICTIM).await?;
        producers[0].send(batch()).await?.await?;
        let killed = Instant::now();
        // Does not wait for the process to exit, since that is not part of the failover time.
        kill_process(
            Pid::from_raw(cluster.process(VICTIM)?.id().try_into()?).context("no id")?,
            Signal::KILL,
        )?;
        producers[0].send(batch()).await?.await?;
        failovers.push(killed.elapsed());
        cluster.wait_ended(VICTIM, START_LIMIT).await?;
        starts.push(start(cluster, &[VICTIM]).await?);
        start_cpu.push(cluster.process(VICTIM)?.cpu_time()?);
    }
    let confirms = confirm_times(&producers, options.seconds).await?;
    let cpu_time =
        || cluster.running().iter().map(|node| cluster.process(*node)?.cpu_time()).sum::<Result<Duration>>();
    let (before, idle) = (cpu_time()?, Duration::from_secs(3) * options.seconds);
    time::sleep(idle).await;
    let idle_cpu = (cpu_time()? - before).div_duration_f64(idle);
    let (memory_kib, file_count) = footprint(cluster)?;
    Ok(vec![
        ("files in a node's log", fs::read_dir(cluster.data_dir(VICTIM)?.join("log"))?.count() as f64),
        ("first start after the data was written, ms", quantile_ms(vec![first_start], 0)),
        ("later starts, median, ms", quantile_ms(starts, 50)),
        ("their CPU time, ms", quantile_ms(start_cpu, 50)),
        ("failover, median, ms", quantile_ms(failovers, 50)),
        ("confirms, p99, ms", quantile_ms(confirms, 99)),
        ("idle CPU of all nodes, % of a core", 100.0 * idle_cpu),
        ("resident memory of the largest node, MiB", memory_kib as f64 / 1_024.0),
        ("most open files of a node", file_count as f64),
    ])
}

async fn fill(producers: &[Producer], batch_count: u64) -> Result<()> {
    let filled = producers.iter().map(async |producer| {
        for _ in 0..batch_count / producers.len() as u64 {
            drop(producer.send(batch()).await?);
        }
        anyhow::Ok(producer.flush().await?)
    });
    try_join_all(filled).await.map(drop)
}

/// Extends the nodes' logs and checkpoints while they are down. Starts all but the victim again.
async fn fill_bodiless(cluster: &mut Cluster, batch_count: u64) -> Result<()> {
    checkpoints::compare(cluster).await?;
    let nodes = cluster.node_ids();
    // Pauses all nodes before killing any, so that no election adds an entry.
    nodes.iter().try_for_each(|node| cluster.process(*node)?.pause())?;
    nodes.iter().try_for_each(|node| cluster.kill(*node))?;
    let dirs: Vec<_> = nodes.iter().map(|node| cluster.data_dir(*node)).collect::<Result<_>>()?;
    let shards: Vec<_> = (1..=SHARDS).map(ShardId::new).collect();
    let (count, entry_bytes) =
        (batch_count / u64::from(ENTRY_BATCHES * SHARDS), (ENTRY_BATCHES * BATCH_BYTES) as usize);
    let ends: Vec<_> =
        dirs.iter().map(|dir| log::bodiless::extend(&dir.join("log"), &shards, count, entry_bytes)).collect();
    ensure!(ends.iter().all(|end| *end == ends[0]), "the nodes were not idle when they were stopped");
    let copy = tempfile::tempdir()?;
    copy_files(&dirs[0].join("checkpoint"), copy.path())?;
    let store = log::bodiless::open_checkpoints(copy.path());
    thread::scope(|scope| {
        shards.iter().zip(&ends[0]).try_for_each(|(&shard, &last)| {
            let checkpoint = store.shard(shard)?;
            scope.spawn(move || bodiless::extend(shard, &checkpoint, last, count));
            anyhow::Ok(())
        })
    })?;
    drop(store);
    dirs.iter().try_for_each(|dir| copy_files(copy.path(), &dir.join("checkpoint")))?;
    drop(copy);
    // Otherwise the measured start time would include flushing these files.
    rustix::fs::sync();
    start(cluster, &nodes[1..]).await.map(drop)
}

/// Returns how long the nodes took to be ready.
async fn start(cluster: &mut Cluster, nodes: &[u64]) -> Result<Duration> {
    let begun = Instant::now();
    nodes.iter().try_for_each(|node| cluster.restart(*node))?;
    for node in nodes {
        let is_ready = async || cluster.is_ready(*node).await?.then_some(()).context("it is not ready");
        wait::until("a node to start", START_LIMIT, is_ready).await?;
    }
    let elapsed = begun.elapsed();
    cluster.wait_whole().await?;
    Ok(elapsed)
}

/// Publishes at a steady rate, and times each confirm from when its batch was due.
async fn confirm_times(producers: &[Producer], seconds: u32) -> Result<Vec<Duration>> {
    fill(producers, producers.len() as u64).await?;
    let (mut ticks, mut confirms) = (time::interval(Duration::from_secs(1) / BATCHES_PER_S), Vec::new());
    for (_, producer) in (0..BATCHES_PER_S * seconds).zip(producers.iter().cycle()) {
        let due = ticks.tick().await;
        let confirm = producer.send(batch()).await?;
        confirms.push(tokio::spawn(async move { confirm.await.map(|_| due.elapsed()) }));
    }
    Ok(try_join_all(confirms).await?.into_iter().collect::<Result<_, _>>()?)
}

/// Returns the highest resident memory (in KiB) and the highest number of open files among the nodes.
fn footprint(cluster: &Cluster) -> Result<(u64, usize)> {
    cluster.running().into_iter().try_fold((0, 0), |(memory_kib, file_count), node| {
        let id = cluster.process(node)?.id();
        let status = fs::read_to_string(format!("/proc/{id}/status"))?;
        let resident =
            status.split_whitespace().skip_while(|word| *word != "VmRSS:").nth(1).context("no VmRSS")?;
        Ok((
            memory_kib.max(resident.parse()?),
            file_count.max(fs::read_dir(format!("/proc/{id}/fd"))?.count()),
        ))
    })
}

async fn producers(cluster: &Cluster, options: &Options) -> Result<Vec<Producer>> {
    let client = cluster.admin_client().await?;
    let build = |queue| client.producer(name(queue)).batch_messages(1).window_messages(16).build();
    Ok(try_join_all((0..options.queues).map(build)).await?)
}

fn batch() -> Message {
    Message::new(Bytes::from_static(&BODY))
}

fn name(queue: u32) -> String {
    format!("events-{queue}")
}

fn quantile_ms(mut times: Vec<Duration>, percent: usize) -> f64 {
    times.sort_unstable();
    times[times.len() * percent / 100].as_secs_f64() * 1e3
}
