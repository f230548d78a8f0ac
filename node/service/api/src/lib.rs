//! The service layer: a node's client calls, independent of protocol.
//!
//! A listener decodes a request, describes its caller in a [`RequestContext`], calls the [`Service`] or the service of
//! its protocol, and maps the result or [`Error`] to that protocol. Logins, permissions, quotas, name resolution,
//! partitions, topics, admission and forwarding to the leader all happen behind this crate, which is the only part of
//! the service that listeners depend on.
//!
//! Requests and responses are the schema's messages as plain data; batches stay encoded.

mod audit;
mod compat;
mod connections;
mod internal_client;
pub mod listener;
mod parts;
mod slot;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use skein_node_auth::Authenticator;
use skein_node_config::{AuthConfig, NodeConfig, PlacementConfig};
pub use skein_node_config::{ListenerPolicy, ServiceLimits};
pub use skein_node_core::broker::{Acls, Labelled, Labels, Traffic};
use skein_node_env::{
    tasks::{TaskGroup, boxed},
    telemetry::Metrics,
};
pub use skein_node_service_admin::ListedConnection;
use skein_node_service_admin::LogSize;
use skein_node_service_amqp::AmqpDeps;
#[doc(hidden)]
pub use skein_node_service_amqp::QueueDetails;
pub use skein_node_service_amqp::{
    AmqpService, DeadLetterSources, PublishOutcomes, Publisher, Refusal, subscription,
};
use skein_node_service_archive::{Archiver, NodeArchive};
use skein_node_service_base::Opaque;
#[doc(hidden)]
pub use skein_node_service_base::time_slice::TimeSlice;
pub use skein_node_service_base::{
    Activities, Admission, Charge, Charged, DeliveryBudget, Effect, Error, ErrorKind, GroupStats,
    NodeHandles, Origin, OverBudget, Principal, QueueStats, QueueTraffic, RequestContext, Requests,
    Responses, RoutingTables, StreamLimit, WriteBacklog, channel_stats, connection_stats, meter, regex,
};
use skein_node_service_kafka::KafkaService;
pub use skein_node_service_kafka::api as kafka;
use skein_node_service_native::ServiceParts;
pub use skein_node_service_native::{FailoverBy, NativeService, browse_page};
pub use skein_node_service_writer::{ReplyMailbox, UNROUTED};
use skein_node_tls::PortFiles;

pub use self::{connections::OpenConnection, slot::ServiceSlot};

/// The service of one node: logins, connections, and a service for each protocol. Its parts are private, so that no
/// listener gets around the guard.
pub struct Service {
    parts: Opaque<ServiceParts>,
    native: NativeService,
    amqp: Opaque<AmqpService>,
    kafka: Opaque<KafkaService>,
    streams: StreamLimit,
    deliveries: DeliveryBudget,
}

impl Service {
    /// Creates the service of a running node that has no `[auth]`.
    pub fn new(handles: Arc<NodeHandles>, limits: ServiceLimits) -> Self {
        let auth = AuthConfig::default();
        let authenticator = Authenticator::new(handles.connections.env(), &auth).expect("it reads no file");
        Self::with_auth(handles, limits, &auth, authenticator)
    }

    /// Creates the service of a running node.
    pub fn with_auth(
        handles: Arc<NodeHandles>,
        limits: ServiceLimits,
        auth: &AuthConfig,
        authenticator: Authenticator,
    ) -> Self {
        let (parts, kafka) = parts::build(handles, limits, auth, authenticator);
        Self::of(parts, kafka)
    }

    /// Like [`Self::with_auth`], with the node's zone, the planner's settings, and a way to measure the log.
    #[doc(hidden)]
    pub fn with_placement(
        handles: Arc<NodeHandles>,
        limits: ServiceLimits,
        auth: &AuthConfig,
        authenticator: Authenticator,
        placement: PlacementConfig,
        log_size: LogSize,
    ) -> Self {
        let (mut parts, kafka) = parts::build(handles, limits, auth, authenticator);
        parts.placement = parts.placement.configured(placement, log_size);
        Self::of(parts, kafka)
    }

    fn of(parts: ServiceParts, kafka: Arc<KafkaService>) -> Self {
        let ServiceParts { handles, router, quotas, publishing, consuming, declarations, policies, .. } =
            &parts;
        let topics = &parts.declared_topics;
        let deps =
            AmqpDeps { handles, router, quotas, publishing, consuming, declarations, topics, policies };
        let amqp = Arc::new(AmqpService::new(&parts.guard, &deps)).into();
        let (parts, kafka) = (Opaque::from(Arc::new(parts)), kafka.into());
        let (streams, deliveries) = (parts.streams.clone(), parts.deliveries.clone());
        Self { native: NativeService::new(parts.clone()), amqp, kafka, streams, deliveries, parts }
    }

