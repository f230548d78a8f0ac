//! Draws faults that a cluster must survive together, and also with any of them left out.

use std::{ops::Range, time::Duration};

use rand::{RngExt as _, rngs::SmallRng, seq::IteratorRandom as _};
use skein_proto::limits::CLUSTER_NODES_MAX;

use super::{
    World,
    fault::{Directory, Fault, Kind},
};
use crate::{
    archive::bucket::BucketFault,
    disk::DiskFault,
    network::{CLIENTS, Host},
};

/// The period in which faults happen, in milliseconds. Before it, the cluster forms and the clients start.
pub(crate) const FAULTS_MS: Range<u64> = 4_000..30_000;

/// The most membership changes in a lifetime. With fewer than three, a founder always remains, which matters because
/// clients know only the founders' addresses.
const MEMBERSHIP_CHANGES_MAX: usize = 2;

/// The most that a clock is set ahead. A delay that begins under such a clock lasts longer by as much, and the
/// workloads must wait for it. Larger jumps forward happen when a clock that was behind is corrected.
const AHEAD_MAX: Duration = Duration::from_secs(8);

pub(super) struct Schedule<'a> {
    random: &'a mut SmallRng,
    founders: Host,
    /// The only node whose disk is damaged or missing, or whose clock is wrong by years.
    victim: Host,
    faults: Vec<Fault>,
}

impl<'a> Schedule<'a> {
    pub(super) fn new(random: &'a mut SmallRng, founders: Host) -> Self {
        // Node 1 bootstraps differently from the others.
        let victim = random.random_range(0..=founders).max(1);
        Self { random, founders, victim, faults: Vec::new() }
    }

    /// Makes a node die permanently, if another can take its replicas. Call this first, since it rules out other
    /// faults.
    pub(super) fn add_death(&mut self, world: &World) {
        let live = (1..=self.founders).collect();
        if let Some(node) =
            (1..=self.founders).filter(|node| world.has_spare(*node, &live)).choose(self.random)
        {
            let during = self.draw_time(Kind::Death);
            self.faults.push(Fault::new(Kind::Death, &[node], during));
        }
    }

    /// Loses at least two nodes, but not all. Call this first, since it rules out other faults.
    pub(super) fn add_disaster(&mut self) {
        let count = self.random.random_range(2..self.founders.max(3)).min(self.founders - 1);
        let nodes = (1..=self.founders).sample(self.random, count.into());
        let during = self.draw_time(Kind::Disaster);
        self.faults.push(Fault::new(Kind::Disaster, &nodes, during));
    }

    /// Makes a whole zone fail, often for long enough that its nodes count as dead. Without zones, that is one node.
    pub(super) fn add_zone_loss(&mut self, world: &World) {
        let zone = world.zone(self.random.random_range(1..=self.founders));
        let nodes: Vec<_> = (1..=self.founders).filter(|node| world.zone(*node) == zone).collect();
        let kind = pick(self.random, &[Kind::PowerLoss, Kind::CutOff]);
        let start = self.random.random_range(FAULTS_MS);
        self.faults.push(Fault::new(
            kind,
            &nodes,
            start..self.random.random_range(start + 1..=FAULTS_MS.end),
        ));
    }

    /// Adds shards, either among the other faults or before the workloads begin.
    pub(super) fn add_shards(&mut self, world: &World) {
        let kind = Kind::AddShards(world.shards + self.random.random_range(1..=2));
        let during = if self.random.random() { self.draw_time(kind) } else { 1..FAULTS_MS.start };
        self.faults.push(Fault::new(kind, &[], during));
    }

    /// Adds faults of the named kinds. Without names it draws only a few kinds, so that those coincide more often.
    pub(super) fn add_some(&mut self, names: &[String]) {
        let delay_ms = pick(self.random, &[30, 150, 800]);
        // Two clocks differ by less than the hour for which a join token is valid.
        let clock_error_ms = pick(self.random, &[300, 5_000, 90_000, 1_200_000]);
        let (other, segments) =
            (self.random.random_range(1..=self.founders), self.random.random_range(1..=8));
        let mut kinds = named_kinds(delay_ms, clock_error_ms, other, segments);
        kinds.retain(|(_, kind)| self.allows(*kind));
        if names.is_empty() {
            let count = self.random.random_range(1..=7);
            kinds = kinds.into_iter().sample(self.random, count);
            // Without this extra kind, restarts and network partitions would be too rare.
            kinds.push(("", pick(self.random, &[Kind::Crash, Kind::PowerLoss, Kind::CutOff])));
        } else {
            kinds.retain(|(name, _)| names.iter().any(|wanted| wanted == name));
        }
        for _ in 0..self.random.random_range(1..=16) {
            if let Some((_, kind)) = kinds.iter().choose(self.random) {
                self.add(*kind);
            }
        }
    }

