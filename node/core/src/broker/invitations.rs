//! The terms of each join token: when it expires, whether it grants the CA's key, and who has used it.
//!
//! From feature level 7 on, every invited node has an [`Invitation`]. Below that level none has.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use skein_proto::{features::FeatureLevel, ids::NodeId};

use super::{MemberState, NodeCommand, NodeOutcome, nodes::Nodes};

/// How long a join token is valid: time to start a machine, and far more than the clocks of two leaders differ.
const TOKEN_LIFETIME_MS: u64 = 3_600_000;

/// The most removed nodes that are remembered for having the CA's key: every seat of a cluster, several times over.
const REMOVED_HOLDERS_MAX: usize = 32;

/// The terms of a node's join token, and its use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// From this leader time on, the token admits no node.
    pub expires_at_ms: u64,
    /// Whether the node gets the CA's key with its certificate.
    pub with_ca_key: bool,
    /// The first enrollment, and its leader time.
    pub enrolled: Option<(Enrollment, u64)>,
    /// Whether the token has expired for good, whatever a clock says, so that peers refuse its certificate.
    pub is_revoked: bool,
}

/// The identity of the node that uses a join token in a cluster with TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Enrollment {
    /// The SHA-256 of the public key that gets a certificate. Empty if the node brings its own certificate.
    pub key_digest: Vec<u8>,
    /// The name of the node's data directory. Empty if it gave none.
    pub directory: String,
    /// The `host:port` that it called from.
    pub address: String,
}

/// One change of an invitation. Needs feature level 7.
#[derive(Clone, PartialEq, Eq)]
pub struct InvitationCommand {
    /// The secret of the join token: a new one, except for an enrollment. Empty for a revocation.
    pub token: String,
    /// The change to apply.
    pub change: InvitationChange,
}

/// The operation of an [`InvitationCommand`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InvitationChange {
    /// Like [`NodeCommand::Invite`], for a node that gets the CA's key.
    InviteWithCaKey {
        /// The node that it replaces.
        replaces: Option<NodeId>,
    },
    /// Replaces the token of an invited node.
    Renew {
        /// The node.
        node: NodeId,
        /// Whether the new token grants the CA's key.
        with_ca_key: bool,
    },
    /// Binds the token to a node, unless it is bound to another one.
    Enroll(Enrollment),
    /// Revokes the certificate of an invited node, if its token has expired.
    Revoke {
        /// The node.
        node: NodeId,
    },
}

/// The outcome of an [`InvitationCommand`], or why an invitation does not allow a [`NodeCommand::Join`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvitationOutcome {
    /// The token is bound to the node that enrolls.
    Enrolled {
        /// Whether it gets the CA's key.
        with_ca_key: bool,
    },
    /// The token of this node has expired.
    Expired(NodeId),
    /// Another node has enrolled with the token of this node.
    UsedByOther(NodeId),
    /// This node has joined, and needs no token.
    AlreadyJoined(NodeId),
    /// The same as for a [`NodeCommand`].
    Node(NodeOutcome),
}

/// The invitations, by node.
#[derive(Debug, Default)]
pub(super) struct Invitations {
    invitations: BTreeMap<NodeId, Invitation>,
    /// Those that were added, changed or removed since the last checkpoint.
    changed: BTreeSet<NodeId>,
}

impl Invitation {
    /// Whether the token has expired at this time.
    pub const fn has_expired(&self, now_ms: u64) -> bool {
        self.is_revoked || now_ms >= self.expires_at_ms
    }

    /// Whether the token has expired after it obtained a certificate, and that is not revoked yet.
    pub fn needs_revoking(&self, now_ms: u64) -> bool {
        !self.is_revoked && self.has_expired(now_ms) && self.has_issued_certificate()
    }

    /// Whether the token is bound to another key than this one.
    pub fn is_used_by_other(&self, key_digest: &[u8]) -> bool {
        self.enrolled.as_ref().is_some_and(|(first, _)| first.key_digest != key_digest)
    }

    /// Whether a node was sent the CA's key.
    pub fn has_sent_ca_key(&self) -> bool {
        self.with_ca_key && self.has_issued_certificate()
    }

    /// Returns why the invited `node` may not join from this data directory.
    pub fn refuse_join(&self, node: NodeId, directory: &str, now_ms: u64) -> Option<InvitationOutcome> {
        let bound_to = self.enrolled.as_ref().map_or("", |(first, _)| &first.directory);
        if !bound_to.is_empty() && bound_to != directory {
            return Some(InvitationOutcome::UsedByOther(node));
        }
        self.has_expired(now_ms).then_some(InvitationOutcome::Expired(node))
    }

    const fn new(now_ms: u64, with_ca_key: bool) -> Self {
        Self {
            expires_at_ms: now_ms.saturating_add(TOKEN_LIFETIME_MS),
            with_ca_key,
            enrolled: None,
            is_revoked: false,
        }
    }

    fn has_issued_certificate(&self) -> bool {
        self.enrolled.as_ref().is_some_and(|(first, _)| !first.key_digest.is_empty())
    }
}

