//! Gives invited nodes their certificates, and makes the tokens with which they find and trust the cluster.

use std::{collections::BTreeSet, net::IpAddr, path::Path, sync::Arc};

use skein_proto::{
    ids::NodeId,
    node::{EnrollNodeRequest, EnrollNodeResponse, EnrolledMember, Reason},
};
use subtle::ConstantTimeEq as _;

use super::nodes::refused;
use crate::{
    broker::{ClusterNode, MemberState, NodeAddresses, NodeOutcome},
    config::{AuthConfig, TlsConfig, TlsMode},
    env::Env,
    peer::Members,
    pki::{self, Authority, Certificate, Host, JoinToken, NodeName, PkiError, PublicKey},
    service::{Error, ErrorKind, NodeHandles, RequestContext, errors, resolver::Resolver},
};

/// The most hosts that a node may ask for: it has three addresses.
const HOSTS_MAX: usize = 3;

/// The largest signing request: one for an RSA key of 4096 bits has some 1,200 bytes.
const SIGNING_REQUEST_BYTES_MAX: usize = 4_096;

/// The longest DNS name.
const HOST_BYTES_MAX: usize = 253;

/// The call by which a node gets its certificate.
pub(in crate::service) struct EnrollmentAdmin {
    handles: Arc<NodeHandles>,
    is_auth_required: bool,
}

impl EnrollmentAdmin {
    pub(in crate::service) fn new(handles: &Arc<NodeHandles>, auth: &AuthConfig) -> Self {
        Self { handles: Arc::clone(handles), is_auth_required: auth.required }
    }

    /// Shows the CAs to anybody, and gives a node that is invited and has not joined all that it needs to join.
    pub(in crate::service) async fn enroll(
        &self,
        context: &RequestContext,
        request: EnrollNodeRequest,
    ) -> Result<EnrollNodeResponse, Error> {
        let (env, connections) = (self.handles.connections.env(), &self.handles.connections);
        let tls = connections.tls().ok_or_else(|| cannot_sign("this member has no [tls]"))?;
        let ca = public_pem(env, "tls.ca", &tls.config().ca)?;
        let mut answer = EnrollNodeResponse { ca, ..EnrollNodeResponse::default() };
        if request.join_token.is_empty() {
            return Ok(answer);
        }
        let (node, invited) = find_invitation(&self.handles, &secret_of(&request.join_token)?).await?;
        if invited.standing != MemberState::Invited {
            return Err(refused(NodeOutcome::TokenUsed { by: node }, 0));
        }
        let members = connections.members().borrow().clone();
        let mut hosts = Vec::new();
        if !request.signing_request.is_empty() {
            let name = NodeName { cluster: tls.name().cluster.clone(), node };
            let authority = authority(env, tls.config(), &name)?;
            // A node takes over the addresses of those that had its seat.
            let mut others = members.clone();
            let has_seat = |(_, other): &(NodeId, &ClusterNode)| other.seat == invited.seat;
            self.handles.groups.catalog().replica().with_catalog(|catalog| {
                others.retain(|id, _| !catalog.nodes().filter(has_seat).any(|(seated, _)| seated == *id));
            });
            hosts = check_hosts(&request.hosts, &others, context.remote_addr.map(|address| address.ip()))?;
            let issued = authority.issue_node(env, &name, &hosts, &public_key(&request)?, pki::NODE_DAYS);
            answer.certificate = issued.map_err(|error| cannot_sign(&format!("tls.ca_key: {error}")))?;
            authority.key().pem().clone_into(&mut answer.ca_key);
            if let Some(client_ca) = &tls.config().client_ca {
                answer.client_ca = public_pem(env, "tls.client_ca", client_ca)?;
            }
        }
        let remote = context.remote_addr.map(tracing::field::display);
        let hosts: Vec<_> = hosts.iter().map(Host::to_string).collect();
        tracing::info!(target: "audit", event = "node_enrolled", %node, ?hosts, remote);
        answer.auth_required = self.is_auth_required;
        answer.members = members.into_iter().map(describe).collect();
        Ok(answer)
    }
}