    pub(super) fn add_bucket_faults(&mut self) {
        for _ in 0..self.random.random_range(0..=4) {
            let kinds = bucket_kinds(pick(self.random, &[100, 1_000, 20_000]));
            let (_, kind) = pick(self.random, &kinds);
            let during = self.draw_time(kind);
            self.faults.push(Fault::new(kind, &[], during));
        }
    }

    /// Adds a fault, unless the cluster need not survive it.
    pub(super) fn add(&mut self, kind: Kind) {
        let kind =
            if let Kind::ClockAhead(error) = kind { Kind::ClockAhead(error.min(AHEAD_MAX)) } else { kind };
        if self.allows(kind) {
            let fault = Fault::new(kind, &self.draw_nodes(kind), self.draw_time(kind));
            self.faults.push(fault);
        }
    }

    pub(super) fn finish(mut self) -> Vec<Fault> {
        self.faults.sort_by_key(|fault| fault.during.start);
        self.faults
    }

    fn has_one_survivor(&self) -> bool {
        let mut disasters = self.faults.iter().filter(|fault| fault.kind == Kind::Disaster);
        disasters.any(|disaster| disaster.nodes.len() + 1 == usize::from(self.founders))
    }

    fn allows(&self, kind: Kind) -> bool {
        let is_redundant = self.founders >= 3;
        let may_lose_data = is_redundant && self.count(|other| other == Kind::ReplaceDead) == 0;
        match kind {
            // The clock of the only survivor is no minority: once it has recovered or restarted, it cannot know better.
            Kind::LoneClock { .. } if self.has_one_survivor() => false,
            // The operator then changes the members, and no replica is left to repair damage from.
            _ if self.count(|other| other == Kind::Disaster) > 0 => {
                !(kind.changes_members() || kind.is_damage() || kind.wrong_directory().is_some())
            }
            // The node would forget that its log was damaged, or that it has stopped for good.
            Kind::OldCopy
                if self.count(|other| {
                    other.is_damage() || other.removes() || other.wrong_directory().is_some()
                }) > 0 =>
            {
                false
            }
            // That directory is a copy of the node's own, and would have the damage too.
            Kind::WrongDirectory(Directory::OfOtherCluster) if self.count(Kind::is_damage) > 0 => false,
            _ if (kind.removes() || kind.is_damage()) && self.count(|other| other == Kind::Death) > 0 => {
                false
            }
            _ if kind.changes_members() && self.count(Kind::changes_members) == MEMBERSHIP_CHANGES_MAX => {
                false
            }
            // Feature level 1 limits the number of nodes.
            Kind::Add => usize::from(self.founders) < CLUSTER_NODES_MAX,
            Kind::ReplaceDead => may_lose_data && self.count(Kind::is_damage) == 0,
            _ if kind.is_damage() => may_lose_data,
            Kind::WrongDirectory(_) | Kind::Migration | Kind::LoneClock { .. } => is_redundant,
            _ => is_redundant || !kind.removes(),
        }
    }

    fn count(&self, is_counted: impl Fn(Kind) -> bool) -> usize {
        self.faults.iter().filter(|fault| is_counted(fault.kind)).count()
    }

    fn draw_nodes(&mut self, kind: Kind) -> Vec<Host> {
        let stays =
            |node: &Host| !self.faults.iter().any(|fault| fault.kind.removes() && fault.nodes == [*node]);
        let hosts = self.founders + self.count(Kind::changes_members) as Host;
        match kind {
            Kind::Add => Vec::new(),
            Kind::Transfer => (1..=hosts).sample(self.random, 1),
            Kind::WrongDirectory(_) | Kind::LoneClock { .. } => vec![self.victim],
            _ if kind.is_damage() => vec![self.victim],
            _ if kind == Kind::Migration || kind.removes() => {
                (1..=self.founders).filter(stays).sample(self.random, 1)
            }
            _ => {
                let count = pick(self.random, &[1, 1, 1, 1, 1, 1, 2, hosts]);
                (1..=hosts).sample(self.random, count.into())
            }
        }
    }

