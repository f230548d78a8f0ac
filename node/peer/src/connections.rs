//! Connections to the other nodes: opened on first use, reopened automatically, and replaced when their route changes.

mod directory;

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as _,
    iter,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use futures::future::BoxFuture;
use skein_node_core::broker::NodeAddresses;
use skein_node_env::{Env, tasks, telemetry::LogLimit, watches::ReadWatch as _};
use skein_node_raft::PeerCondition;
use skein_node_tls::{self as tls, NodeTls};
use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    limits::{CONNECTION_WINDOW_BYTES, LARGE_GRPC_MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES},
    schema::peer::{
        HelloRequest, forwarding_client::ForwardingClient, links_client::LinksClient, peer_client::PeerClient,
    },
};
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{
    Code, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

use self::directory::PeerRecords;
use super::{
    Identity, ListenerAddresses, Members,
    dial::Dialer,
    health::{model::Route, shared::SharedHealth, view::ClusterHealth},
    identity_check::IdentityStamp,
    probe,
    raft_channels::RaftChannels,
    tunnel::LinkClient,
};

/// A peer that does not accept a connection within this time is down, or might as well be.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the answer to a call. By default, followers wait about as long before they elect another
/// leader: by then another node has asked.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);

/// A silent connection is probed this often, and closed if no answer comes: streams have no deadline of their own.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Connections to every other node.
pub struct Connections {
    env: Env,
    tls: Option<NodeTls>,
    identity: watch::Receiver<Identity>,
    members: watch::Sender<Members>,
    peers: RwLock<BTreeMap<NodeId, Arc<PeerChannels>>>,
    /// When the last heartbeat of each node arrived, by the monotonic clock.
    heard_at: watch::Sender<BTreeMap<NodeId, Duration>>,
    pub(super) health: SharedHealth,
    listeners: ListenerAddresses,
    /// `None` without a data directory.
    records: Option<PeerRecords>,
}

/// A client for calls to a peer, which marks each call with the node that it is meant for.
pub type Peer = PeerClient<InterceptedService<Channel, IdentityStamp>>;

#[derive(Clone)]
struct PeerChannels {
    address: String,
    endpoint: Endpoint,
    /// Dials over the direct link.
    dialer: Dialer,
    /// The number of this node's runtime threads.
    threads: usize,
    route: Route,
    /// Cancelled when the route changes, which breaks the channels.
    rerouted: CancellationToken,
    raft: Arc<RaftChannels>,
    /// For large transfers that can wait, so that raft never waits behind them.
    bulk: Channel,
    clients: Channel,
    refusals: LogLimit,
}

/// Starts the connections' tasks where the profile covers them.
struct Spawner;

impl hyper::rt::Executor<BoxFuture<'static, ()>> for Spawner {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        tasks::spawn(task);
    }
}

impl Connections {
    /// Prepares the connections, but opens none yet. Must run within a tokio runtime.
    ///
    /// # Errors
    /// When an address is not `host:port`.
    pub fn new(
        members: Members,
        identity: watch::Receiver<Identity>,
    ) -> Result<Self, tonic::transport::Error> {
        Self::new_in(Env::real(), members, identity)
    }

    /// Like [`new`](Self::new), on the network of this environment.
    ///
    /// # Errors
    /// See [`new`](Self::new).
    pub fn new_in(
        env: Env,
        members: Members,
        identity: watch::Receiver<Identity>,
    ) -> Result<Self, tonic::transport::Error> {
        Self::with_tls(env, members, identity, None)
    }

    /// Like [`new_in`](Self::new_in), with mutual TLS if its mode says so.
    ///
    /// # Errors
    /// See [`new`](Self::new).
    pub fn with_tls(
        env: Env,
        members: Members,
        identity: watch::Receiver<Identity>,
        tls: Option<NodeTls>,
    ) -> Result<Self, tonic::transport::Error> {
        let peers = members
            .iter()
            .map(|(id, member)| Ok((*id, PeerChannels::new(&env, tls.as_ref(), *id, &member.grpc)?)))
            .collect::<Result<_, tonic::transport::Error>>()?;
        let members = watch::Sender::new(members);
        Ok(Self {
            env,
            tls,
            identity,
            members,
            peers: RwLock::new(peers),
            heard_at: watch::Sender::default(),
            health: SharedHealth::default(),
            listeners: ListenerAddresses::default(),
            records: None,
        })
    }

    /// Returns the environment of the node.
    pub const fn env(&self) -> &Env {
        &self.env
    }

