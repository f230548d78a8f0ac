//! Injects gray failures one at a time, and lifts none before the clients on every node have been served during it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::{
    Rng as _, RngExt as _, SeedableRng as _,
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use tokio::time;

use super::QUEUES;
use crate::{
    faults::gray::GrayFault, history::DISTURBANCE_LASTS, probes::Probes, recorder::Recorder,
    scenario::Scenario,
};

/// The most time that one fault takes, including recovery.
pub(super) const ROUND_LIMIT: Duration = Duration::from_secs(180);

/// Every client is served within this time, even by overloaded nodes.
const SERVED_LIMIT: Duration = Duration::from_secs(30);

/// How long a fault lasts between the two checks: the nodes' reaction to it must not interrupt service either.
const HOLD_MS: std::ops::Range<u64> = 1_000..8_000;

/// Injects each fault once, in random order. Three times in four, the victim leads the probes' queues.
pub(super) async fn run_faults(scenario: &mut Scenario, faults: &[GrayFault]) -> Result<()> {
    let Scenario { cluster, recorder, seed, .. } = scenario;
    let (mut random, mut faults) = (SmallRng::seed_from_u64(*seed), faults.to_vec());
    faults.shuffle(&mut random);
    for fault in faults {
        // Start new probes, because the previous fault has made clients leave its victim.
        let probes =
            Probes::start(cluster, recorder, QUEUES[0]).await.with_context(|| format!("before {fault}"))?;
        let leader = cluster.leader_of(QUEUES[0]).await?;
        let others: Vec<_> = cluster.node_ids().into_iter().filter(|node_id| *node_id != leader).collect();
        let other = others.choose(&mut random).copied().unwrap_or(leader);
        let victim = if random.random_ratio(3, 4) { leader } else { other };
        let what = format!("{fault} of node {victim}");
        let round = async {
            let injected = fault.inject(cluster, victim, QUEUES[0], random.next_u64()).await?;
            probes.set_fault(Some((fault, victim)));
            probes.wait_served(SERVED_LIMIT).await.context("at its beginning")?;
            time::sleep(Duration::from_millis(random.random_range(HOLD_MS))).await;
            probes.wait_served(SERVED_LIMIT).await.context("while it lasts")?;
            injected.lift(cluster).await.context("healing")?;
            probes.set_fault(None);
            probes.wait_served(SERVED_LIMIT).await.context("after it")
        };
        tokio::select! {
            biased;
            () = keep_recording(recorder, &what) => {}
            ended = Box::pin(round) => ended.context(what.clone())?,
        }
        recorder.disturbed(format!("{what} is over"));
    }
    Ok(())
}

/// Records disturbances throughout a fault: a node may disconnect its clients at any time, which causes redeliveries.
async fn keep_recording(recorder: &Recorder, what: &str) {
    loop {
        recorder.disturbed(what);
        time::sleep(DISTURBANCE_LASTS / 2).await;
    }
}
