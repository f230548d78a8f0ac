//! The node's listeners: their ports, their shares of the open files, and their shutdown.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use rustix::process::{Resource, getrlimit};
use skein_node_amqp::AmqpListener;
use skein_node_config::NodeConfig;
use skein_node_env::{
    Env,
    net::{Listener, ListenerRole},
    tasks::{self, TaskGroup},
    telemetry::Metrics,
    watches::UpdateWatch as _,
};
use skein_node_http::{
    HttpApi,
    monitoring::{self, HttpState},
};
use skein_node_kafka::KafkaListener;
use skein_node_peer::{Connections, Identity, Members};
use skein_node_service::{
    ServiceSlot,
    listener::{IncomingConnection, ShedPolicy, ShedWatch},
};
use skein_node_tls::{NodeTls, Protocol};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::transport::server::Connected as _;

use super::{
    StartError,
    acceptor::{Acceptor, ListenerKind, PendingLimits},
    connection::{Connection, ConnectionContext},
    connection_limit::{ConnectionLimit, Slots},
    http_api, loopback,
    opening::Encryption,
    services::Services,
};

/// How long to wait for connections to close at the end: their streams have been told by then.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long AMQP connections have to close before the service stops: a second for the requests already read, and a
/// moment for the answers of their clients.
const AMQP_CLOSE_WAIT_MAX: Duration = Duration::from_millis(1_500);

/// Clients may take this part of the files that the process may open. The log and the checkpoints cannot go on without
/// files, and the node would have to end.
const CLIENTS_PART: usize = 2;

/// Each pool of connections for peers may take this part of the files, within the bounds below.
const PEERS_PART: usize = 32;

/// Three connections from each of six peers.
const PEER_CONNECTIONS_MIN: usize = 18;

/// Enough also for probes, for nodes that join, and for connections of restarted peers that have yet to time out.
const PEER_CONNECTIONS_MAX: usize = 64;

/// In a large cluster the reserve grows to this many for each member, up to this part of the files.
const CONNECTIONS_PER_MEMBER: usize = 6;
const GROWN_RESERVE_PART: usize = 4;

/// The most connections to the HTTP listener, beside those of the API, which count as clients. Probes and monitoring
/// need few, and get through however many clients there are.
const HTTP_CONNECTIONS_MAX: usize = 128;

/// Silent connections may take this part of a listener's share of the files. Each costs about 2 KiB.
const SILENT_PART: usize = 16;
const SILENT_MAX: usize = 4_096;

/// The same for handshakes, and again for pending connections that speak. Each may cost a few times 64 KiB.
const TALKING_PART: usize = 32;
const TALKING_MAX: usize = 1_024;

/// The shares of the other ports, as parts of the client port's.
const PEER_PORT_PART: usize = 2;
const STREAM_PORT_PART: usize = 2;
const HTTP_PORT_PART: usize = 8;

/// The listeners of a node. Dropping them stops them from accepting.
pub(super) struct Listeners {
    tls: Option<NodeTls>,
    tasks: TaskGroup,
    /// Resets every connection that is still open.
    close_all: CancellationToken,
    /// Shared by the clients of all protocols.
    clients: ConnectionLimit,
    /// For the connections of gRPC and HTTP.
    shedding: Arc<ShedWatch>,
    amqp_stopping: CancellationToken,
    amqp_connections: TaskTracker,
}

/// The ports that are served once the node has a service.
pub(super) struct LatePorts {
    http: Box<dyn Listener>,
    amqp: Option<Box<dyn Listener>>,
    kafka: Option<Box<dyn Listener>>,
}

/// The gRPC ports, bound and not served yet.
pub(super) struct GrpcPorts {
    clients: Box<dyn Listener>,
    peers: Option<Box<dyn Listener>>,
}

/// Binds all ports, so that one that is taken shows before the node does anything.
pub(super) async fn bind(env: &Env, config: &NodeConfig) -> Result<(GrpcPorts, LatePorts), StartError> {
    let clients = listen(env, config, "listen.grpc", config.base.listen_grpc).await?;
    let peers = match config.listen_peer() {
        Some(address) => Some(listen(env, config, "listen.peer", address).await?),
        None => None,
    };
    let http = listen(env, config, "listen.http", config.base.listen_http).await?;
    let amqp = match config.amqp.listen {
        Some(address) => Some(listen(env, config, "listen.amqp", address).await?),
        None => None,
    };
    let kafka = match config.kafka.listen {
        Some(address) => Some(listen(env, config, "listen.kafka", address).await?),
        None => None,
    };
    Ok((GrpcPorts { clients, peers }, LatePorts { http, amqp, kafka }))
}

