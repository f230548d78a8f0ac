//! Tests monitoring: changes of leader, metrics of queues, and logs.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use skein_client::{Message, QueueSettings};
use skein_cluster_tests::{cluster::Setup, scenario};
use skein_proto::broker::{WatchClusterRequest, cluster_client::ClusterClient};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_watcher_is_told_of_new_leaders_without_asking() {
    scenario::run(LIMIT, async |scenario| {
        let mut cluster = ClusterClient::new(scenario.cluster.channel(1)?);
        let mut views = cluster.watch_cluster(WatchClusterRequest {}).await?.into_inner();
        let mut next_leaders = async || {
            let topology =
                views.message().await?.and_then(|view| view.topology).context("the watch ended")?;
            anyhow::Ok(topology.shards.iter().map(|shard| shard.leader_node_id).collect::<Vec<_>>())
        };
        let dead =
            next_leaders().await?.into_iter().find(|leader| *leader > 1).context("node 1 leads all")?;
        scenario.cluster.kill(dead)?;
        while next_leaders().await?.iter().any(|leader| [0, dead].contains(leader)) {}
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn metrics_show_the_longest_queues_or_all_and_logs_can_be_json() {
    const QUEUES: usize = 25;
    let setup = Setup { node_count: 1, variables: vec![("SKEIN_LOG_FORMAT", "json")], ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        for length in 1..=QUEUES {
            let queue = format!("queue-{length}");
            client.create_queue(&queue, QueueSettings::default()).await?;
            client.send(&queue, vec![Message::new("goose"); length]).await?;
        }
        for (query, count) in [("", 20), ("?queues=2", 2), ("?queues=all", QUEUES)] {
            let (_, text) = scenario.cluster.get(1, &format!("/metrics{query}")).await?;
            let lines = text.lines().filter(|line| line.starts_with("skein_queue_messages{"));
            let lengths: Vec<usize> =
                lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
            ensure!(lengths.iter().copied().eq((1..=QUEUES).rev().take(count)), "{query}: {lengths:?}");
        }
        scenario.cluster.terminate(1).await?;
        let log = scenario.cluster.log_text(1)?;
        let lines: Vec<Value> = log.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        ensure!(lines.iter().any(|line| line["fields"]["message"] == "the node has stopped"), "{log}");
        Ok(())
    })
    .await;
}
