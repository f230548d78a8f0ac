//! Steers the planner: adds shards, balances and moves replicas, pauses and resumes.

use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::json;
use skein_client::Client;
use skein_proto::schema::broker::{
    BalanceReplicasRequest, GetPlacementResponse, MoveReplicaRequest, PausePlannerRequest,
    ResumePlannerRequest, SetShardCountRequest,
};

use super::{WaitLimit, nodes, survey::POLL_INTERVAL};
use crate::output::{Output, span, timestamp};

pub(super) async fn add_shards(
    client: &Client,
    shard_count: u32,
    limit: WaitLimit,
    output: &Output,
) -> anyhow::Result<()> {
    client.set_shard_count(&SetShardCountRequest { shard_count }).await?;
    wait(client, "shards are added", limit, |now| now.formed_shard_count >= shard_count).await?;
    Ok(output.result(&json!({ "shard_count": shard_count }), || {
        format!("the cluster has {shard_count} shards for new queues and partitions; existing ones stay where they are")
    })?)
}

pub(super) async fn balance(client: &Client, limit: WaitLimit, output: &Output) -> anyhow::Result<()> {
    client.balance_replicas(&BalanceReplicasRequest {}).await?;
    wait(client, "replicas are balanced", limit, |now| !now.planning).await?;
    nodes::wait_settled(client, false, limit, output).await
}

pub(super) async fn move_replica(
    client: &Client,
    request: MoveReplicaRequest,
    limit: WaitLimit,
    output: &Output,
) -> anyhow::Result<()> {
    client.move_replica(&request).await?;
    let (MoveReplicaRequest { shard_id, from_node_id, to_node_id }, began_at) = (request, Instant::now());
    loop {
        let placement = client.placement().await?;
        let shard =
            placement.shards.iter().find(|shard| shard.shard_id == shard_id).cloned().unwrap_or_default();
        if !shard.desired_node_ids.contains(&to_node_id) {
            bail!("the planner has chosen another place for the replica; see skein cluster plan");
        }
        if shard.voter_node_ids.contains(&to_node_id) && !shard.voter_node_ids.contains(&from_node_id) {
            let value = json!({ "shard_id": shard_id, "voter_node_ids": shard.voter_node_ids });
            return Ok(
                output.result(&value, || format!("node {to_node_id} has the replica of shard {shard_id}"))?
            );
        }
        if began_at.elapsed() >= limit.timeout {
            bail!("it is not over after {}: the move goes on; see skein cluster plan", span(limit.timeout));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn pause(client: &Client, duration: Duration, output: &Output) -> anyhow::Result<()> {
    let duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if duration_ms == 0 {
        bail!("a pause needs a length, such as --for 30m; skein cluster resume ends one");
    }
    let until_ms = client.pause_planner(&PausePlannerRequest { duration_ms }).await?.paused_until_ms;
    Ok(output.result(&json!({ "paused": true, "paused_until_ms": until_ms }), || {
        format!(
            "repair and balancing are paused until {}, or until skein cluster resume",
            timestamp(until_ms)
        )
    })?)
}

pub(super) async fn resume(client: &Client, output: &Output) -> anyhow::Result<()> {
    client.resume_planner(&ResumePlannerRequest {}).await?;
    Ok(output.result(&json!({ "paused": false }), || "repair and balancing are not paused".to_owned())?)
}

async fn wait(
    client: &Client,
    what: &str,
    limit: WaitLimit,
    is_done: impl Fn(&GetPlacementResponse) -> bool,
) -> anyhow::Result<()> {
    let began_at = Instant::now();
    loop {
        let placement = client.placement().await?;
        if is_done(&placement) {
            return Ok(());
        }
        if placement.pause_left_ms > 0 {
            bail!("the planner is paused: {what} when the pause ends, or after skein cluster resume");
        }
        if began_at.elapsed() >= limit.timeout {
            bail!(
                "it is not over after {}: {what} once the nodes are up; see skein cluster status",
                span(limit.timeout)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
