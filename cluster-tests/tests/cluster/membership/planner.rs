//! Tests the planner's inputs, and what the command line, HTTP and the metrics show of it.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use skein_client::{Client, Message, Position, QueueSettings};
use skein_cluster_tests::{
    cluster::{Cluster, HOLD_LEVEL, Setup},
    mount::DiskKind,
    scenario, wait,
};
use skein_proto::broker::{GetPlacementRequest, GetPlacementResponse};

use crate::command_line;

const WAIT: Duration = Duration::from_secs(60);

fn setup(dead_after_s: u64) -> Setup {
    let settings = format!("dead_node_after_s = {dead_after_s}\n[log]\nsegment_bytes = 16777216\n");
    Setup { shards: 2, settings, variables: Vec::new(), ..Setup::default() }
}

#[tokio::test]
async fn commands_steer_the_planner_and_show_what_the_cluster_survives() -> Result<()> {
    let mut cluster =
        Cluster::start_with(&Setup { variables: vec![HOLD_LEVEL], ..setup(3) }.in_zones("a,b,c")).await?;
    says(&cluster, "status", true, &["ZONE", "any 1 node, or of any one zone"]).await?;
    for (line, succeeds, text) in [
        ("pause", false, "needs feature level 9"),
        ("raise-level", true, ""),
        ("shards 1", false, "say 2 to 256"),
        ("shards 257", false, "say 2 to 256"),
        ("pause --for 0", false, "needs a length"),
        ("pause --for 31d", false, "at most 30 days"),
        ("pause --for 3h", true, "paused until"),
        ("shards 3", false, "the planner is paused"),
        ("plan", true, "2 of 3 shards are formed\nrepair and balancing are paused for 3 hours"),
        ("resume", true, "not paused"),
        ("shards 3", true, "has 3 shards"),
        ("rebalance --replicas", true, "every shard has its replicas"),
    ] {
        says(&cluster, line, succeeds, &[text]).await?;
    }
    has_metrics(&cluster, &[("zones", 3), ("survives_zone_loss", 1), ("node_failures_tolerated", 1)]).await?;

    cluster.kill(3)?;
    let lines = [
        "unreachable, dead",
        "one more node can stop shards 0, 1, 2, 3",
        "zone a would stop shards 0, 1, 2, 3",
        "node 3 is not repaired in shards 1, 2, 3: there is no spare node",
    ];
    says(&cluster, "status", true, &lines).await?;
    has_metrics(&cluster, &[("dead_nodes", 1), ("repairs_blocked", 3), ("survives_zone_loss", 0)]).await?;
    let logs: String = (1..=3).map(|node| cluster.log_text(node)).collect::<Result<_>>()?;
    for line in ["PausePlanner", "a shard is added", "counts as dead", "is not being rebuilt"] {
        ensure!(logs.contains(line), "no log has {line:?}");
    }
    cluster.kill(2)?;
    says(&cluster, "status --json", true, &[r#""unavailable_shard_ids":[0,1,2,3]"#, r#""zone":"c""#]).await
}

#[tokio::test]
async fn traffic_and_absence_survive_changes_of_leaders() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { shards: 1, ..setup(600) }.secured()).await?;
    let client = cluster.admin_client().await?;
    client.create_queue("busy", QueueSettings::default()).await?;
    client.create_group("busy", "late", Position::First).await?;
    cluster.make_leader("busy", 3).await?;
    for _ in 0..12 {
        client.send("busy", vec![Message::new(vec![7; 100_000])]).await?;
    }
    // The second survey passes the result of the first to all nodes.
    let first = until(&client, "traffic", |now| now.shards[1].traffic_bytes_per_s > 7_000).await?;
    until(&client, "decay", |now| {
        (1..first.shards[1].traffic_bytes_per_s).contains(&now.shards[1].traffic_bytes_per_s)
    })
    .await?;
    cluster.kill(3)?;
    let before = until(&client, "an absence", |now| {
        now.nodes[2].absent_ms >= 4_000 && now.shards[1].leader_node_id != 0
    })
    .await?;
    ensure!(
        before.shards[1].traffic_bytes_per_s > 2_000 && before.shards[1].stored_bytes >= 1_200_000,
        "{before:?}"
    );

    cluster.kill(1)?;
    cluster.restart(1)?;
    let after: Value = wait::until("both reports at the restarted node", WAIT, async || {
        let (_, answer) = cluster.get(1, "/api/v1/cluster/placement").await?;
        let now: Value = answer.split_once("\r\n\r\n").unwrap_or_default().1.parse()?;
        ensure!(now["nodes"][1]["reporting"] == true, "{now}");
        Ok(now)
    })
    .await?;
    ensure!(
        after["nodes"][2]["absent_ms"].as_u64() >= Some(4_000) && after["nodes"][2]["dead"] == false,
        "{after}"
    );
    Ok(())
}

#[tokio::test]
async fn a_node_whose_disk_stays_stalled_is_dead_until_it_recovers() -> Result<()> {
    let setup = Setup { disk: DiskKind::Ext4 { bytes: 256 << 20 }, ..setup(3) }.with_default_timers();
    if let Some(why) = setup.unavailable() {
        scenario::skip(&why);
        return Ok(());
    }
    let cluster = Cluster::start_with(&setup).await?;
    cluster.freeze_disk(3)?;
    // Only a write reveals the stall.
    says(&cluster, "resume", true, &[]).await?;
    has_metrics(&cluster, &[("dead_nodes", 1), ("repairs_blocked", 2), ("node_failures_tolerated", 0)])
        .await?;
    cluster.thaw_disk(3)?;
    has_metrics(&cluster, &[("dead_nodes", 0), ("repairs_blocked", 0)]).await
}

async fn until(
    client: &Client,
    what: &str,
    holds: impl Fn(&GetPlacementResponse) -> bool,
) -> Result<GetPlacementResponse> {
    wait::until(what, WAIT, async || {
        let now = client.get_placement(&GetPlacementRequest {}).await?;
        ensure!(holds(&now), "{now:?}");
        Ok(now)
    })
    .await
}

/// Repeats `skein cluster` until it ends as expected.
async fn says(cluster: &Cluster, line: &str, succeeds: bool, texts: &[&str]) -> Result<()> {
    command_line::says(cluster, &format!("cluster {line}"), succeeds, texts).await
}

/// Waits until each gauge has this maximum over the running nodes.
async fn has_metrics(cluster: &Cluster, expected: &[(&str, u64)]) -> Result<()> {
    wait::until("the metrics", WAIT, async || {
        for (name, value) in expected {
            let mut highest = 0;
            for node in cluster.running() {
                highest = highest.max(cluster.metric(node, &format!("skein_{name}")).await?);
            }
            ensure!(highest == *value, "{name} is {highest}");
        }
        Ok(())
    })
    .await
}
