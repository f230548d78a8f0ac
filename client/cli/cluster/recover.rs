//! `skein cluster recover`: shows what is left after nodes are lost for good, asks, and lets the shards go on.

use std::{iter, time::Instant};

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use skein_client::Client;
use skein_proto::schema::broker::{
    RecoverClusterRequest, RecoverClusterResponse, RecoveryAction, ShardRecovery,
};

use super::{WaitLimit, survey::POLL_INTERVAL};
use crate::{
    output::{Output, count_name, enum_word, or_dash, span, timestamp, titled},
    text::visible,
};

pub(super) async fn run(
    client: &Client,
    lost_node_ids: Vec<u64>,
    is_dry_run: bool,
    limit: WaitLimit,
    output: &Output,
) -> anyhow::Result<()> {
    let mut request = RecoverClusterRequest { lost_node_ids, ..RecoverClusterRequest::default() };
    let planned = client.recover_cluster(&request).await?;
    if is_dry_run || !has_work(&planned) {
        output.result(&value(&planned, false), || format!("{}\n\n{}", table(&planned), advice(&planned)))?;
        return if is_dry_run { Ok(()) } else { check_unblocked(&planned) };
    }
    if output.asks() {
        output.confirm(&format!("{}\n\n{}", table(&planned), question(&planned)))?;
        request.confirmed_actions =
            planned.shards.iter().map(|shard| (shard.shard_id, shard.action)).collect();
        request.lost_node_ids = planned.lost_node_ids;
    }
    let done = client.recover_cluster(&RecoverClusterRequest { apply: true, ..request }).await?;
    if !done.shards.iter().any(is_recovered) {
        check_unblocked(&done)?;
    }
    wait_for_leaders(client, &done, limit).await?;
    output.result(&value(&done, true), || {
        let shown = if output.asks() { String::new() } else { format!("{}\n\n", table(&done)) };
        format!(
            "{shown}the recovered shards have leaders; add nodes and run skein cluster wait to restore their replicas"
        )
    })?;
    check_unblocked(&done)
}

async fn wait_for_leaders(
    client: &Client,
    done: &RecoverClusterResponse,
    limit: WaitLimit,
) -> anyhow::Result<()> {
    let began_at = Instant::now();
    loop {
        let topology = client.topology().await?;
        let is_up = |leader| topology.node(leader).is_some_and(|node| node.reachable);
        let has_leader =
            |id| topology.shards.iter().any(|shard| shard.id.get() == id && shard.leader.is_some_and(is_up));
        // A shard that is being added is not listed before it has been formed.
        let is_listed = |id| topology.shards.iter().any(|shard| shard.id.get() == id);
        let mut recovered =
            done.shards.iter().filter(|shard| is_recovered(shard)).map(|shard| shard.shard_id);
        let Some(shard) = recovered.find(|id| is_listed(*id) && !has_leader(*id)) else { return Ok(()) };
        if began_at.elapsed() >= limit.timeout {
            bail!(
                "shard {shard} has no leader after {}; run skein cluster recover again",
                span(limit.timeout)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A blocked shard may wait for nodes that are not known as lost yet.
fn has_work(plan: &RecoverClusterResponse) -> bool {
    plan.shards.iter().any(is_recovered) || !plan.lost_node_ids.is_empty() && check_unblocked(plan).is_err()
}

fn is_recovered(shard: &ShardRecovery) -> bool {
    !matches!(shard.action(), RecoveryAction::None | RecoveryAction::Blocked)
}

fn check_unblocked(plan: &RecoverClusterResponse) -> anyhow::Result<()> {
    let blocked = plan.shards.iter().filter(|shard| shard.action() == RecoveryAction::Blocked);
    let blocked: Vec<_> =
        blocked.map(|shard| format!("shard {}: {}", shard.shard_id, shard.obstacle)).collect();
    ensure!(blocked.is_empty(), "some shards cannot be recovered now; {}", blocked.join("; "));
    Ok(())
}

fn table(plan: &RecoverClusterResponse) -> String {
    let titles = ["SHARD", "LEFT ON", "QUEUES", count_name("STORED", "MESSAGES"), "ACTION", "MAY BE LOST"];
    let warnings = plan.warnings.iter().map(|warning| format!("\n\nwarning: {}", visible(warning)));
    iter::once(titled(&titles, plan.shards.iter().map(cells))).chain(warnings).collect()
}

fn cells(shard: &ShardRecovery) -> Vec<String> {
    let (is_catalog, newest) = (shard.shard_id == 0, shard.newest_node_id);
    let latest = match shard.last_change_ms {
        _ if is_catalog => "the latest changes of queues, bindings and users".to_owned(),
        0 => "everything".to_owned(),
        ms => format!("publishes and acks after {}", timestamp(ms)),
    };
    let (action, loss) = match shard.action() {
        RecoveryAction::None => ("none".to_owned(), "nothing".to_owned()),
        RecoveryAction::AcceptLostWrite => ("give up a lost write".to_owned(), latest),
        RecoveryAction::Continue => (format!("continue from node {newest}"), latest),
        RecoveryAction::RestartEmpty => {
            ("restart empty".to_owned(), "all messages, groups and offsets".to_owned())
        }
        RecoveryAction::Blocked | RecoveryAction::Unspecified => ("blocked".to_owned(), "-".to_owned()),
    };
    vec![
        if is_catalog { "catalog".to_owned() } else { shard.shard_id.to_string() },
        or_dash((!shard.surviving_node_ids.is_empty()).then(|| list(&shard.surviving_node_ids, ","))),
        shard.queue_count.to_string(),
        or_dash((!is_catalog).then_some(shard.message_count)),
        action,
        loss,
    ]
}

fn question(plan: &RecoverClusterResponse) -> String {
    match &plan.lost_node_ids[..] {
        [] => "Accept that loss?".to_owned(),
        lost => {
            format!("Are nodes {} off for good? They can never rejoin. Accept that loss?", list(lost, ", "))
        }
    }
}

fn advice(plan: &RecoverClusterResponse) -> String {
    if let Err(blocked) = check_unblocked(plan)
        && !plan.shards.iter().any(is_recovered)
    {
        return blocked.to_string();
    }
    match (plan.shards.iter().any(is_recovered), list(&plan.lost_node_ids, " ")) {
        (true, lost) => {
            format!("nothing was changed; to go on: skein cluster recover {lost}").trim_end().to_owned()
        }
        (false, lost) if lost.is_empty() => {
            "every shard has a quorum; there is nothing to recover".to_owned()
        }
        (false, _) => {
            "every shard has a quorum; replace or remove the nodes that are gone instead".to_owned()
        }
    }
}

fn value(plan: &RecoverClusterResponse, is_applied: bool) -> Value {
    let shards = plan.shards.iter().map(|shard| {
        json!({
            "shard_id": shard.shard_id,
            "action": enum_word(shard.action().as_str_name(), "RECOVERY_ACTION_"),
            "surviving_node_ids": shard.surviving_node_ids,
            "newest_node_id": (shard.newest_node_id > 0).then_some(shard.newest_node_id),
            "queue_count": shard.queue_count,
            "message_count": shard.message_count,
            "last_change_ms": (shard.last_change_ms > 0).then_some(shard.last_change_ms),
            "obstacle": (!shard.obstacle.is_empty()).then_some(&shard.obstacle),
        })
    });
    json!({
        "applied": is_applied,
        "lost_node_ids": plan.lost_node_ids,
        "shards": shards.collect::<Value>(),
        "warnings": plan.warnings,
    })
}

fn list(ids: &[u64], separator: &str) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(separator)
}
