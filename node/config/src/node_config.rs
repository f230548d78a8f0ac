//! All settings of a node, and the checks that its ports fit the addresses at which it is reached.

use std::{net::SocketAddr, time::Duration};

use skein_proto::features::FeatureLevel;

use super::{
    AmqpConfig, ArchiveConfig, AuthConfig, Config, HttpConfig, KafkaConfig, ListenerConfig, PlacementConfig,
    PortConfig, TlsConfig,
    memory::{BUDGET_BYTES_MAX, LISTENER_HALVES, Memory},
    placement::{DEFAULT_SHARDS_MIN, FORMER_DEFAULT_SHARDS},
    raft,
};

/// A [`Config`], and the settings that it has no field for. Callers may build a `Config` field by field, so new
/// settings go here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Most of the settings.
    pub base: Config,
    /// The most connections of clients. `None` leaves it to the limit of open files.
    pub connections_max: Option<usize>,
    /// The limits for streams and deliveries.
    pub service_limits: ServiceLimits,
    /// The certificates. `None`: the node speaks only plain text.
    pub tls: Option<TlsConfig>,
    /// How clients authenticate.
    pub auth: AuthConfig,
    /// Whether and how the node speaks AMQP.
    pub amqp: AmqpConfig,
    /// Whether and how the node speaks Kafka's protocol.
    pub kafka: KafkaConfig,
    /// Whether and for whom the node serves its HTTP API and console.
    pub http: HttpConfig,
    /// The TLS, logins and proxies of the ports of `[listen]`.
    #[doc(hidden)]
    pub clients: PortConfig,
    /// Further ports for clients.
    #[doc(hidden)]
    pub listeners: Vec<ListenerConfig>,
    /// The node's zone, and the planner's settings.
    pub placement: PlacementConfig,
    /// Where the cluster is backed up continuously.
    #[doc(hidden)]
    pub archive: Option<ArchiveConfig>,
    /// Whether ports on 127.0.0.1 are also opened on `::1`, as for `skein-node dev`.
    #[doc(hidden)]
    pub ipv6_loopback: bool,
    /// The highest feature level that the cluster takes without a command. The simulator lowers it to a release's.
    #[doc(hidden)]
    pub automatic_level_max: FeatureLevel,
    /// The least time between a message shard's entries, unless they are full.
    #[doc(hidden)]
    pub entry_interval: Duration,
    pub(super) failure_timeout: Option<Duration>,
    pub(super) memory: Memory,
    listen_peer: Option<SocketAddr>,
}

/// The node-wide limits for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceLimits {
    /// The most bytes of messages on their way to consumers.
    pub delivery_bytes_max: usize,
    /// The most open streams and long polls. One connection may have half of them.
    pub streams_max: usize,
}

impl Default for ServiceLimits {
    fn default() -> Self {
        Self { delivery_bytes_max: BUDGET_BYTES_MAX, streams_max: 1 << 16 }
    }
}

/// Why an address is refused as `listen.peer`. The message says what to write instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PeerPortError(String);

impl From<Config> for NodeConfig {
    fn from(base: Config) -> Self {
        let (memory, auth) = (Memory::detect(), AuthConfig::default());
        let service_limits =
            ServiceLimits { delivery_bytes_max: memory.budget_bytes(), ..ServiceLimits::default() };
        Self {
            base,
            connections_max: None,
            service_limits,
            tls: None,
            auth,
            amqp: AmqpConfig::default(),
            kafka: KafkaConfig::default(),
            http: HttpConfig::default(),
            clients: PortConfig::default(),
            listeners: Vec::new(),
            placement: PlacementConfig::default(),
            archive: None,
            ipv6_loopback: false,
            automatic_level_max: FeatureLevel::NEWEST,
            entry_interval: Duration::ZERO,
            failure_timeout: None,
            memory,
            listen_peer: None,
        }
    }
}

impl NodeConfig {
    /// Returns how long a peer may be silent on a quiet network before it counts as failed.
    pub fn failure_timeout(&self) -> Duration {
        self.failure_timeout.unwrap_or_else(|| raft::default_failure_timeout(self.base.timers))
    }

    /// Returns how many shards a new cluster gets, unless the file or the program has set a number.
    ///
    /// One for each founder lets all of them lead, and more would only split messages over more entries. Machines may
    /// differ, so it is the planner that adds shards for large ones.
    #[doc(hidden)]
    pub fn default_shard_count(&self) -> Option<u32> {
        let is_unset = self.placement.has_default_shards() && self.base.shard_count == FORMER_DEFAULT_SHARDS;
        is_unset.then(|| (self.base.members.len() as u32).max(DEFAULT_SHARDS_MIN))
    }

