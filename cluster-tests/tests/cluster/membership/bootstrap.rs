//! Tests how many shards a new cluster gets, and one that loses a node before that has formed its share of them.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    wait,
};
use skein_proto::{
    broker::GetPlacementRequest,
    ids::{NodeId, ShardId},
};
use tokio::time;

/// The node that is lost. It would form shards 2, 5 and 8.
const LOST: u64 = 3;

/// A node that cannot open its log has ended within this time.
const END_LIMIT: Duration = Duration::from_secs(20);

/// Leaders are known when a message is published, so it is confirmed within this time.
const CONFIRM_LIMIT: Duration = Duration::from_secs(10);

const SETTLE_LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn the_shards_of_a_founder_that_is_lost_at_once_are_formed_by_the_others() -> Result<()> {
    let setup = Setup::default();
    let mut cluster = Cluster::prepare(&setup).await?;
    // The node fails to create its log only after all founders have agreed on the cluster.
    let in_the_way = cluster.data_dir(LOST)?.join("log");
    fs::create_dir_all(cluster.data_dir(LOST)?)?;
    fs::write(&in_the_way, "")?;
    for node_id in cluster.node_ids() {
        cluster.restart(node_id)?;
    }
    let status = cluster.wait_ended(LOST, END_LIMIT).await?;
    ensure!(!status.success(), "it ended with {status}");

    cluster.wait_ready().await?;
    publish_everywhere(&cluster, setup.shards, "without").await?;

    // Once its disk is repaired, the node rejoins.
    fs::remove_file(&in_the_way)?;
    cluster.heal().await?;
    publish_everywhere(&cluster, setup.shards, "with").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_gets_a_shard_for_each_founder() -> Result<()> {
    let mut cluster = Cluster::start_with(&without_shard_count()).await?;
    expect_shards(&cluster, 3).await?;

    // An empty directory does not know the number, which must not pass for a mistake in the configuration.
    cluster.kill(LOST)?;
    fs::remove_dir_all(cluster.data_dir(LOST)?)?;
    cluster.restart(LOST)?;
    cluster.wait_ended(LOST, END_LIMIT).await?;
    ensure!(cluster.log_text(LOST)?.contains("its log is lost"), "{}", cluster.log_tails());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_shards_are_formed_if_a_founder_insists_and_stay_without_the_setting() -> Result<()> {
    let mut cluster = Cluster::prepare(&without_shard_count()).await?;
    // With this setting, the node answers as an older release does.
    let unset = fs::read_to_string(cluster.config_file(2)?)?;
    fs::write(cluster.config_file(2)?, unset.replace("[cluster]", "[cluster]\nshards = 8"))?;
    for node_id in cluster.node_ids() {
        cluster.restart(node_id)?;
    }
    cluster.wait_ready().await?;

    cluster.kill(2)?;
    fs::write(cluster.config_file(2)?, unset)?;
    cluster.heal().await?;
    expect_shards(&cluster, 8).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_joined_adds_shards_unless_the_founder_chose_few() -> Result<()> {
    let counts = tokio::try_join!(Box::pin(shards_of_four_nodes(0)), Box::pin(shards_of_four_nodes(3)))?;
    ensure!(counts == (4, 3), "{counts:?}");
    Ok(())
}

/// Grows a cluster from one founder. The last step is planned by a node whose file lacks `cluster.shards`.
async fn shards_of_four_nodes(shards: u32) -> Result<u32> {
    let setup = Setup { node_count: 1, shards, ..without_shard_count() };
    let mut cluster = Cluster::start_with(&setup).await?;
    let client = Client::connect(cluster.addresses()).await?;
    for node_count in 2..=4 {
        if node_count == 4 {
            // Leaders are balanced only after 15 quiet seconds.
            client.transfer_leader(ShardId::CATALOG, NodeId::new(2)).await?;
        }
        let invitation = cluster.invite(None).await?;
        cluster.join(&invitation, &setup.settings)?;
        cluster.wait_settled(SETTLE_LIMIT).await?;
    }
    wait::until("the plan for four nodes", SETTLE_LIMIT, async || {
        let placement = client.get_placement(&GetPlacementRequest {}).await?;
        ensure!(placement.nodes.len() == 4 && !placement.planning, "{placement:?}");
        Ok(placement.desired_shard_count)
    })
    .await
}

/// With more threads, the planner would add shards.
fn without_shard_count() -> Setup {
    Setup { shards: 0, settings: "[runtime]\nthreads = 1\n".to_owned(), ..Setup::default() }
}

async fn expect_shards(cluster: &Cluster, count: usize) -> Result<()> {
    for node_id in cluster.node_ids() {
        let shards = cluster.topology(node_id).await?.shards;
        ensure!(shards.len() == 1 + count, "node {node_id} has {shards:?}");
    }
    Ok(())
}

/// Publishes to every message shard, in new queues with the prefix `name`.
async fn publish_everywhere(cluster: &Cluster, shards: u32, name: &str) -> Result<()> {
    let client = Client::connect(cluster.addresses()).await?;
    let mut used = BTreeSet::new();
    for number in 0..shards {
        let queue = format!("{name}-{number}");
        client.create_queue(&queue, QueueSettings::default()).await?;
        used.insert(client.get_queue(&queue).await?.shard);
        let producer = client.producer(&queue).build().await?;
        let confirm = producer.send("an order").await?;
        time::timeout(CONFIRM_LIMIT, confirm).await.with_context(|| format!("{queue} takes nothing"))??;
    }
    ensure!(used.len() == shards as usize, "the queues lie in shards {used:?} only");
    Ok(())
}
