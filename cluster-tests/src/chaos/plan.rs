//! Draws from a seed which faults happen, and for how long.

use std::time::Duration;

use rand::{RngExt as _, rngs::SmallRng, seq::IndexedRandom as _};

use super::Fault;

/// How long a fault lasts.
const FAULT_MS: std::ops::Range<u64> = 200..5_000;

/// The length of the pause without faults that precedes one round in four.
const CALM_MS: std::ops::Range<u64> = 2_000..8_000;

/// How long a fault lasts that is injected alone, to measure its effect: longer than any wait for a new leader.
const ALONE_MS: std::ops::Range<u64> = 2_000..3_000;

/// Traffic to a replacement node passes through no link, so no link can be cut after a replacement. If a plan has both
/// kinds of fault, nodes are replaced only from this round on: about halfway through a cluster's lifetime.
const REPLACE_FROM_ROUND: usize = 25;

/// The order in which faults happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// In random order, sometimes two at once, with pauses in between.
    Drawn,
    /// One after the other, each alone. Each cycle also measures a period without faults, as long as a fault.
    InTurn,
}

/// The faults to inject into a cluster.
#[derive(Debug, Clone)]
pub struct FaultPlan {
    /// The seed from which faults and messages are drawn.
    pub seed: u64,
    /// How many nodes the cluster has.
    pub nodes: u64,
    /// For how long faults happen.
    pub length: Duration,
    /// How many rounds of faults happen at most.
    pub rounds_max: usize,
    /// The faults that may happen.
    pub faults: Vec<Fault>,
    /// The order in which they happen.
    pub order: Order,
    /// How many messages of 1 KiB a second to publish and consume in addition to those that are checked.
    pub load_per_s: u64,
}

/// The plan for one round.
pub(super) struct Round {
    pub calm: Duration,
    pub fault: Fault,
    pub second: Option<Fault>,
    pub lasts: Duration,
}

impl FaultPlan {
    /// Draws a round; `None` if no fault can happen.
    pub(super) fn round(&self, number: usize, has_replaced: bool, random: &mut SmallRng) -> Option<Round> {
        let faults = self.possible(number, has_replaced);
        let mut draw = |range| Duration::from_millis(random.random_range(range));
        match self.order {
            Order::InTurn => {
                let turn = number.checked_rem(faults.len())?;
                let calm = if turn == 0 { draw(ALONE_MS) } else { Duration::ZERO };
                Some(Round { calm, fault: faults[turn], second: None, lasts: draw(ALONE_MS) })
            }
            Order::Drawn => {
                let calm = draw(CALM_MS);
                let lasts = draw(FAULT_MS);
                let calm = if random.random_range(0..4) == 0 { calm } else { Duration::ZERO };
                let fault = *faults.choose(random)?;
                let others: Vec<_> = faults.iter().copied().filter(|fault| fault.may_overlap()).collect();
                let is_time = fault.may_overlap() && random.random_range(0..5) == 0;
                let second = is_time.then(|| others.choose(random).copied()).flatten();
                Some(Round { calm, fault, second, lasts })
            }
        }
    }

    /// Returns the faults that can happen in a round.
    fn possible(&self, number: usize, has_replaced: bool) -> Vec<Fault> {
        let cuts_links = self.faults.iter().any(|fault| fault.needs_links());
        let is_possible = |fault: &Fault| match fault {
            Fault::Replace => !cuts_links || number >= REPLACE_FROM_ROUND,
            _ => !(has_replaced && fault.needs_links()),
        };
        self.faults.iter().copied().filter(is_possible).collect()
    }
}
