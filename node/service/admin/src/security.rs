//! Warns of conditions that leave the cluster's nodes unprotected, or are about to lock them out.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future;
use skein_node_auth::Authenticator;
use skein_node_config::{AuthConfig, ListenerProtocol, TlsMode};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_service_base::{
    Error, NodeHandles, Origin, RequestContext, health::SICK_ANSWER_WAIT, router::Router,
};
use skein_node_tls::{NodeTls, PortFiles};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    schema::node::{GetSecurityRequest, GetSecurityResponse, SecurityWarning},
};
use tokio::time;

/// How long to wait for another node's warnings. `skein cluster status` waits for them, also while a node freezes.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(500);

/// The call about the security of the nodes.
pub struct SecurityAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    authenticator: Authenticator,
    is_required_by_config: bool,
    /// The first of the node's listeners that is not on loopback.
    exposed_at: OnceLock<SocketAddr>,
    /// The certificates of the ports for clients, and the warnings about their settings.
    ports: OnceLock<(PortFiles, Vec<String>)>,
}

/// The inputs to a node's security warnings, apart from its certificates.
#[derive(Debug, Clone, Copy)]
struct SecurityStatus {
    exposed_at: Option<SocketAddr>,
    requires_authentication: bool,
    tls: Option<TlsMode>,
}

impl SecurityAdmin {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        auth: &AuthConfig,
        authenticator: &Authenticator,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            authenticator: authenticator.clone(),
            is_required_by_config: auth.required,
            exposed_at: OnceLock::new(),
            ports: OnceLock::new(),
        }
    }

    /// Records the files of the ports for clients, and the warnings about their settings. Called at startup.
    pub fn describe_ports(&self, files: PortFiles, warnings: Vec<String>) {
        self.ports.get_or_init(|| (files, warnings));
    }

    /// Records the node's listen addresses, and logs a warning for each missing protection. Called at startup.
    pub fn announce(&self, listeners: impl IntoIterator<Item = SocketAddr>) {
        if let Some(exposed) =
            listeners.into_iter().find(|address| !address.ip().to_canonical().is_loopback())
        {
            self.exposed_at.get_or_init(|| exposed);
        }
        // Expiry is logged where the files are watched.
        for warning in self.security_status().warnings() {
            tracing::warn!("{warning}");
        }
    }

    /// Returns this node's warnings and, unless another node asks, those of the nodes that it reaches.
    ///
    /// # Errors
    /// When the call's deadline passes.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetSecurityRequest,
    ) -> Result<GetSecurityResponse, Error> {
        let GetSecurityRequest {} = request;
        let (node, security_status) = (self.handles.node, self.security_status());
        let expiring = self.handles.connections.tls().map(NodeTls::expiry_warnings).unwrap_or_default();
        let own = security_status.warnings().into_iter().chain(expiring).chain(self.jwt_warnings());
        let own = own.chain(self.port_warnings()).chain(self.missing_listeners());
        let mut warnings: Vec<_> = own.map(|text| SecurityWarning { node_id: node.get(), text }).collect();
        if context.origin != Origin::Peer {
            let reachable = self.handles.sightings.current().reachable.clone();
            let asked =
                reachable.into_iter().filter(|other| *other != node).map(|other| self.ask(context, other));
            let answers = context.until_deadline(async { Ok(future::join_all(asked).await) }).await?;
            warnings.extend(answers.into_iter().flatten());
            warnings.sort_by_key(|warning| warning.node_id);
        }
        Ok(GetSecurityResponse { authentication_required: security_status.requires_authentication, warnings })
    }

    /// Returns nothing for a node that does not answer, or whose version does not know the call.
    async fn ask(&self, context: &RequestContext, node: NodeId) -> Vec<SecurityWarning> {
        let remote = self.router.remote(node, ShardId::CATALOG);
        let answer = time::timeout(ANSWER_WAIT_MAX, remote.call(context, GetSecurityRequest {}));
        let answer = self.router.health().unless_sick(node, SICK_ANSWER_WAIT, Box::pin(answer)).await;
        answer.and_then(|answer| answer.ok()?.ok()).map(|answer| answer.warnings).unwrap_or_default()
    }

    fn port_warnings(&self) -> Vec<String> {
        self.ports
            .get()
            .map(|(files, warnings)| [files.expiry_warnings(), warnings.clone()].concat())
            .unwrap_or_default()
    }

    /// Kafka clients must reach every leader, through the listener that they came by.
    fn missing_listeners(&self) -> Vec<String> {
        let listeners = self.handles.connections.listeners();
        let reachable = self.handles.sightings.current().reachable.clone();
        let mut missing: BTreeSet<_> = reachable.into_iter().flat_map(|node| listeners.ids(node)).collect();
        missing.retain(|id| {
            id.starts_with(ListenerProtocol::Kafka.name()) && listeners.get(self.handles.node, id).is_none()
        });
        let warning = |id| {
            format!(
                "the node lacks the listener {id}, which other nodes have: its clients cannot use the partitions and \
                 groups that this node leads; add it to [[listeners]]"
            )
        };
        missing.into_iter().map(warning).collect()
    }

    fn jwt_warnings(&self) -> Vec<String> {
        let exposed_count = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            // Below that level, nothing could be done about it.
            let matters = self.authenticator.uses_subjects_of_users()
                && catalog.feature_level() >= FeatureLevel::LOGIN_RECORDS;
            let access = catalog.access();
            access.users().filter(|user| matters && access.is_exposed_to_jwts(user)).count()
        });
        let exposed = (exposed_count > 0).then(|| {
            format!(
                "{exposed_count} of the users with a role seem meant for a password or API tokens, and also accept \
                 any JWT that has their name; for each, run `skein user jwt remove NAME NAME`, or `skein user jwt add \
                 NAME NAME` if that is meant"
            )
        });
        let access =
            self.handles.groups.catalog().replica().with_catalog(|catalog| Arc::clone(catalog.access()));
        let missing =
            self.authenticator.users_of_rules().into_iter().filter(|name| access.user(name).is_none());
        let missing = missing.map(|name| {
            format!(
                "a rule in [auth] names the user {name:?}, who does not exist; create it, or remove the rule"
            )
        });
        self.authenticator.key_set_warning().into_iter().chain(exposed).chain(missing).collect()
    }

    fn security_status(&self) -> SecurityStatus {
        let catalog = self.handles.groups.catalog().replica();
        SecurityStatus {
            exposed_at: self.exposed_at.get().copied(),
            requires_authentication: self.is_required_by_config
                || catalog.with_catalog(|catalog| catalog.access().is_authentication_required()),
            tls: self.handles.connections.tls().map(|tls| tls.config().mode),
        }
    }
}

