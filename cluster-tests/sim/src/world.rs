//! Draws a seed's settings, workloads and faults, before anything runs. Leaving out a fault changes none of the others.

use std::{fmt, ops::Range, path::Path, time::Duration};

use anyhow::Result;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IteratorRandom as _};
use skein_cluster_tests::rules::Rule;
use skein_node_config::NodeConfig;

use crate::network::{CLIENTS, Host, address};

pub(crate) const GRPC_PORT: u16 = 7101;

/// Faults happen in these milliseconds. Before them, the cluster forms and the clients start.
pub(crate) const FAULTS_MS: Range<u64> = 6_000..36_000;

#[derive(Debug, Clone)]
pub(crate) struct World {
    pub(crate) nodes: Host,
    pub(crate) shards: u32,
    pub(crate) latency: Duration,
    pub(crate) sync_time: Duration,
    pub(crate) rules: Vec<Rule>,
    /// How often leaders are asked for a checkpoint, beyond their own every 30 s.
    pub(crate) checkpoint_every: Duration,
    segment_bytes: u64,
    cache_bytes: usize,
    lag_bytes_max: u64,
    page_memory_bytes: u64,
    direct_io: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    pub(crate) nodes: Vec<Host>,
    pub(crate) during: Range<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Crash,
    PowerLoss,
    Stop,
    Freeze,
    /// From the other nodes, but not from clients.
    CutOff,
    CutInbound,
    CutOutbound,
    CutFrom(Host),
    SlowLinks(Duration),
    ResetConnections,
    SlowDisk(Duration),
    StalledDisk,
}

/// Returns a seed's world, and its faults in the order of their beginnings.
pub(crate) fn draw(seed: u64) -> (World, Vec<Fault>) {
    let random = &mut SmallRng::seed_from_u64(seed);
    let world = World {
        nodes: pick(random, &[1, 3, 3, 3, 3, 3, 3, 5, 5, 7]),
        shards: pick(random, &[1, 1, 2, 3]),
        latency: Duration::from_millis(pick(random, &[1, 1, 3, 10])),
        sync_time: Duration::from_millis(pick(random, &[1, 3, 10])),
        rules: Rule::ALL.into_iter().filter(|_| random.random_ratio(1, 4)).collect(),
        checkpoint_every: Duration::from_secs(pick(random, &[2, 7, 3_600])),
        segment_bytes: pick(random, &[512 << 10, 1 << 20, 4 << 20]),
        cache_bytes: pick(random, &[4 << 10, 32 << 20]),
        lag_bytes_max: pick(random, &[16 << 10, 1 << 30]),
        page_memory_bytes: pick(random, &[4 << 10, 128 << 20]),
        direct_io: random.random(),
    };
    // A few kinds at a time meet each other more often than all would.
    let kinds: Vec<_> = (0..random.random_range(1..=6)).map(|_| world.draw_kind(random)).collect();
    let mut faults: Vec<_> =
        (0..random.random_range(1..=16)).map(|_| world.draw_fault(&kinds, random)).collect();
    faults.sort_by_key(|fault| fault.during.start);
    (world, faults)
}

impl World {
    pub(crate) fn config(&self, node: Host) -> Result<NodeConfig> {
        let ports = |node| {
            [("grpc", GRPC_PORT), ("http", 7201)]
                .map(|(key, port)| format!("{key} = '{}'", address(node, port)))
                .join(", ")
        };
        let members: Vec<_> =
            (1..=self.nodes).map(|id| format!("{{ node_id = {id}, {} }}", ports(id))).collect();
        let (listen, members, shards) = (ports(node), members.join(", "), self.shards);
        let text = format!(
            "node_id = {node}\ndata_dir = '/simulated'\nlisten = {{ {listen} }}\nruntime.threads = 1\n\
             cluster = {{ shards = {shards}, members = [{members}] }}"
        );
        let mut config = NodeConfig::parse(Path::new("node.toml"), &text, None)?;
        // A file cannot set these so low.
        let log = &mut config.base.log;
        (log.segment_bytes, log.cache_bytes) = (self.segment_bytes, self.cache_bytes);
        (log.lag_bytes_max, log.direct_io) = (self.lag_bytes_max, self.direct_io);
        config.base.page_memory_bytes = self.page_memory_bytes;
        Ok(config)
    }

    fn draw_kind(&self, random: &mut SmallRng) -> Kind {
        let delay = Duration::from_millis(pick(random, &[30, 150, 800]));
        let kinds = [
            Kind::Crash,
            Kind::PowerLoss,
            Kind::Stop,
            Kind::Freeze,
            Kind::CutOff,
            Kind::CutInbound,
            Kind::CutOutbound,
            Kind::CutFrom(random.random_range(1..=self.nodes)),
            Kind::CutFrom(CLIENTS),
            Kind::SlowLinks(delay),
            Kind::ResetConnections,
            Kind::SlowDisk(delay),
            Kind::StalledDisk,
        ];
        pick(random, &kinds)
    }

    fn draw_fault(&self, kinds: &[Kind], random: &mut SmallRng) -> Fault {
        let (count, length_max) =
            (pick(random, &[1, 1, 1, 1, 1, 1, 2, self.nodes]), pick(random, &[400, 3_000, 12_000]));
        let start = random.random_range(FAULTS_MS);
        let end = FAULTS_MS.end.min(start + random.random_range(1..length_max));
        Fault {
            kind: pick(random, kinds),
            nodes: (1..=self.nodes).sample(random, count.into()),
            during: Duration::from_millis(start)..Duration::from_millis(end),
        }
    }
}

impl Fault {
    /// Returns a link's latency under this fault; `None` if it is cut.
    pub(crate) fn on_link(&self, from: Host, to: Host, latency: Duration) -> Option<Duration> {
        let [is_outbound, is_inbound] = [from, to].map(|host| self.nodes.contains(&host));
        let is_between_sides = is_outbound != is_inbound && from != CLIENTS && to != CLIENTS;
        let is_cut = match self.kind {
            Kind::SlowLinks(delay) if is_outbound || is_inbound => return Some(latency.max(delay)),
            Kind::PowerLoss => is_outbound || is_inbound,
            Kind::CutOff => is_between_sides,
            Kind::CutInbound => is_between_sides && is_inbound,
            Kind::CutOutbound => is_between_sides && is_outbound,
            Kind::CutFrom(other) => {
                from != to && ((is_outbound && to == other) || (is_inbound && from == other))
            }
            _ => false,
        };
        (!is_cut).then_some(latency)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of nodes {:?}, {:?}", self.kind, self.nodes, self.during)
    }
}

fn pick<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}
