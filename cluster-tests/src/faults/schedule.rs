//! Draws a reproducible schedule of kills from a seed.

use std::env;

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

/// How often tests kill a node at random points of a long operation. The number is small, because every merge waits for
/// these tests. To search for bugs, set more in the environment:
/// `SKEIN_KILL_POINTS=100 cargo test -p skein-cluster-tests --test cluster power_loss`.
const KILL_POINTS: u32 = 3;

/// The environment variable that replaces [`KILL_POINTS`].
const KILL_POINTS_VARIABLE: &str = "SKEIN_KILL_POINTS";

/// The node that a step kills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The leader of the queue under test.
    Leader,
    /// Another node.
    Follower,
}

/// One kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// How many more messages are confirmed before the kill. Progress counts, not time: the cluster must be working
    /// when a fault begins.
    pub after_confirms: usize,
    /// The node that dies.
    pub victim: Victim,
    /// How many more messages are confirmed before the node comes back.
    pub down_for_confirms: usize,
}

/// Draws this many steps from a seed. Leaders die three times as often as followers. Some kills come right after the
/// last one has healed, some after a pause.
pub fn steps(seed: u64, count: usize) -> Vec<Step> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut step = || Step {
        after_confirms: if random.random_range(0..3) == 0 { 1 } else { random.random_range(100..800) },
        victim: if random.random_range(0..4) == 0 { Victim::Follower } else { Victim::Leader },
        down_for_confirms: random.random_range(1..400),
    };
    let mut steps: Vec<_> = (0..count).map(|_| step()).collect();
    // Every seed kills a leader at least once.
    if let Some(first) = steps.first_mut() {
        first.victim = Victim::Leader;
    }
    steps
}

/// Returns how often to kill at random points: [`KILL_POINTS`] times, unless the environment overrides it.
pub fn kill_points() -> u32 {
    env::var(KILL_POINTS_VARIABLE).ok().and_then(|count| count.parse().ok()).unwrap_or(KILL_POINTS)
}

/// Draws this many numbers from 0 to 1 from a seed: the progress of an operation at which it is interrupted.
pub fn points(seed: u64, count: u32) -> Vec<f64> {
    let mut random = SmallRng::seed_from_u64(seed);
    (0..count).map(|_| random.random()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_steps_again() {
        assert_eq!(steps(7, 20), steps(7, 20));
        assert_ne!(steps(7, 20), steps(8, 20));
        assert!((0..100).all(|seed| steps(seed, 1)[0].victim == Victim::Leader));
    }
}
