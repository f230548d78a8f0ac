//! Draws a seed's settings, workloads and faults, before anything runs. Leaving out a fault changes none of the others.

mod fault;
mod schedule;
mod sites;

use std::{collections::BTreeSet, ops::Range, path::Path, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{
    ValueEnum as _,
    builder::{PossibleValuesParser, TypedValueParser},
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use skein_cluster_tests::rules::Rule;
use skein_node_config::NodeConfig;
use skein_proto::{features::FeatureLevel, limits::CLUSTER_MEMBERS_MAX};

use self::schedule::{Schedule, bucket_kinds, named_kinds, pick};
pub(crate) use self::{
    fault::{Directory, Fault, Kind},
    schedule::FAULTS_MS,
    sites::{Ending, Plan, Promotion},
};
use crate::{
    archive::{Pace, bucket::BucketFault},
    disk::DiskFault,
    network::{HOSTS_PER_SITE, Host, address},
};

pub(crate) const GRPC_PORT: u16 = 7101;
pub(crate) const HTTP_PORT: u16 = 7201;
pub(crate) const AMQP_PORT: u16 = 5672;
pub(crate) const KAFKA_PORT: u16 = 9092;

pub(crate) const DATA_DIR: &str = "/simulated";

/// The number of replicas of each message shard, if there are enough nodes.
pub(crate) const REPLICAS: usize = 3;

/// The feature levels of the releases after the first. A cluster of released programs has no others.
const SECOND_RELEASE: FeatureLevel = FeatureLevel::new(6);
const THIRD_RELEASE: FeatureLevel = FeatureLevel::new(10);

/// The largest segment size. It fits the largest entry that a proposer builds.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// The latest end of a scripted fault. It is limited because a lifetime's history and disks are in memory.
const SCRIPT_MS_MAX: u64 = 600_000;

/// An upper bound on the bytes that the workloads publish in a second.
const BACKLOG_BYTES_PER_S: u64 = 16 << 10;

/// How many segments of messages are kept if a disk is small, so that it fills.
const BACKLOG_SEGMENTS: u64 = 6;

/// The seeds up to this one are regression tests, and draw no archive, AMQP 1.0 or entry interval.
const FIXED_SEEDS: u64 = 40;

#[derive(Debug, Clone)]
pub(crate) struct World {
    /// The number of founders. A node's id is its host, also if it joins later.
    pub(crate) nodes: Host,
    pub(crate) shards: u32,
    /// The number of zones, to which nodes are assigned round-robin. With 0, the nodes have no zone.
    pub(crate) zones: u8,
    pub(crate) shards_per_node: u32,
    pub(crate) dead_after: Duration,
    /// The end of the faults and of the workloads.
    pub(crate) healed_at: Duration,
    /// Whether the nodes' work is counted just before `healed_at`: see [`crate::meter`].
    pub(crate) is_metered: bool,
    pub(crate) latency: Duration,
    pub(crate) sync_time: Duration,
    pub(crate) rules: Vec<Rule>,
    pub(crate) work: Vec<Work>,
    /// The feature level that the cluster begins with: the newest, or that of an earlier release.
    pub(crate) first_level: FeatureLevel,
    /// When the operator raises the level, if it is not the newest.
    pub(crate) raise_at: Option<Duration>,
    /// How often leaders are asked for a checkpoint, in addition to those that they save every 30 s.
    pub(crate) checkpoint_every: Duration,
    pub(crate) scrub_every: Duration,
    pub(crate) segment_bytes: u64,
    pub(crate) cache_bytes: usize,
    pub(crate) lag_bytes_max: u64,
    pub(crate) page_memory_bytes: u64,
    pub(crate) direct_io: bool,
    pub(crate) archive: Option<Pace>,
    /// The promotions, in a lifetime with standbys.
    pub(crate) plan: Option<Plan>,
    /// The number of the cluster in such a lifetime. The first primary has 0.
    pub(crate) site: u8,
    pub(crate) tuning: Tuning,
}

/// A workload that runs in addition to the plain queue and the queues with delivery rules.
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
    KafkaShares,
    AmqpOperator,
    Poison,
    // Those from here on are not drawn with the others.
    History,
    // It takes the place of `Backup`, whose queues it uses.
    Archive,
    // It takes the place of `Amqp`, and draws the version of the protocol for each connection.
    Amqp1,
}

/// A load whose cost is measured, with nothing else running.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Load {
    /// 100 messages a second in one queue, for each kind of consumer.
    Slow,
    /// 1,000 messages a second over 100 queues, with AMQP consumers.
    Spread,
    /// 100 queues with one message in flight each.
    Busy,
    /// Backlogs in which each message waits for the ack of the one before.
    Backlog,
    /// Calls that follow a single deferred ack.
    Lone,
    /// A deferred ack just before the script's first fault.
    LastAck,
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
    /// Lose nodes for good in every seed, and recover without them.
    #[arg(long, conflicts_with_all = ["work", "rules", "script", "level"])]
    disaster: bool,
    /// Turn the archive on, as the workload `archive` does too.
    #[arg(long, num_args = 0..=1, default_missing_value = "quick")]
    archive: Option<Pace>,
    /// Run a primary and a standby, and promote that. In a script, the standby has the nodes 11 to 13.
    #[arg(long, conflicts_with_all = [
        "work", "rules", "kinds", "disaster", "archive", "nodes", "shards", "zones", "shards_per_node",
        "dead_after_s", "level", "lag_kib",
    ])]
    standby: bool,
    /// End each primary in this way.
    #[arg(long, requires = "standby")]
    ending: Option<Ending>,
    /// Give the primary a cold queue in every seed.
    #[arg(long, requires = "standby")]
    cold: bool,
    /// Start with this many nodes.
    #[arg(long, value_parser = clap::value_parser!(Host).range(1..=7))]
    nodes: Option<Host>,
    /// Start with this many shards.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=8))]
    shards: Option<u32>,
    /// Spread the nodes over this many zones, in turns.
    #[arg(long)]
    zones: Option<u8>,
    /// Let the cluster add this many shards for each node as it grows.
    #[arg(long)]
    shards_per_node: Option<u32>,
    /// Let the cluster rebuild the replicas of a node that is away for this long.
    #[arg(long, value_parser = clap::value_parser!(u64).range(3..=600))]
    dead_after_s: Option<u64>,
    #[arg(long, hide = true)]
    metered: bool,
    /// Start at this release's feature level, without the workloads that need a higher one, and raise it later.
    #[arg(long, value_parser = released_levels())]
    level: Option<FeatureLevel>,
    /// Inject exactly these faults, with default settings. Each is `KIND[=MS or NODE]:NODES:FROM_MS..TO_MS`.
    /// Further kinds are `drain`, `disaster`, the directories `old-copy`, `other-node` and `other-cluster`,
    /// `detour-from=NODE`, and `death`, which needs --dead-after-s; and without nodes `add-shards=TOTAL`,
    /// `resize=TOTAL`, `replicas=COUNT`, `pause-planner`, `bucket-slow=MS`, `bucket-down`, `bucket-full`,
    /// `bucket-denies-cold`, `bucket-loses-answers` and `bucket-late`.
    #[arg(long, num_args = 0.., value_parser = parse_fault, conflicts_with = "kinds")]
    script: Option<Vec<Fault>>,
    /// Raise the level at this time.
    #[arg(long, requires = "level")]
    raise_at_s: Option<u64>,
    /// Set `log.lag_bytes_max`.
    #[arg(long)]
    lag_kib: Option<u64>,
    #[command(flatten)]
    tuning: Tuning,
}