    /// Returns the calls of Skein's own protocol.
    pub const fn native(&self) -> &NativeService {
        &self.native
    }

    /// Returns the calls of AMQP's clients, and those on declarations and policies.
    pub const fn amqp(&self) -> &Opaque<AmqpService> {
        &self.amqp
    }

    /// Returns the calls of Kafka's clients.
    #[doc(hidden)]
    pub fn kafka(&self) -> &KafkaService {
        &self.kafka
    }

    /// Ends streams that have lost their rights, keeps quotas and policies, and resets passwords. Never returns.
    pub async fn run(self: Arc<Self>, data_dir: PathBuf) {
        tokio::join!(
            self.parts.guard.catch_up_once(),
            self.parts.guard.revoke_continually(),
            self.parts.quotas.follow(&self.parts.handles),
            Box::pin(self.parts.declarations.run()),
            Box::pin(self.parts.policies.run()),
            self.parts.kafka.run(),
            self.parts.transactions.run(),
            self.parts.history.run(),
            self.parts.placement.run(),
            self.parts.clients.run(),
            Box::pin(self.parts.access.reconcile(data_dir)),
        );
    }

    /// Begins to take part in the archive, if the node has one.
    #[doc(hidden)]
    pub fn start_archive(
        &self,
        config: &NodeConfig,
        metrics: &Metrics,
        tasks: &TaskGroup,
        on_fenced: Box<dyn FnOnce() + Send>,
    ) {
        let ServiceParts { archive, handles, router, .. } = &*self.parts;
        let Some(settings) = config.archive.clone() else {
            return tasks.spawn(NodeArchive::keep_writable(Arc::clone(handles)));
        };
        archive.start(
            Archiver::new(handles, router, settings, config.base.log.segment_bytes),
            metrics,
            tasks,
            on_fenced,
        );
    }

    /// Whether this node's configuration has an archive.
    #[doc(hidden)]
    pub fn has_archive(&self) -> bool {
        self.parts.handles.shards.cold().is_connected()
    }

    /// Gives the other nodes the traffic that the history lacks yet. For a node that stops, once it no longer leads.
    #[doc(hidden)]
    #[boxed]
    pub async fn hand_over_history(&self) {
        self.parts.history.hand_over().await;
    }

    /// Waits until a new cluster has the administrator that the node's settings ask for.
    #[boxed]
    pub async fn wait_first_admin(&self) {
        self.parts.access.wait_first_admin().await;
    }

    /// Records the node's listen addresses, and logs a warning for each missing protection.
    pub fn warn_if_open(&self, listeners: impl IntoIterator<Item = SocketAddr>) {
        self.parts.security.announce(listeners);
    }

    /// Records the certificates of the ports for clients, and the warnings about those ports.
    #[doc(hidden)]
    pub fn describe_ports(&self, files: PortFiles, warnings: Vec<String>) {
        self.parts.security.describe_ports(files, warnings);
    }

    /// Adds the metrics of refusals, transactions and placement.
    pub fn register_metrics(&self, metrics: &Metrics) {
        self.parts.guard.register_metrics(metrics);
        self.parts.quotas.register_metrics(metrics);
        self.parts.placement.register_metrics(metrics);
        self.parts.transactions.register_metrics(metrics);
    }

    /// Returns the use of each limit of the catalog and the shards that this node leads, by what is nearest to it.
    #[doc(hidden)]
    pub fn limit_usage(&self) -> Vec<skein_node_core::broker::LimitUsage> {
        let (handles, mut all) = (&self.parts.handles, Vec::new());
        if handles.groups.catalog().is_leader() {
            let now_ms = handles.clock.wall_ms();
            all = handles.groups.catalog().replica().with_catalog(|catalog| catalog.limit_usage(now_ms));
            all.extend(self.parts.quotas.stored_usage());
        }
        for group in handles.groups.iter().skip(1).filter(|group| group.is_leader()) {
            all.extend(group.replica().with_messages(|shard| shard.limit_usage()));
        }
        all.sort_by(|left, right| left.limit.cmp(right.limit).then(right.ratio.total_cmp(&left.ratio)));
        all.dedup_by_key(|usage| usage.limit);
        all
    }

    /// Counts the open streams.
    pub const fn streams(&self) -> &StreamLimit {
        &self.streams
    }

    /// Counts the memory of deliveries.
    pub const fn deliveries(&self) -> &DeliveryBudget {
        &self.deliveries
    }
}
