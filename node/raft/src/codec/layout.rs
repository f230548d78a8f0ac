//! Encodes and decodes the layout, which is both a command and a record.

use skein_node_core::broker::{Assignment, Layout, MoveReason, PlacedNode};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::storage::{self as wire, LayoutReason},
};

use super::{DecodeError, nodes::optional_node};

pub(super) fn to_wire(layout: &Layout) -> wire::Layout {
    let nodes = layout.nodes.iter();
    let nodes = nodes.map(|(id, node)| wire::LayoutNode {
        node_id: id.get(),
        zone: node.zone.clone(),
        dead: node.is_dead,
    });
    wire::Layout {
        version: layout.version,
        nodes: nodes.collect(),
        replica_count: layout.replica_count,
        shards: layout.shards.values().map(shard_to_wire).collect(),
        desired_shard_count: layout.desired_shard_count,
        peak_node_count: layout.peak_node_count,
        paused_until_ms: layout.paused_until_ms,
        needs_balance: layout.needs_balance,
        accepted_skew_ppm: layout.accepted_skew_ppm,
        disks_balanced_at_ms: layout.disks_balanced_at_ms,
        leaders_balanced_at_ms: layout.leaders_balanced_at_ms,
    }
}

pub(super) fn from_wire(layout: wire::Layout) -> Result<Layout, DecodeError> {
    let nodes = layout.nodes.into_iter();
    let nodes =
        nodes.map(|node| (NodeId::new(node.node_id), PlacedNode { zone: node.zone, is_dead: node.dead }));
    let shards = (0..).zip(layout.shards).map(|(id, shard)| Ok((ShardId::new(id), shard_from_wire(shard)?)));
    Ok(Layout {
        version: layout.version,
        nodes: nodes.collect(),
        replica_count: layout.replica_count,
        shards: shards.collect::<Result<_, DecodeError>>()?,
        desired_shard_count: layout.desired_shard_count,
        peak_node_count: layout.peak_node_count,
        paused_until_ms: layout.paused_until_ms,
        needs_balance: layout.needs_balance,
        accepted_skew_ppm: layout.accepted_skew_ppm,
        disks_balanced_at_ms: layout.disks_balanced_at_ms,
        leaders_balanced_at_ms: layout.leaders_balanced_at_ms,
    })
}

fn shard_to_wire(assignment: &Assignment) -> wire::LayoutShard {
    let reason = match assignment.reason {
        None => LayoutReason::None,
        Some(MoveReason::Repair) => LayoutReason::Repair,
        Some(MoveReason::Membership) => LayoutReason::Membership,
        Some(MoveReason::Zones) => LayoutReason::Zones,
        Some(MoveReason::Balance) => LayoutReason::Balance,
    };
    wire::LayoutShard {
        voter_ids: assignment.voters.iter().map(|node| node.get()).collect(),
        reason: reason.into(),
        preferred_leader_id: assignment.preferred_leader.map_or(0, NodeId::get),
        founder_ids: assignment.founders.iter().map(|node| node.get()).collect(),
    }
}

fn shard_from_wire(shard: wire::LayoutShard) -> Result<Assignment, DecodeError> {
    let reason = match LayoutReason::try_from(shard.reason) {
        Ok(LayoutReason::None) => None,
        Ok(LayoutReason::Repair) => Some(MoveReason::Repair),
        Ok(LayoutReason::Membership) => Some(MoveReason::Membership),
        Ok(LayoutReason::Zones) => Some(MoveReason::Zones),
        Ok(LayoutReason::Balance) => Some(MoveReason::Balance),
        Err(_) => return Err(DecodeError::Unknown { field: "reason", value: shard.reason.into() }),
    };
    Ok(Assignment {
        voters: shard.voter_ids.into_iter().map(NodeId::new).collect(),
        reason,
        preferred_leader: optional_node(shard.preferred_leader_id),
        founders: shard.founder_ids.into_iter().map(NodeId::new).collect(),
    })
}
