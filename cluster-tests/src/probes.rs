//! Runs a publisher and a consumer of every protocol on every node, and records when each was served.
//!
//! Clients other than Skein's library switch to the next node after an error. They time out only on a node that a fault
//! has silenced, so a node that could disconnect them, and does not, blocks them for ever.

mod clients;

use std::{
    collections::VecDeque,
    fmt::Write as _,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use skein_client::{Position, QueueSettings};
use skein_proto::names::DEFAULT_GROUP;
use tokio::{sync::watch, task::JoinSet, time};

use crate::{cluster::Cluster, faults::gray::GrayFault, history::Moment, recorder::Recorder, wait};

/// How long clients other than the library wait for a silent node.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

const RECONNECT_AFTER: Duration = Duration::from_millis(20);

/// This many new messages show that a client is served.
const SERVED_MESSAGES: usize = 10;

/// All clients of a healthy cluster are served within this time.
const START_LIMIT: Duration = Duration::from_secs(60);

/// How many messages, and how many errors, a probe remembers: those of the last ten minutes.
const REMEMBERED_MAX: usize = 30_000;

/// How a probe talks to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Library,
    Stubs,
    Http,
    Amqp,
    Kafka,
}

impl Protocol {
    pub(crate) const ALL: [Self; 5] = [Self::Library, Self::Stubs, Self::Http, Self::Amqp, Self::Kafka];