    /// Returns the size of each memory budget of the listeners.
    #[doc(hidden)]
    pub fn listener_budget_bytes(&self) -> usize {
        self.memory.budget_bytes()
    }

    /// Returns a warning if the budgets leave less than a quarter of the memory for everything else.
    #[doc(hidden)]
    pub fn memory_warning(&self) -> Option<String> {
        let budgets = [
            2 * u64::from(self.base.limits.in_flight_bytes_max),
            self.service_limits.delivery_bytes_max as u64,
            self.base.page_memory_bytes,
            self.base.log.cache_bytes as u64,
            (LISTENER_HALVES * self.listener_budget_bytes() / 2) as u64,
        ];
        let (sum, memory) = (budgets.into_iter().fold(0, u64::saturating_add), self.memory.bytes as u64);
        (memory > 0 && sum > memory / 4 * 3).then(|| {
            format!(
                "the memory budgets add up to {} MiB, and the node may use {} MiB in all, so it can run out under \
                 load; give it more memory, or lower limits.in_flight_bytes_max, limits.delivery_bytes_max, \
                 runtime.page_memory_bytes or log.cache_bytes",
                sum >> 20,
                memory >> 20
            )
        })
    }

    /// Returns where peers connect. `None` if they share `listen_grpc` with clients.
    pub const fn listen_peer(&self) -> Option<SocketAddr> {
        self.listen_peer
    }

    /// Gives peers a listener of their own.
    ///
    /// # Errors
    /// When another listener has the port, or the advertised addresses would send clients or peers to the wrong one.
    pub fn with_listen_peer(self, peer: SocketAddr) -> Result<Self, PeerPortError> {
        let config = Self { listen_peer: Some(peer), ..self };
        let Config { listen_grpc, listen_http, advertised, node, .. } = &config.base;
        for (field, other) in [("listen.grpc", listen_grpc), ("listen.http", listen_http)] {
            if collide(peer, *other) {
                return Err(PeerPortError(format!(
                    "listen.peer has the same port as {field}; write another one"
                )));
            }
        }
        let entry =
            node.map_or_else(|| "[advertise]".to_owned(), |node| format!("node {node} of cluster.members"));
        let (grpc, clients) = (&advertised.grpc, &advertised.clients);
        if config.is_client_port(grpc) {
            return Err(PeerPortError(format!(
                "listen.peer is {peer}, but peers would be sent to {grpc}, the port of listen.grpc; in {entry}, write \
                 the address of listen.peer as grpc, and that of listen.grpc as clients"
            )));
        }
        if clients == grpc || has_port_of(clients, peer, *listen_grpc) {
            return Err(PeerPortError(format!(
                "listen.peer is {peer}, and clients would be sent there, to {clients}; in {entry}, write the address \
                 of listen.grpc as clients"
            )));
        }
        Ok(config)
    }

    /// Fails if another listener has the port of `listen.amqp`, `listen.kafka` or one of `[[listeners]]`.
    #[doc(hidden)]
    pub fn check_protocol_ports(&self) -> Result<(), String> {
        let named = |(field, address): (&str, Option<SocketAddr>)| Some((field.to_owned(), address?));
        let (grpc, http) = (Some(self.base.listen_grpc), Some(self.base.listen_http));
        let taken = [("listen.grpc", grpc), ("listen.http", http), ("listen.peer", self.listen_peer)];
        let mut taken: Vec<_> = taken.into_iter().filter_map(named).collect();
        let others = [("listen.amqp", self.amqp.listen), ("listen.kafka", self.kafka.listen)];
        let listeners = self.listeners.iter().map(|listener| (listener.to_string(), listener.listen));
        for (field, address) in others.into_iter().filter_map(named).chain(listeners) {
            if let Some((other, _)) = taken.iter().find(|(_, other)| collide(address, *other)) {
                return Err(format!("{field} has the same port as {other}; write another one"));
            }
            taken.push((field, address));
        }
        Ok(())
    }

    /// Whether `host:port`, as an address of this node, has the port that serves no peers.
    #[doc(hidden)]
    pub fn is_client_port(&self, address: &str) -> bool {
        self.listen_peer.is_some_and(|peer| has_port_of(address, self.base.listen_grpc, peer))
    }
}

/// Whether two listeners cannot both have their address.
fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() == other.port() && one.port() != 0 && (is_any || one.ip() == other.ip())
}

/// Whether `host:port` has the port of one listener, and not that of the other. Hosts are not compared: they may be
/// names, or be translated on the way.
fn has_port_of(address: &str, listener: SocketAddr, other: SocketAddr) -> bool {
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    port == Some(listener.port()) && port != Some(other.port())
}
