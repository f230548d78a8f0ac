//! Runs one cluster from its start, through its faults, to the verdict.

use std::{collections::BTreeSet, mem::ManuallyDrop, time::Duration};

use anyhow::{Result, bail, ensure};
use skein_cluster_tests::{
    checks::{Property, Verdict},
    history::History,
    recorder::Recorder,
};

use crate::{
    clients,
    cluster::Cluster,
    network::{CLIENTS, Interface},
    process::Process,
    system, trace,
    world::{Fault, World},
};

/// While a healthy quorum exists, a publish is confirmed within this time.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);

/// A node counts as healthy this long after its fault.
const RECOVERY: Duration = Duration::from_secs(5);

const LIFETIME_MAX: Duration = Duration::from_secs(300);

pub(crate) fn run(world: &World, faults: &[Fault]) -> Result<()> {
    let (network, recorder) = (Interface::default(), Recorder::start());
    // Their destructors need their runtimes, and the process ends anyway.
    let mut cluster = ManuallyDrop::new(Cluster::new(world.clone(), network.clone()));
    let process = ManuallyDrop::new(Process::new());
    let mut clients = ManuallyDrop::new(Box::pin(clients::run(world, network.of(CLIENTS), &recorder)));
    while !trace::has_failed() {
        system::tick();
        let now = system::now();
        ensure!(now < LIFETIME_MAX, "the clients hang");
        let mut has_changed = false;
        for fault in faults.iter().filter(|fault| [fault.during.start, fault.during.end].contains(&now)) {
            let what = format!("{}: {fault}", if fault.during.start == now { "FAULT" } else { "HEALED" });
            trace::note(&what);
            recorder.disturbed(what);
            has_changed = true;
        }
        if has_changed {
            cluster
                .set_faults(&faults.iter().filter(|fault| fault.during.contains(&now)).collect::<Vec<_>>());
        }
        cluster.step()?;
        trace::enter(CLIENTS);
        if process.step(clients.as_mut()).transpose()?.is_some() {
            return judge(world, faults, &recorder);
        }
    }
    Ok(())
}

fn judge(world: &World, faults: &[Fault], recorder: &Recorder) -> Result<()> {
    trace::count("faults", faults.len());
    let (verdict, coverage) = recorder.verdict();
    for cases in
        [Property::DeliveredInOrder, Property::RedeliveryJustified].map(|property| coverage.of(property))
    {
        trace::count("order and redelivery checks judged", cases.judged);
        trace::count("order and redelivery checks excused", cases.excused);
    }
    match verdict {
        Verdict::Passed(_) => {}
        Verdict::Unknown(doubts)
            if world.nodes == 1 && doubts.iter().all(|doubt| doubt.starts_with("only one")) => {}
        verdict => bail!("{verdict}"),
    }
    recorder.with(|history| {
        trace::count("confirms", history.confirmed_count());
        check_availability(world, faults, history)
    })
}

/// Shards have three replicas, so each has a healthy quorum while at most one node has faults.
fn check_availability(world: &World, faults: &[Fault], history: &History) -> Result<()> {
    for publish in &history.publishes {
        let due = publish.invoked + CONFIRM_LIMIT;
        let overlaps =
            |fault: &&Fault| fault.during.start < due && publish.invoked < fault.during.end + RECOVERY;
        let faulty: BTreeSet<_> = faults.iter().filter(overlaps).flat_map(|fault| &fault.nodes).collect();
        if faulty.len() <= usize::from(world.nodes > 1) {
            let is_in_time = publish.outcome.is_ok() && publish.returned.is_some_and(|at| at <= due);
            ensure!(is_in_time, "a healthy quorum did not confirm within {CONFIRM_LIMIT:?}: {publish}");
            trace::count("confirms held to the time limit", 1);
        }
    }
    Ok(())
}
