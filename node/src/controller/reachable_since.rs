//! How long each node has been reachable: a node that comes and goes cannot be counted on.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use skein_node_env::{clock::Clock, lock::Mutex, tasks, watches::UpdateWatch as _};
use skein_node_peer::PeerHealth;
use skein_proto::ids::NodeId;
use tokio::sync::watch;

/// A node flaps if it was reachable for less than [`SHORT_STAY`] this many times in a row. It counts again once it has
/// stayed for longer.
const FLAPS_AFTER_STAYS: u32 = 2;

/// Longer than a node lives that crashes at each start. No longer than that, since replicas cannot move while too many
/// nodes do not count.
const SHORT_STAY: Duration = Duration::from_secs(10);

/// Since when each node has been reachable without a break. Cheap to clone.
#[derive(Clone)]
pub struct ReachableSince {
    clock: Clock,
    reachability: Arc<Mutex<BTreeMap<NodeId, Reachability>>>,
}

/// When one node was reachable, by the monotonic clock.
#[derive(Debug, Default)]
struct Reachability {
    /// `None` while it is not reachable.
    since: Option<Duration>,
    /// How many of its last stays were short, in a row.
    short_count: u32,
}

impl ReachableSince {
    /// Tracks the peers' health for the lifetime of this node.
    pub fn follow(mut peer_health: watch::Receiver<PeerHealth>, clock: Clock) -> Self {
        let steady = Self { clock, reachability: Arc::default() };
        let follower = steady.clone();
        tasks::spawn(async move {
            loop {
                let reachable = peer_health.current_and_update().reachable.clone();
                follower.note(&reachable);
                // An error means that the node is stopping.
                if peer_health.changed().await.is_err() {
                    return;
                }
            }
        });
        steady
    }

    fn note(&self, reachable: &BTreeSet<NodeId>) {
        let now = self.clock.monotonic();
        let mut reachability = self.reachability.lock();
        for node in reachable {
            reachability.entry(*node).or_default();
        }
        reachability
            .iter_mut()
            .for_each(|(node, reachability)| reachability.note(now, reachable.contains(node)));
    }

    /// Returns the nodes that have been reachable for at least this long, and do not flap.
    pub(super) fn for_at_least(&self, long: Duration) -> BTreeSet<NodeId> {
        let now = self.clock.monotonic();
        let reachability = self.reachability.lock();
        reachability
            .iter()
            .filter(|(_, reachability)| reachability.is_steady(now, long))
            .map(|(node, _)| *node)
            .collect()
    }
}

impl Reachability {
    fn note(&mut self, now: Duration, is_reachable: bool) {
        if is_reachable {
            self.since.get_or_insert(now);
        } else if let Some(since) = self.since.take() {
            let is_short = now.saturating_sub(since) < SHORT_STAY;
            self.short_count = if is_short { self.short_count.saturating_add(1) } else { 0 };
        }
    }

    fn is_steady(&self, now: Duration, long: Duration) -> bool {
        let long = if self.short_count >= FLAPS_AFTER_STAYS { long.max(SHORT_STAY) } else { long };
        self.since.is_some_and(|since| now.saturating_sub(since) >= long)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many seconds a node counts that has stayed for these before, if two are asked for.
    fn steady_after_s(stays_s: &[u64]) -> u64 {
        let (mut reachability, mut now) = (Reachability::default(), Duration::ZERO);
        for stay_s in stays_s {
            reachability.note(now, true);
            now += Duration::from_secs(*stay_s);
            reachability.note(now, false);
            assert!(!reachability.is_steady(now, Duration::ZERO));
        }
        reachability.note(now, true);
        (0..60)
            .find(|s| reachability.is_steady(now + Duration::from_secs(*s), Duration::from_secs(2)))
            .unwrap()
    }

    #[test]
    fn a_node_that_flaps_must_outlast_its_last_stays() {
        assert_eq!(steady_after_s(&[5, 5]), 10);
        assert_eq!(steady_after_s(&[600, 7, 3]), 10);
    }

    #[test]
    fn a_restart_is_no_flapping_and_a_long_stay_ends_it() {
        for stays_s in [&[][..], &[600], &[600, 5], &[5, 5, 600]] {
            assert_eq!(steady_after_s(stays_s), 2, "{stays_s:?}");
        }
    }
}