/// Settings that few seeds draw, or none.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Tuning {
    /// Set `log.snapshot_bytes_per_s`.
    #[arg(long)]
    snapshot_kib_per_s: Option<u64>,
    /// Set `raft.failure_timeout_ms`.
    #[arg(long)]
    failure_timeout_ms: Option<u64>,
    /// Set `raft.entry_interval_ms`.
    #[arg(long)]
    entry_interval_ms: Option<u64>,
    /// Run only this load, and write its cost to the timeline.
    #[arg(long, requires = "script")]
    pub(crate) measure: Option<Load>,
    /// Keep about this many segments' worth of the messages that fill the log.
    #[arg(long, default_value_t = 0)]
    pub(crate) keep_segments: u64,
    /// Stop filling the log at this time.
    #[arg(long)]
    pub(crate) fill_until_s: Option<u64>,
    /// Leave it to the nodes when they save checkpoints.
    #[arg(long)]
    pub(crate) own_checkpoints: bool,
    /// Judge this many images of the bucket besides the last.
    #[arg(long)]
    pub(crate) archive_images: Option<usize>,
}

fn released_levels() -> impl TypedValueParser<Value = FeatureLevel> {
    PossibleValuesParser::new(["1", "6", "10"]).try_map(|level| level.parse().map(FeatureLevel::new))
}

