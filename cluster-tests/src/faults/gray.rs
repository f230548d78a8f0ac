//! Injects gray failures, which no kernel reports: silent hosts, broken links, stalled disks, too little CPU time.

use std::{
    fmt,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use clap::ValueEnum;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use rustix::process::{Signal, kill_process};
use skein_client::{Message, Overflow, Producer, QueueSettings, Retention};
use tokio::{task::JoinSet, time};

use crate::{
    cluster::{Cluster, Setup},
    links::Flow,
    mount::DiskKind,
    network::Party,
    process::Process,
};

const LOST_PERCENT: u8 = 10;

/// Half of the round trip of [`GrayFault::Latency`].
const ONE_WAY: Duration = Duration::from_millis(20);

/// How long a node is stopped, and how long it then runs.
const STUTTER_MS: [u64; 2] = [900, 100];

/// How long an overloaded node runs at a time. It is stopped for twice as long, on average.
const OVERLOAD_MS: std::ops::Range<u64> = 50..750;

/// The bulk load: 25 MB/s, for a minute at most.
const BULK_QUEUE: &str = "bulk";
const BULK_BODY_BYTES: usize = 250_000;
const BULK_EVERY: Duration = Duration::from_millis(10);
const BULK_MESSAGES_MAX: usize = 6_000;
const BULK_RETAINED_MESSAGES: u64 = 16;

/// Enough for all of the bulk load, with space to spare.
const DISK_BYTES: u64 = 4 << 30;

/// A fault during which service must continue. Most affect one node, the victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum GrayFault {
    /// All its packets are lost.
    Vanish,
    /// Its process is stopped, while its kernel keeps running.
    Freeze,
    /// Packets between it and its peers are lost.
    CutOff,
    /// Packets from its peers are lost.
    CutIn,
    /// Packets to its peers are lost.
    CutOut,
    /// Packets between it and one peer are lost.
    BrokenLink,
    /// Packets between it and clients are lost.
    NoClients,
    /// A tenth of its packets is lost, in each direction.
    Loss,
    /// It is stopped for 0.9 s of every second.
    Stutter,
    /// Its file system is frozen, under a load of 25 MB/s.
    StalledDisk,
    /// All nodes are stopped at random, two thirds of the time.
    Overload,
    /// It is killed, for comparison.
    Kill,
    /// A round trip between any two nodes takes 40 ms.
    Latency,
}

/// An active fault. It must be lifted or dropped before a node is ended.
#[derive(Debug)]
#[must_use = "some faults end when this is dropped"]
pub struct Injected {
    fault: GrayFault,
    victim: u64,
    throttles: Vec<Throttle>,
    bulk: JoinSet<()>,
}

/// Returns a cluster with default timers that can have these faults, and serves [probes](crate::probes).
/// [`GrayFault::Latency`] needs links, and so cannot share a cluster with faults that lose packets.
pub fn setup(faults: &[GrayFault]) -> Setup {
    let stalls = faults.contains(&GrayFault::StalledDisk);
    let setup = Setup {
        network: faults.iter().any(|fault| !fault.paths(1, &[2]).is_empty()),
        links: faults.contains(&GrayFault::Latency),
        disk: if stalls { DiskKind::Ext4 { bytes: DISK_BYTES } } else { DiskKind::Shared },
        settings: crate::amqp::ADMITS_GUEST.to_owned(),
        variables: vec![("SKEIN_HTTP_API", "true")],
        ..Setup::default()
    };
    setup.with_default_timers()
}

impl GrayFault {
    /// Begins the fault. Any load that belongs to it goes to the shard of `queue`.
    ///
    /// # Errors
    /// When the cluster lacks what [`setup`] gives it.
    pub async fn inject(
        self,
        cluster: &mut Cluster,
        victim: u64,
        queue: &str,
        seed: u64,
    ) -> Result<Injected> {
        let mut injected = Injected { fault: self, victim, throttles: Vec::new(), bulk: JoinSet::new() };
        match self {
            Self::Kill => cluster.kill(victim)?,
            Self::Freeze => cluster.process(victim)?.pause()?,
            Self::Stutter => {
                injected.throttles.push(Throttle::start(cluster.process(victim)?, || STUTTER_MS)?);
            }
            Self::Overload => {
                for node_id in cluster.running() {
                    let mut random = SmallRng::seed_from_u64(seed.wrapping_add(node_id));
                    let cycle = move || [2, 1].map(|share| share * random.random_range(OVERLOAD_MS));
                    injected.throttles.push(Throttle::start(cluster.process(node_id)?, cycle)?);
                }
            }
            Self::StalledDisk => {
                let producer = bulk_producer(cluster, queue).await?;
                cluster.freeze_disk(victim)?;
                injected.bulk.spawn(publish_bulk(producer));
            }
            Self::Latency => {
                for node_id in cluster.node_ids() {
                    cluster.links()?.set_to(node_id, Flow::slow(ONE_WAY));
                }
            }
            _ => {
                let peers: Vec<_> = cluster.node_ids().into_iter().filter(|peer| *peer != victim).collect();
                let percent = if self == Self::Loss { LOST_PERCENT } else { 100 };
                cluster.network()?.lose_in_switch(&self.paths(victim, &peers), percent)?;
            }
        }
        Ok(injected)
    }

