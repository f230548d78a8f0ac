//! Runs one cluster from its start, through its faults, to the verdict.

use std::{collections::BTreeSet, mem::ManuallyDrop, time::Duration};

use anyhow::{Result, bail, ensure};
use skein_cluster_tests::{
    checks::{Property, Verdict},
    history::DISTURBANCE_LASTS,
    recorder::Recorder,
    scopes::Scope,
};

use crate::{
    archive, availability,
    clients::Clients,
    cluster::{Cluster, roster},
    durability,
    leaders::{self, Seen, Tenure},
    network::{CLIENTS, Interface},
    process::Process,
    system, trace, workloads,
    world::{Fault, Kind, World},
};

/// The time limit for everything that follows the last fault.
const ENDING_MAX: Duration = Duration::from_secs(270);

pub(crate) fn run(world: &World, faults: &[Fault]) -> Result<()> {
    let (network, recorder) = (Interface::default(), Recorder::start());
    // These are never dropped: their destructors need their runtimes, and the process exits anyway.
    let mut cluster = ManuallyDrop::new(Cluster::new(world.clone(), network.clone()));
    let process = ManuallyDrop::new(Process::new());
    let mut clients = ManuallyDrop::new(Box::pin(async {
        workloads::run(&Clients::connect(world, faults, network.of(CLIENTS), &recorder).await?).await
    }));
    while !trace::has_failed() {
        system::tick();
        let now = system::now();
        ensure!(now < world.healed_at + ENDING_MAX, "the clients hang");
        let mut has_changed = false;
        for fault in faults.iter().filter(|fault| [fault.during.start, fault.during.end].contains(&now)) {
            let what = format!("{}: {fault}", if fault.during.start == now { "FAULT" } else { "HEALED" });
            trace::note(&what);
            has_changed = true;
        }
        if has_changed {
            cluster
                .set_faults(&faults.iter().filter(|fault| fault.during.contains(&now)).collect::<Vec<_>>());
        }
        cluster.step()?;
        trace::enter(CLIENTS);
        if process.step(clients.as_mut()).transpose()?.is_some() {
            if world.tuning.measure.is_some() {
                // It records no history.
                return Ok(());
            }
            judge(world, faults, &recorder)?;
            archive::judge(world, faults)?;
            return workloads::restore_all(world);
        }
    }
    Ok(())
}

fn judge(world: &World, faults: &[Fault], recorder: &Recorder) -> Result<()> {
    trace::count("faults", faults.len());
    // The bucket's faults excuse nothing.
    let faults: &Vec<_> = &faults.iter().filter(|it| !matches!(it.kind, Kind::Bucket(_))).cloned().collect();
    let Seen { tenures, leases } = leaders::take()?;
    // The workload of a disaster records no history, since it expects losses. It has judged them itself.
    if faults.iter().any(|fault| fault.kind == Kind::Disaster) {
        return Ok(());
    }
    recorder.with_scopes(|scopes| scopes.set_leases(leases));
    record_disturbances(faults, &tenures, recorder);
    let (verdict, coverage) = recorder.verdict();
    trace::count("checks judged", coverage.total().judged);
    trace::count("checks excused", coverage.total().excused);
    for property in [Property::NotAfterExpiry, Property::MostUrgentFirst, Property::SeeksHonoured] {
        trace::count(&format!("{property:?} judged"), coverage.of(property).judged);
    }
    match verdict {
        Verdict::Passed(_) => {}
        // A single replica cannot be compared with another.
        Verdict::Unknown(doubts)
            if world.nodes == 1 && doubts.iter().all(|doubt| doubt.starts_with("only one")) => {}
        verdict => bail!("{verdict}"),
    }
    recorder.with(|history| {
        trace::count("confirms", history.confirmed_count());
        let confirmed = history.publishes.iter().filter(|publish| publish.outcome.is_ok());
        let added = confirmed
            .filter(|publish| publish.invoked < world.healed_at)
            .map(|publish| &publish.identity.queue)
            .filter(|queue| queue.starts_with(workloads::ADDED));
        trace::count("added shards with confirms", added.collect::<BTreeSet<_>>().len());
        durability::check(world, history)?;
        availability::check(world, &with_torn_writes(faults), history, &tenures)
    })
}

/// Lets power losses last until the operator gave up a write that one of them had torn.
fn with_torn_writes(faults: &[Fault]) -> Vec<Fault> {
    let (mut faults, given_up_at) = (faults.to_vec(), roster::with(|roster| roster.torn_write_given_up_at));
    for fault in faults.iter_mut().filter(|fault| fault.kind == Kind::PowerLoss) {
        fault.during.end = given_up_at.unwrap_or(fault.during.end);
    }
    faults
}

/// Records the periods that excuse a slow seek or a wrong time. The other checks rely on the recorded leases.
fn record_disturbances(faults: &[Fault], tenures: &[Tenure], recorder: &Recorder) {
    for fault in faults {
        // After a clock was ahead, timestamps are frozen until the correct time has caught up.
        let end = system::now().min(fault.during.end + fault.clock_error());
        let steps = (0..u32::MAX).map(|step| fault.during.start + DISTURBANCE_LASTS * step);
        for at in steps.take_while(|at| *at < end).chain([end]) {
            if fault.clock_error().is_zero() {
                recorder.disturbed_at(at, fault.to_string());
            } else {
                recorder.with(|history| history.clocks_set.push(at));
            }
        }
    }
    for tenure in tenures {
        recorder.disturbed_in(Scope::Shard(tenure.shard), tenure.during.end, "the leader stopped serving");
    }
}
