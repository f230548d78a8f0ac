//! Tests that the command line, probes and metrics report a broken link, a frozen node and a stalled disk.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    links::Flow,
    mount::DiskKind,
    process::command_line_binary,
    scenario, wait,
};
use tokio::process::Command;

const WAIT: Duration = Duration::from_secs(60);

/// An open cluster with small segments.
fn setup() -> Setup {
    let settings = "[log]\nsegment_bytes = 16777216\n".to_owned();
    Setup { shards: 2, settings, variables: Vec::new(), ..Setup::default() }.with_default_timers()
}

#[tokio::test]
async fn a_broken_link_and_a_frozen_node_are_reported() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { links: true, ..setup() }).await?;
    succeeds(&cluster, "status --check").await?;
    cluster.links()?.set_both(1, 2, Flow::CUT);
    let broken = "nodes 1 and 2 cannot reach each other (node 3 relays)";
    has_metrics(&cluster, 1, &[r#"skein_link_up{node="2"} 0"#, r#"skein_link_relayed{node="2"} 1"#]).await?;
    tokio::try_join!(
        fails(&cluster, "status --check", broken),
        fails(&cluster, "rolling-check 3", broken),
        succeeds(&cluster, "rolling-check 2"),
    )?;
    for node_id in cluster.node_ids() {
        answers(&cluster, node_id, "/readyz", 200, "ready").await?;
    }
    cluster.links()?.heal();
    succeeds(&cluster, "status --check").await?;

    cluster.process(1)?.pause()?;
    has_metrics(&cluster, 2, &[r#"skein_peer_down{node="1"} 1"#]).await?;
    tokio::try_join!(
        fails(&cluster, "status --check", "node 1 at "),
        fails(&cluster, "rolling-check", "node 1 is down"),
        succeeds(&cluster, "drain 1"),
        succeeds(&cluster, "rebalance"),
    )?;
    wait::until("the frozen replica not to count", WAIT, async || {
        let metrics = cluster.metrics(2).await? + &cluster.metrics(3).await?;
        ensure!(metrics.contains(r#"skein_shard_replicas_up{shard="1"} 2"#));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_stalled_disk_is_reported_also_by_its_own_node() -> Result<()> {
    let setup = Setup { disk: DiskKind::Ext4 { bytes: 256 << 20 }, ..setup() };
    if let Some(why) = setup.unavailable() {
        scenario::skip(&why);
        return Ok(());
    }
    let cluster = Cluster::start_with(&setup).await?;
    cluster.freeze_disk(1)?;
    // Only a write reveals the stall. This one changes nothing.
    succeeds(&cluster, "drain 3 --undo").await?;

    for path in ["/readyz", "/api/health/checks/alarms", "/api/aliveness-test/%2F"] {
        answers(&cluster, 1, path, 503, "its disk is stalled").await?;
        answers(&cluster, 2, path, 200, "").await?;
    }
    answers(&cluster, 1, "/livez", 200, "ok").await?;
    let series =
        [r#"skein_node_verdict{verdict="sick"} 1"#, r#"skein_node_symptom{symptom="disk_stalled"} 1"#];
    has_metrics(&cluster, 1, &series).await?;
    let sick = "node 1 is sick: its disk is stalled";
    fails(&cluster, "status --check", sick).await?;
    fails(&cluster, "rolling-check", "except node 1").await?;
    fails(&cluster, "rolling-check 2", sick).await?;
    fails(&cluster, "rolling-check 9", "no node 9").await?;
    for line in ["rolling-check 1", "rebalance", "drain 1"] {
        succeeds(&cluster, line).await?;
    }

    cluster.thaw_disk(1)?;
    has_metrics(&cluster, 1, &[r#"skein_node_verdict{verdict="recovering"} 1"#]).await?;
    answers(&cluster, 1, "/readyz", 200, "ready").await?;
    succeeds(&cluster, "status --check").await
}

async fn succeeds(cluster: &Cluster, line: &str) -> Result<()> {
    exits(cluster, line, true, "").await
}

async fn fails(cluster: &Cluster, line: &str, why: &str) -> Result<()> {
    exits(cluster, line, false, why).await
}

/// Repeats `skein cluster`, with node 1 as its first server, until it ends as expected.
async fn exits(cluster: &Cluster, line: &str, is_success: bool, complaint: &str) -> Result<()> {
    let mut command = Command::new(command_line_binary()?);
    command
        .args(["--servers", &cluster.addresses().join(","), "cluster"])
        .args(line.split(' '))
        .kill_on_drop(true);
    wait::until(line, WAIT, async || {
        let output = command.output().await?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() == is_success && said.contains(complaint),
            "{}: {said}",
            output.status
        );
        Ok(())
    })
    .await
}

async fn has_metrics(cluster: &Cluster, node_id: u64, series: &[&str]) -> Result<()> {
    for line in series {
        answers(cluster, node_id, "/metrics", 200, line).await?;
    }
    Ok(())
}

async fn answers(cluster: &Cluster, node_id: u64, path: &str, status: u16, text: &str) -> Result<()> {
    wait::until(&format!("{status} and {text:?} from {path} of node {node_id}"), WAIT, async || {
        let answer = cluster.get(node_id, path).await?;
        ensure!(answer.0 == status && answer.1.contains(text), "{answer:?}");
        Ok(())
    })
    .await
}
