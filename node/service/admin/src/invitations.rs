//! Makes, renews and lists join tokens, and records their use in the catalog.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_config::TlsMode;
use skein_node_core::broker::{
    Catalog, CatalogCommand, CatalogOutcome, ClusterNode, Enrollment, Invitation, InvitationChange,
    InvitationCommand, InvitationOutcome, MemberState, NodeCommand, NodeOutcome,
};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::forward::{RecordEnrollmentRequest, RecordEnrollmentResponse};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors, resolver::Resolver, router::Router,
};
use skein_node_tls::pki::{Certificate, JoinToken, PkiError};
use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    limits::CLUSTER_NODES_MAX,
    schema::node::{
        self, AddNodeRequest, AddNodeResponse, CaKeyHolders, InvitationState, InviteNodeRequest,
        ListInvitationsRequest, ListInvitationsResponse, Reason, RenewInvitationRequest,
    },
};
use subtle::ConstantTimeEq as _;
use tokio::time;

use super::{catalog_writer::CatalogWriter, node_refusals, tls_files};

/// How long a list waits for the catalog to catch up. `skein cluster status` waits for it, also without a quorum.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_millis(500);

/// The calls about join tokens.
pub struct InvitationAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    catalog: CatalogWriter,
}

impl InvitationAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), catalog: CatalogWriter::new(handles) }
    }

    /// Invites a node, which does not get the CA's key.
    #[boxed]
    pub async fn add(
        &self,
        context: &RequestContext,
        request: AddNodeRequest,
    ) -> Result<AddNodeResponse, Error> {
        let invite = |request: AddNodeRequest| self.invite_node(request.replaces_node_id, false);
        self.router.on_catalog(context, request, invite).await
    }

    /// Invites a node.
    #[boxed]
    pub async fn invite(
        &self,
        context: &RequestContext,
        request: InviteNodeRequest,
    ) -> Result<AddNodeResponse, Error> {
        if !request.with_ca_key {
            // A leader of any version knows that call.
            return self.add(context, AddNodeRequest { replaces_node_id: request.replaces_node_id }).await;
        }
        let invite = |request: InviteNodeRequest| self.invite_node(request.replaces_node_id, true);
        self.router.on_catalog(context, request, invite).await
    }

    /// Replaces the token of an invited node.
    #[boxed]
    pub async fn renew(
        &self,
        context: &RequestContext,
        request: RenewInvitationRequest,
    ) -> Result<AddNodeResponse, Error> {
        self.router.on_catalog(context, request, |request| self.renew_invitation(request)).await
    }

    /// Binds a token to the node that enrolls with it.
    #[boxed]
    pub async fn record(
        &self,
        context: &RequestContext,
        request: RecordEnrollmentRequest,
    ) -> Result<RecordEnrollmentResponse, Error> {
        self.router.on_catalog(context, request, |request| self.record_enrollment(request)).await
    }

    /// Lists the invitations, and the nodes that have the CA's key.
    pub async fn list(
        &self,
        context: &RequestContext,
        ListInvitationsRequest {}: ListInvitationsRequest,
    ) -> Result<ListInvitationsResponse, Error> {
        let (handles, resolver) = (&*self.handles, Resolver::new(&self.handles));
        let catch_up = time::timeout(CATCH_UP_WAIT_MAX, resolver.catch_up_catalog());
        let holders = tls_files::ca_key_holders(handles, &self.router);
        let (holders, _) = context.until_deadline(async { Ok(tokio::join!(holders, catch_up)) }).await?;
        let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(NodeId::get).collect();
        let ca_key = holders
            .map(|found| CaKeyHolders { node_ids: ids(found.holders), unknown_node_ids: ids(found.unknown) });
        let now_ms = handles.clock.wall_ms();
        let invitations =
            handles.groups.catalog().replica().with_catalog(|catalog| describe_all(catalog, now_ms));
        Ok(ListInvitationsResponse { invitations, ca_key })
    }

    /// This node leads the catalog, as for all calls below.
    async fn invite_node(&self, replaces_node_id: u64, with_ca_key: bool) -> Result<AddNodeResponse, Error> {
        let replaces = (replaces_node_id != 0).then(|| NodeId::new(replaces_node_id));
        if with_ca_key {
            self.require_level("sending the CA's key", "copy the key to the node by hand")?;
        }
        let command = |token: String| match with_ca_key {
            true => invitation_command(token, InvitationChange::InviteWithCaKey { replaces }),
            false => CatalogCommand::Node(NodeCommand::Invite { token, replaces }),
        };
        self.issue_token(replaces, with_ca_key, replaces_node_id, command).await
    }

    async fn renew_invitation(&self, request: RenewInvitationRequest) -> Result<AddNodeResponse, Error> {
        let RenewInvitationRequest { node_id, with_ca_key } = request;
        let instead =
            format!("withdraw the invitation (skein cluster remove {node_id}) and make another one");
        self.require_level("renewing a join token", &instead)?;
        let node = NodeId::new(node_id);
        let replaces = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            catalog.nodes().find(|(id, _)| *id == node).and_then(|(_, invited)| invited.replaces)
        });
        let command =
            |token: String| invitation_command(token, InvitationChange::Renew { node, with_ca_key });
        self.issue_token(replaces, with_ca_key, node_id, command).await
    }

    async fn record_enrollment(
        &self,
        RecordEnrollmentRequest { token, key_digest, directory, address }: RecordEnrollmentRequest,
    ) -> Result<RecordEnrollmentResponse, Error> {
        let enrollment = Enrollment { key_digest: key_digest.into(), directory, address };
        match self.propose(&invitation_command(token, InvitationChange::Enroll(enrollment))).await? {
            InvitationOutcome::Enrolled { with_ca_key } => Ok(RecordEnrollmentResponse { with_ca_key }),
            outcome => Err(refused(outcome, 0)),
        }
    }

    /// Proposes a command with a new secret, and returns the token. `named_node_id` is the node in the request.
    async fn issue_token(
        &self,
        replaces: Option<NodeId>,
        with_ca_key: bool,
        named_node_id: u64,
        command: impl FnOnce(String) -> CatalogCommand,
    ) -> Result<AddNodeResponse, Error> {
        let secret = self.handles.connections.env().random().name();
        // Made first, so that a failure leaves no invitation behind.
        let draft = draft_token(&self.handles, &secret, replaces)?;
        if with_ca_key && draft.is_none() {
            return Err(errors::invalid_setting(
                "the nodes call each other without TLS, so no CA's key is sent",
            ));
        }
        match self.propose(&command(secret.clone())).await? {
            InvitationOutcome::Node(NodeOutcome::Invited(node)) => {
                let join_token = draft.map_or(secret, |mut token| {
                    token.name.node = node;
                    token.encode()
                });
                Ok(AddNodeResponse { node_id: node.get(), join_token })
            }
            outcome => Err(refused(outcome, named_node_id)),
        }
    }

    async fn propose(&self, command: &CatalogCommand) -> Result<InvitationOutcome, Error> {
        match self.catalog.propose(command).await? {
            CatalogOutcome::Invitation(outcome) => Ok(outcome),
            CatalogOutcome::Node(outcome) => Ok(InvitationOutcome::Node(outcome)),
            outcome => unreachable!("a change of an invitation came out as {outcome:?}"),
        }
    }

    fn require_level(&self, what: &str, instead: &str) -> Result<(), Error> {
        let (needed, level) = (FeatureLevel::INVITATIONS, self.handles.groups.catalog().feature_level());
        if level >= needed {
            return Ok(());
        }
        let message = format!(
            "{what} needs feature level {needed}, and the cluster has level {level}; finish the upgrade, or {instead}"
        );
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::FeatureLevelTooLow, message))
    }
}