async fn listen(
    env: &Env,
    config: &NodeConfig,
    field: &'static str,
    address: SocketAddr,
) -> Result<Box<dyn Listener>, StartError> {
    let listener = env.network().listen(address).await.map_err(|source| StartError::Listen {
        field,
        address,
        source,
    })?;
    Ok(if config.ipv6_loopback { loopback::with_ipv6(env, listener).await } else { listener })
}

fn incoming(connection: Connection) -> IncomingConnection {
    let ConnectionContext { info, encryption, admission, .. } = connection.connect_info();
    IncomingConnection {
        socket: Box::new(connection),
        info: info.clone(),
        stats: Arc::clone(admission.stats()),
        lacks_tls: encryption == Encryption::Missing,
        is_tls: matches!(encryption, Encryption::Tls(_)),
        admit: Box::new(move || admission.admit_client(&info)),
    }
}

fn files_max() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

fn pending_limits(files: usize) -> PendingLimits {
    let talking = (files / TALKING_PART).clamp(PEER_CONNECTIONS_MIN, TALKING_MAX);
    let silent = (files / SILENT_PART).clamp(PEER_CONNECTIONS_MIN, SILENT_MAX);
    PendingLimits { silent, handshakes: talking, speaking: talking }
}

/// Adds slots to the peers' reserve, which has `count` at first, as members join.
async fn grow_reserve(reserve: ConnectionLimit, mut count: usize, mut members: watch::Receiver<Members>) {
    loop {
        let needed = members.current_and_update().len() * CONNECTIONS_PER_MEMBER;
        let missing = needed.min(files_max() / GROWN_RESERVE_PART).saturating_sub(count);
        reserve.raise_by(missing);
        count += missing;
        if members.changed().await.is_err() {
            return;
        }
    }
}

impl Listeners {
    pub(super) fn new(tls: Option<NodeTls>, connections_max: Option<usize>) -> Self {
        let clients_max = connections_max.unwrap_or(usize::MAX).min(files_max() / CLIENTS_PART);
        if connections_max.is_some_and(|configured| configured > clients_max) {
            tracing::warn!(
                connections_max = clients_max,
                "limits.connections_max is lowered to half the limit of open files; raise that (ulimit -Hn)"
            );
        }
        let tasks = TaskGroup::default();
        Self {
            tls,
            close_all: CancellationToken::new(),
            clients: ConnectionLimit::new(clients_max),
            shedding: Arc::default(),
            amqp_stopping: tasks.token().child_token(),
            amqp_connections: TaskTracker::new(),
            tasks,
        }
    }

    /// Returns the token that is cancelled when the listeners close.
    pub(super) fn closed(&self) -> CancellationToken {
        self.tasks.token().clone()
    }

    pub(super) fn serve_grpc(
        &self,
        ports: GrpcPorts,
        services: &Services,
        connections: &Connections,
        requires_authentication: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let requires_authentication: Arc<dyn Fn() -> bool + Send + Sync> = Arc::new(requires_authentication);
        let files = files_max();
        let clients = self.clients.clone();
        let peers_max = (files / PEERS_PART).clamp(PEER_CONNECTIONS_MIN, PEER_CONNECTIONS_MAX);
        let reserve = ConnectionLimit::new(peers_max);
        self.tasks.spawn(grow_reserve(reserve.clone(), peers_max, connections.members()));
        let serve = |listener, role, slots: Slots| {
            let slots = slots.with_shedding(&self.shedding);
            let requires_authentication = Arc::clone(&requires_authentication);
            let limits =
                pending_limits(if role == ListenerRole::Peers { files / PEER_PORT_PART } else { files });
            let acceptor =
                self.acceptor(listener, ListenerKind::Grpc { slots, requires_authentication }, limits);
            self.tasks.spawn_graceful(services.serve(acceptor, role, self.closed()));
        };
        let Some(peer_port) = ports.peers else {
            return serve(
                ports.clients,
                ListenerRole::Shared,
                Slots::new([clients]).with_peer_reserve(reserve),
            );
        };
        serve(ports.clients, ListenerRole::Clients, Slots::new([clients.clone()]));
        // While a cluster moves from one port to two, its clients still come here, and count against their limit.
        let slots = Slots::new([ConnectionLimit::new(peers_max), clients]).with_peer_reserve(reserve);
        serve(peer_port, ListenerRole::Peers, slots);
    }

