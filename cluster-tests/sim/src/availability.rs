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

/// A leader's lease of 750 ms, the time between its checks, and jitter. The failure detector is usually quicker.
const STEP_DOWN_LIMIT: Duration = Duration::from_millis(1_200);

/// Timeouts stretch by four times the longest recent delay, up to this.
const MARGIN_MAX: Duration = Duration::from_secs(5);

/// To the nodes, a shorter cut or power loss looks like a delay.
const OUTAGE_MIN: Duration = Duration::from_millis(1_500);

/// A node counts as healthy this long after its fault: it has to start, connect and catch up.
const RECOVERY: Duration = Duration::from_secs(2);

struct Conditions<'a> {
    world: &'a World,
    faults: &'a [Fault],
}

pub(crate) fn check(world: &World, faults: &[Fault], history: &History, tenures: &[Tenure]) -> Result<()> {
    let conditions = Conditions { world, faults };
    tenures.iter().try_for_each(|tenure| conditions.check_step_down(tenure))?;
    // In reverse, so that the first delivery stays.
    let delivered: BTreeMap<_, _> =
        history.deliveries.iter().rev().map(|each| ((&each.reader, each.offset), each.received)).collect();
    for publish in &history.publishes {
        let returned = publish.returned.unwrap_or_else(system::now);
        conditions.check_wait("confirms", publish.invoked..returned, ANSWER_LIMIT, publish)?;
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

    /// Shards have three replicas, so each has a healthy quorum while at most one node has faults.
    fn has_quorum(&self, period: &Range<Duration>) -> bool {
        let faulty: BTreeSet<_> = self.during(period).flat_map(|fault| &fault.nodes).collect();
        faulty.len() <= usize::from(self.world.nodes >= 3)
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