/// Returns the secret by which the catalog identifies a token.
pub(crate) fn secret_of(token: &str) -> Result<String, Error> {
    let damaged = |error: PkiError| token_invalid(error.to_string());
    Ok(JoinToken::secret_of(token).map_err(damaged)?.into_owned())
}

/// Returns the node that was invited with this secret and the terms of its token, by a catalog that is up to date.
pub(crate) async fn find(
    handles: &NodeHandles,
    secret: &str,
) -> Result<(NodeId, ClusterNode, Option<Invitation>), Error> {
    if !Resolver::new(handles).catch_up_catalog().await {
        let message =
            format!("node {} cannot tell who is invited: its catalog is behind; try again", handles.node);
        return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
    }
    // Founders have an empty token.
    let has_secret = |token: &str| !token.is_empty() && bool::from(token.as_bytes().ct_eq(secret.as_bytes()));
    let found = handles.groups.catalog().replica().with_catalog(|catalog| {
        let (id, node) = catalog.nodes().find(|(_, node)| has_secret(&node.token))?;
        Some((id, node.clone(), catalog.invitation(id).cloned()))
    });
    found.ok_or_else(|| node_refusals::refused(NodeOutcome::TokenUnknown, 0))
}

/// Translates a refusal. `node_id` is the node that the request named.
pub(crate) fn refused(outcome: InvitationOutcome, node_id: u64) -> Error {
    match outcome {
        InvitationOutcome::Expired(node) => token_invalid(format!(
            "the join token of node {node} has expired; get a new one with skein cluster reinvite {node}"
        )),
        InvitationOutcome::UsedByOther(node) => token_invalid(format!(
            "the join token of node {node} has been used by another node or data directory; skein cluster status \
             shows when and from where. Void it and get a new one with skein cluster reinvite {node}"
        )),
        InvitationOutcome::AlreadyJoined(node) => {
            let message = format!(
                "node {node} has joined, and needs no token; if it has lost its data, replace it (skein cluster \
                 replace {node})"
            );
            Error::new(ErrorKind::FailedPrecondition, Reason::NodeConflict, message)
        }
        InvitationOutcome::Node(outcome) => node_refusals::refused(outcome, node_id),
        InvitationOutcome::Enrolled { .. } => unreachable!("{outcome:?} is no refusal"),
    }
}

