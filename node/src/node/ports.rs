//! The TLS, the proxies and the logins of each port, from the configuration and the node's own certificate.

use std::{net::SocketAddr, sync::Arc};

use skein_node_config::{
    CertificateRule, ClientTls, ListenerPolicy, ListenerProtocol, LoginMethod, NodeConfig, PortConfig,
    Proxies, TlsMode,
};
use skein_node_env::Env;
use skein_node_tls::{Fallback, NodeTls, PortFiles, PortTls, TlsError};
use skein_proto::ids::NodeId;

/// The settings of one port, with its files loaded. The default takes plain text, and restricts nothing.
#[derive(Clone, Default)]
pub(super) struct Port {
    /// `None`: it speaks only plain text.
    pub(super) tls: Option<PortTls>,
    /// Whether clients are refused in plain text.
    pub(super) requires_tls: bool,
    pub(super) proxies: Proxies,
    pub(super) policy: Arc<ListenerPolicy>,
    pub(super) certificate_rules: Vec<CertificateRule>,
}

/// All ports of a node.
pub(crate) struct Ports {
    pub(super) grpc: Port,
    pub(super) peer: Port,
    pub(super) http: Port,
    /// Those of `listen.amqp` and `listen.kafka`.
    pub(super) streams: Port,
    /// In the order of `[[listeners]]`.
    pub(super) named: Vec<Port>,
    /// Whether other nodes are refused in plain text.
    pub(super) peers_need_tls: bool,
    pub(crate) files: PortFiles,
}

impl Port {
    pub(super) fn admits_anonymous(&self) -> bool {
        self.policy.logins.allows(LoginMethod::Anonymous)
    }

    /// Whether a certificate of the port's own `client_ca` may log in. Rules confine that CA, which could otherwise
    /// name any user.
    pub(super) fn admits_subject(&self, subject: &str) -> bool {
        self.certificate_rules.is_empty() || self.certificate_rules.iter().any(|rule| rule.matches(subject))
    }

    /// `may_enroll`: the node may yet get a certificate and a client CA from the cluster.
    fn check(
        &self,
        name: &str,
        protocol: ListenerProtocol,
        config: &PortConfig,
        may_enroll: bool,
    ) -> Result<(), String> {
        let needs_tls = config.client_ca.is_some() || config.tls.is_some_and(|tls| tls != ClientTls::Off);
        if needs_tls && self.tls.is_none() && !may_enroll {
            return Err(format!(
                "{name} has settings for TLS, but no certificate; set `certificates`, or add [tls]"
            ));
        }
        if !protocol.can_use(config.logins, may_enroll || self.has_client_ca()) {
            return Err(format!(
                "no client of {name} could log in by {}: a certificate needs TLS with a client_ca, and SCRAM exists \
                 only for Kafka; change `logins`",
                config.logins
            ));
        }
        Ok(())
    }

    fn has_client_ca(&self) -> bool {
        self.tls.as_ref().is_some_and(PortTls::has_client_ca)
    }

    /// Warns of a port without TLS, if its clients are expected to log in.
    fn plain_text_warning(&self, name: &str, address: SocketAddr, is_cluster_secure: bool) -> Option<String> {
        let is_exposed = !self.requires_tls && !address.ip().to_canonical().is_loopback();
        (is_exposed && self.policy.logins.allows_plain() && (is_cluster_secure || !self.admits_anonymous()))
            .then(|| format!("{name} accepts passwords or tokens in plain text; require TLS there"))
    }

    /// Warns if clients that accept the port's certificate at first would be shown another one later.
    fn address_warning(&self, name: &str, config: &PortConfig, advertised: &str) -> Option<String> {
        let (tls, host) = (self.tls.as_ref()?, host_of(advertised));
        let is_covered = if config.certificates.is_empty() {
            tls.is_valid_for(host)
        } else {
            tls.has_certificate_for(host)
        };
        (!is_covered).then(|| {
            format!(
                "the clients of {name} are sent to {advertised}, and its certificate lacks that host; advertise \
                 another address, or add the host to the certificate"
            )
        })
    }
}

