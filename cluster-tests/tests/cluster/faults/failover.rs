//! Tests nodes that die under load, in every way that Skein guarantees to survive. The histories are checked.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use skein_cluster_tests::{
    faults::{
        kill::{
            self, KILL_ALL, KILL_FOLLOWER, KILL_LEADER, ROLLING_RESTART, kill_all, kill_follower,
            kill_leader, rolling_restart,
        },
        schedule::{self, Victim},
    },
    scenario,
    workload::Plan,
};
use tokio::time;

/// Timeout for a whole test: starting, faults, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(150);

/// Publishing resumes within this time after a fault that a majority survived. Elections by timers alone take 1.5 s,
/// and longer on a busy machine.
const RESUME_LIMIT: Duration = Duration::from_secs(20);

/// Enough confirms that publishes, deliveries and acks are in flight when a fault begins.
const WARM_UP_CONFIRMS: usize = 300;

/// The queue whose leader the faults target.
const QUEUE: &str = "orders";

/// How many nodes are killed in the test that kills again and again.
const KILLS: usize = 5;

/// Log messages about a node that died, and about anything else that needs attention.
const ALARMS: [&str; 2] = ["the node's process has ended", " ERROR "];

/// How many of the calls that should not have failed are shown.
const FAILED_SHOWN_MAX: usize = 10;

/// How long idle nodes are observed, and how much CPU time each may use meanwhile. The limit is generous, for builds
/// without optimisations, and far below the CPU time of a node that busy-waits.
const IDLE: Duration = Duration::from_secs(3);
const IDLE_WORK_MAX: Duration = Duration::from_millis(750);

#[tokio::test]
async fn the_leader_dies() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_LEADER);
        let work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        let dead = kill_leader(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        // The cluster keeps working without the dead node.
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        ensure!(leader != dead, "a dead node leads");
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn nobody_waits_busily_for_a_node_that_is_away() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_FOLLOWER);
        let mut work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?;
        work.0.stop_publishing(RESUME_LIMIT).await?;
        work.0.drain(RESUME_LIMIT).await?;
        for node_id in scenario.cluster.running() {
            let node = scenario.cluster.process(node_id)?;
            let before = node.cpu_time()?;
            time::sleep(IDLE).await;
            let worked = node.cpu_time()? - before;
            ensure!(worked < IDLE_WORK_MAX, "node {node_id} worked for {worked:?} within {IDLE:?}");
        }
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn all_three_die_at_once_and_return() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_ALL);
        let work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        kill_all(&mut scenario.cluster, &scenario.recorder)?;
        scenario.cluster.heal().await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn nodes_leave_and_return_one_after_the_other() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(ROLLING_RESTART);
        let work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        rolling_restart(&mut scenario.cluster, &scenario.recorder).await?;
        // Each node has seen the shutdown of the nodes that were restarted after it.
        for node_id in scenario.cluster.running() {
            let log = scenario.cluster.log_text(node_id)?;
            let alarms: Vec<_> =
                log.lines().filter(|line| ALARMS.iter().any(|alarm| line.contains(alarm))).collect();
            ensure!(alarms.is_empty(), "node {node_id} takes it for an accident: {alarms:#?}");
        }
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        scenario.finish(work).await?;
        // Users of the client library have noticed nothing.
        let failed = scenario.recorder.with(|history| history.calls_without_success());
        let some = &failed[..failed.len().min(FAILED_SHOWN_MAX)];
        ensure!(failed.is_empty(), "{} calls did not succeed: {some:#?}", failed.len());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn nodes_die_again_and_again() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_LEADER);
        let work = scenario.start(&Plan::default()).await?;
        for (number, step) in schedule::steps(scenario.seed, KILLS).into_iter().enumerate() {
            let context = || format!("step {number}, {step:?}");
            scenario.wait_confirmed(step.after_confirms, RESUME_LIMIT).await.with_context(context)?;
            match step.victim {
                Victim::Leader => kill_leader(&mut scenario.cluster, &scenario.recorder, QUEUE).await?,
                Victim::Follower => kill_follower(&mut scenario.cluster, &scenario.recorder, QUEUE).await?,
            };
            scenario.wait_confirmed(step.down_for_confirms, RESUME_LIMIT).await.with_context(context)?;
            scenario.cluster.heal().await.with_context(context)?;
        }
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn a_leader_that_was_stopped_confirms_nothing_behind_the_back_of_the_next() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(kill::PAUSE_LEADER);
        let work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        let stopped = scenario.cluster.leader_of(QUEUE).await?;
        kill::pause(&scenario.cluster, &scenario.recorder, stopped)?;
        // No connection is reset: timers alone must notice.
        let goes_on = scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await;
        kill::resume(&scenario.cluster, &scenario.recorder, stopped)?;
        goes_on?;
        scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await?;
        scenario.finish(work).await
    })
    .await;
}
