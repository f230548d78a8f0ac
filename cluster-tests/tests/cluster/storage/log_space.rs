//! Tests that log space is freed, however old the oldest message is, and that nodes that die meanwhile lose nothing.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_cluster_tests::{
    cluster::{NO_PAGE_MEMORY, Setup},
    disk_use::{wait_given_back, wait_given_back_on},
    faults::{
        kill::{KILL_ALL, KILL_FOLLOWER, KILL_REWRITER, kill, kill_all, kill_follower},
        schedule::{kill_points, points},
    },
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};
use tokio::time;

/// Timeout for a whole test: starting, load, settling, dying, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(400);

/// Timeout for each kill, including its preparation and the restart after it.
const KILL_LIMIT: Duration = Duration::from_secs(90);

/// Limit for publishing the load of a test, and for acking it.
const LOAD_LIMIT: Duration = Duration::from_secs(120);

/// Space is freed within this time after the last ack: a node frees space every 30 s, and entries that raft purges in
/// one round are freed in the next.
const GIVE_BACK_LIMIT: Duration = Duration::from_secs(120);

/// Each kill leaves up to four more segments to be rewritten, and an idle node rewrites four every 30 s.
const GIVE_BACK_LIMIT_PER_KILL: Duration = Duration::from_secs(30);

/// A node that is written to rewrites segments within this time: it looks for some after every fourth segment.
const REWRITE_LIMIT: Duration = Duration::from_secs(60);

const SEGMENT_BYTES: u64 = 16 << 20;

/// How much of the log is retained for a node that is down, in the tests that limit this.
const LAG_BYTES: u64 = 2 * SEGMENT_BYTES;

/// A slow node runs less than 1 % of the time. Its pauses stay well below the timeout of calls between nodes.
const PAUSE_TIME: Duration = Duration::from_millis(450);
const RUN_TIME: Duration = Duration::from_millis(3);

/// Nodes write about this much, load included, while they rewrite a few segments.
const REWRITING_BYTES: u64 = SEGMENT_BYTES;

/// How much is written to the log: well over ten segments.
const LOAD_BYTES: u64 = 15 * SEGMENT_BYTES;

/// How many messages the queue has that no group reads.
const ARCHIVED: u64 = 50;

/// The metric of how much a node has written to its log since it started.
const WRITTEN: &str = "skein_log_written_bytes_total";

/// The message that a node logs when it has rewritten a segment.
const REWRITTEN: &str = "was rewritten";

fn setup() -> Setup {
    Setup {
        settings: format!("[log]\nsegment_bytes = {SEGMENT_BYTES}\n{NO_PAGE_MEMORY}"),
        ..Setup::default()
    }
}

/// Returns a setup that retains little of the log for a node that is down.
fn impatient() -> Setup {
    let settings = format!("[log]\nsegment_bytes = {SEGMENT_BYTES}\nlag_bytes_max = {LAG_BYTES}\n");
    Setup { settings, ..Setup::default() }
}

/// Returns a light load, of which a node that is down never misses much. It never pauses, so that every segment has
/// some.
fn trickle() -> Plan {
    Plan {
        queues: vec!["trickle".to_owned()],
        producers: 1,
        keeps: false,
        burst_messages: 1,
        large_percent: 0,
        ..Plan::default()
    }
}

/// Returns a load of large messages that are acked as they come.
fn load() -> Plan {
    Plan { keeps: false, burst_messages: 10, large_percent: 100, ..Plan::default() }
}

/// Returns a load of one old message, and a group that consumes it much later.
fn forgotten() -> Plan {
    Plan {
        queues: vec!["forgotten".to_owned()],
        producers: 1,
        groups: Vec::new(),
        late_groups: vec!["late".to_owned()],
        keeps: false,
        messages_max: 1,
        ..Plan::default()
    }
}

/// Returns a load for a queue without groups, which retains every message.
fn archive(messages_max: u64) -> Plan {
    Plan {
        queues: vec!["archive".to_owned()],
        producers: 1,
        groups: Vec::new(),
        messages_max,
        large_percent: 100,
        ..Plan::default()
    }
}

