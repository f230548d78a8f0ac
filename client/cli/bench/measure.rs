//! Runs a measurement: connects all clients, starts them together, warms up, measures, and waits for the rest.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_client::{Client, ClientBuilder, Consumer, Producer, Topology};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{self, Instant},
};

use super::{
    BenchArgs, SETUP_CALLS_MAX,
    load::{self, ConsumerStats, Counters, ProducerConfig, ProducerStats},
    processes::Processes,
    queues::Queues,
    replication::Scrape,
    report::Report,
    tally::Verdict,
    tell_phase,
};
use crate::{interrupt::interrupted, output::Output};

/// How long to wait without progress after publishing has ended, before missing messages count as lost. A failover
/// takes less, and waiting out the default lease would take too long for a measurement.
const DRAIN_IDLE_MAX: Duration = Duration::from_secs(10);

/// How often the drain checks whether everything has arrived.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The producers and consumers, before any message is sent.
pub(super) struct Clients {
    producers: Vec<Producer>,
    /// The consumers of each group.
    consumers: Vec<Vec<Consumer>>,
}

/// The load while it runs.
struct Load {
    counters: Arc<Counters>,
    publishing: watch::Sender<bool>,
    consuming: watch::Sender<bool>,
    producers: JoinSet<anyhow::Result<ProducerStats>>,
    /// The consumers of each group.
    consumers: Vec<JoinSet<anyhow::Result<ConsumerStats>>>,
}

/// Builds all clients before any of them sends. On a saturated cluster, building each would take as long as a confirm.
pub(super) async fn connect(
    builder: &ClientBuilder,
    args: &BenchArgs,
    queues: &Queues,
) -> anyhow::Result<Clients> {
    // Consumers have connections of their own, so that deliveries do not delay confirms.
    let shared = &builder.clone().connect().await?;
    let mut consumers = Vec::new();
    for group in &queues.groups {
        let built = stream::iter(0..args.consumers).map(|index| async move {
            let consumer = client(builder, shared, args).await?.consumer(queues.queue_of(index), group);
            anyhow::Ok(consumer.credit_messages(args.credit).build().await?)
        });
        consumers.push(built.buffered(SETUP_CALLS_MAX).try_collect::<Vec<_>>().await?);
    }
    let shared = &builder.clone().connect().await?;
    let built = stream::iter(0..args.producers).map(|index| async move {
        let producer = client(builder, shared, args).await?.producer(queues.destination_of(index));
        anyhow::Ok(producer.window_messages(args.window).window_bytes(usize::MAX).build().await?)
    });
    Ok(Clients { producers: built.buffered(SETUP_CALLS_MAX).try_collect().await?, consumers })
}

async fn client(builder: &ClientBuilder, shared: &Client, args: &BenchArgs) -> anyhow::Result<Client> {
    if !args.connection_per_client {
        return Ok(shared.clone());
    }
    let connected = Box::pin(builder.clone().connect()).await;
    connected.context("a client cannot connect; each needs a file descriptor for every node, see ulimit -n")
}

/// Reads the metrics of the nodes in `topology`, if there is one.
pub(super) async fn measure(
    clients: Clients,
    topology: Option<&Topology>,
    args: &BenchArgs,
    output: &Output,
) -> anyhow::Result<Report> {
    let mut processes = Processes::new(&args.pids)?;
    let mut load = Load::start(clients, args);
    tell_phase("warming up", output)?;
    tokio::select! {
        () = time::sleep(args.warmup) => {}
        () = interrupted() => bail!("interrupted before anything was measured"),
    }
    // The scrapes lie outside the measured time, so that their own cost does not count.
    let first_scrape = Scrape::read(topology, &load.counters).await;
    let before = processes.sample().context("cannot read the processes given by --pids")?;
    let (started, warmed_up) = (Instant::now(), load.counters.begin_measuring());
    tell_each_second(&load.counters, &mut processes, started, args.seconds, output).await?;
    let (measured_for, counts) = (started.elapsed(), load.counters.snapshot().since(warmed_up));
    let after = processes.sample()?;
    let replication = match first_scrape {
        Some(first) => Scrape::read(topology, &load.counters).await.map(|last| last.since(&first)),
        None => None,
    };

    load.publishing.send_replace(false);
    tell_phase("waiting for the messages in flight", output)?;
    let published = collect(&mut load.producers).await?;
    if args.consumers > 0 {
        tokio::select! {
            () = drain(&load.counters, &published, args.groups) => {}
            () = interrupted() => {}
        }
    }
    load.consuming.send_replace(false);
    let mut verdict = (args.consumers > 0).then(Verdict::default);
    for group in &mut load.consumers {
        let consumed = collect(group).await?;
        verdict = verdict.map(|verdict| verdict.and(Verdict::of(&published, &consumed)));
    }
    Ok(Report {
        measured_for,
        counts,
        confirm: load.counters.confirm.merged(),
        end_to_end: load.counters.end_to_end.merged(),
        gap_max: load.counters.gap_max(),
        verdict,
        failed_count: published.iter().map(|published| published.failed_count).sum(),
        failure: published.into_iter().find_map(|published| published.failure),
        usage: (!args.pids.is_empty()).then(|| processes.usage(&before, &after)),
        replication: replication.unwrap_or_default(),
        body_bytes: args.size,
        replayed: None,
    })
}

