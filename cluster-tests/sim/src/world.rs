//! Draws a seed's settings, workloads and faults, before anything runs. Leaving out a fault changes none of the others.

mod fault;
mod schedule;

use std::{collections::BTreeSet, ops::Range, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ValueEnum as _, builder::PossibleValuesParser};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use skein_cluster_tests::rules::Rule;
use skein_node_config::NodeConfig;

use self::schedule::{Schedule, named_kinds, pick};
pub(crate) use self::{
    fault::{Fault, Kind},
    schedule::FAULTS_MS,
};
use crate::network::{Host, address};

pub(crate) const GRPC_PORT: u16 = 7101;
pub(crate) const AMQP_PORT: u16 = 5672;
pub(crate) const KAFKA_PORT: u16 = 9092;

pub(crate) const DATA_DIR: &str = "/simulated";

/// Holds the largest entry that a proposer gathers.
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// More than the workloads publish in a second.
const BACKLOG_BYTES_PER_S: u64 = 16 << 10;

#[derive(Debug, Clone)]
pub(crate) struct World {
    /// The number of founders. A node's id is its host, also if it joins later.
    pub(crate) nodes: Host,
    pub(crate) shards: u32,
    pub(crate) latency: Duration,
    pub(crate) sync_time: Duration,
    pub(crate) rules: Vec<Rule>,
    pub(crate) work: Vec<Work>,
    /// If set, the cluster has feature level 1 until the operator raises it at this time.
    pub(crate) raise_at: Option<Duration>,
    /// How often leaders are asked for a checkpoint, beyond their own every 30 s.
    pub(crate) checkpoint_every: Duration,
    pub(crate) scrub_every: Duration,
    pub(crate) segment_bytes: u64,
    pub(crate) cache_bytes: usize,
    pub(crate) lag_bytes_max: u64,
    pub(crate) page_memory_bytes: u64,
    pub(crate) direct_io: bool,
}

/// A workload beside the plain queue and the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Work {
    Amqp,
    Kafka,
    KafkaGroups,
    Compaction,
    Topics,
    Partitions,
    Groups,
    Limits,
    Redrive,
    Backup,
    Reads,
    KafkaTransactions,
    Transactions,
}

/// Choices that replace those of the seed.
#[derive(Clone, Default, clap::Args)]
pub(crate) struct Overrides {
    /// Run these workloads.
    #[arg(long, num_args = 0.., value_delimiter = ',')]
    work: Option<Vec<Work>>,
    /// Run a queue for each of these delivery rules.
    #[arg(long, num_args = 0.., value_delimiter = ',', value_parser = parse_rule)]
    rules: Option<Vec<Rule>>,
    /// Draw faults of these kinds.
    #[arg(long, value_delimiter = ',', value_parser = kind_names())]
    kinds: Vec<String>,
    /// Start with this many nodes.
    #[arg(long, value_parser = clap::value_parser!(Host).range(1..=7))]
    nodes: Option<Host>,
    /// Start with this many shards.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=8))]
    shards: Option<u32>,
    /// Whether to start at feature level 1 and raise it later, if the workloads allow that.
    #[arg(long)]
    raise: Option<bool>,
    /// Inject exactly these faults, with default settings. Each is `KIND[=MS or NODE]:NODES:FROM_MS..TO_MS`.
    #[arg(long, num_args = 0.., value_parser = parse_fault, conflicts_with = "kinds")]
    script: Option<Vec<Fault>>,
}