/// Returns a seed's world, and its faults in the order of their start times.
pub(crate) fn draw(seed: u64, overrides: &Overrides) -> (World, Vec<Fault>) {
    if overrides.standby {
        return draw_sites(seed, overrides);
    }
    let (mut world, mut faults) = draw_cluster(seed, overrides);
    // The archive has its own generator, so that it changes no seed's settings and other faults.
    let random = &mut SmallRng::seed_from_u64(seed.rotate_left(24));
    let is_open = overrides.is_open() && overrides.script.is_none();
    let is_drawn = is_open && seed > FIXED_SEEDS && random.random_ratio(1, 4);
    world.archive =
        overrides.archive.or((is_drawn || world.work.contains(&Work::Archive)).then_some(Pace::Quick));
    let takes_work = world.raise_at.is_none() && faults.iter().all(|fault| fault.kind != Kind::Disaster);
    if world.archive.is_some() && is_open && takes_work && random.random() {
        world.work.push(Work::Archive);
    }
    if world.work.contains(&Work::Archive) {
        world.work.retain(|work| *work != Work::Backup);
    }
    if is_open && seed > FIXED_SEEDS && takes_work && world.work.contains(&Work::Amqp) {
        world.work.push(Work::Amqp1);
    }
    if world.work.contains(&Work::Amqp1) {
        world.work.retain(|work| *work != Work::Amqp);
    }
    // The entry interval has its own generator too.
    let intervals = &mut SmallRng::seed_from_u64(seed.rotate_left(40));
    if is_open && seed > FIXED_SEEDS && intervals.random_ratio(1, 8) {
        world.tuning.entry_interval_ms.get_or_insert(pick(intervals, &[3, 10, 25]));
    }
    if world.tuning.measure.is_some() {
        // Every round then takes the same time.
        world.sync_time = Duration::from_millis(1);
    }
    if world.archive.is_some() && overrides.script.is_none() {
        let mut schedule = Schedule::new(random, world.nodes);
        schedule.add_bucket_faults();
        faults.extend(schedule.finish());
        faults.sort_by_key(|fault| fault.during.start);
    }
    (world, faults)
}

fn draw_sites(seed: u64, overrides: &Overrides) -> (World, Vec<Fault>) {
    let (mut world, faults) = match &overrides.script {
        Some(faults) => (sites::scripted(overrides.ending, faults), faults.clone()),
        None => sites::draw(overrides.ending, &mut SmallRng::seed_from_u64(seed)),
    };
    if let Some(plan) = world.plan.as_mut().filter(|_| overrides.cold) {
        plan.local_bytes.get_or_insert(0);
    }
    (World { tuning: overrides.tuning.clone(), ..world }, faults)
}

