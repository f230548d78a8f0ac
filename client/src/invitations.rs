//! Creates join tokens with options, renews them, and lists their states.

use std::time::SystemTime;

use skein_proto::{
    broker::{self, Reason, invitations_client::InvitationsClient},
    ids::NodeId,
};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
    nodes::{JoinTicket, replaced_node_id},
    wire_time::wall_time,
};

/// The rights that a join token grants besides membership of the cluster. By default, none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JoinTokenOptions {
    with_ca_key: bool,
}

/// The invitations of a cluster, and who can sign the certificates of invited nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InvitationList {
    /// The invitations, by node. That of a removed node is listed only if the node was sent the CA's key.
    pub invitations: Vec<InvitationStatus>,
    /// Which nodes have the CA's key now; `None` in a cluster without TLS.
    pub ca_key: Option<CaKeyHolders>,
}

/// The invitation of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InvitationStatus {
    /// The invited node.
    pub node: NodeId,
    /// The state of the invitation.
    pub state: InvitationState,
    /// When the token expires; `None` while the cluster's feature level is below 7.
    pub expires_at: Option<SystemTime>,
    /// Whether the token was made to give the node the CA's key.
    pub with_ca_key: bool,
    /// When a node first enrolled with the token. Nodes enroll only in a cluster with TLS.
    pub used_at: Option<SystemTime>,
    /// The `host:port` from which it enrolled.
    pub used_from: Option<String>,
    /// Whether the CA's key was sent to that node.
    pub ca_key_sent: bool,
}

/// The stages of an invitation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum InvitationState {
    /// The token has not been used.
    Open,
    /// A node has enrolled with the token, and has not joined yet. No other node can use the token.
    Used,
    /// The token expired before a node joined.
    Expired,
    /// The node has joined.
    Joined,
    /// The node was removed, or its invitation was withdrawn.
    Removed,
}

/// The nodes that can sign the certificate of a new node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CaKeyHolders {
    /// The nodes that have the CA's key.
    pub nodes: Vec<NodeId>,
    /// The nodes that may have it: they did not answer, or run an older release.
    pub unknown: Vec<NodeId>,
}

impl JoinTokenOptions {
    /// Sets whether the node is sent the CA's key with its certificate. That key signs certificates for any node and
    /// any user, and cannot be revoked.
    #[must_use]
    pub const fn with_ca_key(self, with_ca_key: bool) -> Self {
        Self { with_ca_key }
    }
}

impl InvitationState {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Used => "used",
            Self::Expired => "expired",
            Self::Joined => "joined",
            Self::Removed => "removed",
        }
    }
}

impl Client {
    /// Like [`Client::add_node`], with options.
    ///
    /// # Errors
    /// As for [`Client::add_node`]. The CA's key needs a cluster with TLS and feature level 7.
    pub async fn invite_node(
        &self,
        replaces: Option<NodeId>,
        JoinTokenOptions { with_ca_key }: JoinTokenOptions,
    ) -> Result<JoinTicket, Error> {
        if !with_ca_key {
            return self.add_node(replaces).await;
        }
        let request =
            broker::InviteNodeRequest { replaces_node_id: replaced_node_id(replaces)?, with_ca_key };
        let answer = self.call(Repeat::IfNotDone, None, |channel| async move {
            InvitationsClient::new(channel).invite_node(request).await
        });
        answer.await.map(JoinTicket::from_wire).map_err(explain_too_old)
    }

    /// Creates a new token for a node that has not joined, and invalidates the old one. If the old token has obtained a
    /// certificate, the ticket has a new id, which invalidates that certificate too.
    ///
    /// # Errors
    /// When no such node is invited, the cluster's feature level is below 7, or the cluster does not answer.
    pub async fn renew_invitation(
        &self,
        node: NodeId,
        JoinTokenOptions { with_ca_key }: JoinTokenOptions,
    ) -> Result<JoinTicket, Error> {
        let request = broker::RenewInvitationRequest { node_id: node.get(), with_ca_key };
        let answer = self.call(Repeat::IfNotDone, None, |channel| async move {
            InvitationsClient::new(channel).renew_invitation(request).await
        });
        answer.await.map(JoinTicket::from_wire).map_err(explain_too_old)
    }

    /// Lists the invitations, and the nodes that have the CA's key.
    ///
    /// # Errors
    /// When the caller has no role, the node is too old ([`Reason::NodeTooOld`]), or the cluster does not answer.
    pub async fn invitations(&self) -> Result<InvitationList, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            InvitationsClient::new(channel).list_invitations(broker::ListInvitationsRequest {}).await
        });
        let answer = answer.await.map_err(explain_too_old)?;
        let ids = |ids: Vec<u64>| ids.into_iter().map(NodeId::new).collect();
        Ok(InvitationList {
            invitations: answer.invitations.into_iter().map(status_from_wire).collect(),
            ca_key: answer.ca_key.map(|holders| CaKeyHolders {
                nodes: ids(holders.node_ids),
                unknown: ids(holders.unknown_node_ids),
            }),
        })
    }
}

fn explain_too_old(error: Error) -> Error {
    if error.cause().code != Code::Unimplemented {
        return error;
    }
    let sentence = "the node runs a version that cannot manage invitations; upgrade every node";
    Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence))
}

fn status_from_wire(wire: broker::Invitation) -> InvitationStatus {
    let time = |unix_ms: u64| (unix_ms != 0).then(|| wall_time(unix_ms));
    InvitationStatus {
        node: NodeId::new(wire.node_id),
        state: match wire.state() {
            broker::InvitationState::Open | broker::InvitationState::Unspecified => InvitationState::Open,
            broker::InvitationState::Used => InvitationState::Used,
            broker::InvitationState::Expired => InvitationState::Expired,
            broker::InvitationState::Joined => InvitationState::Joined,
            broker::InvitationState::Removed => InvitationState::Removed,
        },
        expires_at: time(wire.expires_at_ms),
        with_ca_key: wire.with_ca_key,
        used_at: time(wire.used_at_ms),
        ca_key_sent: wire.ca_key_sent,
        used_from: Some(wire.used_from).filter(|address| !address.is_empty()),
    }
}