impl Ports {
    /// Reads the files of all ports. `tls` is the node's own. Blocks while it reads.
    pub(crate) fn load(env: &Env, config: &NodeConfig, tls: Option<&NodeTls>) -> Result<Self, TlsError> {
        let peers_need_tls = tls.is_some_and(|tls| tls.config().mode == TlsMode::Require);
        let mut files = PortFiles::default();
        let mut load = |port: &PortConfig, name: Option<&String>, fallback: Fallback| {
            let serves_peers = matches!(fallback, Fallback::Node { peer_host: Some(_) });
            let node = tls.filter(|_| serves_peers || port.tls != Some(ClientTls::Off));
            let own = (&*port.certificates, port.client_ca.as_deref());
            let by_default = if tls.is_some() { peers_need_tls } else { !port.certificates.is_empty() };
            Ok::<_, TlsError>(Port {
                tls: PortTls::load(env, &mut files, node, own, fallback)?,
                requires_tls: port.tls.map_or(by_default, |tls| tls == ClientTls::Require),
                proxies: port.proxies.clone(),
                policy: Arc::new(ListenerPolicy { name: name.cloned(), logins: port.logins }),
                certificate_rules: config.auth.certificates.clone(),
            })
        };
        let clients = &config.clients;
        let peer_host = config
            .listen_peer()
            .is_none()
            .then(|| host_of(&config.base.advertised.grpc).trim_end_matches('.').to_owned());
        let grpc = load(clients, None, Fallback::Node { peer_host })?;
        let http = load(clients, None, Fallback::Node { peer_host: None })?;
        let streams = load(clients, None, Fallback::First)?;
        let named = config.listeners.iter().map(|of| load(&of.port, Some(&of.name), Fallback::First));
        let named = named.collect::<Result<_, _>>()?;
        // It serves clients too, so it must not be a way around their settings.
        let peer = Port { tls: tls.cloned().map(PortTls::from), proxies: Proxies::default(), ..grpc.clone() };
        Ok(Self { grpc, peer, http, streams, named, peers_need_tls, files })
    }

    /// Fails if a port could serve no client, or could not enforce its settings. `may_enroll`: the node may yet get its
    /// own certificate from the cluster.
    pub(crate) fn check(&self, config: &NodeConfig, may_enroll: bool) -> Result<(), TlsError> {
        let is_restricted = self.grpc.requires_tls || !self.grpc.admits_anonymous();
        if is_restricted && !self.peers_need_tls && config.listen_peer().is_none() && !may_enroll {
            let message = "[clients] requires TLS or a login at listen.grpc, but anybody can pose as a peer there; \
                           add [tls] with the mode \"require\", set listen.peer, or give those clients [[listeners]] \
                           of their own";
            return Err(TlsError::of_settings(message.to_owned()));
        }
        let named = self
            .named
            .iter()
            .zip(&config.listeners)
            .map(|(port, of)| (port, of.to_string(), of.protocol, &of.port));
        let mut all = [(&self.grpc, "listen.grpc".to_owned(), ListenerProtocol::Grpc, &config.clients)]
            .into_iter()
            .chain(named);
        all.try_for_each(|(port, name, protocol, config)| port.check(&name, protocol, config, may_enroll))
            .map_err(TlsError::of_settings)
    }

    /// Returns a sentence for each setting that fails some clients, or exposes them.
    pub(crate) fn warnings(&self, config: &NodeConfig, node: NodeId) -> Vec<String> {
        let (clients, own, mut warnings) = (&config.clients, &config.base.advertised, Vec::new());
        if !clients.certificates.is_empty() {
            let kafka = config.kafka.advertised(node, &own.clients);
            warnings.extend(
                kafka.and_then(|address| self.streams.address_warning("listen.kafka", clients, &address)),
            );
            let (host, tls) = (host_of(&own.grpc), self.grpc.tls.as_ref());
            let is_shared =
                self.peer.tls.is_some() && config.listen_peer().is_none() && host == host_of(&own.clients);
            if is_shared && tls.is_some_and(|tls| tls.has_certificate_for(host)) {
                warnings.push(format!(
                    "peers call listen.grpc as {host}, so its clients are shown the node's own certificate under that \
                     name; advertise another one as `clients`, or set listen.peer"
                ));
            }
        }
        for (port, listener) in self.named.iter().zip(&config.listeners) {
            let name = listener.to_string();
            let address = listener
                .advertised(node, &own.clients)
                .filter(|_| listener.protocol != ListenerProtocol::Http);
            warnings
                .extend(address.and_then(|address| port.address_warning(&name, &listener.port, &address)));
            warnings.extend(port.plain_text_warning(&name, listener.listen, self.peers_need_tls));
        }
        if clients.tls.is_some() {
            warnings.extend(self.grpc.plain_text_warning(
                "[clients]",
                config.base.listen_grpc,
                self.peers_need_tls,
            ));
        }
        if !config.auth.certificates.is_empty()
            && ![&self.grpc].into_iter().chain(&self.named).any(Port::has_client_ca)
        {
            warnings
                .push("auth.certificates has no effect, since no port has a client_ca; set one".to_owned());
        }
        warnings
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}