/// Returns the token for a node that is yet to be invited with `secret`, or `None` if peers may be called in plain
/// text. The caller fills in the node's id.
pub(super) fn draft_token(
    handles: &NodeHandles,
    secret: &str,
    replaces: Option<NodeId>,
) -> Result<Option<JoinToken>, Error> {
    let (env, connections) = (handles.connections.env(), &handles.connections);
    let Some(tls) = connections.tls().filter(|tls| tls.config().mode != TlsMode::Allow) else {
        return Ok(None);
    };
    let chain = certificates(env, "tls.cert", &tls.config().cert)?;
    let signs = |ca: &Certificate| chain.iter().any(|own| own.is_signed_by(ca));
    let ca = certificates(env, "tls.ca", &tls.config().ca)?.into_iter().find(signs);
    let ca = ca.ok_or_else(|| unreadable("tls.ca", &"none of its CAs has signed tls.cert"))?.fingerprint();
    // The node that is replaced may be gone, and the new one would wait for it.
    let members = connections.members().borrow().clone();
    let stays = |id: &NodeId| Some(*id) != replaces || *id == handles.node;
    let members = members.into_iter().filter(|(id, _)| stays(id)).map(|(_, member)| member.grpc).collect();
    Ok(Some(JoinToken { secret: secret.to_owned(), ca, name: tls.name().clone(), members }))
}

/// Returns what the catalog knows a token by.
pub(super) fn secret_of(token: &str) -> Result<String, Error> {
    let damaged =
        |error: PkiError| Error::new(ErrorKind::PermissionDenied, Reason::TokenInvalid, error.to_string());
    Ok(JoinToken::secret_of(token).map_err(damaged)?.into_owned())
}

/// Returns the node that was invited with this secret, by a catalog that is up to date.
pub(super) async fn find_invitation(
    handles: &NodeHandles,
    secret: &str,
) -> Result<(NodeId, ClusterNode), Error> {
    if !Resolver::new(handles).catch_up_catalog().await {
        let message =
            format!("node {} cannot tell who is invited: its catalog is behind; try again", handles.node);
        return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
    }
    // Founders have an empty token.
    let has_secret = |token: &str| !token.is_empty() && bool::from(token.as_bytes().ct_eq(secret.as_bytes()));
    let found = handles.groups.catalog().replica().with_catalog(|catalog| {
        catalog.nodes().find(|(_, node)| has_secret(&node.token)).map(|(id, node)| (id, node.clone()))
    });
    found.ok_or_else(|| refused(NodeOutcome::TokenUnknown, 0))
}

/// Refuses a host by which clients recognise one other member, unless the caller is on that machine.
fn check_hosts(asked: &[String], others: &Members, caller: Option<IpAddr>) -> Result<Vec<Host>, Error> {
    if asked.len() > HOSTS_MAX || asked.iter().any(|host| host.len() > HOST_BYTES_MAX) {
        let message = format!("a node has at most {HOSTS_MAX} hosts, of at most {HOST_BYTES_MAX} bytes");
        return Err(errors::invalid_setting(message));
    }
    let check = |text: &String| {
        let host = text.parse::<Host>().map_err(|error| errors::invalid_setting(error.to_string()))?;
        if host.is_wildcard() {
            return Err(errors::invalid_setting(format!("{host} is not the host of one node")));
        }
        let is_callers = host.is_loopback() || caller.is_some_and(|ip| host == Host::Ip(ip.to_canonical()));
        let users: Vec<_> = others.iter().filter(|(_, member)| hosts_of(member).contains(&host)).collect();
        match users[..] {
            [(owner, _)] if !is_callers => {
                let message = format!(
                    "{host} is the host of node {owner}; advertise another one, replace that node (skein cluster \
                     replace {owner}), or bring a certificate from skein-node certificate"
                );
                Err(Error::new(ErrorKind::AlreadyExists, Reason::NodeConflict, message))
            }
            _ => Ok(host),
        }
    };
    asked.iter().map(check).collect()
}

