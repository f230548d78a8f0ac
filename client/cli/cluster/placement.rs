//! `skein cluster plan`: zones, disk use, moves, blocked repairs, and fault tolerance.

use std::{collections::BTreeMap, time::Duration};

use indicatif::{HumanBytes, HumanDuration};
use serde_json::{Value, json};
use skein_client::{Client, Error, Reason};
use skein_proto::schema::broker::{
    BlockedRepair, DiskUse, FaultTolerance, GetPlacementResponse, NodePlacement, ReplicaMove, ShardPlacement,
};

use crate::output::{Output, enum_word, or_dash, titled};

/// The most ids in a sentence, so that it fits a line.
const IDS_SHOWN_MAX: usize = 10;

pub(super) async fn show(client: &Client, output: &Output) -> anyhow::Result<()> {
    let placement = client.placement().await?;
    Ok(output.result(&value(&placement), || {
        let nodes = titled(
            &["NODE", "ZONE", "STATE", "REPLICAS", "STORED", "LIVE", "RECLAIMABLE", "FREE", "FULL IN"],
            placement.nodes.iter().map(node_cells),
        );
        let moves = match (&placement.moves[..], placement.planning) {
            ([], false) => "no replicas are moving".to_owned(),
            ([], true) => {
                "no replicas are moving yet; balancing waits for all nodes, and for the end of a pause"
                    .to_owned()
            }
            (moves, _) => {
                titled(&["SHARD", "REASON", "FROM", "TO", "PROGRESS"], moves.iter().map(move_cells))
            }
        };
        format!("{nodes}\n\n{moves}\n{}", remarks(&placement))
    })?)
}

