//! The node's listeners: their ports, their shares of the open files, and their shutdown.

use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use skein_node_amqp::AmqpListener;
use skein_node_config::{ListenerProtocol, NodeConfig};
use skein_node_env::{
    Env,
    net::{Listener, ListenerRole, Socket},
    process::files_max,
    tasks::{self, TaskGroup},
    telemetry::Metrics,
    watches::UpdateWatch as _,
};
use skein_node_http::monitoring::{self, HttpState};
use skein_node_kafka::KafkaListener;
use skein_node_peer::{Connections, Identity, Members};
use skein_node_service::{
    ServiceSlot,
    listener::{IncomingConnection, ShedPolicy, ShedWatch},
};
use skein_node_tls::Protocol;
use tokio::sync::{Mutex, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::transport::server::Connected as _;

use super::{
    StartError,
    acceptor::{ACCEPT_AGAIN_AFTER, Acceptor, ListenerKind, PendingLimits},
    connection::{Connection, ConnectionContext},
    connection_limit::{ConnectionLimit, Slots},
    http_api, loopback,
    opening::Encryption,
    ports::{Port, Ports},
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

/// The shares of the other ports, as parts of the client port's. Those of `[[listeners]]` divide one among them.
const PEER_PORT_PART: usize = 2;
const STREAM_PORT_PART: usize = 2;
const HTTP_PORT_PART: usize = 8;

/// The listeners of a node. Dropping them stops them from accepting.
pub(super) struct Listeners {
    pub(super) ports: Ports,
    tasks: TaskGroup,
    /// Resets every connection that is still open.
    close_all: CancellationToken,
    /// Shared by the clients of all protocols.
    clients: ConnectionLimit,
    clients_max: usize,
    /// For the connections of gRPC and HTTP.
    shedding: Arc<ShedWatch>,
    amqp_stopping: CancellationToken,
    amqp_connections: TaskTracker,
}

/// The sockets of a node, bound and not served yet. Those of gRPC are served first, the others once there is a service.
pub(super) struct Sockets {
    peers: Option<Box<dyn Listener>>,
    clients: Vec<ClientSocket>,
}

struct ClientSocket {
    protocol: ListenerProtocol,
    /// Its place in `[[listeners]]`. `None` if it is of `[listen]`.
    named: Option<usize>,
    listener: Box<dyn Listener>,
}

/// A socket with its settings, and its share of the files.
struct OpenPort {
    listener: Box<dyn Listener>,
    port: Port,
    files: usize,
}

/// A socket that is served by a standby first, and by the promoted node afterwards.
#[derive(Clone)]
struct SharedListener(Arc<Mutex<Box<dyn Listener>>>, SocketAddr);

impl Listener for SharedListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        async { self.0.lock().await.accept().await }.boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        self.1
    }
}

impl Sockets {
    /// Returns second handles to the clients' sockets.
    fn share(&mut self) -> Self {
        let twice = |ClientSocket { protocol, named, listener }| {
            let address = listener.local_addr();
            let shared = SharedListener(Arc::new(Mutex::new(listener)), address);
            let handle = || ClientSocket { protocol, named, listener: Box::new(shared.clone()) };
            (handle(), handle())
        };
        let (kept, clients) = self.clients.drain(..).map(twice).unzip();
        self.clients = kept;
        Self { peers: None, clients }
    }
}

