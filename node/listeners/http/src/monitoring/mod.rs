//! Health and metrics over HTTP, for probes, scrapers and autoscalers. The routes include RabbitMQ's management API.

mod health;
mod kafka_groups;
mod login;
mod metrics;
mod queues;
mod rabbitmq_metrics;
mod scrape;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::StatusCode,
    middleware,
    routing::{any, get},
    serve::Listener,
};
use skein_node_env::{lock::Mutex, telemetry::Metrics, watches::ReadWatch as _};
use skein_node_raft::RaftGroup;
use skein_node_service::{NodeHandles, Service, ServiceSlot};
use skein_node_storage::log::Log;
use skein_node_tls::PortFiles;
use skein_proto::ids::ShardId;

use crate::rabbitmq::{self, GuestRule, Management};

/// The state that the handlers read.
#[derive(Clone)]
pub struct HttpState {
    /// The parts of the node.
    pub api: Arc<NodeHandles>,
    /// The node's log.
    pub log: Log,
    pub(crate) clients: Option<ServiceSlot>,
    metrics: Metrics,
    /// Those of the AMQP listener, under RabbitMQ's names.
    rabbitmq_metrics: Metrics,
    /// The shards whose replicas must still catch up after this node's start; `None` for all. Others may come and go.
    behind: Arc<Mutex<Option<BTreeSet<ShardId>>>>,
    pub(crate) management: Arc<Management>,
    pub(crate) admits_guest: GuestRule,
    pub(crate) listeners: Arc<[(&'static str, SocketAddr)]>,
    port_files: PortFiles,
}

impl HttpState {
    /// Returns the state of a node that has just started.
    pub fn new(api: Arc<NodeHandles>, log: Log) -> Self {
        Self {
            api,
            log,
            clients: None,
            metrics: Metrics::default(),
            rabbitmq_metrics: Metrics::default(),
            behind: Arc::default(),
            management: Arc::default(),
            listeners: Arc::default(),
            port_files: PortFiles::default(),
            admits_guest: Arc::new(|address: SocketAddr| address.ip().to_canonical().is_loopback()),
        }
    }

    /// Sets from which addresses `guest` may use the management API. Default: from loopback.
    #[must_use]
    pub fn admitting_guests(self, from: impl Fn(SocketAddr) -> bool + Send + Sync + 'static) -> Self {
        Self { admits_guest: Arc::new(from), ..self }
    }

    /// Sets the listeners that the management API reports.
    #[doc(hidden)]
    #[must_use]
    pub fn listening_on(self, http: SocketAddr, amqp: Option<SocketAddr>) -> Self {
        let listeners = amqp.map(|address| ("amqp", address)).into_iter().chain([("http", http)]).collect();
        Self { listeners, ..self }
    }

    /// Adds listeners, with their protocols, to those that the management API reports.
    #[doc(hidden)]
    #[must_use]
    pub fn also_listening_on(self, more: impl Iterator<Item = (&'static str, SocketAddr)>) -> Self {
        Self { listeners: self.listeners.iter().copied().chain(more).collect(), ..self }
    }

    /// Makes `/metrics` include the certificates of the ports for clients.
    #[doc(hidden)]
    #[must_use]
    pub fn with_port_files(self, port_files: PortFiles) -> Self {
        Self { port_files, ..self }
    }

    /// Makes `/metrics` include a registry, to which listeners and other parts can add at any time.
    #[must_use]
    pub fn with_metrics(self, metrics: Metrics) -> Self {
        Self { metrics, ..self }
    }

    /// Makes `/metrics/rabbitmq` include a registry.
    #[doc(hidden)]
    #[must_use]
    pub fn with_rabbitmq_metrics(self, rabbitmq_metrics: Metrics) -> Self {
        Self { rabbitmq_metrics, ..self }
    }

    /// Makes the node ready only once it answers clients.
    #[must_use]
    pub fn waiting_for(self, clients: ServiceSlot) -> Self {
        Self { clients: Some(clients), ..self }
    }
}

/// Serves until `stop` ends.
///
/// # Errors
/// When accepting connections fails for good.
pub async fn serve<L: Listener<Addr: std::fmt::Debug>>(
    listener: L,
    state: HttpState,
    stop: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    axum::serve(listener, router(state)).with_graceful_shutdown(stop).await
}

/// Returns the routes. They tell callers apart by their addresses if requests have a `ConnectInfo<SocketAddr>`.
pub fn router(state: HttpState) -> Router {
    Router::new()
        .route("/metrics", get(metrics::metrics))
        .route("/metrics/rabbitmq", get(rabbitmq_metrics::aggregated))
        .route("/metrics/rabbitmq/per-object", get(rabbitmq_metrics::per_object))
        .route_layer(middleware::from_fn_with_state(state.clone(), login::require_monitor))
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/api/{*resource}", any(rabbitmq::serve))
        .with_state(state)
}

/// Whether the node is ready: every shard that is or should be on this node has a reachable leader or no quorum, its
/// replicas are whole and have caught up since it started, its disk has free space, and it is not sick or stopping.
///
/// `?exclude=disk` ignores free space. It is for load balancers, which must still let in the consumers that free some.
async fn ready(State(state): State<HttpState>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let excludes_disk = query.is_some_and(|query| query.split('&').any(|pair| pair == "exclude=disk"));
    let why = if excludes_disk { why_not_serving(&state) } else { why_not_ready(&state) };
    match why {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

pub(crate) fn why_not_ready(state: &HttpState) -> Option<String> {
    why_not_serving(state).or_else(|| why_disk_is_low(&state.api))
}

pub(crate) fn why_not_serving(HttpState { api, clients, behind, .. }: &HttpState) -> Option<String> {
    if *api.stopping.current() {
        return Some("the node is stopping".to_owned());
    }
    if let Some(why) = why_sick(api) {
        return Some(why);
    }
    let silent = api.sightings.current().silent.clone();
    let is_responsive = |leader| !silent.contains(&leader);
    let knows_permissions =
        || clients.as_ref().is_some_and(|slot| slot.service().is_ok_and(Service::knows_permissions));
    // No other node serves those either, and a load balancer must keep the nodes that serve the rest.
    let dead =
        if !api.is_cut_off() || knows_permissions() { api.shards_without_quorum() } else { BTreeSet::new() };
    let all_but = |is_well: &dyn Fn(&RaftGroup) -> bool| {
        let ill = api.groups.formed().filter(|group| !is_well(group) && !dead.contains(&group.shard()));
        let ill = ill.map(|group| group.shard()).filter(|shard| api.is_wanted_here(*shard));
        let ill: Vec<_> = ill.map(|shard| shard.to_string()).collect();
        (!ill.is_empty()).then(|| ill.join(", "))
    };
    if let Some(shards) = all_but(&|group| !group.is_recovering()) {
        return Some(format!(
            "recovering from a lost write in shard {shards}; the other replicas must be up"
        ));
    }
    if let Some(shards) = all_but(&|group| !group.is_rebuilding()) {
        return Some(format!("rebuilding shard {shards} from its leader"));
    }
    if let Some(shards) = all_but(&|group| group.leadership().current().leader.is_some_and(is_responsive)) {
        return Some(format!("no leader in shard {shards}"));
    }
    let pending = behind.lock().clone();
    let is_pending = |shard: &ShardId| pending.as_ref().is_none_or(|pending| pending.contains(shard));
    // A rolling restart must wait for this: until then, the next node may still be needed.
    if let Some(shards) = all_but(&|group| !is_pending(&group.shard()) || group.has_caught_up()) {
        return Some(format!("catching up in shard {shards}"));
    }
    *behind.lock() = Some(dead.iter().copied().filter(is_pending).collect());
    if clients.as_ref().is_some_and(|clients| !clients.is_open()) {
        return Some("the node is starting".to_owned());
    }
    None
}

pub(crate) fn why_disk_is_low(api: &NodeHandles) -> Option<String> {
    let disk = *api.disk.current();
    disk.is_low.then(|| {
        let (free, mark) = (disk.free_bytes, disk.resume_bytes());
        format!("the disk is nearly full: {free} bytes are free, and publishing resumes at {mark}")
    })
}

pub(crate) fn why_sick(api: &NodeHandles) -> Option<String> {
    health::sickness(&api.connections.health().current(), api.node)
}