/// Returns a seed's world, and its faults in the order of their beginnings.
pub(crate) fn draw(seed: u64, overrides: &Overrides) -> (World, Vec<Fault>) {
    let random = &mut SmallRng::seed_from_u64(seed);
    if let Some(mut faults) = overrides.script.clone() {
        faults.sort_by_key(|fault| fault.during.start);
        return (overrides.apply(World::default(), false, random).fit_segments(&faults), faults);
    }
    let (basic_work, added_work) = Work::value_variants().split_at(Work::KafkaTransactions as usize);
    let nodes = match random.random_range(0..100) {
        0..12 => 1,
        12..88 => 3,
        88..98 => 5,
        _ => 7,
    };
    let world = World {
        nodes,
        shards: pick(random, &[1, 1, 2, 3]),
        latency: Duration::from_millis(pick(random, &[1, 1, 3, 10])),
        sync_time: Duration::from_millis(pick(random, &[1, 3, 10])),
        rules: Rule::ALL.into_iter().filter(|_| random.random_ratio(1, 7)).collect(),
        work: basic_work.iter().copied().filter(|_| random.random_ratio(1, 6)).collect(),
        raise_at: None,
        checkpoint_every: Duration::from_secs(pick(random, &[2, 7, 3_600])),
        scrub_every: Duration::from_secs(pick(random, &[5, 3_600])),
        segment_bytes: pick(random, &[512 << 10, 1 << 20, SEGMENT_BYTES_MAX]),
        cache_bytes: pick(random, &[4 << 10, 32 << 20]),
        lag_bytes_max: pick(random, &[16 << 10, 1 << 30]),
        page_memory_bytes: pick(random, &[4 << 10, 128 << 20]),
        direct_io: random.random(),
    };
    let mut world = overrides.apply(world, random.random(), random);
    if overrides.work.is_none() && world.raise_at.is_none() {
        // These workloads have their own generator, so that adding one changes no seed's settings and faults.
        let mut random = SmallRng::seed_from_u64(!seed);
        world.work.extend(added_work.iter().filter(|_| random.random_ratio(1, 5)));
    }
    let mut schedule = Schedule::new(random, world.nodes);
    schedule.add_some(&overrides.kinds);
    if world.work.contains(&Work::Reads) {
        // Few other faults can make a read stale.
        (0..3).for_each(|_| schedule.add(Kind::Migration));
    }
    let faults = schedule.finish();
    (world.fit_segments(&faults), faults)
}

impl Overrides {
    fn apply(&self, world: World, raises: bool, random: &mut SmallRng) -> World {
        let work = self.work.clone().unwrap_or(world.work);
        let fits_level_1 =
            |work: &Work| matches!(work, Work::Topics | Work::Partitions | Work::Groups | Work::Reads);
        let raises = self.raise.unwrap_or(raises) && work.iter().all(fits_level_1);
        World {
            nodes: self.nodes.unwrap_or(world.nodes),
            shards: self.shards.unwrap_or(world.shards),
            rules: self.rules.clone().unwrap_or(world.rules),
            work,
            raise_at: raises.then_some(Duration::from_millis(random.random_range(FAULTS_MS))),
            ..world
        }
    }
}

impl World {
    /// Returns about the time from a publish to the answer to its ack.
    pub(crate) fn flight_time(&self) -> Duration {
        8 * self.latency + 2 * self.sync_time
    }

    /// Returns the settings for a cluster to restore into, which needs the newest feature level and large entries.
    pub(crate) fn resized(&self, nodes: Host, shards: u32) -> Self {
        Self { nodes, shards, raise_at: None, segment_bytes: SEGMENT_BYTES_MAX, ..self.clone() }
    }

    /// Enlarges the segments: all that is published during an outage may become one entry, which must fit into half of
    /// one. The segments of real nodes are always large enough.
    fn fit_segments(self, faults: &[Fault]) -> Self {
        let is_outage = |second: &u64| {
            let overlaps =
                |time: Range<Duration>| (time.start.as_secs()..=time.end.as_secs()).contains(second);
            let active = faults.iter().filter(|fault| fault.unhealthy().is_some_and(overlaps));
            active.flat_map(|fault| &fault.nodes).collect::<BTreeSet<_>>().len()
                > usize::from(self.nodes >= 3)
        };
        let backlog_bytes = (0..FAULTS_MS.end / 1_000).filter(is_outage).count() as u64 * BACKLOG_BYTES_PER_S;
        Self { segment_bytes: SEGMENT_BYTES_MAX.min(self.segment_bytes + 2 * backlog_bytes), ..self }
    }

