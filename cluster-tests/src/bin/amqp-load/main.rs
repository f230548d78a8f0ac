//! Loads any AMQP broker with confirmed publishes to quorum queues, consumes them, and prints the rates as JSON.
//! `cargo xtask bench` runs it against Skein and RabbitMQ.
#![expect(clippy::print_stdout, reason = "a command line program talks to its terminal")]

mod client;
mod queues;
mod roles;
#[path = "../../../../client/cli/bench/timer.rs"]
mod timer;

use std::{
    collections::VecDeque,
    net::SocketAddr,
    num::{NonZeroU32, NonZeroUsize},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use tokio::{
    io::AsyncReadExt as _,
    task::JoinSet,
    time::{self, Instant},
};

use self::{
    client::Client,
    queues::Queues,
    roles::{Consumer, Publisher},
    timer::Timer,
};

/// How long to wait for a confirm after the measured span. A failover takes less.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Loads an AMQP broker. Each publisher and each consumer has its own connection.
#[derive(Parser)]
struct Arguments {
    /// The nodes. Queues are assigned to them round-robin, and each is declared and used through its node.
    #[arg(long, value_delimiter = ',', required = true)]
    nodes: Vec<SocketAddr>,
    /// Publish and consume over AMQP 1.0. Queues are still declared over 0-9-1.
    #[arg(long, conflicts_with_all = ["bindings", "idle"])]
    amqp1: bool,
    /// The prefix of the queue names.
    #[arg(long, default_value = "load")]
    name: String,
    /// The number of queues.
    #[arg(long, default_value_t = 3)]
    queues: usize,
    /// The number of publishers; by default, one for each queue.
    #[arg(long)]
    producers: Option<u32>,
    /// The number of consumers; by default, one for each queue.
    #[arg(long)]
    consumers: Option<usize>,
    /// Publish to a topic exchange with this many bindings; each message matches one of them.
    #[arg(long)]
    bindings: Option<NonZeroUsize>,
    /// Messages a second, of all publishers together. Latency then counts from when a message was due.
    #[arg(long)]
    rate: Option<NonZeroU32>,
    /// The most unconfirmed messages of each publisher.
    #[arg(long, default_value_t = 512)]
    window: usize,
    /// The size of a body, in bytes.
    #[arg(long, default_value_t = 1_024)]
    size: usize,
    /// For how long to measure, after the warm-up.
    #[arg(long, default_value_t = 8)]
    seconds: u64,
    /// The seconds of the warm-up; by default, half of those that are measured.
    #[arg(long)]
    warmup: Option<u64>,
    /// Print the lines `begin` and `end` around the measured span.
    #[arg(long)]
    marks: bool,
    /// Delete the queues afterwards.
    #[arg(long)]
    delete: bool,
    /// Only declare the queues, without any load.
    #[arg(long)]
    declare: bool,
    /// Instead of a load, open this many connections with a channel each, print a line, and keep them open until
    /// standard input ends.
    #[arg(long)]
    idle: Option<usize>,
}

/// Measurements since the warm-up.
#[derive(Default)]
struct Tally {
    confirm_times: Vec<Duration>,
    consumed: u64,
    last_confirm: Option<Instant>,
    gap_max: Duration,
}

/// When a publisher's next message is due, and the interval between its messages.
#[derive(Clone, Copy)]
struct Pace {
    due: Instant,
    interval: Duration,
}

#[derive(Clone, Default)]
struct SharedTally(Arc<Mutex<Tally>>);

impl SharedTally {
    fn lock(&self) -> MutexGuard<'_, Tally> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let Some(count) = arguments.idle else { return run(&arguments).await };
    let mut held = Vec::new();
    for &node in arguments.nodes.iter().cycle().take(count) {
        held.push(Client::connect(node, 1 << 10).await?);
    }
    println!("{} connections are open", held.len());
    tokio::io::stdin().read_to_end(&mut Vec::new()).await?;
    Ok(())
}

async fn run(arguments: &Arguments) -> Result<()> {
    ensure!(arguments.queues > 0, "give at least one queue");
    let queues = Queues(arguments);
    queues.declare().await?;
    if arguments.declare {
        return Ok(());
    }
    let tally = SharedTally::default();
    let mut tasks = start(arguments, &tally).await?;
    tokio::select! {
        report = measure(arguments, &tally) => println!("{}", report?),
        Some(ended) = tasks.join_next() => return ended?,
    }
    tasks.shutdown().await;
    if arguments.delete { queues.delete().await } else { Ok(()) }
}

/// Connects all clients before any of them sends.
async fn start(arguments: &Arguments, tally: &SharedTally) -> Result<JoinSet<Result<()>>> {
    let (queues, mut tasks, mut publishers) = (Queues(arguments), JoinSet::new(), Vec::new());
    for index in 0..arguments.consumers.unwrap_or(arguments.queues) {
        tasks.spawn(consume(queues.consumer(index).await?, tally.clone()));
    }
    let count = arguments.producers.unwrap_or(arguments.queues.try_into()?);
    let body = Bytes::from(vec![b'x'; arguments.size]);
    for index in 0..count {
        publishers.push(queues.publisher(index as usize, &body).await?);
    }
    let started = Instant::now();
    for (index, client) in (0..).zip(publishers) {
        // Publishers are staggered, so that messages do not come in bursts.
        let step = arguments.rate.map(|rate| Duration::from_secs(1) / rate.get());
        let pace = step.map(|step| Pace { due: started + step * index, interval: step * count });
        tasks.spawn(publish(client, index, arguments.window, pace, tally.clone()));
    }
    Ok(tasks)
}

async fn measure(arguments: &Arguments, tally: &SharedTally) -> Result<serde_json::Value> {
    let mark = |line| {
        if arguments.marks {
            println!("{line}");
        }
    };
    let length = Duration::from_secs(arguments.seconds);
    time::sleep(arguments.warmup.map_or(length / 2, Duration::from_secs)).await;
    let begun = Instant::now();
    *tally.lock() = Tally { last_confirm: Some(begun), ..Tally::default() };
    mark("begin");
    time::sleep(length).await;
    let (mut times, consumed) = {
        let mut tally = tally.lock();
        (std::mem::take(&mut tally.confirm_times), tally.consumed)
    };
    let (ended, seconds) = (Instant::now(), begun.elapsed().as_secs_f64());
    mark("end");
    // Wait for the next confirm, so that a gap that began in the measured span counts in full.
    while tally.lock().confirm_times.is_empty() {
        ensure!(ended.elapsed() < SILENCE_MAX, "confirms have stopped");
        time::sleep(Duration::from_millis(10)).await;
    }
    times.sort_unstable();
    let ms = |percent: usize| {
        let time = times.get(times.len() * percent / 100).context("nothing was confirmed")?;
        anyhow::Ok(time.as_secs_f64() * 1e3)
    };
    Ok(serde_json::json!({
        "confirmed_per_s": times.len() as f64 / seconds,
        "received_per_s": consumed as f64 / seconds,
        "confirm_ms": { "p50": ms(50)?, "p99": ms(99)? },
        "gap_ms_max": tally.lock().gap_max.as_secs_f64() * 1e3,
    }))
}

async fn publish(
    mut client: Publisher,
    index: u32,
    window: usize,
    mut pace: Option<Pace>,
    tally: SharedTally,
) -> Result<()> {
    // When each message from `first` on was due; `None` once it is confirmed.
    let (mut sent, mut first) = (VecDeque::new(), 0);
    let mut timer = Timer::for_producer(index);
    loop {
        let now = Instant::now();
        while sent.len() < window && pace.is_none_or(|pace| pace.due <= now) {
            client.push(first + sent.len());
            sent.push_back(Some(pace.map_or(now, |pace| pace.due)));
            pace = pace.map(|pace| Pace { due: pace.due + pace.interval, ..pace });
        }
        client.send().await?;
        match pace.filter(|_| sent.len() < window) {
            Some(pace) => {
                tokio::select! {
                    () = timer.sleep_until(pace.due.into_std()) => {}
                    received = client.receive() => received?,
                }
            }
            None => client.receive().await?,
        }
        let (now, mut tally) = (Instant::now(), tally.lock());
        while let Some(numbers) = client.next_confirm()? {
            let confirmed = sent.range_mut(numbers.start().saturating_sub(first)..=numbers.end() - first);
            tally.confirm_times.extend(confirmed.filter_map(Option::take).map(|at| now - at));
            let gap = now - tally.last_confirm.replace(now).unwrap_or(now);
            tally.gap_max = tally.gap_max.max(gap);
        }
        while sent.pop_front_if(|at| at.is_none()).is_some() {
            first += 1;
        }
    }
}

async fn consume(mut client: Consumer, tally: SharedTally) -> Result<()> {
    loop {
        let count = client.consume().await?;
        tally.lock().consumed += count;
    }
}