/// Returns `None` if the node is too old for the call, or the user may not make it.
pub(super) async fn if_available(client: &Client) -> Result<Option<GetPlacementResponse>, Error> {
    match client.placement().await {
        Err(error) if matches!(error.reason(), Reason::NodeTooOld | Reason::AccessDenied) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Describes the fault tolerance, blocked repairs, pending shards and any pause. Each line follows a line break.
pub(super) fn remarks(placement: &GetPlacementResponse) -> String {
    let mut lines = placement.tolerance.as_ref().map(tolerance_lines).unwrap_or_default();
    let mut blocked = BTreeMap::<_, Vec<_>>::new();
    for repair in &placement.blocked_repairs {
        blocked.entry((repair.node_id, &repair.description)).or_default().push(repair.shard_id);
    }
    for ((node, why), shards) in blocked {
        let is_up = placement.nodes.iter().any(|up| up.node_id == node && up.reporting && !up.dead);
        lines.push(match is_up {
            true => format!("the move of node {node}'s replicas waits in {}: {why}", named("shard", &shards)),
            false => format!("node {node} is not repaired in {}: {why}", named("shard", &shards)),
        });
    }
    for node in placement.nodes.iter().filter(|node| node.disk.is_some_and(|disk| disk.full)) {
        lines.push(format!(
            "the disk of node {} is full: its replicas fall behind until it has room",
            node.node_id
        ));
    }
    let GetPlacementResponse { formed_shard_count, desired_shard_count, pause_left_ms, .. } = *placement;
    if formed_shard_count < desired_shard_count {
        lines.push(format!("{formed_shard_count} of {desired_shard_count} shards are formed"));
    }
    if pause_left_ms > 0 {
        lines.push(format!(
            "repair and balancing are paused for {}, or until skein cluster resume",
            rough(pause_left_ms)
        ));
    }
    lines.iter().flat_map(|line| ["\n", line]).collect()
}

pub(super) fn zone(node: &NodePlacement) -> Option<&str> {
    Some(node.zone.as_str()).filter(|zone| !zone.is_empty())
}

pub(super) fn value(placement: &GetPlacementResponse) -> Value {
    json!({
        "layout_version": placement.layout_version,
        "nodes": placement.nodes.iter().map(node_value).collect::<Value>(),
        "shards": placement.shards.iter().map(shard_value).collect::<Value>(),
        "moves": placement.moves.iter().map(move_value).collect::<Value>(),
        "blocked_repairs": placement.blocked_repairs.iter().map(blocked_value).collect::<Value>(),
        "tolerance": placement.tolerance.as_ref().map(tolerance_value),
        "formed_shard_count": placement.formed_shard_count,
        "desired_shard_count": placement.desired_shard_count,
        "pause_left_ms": placement.pause_left_ms,
        "planning": placement.planning,
        "dead_node_after_ms": placement.dead_node_after_ms,
    })
}

fn tolerance_lines(tolerance: &FaultTolerance) -> Vec<String> {
    let or_zone = if tolerance.survives_zone_loss { ", or of any one zone" } else { "" };
    let mut lines = vec![match (&tolerance.unavailable_shard_ids[..], tolerance.node_failures) {
        ([], 0) => {
            format!("the loss of one more node can stop {}", named("shard", &tolerance.weakest_shard_ids))
        }
        ([], 1) => format!("the cluster survives the loss of any 1 node{or_zone}"),
        ([], count) => format!("the cluster survives the loss of any {count} nodes{or_zone}"),
        (stopped, _) => format!("no quorum is known for {}", named("shard", stopped)),
    }];
    for critical in &tolerance.critical_zones {
        lines.push(format!(
            "the loss of zone {} would stop {}",
            critical.zone,
            named("shard", &critical.shard_ids)
        ));
    }
    if !tolerance.zoneless_node_ids.is_empty() {
        let nodes = named("node", &tolerance.zoneless_node_ids);
        lines.push(format!("warning: only some nodes have a zone; set node.zone on {nodes}"));
    }
    lines
}

fn node_cells(node: &NodePlacement) -> Vec<String> {
    let state = match (node.dead, node.reporting) {
        (true, _) => "dead".to_owned(),
        _ if node.absent_ms > 0 => format!("away for {}", rough(node.absent_ms)),
        (_, true) => "up".to_owned(),
        (_, false) => "no report".to_owned(),
    };
    let [stored, free] = [node.stored_bytes, node.free_bytes]
        .map(|bytes| or_dash(node.reporting.then_some(HumanBytes(bytes))));
    let [live, reclaimable] = [|disk: DiskUse| disk.live_bytes, |disk: DiskUse| disk.reclaimable_bytes]
        .map(|bytes| or_dash(node.disk.map(bytes).map(HumanBytes)));
    let (id, count) = (node.node_id.to_string(), node.replica_count.to_string());
    vec![
        id,
        or_dash(zone(node)),
        state,
        count,
        stored,
        live,
        reclaimable,
        free,
        or_dash(node.disk.and_then(full_in)),
    ]
}

fn full_in(disk: DiskUse) -> Option<String> {
    match disk {
        DiskUse { full: true, .. } => Some("full".to_owned()),
        DiskUse { low: true, .. } => Some("low".to_owned()),
        DiskUse { full_in_ms, .. } => full_in_ms.map(|ms| rough(ms).to_string()),
    }
}

fn move_cells(moving: &ReplicaMove) -> Vec<String> {
    let [from, to] = [&moving.from_node_ids, &moving.to_node_ids]
        .map(|ids| or_dash((!ids.is_empty()).then(|| joined(ids, ","))));
    let progress = match moving.total_bytes {
        0 => moving.activity.clone(),
        total => format!("{} of {}", HumanBytes(moving.copied_bytes), HumanBytes(total)),
    };
    vec![moving.shard_id.to_string(), reason(moving), from, to, progress]
}

fn reason(moving: &ReplicaMove) -> String {
    enum_word(moving.reason().as_str_name(), "MOVE_REASON_")
}

fn named(noun: &str, ids: &[impl ToString]) -> String {
    match ids.len() {
        1 => format!("{noun} {}", ids[0].to_string()),
        count if count <= IDS_SHOWN_MAX => format!("{noun}s {}", joined(ids, ", ")),
        count => {
            format!("{noun}s {} and {} more", joined(&ids[..IDS_SHOWN_MAX], ", "), count - IDS_SHOWN_MAX)
        }
    }
}

fn joined(ids: &[impl ToString], separator: &str) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}

const fn rough(ms: u64) -> HumanDuration {
    HumanDuration(Duration::from_millis(ms))
}

fn node_value(node: &NodePlacement) -> Value {
    json!({
        "node_id": node.node_id,
        "zone": zone(node),
        "dead": node.dead,
        "absent_ms": node.absent_ms,
        "stored_bytes": node.reporting.then_some(node.stored_bytes),
        "free_bytes": node.reporting.then_some(node.free_bytes),
        "replica_count": node.replica_count,
        "disk": node.disk.map(|DiskUse { live_bytes, reclaimable_bytes, full_in_ms, low, full }| json!({
            "live_bytes": live_bytes,
            "reclaimable_bytes": reclaimable_bytes,
            "full_in_ms": full_in_ms,
            "low": low,
            "full": full,
        })),
    })
}

fn shard_value(shard: &ShardPlacement) -> Value {
    let node = |id: u64| (id != 0).then_some(id);
    json!({
        "shard_id": shard.shard_id,
        "leader_node_id": node(shard.leader_node_id),
        "voter_node_ids": shard.voter_node_ids,
        "desired_node_ids": shard.desired_node_ids,
        "preferred_leader_node_id": node(shard.preferred_leader_node_id),
        "stored_bytes": shard.stored_bytes,
        "traffic_bytes_per_s": shard.traffic_bytes_per_s,
    })
}

fn move_value(moving: &ReplicaMove) -> Value {
    json!({
        "shard_id": moving.shard_id,
        "reason": reason(moving),
        "from_node_ids": moving.from_node_ids,
        "to_node_ids": moving.to_node_ids,
        "copied_bytes": moving.copied_bytes,
        "total_bytes": moving.total_bytes,
        "activity": moving.activity,
    })
}

fn blocked_value(repair: &BlockedRepair) -> Value {
    json!({
        "shard_id": repair.shard_id,
        "node_id": repair.node_id,
        "obstacle": enum_word(repair.obstacle().as_str_name(), "REPAIR_OBSTACLE_"),
        "description": repair.description,
    })
}

fn tolerance_value(tolerance: &FaultTolerance) -> Value {
    let critical =
        tolerance.critical_zones.iter().map(|at| json!({ "zone": at.zone, "shard_ids": at.shard_ids }));
    json!({
        "node_failures": tolerance.node_failures,
        "weakest_shard_ids": tolerance.weakest_shard_ids,
        "unavailable_shard_ids": tolerance.unavailable_shard_ids,
        "zone_count": tolerance.zone_count,
        "survives_zone_loss": tolerance.survives_zone_loss,
        "critical_zones": critical.collect::<Value>(),
        "zoneless_node_ids": tolerance.zoneless_node_ids,
    })
}
