//! Connections to the other nodes: opened on first use, and reopened automatically.

use std::{
    collections::BTreeMap,
    error::Error as _,
    iter,
    sync::{PoisonError, RwLock},
    time::Duration,
};

use skein_node_core::broker::NodeAddresses;
use skein_node_env::{Env, telemetry::LogLimit, watches::ReadWatch as _};
use skein_node_tls::{self as tls, NodeTls};
use skein_proto::{
    ids::NodeId,
    limits::{CONNECTION_WINDOW_BYTES, LARGE_GRPC_MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES},
    peer::{HelloRequest, forwarding_client::ForwardingClient, peer_client::PeerClient},
};
use tokio::sync::watch;
use tonic::{
    Code, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

use super::{Identity, Members, dial::Dialer, identity_check::IdentityStamp, probe};

/// A peer that does not accept a connection within this time is down, or might as well be.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the answer to a call. By default, followers wait about as long before they elect another
/// leader: by then another node has asked.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);

/// A silent connection is probed this often, and closed if no answer comes: streams have no deadline of their own.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Connections to every other node.
pub struct Connections {
    env: Env,
    tls: Option<NodeTls>,
    identity: watch::Receiver<Identity>,
    members: watch::Sender<Members>,
    peers: RwLock<BTreeMap<NodeId, PeerChannels>>,
    /// When the last heartbeat of each node arrived, by the monotonic clock.
    heard_at: watch::Sender<BTreeMap<NodeId, Duration>>,
}

/// A client for calls to a peer, which marks each call with the node that it is meant for.
pub type Peer = PeerClient<InterceptedService<Channel, IdentityStamp>>;

#[derive(Clone)]
struct PeerChannels {
    address: String,
    raft: Channel,
    /// For large transfers that can wait, so that raft never waits behind them.
    bulk: Channel,
    clients: Channel,
    refusals: LogLimit,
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
        })
    }

    /// Returns the environment of the node.
    #[must_use]
    pub const fn env(&self) -> &Env {
        &self.env
    }

    /// Returns the node's certificates. `None` if it speaks only plain text.
    #[must_use]
    pub const fn tls(&self) -> Option<&NodeTls> {
        self.tls.as_ref()
    }

    /// Whether something accepts a connection at `host:port` in time. It need not be a member.
    pub async fn is_listening(&self, address: &str, within: Duration) -> bool {
        probe::connect(self.env.network().as_ref(), address, within).await.is_some()
    }

    /// Whether no process answers at a node's address. One that takes a connection and says nothing is not gone.
    pub async fn is_gone(&self, node: NodeId, within: Duration) -> bool {
        let Some(address) = self.address(node) else { return false };
        probe::probe(self.env.network().as_ref(), &address, within, within).await == probe::ProbeResult::Gone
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
    #[must_use]
    pub fn members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }

    /// Sets the nodes that the cluster has now. Keeps the connections to nodes whose address did not change.
    pub fn set_members(&self, members: Members) {
        let known = |(id, member): (&NodeId, &NodeAddresses)| {
            let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(known) = peers.get(id).filter(|known| known.address == member.grpc) {
                return Some((*id, known.clone()));
            }
            let made = PeerChannels::new(&self.env, self.tls(), *id, &member.grpc);
            if let Err(error) = &made {
                tracing::error!(node = %id, address = member.grpc, %error, "the address of a node is malformed");
            }
            Some((*id, made.ok()?))
        };
        let peers = members.iter().filter_map(known).collect();
        *self.peers.write().unwrap_or_else(PoisonError::into_inner) = peers;
        self.heard_at.send_modify(|heard_at| heard_at.retain(|node, _| members.contains_key(node)));
        self.members.send_if_modified(|known| {
            let has_changed = *known != members;
            *known = members;
            has_changed
        });
    }

    /// Returns when the last heartbeat of a node arrived, by the monotonic clock.
    #[must_use]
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

    fn channels(&self, node: NodeId) -> Option<PeerChannels> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Returns a client for calls to a peer. `None` if the node is not known.
    #[must_use]
    pub fn peer(&self, target: NodeId) -> Option<Peer> {
        Some(self.client(target, self.channels(target)?.raft, false))
    }

    /// Returns a client for large transfers to a peer. `None` if the node is not known.
    #[must_use]
    pub fn bulk(&self, target: NodeId) -> Option<Peer> {
        Some(self.client(target, self.channels(target)?.bulk, false))
    }

    /// Returns a client on the connection for forwarded calls, which raft does not share. `None` if the node is not
    /// known.
    pub(super) fn forwarding(
        &self,
        target: NodeId,
    ) -> Option<ForwardingClient<InterceptedService<Channel, IdentityStamp>>> {
        let stamp = IdentityStamp { identity: self.identity.clone(), target, at_any_level: false };
        Some(ForwardingClient::with_interceptor(self.channels(target)?.clients, stamp))
    }

    /// Returns a client that a peer answers even if it is too old for the cluster: for asking who it is.
    pub(super) fn peer_at_any_level(&self, target: NodeId) -> Option<Peer> {
        Some(self.client(target, self.channels(target)?.raft, true))
    }

    /// Returns this node's identity.
    pub(super) fn identity(&self) -> Identity {
        self.identity.current().clone()
    }

    /// Returns the address at which a node is reached.
    pub(super) fn address(&self, node: NodeId) -> Option<String> {
        self.channels(node).map(|peer| peer.address)
    }

    fn client(&self, target: NodeId, channel: Channel, at_any_level: bool) -> Peer {
        let outgoing = IdentityStamp { identity: self.identity.clone(), target, at_any_level };
        PeerClient::with_interceptor(channel, outgoing)
            .max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX)
    }

    /// Returns the connection for client calls that are forwarded to a node.
    #[must_use]
    pub fn clients(&self, node: NodeId) -> Option<Channel> {
        self.channels(node).map(|peer| peer.clients)
    }
}

impl PeerChannels {
    fn new(
        env: &Env,
        tls: Option<&NodeTls>,
        node: NodeId,
        address: &str,
    ) -> Result<Self, tonic::transport::Error> {
        let (dialer, endpoint) =
            (Dialer::new(env.network(), CONNECT_TIMEOUT, tls, Some(node)), endpoint(address)?);
        let [raft, bulk, clients] = [(); 3].map(|()| dialer.dial(&endpoint));
        Ok(Self { address: address.to_owned(), raft, bulk, clients, refusals: LogLimit::default() })
    }
}

/// Whether an address is `host:port`. The host may be a name, which is looked up whenever a connection is made.
#[must_use]
pub fn is_host_and_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .http2_keep_alive_interval(KEEPALIVE_EVERY)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}