impl Load {
    fn start(clients: Clients, args: &BenchArgs) -> Self {
        let mut load = Self {
            counters: Arc::new(Counters::new()),
            publishing: watch::Sender::new(true),
            consuming: watch::Sender::new(true),
            producers: JoinSet::new(),
            consumers: Vec::new(),
        };
        for group in clients.consumers {
            let mut consumers = JoinSet::new();
            for (index, consumer) in (0..).zip(group) {
                let (counters, consuming) = (Arc::clone(&load.counters), load.consuming.subscribe());
                consumers.spawn(load::consume(consumer, index, args.producers, counters, consuming));
            }
            load.consumers.push(consumers);
        }
        // Stagger the producers, so that a fixed rate is not sent in bursts.
        let time_for = |messages: u32| args.rate.map(|rate| Duration::from_secs(messages.into()) / rate);
        let (started, interval) = (Instant::now(), time_for(args.producers));
        for (index, producer) in (0..).zip(clients.producers) {
            let first_due = (started + time_for(index).unwrap_or_default()).into_std();
            let config = ProducerConfig {
                index,
                body_bytes: args.size,
                window: args.window,
                first_due,
                interval,
                shape: args.shape,
            };
            let (counters, publishing) = (Arc::clone(&load.counters), load.publishing.subscribe());
            load.producers.spawn(load::publish(producer, config, counters, publishing));
        }
        load
    }
}

async fn tell_each_second(
    counters: &Counters,
    processes: &mut Processes,
    started: Instant,
    seconds: u64,
    output: &Output,
) -> anyhow::Result<()> {
    let mut before = counters.snapshot();
    for second in 1..=seconds {
        tokio::select! {
            () = time::sleep_until(started + Duration::from_secs(second)) => {}
            _ = interrupted() => return Ok(()),
        }
        let now = counters.snapshot();
        processes.sample()?;
        output.progress_line(&format!(
            "{second:>3} s  sent {:>9}/s  confirmed {:>9}/s  received {:>9}/s",
            now.sent_count - before.sent_count,
            now.confirmed_count - before.confirmed_count,
            now.received_count - before.received_count,
        ))?;
        before = now;
    }
    Ok(())
}

/// Waits until everything confirmed was received, or nothing new arrives any more.
async fn drain(counters: &Counters, published: &[ProducerStats], groups: u32) {
    let matching_count: u64 = published.iter().map(|published| published.confirmed.count()).sum();
    let confirmed_count = matching_count * u64::from(groups);
    let mut seen = counters.snapshot();
    let mut last_progress = Instant::now();
    while seen.received_count < confirmed_count && last_progress.elapsed() < DRAIN_IDLE_MAX {
        time::sleep(DRAIN_CHECK_INTERVAL).await;
        let now = counters.snapshot();
        if now != seen {
            seen = now;
            last_progress = Instant::now();
        }
    }
}

async fn collect<T: 'static>(tasks: &mut JoinSet<anyhow::Result<T>>) -> anyhow::Result<Vec<T>> {
    let mut results = Vec::new();
    while let Some(result) = tasks.join_next().await {
        results.push(result.context("a part of the load has failed")??);
    }
    Ok(results)
}
