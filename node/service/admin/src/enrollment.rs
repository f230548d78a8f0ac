//! Gives an invited node its certificate.
//!
//! The certificate is signed first, and sent only once the catalog has bound the token to its key. So a request that is
//! refused does not use up the token, and of two requests that race only one is answered.

use std::sync::Arc;

use skein_node_config::AuthConfig;
use skein_node_core::broker::{InvitationOutcome, MemberState, NodeAddresses, NodeOutcome};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::forward::{CheckCaKeyRequest, CheckCaKeyResponse, RecordEnrollmentRequest};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, Origin, RequestContext, errors, router::Router,
};
use skein_node_tls::pki::{self, Authority, Host, NodeName, PkiError, SigningRequest};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits::NODE_TEXT_BYTES_MAX,
    schema::node::{EnrollNodeRequest, EnrollNodeResponse, EnrolledMember, Reason},
};

use super::{
    invitations::{self, InvitationAdmin},
    member_hosts::MemberHosts,
    tls_files::{self, KeyHolders},
};
use crate::node_refusals;

/// The largest signing request: one for an RSA key of 4096 bits has some 1,200 bytes.
const SIGNING_REQUEST_BYTES_MAX: usize = 4_096;

/// The call by which a node gets its certificate.
pub struct EnrollmentAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    invitations: InvitationAdmin,
    is_auth_required: bool,
}

impl EnrollmentAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, auth: &AuthConfig) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            invitations: InvitationAdmin::new(handles, router),
            is_auth_required: auth.required,
        }
    }

    /// Returns the CAs to any caller. An invited node that has not joined also gets everything it needs to join.
    #[boxed]
    pub async fn enroll(
        &self,
        context: &RequestContext,
        request: EnrollNodeRequest,
    ) -> Result<EnrollNodeResponse, Error> {
        let (env, connections) = (self.handles.connections.env(), &self.handles.connections);
        let tls = connections.tls().ok_or_else(|| cannot_sign("this member has no [tls]"))?;
        let ca = tls_files::public_pem(env, "tls.ca", &tls.config().ca)?;
        let mut answer = EnrollNodeResponse { ca, ..EnrollNodeResponse::default() };
        if request.join_token.is_empty() {
            return Ok(answer);
        }
        let secret = invitations::secret_of(&request.join_token)?;
        let (node, invited, invitation) = invitations::find(&self.handles, &secret).await?;
        if invited.standing != MemberState::Invited {
            return Err(node_refusals::refused(NodeOutcome::TokenUsed { by: node }, 0));
        }
        let signing = signing_request(&request.signing_request)?;
        let record = record_of(context, secret, signing.as_ref());
        if invitation.as_ref().is_some_and(|invitation| invitation.is_used_by_other(&record.key_digest)) {
            return Err(invitations::refused(InvitationOutcome::UsedByOther(node), 0));
        }
        let (mut hosts, mut signer) = (Vec::new(), None);
        if let Some(signing) = &signing {
            let name = NodeName { cluster: tls.name().cluster.clone(), node };
            let authority = match tls_files::authority(&self.handles) {
                Ok(authority) => authority,
                Err(why) => return Box::pin(self.forward(context, request, &name, invited.seat, &why)).await,
            };
            hosts = Box::pin(self.hosts(context, &request.hosts, invited.seat, &authority)).await?;
            let issued = authority.issue_node(env, &name, &hosts, &signing.key, pki::NODE_DAYS);
            answer.certificate = issued.map_err(|error| cannot_sign(&format!("tls.ca_key: {error}")))?;
            if let Some(client_ca) = &tls.config().client_ca {
                answer.client_ca = tls_files::public_pem(env, "tls.client_ca", client_ca)?;
            }
            signer = Some(authority);
        }
        // Below feature level 7 nothing can be recorded, and no token grants the key.
        if invitation.is_some() {
            // The leader refuses calls forwarded for an anonymous client.
            let mut own = context.delegated();
            own.remote_addr = None;
            let with_ca_key = self.invitations.record(&own, record).await?.with_ca_key;
            if let Some(authority) = signer.filter(|_| with_ca_key) {
                authority.key().pem().clone_into(&mut answer.ca_key);
            }
        }
        let (remote, ca_key_sent) =
            (context.remote_addr.map(tracing::field::display), !answer.ca_key.is_empty());
        let hosts: Vec<_> = hosts.iter().map(Host::to_string).collect();
        tracing::info!(target: "audit", event = "node_enrolled", %node, ?hosts, ca_key_sent, remote);
        answer.auth_required = self.is_auth_required;
        answer.members = connections.members().current().clone().into_iter().map(describe).collect();
        Ok(answer)
    }

    /// Tells another node whether this one can sign.
    pub async fn check_ca_key(
        &self,
        CheckCaKeyRequest {}: CheckCaKeyRequest,
    ) -> Result<CheckCaKeyResponse, Error> {
        Ok(CheckCaKeyResponse { has_ca_key: tls_files::authority(&self.handles).is_ok() })
    }

    /// Returns the hosts for the certificate of the node that will have this seat.
    async fn hosts(
        &self,
        context: &RequestContext,
        asked: &[String],
        seat: NodeId,
        authority: &Authority,
    ) -> Result<Vec<Host>, Error> {
        let members = MemberHosts::gather(&self.handles).await?;
        let caller = context.remote_addr.map(|address| address.ip());
        members.for_new_node(seat, asked, caller, authority.certificate().common_hosts())
    }

    /// Lets a node that has the CA's key answer. `why` says why this one cannot.
    async fn forward(
        &self,
        context: &RequestContext,
        request: EnrollNodeRequest,
        name: &NodeName,
        seat: NodeId,
        why: &str,
    ) -> Result<EnrollNodeResponse, Error> {
        if context.origin == Origin::Peer {
            return Err(cannot_sign(why));
        }
        let KeyHolders { holders, mut unknown } =
            tls_files::ca_key_holders(&self.handles, &self.router).await.unwrap_or_default();
        if let Some(holder) = holders.into_iter().find(|holder| *holder != self.handles.node) {
            let holder = self.router.remote(holder, ShardId::CATALOG);
            return context.until_deadline(holder.call(context, request)).await;
        }
        // The node that is replaced is not expected back.
        self.handles.groups.catalog().replica().with_catalog(|catalog| {
            unknown.retain(|id| !catalog.nodes().any(|(other, node)| other == *id && node.seat == seat));
        });
        let advice = format!(
            "copy the CA's key to tls.ca_key of one member, or give the new node a [tls] of its own, with a \
             certificate for {}",
            name.uri()
        );
        Err(match unknown.first() {
            None => cannot_sign(&format!("no member can sign a certificate ({why}); {advice}")),
            Some(node) => {
                let message = format!(
                    "this member cannot sign a certificate ({why}), and node {node}, which may have the CA's key, is \
                     down or older; start it, {advice}"
                );
                Error::new(ErrorKind::Unavailable, Reason::Busy, message)
            }
        })
    }
}