    fn draw_time(&mut self, kind: Kind) -> Range<u64> {
        let lengths = match kind {
            // Long enough for the node to be deposed as leader.
            Kind::Migration => 900..1_600,
            // Long enough for the node to start, and to ask its peers.
            Kind::WrongDirectory(Directory::OfOtherNode | Directory::OfOtherCluster) => 1_000..12_000,
            // Long enough to fill the disk, or for the node to count as sick.
            Kind::Disk(DiskFault::Small(_)) | Kind::LoneClock { .. } | Kind::Disaster | Kind::OldCopy => {
                2_000..20_000
            }
            // Up to more than the archive's window.
            Kind::Bucket(_) => 500..pick(self.random, &[3_000, 16_000]),
            // About as long as the change takes.
            _ if kind.changes_members() => 4_000..12_000,
            _ => 1..pick(self.random, &[400, 3_000, 12_000]),
        };
        let start = self.random.random_range(FAULTS_MS.start..=FAULTS_MS.end - lengths.start);
        start..FAULTS_MS.end.min(start + self.random.random_range(lengths))
    }
}

/// Returns the kinds that any world can draw, each with its name on the command line.
pub(super) fn named_kinds(
    delay_ms: u64,
    clock_error_ms: u64,
    other: Host,
    segments: u8,
) -> Vec<(&'static str, Kind)> {
    let [delay, error] = [delay_ms, clock_error_ms].map(Duration::from_millis);
    vec![
        ("crash", Kind::Crash),
        ("power-loss", Kind::PowerLoss),
        ("stop", Kind::Stop),
        ("freeze", Kind::Freeze),
        ("migration", Kind::Migration),
        ("cut-off", Kind::CutOff),
        ("cut-inbound", Kind::CutInbound),
        ("cut-outbound", Kind::CutOutbound),
        ("cut-from-node", Kind::CutFrom(other)),
        ("cut-from-clients", Kind::CutFrom(CLIENTS)),
        ("slow-links", Kind::SlowLinks(delay)),
        ("reset-connections", Kind::ResetConnections),
        ("slow-disk", Kind::SlowDisk(delay)),
        ("stalled-disk", Kind::StalledDisk),
        ("low-disk", Kind::Disk(DiskFault::Low)),
        ("full-disk", Kind::Disk(DiskFault::Full)),
        ("small-disk", Kind::Disk(DiskFault::Small(segments))),
        ("filled-disk", Kind::Disk(DiskFault::Small(0))),
        ("flipped-bits", Kind::Disk(DiskFault::FlippedBits)),
        ("flipped-bits-stopped", Kind::Disk(DiskFault::FlippedBitsStopped)),
        ("lost-write", Kind::Disk(DiskFault::LostWrite)),
        ("damaged-checkpoints", Kind::Disk(DiskFault::DamagedCheckpoints)),
        ("lost-checkpoints", Kind::Disk(DiskFault::LostCheckpoints)),
        ("empty-directory", Kind::WrongDirectory(Directory::Empty)),
        ("clock-ahead", Kind::ClockAhead(error)),
        ("clock-behind", Kind::ClockBehind(error)),
        ("lone-clock-ahead", Kind::LoneClock { is_ahead: true }),
        ("lone-clock-behind", Kind::LoneClock { is_ahead: false }),
        ("transfer", Kind::Transfer),
        ("add", Kind::Add),
        ("remove", Kind::Remove),
        ("remove-down", Kind::RemoveDown),
        ("replace", Kind::Replace),
        ("replace-dead", Kind::ReplaceDead),
    ]
}

pub(super) fn bucket_kinds(delay_ms: u64) -> [(&'static str, Kind); 5] {
    [
        ("bucket-slow", Kind::Bucket(BucketFault::Slow(Duration::from_millis(delay_ms)))),
        ("bucket-down", Kind::Bucket(BucketFault::Down)),
        ("bucket-full", Kind::Bucket(BucketFault::Full)),
        ("bucket-loses-answers", Kind::Bucket(BucketFault::LostAnswers)),
        ("bucket-late", Kind::Bucket(BucketFault::Late)),
    ]
}

pub(super) fn pick<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}
