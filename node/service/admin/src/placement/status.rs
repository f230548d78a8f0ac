//! Describes the placement for operators, from this node's catalog and a survey.

use std::collections::BTreeSet;

use skein_node_core::{
    broker::{self, Catalog, Layout, MemberState},
    planner::Obstacle,
};
use skein_node_peer::forward::DiskReport;
use skein_node_service_base::NodeHandles;
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{
        BlockedRepair, DiskUse, GetPlacementResponse, MoveReason, NodePlacement, RepairObstacle, ReplicaMove,
        ShardPlacement,
    },
};

use super::{
    reporter,
    survey::{Survey, voters_of},
    tolerance,
};
use crate::shard_topology::ids;

pub(super) fn describe(handles: &NodeHandles, survey: &Survey) -> GetPlacementResponse {
    let now_ms = handles.clock.wall_ms();
    let (layout, desired, mut status) = handles.groups.catalog().replica().with_catalog(|catalog| {
        let (layout, mut desired) =
            (catalog.layout().cloned().unwrap_or_default(), catalog.placement(handles.shard_count));
        desired.insert(ShardId::CATALOG, catalog.desired_voters());
        let joined = catalog.nodes().filter(|(_, node)| node.standing != MemberState::Invited);
        let status = GetPlacementResponse {
            layout_version: layout.version,
            nodes: joined.map(|(node, _)| describe_node(node, &layout, survey)).collect(),
            blocked_repairs: blocked_repairs(catalog, survey, now_ms),
            formed_shard_count: catalog.formed_shard_count(handles.shard_count),
            desired_shard_count: layout.desired_shard_count.max(handles.shard_count),
            pause_left_ms: layout.paused_until_ms.saturating_sub(now_ms),
            planning: catalog.awaits_plan() || layout.needs_balance,
            dead_node_after_ms: survey.dead_after.unwrap_or_default().as_secs().saturating_mul(1_000),
            ..GetPlacementResponse::default()
        };
        (layout, desired, status)
    });
    for (shard, desired) in desired {
        let (placed, moving) = describe_shard(handles, shard, desired, &layout, survey);
        for node in status.nodes.iter_mut().filter(|_| shard != ShardId::CATALOG) {
            node.replica_count += u32::from(placed.voter_node_ids.contains(&node.node_id));
        }
        status.shards.push(placed);
        status.moves.extend(moving);
    }
    // Reports also have the zones of leaving nodes, and need no feature level.
    let mut zones = tolerance::stored_zones(handles);
    let zoned = status.nodes.iter().filter(|node| !node.zone.is_empty());
    zones.extend(zoned.map(|node| (NodeId::new(node.node_id), Some(node.zone.clone()))));
    status.tolerance = Some(tolerance::current(handles, &zones));
    status
}

pub(super) const fn explain(obstacle: Obstacle) -> (RepairObstacle, &'static str) {
    match obstacle {
        Obstacle::Maintenance => {
            (RepairObstacle::Maintenance, "the node is drained, or the planner is paused")
        }
        Obstacle::NoLeader => (RepairObstacle::NoLeader, "there is no leader to copy from; start the nodes"),
        Obstacle::NoSpareNode => (RepairObstacle::NoSpareNode, "there is no spare node; add one"),
        Obstacle::Zones => {
            (RepairObstacle::Zones, "the spare nodes share zones with other replicas; add one in its zone")
        }
        Obstacle::NoSpace => {
            (RepairObstacle::NoSpace, "no suitable node has the disk space; free some, or add a node")
        }
    }
}

fn describe_node(node: NodeId, layout: &Layout, survey: &Survey) -> NodePlacement {
    let report = survey.nodes.get(&node);
    NodePlacement {
        node_id: node.get(),
        zone: report.map(|report| report.zone.as_str()).or(layout.zone(node)).unwrap_or_default().to_owned(),
        dead: layout.is_dead(node),
        absent_ms: survey.absent_ms(node),
        reporting: report.is_some(),
        stored_bytes: report.map_or(0, |report| report.stored_bytes),
        free_bytes: report.map_or(0, |report| report.free_bytes),
        replica_count: 0,
        disk: report.and_then(|report| report.disk).map(|disk| {
            let DiskReport { live_bytes, reclaimable_bytes, full_in_ms, low, full } = disk;
            DiskUse { live_bytes, reclaimable_bytes, full_in_ms, low, full }
        }),
    }
}

fn describe_shard(
    handles: &NodeHandles,
    shard: ShardId,
    desired: BTreeSet<NodeId>,
    layout: &Layout,
    survey: &Survey,
) -> (ShardPlacement, Option<ReplicaMove>) {
    let (leader, led) = survey.shards.get(&shard).cloned().unzip();
    let known = || Some(reporter::voters(&handles.groups.get(shard)?.known_replicas()).clone());
    let voters = led.as_ref().map(voters_of).or_else(known).unwrap_or_default();
    let (led, assignment) = (led.unwrap_or_default(), layout.shards.get(&shard).cloned().unwrap_or_default());
    let is_moving = if voters.is_empty() { assignment.reason.is_some() } else { voters != desired };
    let reason = match assignment.reason {
        Some(broker::MoveReason::Repair) => MoveReason::Repair,
        Some(broker::MoveReason::Membership) | None => MoveReason::Membership,
        Some(broker::MoveReason::Zones) => MoveReason::Zones,
        Some(broker::MoveReason::Balance) => MoveReason::Balance,
    };
    let moving = (is_moving && assignment.founders.is_empty()).then(|| ReplicaMove {
        shard_id: shard.get(),
        reason: reason.into(),
        from_node_ids: ids(&voters - &desired),
        to_node_ids: ids(&desired - &voters),
        copied_bytes: led.copied_bytes,
        total_bytes: led.total_bytes,
        activity: if leader.is_some() { led.activity } else { "waits for a leader".to_owned() },
    });
    let placed = ShardPlacement {
        shard_id: shard.get(),
        leader_node_id: leader.map_or(0, NodeId::get),
        voter_node_ids: ids(voters),
        desired_node_ids: ids(desired),
        preferred_leader_node_id: assignment.preferred_leader.map_or(0, NodeId::get),
        stored_bytes: led.stored_bytes,
        traffic_bytes_per_s: led.traffic_bytes_per_s,
    };
    (placed, moving)
}

/// Plans as the catalog's leader would, but only if a node is dead, overdue or refuses a replica.
fn blocked_repairs(catalog: &Catalog, survey: &Survey, now_ms: u64) -> Vec<BlockedRepair> {
    let needs_repair = |layout: &Layout| {
        let is_lost = |node: &NodeId| layout.is_dead(*node) || survey.is_overdue(*node);
        catalog.members().any(|node| is_lost(&node))
            || survey.shards.values().any(|(_, led)| !led.full_node_ids.is_empty())
    };
    if !catalog.layout().is_some_and(needs_repair) {
        return Vec::new();
    }
    let blocked = survey.plan(catalog, now_ms).blocked.into_iter().map(|((shard, node), obstacle)| {
        let (obstacle, description) = explain(obstacle);
        BlockedRepair {
            shard_id: shard.get(),
            node_id: node.get(),
            obstacle: obstacle.into(),
            description: description.to_owned(),
        }
    });
    blocked.collect()
}