    /// Whether the victim cannot notify its clients, so that they depend on their own timeouts.
    pub(crate) const fn silences_victim(self) -> bool {
        matches!(self, Self::Vanish | Self::Freeze | Self::NoClients)
    }

    /// Returns the senders and receivers of the packets that are lost.
    fn paths(self, victim: u64, peers: &[u64]) -> Vec<(Party, Party)> {
        let (victim, peers) = (Party::Node(victim), peers.iter().copied().map(Party::Node));
        let both_ways = |other| [(victim, other), (other, victim)];
        match self {
            Self::Vanish | Self::Loss => peers.chain([Party::Clients]).flat_map(both_ways).collect(),
            Self::CutOff => peers.flat_map(both_ways).collect(),
            Self::CutIn => peers.map(|peer| (peer, victim)).collect(),
            Self::CutOut => peers.map(|peer| (victim, peer)).collect(),
            Self::BrokenLink => peers.take(1).flat_map(both_ways).collect(),
            Self::NoClients => both_ways(Party::Clients).into(),
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for GrayFault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl Injected {
    /// Ends the fault, and waits until the cluster is ready.
    ///
    /// # Errors
    /// When it does not become ready.
    pub async fn lift(self, cluster: &mut Cluster) -> Result<()> {
        let Self { fault, victim, throttles, bulk } = self;
        drop((throttles, bulk));
        match fault {
            GrayFault::Kill | GrayFault::Stutter | GrayFault::Overload => {}
            GrayFault::Freeze => cluster.process(victim)?.resume()?,
            GrayFault::StalledDisk => cluster.thaw_disk(victim)?,
            GrayFault::Latency => cluster.links()?.heal(),
            _ => cluster.network()?.lose_in_switch(&[], 0)?,
        }
        cluster.heal().await
    }
}

async fn bulk_producer(cluster: &Cluster, beside: &str) -> Result<Producer> {
    let settings = QueueSettings {
        retention: Retention::Limits,
        max_messages: Some(BULK_RETAINED_MESSAGES),
        overflow: Some(Overflow::DropOldest),
        ..QueueSettings::default()
    };
    let client = cluster.admin_client().await?;
    client.create_colocated_queue(BULK_QUEUE, settings, beside).await?;
    Ok(client.producer(BULK_QUEUE).build().await?)
}

async fn publish_bulk(producer: Producer) {
    let (body, mut turns) = (Bytes::from(vec![b'x'; BULK_BODY_BYTES]), time::interval(BULK_EVERY));
    for _ in 0..BULK_MESSAGES_MAX {
        turns.tick().await;
        drop(producer.send(Message::new(body.clone())).await);
    }
}

/// Stops and resumes a process in turn. Dropping this leaves the process running.
#[derive(Debug)]
struct Throttle {
    end: mpsc::SyncSender<()>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Throttle {
    /// `cycle` returns for how many milliseconds the process is stopped, and for how many it then runs.
    fn start(process: &Process, mut cycle: impl FnMut() -> [u64; 2] + Send + 'static) -> Result<Self> {
        let (pid, (end, ended)) = (process.pid()?, mpsc::sync_channel(1));
        let thread = thread::Builder::new().spawn(move || {
            let step = |(signal, ms)| {
                kill_process(pid, signal).is_ok()
                    && ended.recv_timeout(Duration::from_millis(ms)) == Err(RecvTimeoutError::Timeout)
            };
            while [Signal::STOP, Signal::CONT].into_iter().zip(cycle()).all(step) {}
            // This fails only if the process has ended.
            let _ = kill_process(pid, Signal::CONT);
        });
        Ok(Self { end, thread: Some(thread.context("cannot start a thread")?) })
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // Both fail only if the thread has ended.
        let _ = self.end.send(());
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}
