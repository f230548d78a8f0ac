//! Tests that applications which take a new group id at each start lock out nobody.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future;
use skein_cluster_tests::{cluster::Setup, kafka, scenario, wait};

use super::groups::Member;

const LIMIT: Duration = Duration::from_secs(120);

/// More groups than a shard holds, from so many clients at once.
const CLIENT_COUNT: usize = 100;
const STARTS_OF_EACH: usize = 210;

#[tokio::test]
async fn a_full_shard_evicts_its_oldest_empty_groups() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        kafka::create_topic(cluster, "orders", 2, &[]).await?;
        let (node_id, mut at) = kafka::coordinator(cluster, "live").await?;
        let live = Member::join_modern(&mut at, "live", "orders").await?.0;
        ensure!(live.commit(&mut at, &[("orders", 0, 7)]).await? == [0]);

        let offsets = &BTreeMap::from([(0, 1)]);
        let restarting = |client: usize| async move {
            let mut at = kafka::connect(cluster, node_id).await?;
            for start in 0..STARTS_OF_EACH {
                let code = at.commit(&format!("{client}-{start}"), ("", -1), "orders", offsets).await?;
                ensure!(code == 0, "start {start} of client {client} gets error {code}");
            }
            anyhow::Ok(())
        };
        let heartbeats = async {
            loop {
                ensure!(at.call(1, &live.modern_heartbeat()).await?.error_code == 0);
                // The member's heartbeat interval. The test waits for the commits, not for this.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            started = future::try_join_all((0..CLIENT_COUNT).map(restarting)) => drop(started?),
            failed = heartbeats => return failed,
        }

        let mut at = kafka::connect(cluster, node_id).await?;
        ensure!(at.committed("live", "orders", 0).await? == (0, 7), "a group with members stays");
        ensure!(at.committed("0-0", "orders", 0).await?.1 == -1, "the oldest is gone");
        ensure!(at.committed(&format!("0-{}", STARTS_OF_EACH - 1), "orders", 0).await? == (0, 1));
        let evicted = cluster.metric(node_id, "skein_kafka_groups_evicted_total").await?;
        ensure!((1_000..6_000).contains(&evicted), "{evicted} groups are evicted");
        wait::until("room for more groups", LIMIT, async || {
            ensure!((0.8..0.9).contains(&usage_in(&cluster.metrics(node_id).await?)?));
            Ok(())
        })
        .await
    })
    .await;
}

fn usage_in(metrics: &str) -> Result<f64> {
    let usage =
        metrics.lines().find_map(|line| line.strip_prefix("skein_kafka_groups_usage_ratio{shard=\"1\"} "));
    Ok(usage.context("no usage")?.parse()?)
}