impl SecurityStatus {
    fn warnings(self) -> Vec<String> {
        let open = self.exposed_at.filter(|_| !self.requires_authentication).map(|address| {
            format!(
                "the node listens on {address} and requires no authentication: whoever reaches it can read and delete \
                 everything; create users, and run `skein cluster require-auth`"
            )
        });
        let plain = |mode: &str, next: &str| {
            format!(
                "tls.mode is \"{mode}\": the node accepts plain text, in which anybody can pose as a peer; write \
                 \"{next}\" once all nodes have \"{mode}\""
            )
        };
        let transport = match (self.tls, self.exposed_at) {
            (None, _) if self.requires_authentication => Some(
                "the node requires authentication and has no TLS: passwords and tokens travel in plain text, and \
                 anybody can pose as a peer; add [tls]"
                    .to_owned(),
            ),
            (None, Some(address)) => Some(format!(
                "the node listens on {address} without TLS: messages travel in plain text, and anybody can pose as a \
                 peer; add [tls]"
            )),
            (Some(_), None) if !self.requires_authentication => None,
            (Some(TlsMode::Allow), _) => Some(plain("allow", "prefer")),
            (Some(TlsMode::Prefer), _) => Some(plain("prefer", "require")),
            (Some(TlsMode::Require), _) | (None, None) => None,
        };
        open.into_iter().chain(transport).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_warns_of_insecure_settings() {
        let (open, plain, clear) =
            ("requires no authentication", "0.0.0.0:7101 without TLS", "and has no TLS");
        let cases: [(bool, bool, Option<TlsMode>, &[&str]); 9] = [
            (false, false, None, &[]),
            (false, false, Some(TlsMode::Allow), &[]),
            (false, true, None, &[clear]),
            (false, true, Some(TlsMode::Prefer), &["write \"require\""]),
            (true, false, None, &[open, plain]),
            (true, false, Some(TlsMode::Allow), &[open, "write \"prefer\""]),
            (true, false, Some(TlsMode::Require), &[open]),
            (true, true, None, &[clear]),
            (true, true, Some(TlsMode::Require), &[]),
        ];
        for (is_exposed, requires_authentication, tls, expected) in cases {
            let exposed_at = is_exposed.then(|| ([0, 0, 0, 0], 7101).into());
            let security_status = SecurityStatus { exposed_at, requires_authentication, tls };
            let warnings = security_status.warnings();
            let are_alike = warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part));
            assert!(warnings.len() == expected.len() && are_alike, "{security_status:?}: {warnings:?}");
        }
    }
}