/// Waits until each of these nodes has written this many bytes to its log since it started.
async fn wait_written(scenario: &Scenario, node_ids: &[u64], bytes: u64) -> Result<()> {
    wait::until("the logs to grow", LOAD_LIMIT, async || {
        for node_id in node_ids {
            let written = scenario.cluster.metric(*node_id, WRITTEN).await?;
            ensure!(written >= bytes, "node {node_id} has written {written} bytes of {bytes}");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn one_old_message_does_not_hold_the_log_back() {
    scenario::run_with(&setup(), LIMIT, async |scenario| {
        scenario.require(KILL_ALL);
        let mut work = scenario.start(&forgotten()).await?;
        work.0.add(&archive(ARCHIVED), scenario.seed).await?;
        let old = ["forgotten", "archive"].map(str::to_owned);
        scenario.wait_confirmed_in(&old, 1 + usize::try_from(ARCHIVED)?, LOAD_LIMIT).await?;
        work.0.add(&load(), scenario.seed + 1).await?;
        wait_written(scenario, &scenario.cluster.running(), LOAD_BYTES).await?;
        work.0.stop_publishing(LOAD_LIMIT).await?;
        work.0.drain(LOAD_LIMIT).await?;
        wait_given_back(&scenario.cluster, SEGMENT_BYTES, 0, GIVE_BACK_LIMIT).await?;

        kill_all(&mut scenario.cluster, &scenario.recorder)?;
        scenario.cluster.heal().await?;
        wait_given_back(&scenario.cluster, SEGMENT_BYTES, 0, GIVE_BACK_LIMIT).await?;
        work.0.start_late_groups().await?;
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn a_node_that_is_away_holds_back_no_more_of_the_log_than_it_may() {
    scenario::run_with(&impatient(), LIMIT, async |scenario| {
        scenario.require(KILL_FOLLOWER);
        let mut work = scenario.start(&trickle()).await?;
        scenario.wait_confirmed(50, LOAD_LIMIT).await?;
        let away = kill_follower(&mut scenario.cluster, &scenario.recorder, "trickle").await?;
        work.0.add(&load(), scenario.seed).await?;
        wait_written(scenario, &scenario.cluster.running(), LOAD_BYTES).await?;
        work.0.stop_publishing(LOAD_LIMIT).await?;
        work.0.drain(LOAD_LIMIT).await?;
        wait_given_back(&scenario.cluster, SEGMENT_BYTES, LAG_BYTES, GIVE_BACK_LIMIT).await?;

        scenario.cluster.heal().await?;
        scenario.suspect = Some(away);
        scenario.finish(work).await
    })
    .await;
}

/// Each pause is a disturbance: clients leave a silent node, and their unacked messages may be delivered again.
async fn stutter(scenario: &Scenario, node_id: u64) -> Result<()> {
    let process = scenario.cluster.process(node_id)?;
    loop {
        scenario.recorder.node_disturbed(node_id, format!("node {node_id} is paused"));
        process.pause()?;
        time::sleep(PAUSE_TIME).await;
        process.resume()?;
        time::sleep(RUN_TIME).await;
    }
}

/// The slow node is paused most of the time, but runs often enough that the leader keeps sending it entries.
#[tokio::test]
async fn a_node_that_is_slow_holds_back_no_more_of_the_log_than_it_may() {
    scenario::run_with(&impatient(), LIMIT, async |scenario| {
        let mut work = scenario.start(&trickle()).await?;
        scenario.wait_confirmed(50, LOAD_LIMIT).await?;
        let leader = scenario.cluster.leader_of("trickle").await?;
        let others: Vec<_> = scenario.cluster.running().into_iter().filter(|node| *node != leader).collect();
        let (slow, fast) = (others[0], [leader, others[1]]);
        work.0.add(&load(), scenario.seed).await?;
        // A leader sends a snapshot only after it has purged entries that the follower lacks.
        let mut snapshots = Vec::new();
        for queue in load().queues {
            snapshots.push(format!(
                "sending a snapshot shard={} to={slow} ",
                scenario.cluster.shard_of(&queue).await?
            ));
        }
        let purged = wait::until("the purge of entries that the slow node lacks", LOAD_LIMIT, async || {
            let logs = scenario.cluster.log_text(fast[0])? + &scenario.cluster.log_text(fast[1])?;
            ensure!(
                snapshots.iter().any(|line| logs.contains(line)),
                "no leader has logged one of {snapshots:?}"
            );
            Ok(())
        });
        tokio::select! {
            stuttered = stutter(scenario, slow) => stuttered,
            purged = purged => purged,
        }?;
        scenario.cluster.process(slow)?.resume()?;
        scenario.recorder.node_disturbed(slow, format!("node {slow} is slow no more"));
        wait::until("the slow node to install a snapshot", GIVE_BACK_LIMIT, async || {
            let installed = scenario.cluster.metric(slow, "skein_snapshots_installed_total").await?;
            ensure!(installed > 0, "it got none");
            Ok(())
        })
        .await?;
        work.0.stop_publishing(LOAD_LIMIT).await?;
        work.0.drain(LOAD_LIMIT).await?;
        // A snapshot in transit pins the sender's log, so the space is guaranteed only from here on.
        wait_given_back_on(&scenario.cluster, &fast, SEGMENT_BYTES, LAG_BYTES, GIVE_BACK_LIMIT).await?;
        scenario.suspect = Some(slow);
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test]
async fn a_node_that_reads_its_log_through_stops_when_it_is_told() {
    // Reading a segment takes four minutes.
    let settings = format!("[log]\nsegment_bytes = {SEGMENT_BYTES}\nscrub_bytes_per_s = 65536\n");
    scenario::run_with(&Setup { settings, ..Setup::default() }, LIMIT, async |scenario| {
        let mut work = scenario.start(&archive(u64::MAX)).await?;
        wait_written(scenario, &scenario.cluster.running(), 3 * SEGMENT_BYTES).await?;
        work.0.stop_publishing(LOAD_LIMIT).await?;
        // The node begins to read its log when it starts.
        for _ in 0..2 {
            let status = scenario.cluster.terminate(1).await?;
            ensure!(status.success(), "the node ended with {status}");
            scenario.cluster.restart(1)?;
            scenario.cluster.wait_settled(LOAD_LIMIT).await?;
        }
        scenario.finish(work).await
    })
    .await;
}

/// Returns how many segments a node has rewritten since it started.
fn rewritten(scenario: &Scenario, node_id: u64) -> Result<usize> {
    Ok(scenario.cluster.log_text(node_id)?.matches(REWRITTEN).count())
}

#[tokio::test]
async fn nodes_die_while_they_rewrite_segments() {
    let limit = LIMIT + KILL_LIMIT * kill_points();
    scenario::run_with(&setup(), limit, async |scenario| {
        scenario.require(KILL_REWRITER);
        let mut work = scenario.start(&forgotten()).await?;
        work.0.add(&load(), scenario.seed).await?;
        // Part of every segment stays live, so that all segments must be rewritten.
        work.0.add(&archive(u64::MAX), scenario.seed + 1).await?;
        let victims = scenario.cluster.node_ids();
        for (victim, point) in victims.into_iter().cycle().zip(points(scenario.seed, kill_points())) {
            let before = rewritten(scenario, victim)?;
            wait::until(&format!("node {victim} to rewrite segments"), REWRITE_LIMIT, async || {
                ensure!(rewritten(scenario, victim)? > before, "it has rewritten {before}");
                Ok(())
            })
            .await?;
            // Only the bytes that are written show how far the node is with the next segment.
            let written = scenario.cluster.metric(victim, WRITTEN).await?;
            wait_written(scenario, &[victim], written + (point * REWRITING_BYTES as f64) as u64).await?;
            kill(&mut scenario.cluster, &scenario.recorder, victim)?;
            scenario.recorder.fault_done(KILL_REWRITER);
            scenario.cluster.heal().await?;
            scenario.suspect = Some(victim);
        }
        work.0.stop_publishing(LOAD_LIMIT).await?;
        work.0.drain(LOAD_LIMIT).await?;
        let given_back = GIVE_BACK_LIMIT.max(GIVE_BACK_LIMIT_PER_KILL * kill_points());
        wait_given_back(&scenario.cluster, SEGMENT_BYTES, 0, given_back).await?;
        work.0.start_late_groups().await?;
        scenario.finish(work).await
    })
    .await;
}