/// Binds all ports, so that one that is taken shows before the node does anything.
pub(super) async fn bind(env: &Env, config: &NodeConfig) -> Result<Sockets, StartError> {
    let of_listen = [
        ("listen.grpc", ListenerProtocol::Grpc, Some(config.base.listen_grpc)),
        ("listen.http", ListenerProtocol::Http, Some(config.base.listen_http)),
        ("listen.amqp", ListenerProtocol::Amqp, config.amqp.listen),
        ("listen.kafka", ListenerProtocol::Kafka, config.kafka.listen),
    ];
    let mut clients = Vec::new();
    for (field, protocol, address) in of_listen {
        if let Some(address) = address {
            clients.push(ClientSocket {
                protocol,
                named: None,
                listener: listen(env, config, field, address).await?,
            });
        }
    }
    for (at, named) in config.listeners.iter().enumerate() {
        let listener = listen(env, config, "the listener at", named.listen).await?;
        clients.push(ClientSocket { protocol: named.protocol, named: Some(at), listener });
    }
    let peers = match config.listen_peer() {
        Some(address) => Some(listen(env, config, "listen.peer", address).await?),
        None => None,
    };
    Ok(Sockets { peers, clients })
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
    let ConnectionContext { info, listener, encryption, admission, .. } = connection.connect_info();
    IncomingConnection {
        socket: Box::new(connection),
        info: info.clone(),
        listener,
        stats: Arc::clone(admission.stats()),
        lacks_tls: encryption == Encryption::Missing,
        is_tls: matches!(encryption, Encryption::Tls(_)),
        admit: Box::new(move || admission.admit_client(&info)),
    }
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
    pub(super) fn new(ports: Ports, connections_max: Option<usize>) -> Self {
        let clients_max = connections_max.unwrap_or(usize::MAX).min(files_max() / CLIENTS_PART);
        if connections_max.is_some_and(|configured| configured > clients_max) {
            tracing::warn!(
                connections_max = clients_max,
                "limits.connections_max is lowered to half the limit of open files; raise that (ulimit -Hn)"
            );
        }
        let tasks = TaskGroup::default();
        Self {
            ports,
            close_all: CancellationToken::new(),
            clients: ConnectionLimit::new(clients_max),
            clients_max,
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
        sockets: &mut Sockets,
        services: &Services,
        connections: &Connections,
        slot: ServiceSlot,
    ) {
        let requires_authentication: Arc<dyn Fn() -> bool + Send + Sync> =
            Arc::new(move || slot.requires_authentication());
        let files = files_max();
        let clients = self.clients.clone();
        let peers_max = (files / PEERS_PART).clamp(PEER_CONNECTIONS_MIN, PEER_CONNECTIONS_MAX);
        let reserve = ConnectionLimit::new(peers_max);
        self.tasks.spawn(grow_reserve(reserve.clone(), peers_max, connections.members()));
        let serve = |open: OpenPort, role, slots: Slots| {
            let slots = slots.with_shedding(&self.shedding);
            let requires_authentication = Arc::clone(&requires_authentication);
            let limits = pending_limits(open.files);
            let acceptor = self.acceptor(open, ListenerKind::Grpc { slots, requires_authentication }, limits);
            self.tasks.spawn_graceful(services.serve(
                acceptor,
                role,
                self.ports.peers_need_tls,
                self.closed(),
            ));
        };
        for open in self.take(sockets, ListenerProtocol::Grpc) {
            let slots = Slots::new([clients.clone()]);
            match sockets.peers.is_none() && open.port.policy.name.is_none() {
                true => serve(open, ListenerRole::Shared, slots.with_peer_reserve(reserve.clone())),
                false => serve(open, ListenerRole::Clients, slots),
            }
        }
        if let Some(listener) = sockets.peers.take() {
            // While a cluster moves from one port to two, its clients still come here, and count against their limit.
            let slots = Slots::new([ConnectionLimit::new(peers_max), clients]).with_peer_reserve(reserve);
            let open = OpenPort { listener, port: self.ports.peer.clone(), files: files / PEER_PORT_PART };
            serve(open, ListenerRole::Peers, slots);
        }
    }

    /// Takes the sockets for the clients of one protocol.
    fn take(&self, sockets: &mut Sockets, protocol: ListenerProtocol) -> Vec<OpenPort> {
        let Ports { grpc, http, streams, named, .. } = &self.ports;
        let open = |socket: ClientSocket| {
            let (port, part) = match (socket.named, protocol) {
                (Some(at), _) => (&named[at], named.len().max(STREAM_PORT_PART)),
                (None, ListenerProtocol::Grpc) => (grpc, 1),
                (None, ListenerProtocol::Http) => (http, HTTP_PORT_PART),
                (None, ListenerProtocol::Amqp | ListenerProtocol::Kafka) => (streams, STREAM_PORT_PART),
            };
            OpenPort { listener: socket.listener, port: port.clone(), files: files_max() / part }
        };
        sockets.clients.extract_if(.., |socket| socket.protocol == protocol).map(open).collect()
    }

    /// Serves these routes until it is dropped, and closes the connections of other clients, which then go elsewhere.
    pub(super) async fn serve_standby(&self, sockets: &mut Sockets, routes: Router) -> Infallible {
        let (mut shared, ended) = (sockets.share(), self.closed().child_token());
        for open in self.take(&mut shared, ListenerProtocol::Http) {
            self.serve_http(open, routes.clone(), ended.clone());
        }
        for ClientSocket { mut listener, .. } in shared.clients {
            let close_all = async move {
                loop {
                    if listener.accept().await.is_err() {
                        tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
                    }
                }
            };
            self.tasks.spawn(ended.clone().run_until_cancelled_owned(close_all).map(|_: Option<()>| ()));
        }
        let _ends = ended.drop_guard();
        future::pending().await
    }

    /// Serves HTTP, and AMQP and Kafka's protocol where they have ports. `start` gets the registry of metrics.
    pub(super) fn serve_late(
        &self,
        mut sockets: Sockets,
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
        let (clients, clients_max) = (self.clients.clone(), self.clients_max);
        let open = move || clients_max.saturating_sub(clients.free_count()) as u64;
        metrics.register_reading("skein_connections", "Connections of clients, in all protocols.", open);
        let help = "Connections of clients that may be open.";
        metrics.register_reading("skein_connections_limit", help, move || clients_max as u64);
        let rabbitmq_metrics = amqp.rabbitmq_metrics();
        let kafka = KafkaListener::new(env, &config.kafka, budget_bytes, slot, &metrics);
        let state = start(metrics).with_rabbitmq_metrics(rabbitmq_metrics);
        let routes = http_api::build(config, slot, identity, &self.ports).router(monitoring::router(state));
        for open in self.take(&mut sockets, ListenerProtocol::Http) {
            self.serve_http(open, routes.clone(), self.closed());
        }
        let amqp_ports = self.take(&mut sockets, ListenerProtocol::Amqp);
        if !amqp_ports.is_empty() {
            self.tasks.spawn(amqp.clone().watch_quorum());
        }
        for open in amqp_ports {
            self.serve_amqp(open, amqp.clone(), slot.clone());
        }
        let kafka_ports = self.take(&mut sockets, ListenerProtocol::Kafka);
        if !kafka_ports.is_empty() {
            self.tasks.spawn(Arc::clone(&kafka).watch_quorum());
        }
        for open in kafka_ports {
            self.serve_kafka(open, Arc::clone(&kafka), slot.clone());
        }
    }

    fn serve_amqp(&self, port: OpenPort, amqp: AmqpListener, slot: ServiceSlot) {
        let mut acceptor = self.stream_acceptor(port, Protocol::Amqp, slot);
        let (stopping, connections, closed) =
            (self.amqp_stopping.clone(), self.amqp_connections.clone(), self.closed());
        self.tasks.spawn(async move {
            while let Some(connection) = stopping.run_until_cancelled(acceptor.next()).await {
                let served =
                    closed.child_token().run_until_cancelled_owned(amqp.clone().serve(incoming(connection)));
                tasks::spawn(connections.track_future(served));
            }
        });
    }

    /// Kafka connections stay open while the node hands its shards over, so that clients are told the new leaders.
    fn serve_kafka(&self, port: OpenPort, kafka: Arc<KafkaListener>, slot: ServiceSlot) {
        let (mut acceptor, closed) = (self.stream_acceptor(port, Protocol::Kafka, slot), self.closed());
        self.tasks.spawn(async move {
            loop {
                let served = Arc::clone(&kafka).serve(incoming(acceptor.next().await));
                tasks::spawn(closed.child_token().run_until_cancelled_owned(Box::pin(served)));
            }
        });
    }

    fn stream_acceptor(&self, port: OpenPort, protocol: Protocol, slot: ServiceSlot) -> Acceptor {
        let serves = ListenerKind::Stream {
            protocol,
            slots: Slots::new([self.clients.clone()]),
            requires_authentication: Arc::new(move || slot.requires_authentication()),
        };
        let limits = pending_limits(port.files);
        self.acceptor(port, serves, limits)
    }

    /// Stops accepting AMQP connections, and gives the open ones a moment to finish the requests already read. They
    /// need the service for that, and for deleting their exclusive queues.
    pub(super) async fn close_amqp(&self) {
        self.amqp_stopping.cancel();
        self.amqp_connections.close();
        let _ = tokio::time::timeout(AMQP_CLOSE_WAIT_MAX, self.amqp_connections.wait()).await;
    }

    fn serve_http(&self, port: OpenPort, routes: Router, closed: CancellationToken) {
        let limits = PendingLimits { speaking: HTTP_CONNECTIONS_MAX, ..pending_limits(port.files) };
        let serves = ListenerKind::Http(Slots::new([self.clients.clone()]).with_shedding(&self.shedding));
        let acceptor = self.acceptor(port, serves, limits);
        let service = http_api::with_connections(routes);
        self.tasks.spawn_graceful(async move {
            if let Err(error) =
                axum::serve(acceptor, service).with_graceful_shutdown(closed.cancelled_owned()).await
            {
                tracing::error!(%error, "the HTTP listener failed");
            }
        });
    }

    fn acceptor(&self, open: OpenPort, serves: ListenerKind, limits: PendingLimits) -> Acceptor {
        Acceptor::new(open.listener, serves, limits, open.port, self.close_all.clone())
    }

    /// Stops accepting, gives connections a moment to end, and resets those that do not.
    pub(super) async fn close(self) {
        let _ = tokio::time::timeout(CLOSE_WAIT_MAX, self.tasks.shutdown()).await;
        self.close_all.cancel();
    }
}
