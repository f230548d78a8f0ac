//! Timers of messages that are gone.

use super::*;
use crate::dispatch::timers::{NewTimers, Timers};

#[test]
fn timers_of_messages_that_are_gone_do_not_pile_up() {
    const WAIT: u64 = 10;
    let mut all = Timers::default();
    for offset in 0..10_000 {
        let dead = range_of(0, 0);
        let stored = TestStored { first: u64::saturating_sub(offset, WAIT), dead, special: true };
        let timers = vec![(1_000_000 + offset, range_of(offset, 1))];
        all.set(key(1), NewTimers { delays: timers.clone(), expiries: timers }, &stored);
        for entries in [&all.delays, &all.expiries] {
            assert!(entries.len() as u64 <= 4 * WAIT, "{} after {offset}", entries.len());
            let latest = entries.iter().rev().take(WAIT.min(offset + 1) as usize);
            let latest: Vec<_> = latest.map(|&(_, _, first, _)| first.get()).collect();
            assert!(
                latest.iter().copied().eq((0..=offset).rev().take(latest.len())),
                "one that waits is gone"
            );
        }
    }
}
