//! Tests real packet loss under load, between nodes on hosts of their own. The histories are checked. This needs root.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_cluster_tests::{
    cluster::Setup,
    faults::{
        kill::{KILL_LEADER, kill_leader},
        packets::{DEAFEN, LOSE_PACKETS, PULL_CABLE, deafen, heal, lose, pull_cable},
    },
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use tokio::time;

/// Timeout for a whole test: starting, faults, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(150);

/// Publishing resumes within this time after a fault that a majority survived: nodes elect by timers, and clients have
/// to notice that their leader no longer leads.
const RESUME_LIMIT: Duration = Duration::from_secs(25);

/// Enough confirms that publishes, deliveries and acks are in flight when a fault begins.
const WARM_UP_CONFIRMS: usize = 300;

/// This many confirms of each publisher show that none is stuck.
const EACH_CONFIRMS: usize = 50;

/// The percentage of packets that a bad switch loses. Heartbeats are then late, since TCP has to retransmit them.
const LOST_PERCENT: u8 = 5;

/// Longer than any timer of raft and of connections.
const LONG: Duration = Duration::from_secs(6);

/// The queue whose leader the faults target.
const QUEUE: &str = "orders";

/// Runs a test on nodes that have hosts of their own. The load is already running when the test begins.
async fn run(faults: &[&'static str], test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    let setup = Setup { network: true, ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        faults.iter().for_each(|fault| scenario.require(fault));
        // With a single queue, every confirm goes through the targeted leader.
        let plan = Plan { queues: vec![QUEUE.to_owned()], ..Plan::default() };
        let work = scenario.start(&plan).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        test(scenario).await?;
        heal(&scenario.cluster, &scenario.recorder)?;
        scenario.cluster.heal().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn lost_packets_lose_nothing_else() {
    run(&[LOSE_PACKETS, KILL_LEADER], async |scenario| {
        lose(&scenario.cluster, &scenario.recorder, LOST_PERCENT)?;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await?;
        let dead = kill_leader(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await?;
        scenario.cluster.restart(dead)?;
        time::sleep(LONG).await;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await
    })
    .await;
}

/// No connection is closed: each side has to detect the failure itself, and half-open connections must do no harm
/// later.
#[tokio::test]
async fn a_leader_whose_cable_is_pulled_out_is_followed() {
    run(&[PULL_CABLE], async |scenario| {
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        pull_cable(&scenario.cluster, &scenario.recorder, leader)?;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await?;
        wait::until("another leader", RESUME_LIMIT, async || {
            let now = scenario.cluster.leader_of(QUEUE).await?;
            ensure!(now != leader, "node {now} leads still");
            Ok(())
        })
        .await?;
        time::sleep(LONG).await;
        // The cable is plugged in again, whether or not the old leader has stepped down.
        heal(&scenario.cluster, &scenario.recorder)?;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await
    })
    .await;
}

/// The leader receives no TCP acknowledgements either, and no connection closes.
#[tokio::test]
async fn a_leader_at_which_nothing_arrives_is_followed() {
    run(&[DEAFEN], async |scenario| {
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        deafen(&scenario.cluster, &scenario.recorder, leader)?;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await?;
        time::sleep(LONG).await;
        scenario.wait_each_confirmed(EACH_CONFIRMS, RESUME_LIMIT).await
    })
    .await;
}