    fn address(self, cluster: &Cluster, node_id: u64) -> Result<SocketAddr> {
        match self {
            Self::Library | Self::Stubs => cluster.grpc_address(node_id),
            Self::Http => cluster.http_address(node_id),
            Self::Amqp => cluster.amqp_address(node_id),
            Self::Kafka => cluster.kafka_address(node_id),
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Publisher,
    Consumer,
}

/// Clients that run until this is dropped.
pub struct Probes {
    probes: Vec<Arc<Probe>>,
    clock: Recorder,
    fault: watch::Sender<Option<(GrayFault, u64)>>,
    _tasks: JoinSet<()>,
}

/// One publisher or consumer.
struct Probe {
    protocol: Protocol,
    role: Role,
    /// The node on which it starts.
    home: u64,
    queue: String,
    nodes: Vec<(u64, SocketAddr)>,
    clock: Recorder,
    fault: watch::Receiver<Option<(GrayFault, u64)>>,
    track: Mutex<Track>,
}

#[derive(Default)]
struct Track {
    /// When each message was sent, and when it was confirmed or delivered. Both times are in ascending order.
    served: VecDeque<(Moment, Moment)>,
    errors: VecDeque<String>,
}

impl Probes {
    /// Starts the clients, on queues in the shard of `beside`, and waits until all are served. The cluster must have a
    /// [setup for gray failures](crate::faults::gray::setup).
    ///
    /// # Errors
    /// When a client is not served.
    pub async fn start(cluster: &Cluster, clock: &Recorder, beside: &str) -> Result<Self> {
        let client = cluster.admin_client().await?;
        let (mut probes, fault) = (Vec::new(), watch::Sender::new(None));
        for protocol in Protocol::ALL {
            let nodes = cluster.node_ids().into_iter().map(|id| Ok((id, protocol.address(cluster, id)?)));
            let nodes: Vec<_> = nodes.collect::<Result<_>>()?;
            for home in cluster.node_ids() {
                let queue = format!("{protocol:?}-{home}").to_lowercase();
                client.create_colocated_queue(&queue, QueueSettings::default(), beside).await?;
                client.create_group(&queue, DEFAULT_GROUP, Position::First).await?;
                for role in [Role::Publisher, Role::Consumer] {
                    let (queue, nodes, clock) = (queue.clone(), nodes.clone(), clock.clone());
                    let (fault, track) = (fault.subscribe(), Mutex::default());
                    probes.push(Arc::new(Probe { protocol, role, home, queue, nodes, clock, fault, track }));
                }
            }
        }
        let tasks = probes.iter().cloned().map(Probe::run).collect();
        let probes = Self { probes, clock: clock.clone(), fault, _tasks: tasks };
        probes.wait_served(START_LIMIT).await?;
        Ok(probes)
    }

    /// Tells the clients which fault has begun, and on which node; `None` when it has ended.
    pub fn set_fault(&self, fault: Option<(GrayFault, u64)>) {
        self.fault.send_replace(fault);
    }

    /// Waits until every client has had confirms or deliveries of messages that are sent from now on.
    ///
    /// # Errors
    /// With the clients that were not served within `limit`, and their last errors.
    pub async fn wait_served(&self, limit: Duration) -> Result<()> {
        let since = self.clock.now();
        // Kafka's clients must reach the leader directly, and no node can detect that they cannot.
        let excuses_kafka = matches!(*self.fault.borrow(), Some((GrayFault::NoClients, _)));
        wait::until("every client to be served", limit, async || {
            let mut stuck = String::new();
            for probe in
                self.probes.iter().filter(|probe| !excuses_kafka || probe.protocol != Protocol::Kafka)
            {
                let track = probe.track();
                if track.served.iter().nth_back(SERVED_MESSAGES - 1).is_none_or(|(sent, _)| *sent < since) {
                    let error = track.errors.back().map_or("no error", String::as_str);
                    write!(stuck, "\n  {} {:?}: {error}", probe.queue, probe.role)?;
                }
            }
            ensure!(stuck.is_empty(), "these are not:{stuck}");
            Ok(())
        })
        .await
    }

    /// Returns the longest time without a confirm, or without a delivery, within a period, among the clients of a
    /// protocol that started on these nodes.
    pub(crate) fn longest_gap(&self, protocol: Protocol, homes: &[u64], period: [Moment; 2]) -> Duration {
        let probes =
            self.probes.iter().filter(|probe| probe.protocol == protocol && homes.contains(&probe.home));
        probes.map(|probe| probe.track().longest_gap(period)).max().unwrap_or_default()
    }

    /// Returns each client's longest gap within a period, and its errors.
    pub(crate) fn transcript(&self, period: [Moment; 2]) -> String {
        let describe = |probe: &Arc<Probe>| {
            let track = probe.track();
            let errors: String = track.errors.iter().map(|error| format!("  {error}\n")).collect();
            format!("{} {:?}: {:.3?}\n{errors}", probe.queue, probe.role, track.longest_gap(period))
        };
        self.probes.iter().map(describe).collect()
    }
}

impl Probe {
    async fn run(self: Arc<Self>) {
        let mut fetch_offset = 0;
        let home = self.nodes.iter().position(|(node_id, _)| *node_id == self.home).unwrap_or_default();
        for &(node_id, address) in self.nodes.iter().cycle().skip(home) {
            // Skip a silent node, as a load balancer would, so that no gap includes the client's timeout twice.
            if is_silent(*self.fault.borrow(), node_id) {
                continue;
            }
            let Err(error) = Box::pin(clients::session(&self, node_id, address, &mut fetch_offset)).await;
            self.pause_after(&error, node_id).await;
            if self.protocol == Protocol::Library {
                // The library must survive every fault by itself, so it gets no new session.
                return;
            }
        }
    }

    /// Records an error of a node, and waits before the next attempt.
    async fn pause_after(&self, error: &anyhow::Error, node_id: u64) {
        let error = format!("at {:.3?}, through node {node_id}: {error:#}", self.clock.now());
        remember(&mut self.track().errors, error);
        time::sleep(RECONNECT_AFTER).await;
    }

    /// Runs calls to a node, and fails once that node has been silent for [`CLIENT_TIMEOUT`].
    async fn on_node<T>(&self, node_id: u64, calls: impl Future<Output = Result<T>>) -> Result<T> {
        let timeout = async {
            // An error means that the probes have been dropped.
            let _ = self.fault.clone().wait_for(|fault| is_silent(*fault, node_id)).await;
            time::sleep(CLIENT_TIMEOUT).await;
        };
        tokio::select! {
            ended = calls => ended,
            () = timeout => bail!("node {node_id} is silent"),
        }
    }

    /// Returns the body of a new message: the current time.
    fn body(&self) -> String {
        self.clock.now().as_micros().to_string()
    }

    /// Records a confirm or a delivery. A redelivery is no progress.
    fn served(&self, body: impl AsRef<[u8]>) -> Result<()> {
        let sent = Duration::from_micros(std::str::from_utf8(body.as_ref())?.parse()?);
        let served = &mut self.track().served;
        if served.back().is_none_or(|(newest, _)| sent > *newest) {
            remember(served, (sent, self.clock.now()));
        }
        Ok(())
    }

    fn track(&self) -> MutexGuard<'_, Track> {
        self.track.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Track {
    fn longest_gap(&self, [from, to]: [Moment; 2]) -> Duration {
        let within = self.served.iter().map(|(_, at)| *at).filter(|at| (from..to).contains(at));
        let begins = [from].into_iter().chain(within.clone());
        begins.zip(within.chain([to])).map(|(begin, end)| end - begin).max().unwrap_or_default()
    }
}

fn is_silent(fault: Option<(GrayFault, u64)>, node_id: u64) -> bool {
    fault.is_some_and(|(fault, victim)| victim == node_id && fault.silences_victim())
}

fn remember<T>(items: &mut VecDeque<T>, item: T) {
    if items.len() == REMEMBERED_MAX {
        items.pop_front();
    }
    items.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_as_far_as_it_lies_within_the_period() {
        let served = [1, 5, 6].map(|at| (Duration::ZERO, Duration::from_secs(at))).into();
        let track = Track { served, ..Track::default() };
        let gap = |period: [u64; 2]| track.longest_gap(period.map(Duration::from_secs)).as_secs();
        assert_eq!([[0, 7], [3, 7], [0, 20], [10, 13]].map(gap), [4, 2, 14, 3]);
    }
}
