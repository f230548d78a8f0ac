//! Tests a new cluster that loses a node before that node has formed its share of the shards.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::cluster::{Cluster, Setup};
use tokio::time;

/// The node that is lost. It would form shards 2, 5 and 8.
const LOST: u64 = 3;

/// A node that cannot open its log has ended within this time.
const END_LIMIT: Duration = Duration::from_secs(20);

/// Leaders are known when a message is published, so it is confirmed within this time.
const CONFIRM_LIMIT: Duration = Duration::from_secs(10);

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