impl Invitations {
    pub(super) fn get(&self, node: NodeId) -> Option<&Invitation> {
        self.invitations.get(&node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Invitation)> {
        self.invitations.iter().map(|(node, invitation)| (*node, invitation))
    }

    /// Applies a command at the time of its entry.
    pub(super) fn apply(
        &mut self,
        nodes: &mut Nodes,
        InvitationCommand { token, change }: &InvitationCommand,
        now_ms: u64,
    ) -> InvitationOutcome {
        let (outcome, with_ca_key) = match *change {
            InvitationChange::Enroll(ref enrollment) => return self.enroll(nodes, token, enrollment, now_ms),
            InvitationChange::Revoke { node } => {
                return InvitationOutcome::Node(self.revoke(nodes, node, now_ms));
            }
            InvitationChange::InviteWithCaKey { replaces } => {
                (nodes.apply(&NodeCommand::Invite { token: token.clone(), replaces }), true)
            }
            InvitationChange::Renew { node, with_ca_key } => {
                if nodes.get(node).is_some_and(|known| known.standing != MemberState::Invited) {
                    return InvitationOutcome::AlreadyJoined(node);
                }
                // A certificate cannot be revoked, but peers refuse an id that is gone.
                let needs_new_id = self.get(node).is_some_and(Invitation::has_issued_certificate);
                (nodes.reinvite(node, token, needs_new_id), with_ca_key)
            }
        };
        if let NodeOutcome::Invited(node) = outcome {
            self.set(node, Invitation::new(now_ms, with_ca_key));
            self.reconcile(nodes, now_ms);
        }
        InvitationOutcome::Node(outcome)
    }

    /// Returns why an invitation does not allow a command. A node that has joined may repeat its join at any time.
    pub(super) fn refuse(
        &self,
        nodes: &Nodes,
        command: &NodeCommand,
        now_ms: u64,
    ) -> Option<InvitationOutcome> {
        let NodeCommand::Join { token, directory, .. } = command else { return None };
        let (node, _) = nodes.with_token(token).filter(|(_, node)| node.standing == MemberState::Invited)?;
        self.get(node)?.refuse_join(node, directory, now_ms)
    }

    /// Follows a change of the nodes. A token from before level 7 begins its hour when the level is raised.
    pub(super) fn reconcile(&mut self, nodes: &Nodes, now_ms: u64) {
        if nodes.feature_level() < FeatureLevel::INVITATIONS {
            return;
        }
        for (id, node) in nodes.iter() {
            if node.standing == MemberState::Invited && self.get(id).is_none() {
                self.set(id, Invitation::new(now_ms, false));
            }
        }
        // Removing a node does not take the CA's key back, so those that got it stay on record.
        let removed = self.iter().filter(|(id, _)| nodes.get(*id).is_none());
        let (holders, others): (Vec<_>, Vec<_>) = removed.partition(|(_, gone)| gone.has_sent_ca_key());
        let oldest_holders = holders.into_iter().rev().skip(REMOVED_HOLDERS_MAX);
        let forgotten: Vec<NodeId> = oldest_holders.chain(others).map(|(id, _)| id).collect();
        for id in forgotten {
            self.invitations.remove(&id);
            self.changed.insert(id);
        }
    }

    pub(super) fn clear(&mut self) {
        self.changed.extend(std::mem::take(&mut self.invitations).into_keys());
    }

    pub(super) fn take_changes(&mut self) -> Vec<(NodeId, Option<Invitation>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|node| (node, self.get(node).cloned())).collect()
    }

    pub(super) fn restore(&mut self, node: NodeId, invitation: Invitation) {
        self.invitations.insert(node, invitation);
    }

    fn enroll(
        &mut self,
        nodes: &Nodes,
        token: &str,
        enrollment: &Enrollment,
        now_ms: u64,
    ) -> InvitationOutcome {
        let unknown = InvitationOutcome::Node(NodeOutcome::TokenUnknown);
        let Some((id, node)) = nodes.with_token(token) else { return unknown };
        if node.standing != MemberState::Invited {
            return InvitationOutcome::Node(NodeOutcome::TokenUsed { by: id });
        }
        let Some(invitation) = self.invitations.get_mut(&id) else { return unknown };
        if invitation.is_used_by_other(&enrollment.key_digest) {
            return InvitationOutcome::UsedByOther(id);
        }
        if invitation.has_expired(now_ms) {
            return InvitationOutcome::Expired(id);
        }
        invitation.enrolled.get_or_insert_with(|| (enrollment.clone(), now_ms));
        self.changed.insert(id);
        InvitationOutcome::Enrolled { with_ca_key: invitation.with_ca_key }
    }

    fn revoke(&mut self, nodes: &Nodes, node: NodeId, now_ms: u64) -> NodeOutcome {
        let is_invited = nodes.get(node).is_some_and(|known| known.standing == MemberState::Invited);
        let due = self.invitations.get_mut(&node).filter(|invitation| invitation.needs_revoking(now_ms));
        let Some(invitation) = due.filter(|_| is_invited) else { return NodeOutcome::Unchanged };
        invitation.is_revoked = true;
        self.changed.insert(node);
        NodeOutcome::Changed
    }

    fn set(&mut self, node: NodeId, invitation: Invitation) {
        self.invitations.insert(node, invitation);
        self.changed.insert(node);
    }
}

/// Leaves the join token out.
impl fmt::Debug for InvitationCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("InvitationCommand").field("change", &self.change).finish_non_exhaustive()
    }
}