    /// Serves HTTP, and AMQP and Kafka's protocol where they have ports. `start` gets the registry of metrics.
    pub(super) fn serve_late(
        &self,
        ports: LatePorts,
        env: &Env,
        config: &NodeConfig,
        slot: &ServiceSlot,
        identity: &watch::Receiver<Identity>,
        start: impl FnOnce(Metrics) -> HttpState,
    ) {
        let metrics = Metrics::default();
        let (shedding, service) = (Arc::clone(&self.shedding), slot.clone());
        let policy = ShedPolicy { cut_off_max: Duration::MAX, is_eager: false };
        self.tasks.spawn(async move { shedding.watch(&service, policy).await });
        let budget_bytes = config.listener_budget_bytes();
        let amqp = AmqpListener::new(env, &config.amqp, budget_bytes, slot, self.amqp_stopping.clone());
        amqp.register_metrics(&metrics);
        let kafka = KafkaListener::new(env, &config.kafka, budget_bytes, slot, &metrics);
        let api = http_api::build(config, slot, identity, self.tls.clone());
        self.serve_http(ports.http, api, start(metrics));
        if let Some(port) = ports.amqp {
            self.serve_amqp(port, amqp, slot.clone());
        }
        if let Some(port) = ports.kafka {
            self.serve_kafka(port, kafka, slot.clone());
        }
    }

    fn serve_amqp(&self, port: Box<dyn Listener>, amqp: AmqpListener, slot: ServiceSlot) {
        let mut acceptor = self.stream_acceptor(port, Protocol::Amqp, slot);
        let (stopping, connections, closed) =
            (self.amqp_stopping.clone(), self.amqp_connections.clone(), self.closed());
        self.tasks.spawn(amqp.clone().watch_quorum());
        self.tasks.spawn(async move {
            while let Some(connection) = stopping.run_until_cancelled(acceptor.next()).await {
                let served =
                    closed.child_token().run_until_cancelled_owned(amqp.clone().serve(incoming(connection)));
                tasks::spawn(connections.track_future(served));
            }
        });
    }

    /// Kafka connections stay open while the node hands its shards over, so that clients are told the new leaders.
    fn serve_kafka(&self, port: Box<dyn Listener>, kafka: Arc<KafkaListener>, slot: ServiceSlot) {
        let (mut acceptor, closed) = (self.stream_acceptor(port, Protocol::Kafka, slot), self.closed());
        self.tasks.spawn(Arc::clone(&kafka).watch_quorum());
        self.tasks.spawn(async move {
            loop {
                let served = Arc::clone(&kafka).serve(incoming(acceptor.next().await));
                tasks::spawn(closed.child_token().run_until_cancelled_owned(Box::pin(served)));
            }
        });
    }

    fn stream_acceptor(&self, port: Box<dyn Listener>, protocol: Protocol, slot: ServiceSlot) -> Acceptor {
        let serves = ListenerKind::Stream {
            protocol,
            slots: Slots::new([self.clients.clone()]),
            requires_authentication: Arc::new(move || slot.requires_authentication()),
        };
        self.acceptor(port, serves, pending_limits(files_max() / STREAM_PORT_PART))
    }

    /// Stops accepting AMQP connections, and gives the open ones a moment to finish the requests already read. They
    /// need the service for that, and for deleting their exclusive queues.
    pub(super) async fn close_amqp(&self) {
        self.amqp_stopping.cancel();
        self.amqp_connections.close();
        let _ = tokio::time::timeout(AMQP_CLOSE_WAIT_MAX, self.amqp_connections.wait()).await;
    }

    fn serve_http(&self, listener: Box<dyn Listener>, api: HttpApi, state: HttpState) {
        let limits =
            PendingLimits { speaking: HTTP_CONNECTIONS_MAX, ..pending_limits(files_max() / HTTP_PORT_PART) };
        let serves = ListenerKind::Http(Slots::new([self.clients.clone()]).with_shedding(&self.shedding));
        let (acceptor, closed) = (self.acceptor(listener, serves, limits), self.closed());
        let service = http_api::with_connections(api.router(monitoring::router(state)));
        self.tasks.spawn_graceful(async move {
            if let Err(error) =
                axum::serve(acceptor, service).with_graceful_shutdown(closed.cancelled_owned()).await
            {
                tracing::error!(%error, "the HTTP listener failed");
            }
        });
    }

    fn acceptor(&self, listener: Box<dyn Listener>, serves: ListenerKind, limits: PendingLimits) -> Acceptor {
        Acceptor::new(listener, serves, limits, self.tls.clone(), self.close_all.clone())
    }

    /// Stops accepting, gives connections a moment to end, and resets those that do not.
    pub(super) async fn close(self) {
        let _ = tokio::time::timeout(CLOSE_WAIT_MAX, self.tasks.shutdown()).await;
        self.close_all.cancel();
    }
}