fn draw_cluster(seed: u64, overrides: &Overrides) -> (World, Vec<Fault>) {
    let random = &mut SmallRng::seed_from_u64(seed);
    if let Some(mut faults) = overrides.script.clone() {
        faults.sort_by_key(|fault| fault.during.start);
        let mut world = overrides.apply(World::default(), FeatureLevel::NEWEST, random);
        world.healed_at = faults.iter().map(|fault| fault.during.end).fold(world.healed_at, Duration::max);
        return (world.fit_segments(&faults), faults);
    }
    let (basic_work, added_work) =
        Work::value_variants()[..Work::History as usize].split_at(Work::KafkaTransactions as usize);
    let mut world = draw_settings(basic_work, random);
    // Placement has its own generator, so that these draws do not change the seeds that move no replicas.
    let placement = &mut SmallRng::seed_from_u64(seed.rotate_left(32));
    let moves_replicas = placement.random_ratio(1, 6);
    if moves_replicas {
        (world.nodes, world.zones) = pick(placement, &[(3, 3), (5, 0), (5, 2), (5, 3), (7, 3)]);
        world.dead_after = Duration::from_secs(pick(placement, &[3, 8]));
        world.shards_per_node = pick(placement, &[0, 1]);
    }
    // As do the bad days.
    let bad_days = &mut SmallRng::seed_from_u64(seed.rotate_left(48));
    if overrides.disaster || overrides.is_open() && bad_days.random_ratio(1, 10) {
        return draw_disaster(world, overrides, bad_days);
    }
    let work = overrides.work.as_ref().unwrap_or(&world.work);
    let level = if random.random() { earlier_level(seed, work) } else { FeatureLevel::NEWEST };
    let mut world = overrides.apply(world, level, random);
    if overrides.work.is_none() && world.raise_at.is_none() {
        // These workloads have their own generator, so that adding one changes no seed's settings and faults.
        let mut random = SmallRng::seed_from_u64(!seed);
        world.work.extend(added_work.iter().filter(|_| random.random_ratio(1, 5)));
    }
    let mut schedule = Schedule::new(random, world.nodes);
    if moves_replicas && overrides.kinds.is_empty() {
        // The feature level can be raised only while every member responds.
        if placement.random() && world.raise_at.is_none() && world.dead_after < world.healed_at {
            schedule.add_death(&world);
        }
        if placement.random() {
            schedule.add_zone_loss(&world);
        }
    }
    schedule.add_some(&overrides.kinds);
    if world.work.contains(&Work::Reads) {
        // Few other faults can make a read stale.
        (0..3).for_each(|_| schedule.add(Kind::Migration));
    }
    if placement.random_ratio(1, 6) && overrides.kinds.is_empty() && world.raise_at.is_none() {
        schedule.add_shards(&world);
    }
    if overrides.is_open() && bad_days.random_ratio(1, 10) {
        schedule.add(Kind::OldCopy);
    } else if overrides.is_open() && bad_days.random_ratio(1, 8) {
        schedule
            .add(Kind::WrongDirectory(pick(bad_days, &[Directory::OfOtherNode, Directory::OfOtherCluster])));
    }
    let faults = schedule.finish();
    (world.with_backlog(&faults).fit_segments(&faults), faults)
}

fn draw_settings(basic_work: &[Work], random: &mut SmallRng) -> World {
    let nodes = match random.random_range(0..100) {
        0..12 => 1,
        12..88 => 3,
        88..98 => 5,
        _ => 7,
    };
    World {
        nodes,
        shards: pick(random, &[1, 1, 2, 3]),
        latency: Duration::from_millis(pick(random, &[1, 1, 3, 10])),
        sync_time: Duration::from_millis(pick(random, &[1, 3, 10])),
        rules: Rule::ALL.into_iter().filter(|_| random.random_ratio(1, 7)).collect(),
        work: basic_work.iter().copied().filter(|_| random.random_ratio(1, 6)).collect(),
        checkpoint_every: Duration::from_secs(pick(random, &[2, 7, 3_600])),
        scrub_every: Duration::from_secs(pick(random, &[5, 3_600])),
        segment_bytes: pick(random, &[512 << 10, 1 << 20, SEGMENT_BYTES_MAX]),
        cache_bytes: pick(random, &[4 << 10, 32 << 20]),
        lag_bytes_max: pick(random, &[16 << 10, 1 << 30]),
        page_memory_bytes: pick(random, &[4 << 10, 128 << 20]),
        direct_io: random.random(),
        ..World::default()
    }
}

/// Returns a world that loses nodes for good, among other faults. It runs only the workload that expects losses.
fn draw_disaster(world: World, overrides: &Overrides, random: &mut SmallRng) -> (World, Vec<Fault>) {
    let (nodes, shards) = (pick(random, &[3, 5, 5, 7]), random.random_range(1..=4));
    let world = World { nodes, shards, work: Vec::new(), rules: Vec::new(), ..world };
    let world = overrides.apply(world, FeatureLevel::NEWEST, random);
    let mut schedule = Schedule::new(random, world.nodes);
    schedule.add_disaster();
    schedule.add_some(&overrides.kinds);
    (world, schedule.finish())
}

/// Returns the level of an earlier release that has all of these workloads, or else the newest.
fn earlier_level(seed: u64, work: &[Work]) -> FeatureLevel {
    let needed = work.iter().map(|work| work.level()).max().unwrap_or(FeatureLevel::FIRST);
    // A separate generator leaves the seed's other draws unchanged. The ratio is low, since a seed that raises its
    // level has fewer workloads and faults.
    let draw = SmallRng::seed_from_u64(seed.rotate_left(16)).random_range(0..8);
    match needed {
        _ if draw < 2 && needed <= SECOND_RELEASE => SECOND_RELEASE,
        _ if draw == 2 && needed <= THIRD_RELEASE => THIRD_RELEASE,
        FeatureLevel::FIRST => FeatureLevel::FIRST,
        _ => FeatureLevel::NEWEST,
    }
}