fn token_invalid(message: String) -> Error {
    Error::new(ErrorKind::PermissionDenied, Reason::TokenInvalid, message)
}

fn invitation_command(token: String, change: InvitationChange) -> CatalogCommand {
    CatalogCommand::Invitation(InvitationCommand { token, change })
}

/// Returns the token for a node that is yet to be invited with `secret`, or `None` if peers may be called in plain
/// text. The caller fills in the node's id.
fn draft_token(
    handles: &NodeHandles,
    secret: &str,
    replaces: Option<NodeId>,
) -> Result<Option<JoinToken>, Error> {
    let (env, connections) = (handles.connections.env(), &handles.connections);
    let Some(tls) = connections.tls().filter(|tls| tls.config().mode != TlsMode::Allow) else {
        return Ok(None);
    };
    let chain = tls_files::certificates(env, "tls.cert", &tls.config().cert)?;
    let signs = |ca: &Certificate| chain.iter().any(|own| own.is_signed_by(ca));
    let ca = tls_files::certificates(env, "tls.ca", &tls.config().ca)?.into_iter().find(signs);
    let ca = ca.ok_or_else(|| tls_files::unreadable("tls.ca", &"none of its CAs has signed tls.cert"))?;
    // The node that is replaced may be gone, and the new one would wait for it.
    let mut members: Vec<_> = connections.members().current().clone().into_iter().collect();
    members.retain(|(id, _)| Some(*id) != replaces || *id == handles.node);
    // The new node asks in this order, and older versions send it the CA's key unasked.
    let versions = handles.sightings.current().versions.clone();
    members.sort_by_key(|(id, _)| {
        versions.get(id).is_none_or(|report| report.supports < FeatureLevel::INVITATIONS)
    });
    // A token is pasted by hand, so it names only a few. Unreachable nodes have no version, and come last.
    let members = members.into_iter().take(CLUSTER_NODES_MAX).map(|(_, member)| member.grpc).collect();
    Ok(Some(JoinToken { secret: secret.to_owned(), ca: ca.fingerprint(), name: tls.name().clone(), members }))
}

fn describe_all(catalog: &Catalog, now_ms: u64) -> Vec<node::Invitation> {
    let member_states: BTreeMap<_, _> = catalog.nodes().map(|(id, node)| (id, node.standing)).collect();
    if catalog.feature_level() < FeatureLevel::INVITATIONS {
        let invited =
            member_states.into_iter().filter(|(_, member_state)| *member_state == MemberState::Invited);
        let open = node::Invitation { state: InvitationState::Open.into(), ..node::Invitation::default() };
        return invited.map(|(id, _)| node::Invitation { node_id: id.get(), ..open.clone() }).collect();
    }
    let all = catalog.invitations();
    all.map(|(id, invitation)| describe(id, member_states.get(&id).copied(), invitation, now_ms)).collect()
}

fn describe(
    id: NodeId,
    member_state: Option<MemberState>,
    invitation: &Invitation,
    now_ms: u64,
) -> node::Invitation {
    let state = match member_state {
        None => InvitationState::Removed,
        Some(MemberState::Member | MemberState::Leaving) => InvitationState::Joined,
        Some(MemberState::Invited) if invitation.has_expired(now_ms) => InvitationState::Expired,
        Some(MemberState::Invited) if invitation.enrolled.is_some() => InvitationState::Used,
        Some(MemberState::Invited) => InvitationState::Open,
    };
    let (enrollment, used_at_ms) = invitation.enrolled.clone().unwrap_or_default();
    node::Invitation {
        node_id: id.get(),
        state: state.into(),
        expires_at_ms: invitation.expires_at_ms,
        with_ca_key: invitation.with_ca_key,
        used_at_ms,
        used_from: enrollment.address,
        ca_key_sent: invitation.has_sent_ca_key(),
    }
}
