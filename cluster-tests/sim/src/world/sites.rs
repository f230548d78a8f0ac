//! Draws a lifetime with standbys: its sites, its promotions and its faults.
//!
//! Each site follows the one before it. In faults and in the timeline, node 12 is node 2 of site 1.

use std::{ops::Range, time::Duration};

use rand::{RngExt as _, rngs::SmallRng};

use super::{
    Fault, Kind, World,
    schedule::{bucket_kinds, pick},
};
use crate::{
    archive::{Pace, bucket::BucketFault},
    network::{HOSTS_PER_SITE, Host},
};

/// Before this time, the primary forms and the clients start.
const FIRST_FAULT_MS: u64 = 1_500;

const FIRST_PROMOTION_MS: Range<u64> = 2_500..4_000;

/// About the time from one promotion to the next.
const TENURE_MS: u64 = 2_500;

/// Well within the window: a node must read its promotion before that cut is collected.
const FAULT_MS: Range<u64> = 20..1_000;

/// Longer than the window and the time between two bases.
const OUTAGE_MS: u64 = 6_000;

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) promotions: Vec<Promotion>,
    pub(crate) adds_shard: bool,
    /// The local limit of the cold queue, if there is one.
    pub(crate) local_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Promotion {
    pub(crate) ending: Ending,
    /// The size of the standby.
    pub(crate) nodes: Host,
    /// Whether the standby starts only just before it is needed.
    pub(crate) starts_late: bool,
    /// The standby's node that loses its directory before the promotion.
    pub(crate) emptied: Option<Host>,
    /// The standby's node that is down when the promotion begins.
    pub(crate) down: Option<Host>,
    pub(crate) not_before: Duration,
}

/// How a primary ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Ending {
    HandOver,
    /// A hand-over whose first command is dropped halfway.
    Dropped,
    /// A forced promotion after the primary has lost one node after another.
    Destroyed,
    /// A forced promotion while the primary serves.
    Alive,
}

pub(super) fn draw(ending: Option<Ending>, random: &mut SmallRng) -> (World, Vec<Fault>) {
    let sizes: [Host; 2] = [(); 2].map(|()| pick(random, &[1, 1, 1, 1, 3, 3, 3, 3, 3, 3, 3, 5]));
    let (mut at_ms, mut faults) = (random.random_range(FIRST_PROMOTION_MS), Vec::new());
    if random.random_ratio(1, 6) {
        let during = FIRST_FAULT_MS..FIRST_FAULT_MS + OUTAGE_MS;
        faults.push(if random.random() {
            Fault::new(Kind::Bucket(BucketFault::Down), &[], during)
        } else {
            Fault::new(Kind::PowerLoss, &[HOSTS_PER_SITE + random.random_range(1..=sizes[1])], during)
        });
        at_ms += OUTAGE_MS;
    }
    let (mut promotions, mut since_ms) = (Vec::new(), FIRST_FAULT_MS);
    let last_site: u8 = if random.random_ratio(1, 5) { 2 } else { 1 };
    let size = |site: u8| sizes[usize::from(site % 2)];
    for standby in 1..=last_site {
        for _ in 0..random.random_range(0..=5) {
            let site = pick(random, &[standby - 1, standby]);
            faults.push(draw_fault(site, size(site), since_ms..at_ms + TENURE_MS / 2, random));
        }
        promotions.push(draw_promotion(ending, size(standby), at_ms, random));
        (since_ms, at_ms) = (at_ms, at_ms + TENURE_MS);
    }
    faults.sort_by_key(|fault| fault.during.start);
    let local_bytes = random.random_ratio(1, 4).then(|| pick(random, &[0, 20 << 10]));
    let plan = Plan { promotions, adds_shard: random.random_ratio(1, 6), local_bytes };
    let world = World {
        nodes: sizes[0],
        shards: pick(random, &[2, 2, 3]),
        latency: Duration::from_millis(pick(random, &[1, 1, 3])),
        sync_time: Duration::from_millis(pick(random, &[1, 3, 10])),
        cache_bytes: pick(random, &[4 << 10, 32 << 20]),
        lag_bytes_max: pick(random, &[4 << 10, 1 << 30]),
        ..world_of(plan)
    };
    (world, faults)
}

/// Returns two sites of three nodes, with one promotion after the faults.
pub(super) fn scripted(ending: Option<Ending>, faults: &[Fault]) -> World {
    let earliest = Duration::from_millis(FIRST_PROMOTION_MS.start);
    let promotion = Promotion {
        ending: ending.unwrap_or(Ending::HandOver),
        nodes: 3,
        starts_late: false,
        emptied: None,
        down: None,
        not_before: faults.iter().map(|fault| fault.during.end).fold(earliest, Duration::max),
    };
    world_of(Plan { promotions: vec![promotion], adds_shard: false, local_bytes: None })
}

fn world_of(plan: Plan) -> World {
    World {
        shards: 2,
        healed_at: plan.promotions[0].not_before,
        checkpoint_every: Duration::from_millis(1_500),
        segment_bytes: 512 << 10,
        archive: Some(Pace::Brisk),
        plan: Some(plan),
        ..World::default()
    }
}

fn draw_promotion(ending: Option<Ending>, nodes: Host, at_ms: u64, random: &mut SmallRng) -> Promotion {
    let drawn = match random.random_range(0..12) {
        // It is rare because the primary waits 10 s for the command.
        0 => Ending::Dropped,
        1..5 => Ending::HandOver,
        5..9 => Ending::Destroyed,
        _ => Ending::Alive,
    };
    Promotion {
        ending: ending.unwrap_or(drawn),
        nodes,
        starts_late: random.random_ratio(1, 3),
        emptied: random.random_ratio(1, 5).then(|| random.random_range(1..=nodes)),
        down: (nodes >= 3 && random.random_ratio(1, 4)).then(|| random.random_range(1..=nodes)),
        not_before: Duration::from_millis(at_ms),
    }
}

fn draw_fault(site: u8, size: Host, starts_ms: Range<u64>, random: &mut SmallRng) -> Fault {
    let start = random.random_range(starts_ms);
    let during = start..start + random.random_range(FAULT_MS);
    if random.random_ratio(1, 3) {
        return Fault::new(pick(random, &bucket_kinds(200)).1, &[], during);
    }
    let one = random.random_range(1..=size);
    let ids = if random.random_ratio(1, 4) { 1..=size } else { one..=one };
    let nodes: Vec<_> = ids.map(|id| site * HOSTS_PER_SITE + id).collect();
    let kinds = [Kind::Crash, Kind::Crash, Kind::PowerLoss, Kind::PowerLoss, Kind::Freeze, Kind::CutOff];
    Fault::new(pick(random, &kinds), &nodes, during)
}
