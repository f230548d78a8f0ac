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

/// Two election timeouts of at most 1.5 s, since a vote may be split, and the client's longest backoff.
const ANSWER_LIMIT: Duration = Duration::from_millis(3_500);

/// A new leader also waits for a group's consumers, for `raft.grace_ms`.
const DELIVERY_LIMIT: Duration = ANSWER_LIMIT.saturating_add(Duration::from_secs(2));

/// A confirm within this time has not waited for a slow node.
const QUICK_CONFIRM: Duration = Duration::from_millis(100);

/// A leader's lease of 750 ms, the time between its checks, and jitter. The failure detector is usually quicker.
const STEP_DOWN_LIMIT: Duration = Duration::from_millis(1_200);

/// Timeouts stretch by four times the longest recent delay, up to this.
const MARGIN_MAX: Duration = Duration::from_secs(5);

/// To the nodes, a shorter cut or power loss looks like a delay.
const OUTAGE_MIN: Duration = Duration::from_millis(1_500);

/// A node counts as healthy this long after its fault: it has to start, connect and catch up.
const RECOVERY: Duration = Duration::from_secs(2);

/// From the moment that a node counts as dead, until its few and small replicas vote elsewhere.
const REPAIR_LIMIT: Duration = Duration::from_secs(6);

/// By then, a new cluster without faults has spread its replicas over the zones.
const SPREAD_BY: Duration = Duration::from_secs(12);

struct Conditions<'a> {
    world: &'a World,
    faults: &'a [Fault],
}

pub(crate) fn check(world: &World, faults: &[Fault], history: &History, tenures: &[Tenure]) -> Result<()> {
    let faults = &end_at_repair(world, faults);
    let conditions = Conditions { world, faults };
    tenures.iter().try_for_each(|tenure| conditions.check_step_down(tenure))?;
    // In reverse, so that the first delivery stays.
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
        // Under the rules, messages wait on purpose.
        let queue = &publish.identity.queue;
        for reader in
            history.readers.iter().filter(|reader| reader.queue == *queue && history.rule(queue).is_none())
        {
            let received = delivered.get(&(reader, offset)).copied().unwrap_or_else(system::now);
            // A message that was lost on its way returns after a delay, which follows the leader's clock.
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

/// Ends each of the first outages when its node's replicas must have been rebuilt, if no other fault comes between.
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
    /// Fails if a wait includes a whole time limit with a healthy quorum. Each new fault starts the time again.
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

    /// A leader without room refuses publishes until it has handed over.
    fn must_accept(&self, period: &Range<Duration>) -> bool {
        self.has_quorum(period)
            && !self.during(period).any(|fault| matches!(fault.kind, Kind::Disk(disk) if !disk.is_damage()))
    }

    /// Returns by how much the delays up to a moment may have stretched timeouts.
    fn margin(&self, at: Duration) -> Duration {
        let delays = self.faults.iter().filter(|fault| fault.during.start <= at).map(|fault| {
            let length = fault.during.end.saturating_sub(fault.during.start);
            match fault.kind {
                Kind::SlowLinks(delay) | Kind::SlowDisk(delay) => 2 * delay,
                _ if at < fault.during.end => Duration::ZERO,
                Kind::Freeze | Kind::Migration => length,
                // The silence lasts until the peers have connected again.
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

/// Returns when a fault's nodes count as unhealthy.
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
