//! Tests incremental snapshots: a replica is sent only the data that it lacks, also after an interruption.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use skein_client::{BrowseOptions, Message, QueueSettings};
use skein_cluster_tests::{
    checkpoints,
    cluster::{Cluster, NO_PAGE_MEMORY, Setup},
    scenario::{self, Scenario},
    wait,
};

const LIMIT: Duration = Duration::from_secs(300);
/// Longer than the wait for two compaction passes.
const STEP_LIMIT: Duration = Duration::from_secs(90);

const QUEUE: &str = "orders";
const BODY_BYTES: u64 = 1_000_000;
const SEGMENT_BYTES: u64 = 16 << 20;
/// These messages fill more than the four segments after which a compaction pass starts, and one of allowed lag.
const COUNT: u64 = 96;

const SENT: &str = "skein_snapshot_sent_bytes_total";
const WRITTEN: &str = "skein_log_written_bytes_total";

fn setup(snapshot_bytes_per_s: u64) -> Setup {
    let settings = format!(
        "[log]\nsegment_bytes = {SEGMENT_BYTES}\nlag_bytes_max = {SEGMENT_BYTES}\n\
         snapshot_bytes_per_s = {snapshot_bytes_per_s}\n{NO_PAGE_MEMORY}"
    );
    Setup { settings, shards: 1, ..Setup::default() }
}

fn body(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(BODY_BYTES as usize / 8)
}

/// Publishes each message in an entry of its own.
async fn publish(scenario: &Scenario, numbers: Range<u64>) -> Result<()> {
    let client = scenario.client().await?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    let producer = client.producer(QUEUE).build().await?;
    for number in numbers {
        producer.send(Message::new(body(number))).await?.await?;
    }
    Ok(producer.close().await?)
}

async fn wait_metric(cluster: &Cluster, node_id: u64, name: &str, wanted: Range<u64>) -> Result<()> {
    wait::until(&format!("{name} of node {node_id} to be in {wanted:?}"), STEP_LIMIT, async || {
        let value = cluster.metric(node_id, name).await?;
        ensure!(wanted.contains(&value), "it is {value}");
        Ok(())
    })
    .await
}

/// Waits until every running node has purged some of the last [`COUNT`] entries.
async fn wait_purged(cluster: &Cluster) -> Result<()> {
    for node_id in cluster.running() {
        wait_metric(cluster, node_id, "skein_log_entries", 0..COUNT).await?;
    }
    Ok(())
}

async fn sent_bytes(cluster: &Cluster) -> Result<u64> {
    let mut bytes = 0;
    for node_id in cluster.running() {
        bytes += cluster.metric(node_id, SENT).await?;
    }
    Ok(bytes)
}

/// Restarts a node, and reads every message from its own disk.
async fn read_all_from(scenario: &mut Scenario, node_id: u64, count: u64) -> Result<()> {
    scenario.cluster.kill(node_id)?;
    scenario.cluster.restart(node_id)?;
    scenario.cluster.wait_ready().await?;
    let (client, cluster) = (scenario.client().await?, &scenario.cluster);
    let are_right = wait::until(&format!("node {node_id} to show the queue"), STEP_LIMIT, async || {
        cluster.make_leader(QUEUE, node_id).await?;
        let mut bodies = (0..).map(body);
        let messages = client.browse_with(QUEUE, BrowseOptions::new()).await?;
        let compared =
            messages.map_ok(|browsed| bodies.next().is_some_and(|body| body == browsed.message.body));
        let are_right: Vec<_> = compared.try_collect().await?;
        ensure!(cluster.leader_of(QUEUE).await? == node_id, "another node has taken over");
        Ok(are_right)
    })
    .await?;
    ensure!(are_right == vec![true; count as usize], "bodies are wrong or missing: {are_right:?}");
    let repaired = cluster.metric(node_id, "skein_log_repaired_entries_total").await?;
    ensure!(repaired == 0, "{repaired} entries had to be fetched from other nodes");
    checkpoints::compare(cluster).await
}

#[tokio::test]
async fn a_follower_that_was_away_gets_only_what_it_missed() {
    scenario::run_with(&setup(0), LIMIT, async |scenario| {
        publish(scenario, 0..COUNT).await?;
        checkpoints::compare(&scenario.cluster).await?;
        let away = scenario.cluster.follower_of(QUEUE).await?;
        scenario.cluster.kill(away)?;
        publish(scenario, COUNT..2 * COUNT).await?;
        wait_purged(&scenario.cluster).await?;
        scenario.cluster.heal().await?;
        let cluster = &scenario.cluster;
        checkpoints::compare(cluster).await?;
        let (sent, written) = (sent_bytes(cluster).await?, cluster.metric(away, WRITTEN).await?);
        let missed = COUNT * BODY_BYTES;
        let figures = format!("it missed {missed} bytes, was sent {sent} by snapshot, and wrote {written}");
        println!("{figures}");
        ensure!(sent > BODY_BYTES && sent.max(written) <= missed * 3 / 2, "{figures}");

        // A purge shows that a compaction pass has seen the new state.
        publish(scenario, 2 * COUNT..3 * COUNT).await?;
        checkpoints::compare(cluster).await?;
        wait_purged(cluster).await?;
        let rewritten = cluster.metric(away, "skein_log_rewritten_bytes_total").await?;
        ensure!(rewritten < SEGMENT_BYTES, "compaction rewrote {rewritten} bytes");
        read_all_from(scenario, away, 3 * COUNT).await
    })
    .await;
}

#[tokio::test]
async fn a_new_replica_resumes_after_its_restart_and_under_another_leader() {
    const BYTES: u64 = COUNT * BODY_BYTES;
    scenario::run_with(&setup(BYTES / 12), LIMIT, async |scenario| {
        publish(scenario, 0..COUNT).await?;
        let cluster = &mut scenario.cluster;
        checkpoints::compare(cluster).await?;
        // A leader that has purged nothing sends its log instead.
        wait_purged(cluster).await?;
        let gone = cluster.follower_of(QUEUE).await?;
        cluster.kill(gone)?;
        let senders = cluster.running();
        let invitation = cluster.invite(Some(gone)).await?;
        let joins = invitation.node_id;
        cluster.join_where_was(gone, &invitation)?;
        wait_metric(cluster, joins, WRITTEN, BYTES / 3..u64::MAX).await?;
        cluster.kill(joins)?;
        cluster.restart(joins)?;
        wait_metric(cluster, joins, WRITTEN, BYTES / 8..u64::MAX).await?;
        let first = cluster.leader_of(QUEUE).await?;
        let second = senders.into_iter().find(|node_id| *node_id != first).context("no other node")?;
        let sent_by_first = cluster.metric(first, SENT).await?;
        cluster.make_leader(QUEUE, second).await?;
        cluster.wait_settled(STEP_LIMIT).await?;
        let sent = sent_bytes(cluster).await?;
        let figures =
            format!("{sent} bytes were sent for {BYTES}, {sent_by_first} before the leader changed");
        println!("{figures}");
        ensure!(
            (BYTES..BYTES * 5 / 4).contains(&sent) && cluster.metric(second, SENT).await? > BODY_BYTES,
            "{figures}"
        );
        read_all_from(scenario, joins, COUNT).await
    })
    .await;
}
