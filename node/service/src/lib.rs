//! The service layer: a node's client calls, independent of protocol.
//!
//! A listener decodes a request, describes its caller in a [`RequestContext`], calls the [`Service`], and maps the
//! result or [`Error`] to its protocol. Logins, permissions, quotas, name resolution, partitions, topics, admission and
//! forwarding to the leader all happen here.
//!
//! Requests and responses are the schema's messages as plain data; batches stay encoded.

mod admin;
mod admission;
mod backup;
pub mod browse_page;
mod calls;
mod catch_up;
mod consume;
mod context;
mod error;
mod errors;
mod failover;
mod feature_levels;
mod filter;
mod forwarding;
mod guard;
mod handles;
mod in_flight;
mod internal_client;
pub mod kafka;
pub mod listener;
pub mod meter;
mod partition;
mod position;
mod publish;
mod quota;
mod redrive;
pub mod regex;
mod resolver;
mod response_size;
mod restore;
mod retry;
mod router;
mod shards;
mod slot;
mod stats;
mod status;
mod stopping;
mod stream;
pub mod subscription;
mod wildcards;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use skein_node_auth::Authenticator;
use skein_node_config::AuthConfig;
pub use skein_node_config::ServiceLimits;
pub use skein_node_core::broker::Traffic;
use skein_node_env::{tasks::boxed, telemetry::Metrics};

pub use self::{
    admin::ListedConnection,
    admission::{Admission, Charge, Charged, DeliveryBudget, OverBudget, StreamLimit, WriteBacklog},
    calls::{FailoverBy, OpenConnection},
    context::{Origin, Principal, RequestContext},
    error::{Effect, Error, ErrorKind},
    handles::{Activities, NodeHandles},
    publish::{Finished, Publisher, Refusal, ReplyMailbox, RoutingTables, UNROUTED},
    slot::ServiceSlot,
    stats::{GroupStats, QueueStats, QueueTraffic},
    stream::{Requests, Responses},
};
use self::{
    admin::{
        AccessAdmin, ClusterAdmin, ConnectionAdmin, DryRuns, EnrollmentAdmin, GroupAdmin, InvitationAdmin,
        NodeAdmin, OverviewAdmin, PolicyAdmin, QueueAdmin, QueueDeclarations, SecurityAdmin, TopicAdmin,
    },
    backup::BackupReads,
    consume::ConsumeService,
    guard::Guard,
    kafka::{KafkaService, NativeCalls},
    partition::Expansion,
    publish::PublishService,
    quota::Quotas,
    redrive::{Redriver, Rounds},
    restore::Restorer,
    router::Router,
};

/// All calls of one node. Its parts are private, so that no listener gets around the guard.
pub struct Service {
    guard: Arc<Guard>,
    quotas: Arc<Quotas>,
    publishing: PublishService,
    consuming: ConsumeService,
    redriver: Redriver,
    queues: QueueAdmin,
    declarations: Arc<QueueDeclarations>,
    policies: PolicyAdmin,
    groups: GroupAdmin,
    topics: TopicAdmin,
    cluster: ClusterAdmin,
    overview: OverviewAdmin,
    clients: ConnectionAdmin,
    nodes: NodeAdmin,
    invitations: InvitationAdmin,
    enrollment: EnrollmentAdmin,
    access: AccessAdmin,
    security: SecurityAdmin,
    backups: BackupReads,
    restorer: Restorer,
    dry_runs: DryRuns,
    kafka: NativeCalls,
    streams: StreamLimit,
    deliveries: DeliveryBudget,
    handles: Arc<NodeHandles>,
}

impl Service {
    /// Creates the service of a running node that has no `[auth]`.
    #[must_use]
    pub fn new(handles: Arc<NodeHandles>, limits: ServiceLimits) -> Self {
        let auth = AuthConfig::default();
        let authenticator = Authenticator::new(handles.connections.env(), &auth).expect("it reads no file");
        Self::with_auth(handles, limits, &auth, authenticator)
    }

