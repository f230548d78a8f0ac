//! Encodes and decodes the cluster's nodes: the commands that change them, and their checkpoint records.

use skein_node_core::broker::{
    CatalogCommand, ClusterNode, MemberState, NodeAddresses, NodeCommand, Placement,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    schema::storage::{self as wire, command::Command as WireCommand},
};

use super::DecodeError;

pub(super) fn command_to_wire(command: &NodeCommand) -> WireCommand {
    match command {
        NodeCommand::Found { nodes } => {
            WireCommand::CatalogFoundNodes(wire::CatalogFoundNodes { nodes: founders_to_wire(nodes) })
        }
        NodeCommand::Invite { token, replaces } => {
            let replaces_node_id = replaces.map_or(0, NodeId::get);
            WireCommand::CatalogInviteNode(wire::CatalogInviteNode { token: token.clone(), replaces_node_id })
        }
        NodeCommand::Join { token, directory, addresses } => {
            WireCommand::CatalogJoinNode(wire::CatalogJoinNode {
                token: token.clone(),
                directory: directory.clone(),
                addresses: Some(addresses_to_wire(addresses)),
            })
        }
        NodeCommand::Remove { node } => {
            WireCommand::CatalogRemoveNode(wire::CatalogRemoveNode { node_id: node.get() })
        }
        NodeCommand::Keep { node } => {
            WireCommand::CatalogKeepNode(wire::CatalogKeepNode { node_id: node.get() })
        }
        NodeCommand::Forget { node } => {
            WireCommand::CatalogForgetNode(wire::CatalogForgetNode { node_id: node.get() })
        }
        NodeCommand::Drain { node, is_drained } => WireCommand::CatalogDrainNode(wire::CatalogDrainNode {
            node_id: node.get(),
            drained: *is_drained,
        }),
        NodeCommand::SetReplicas { replicas } => {
            WireCommand::CatalogSetReplicas(wire::CatalogSetReplicas { replicas: *replicas })
        }
        NodeCommand::RaiseFeatureLevel { level, nodes } => {
            WireCommand::CatalogRaiseFeatureLevel(wire::CatalogRaiseFeatureLevel {
                feature_level: level.get(),
                node_ids: nodes.iter().map(|node| node.get()).collect(),
            })
        }
    }
}

/// Returns `None` for any other command.
pub(super) fn command_from_wire(command: &WireCommand) -> Result<Option<NodeCommand>, DecodeError> {
    Ok(Some(match command {
        WireCommand::CatalogFoundNodes(command) => {
            NodeCommand::Found { nodes: founders_from_wire(&command.nodes)? }
        }
        WireCommand::CatalogInviteNode(command) => NodeCommand::Invite {
            token: command.token.clone(),
            replaces: optional_node(command.replaces_node_id),
        },
        WireCommand::CatalogJoinNode(command) => NodeCommand::Join {
            token: command.token.clone(),
            directory: command.directory.clone(),
            addresses: addresses_from_wire(command.addresses.clone())?,
        },
        WireCommand::CatalogRemoveNode(command) => NodeCommand::Remove { node: NodeId::new(command.node_id) },
        WireCommand::CatalogKeepNode(command) => NodeCommand::Keep { node: NodeId::new(command.node_id) },
        WireCommand::CatalogForgetNode(command) => NodeCommand::Forget { node: NodeId::new(command.node_id) },
        WireCommand::CatalogDrainNode(command) => {
            NodeCommand::Drain { node: NodeId::new(command.node_id), is_drained: command.drained }
        }
        WireCommand::CatalogSetReplicas(command) => NodeCommand::SetReplicas { replicas: command.replicas },
        WireCommand::CatalogRaiseFeatureLevel(command) => NodeCommand::RaiseFeatureLevel {
            level: FeatureLevel::new(command.feature_level),
            nodes: command.node_ids.iter().copied().map(NodeId::new).collect(),
        },
        _ => return Ok(None),
    }))
}

pub(super) fn promotion_to_wire(nodes: &[(NodeId, NodeAddresses)], placement: &Placement) -> WireCommand {
    let shards = placement
        .values()
        .map(|voters| wire::VoterSet { node_ids: voters.iter().map(|id| id.get()).collect() });
    WireCommand::CatalogPromote(wire::CatalogPromote {
        nodes: founders_to_wire(nodes),
        shards: shards.collect(),
    })
}

pub(super) fn promotion_from_wire(command: &wire::CatalogPromote) -> Result<CatalogCommand, DecodeError> {
    let voters =
        command.shards.iter().map(|voters| voters.node_ids.iter().copied().map(NodeId::new).collect());
    let placement = (0..).map(ShardId::new).zip(voters).collect();
    Ok(CatalogCommand::Promote { nodes: founders_from_wire(&command.nodes)?, placement })
}

fn founders_to_wire(nodes: &[(NodeId, NodeAddresses)]) -> Vec<wire::FoundingNode> {
    let founder = |(id, addresses): &(NodeId, NodeAddresses)| wire::FoundingNode {
        node_id: id.get(),
        addresses: Some(addresses_to_wire(addresses)),
    };
    nodes.iter().map(founder).collect()
}

fn founders_from_wire(nodes: &[wire::FoundingNode]) -> Result<Vec<(NodeId, NodeAddresses)>, DecodeError> {
    nodes
        .iter()
        .map(|node| Ok((NodeId::new(node.node_id), addresses_from_wire(node.addresses.clone())?)))
        .collect()
}

pub(super) fn record_to_wire(node: &ClusterNode) -> wire::CatalogNodeRecord {
    let standing = match node.standing {
        MemberState::Invited => wire::NodeStanding::Invited,
        MemberState::Member => wire::NodeStanding::Member,
        MemberState::Leaving => wire::NodeStanding::Leaving,
    };
    wire::CatalogNodeRecord {
        standing: standing.into(),
        addresses: Some(addresses_to_wire(&node.addresses)),
        token: node.token.clone(),
        directory: node.directory.clone(),
        replaces_node_id: node.replaces.map_or(0, NodeId::get),
        seat_node_id: node.seat.get(),
        drained: node.is_drained,
    }
}

pub(super) fn record_from_wire(record: wire::CatalogNodeRecord) -> Result<ClusterNode, DecodeError> {
    let standing = match record.standing() {
        wire::NodeStanding::Invited => MemberState::Invited,
        wire::NodeStanding::Member => MemberState::Member,
        wire::NodeStanding::Leaving => MemberState::Leaving,
        wire::NodeStanding::Unspecified => {
            return Err(DecodeError::Unknown { field: "standing", value: record.standing.into() });
        }
    };
    Ok(ClusterNode {
        standing,
        addresses: addresses_from_wire(record.addresses)?,
        token: record.token,
        directory: record.directory,
        replaces: optional_node(record.replaces_node_id),
        seat: NodeId::new(record.seat_node_id),
        is_drained: record.drained,
    })
}

fn addresses_to_wire(addresses: &NodeAddresses) -> wire::NodeAddresses {
    let NodeAddresses { grpc, http, clients } = addresses.clone();
    wire::NodeAddresses { grpc, http, clients }
}

fn addresses_from_wire(addresses: Option<wire::NodeAddresses>) -> Result<NodeAddresses, DecodeError> {
    let wire::NodeAddresses { grpc, http, clients } = addresses.ok_or(DecodeError::Missing("addresses"))?;
    Ok(NodeAddresses { grpc, http, clients })
}

pub(super) fn optional_node(node_id: u64) -> Option<NodeId> {
    (node_id != 0).then(|| NodeId::new(node_id))
}
