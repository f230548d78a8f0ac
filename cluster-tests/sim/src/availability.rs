//! Checks that clients are served in time while a healthy quorum exists, and that a leader without one steps down.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    ops::Range,
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use skein_cluster_tests::history::{History, Outcome};

use crate::{
    leaders::Tenure,
    system, trace,
    world::{Fault, Kind, World},
};

/// The time limit for a response: two election timeouts of at most 1.5 s, since a vote may be split, plus the client's
/// longest backoff.
const ANSWER_LIMIT: Duration = Duration::from_millis(3_500);

/// The time limit for a delivery. A new leader also waits `raft.grace_ms` for a group's consumers.
const DELIVERY_LIMIT: Duration = ANSWER_LIMIT.saturating_add(Duration::from_secs(2));

/// A confirm within this time has not waited for a slow node.
const QUICK_CONFIRM: Duration = Duration::from_millis(100);

/// The time limit for an isolated leader to step down: the leader lease of 750 ms, the interval between its checks, and
/// jitter. The failure detector is usually quicker.
const STEP_DOWN_LIMIT: Duration = Duration::from_millis(1_200);

/// The most by which timeouts grow. Below it, they grow by four times the longest recent delay.
const MARGIN_MAX: Duration = Duration::from_secs(5);

/// The shortest network cut or power loss that the nodes treat as an outage. A shorter one looks like a delay.
const OUTAGE_MIN: Duration = Duration::from_millis(1_500);

/// A node counts as healthy this long after its fault: it has to start, connect and catch up.
const RECOVERY: Duration = Duration::from_secs(2);

/// The time limit for rebuilding a node's few, small replicas as voters elsewhere, once the node counts as dead.
const REPAIR_LIMIT: Duration = Duration::from_secs(6);

/// The time by which a new cluster without faults has spread its replicas over the zones.
const SPREAD_BY: Duration = Duration::from_secs(12);

struct Conditions<'a> {
    world: &'a World,
    faults: &'a [Fault],
}

pub(crate) fn check(world: &World, faults: &[Fault], history: &History, tenures: &[Tenure]) -> Result<()> {
    let faults = &end_at_repair(world, faults);
    let conditions = Conditions { world, faults };
    tenures.iter().try_for_each(|tenure| conditions.check_step_down(tenure))?;
    // Collected in reverse, so that the map retains each message's first delivery.
    let delivered: BTreeMap<_, _> =
        history.deliveries.iter().rev().map(|each| ((&each.reader, each.offset), each.received)).collect();
    for publish in &history.publishes {
        let returned = publish.returned.unwrap_or_else(system::now);
        conditions.check_wait("confirms", publish.invoked..returned, ANSWER_LIMIT, publish)?;
        if faults.iter().any(|fault| fault.during.contains(&publish.invoked)) {
            trace::count("confirms during faults", 1);
            let is_quick = publish.outcome.is_ok() && returned - publish.invoked <= QUICK_CONFIRM;
            trace::count("confirms during faults within 100 ms", is_quick.into());
        }
        let Outcome::Ok(offset) = publish.outcome else {
            ensure!(
                !conditions.must_accept(&(publish.invoked..returned)),
                "a healthy quorum did not confirm {publish}"
            );
            continue;
        };
        // Queues with a delivery rule delay messages on purpose, so they are skipped.
        let queue = &publish.identity.queue;
        for reader in
            history.readers.iter().filter(|reader| reader.queue == *queue && history.rule(queue).is_none())
        {
            let received = delivered.get(&(reader, offset)).copied().unwrap_or_else(system::now);
            // A message that was lost in transit is redelivered after a delay, measured by the leader's clock.
            let jumps =
                faults.iter().filter(|fault| fault.during.start <= received && returned <= fault.during.end);
            let limit = DELIVERY_LIMIT + jumps.map(Fault::clock_error).sum::<Duration>();
            conditions.check_wait("deliveries", returned..received, limit, publish)?;
        }
    }
    history.settlements.iter().try_for_each(|settlement| {
        let wait = settlement.invoked..settlement.returned.unwrap_or_else(system::now);
        conditions.check_wait("settlements", wait, ANSWER_LIMIT, settlement)
    })
}

/// Shortens each initial outage to end when its node's replicas must have been rebuilt, if no other fault intervenes.
fn end_at_repair(world: &World, faults: &[Fault]) -> Vec<Fault> {
    let (mut live, mut ended) = ((1..=world.nodes).collect(), faults.to_vec());
    for (number, fault) in ended.iter_mut().enumerate() {
        if matches!(fault.kind, Kind::AddShards(_)) {
            continue;
        }
        let (Kind::Death | Kind::PowerLoss, &[node]) = (fault.kind, &fault.nodes[..]) else { break };
        let due = fault.during.start + world.dead_after + REPAIR_LIMIT;
        let is_alone =
            world.raise_at.is_none() && faults.get(number + 1).is_none_or(|next| due <= next.during.start);
        if !(is_alone && fault.unhealthy().is_some_and(|time| due < time.end) && world.has_spare(node, &live))
        {
            break;
        }
        live.remove(&node);
        (fault.kind, fault.during.end) = (Kind::PowerLoss, due);
    }
    ended
}