    /// Returns the addresses of the members' named listeners.
    #[doc(hidden)]
    pub const fn listeners(&self) -> &ListenerAddresses {
        &self.listeners
    }

    /// Returns the node's certificates. `None` if it speaks only plain text.
    pub const fn tls(&self) -> Option<&NodeTls> {
        self.tls.as_ref()
    }

    /// Whether something accepts a connection at `host:port` in time. It need not be a member.
    pub async fn is_listening(&self, address: &str, within: Duration) -> bool {
        probe::connect(self.env.network().as_ref(), address, within).await.is_some()
    }

    /// Whether no process answers at a node's address. One that takes a connection and says nothing is not gone.
    pub async fn is_gone(&self, node: NodeId, within: Duration) -> bool {
        // The probe takes the direct link, and proves nothing if that is broken.
        let Some(peer) = self.channels(node).filter(|peer| peer.route == Route::Direct) else { return false };
        probe::probe(self.env.network().as_ref(), &peer.address, within, within).await
            == probe::ProbeResult::Gone
    }

    /// Returns a peer's certificate, as DER, if it completes a handshake in time. That works with any version.
    pub async fn certificate_of(&self, node: NodeId, within: Duration) -> Option<Vec<u8>> {
        let (tls, address) = (self.tls()?, self.address(node)?);
        let (host, _) = address.rsplit_once(':')?;
        let handshake = async {
            let socket = self.env.network().connect(&address, within).await?;
            tls.certificate_of(node, host, socket).await
        };
        tokio::time::timeout(within, Box::pin(handshake)).await.ok()?.ok()
    }

    /// Whether a call to a node fails within this time. One that takes longer has not failed.
    pub async fn refuses_calls(&self, node: NodeId, within: Duration) -> bool {
        let Some(mut client) = self.peer(node) else { return true };
        tokio::time::timeout(within, client.hello(HelloRequest::default()))
            .await
            .is_ok_and(|answer| answer.is_err())
    }

    /// Returns the nodes of the cluster, now and whenever they change.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }

    /// Sets the nodes that the cluster has now. Keeps the connections to nodes whose address did not change.
    pub fn set_members(&self, mut members: Members) {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        let fenced = self.fenced();
        members.retain(|node, _| !fenced.contains(node));
        let known = |(id, member): (&NodeId, &NodeAddresses)| {
            if let Some(known) = peers.get(id).filter(|known| known.address == member.grpc) {
                return Some((*id, Arc::clone(known)));
            }
            let made = PeerChannels::new(&self.env, self.tls(), *id, &member.grpc);
            if let Err(error) = &made {
                tracing::error!(node = %id, address = member.grpc, %error, "the address of a node is malformed");
            }
            Some((*id, made.ok()?))
        };
        *peers = members.iter().filter_map(known).collect();
        drop(peers);
        let own = self.identity.current().node;
        self.listeners.retain(|node| node == own || members.contains_key(&node));
        self.heard_at.send_modify(|heard_at| heard_at.retain(|node, _| members.contains_key(node)));
        self.members.send_if_modified(|known| {
            let has_changed = *known != members;
            *known = members;
            has_changed
        });
    }

    /// Returns the health of the cluster. Receivers are notified when a state changes, not when a duration does.
    pub fn health(&self) -> watch::Receiver<ClusterHealth> {
        self.health.view.subscribe()
    }

    pub(super) fn condition(&self, node: NodeId) -> PeerCondition {
        let now = self.env.clock().monotonic();
        self.health.with(|model| model.condition(now, node)).unwrap_or_default()
    }

    /// Waits for `timeout`, and then for as long as recent pauses of the two nodes can explain a late answer.
    pub(super) async fn overdue(&self, node: NodeId, timeout: Duration) {
        tokio::time::sleep(timeout).await;
        tokio::time::sleep(self.condition(node).grace).await;
    }

    /// Returns the route to a node, and a token that is cancelled when it changes.
    pub(super) fn route(&self, node: NodeId) -> (Route, CancellationToken) {
        self.channels(node).map(|peer| (peer.route, peer.rerouted.clone())).unwrap_or_default()
    }

