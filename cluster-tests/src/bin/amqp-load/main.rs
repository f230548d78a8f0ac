//! Loads any AMQP broker with confirmed publishes to quorum queues, consumes them, and prints the rates as JSON.
//! `cargo xtask amqp bench` runs it against Skein and RabbitMQ.
#![expect(clippy::print_stdout, reason = "a command line program talks to its terminal")]

mod client;

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Parser;
use skein_amqp::{
    AMQPClass, Ack, Payload, Publish, Published, encode,
    protocol::{basic, confirm, queue},
    types::{AMQPValue, FieldTable},
};
use tokio::{
    io::AsyncReadExt as _,
    task::JoinSet,
    time::{self, Instant},
};

use self::client::{Client, FRAMING};

/// The property flags and the list that say only: `delivery_mode` 2.
const PERSISTENT: &[u8] = &[0x10, 0, 2];

const PREFETCH: u16 = 2_000;

/// Loads an AMQP broker. Each queue has one publisher and one consumer, each on its own connection.
#[derive(Parser)]
struct Arguments {
    /// The nodes. Queues are declared through, and used at, one after the other.
    #[arg(long, value_delimiter = ',', required = true)]
    nodes: Vec<SocketAddr>,
    /// What the names of the queues begin with.
    #[arg(long, default_value = "load")]
    name: String,
    /// The number of queues.
    #[arg(long, default_value_t = 3)]
    queues: usize,
    /// The most unconfirmed messages of each publisher.
    #[arg(long, default_value_t = 512)]
    window: usize,
    /// The size of a body, in bytes.
    #[arg(long, default_value_t = 1_024)]
    size: usize,
    /// For how long to measure, after half as long a warm-up.
    #[arg(long, default_value_t = 8)]
    seconds: u64,
    /// Instead, opens this many connections with a channel each, prints a line, and holds them until the input ends.
    #[arg(long)]
    idle: Option<usize>,
}

/// What has happened since the warm-up.
#[derive(Default)]
struct Tally {
    confirm_times: Vec<Duration>,
    consumed: u64,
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
    let Some(count) = arguments.idle else { return measure(&arguments).await };
    let mut held = Vec::new();
    for &node in arguments.nodes.iter().cycle().take(count) {
        held.push(Client::connect(node, 1 << 10).await?);
    }
    println!("{} connections are open", held.len());
    tokio::io::stdin().read_to_end(&mut Vec::new()).await?;
    Ok(())
}

async fn measure(arguments: &Arguments) -> Result<()> {
    let mut pairs = Vec::new();
    for (number, &node) in arguments.nodes.iter().cycle().take(arguments.queues).enumerate() {
        let name = format!("{}-{number}", arguments.name);
        pairs.push((prepare(node, &name).await?, name));
    }
    let (tally, mut tasks) = (SharedTally::default(), JoinSet::new());
    let body = Bytes::from(vec![b'x'; arguments.size]);
    for ((publisher, consumer), name) in pairs {
        let to = Publish { routing_key: name.into(), ..Publish::default() };
        let message = Published::new(to, Bytes::from_static(PERSISTENT), body.clone());
        tasks.spawn(publish(publisher, message, arguments.window, tally.clone()));
        tasks.spawn(consume(consumer, tally.clone()));
    }
    let length = Duration::from_secs(arguments.seconds);
    let measuring = async {
        time::sleep(length / 2).await;
        *tally.lock() = Tally::default();
        let begun = Instant::now();
        time::sleep(length).await;
        (std::mem::take(&mut *tally.lock()), begun.elapsed().as_secs_f64())
    };
    let (Tally { mut confirm_times, consumed }, seconds) = tokio::select! {
        measured = measuring => measured,
        Some(ended) = tasks.join_next() => return ended?,
    };
    confirm_times.sort_unstable();
    let median = confirm_times.get(confirm_times.len() / 2).context("nothing was confirmed")?;
    let report = serde_json::json!({
        "confirmed_per_s": confirm_times.len() as f64 / seconds,
        "consumed_per_s": consumed as f64 / seconds,
        "confirm_median_ms": median.as_secs_f64() * 1e3,
    });
    println!("{report}");
    Ok(())
}

/// Declares a queue, and returns its publisher and its consumer.
async fn prepare(node: SocketAddr, name: &str) -> Result<(Client, Client)> {
    let (mut publisher, mut consumer) =
        (Client::connect(node, 1 << 10).await?, Client::connect(node, 1 << 17).await?);
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    let declare = queue::Declare { queue: name.into(), durable: true, arguments, ..Default::default() };
    publisher.call(&AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await?;
    publisher.call(&AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default()))).await?;
    let qos = basic::Qos { prefetch_count: PREFETCH, global: false };
    consumer.call(&AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await?;
    let subscribe = basic::Consume { queue: name.into(), ..Default::default() };
    consumer.call(&AMQPClass::Basic(basic::AMQPMethod::Consume(subscribe))).await?;
    Ok((publisher, consumer))
}

async fn publish(mut client: Client, message: Published, window: usize, tally: SharedTally) -> Result<()> {
    // When each message from `first_tag` on was sent; `None` once it is confirmed.
    let (mut sent, mut first_tag) = (VecDeque::new(), 1);
    loop {
        let now = Instant::now();
        for _ in sent.len()..window {
            encode::publish(&mut client.output, FRAMING, &message);
            sent.push_back(Some(now));
        }
        client.exchange().await?;
        let (now, mut tally) = (Instant::now(), tally.lock());
        while let Some(frame) = client.next_frame()? {
            let Payload::Ack(Ack { delivery_tag, multiple }) = frame else { bail!("no confirm: {frame:?}") };
            let last = usize::try_from(delivery_tag - first_tag)?;
            let confirmed = sent.range_mut(if multiple { 0 } else { last }..=last);
            tally.confirm_times.extend(confirmed.filter_map(Option::take).map(|at| now - at));
        }
        while sent.pop_front_if(|at| at.is_none()).is_some() {
            first_tag += 1;
        }
    }
}

/// Acks each message by itself, as most applications do.
async fn consume(mut client: Client, tally: SharedTally) -> Result<()> {
    loop {
        client.exchange().await?;
        let mut tally = tally.lock();
        while let Some(frame) = client.next_frame()? {
            if let Payload::Deliver(deliver) = frame {
                encode::ack(&mut client.output, FRAMING.channel, deliver.delivery_tag, false);
                tally.consumed += 1;
            }
        }
    }
}