impl Work {
    /// Returns the level of the first release that has every feature that the workload uses.
    const fn level(self) -> FeatureLevel {
        match self {
            Self::Topics | Self::Partitions | Self::Groups | Self::Reads => FeatureLevel::FIRST,
            Self::Amqp | Self::Kafka | Self::KafkaGroups | Self::Compaction | Self::Limits => SECOND_RELEASE,
            Self::Redrive
            | Self::Backup
            | Self::KafkaTransactions
            | Self::Transactions
            | Self::KafkaShares => THIRD_RELEASE,
            Self::AmqpOperator | Self::Poison | Self::History | Self::Archive | Self::Amqp1 => {
                FeatureLevel::NEWEST
            }
        }
    }
}

impl Overrides {
    /// Whether the seed chooses the workloads and the faults.
    fn is_open(&self) -> bool {
        self.work.is_none()
            && self.rules.is_none()
            && self.kinds.is_empty()
            && self.level.is_none()
            && self.nodes.is_none()
    }

    fn apply(&self, world: World, drawn_level: FeatureLevel, random: &mut SmallRng) -> World {
        let first_level = self.level.unwrap_or(drawn_level);
        let mut work = self.work.clone().unwrap_or(world.work);
        work.retain(|work| work.level() <= first_level);
        let raises = first_level < FeatureLevel::NEWEST;
        let drawn_raise = Duration::from_millis(random.random_range(FAULTS_MS));
        World {
            nodes: self.nodes.unwrap_or(world.nodes),
            shards: self.shards.unwrap_or(world.shards),
            zones: self.zones.unwrap_or(world.zones),
            shards_per_node: self.shards_per_node.unwrap_or(world.shards_per_node),
            dead_after: self.dead_after_s.map_or(world.dead_after, Duration::from_secs),
            is_metered: self.metered,
            rules: self.rules.clone().unwrap_or(world.rules),
            work,
            first_level,
            raise_at: raises.then_some(self.raise_at_s.map_or(drawn_raise, Duration::from_secs)),
            lag_bytes_max: self.lag_kib.map_or(world.lag_bytes_max, |kib| kib << 10),
            tuning: self.tuning.clone(),
            ..world
        }
    }
}

impl World {
    /// Whether the cluster begins as a standby.
    pub(crate) fn is_standby(&self) -> bool {
        self.site > 0 && self.archive.is_some()
    }

    pub(crate) fn site_name(&self) -> String {
        format!("site-{}", self.site)
    }

    /// A standby has other addresses than its primary. The way back leads to those of the first site.
    pub(crate) fn grpc_port(&self) -> u16 {
        GRPC_PORT + u16::from(self.site % 2)
    }

    /// Whether a fault names a node that a standby has.
    pub(crate) fn has_standby_node(&self, node: Host) -> bool {
        let mut standbys = (1_u8..).zip(self.plan.iter().flat_map(|plan| &plan.promotions));
        standbys.any(|(site, it)| {
            node / HOSTS_PER_SITE == site && (1..=it.nodes).contains(&(node % HOSTS_PER_SITE))
        })
    }

    /// Returns a node's zone. Without zones, each node counts as a zone of its own.
    pub(crate) fn zone(&self, node: Host) -> u8 {
        node.checked_rem(self.zones).unwrap_or(node)
    }

    /// Whether the other live nodes can certainly take all of a node's replicas, and keep them spread over zones.
    pub(crate) fn has_spare(&self, node: Host, live: &BTreeSet<Host>) -> bool {
        let others = || live.iter().filter(|other| **other != node).map(|other| self.zone(*other));
        others().count() >= REPLICAS && (self.zones == 0 || others().any(|zone| zone == self.zone(node)))
    }