    /// Sets the route to a node, and returns whether it has changed. Calls on the old route then fail at once.
    pub(super) fn set_route(&self, node: NodeId, route: Route) -> bool {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        let Some(old) = peers.get(&node).filter(|peer| peer.route != route).cloned() else { return false };
        let rerouted = CancellationToken::new();
        let reset = rerouted.child_token();
        if route == Route::None {
            reset.cancel();
        }
        let dial = || {
            let mut dialer = old.dialer.until(&reset);
            if let Route::Relay(id) = route
                && let Some(relay) = peers.get(&id)
            {
                dialer = dialer.through(self.link_client(id, relay, &reset), node);
            }
            dialer.dial(&old.endpoint)
        };
        // A relay has room for one Raft connection of each pair.
        let threads = if route == Route::Direct { old.threads } else { 1 };
        let (raft, bulk, clients) = (Arc::new(RaftChannels::new(threads, dial)), dial(), dial());
        peers.insert(node, Arc::new(PeerChannels { route, rerouted, raft, bulk, clients, ..(*old).clone() }));
        drop(peers);
        old.rerouted.cancel();
        match (old.route, route) {
            (_, Route::Relay(relay)) => {
                tracing::warn!(%node, %relay, "the link to the node is broken or lossy; another node relays the calls");
            }
            (Route::Relay(_), Route::Direct) => tracing::info!(%node, "calls take the direct link again"),
            _ => {}
        }
        true
    }

    /// Returns a client with a new connection over the direct link to a node. Dropping the guard resets it.
    pub(super) fn direct_link(&self, node: NodeId) -> Option<(LinkClient, DropGuard)> {
        let reset = CancellationToken::new();
        Some((self.link_client(node, &*self.channels(node)?, &reset), reset.drop_guard()))
    }

    fn link_client(&self, target: NodeId, peer: &PeerChannels, reset: &CancellationToken) -> LinkClient {
        let stamp = IdentityStamp { identity: self.identity.clone(), target, at_any_level: false };
        LinksClient::with_interceptor(peer.dialer.until(reset).dial(&peer.endpoint), stamp)
    }

    /// Returns when the last heartbeat of a node arrived, by the monotonic clock.
    pub fn heard_at(&self, node: NodeId) -> Option<Duration> {
        self.heard_at.current().get(&node).copied()
    }

    /// Waits for a node's next heartbeat.
    pub(super) fn next_heartbeat(&self, node: NodeId) -> impl Future<Output = ()> + Send + use<> {
        let before = self.heard_at(node);
        let mut heard_at = self.heard_at.subscribe();
        async move {
            let heard =
                heard_at.wait_for(|heard_at| heard_at.get(&node).is_some_and(|at| Some(*at) != before));
            if heard.await.is_err() {
                // There are no connections any more.
                std::future::pending::<()>().await;
            }
        }
    }

    pub(super) fn record_heartbeat(&self, node: NodeId, at: Duration) {
        self.heard_at.send_modify(|heard_at| {
            heard_at.insert(node, at);
        });
    }

    /// Logs that a call has failed because of TLS, if it has. In TLS 1.3 the caller's certificate is checked after the
    /// caller's side of the handshake is over, so a refusal shows only here.
    pub(super) fn report_tls_refusal(&self, node: NodeId, status: &Status) {
        let mut causes = iter::successors(status.source(), |&cause| cause.source());
        let why = match status.code() {
            Code::Unauthenticated => Some(status.message().to_owned()),
            _ => causes.find_map(|cause| tls::explain(cause.downcast_ref()?)),
        };
        if let Some(why) = why
            && self.channels(node).is_some_and(|peer| peer.refusals.allows())
        {
            tracing::warn!(%node, why, "a peer refuses this node; check [tls] of both nodes");
        }
    }

    /// Logs that a node of another cluster answers at a peer's address, if it does.
    pub(super) fn report_other_cluster(&self, node: NodeId, status: &Status) {
        if let Some(cluster_id) = crate::says_other_cluster(status)
            && self.channels(node).is_some_and(|peer| peer.refusals.allows())
        {
            tracing::warn!(%node, cluster_id, "a peer belongs to another cluster; check the data_dir of both nodes");
        }
    }

    fn channels(&self, node: NodeId) -> Option<Arc<PeerChannels>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Returns a client for calls to a peer. `None` if the node is not known.
    pub fn peer(&self, target: NodeId) -> Option<Peer> {
        Some(self.client(target, self.channels(target)?.raft.first(), false))
    }

    /// Returns a client for a new stream of appends. `None` if the node is not known.
    pub(super) fn appends(&self, target: NodeId) -> Option<Peer> {
        let member_count = self.members.current().len();
        Some(self.client(target, self.channels(target)?.raft.next(member_count).clone(), false))
    }