impl Conditions<'_> {
    /// Fails if a wait exceeds the time limit while the quorum is healthy. Each new fault restarts the limit.
    fn check_wait(
        &self,
        what: &str,
        wait: Range<Duration>,
        limit: Duration,
        call: &dyn Display,
    ) -> Result<()> {
        let changes = self.faults.iter().map(effects).flat_map(|effects| [effects.start, effects.end]);
        let mut is_timed = false;
        for from in changes.filter(|at| wait.contains(at)).chain([wait.start]) {
            let period = from..from + limit + self.margin(from);
            if self.has_quorum(&period) && self.during(&period).all(|fault| fault.during.start <= from) {
                ensure!(
                    wait.end <= period.end,
                    "{what} waited during {wait:?}, with a healthy quorum during {period:?}: {call}"
                );
                is_timed = true;
            }
        }
        trace::count(&format!("{what} held to the time limit"), is_timed.into());
        trace::count(&format!("{what} without a time limit"), (!is_timed).into());
        Ok(())
    }

    fn check_step_down(&self, tenure: &Tenure) -> Result<()> {
        let is_cut =
            |fault: &&Fault| self.world.nodes >= 3 && fault.nodes == [tenure.node] && isolates(fault.kind);
        for cut in self.faults.iter().filter(is_cut).filter(|cut| tenure.during.contains(&cut.during.start)) {
            let due = cut.during.start + STEP_DOWN_LIMIT + self.margin(cut.during.start + STEP_DOWN_LIMIT);
            let halts = |fault: &Fault| fault.nodes.contains(&tenure.node) && may_halt(fault.kind);
            if due > cut.during.end || self.during(&(tenure.during.start..due)).any(halts) {
                continue;
            }
            if tenure.during.end > due {
                bail!("node {} still led shard {} at {due:?}, despite {cut}", tenure.node, tenure.shard);
            }
            trace::count("step-downs held to the time limit", 1);
        }
        Ok(())
    }

    /// Shards have three replicas, so each has a healthy quorum while at most one node or zone has faults.
    fn has_quorum(&self, period: &Range<Duration>) -> bool {
        let faulty: BTreeSet<_> = self.during(period).flat_map(|fault| &fault.nodes).collect();
        faulty.len() <= usize::from(self.world.nodes >= 3) || self.has_only_one_zone_failed(period.end)
    }

    /// Whether all faults so far have hit one of at least three zones, after the replicas were spread over them.
    fn has_only_one_zone_failed(&self, now: Duration) -> bool {
        let begun = || self.faults.iter().filter(|fault| fault.during.start <= now);
        let faults = || begun().filter(|fault| fault.kind.names_nodes());
        let zones: BTreeSet<_> =
            faults().flat_map(|fault| &fault.nodes).map(|node| self.world.zone(*node)).collect();
        let resizes = begun().filter(|fault| matches!(fault.kind, Kind::Resize(_)));
        let spread_at = resizes.map(|fault| fault.during.end).fold(SPREAD_BY, Duration::max);
        self.world.zones.min(self.world.nodes) >= 3
            && self.world.raise_at.is_none()
            && zones.len() == 1
            && faults().all(|fault| spread_at <= fault.during.start && !fault.kind.removes())
    }

    /// Whether publishes must succeed in this period. A leader without free space refuses them until it has transferred
    /// its leadership.
    fn must_accept(&self, period: &Range<Duration>) -> bool {
        self.has_quorum(period)
            && !self.during(period).any(|fault| matches!(fault.kind, Kind::Disk(disk) if !disk.is_damage()))
    }

    /// Returns how much the delays before `at` may have lengthened the nodes' timeouts.
    fn margin(&self, at: Duration) -> Duration {
        let delays = self.faults.iter().filter(|fault| fault.during.start <= at).map(|fault| {
            let length = fault.during.end.saturating_sub(fault.during.start);
            match fault.kind {
                Kind::SlowLinks(delay) | Kind::SlowDisk(delay) => 2 * delay,
                _ if at < fault.during.end => Duration::ZERO,
                Kind::Freeze | Kind::Migration => length,
                // The node appears unresponsive until its peers have reconnected.
                Kind::PowerLoss if length < OUTAGE_MIN => OUTAGE_MIN,
                kind if length < OUTAGE_MIN && (isolates(kind) || matches!(kind, Kind::CutFrom(_))) => length,
                _ => Duration::ZERO,
            }
        });
        MARGIN_MAX.min(4 * delays.max().unwrap_or_default())
    }

    fn during(&self, period: &Range<Duration>) -> impl Iterator<Item = &Fault> {
        self.faults
            .iter()
            .filter(|fault| fault.during.start <= period.end && period.start < effects(fault).end)
    }
}

/// Returns the period in which a fault's nodes count as unhealthy, including their recovery.
fn effects(fault: &Fault) -> Range<Duration> {
    fault.unhealthy().map(|during| during.start..during.end + RECOVERY).unwrap_or_default()
}

/// Whether a fault may keep a node from running, and so from logging that it steps down.
fn may_halt(kind: Kind) -> bool {
    !isolates(kind) && !matches!(kind, Kind::CutFrom(_) | Kind::SlowLinks(_) | Kind::ResetConnections)
}

fn isolates(kind: Kind) -> bool {
    matches!(kind, Kind::CutOff | Kind::CutInbound | Kind::CutOutbound)
}