    /// Returns an upper bound on the nodes' ids, which holds unless invitations get lost.
    pub(crate) fn last_node(&self, faults: &[Fault]) -> Host {
        faults.iter().fold(self.nodes, |last, fault| match fault.kind {
            Kind::Resize(count) => last.saturating_add(count.saturating_sub(self.nodes)),
            // Each recovery of the catalog skips ten ids, and it may have to be repeated.
            Kind::Disaster => last.saturating_add(REPLICAS as Host - 1 + 20),
            kind => last.saturating_add(kind.changes_members().into()),
        })
    }

    /// Returns the approximate time from a publish until its ack is confirmed.
    pub(crate) fn flight_time(&self) -> Duration {
        8 * self.latency + 2 * (self.sync_time + self.entry_interval())
    }

    fn entry_interval(&self) -> Duration {
        Duration::from_millis(self.tuning.entry_interval_ms.unwrap_or_default())
    }

    /// Returns the settings for a cluster to restore into, which needs the newest feature level and large entries.
    pub(crate) fn resized(&self, nodes: Host, shards: u32) -> Self {
        let first_level = FeatureLevel::NEWEST;
        Self {
            nodes,
            shards,
            first_level,
            archive: None,
            raise_at: None,
            segment_bytes: SEGMENT_BYTES_MAX,
            ..self.clone()
        }
    }

    /// Keeps enough messages to fill a small disk, unless the segments are so large that this takes too long.
    fn with_backlog(mut self, faults: &[Fault]) -> Self {
        let has_small_disk = faults.iter().any(|fault| matches!(fault.kind, Kind::Disk(DiskFault::Small(_))));
        if has_small_disk && self.segment_bytes < SEGMENT_BYTES_MAX {
            self.tuning.keep_segments = self.tuning.keep_segments.max(BACKLOG_SEGMENTS);
        }
        self
    }

    /// Enlarges the segments: all messages published during an outage may become one entry, which must fit into half a
    /// segment. The segments of real nodes are always large enough.
    fn fit_segments(self, faults: &[Fault]) -> Self {
        let is_outage = |second: &u64| {
            let overlaps =
                |time: Range<Duration>| (time.start.as_secs()..=time.end.as_secs()).contains(second);
            let active = faults.iter().filter(|fault| fault.unhealthy().is_some_and(overlaps));
            active.flat_map(|fault| &fault.nodes).collect::<BTreeSet<_>>().len()
                > usize::from(self.nodes >= 3)
        };
        let backlog_bytes =
            (0..self.healed_at.as_secs()).filter(is_outage).count() as u64 * BACKLOG_BYTES_PER_S;
        Self { segment_bytes: SEGMENT_BYTES_MAX.min(self.segment_bytes + 2 * backlog_bytes), ..self }
    }

    pub(crate) fn config(&self, node: Host) -> Result<NodeConfig> {
        let ports = |node| {
            format!("grpc = '{}', http = '{}'", address(node, self.grpc_port()), address(node, HTTP_PORT))
        };
        let members: Vec<_> =
            (1..=self.nodes).map(|id| format!("{{ node_id = {id}, {} }}", ports(id))).collect();
        let [amqp, kafka] = [AMQP_PORT, KAFKA_PORT].map(|port| address(node, port));
        let (own, members, shards) = (ports(node), members.join(", "), self.shards);
        let identity =
            if node <= self.nodes { format!("node_id = {node}") } else { format!("advertise = {{ {own} }}") };
        let zone =
            if self.zones == 0 { String::new() } else { format!("node.zone = 'z{}'", self.zone(node)) };
        let (per_node, dead_after_s) = (self.shards_per_node, self.dead_after.as_secs());
        let timeout = self.tuning.failure_timeout_ms.map(|ms| format!("raft.failure_timeout_ms = {ms}"));
        let timeout = timeout.unwrap_or_default();
        let archive = self.archive.map(Pace::section).unwrap_or_default();
        let text = format!(
            "{identity}\n{zone}\n{timeout}\ndata_dir = '{DATA_DIR}'\nruntime.threads = 1\namqp.guest = 'anywhere'\n\
             listen = {{ {own}, amqp = '{amqp}', kafka = '{kafka}' }}\n\
             [cluster]\nshards = {shards}\nmembers = [{members}]\n\
             shards_per_node = {per_node}\ndead_node_after_s = {dead_after_s}\n{archive}"
        );
        let mut config = NodeConfig::parse(Path::new("node.toml"), &text, None)?;
        config.base.auto_raise_feature_level = self.first_level > FeatureLevel::FIRST;
        config.automatic_level_max = self.first_level;
        config.entry_interval = self.entry_interval();
        if let Some(archive) = &mut config.archive {
            archive.standby = self.is_standby().then(|| self.site_name());
        }
        // A configuration file cannot set these values so low.
        let log = &mut config.base.log;
        (log.segment_bytes, log.cache_bytes) = (self.segment_bytes, self.cache_bytes);
        (log.lag_bytes_max, log.direct_io) = (self.lag_bytes_max, self.direct_io);
        log.snapshot_bytes_per_s =
            self.tuning.snapshot_kib_per_s.map_or(log.snapshot_bytes_per_s, |kib| kib << 10);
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
            zones: 0,
            shards_per_node: 0,
            dead_after: Duration::from_mins(10),
            healed_at: Duration::from_millis(FAULTS_MS.end),
            is_metered: false,
            latency: Duration::from_millis(1),
            sync_time: Duration::from_millis(3),
            rules: Vec::new(),
            work: Vec::new(),
            first_level: FeatureLevel::NEWEST,
            raise_at: None,
            checkpoint_every: Duration::from_secs(7),
            scrub_every: Duration::from_hours(1),
            segment_bytes: 1 << 20,
            cache_bytes: 32 << 20,
            lag_bytes_max: 1 << 30,
            page_memory_bytes: 128 << 20,
            direct_io: false,
            archive: None,
            plan: None,
            site: 0,
            tuning: Tuning::default(),
        }
    }
}

