//! Tests machines whose clock is set, or whose disk is slow or fails.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use skein_client::{Client, Message, Position, QueueSettings};
use skein_cluster_tests::{
    cluster::Setup,
    faults::machine::{self, SLOW_DISK},
    scenario,
    workload::Plan,
};
use skein_proto::broker::{self, SendRequest, broker_client::BrokerClient};
use tokio::time;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// A message is delivered within this time.
const DELIVERY_LIMIT: Duration = Duration::from_secs(10);

/// How long to check that a leased message goes to no other consumer.
const QUIET: Duration = Duration::from_secs(3);

/// Longer than any lease here.
const HOUR_MS: i64 = 3_600_000;

/// How much longer every sync takes, as on a worn disk.
const SLOW: Duration = Duration::from_millis(100);

/// How much longer every write takes on a disk that stalls, and the sends that are made meanwhile.
const VERY_SLOW: Duration = Duration::from_millis(450);
const SENDS: u32 = 400;
const SEND_EVERY: Duration = Duration::from_millis(20);

/// A majority of healthy disks confirms this many messages within this time. If all of them had to wait in turn for the
/// slow disk, it would take twice as long.
const CONFIRMS: usize = 2_000;
const CONFIRM_LIMIT: Duration = Duration::from_secs(20);

/// A node has saved a checkpoint within this time: it does so every 30 s.
const CHECKPOINT_LIMIT: Duration = Duration::from_secs(60);

const QUEUE: &str = "orders";

fn on_machines() -> Setup {
    Setup { machines: true, ..Setup::default() }
}

async fn hears_nothing(client: &Client) -> Result<()> {
    let mut other = client.consumer(QUEUE, "mail").build().await?;
    match time::timeout(QUIET, other.next()).await {
        Err(_) => Ok(()),
        Ok(delivery) => bail!("somebody else got {delivery:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_keeps_its_leases_while_clocks_are_set() {
    scenario::run_with(&on_machines(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        client.create_group(QUEUE, "mail", Position::First).await?;
        client.producer(QUEUE).build().await?.send(Message::new("goose")).await?.await?;
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        let next = time::timeout(DELIVERY_LIMIT, consumer.next()).await.context("nothing comes")?;
        let unacked = next.context("the consumer ended")??;
        for ahead_ms in [HOUR_MS, -HOUR_MS, 0] {
            for node_id in scenario.cluster.node_ids() {
                machine::set_clock(&scenario.cluster, &scenario.recorder, node_id, ahead_ms)?;
            }
            hears_nothing(&client).await.with_context(|| format!("{ahead_ms} ms ahead"))?;
        }
        unacked.ack().await?;
        ensure!(client.get_group(QUEUE, "mail").await?.unacked_count == 0, "the ack was not kept");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_of_a_follower_holds_nobody_up() {
    scenario::run_with(&on_machines(), LIMIT, async |scenario| {
        scenario.require(SLOW_DISK);
        let work = scenario.start(&Plan::default()).await?;
        let follower = scenario.cluster.follower_of(QUEUE).await?;
        machine::slow_disk_down(&scenario.cluster, &scenario.recorder, follower, SLOW)?;
        scenario.wait_confirmed_in(&[QUEUE.to_owned()], CONFIRMS, CONFIRM_LIMIT).await?;
        machine::heal(&scenario.cluster, &scenario.recorder)?;
        scenario.finish(work).await
    })
    .await;
}

/// Each write takes longer than two heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_on_all_nodes_cost_no_send_and_no_election() {
    scenario::run_with(&on_machines(), LIMIT, async |scenario| {
        scenario.client().await?.create_queue(QUEUE, QueueSettings::default()).await?;
        let cluster = &scenario.cluster;
        let follower = cluster.follower_of(QUEUE).await?;
        let terms = async || {
            let shards = cluster.topology(follower).await?.shards;
            anyhow::Ok(shards.iter().map(|shard| shard.term).collect::<Vec<_>>())
        };
        let before = terms().await?;
        for node_id in cluster.node_ids() {
            machine::slow_disk_down(cluster, &scenario.recorder, node_id, VERY_SLOW)?;
        }
        let broker = BrokerClient::new(cluster.channel(follower)?);
        let sends = (0..SENDS).map(async |number| {
            time::sleep(SEND_EVERY * number).await;
            let messages = vec![broker::Message { body: "goose".into(), ..broker::Message::default() }];
            let batch = Some(broker::MessageBatch { messages });
            broker
                .clone()
                .send(SendRequest { queue: QUEUE.to_owned(), batch, ..SendRequest::default() })
                .await
        });
        let failures: Vec<_> = join_all(sends).await.into_iter().filter_map(Result::err).collect();
        ensure!(failures.is_empty(), "{} sends failed, the first with {}", failures.len(), failures[0]);
        let after = terms().await?;
        ensure!(after == before, "the terms went from {before:?} to {after:?}");
        Ok(())
    })
    .await;
}

async fn the_leaders_syncs_fail(direct_io: bool) {
    let setup = Setup { settings: format!("[log]\ndirect_io = {direct_io}\n"), ..on_machines() };
    scenario::run_with(&setup, LIMIT + CHECKPOINT_LIMIT, async |scenario| {
        let work = scenario.start(&Plan::default()).await?;
        scenario.wait_confirmed(CONFIRMS / 10, CONFIRM_LIMIT).await?;
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        scenario.recorder.node_disturbed(leader, format!("the syncs of node {leader} fail"));
        scenario.cluster.machine(leader)?.fail_syncs(true)?;
        scenario.wait_stopped_by_disk(leader, CHECKPOINT_LIMIT).await?;
        scenario.wait_each_confirmed(1, CONFIRM_LIMIT).await?;
        scenario.cluster.machine(leader)?.fail_syncs(false)?;
        scenario.suspect = Some(leader);
        scenario.finish(work).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_when_its_log_cannot_be_synced() {
    the_leaders_syncs_fail(false).await;
}

/// A log with direct I/O needs no syncs, so the first sync to fail is a checkpoint's.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_when_its_checkpoints_cannot_be_synced() {
    the_leaders_syncs_fail(true).await;
}
