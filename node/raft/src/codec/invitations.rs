//! Encodes and decodes the commands and records of invitations.

use skein_node_core::broker::{Enrollment, Invitation, InvitationChange, InvitationCommand};
use skein_proto::{
    ids::NodeId,
    schema::storage::{self as wire, catalog_invitation::Change as WireChange},
};

use super::{DecodeError, nodes::optional_node};

pub(super) fn command_to_wire(command: InvitationCommand) -> wire::CatalogInvitation {
    let change = match command.change {
        InvitationChange::InviteWithCaKey { replaces } => {
            let replaces_node_id = replaces.map_or(0, NodeId::get);
            WireChange::InviteWithCaKey(wire::InviteWithCaKey { replaces_node_id })
        }
        InvitationChange::Renew { node, with_ca_key } => {
            WireChange::Renew(wire::RenewInvitation { node_id: node.get(), with_ca_key })
        }
        InvitationChange::Enroll(enrollment) => WireChange::Enroll(enrollment_to_wire(enrollment)),
        InvitationChange::Revoke { node } => WireChange::RevokeNodeId(node.get()),
    };
    wire::CatalogInvitation { token: command.token, change: Some(change) }
}

pub(super) fn command_from_wire(command: wire::CatalogInvitation) -> Result<InvitationCommand, DecodeError> {
    let change = match command.change.ok_or(DecodeError::Missing("change"))? {
        WireChange::InviteWithCaKey(invite) => {
            InvitationChange::InviteWithCaKey { replaces: optional_node(invite.replaces_node_id) }
        }
        WireChange::Renew(wire::RenewInvitation { node_id, with_ca_key }) => {
            InvitationChange::Renew { node: NodeId::new(node_id), with_ca_key }
        }
        WireChange::Enroll(enrollment) => InvitationChange::Enroll(enrollment_from_wire(enrollment)),
        WireChange::RevokeNodeId(node_id) => InvitationChange::Revoke { node: NodeId::new(node_id) },
    };
    Ok(InvitationCommand { token: command.token, change })
}

pub(super) fn record_to_wire(invitation: Invitation) -> wire::InvitationRecord {
    let Invitation { expires_at_ms, with_ca_key, enrolled, is_revoked } = invitation;
    let (enrollment, enrolled_at_ms) = enrolled.unzip();
    wire::InvitationRecord {
        expires_at_ms,
        with_ca_key,
        enrollment: enrollment.map(enrollment_to_wire),
        enrolled_at_ms: enrolled_at_ms.unwrap_or_default(),
        revoked: is_revoked,
    }
}

pub(super) fn record_from_wire(record: wire::InvitationRecord) -> Invitation {
    let wire::InvitationRecord { expires_at_ms, with_ca_key, enrollment, enrolled_at_ms, revoked } = record;
    let enrolled = enrollment.map(|enrollment| (enrollment_from_wire(enrollment), enrolled_at_ms));
    Invitation { expires_at_ms, with_ca_key, enrolled, is_revoked: revoked }
}

fn enrollment_to_wire(enrollment: Enrollment) -> wire::Enrollment {
    let Enrollment { key_digest, directory, address } = enrollment;
    wire::Enrollment { key_digest: key_digest.into(), directory, address }
}

fn enrollment_from_wire(enrollment: wire::Enrollment) -> Enrollment {
    let wire::Enrollment { key_digest, directory, address } = enrollment;
    Enrollment { key_digest: key_digest.into(), directory, address }
}