    pub(crate) fn config(&self, node: Host) -> Result<NodeConfig> {
        let ports = |node| format!("grpc = '{}', http = '{}'", address(node, GRPC_PORT), address(node, 7201));
        let members: Vec<_> =
            (1..=self.nodes).map(|id| format!("{{ node_id = {id}, {} }}", ports(id))).collect();
        let [amqp, kafka] = [AMQP_PORT, KAFKA_PORT].map(|port| address(node, port));
        let (own, members, shards) = (ports(node), members.join(", "), self.shards);
        let identity =
            if node <= self.nodes { format!("node_id = {node}") } else { format!("advertise = {{ {own} }}") };
        let text = format!(
            "{identity}\ndata_dir = '{DATA_DIR}'\nruntime.threads = 1\namqp.guest = 'anywhere'\n\
             listen = {{ {own}, amqp = '{amqp}', kafka = '{kafka}' }}\n\
             cluster = {{ shards = {shards}, members = [{members}] }}"
        );
        let mut config = NodeConfig::parse(Path::new("node.toml"), &text, None)?;
        config.base.auto_raise_feature_level = self.raise_at.is_none();
        // A file cannot set these so low.
        let log = &mut config.base.log;
        (log.segment_bytes, log.cache_bytes) = (self.segment_bytes, self.cache_bytes);
        (log.lag_bytes_max, log.direct_io) = (self.lag_bytes_max, self.direct_io);
        log.scrubbing.every = self.scrub_every;
        config.base.page_memory_bytes = self.page_memory_bytes;
        Ok(config)
    }
}

impl Default for World {
    fn default() -> Self {
        Self {
            nodes: 3,
            shards: 1,
            latency: Duration::from_millis(1),
            sync_time: Duration::from_millis(3),
            rules: Vec::new(),
            work: Vec::new(),
            raise_at: None,
            checkpoint_every: Duration::from_secs(7),
            scrub_every: Duration::from_hours(1),
            segment_bytes: 1 << 20,
            cache_bytes: 32 << 20,
            lag_bytes_max: 1 << 30,
            page_memory_bytes: 128 << 20,
            direct_io: false,
        }
    }
}

fn kind_names() -> PossibleValuesParser {
    named_kinds(0, 0, 0).into_iter().map(|(name, _)| name).into()
}

fn parse_fault(text: &str) -> Result<Fault> {
    let [kind, nodes, during] = text.split(':').collect::<Vec<_>>()[..] else {
        bail!("expected a fault such as crash:1,2:5000..9000 or slow-disk=800:3:5000..9000");
    };
    let (name, argument) = kind.split_once('=').unwrap_or((kind, "0"));
    let with = |argument: u64| {
        let kinds = named_kinds(argument, argument, argument as Host);
        kinds.into_iter().find_map(|(known, kind)| (known == name).then_some(kind))
    };
    ensure!(argument != "0" || with(0) == with(1), "{name} needs a number after =");
    let kind = with(argument.parse()?).context("unknown kind; --help lists them")?;
    let nodes = nodes.split_terminator(',').map(str::parse).collect::<Result<Vec<Host>, _>>()?;
    ensure!(nodes.is_empty() == (kind == Kind::Add), "add takes no nodes, and every other kind needs one");
    let (start, end) = during.split_once("..").context("expected FROM_MS..TO_MS")?;
    let (start, end): (u64, u64) = (start.parse()?, end.parse()?);
    ensure!(
        0 < start && start < end && end <= FAULTS_MS.end,
        "expected a period within 1..{}",
        FAULTS_MS.end
    );
    Ok(Fault::new(kind, &nodes, start..end))
}

fn parse_rule(name: &str) -> Result<Rule> {
    let is_named = |rule: &Rule| format!("{rule:?}").eq_ignore_ascii_case(&name.replace('-', ""));
    Rule::ALL.into_iter().find(is_named).with_context(|| format!("the rules are {:?}", Rule::ALL))
}