    /// Creates the service of a running node.
    #[must_use]
    pub fn with_auth(
        handles: Arc<NodeHandles>,
        limits: ServiceLimits,
        auth: &AuthConfig,
        authenticator: Authenticator,
    ) -> Self {
        let (router, expansion) = (Router::new(&handles), Expansion::new(&handles));
        let streams = StreamLimit::new(limits.streams_max);
        let deliveries = DeliveryBudget::new(limits.delivery_bytes_max);
        let quotas = Arc::new(Quotas::new(&handles, &router));
        let groups = GroupAdmin::new(&handles, &router, &expansion);
        let publishing = PublishService::new(&handles, &router, &expansion, &streams, &quotas);
        let queues = QueueAdmin::new(&handles, &router, &expansion);
        let declarations = Arc::new(QueueDeclarations::new(&handles, &router));
        let access = AccessAdmin::new(&handles, &router, auth, authenticator.passwords());
        let security = SecurityAdmin::new(&handles, &router, auth, &authenticator);
        let guard = Arc::new(Guard::new(&handles, auth, authenticator, Arc::clone(&quotas)));
        let kafka = NativeCalls(Arc::new(KafkaService::new(
            &handles,
            &router,
            &guard,
            &quotas,
            &deliveries,
            &queues,
        )));
        Self {
            redriver: Redriver {
                handles: Arc::clone(&handles),
                guard: Arc::clone(&guard),
                quotas: Arc::clone(&quotas),
                declarations: Arc::clone(&declarations),
                rounds: Rounds::new(&handles, &router, &publishing),
            },
            publishing,
            consuming: ConsumeService::new(&handles, &router, &expansion, &groups, &streams, &deliveries),
            policies: PolicyAdmin::new(&handles, &router),
            groups,
            topics: TopicAdmin::new(&handles, &router),
            cluster: ClusterAdmin::new(&handles, &router, &streams),
            overview: OverviewAdmin::new(&handles, &router),
            clients: ConnectionAdmin::new(&handles, &router),
            nodes: NodeAdmin::new(&handles, &router),
            invitations: InvitationAdmin::new(&handles, &router),
            enrollment: EnrollmentAdmin::new(&handles, &router, auth),
            backups: BackupReads::new(&handles, &router, &streams),
            restorer: Restorer { handles: Arc::clone(&handles), router, kafka: kafka.clone() },
            dry_runs: DryRuns::new(&handles, &guard, &declarations),
            queues,
            declarations,
            access,
            security,
            kafka,
            guard,
            quotas,
            streams,
            deliveries,
            handles,
        }
    }

    /// Ends streams that have lost their rights, keeps quotas and policies, and resets passwords. Never returns.
    pub async fn run(self: Arc<Self>, data_dir: PathBuf) {
        tokio::join!(
            self.guard.catch_up_once(),
            self.guard.revoke_continually(),
            self.quotas.follow(&self.handles),
            Box::pin(self.declarations.run()),
            Box::pin(self.policies.run()),
            self.kafka.run(),
            Box::pin(self.access.reconcile(data_dir)),
        );
    }

    /// Waits until a new cluster has the administrator that the node's settings ask for.
    #[boxed]
    pub async fn wait_first_admin(&self) {
        self.access.wait_first_admin().await;
    }

    /// Records the node's listen addresses, and logs a warning for each missing protection.
    pub fn warn_if_open(&self, listeners: impl IntoIterator<Item = SocketAddr>) {
        self.security.announce(listeners);
    }

    /// Adds the counters of refusals.
    pub fn register_metrics(&self, metrics: &Metrics) {
        self.guard.register_metrics(metrics);
        self.quotas.register_metrics(metrics);
    }

    /// Counts the open streams.
    #[must_use]
    pub const fn streams(&self) -> &StreamLimit {
        &self.streams
    }

    /// Counts the memory of deliveries.
    #[must_use]
    pub const fn deliveries(&self) -> &DeliveryBudget {
        &self.deliveries
    }

    /// Returns the calls of Kafka's clients.
    #[doc(hidden)]
    pub fn kafka(&self) -> &KafkaService {
        &self.kafka.0
    }
}