fn hosts_of(member: &NodeAddresses) -> BTreeSet<Host> {
    let addresses = [&member.grpc, &member.http, &member.clients];
    addresses.into_iter().filter_map(|address| Host::of_address(address).ok()).collect()
}

fn public_key(request: &EnrollNodeRequest) -> Result<PublicKey, Error> {
    let der = Some(&request.signing_request).filter(|der| der.len() <= SIGNING_REQUEST_BYTES_MAX);
    let key = der.ok_or(PkiError::Request).and_then(|der| PublicKey::from_signing_request(der));
    key.map_err(|error| errors::invalid_setting(error.to_string()))
}

fn authority(env: &Env, tls: &TlsConfig, name: &NodeName) -> Result<Authority, Error> {
    let Some(key) = &tls.ca_key else {
        return Err(cannot_sign(&format!(
            "no tls.ca_key to sign a certificate with; set it on one member, or give the new node a [tls] of its own, \
             with a certificate for {}",
            name.uri()
        )));
    };
    let ca = pki::files::read(env, &tls.ca).map_err(|error| unreadable("tls.ca", &error))?;
    let key = pki::files::read(env, key).map_err(|error| cannot_sign(&format!("tls.ca_key: {error}")))?;
    Authority::load(&ca, &key).map_err(|error| cannot_sign(&format!("tls.ca_key: {error}")))
}

/// Returns only the certificates of a file, which may hold a key as well.
fn public_pem(env: &Env, setting: &str, path: &Path) -> Result<String, Error> {
    Ok(certificates(env, setting, path)?.iter().map(Certificate::pem).collect())
}

fn certificates(env: &Env, setting: &str, path: &Path) -> Result<Vec<Certificate>, Error> {
    let pem = pki::files::read(env, path).map_err(|error| unreadable(setting, &error))?;
    Certificate::all_from_pem(&pem).map_err(|error| unreadable(setting, &error))
}

fn describe((id, NodeAddresses { grpc, http, clients }): (NodeId, NodeAddresses)) -> EnrolledMember {
    EnrolledMember { node_id: id.get(), grpc_address: grpc, http_address: http, client_address: clients }
}

/// The file may be in the middle of being replaced.
fn unreadable(setting: &str, cause: &dyn std::fmt::Display) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::Busy,
        format!("{setting} of the member cannot be used: {cause}"),
    )
}

fn cannot_sign(message: &str) -> Error {
    Error::without_reason(ErrorKind::FailedPrecondition, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_no_host_by_which_another_member_is_known() {
        let member = |id: u64, host: &str| {
            let (grpc, http, clients) = (format!("{host}:1"), format!("{host}:2"), format!("balancer:{id}"));
            (NodeId::new(id), NodeAddresses { grpc, http, clients })
        };
        let others = Members::from([member(1, "one"), member(2, "10.0.0.2"), member(3, "127.0.0.1")]);
        let check = |hosts: &[&str], caller: &str| {
            let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
            check_hosts(&hosts, &others, caller.parse().ok()).map_err(|error| error.message().to_owned())
        };
        assert_eq!(check(&["four", "balancer", "127.0.0.1"], "10.0.0.4").unwrap().len(), 3);
        check(&["10.0.0.2"], "::ffff:10.0.0.2").expect("a second node on that machine");
        let refusals: [(&[&str], &str); 7] = [
            (&["four", "ONE."], "one is the host of node 1"),
            (&["10.0.0.2"], "the host of node 2"),
            (&["::ffff:10.0.0.2"], "the host of node 2"),
            (&["*.example.org"], "not the host of one node"),
            (&["0.0.0.0"], "not the host of one node"),
            (&["a\nb"], "\"a\\nb\" is neither"),
            (&["a", "b", "c", "d"], "at most 3 hosts"),
        ];
        for (hosts, expected) in refusals {
            let refused = check(hosts, "10.0.0.4").unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
    }
}
