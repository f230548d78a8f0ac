//! Decides when a consumer fetches from a follower in its rack (KIP-392).
//!
//! A follower serves only applied entries, so it can be late but not wrong. Whatever it cannot serve, it refuses with
//! `NOT_LEADER_OR_FOLLOWER`, which sends every client back to the leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use skein_node_env::{lock::Mutex, watches::ReadWatch as _};
use skein_node_raft::RaftGroup;
use skein_node_service_base::{NodeHandles, RequestContext, router::Router, shards::LEADER_WAIT_MAX};
use skein_proto::ids::{NodeId, ShardId};
use tokio::time::{self, Instant};

use crate::{
    cluster::{address_of, broker_id},
    shared::SharedParts,
};

/// How often a serving follower catches up with a read index of its leader, and the longest that it holds a Fetch.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long a leader goes on redirecting a consumer, whose partitions of one shard may come in several requests.
const REDIRECT_FOR: Duration = Duration::from_secs(1);

/// How long a leader serves a consumer that came back. Otherwise one that cannot use its follower would starve.
const SERVE_FOR: Duration = Duration::from_secs(10);

/// A consumer that stayed away for this long was served well. Clients ask the leader again every five minutes.
const AWAY_MIN: Duration = Duration::from_secs(120);

/// When the last check of each followed shard began, and when the last successful one did.
#[derive(Default)]
struct FollowerChecks(Mutex<BTreeMap<ShardId, (Instant, Instant)>>);

/// What the leader of each shard last did with one connection's Fetches.
#[derive(Default)]
pub(super) struct Redirects(BTreeMap<ShardId, RedirectPhase>);

#[derive(Clone, Copy)]
enum RedirectPhase {
    Redirecting { since: Instant },
    Serving { until: Instant },
}

/// Tells which follower may serve a consumer, and whether this node may.
pub(crate) struct FollowerReads {
    handles: Arc<NodeHandles>,
    router: Router,
    checks: FollowerChecks,
}

impl FollowerReads {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            checks: FollowerChecks::default(),
        }
    }

    pub(super) fn is_in_rack(&self, node: NodeId, rack: &str) -> bool {
        let catalog = self.handles.groups.catalog().replica();
        !rack.is_empty()
            && catalog
                .with_catalog(|catalog| catalog.layout().and_then(|layout| layout.zone(node)) == Some(rack))
    }

    /// As leader, returns a follower in this rack that is fit to serve.
    pub(super) fn follower_in(&self, context: &RequestContext, rack: &str, group: &RaftGroup) -> Option<i32> {
        let is_broker = |node: &NodeId| {
            let peers = self.handles.sightings.current();
            peers.reachable.contains(node) && address_of(&self.handles, context, &peers, *node).is_some()
        };
        let is_fit = |node: &NodeId| !self.router.health().is_sick(*node) && group.caught_up().contains(node);
        let mut near = group.voters().into_iter().filter(|node| self.is_in_rack(*node, rack));
        near.find(|node| is_broker(node) && is_fit(node)).map(broker_id)
    }

    /// As follower, whether this node is fit to serve, and lately had all that its leader had confirmed.
    pub(super) async fn may_serve(&self, group: &RaftGroup) -> bool {
        !self.router.health().is_sick(self.handles.node)
            && group.is_here()
            && !group.is_rebuilding()
            && (self.checks.skips_check(group.shard()) || self.catch_up_follower(group).await)
    }

    pub(super) async fn catch_up_follower(&self, group: &RaftGroup) -> bool {
        let (began_at, checks) = (Instant::now(), &self.checks);
        let has_caught_up =
            time::timeout(LEADER_WAIT_MAX, group.catch_up(&*self.handles.transport)).await == Ok(true);
        if has_caught_up {
            checks.lock().insert(group.shard(), (began_at, began_at));
        }
        has_caught_up
    }
}

impl FollowerChecks {
    /// One caller makes a check that is due. The others rely on the one before, until that is twice as old.
    fn skips_check(&self, shard: ShardId) -> bool {
        let (mut checks, now) = (self.lock(), Instant::now());
        let Some((began_at, passed_at)) = checks.get_mut(&shard) else { return false };
        if now >= *began_at + CHECK_EVERY {
            *began_at = now;
            return false;
        }
        now < *passed_at + 2 * CHECK_EVERY
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ShardId, (Instant, Instant)>> {
        self.0.lock()
    }
}

impl Redirects {
    /// Whether to redirect a Fetch for a shard that has a fit follower.
    pub(super) fn allows(&mut self, shard: ShardId, now: Instant) -> bool {
        let phase = self.0.entry(shard).or_insert(RedirectPhase::Redirecting { since: now });
        *phase = match *phase {
            RedirectPhase::Redirecting { since } if now < since + REDIRECT_FOR => *phase,
            RedirectPhase::Redirecting { since } if now < since + AWAY_MIN => {
                RedirectPhase::Serving { until: now + SERVE_FOR }
            }
            RedirectPhase::Serving { until } if now < until => *phase,
            _ => RedirectPhase::Redirecting { since: now },
        };
        matches!(phase, RedirectPhase::Redirecting { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_that_comes_back_early_is_served_for_a_while() {
        let (mut redirects, start) = (Redirects::default(), Instant::now());
        for (at_s, expected) in
            [(0, true), (0, true), (30, false), (39, false), (40, true), (340, true), (341, false)]
        {
            assert_eq!(
                redirects.allows(ShardId::new(1), start + Duration::from_secs(at_s)),
                expected,
                "at {at_s} s"
            );
        }
    }
}