fn kind_names() -> PossibleValuesParser {
    named_kinds(0, 0, 0, 0).into_iter().map(|(name, _)| name).into()
}

fn parse_fault(text: &str) -> Result<Fault> {
    let [kind, nodes, during] = text.split(':').collect::<Vec<_>>()[..] else {
        bail!("expected a fault such as crash:1,2:5000..9000 or slow-disk=800:3:5000..9000");
    };
    let (name, argument) = kind.split_once('=').unwrap_or((kind, "0"));
    let with = |argument: u64| {
        let number = Host::try_from(argument).unwrap_or(Host::MAX);
        let more = [
            ("death", Kind::Death),
            ("disaster", Kind::Disaster),
            ("old-copy", Kind::OldCopy),
            ("other-node", Kind::WrongDirectory(Directory::OfOtherNode)),
            ("other-cluster", Kind::WrongDirectory(Directory::OfOtherCluster)),
            ("add-shards", Kind::AddShards(number.into())),
            ("resize", Kind::Resize(number)),
            ("detour-from", Kind::DetourFrom(number)),
            ("drain", Kind::Drain),
            ("pause-planner", Kind::PausePlanner),
            ("replicas", Kind::Replicas(number.into())),
        ];
        named_kinds(argument, argument, number, number)
            .into_iter()
            .chain(more)
            .chain(bucket_kinds(argument))
            .chain([("bucket-denies-cold", Kind::Bucket(BucketFault::ColdDenied))])
            .find_map(|(known, kind)| (known == name).then_some(kind))
    };
    ensure!(argument != "0" || with(0) == with(1), "{name} needs a number after =");
    let kind = with(argument.parse()?).context("unknown kind; --help lists them")?;
    let nodes = nodes.split_terminator(',').map(str::parse).collect::<Result<Vec<Host>, _>>()?;
    ensure!(
        nodes.is_empty() != kind.names_nodes(),
        "add, add-shards, resize, replicas, pause-planner and bucket-* take no nodes; others need one"
    );
    if let Kind::Resize(count) = kind {
        let sizes = REPLICAS..=CLUSTER_MEMBERS_MAX;
        ensure!(sizes.contains(&count.into()), "expected a size within {sizes:?}");
    }
    let (start, end) = during.split_once("..").context("expected FROM_MS..TO_MS")?;
    let (start, end): (u64, u64) = (start.parse()?, end.parse()?);
    ensure!(0 < start && start < end && end <= SCRIPT_MS_MAX, "expected a period within 1..{SCRIPT_MS_MAX}");
    Ok(Fault::new(kind, &nodes, start..end))
}

fn parse_rule(name: &str) -> Result<Rule> {
    let is_named = |rule: &Rule| format!("{rule:?}").eq_ignore_ascii_case(&name.replace('-', ""));
    Rule::ALL.into_iter().find(is_named).with_context(|| format!("the rules are {:?}", Rule::ALL))
}
