//! Tests that log space is freed on a real file system, however old the oldest message is.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_cluster_tests::{
    cluster::{NO_PAGE_MEMORY, Setup},
    disk_use::wait_given_back,
    faults::kill::{KILL_ALL, kill_all},
    scenario::{self, Scenario},
    wait,
    workload::Plan,
};

/// Timeout for a whole test: starting, load, settling, dying, draining, comparing the replicas.
const LIMIT: Duration = Duration::from_secs(400);

/// Limit for publishing the load of a test, and for acking it.
const LOAD_LIMIT: Duration = Duration::from_secs(120);

/// Space is freed within this time after the last ack: a node frees space every 30 s, and entries that raft purges in
/// one round are freed in the next.
const GIVE_BACK_LIMIT: Duration = Duration::from_secs(120);

const SEGMENT_BYTES: u64 = 16 << 20;

/// How much is written to the log: well over ten segments.
const LOAD_BYTES: u64 = 15 * SEGMENT_BYTES;

/// How many messages the queue has that no group reads.
const ARCHIVED: u64 = 50;

/// The metric of how much a node has written to its log since it started.
const WRITTEN: &str = "skein_log_written_bytes_total";

fn setup() -> Setup {
    Setup {
        settings: format!("[log]\nsegment_bytes = {SEGMENT_BYTES}\n{NO_PAGE_MEMORY}"),
        ..Setup::default()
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
        wait_given_back(&scenario.cluster, SEGMENT_BYTES, GIVE_BACK_LIMIT).await?;

        kill_all(&mut scenario.cluster, &scenario.recorder)?;
        scenario.cluster.heal().await?;
        wait_given_back(&scenario.cluster, SEGMENT_BYTES, GIVE_BACK_LIMIT).await?;
        work.0.start_late_groups().await?;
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