/// Returns `None` for a node that brings its own certificate.
fn signing_request(der: &[u8]) -> Result<Option<SigningRequest>, Error> {
    if der.is_empty() {
        return Ok(None);
    }
    let request = Some(der).filter(|der| der.len() <= SIGNING_REQUEST_BYTES_MAX);
    let request = request.and_then(|der| SigningRequest::from_der(der).ok());
    let fits = |request: &SigningRequest| {
        request.directory.as_ref().is_none_or(|name| name.len() <= NODE_TEXT_BYTES_MAX)
    };
    request.filter(fits).map(Some).ok_or_else(|| errors::invalid_setting(PkiError::Request.to_string()))
}

fn record_of(
    context: &RequestContext,
    token: String,
    signing: Option<&SigningRequest>,
) -> RecordEnrollmentRequest {
    RecordEnrollmentRequest {
        token,
        key_digest: signing.map(|signing| signing.key.digest()).unwrap_or_default().into(),
        directory: signing.and_then(|signing| signing.directory.clone()).unwrap_or_default(),
        address: context.remote_addr.map(|address| address.to_string()).unwrap_or_default(),
    }
}

fn describe((id, NodeAddresses { grpc, http, clients }): (NodeId, NodeAddresses)) -> EnrolledMember {
    EnrolledMember { node_id: id.get(), grpc_address: grpc, http_address: http, client_address: clients }
}

/// The node that joins asks the next member.
fn cannot_sign(message: &str) -> Error {
    Error::without_reason(ErrorKind::FailedPrecondition, message)
}