    /// Opens the further connections for appends ahead of their use, so that a new leader waits for no handshake.
    pub(super) fn connect_for_appends(&self, target: NodeId) {
        let member_count = self.members.current().len();
        let Some(peer) = self.channels(target) else { return };
        for channel in &peer.raft.in_use(member_count)[1..] {
            let mut client = self.client(target, channel.clone(), false);
            tasks::spawn(async move {
                // After a failure, the first stream connects.
                let _ = tokio::time::timeout(CALL_TIMEOUT, client.hello(HelloRequest::default())).await;
            });
        }
    }

    /// Returns a client for large transfers to a peer. `None` if the node is not known.
    pub fn bulk(&self, target: NodeId) -> Option<Peer> {
        Some(self.client(target, self.channels(target)?.bulk.clone(), false))
    }

    /// Returns a client on the connection for forwarded calls, which raft does not share. `None` if the node is not
    /// known.
    pub(super) fn forwarding(
        &self,
        target: NodeId,
    ) -> Option<ForwardingClient<InterceptedService<Channel, IdentityStamp>>> {
        let stamp = IdentityStamp { identity: self.identity.clone(), target, at_any_level: false };
        Some(ForwardingClient::with_interceptor(self.channels(target)?.clients.clone(), stamp))
    }

    /// Returns a client that a peer answers even if it is too old for the cluster: for asking who it is.
    pub(super) fn peer_at_any_level(&self, target: NodeId) -> Option<Peer> {
        Some(self.client(target, self.channels(target)?.raft.first(), true))
    }

    /// Returns this node's id.
    pub(super) fn node(&self) -> NodeId {
        self.identity.current().node
    }

    /// Returns this node, and the members whose last heartbeat is no older than this.
    pub(super) fn heard_within(&self, time: Duration) -> BTreeSet<NodeId> {
        let (this, now, heard_at) = (self.node(), self.env.clock().monotonic(), self.heard_at.current());
        let heard = heard_at.iter().filter(|(_, at)| now.saturating_sub(**at) <= time);
        heard.map(|(node, _)| *node).chain([this]).collect()
    }

    /// Returns the highest feature level that this node knows the cluster to have: from its catalog, its data directory
    /// or its peers.
    #[doc(hidden)]
    pub fn cluster_level(&self) -> FeatureLevel {
        self.identity.current().cluster_level
    }

    /// Returns the cluster's id [as peers see it](crate::cluster_ids).
    #[doc(hidden)]
    pub fn cluster_id(&self) -> String {
        self.identity.current().cluster_id.clone().unwrap_or_default()
    }

    /// Returns this node's identity.
    pub(super) fn identity(&self) -> Identity {
        self.identity.current().clone()
    }

    /// Returns the address at which a node is reached.
    pub(super) fn address(&self, node: NodeId) -> Option<String> {
        self.channels(node).map(|peer| peer.address.clone())
    }

    fn client(&self, target: NodeId, channel: Channel, at_any_level: bool) -> Peer {
        let outgoing = IdentityStamp { identity: self.identity.clone(), target, at_any_level };
        PeerClient::with_interceptor(channel, outgoing)
            .max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX)
    }

    /// Returns the connection for client calls that are forwarded to a node.
    pub fn clients(&self, node: NodeId) -> Option<Channel> {
        self.channels(node).map(|peer| peer.clients.clone())
    }
}

impl PeerChannels {
    fn new(
        env: &Env,
        tls: Option<&NodeTls>,
        node: NodeId,
        address: &str,
    ) -> Result<Arc<Self>, tonic::transport::Error> {
        let (dialer, endpoint) =
            (Dialer::new(env.network(), CONNECT_TIMEOUT, tls, Some(node)), endpoint(address)?);
        let (route, rerouted, refusals) = Default::default();
        let threads = Handle::current().metrics().num_workers();
        let dial = || dialer.until(&rerouted).dial(&endpoint);
        let (raft, bulk, clients) = (Arc::new(RaftChannels::new(threads, dial)), dial(), dial());
        let address = address.to_owned();
        Ok(Arc::new(Self {
            address,
            endpoint,
            dialer,
            threads,
            route,
            rerouted,
            raft,
            bulk,
            clients,
            refusals,
        }))
    }
}

/// Whether an address is `host:port`. The host may be a name, which is looked up whenever a connection is made.
pub fn is_host_and_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .executor(Spawner)
        .http2_keep_alive_interval(KEEPALIVE_EVERY)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}
