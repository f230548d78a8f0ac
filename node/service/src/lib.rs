//! The service layer: a node's client calls, independent of protocol.
//!
//! A listener decodes a request, describes its caller in a [`RequestContext`], calls the [`Service`], and maps the
//! result or [`Error`] to its protocol. Logins, permissions, quotas, name resolution, partitions, topics, admission and
//! forwarding to the leader all happen here.
//!
//! Requests and responses are the schema's messages as plain data; batches stay encoded.

mod backup;
pub mod browse_page;
mod calls;
mod consume;
mod in_flight;
mod internal_client;
pub mod listener;
pub mod meter;
mod publish;
mod redrive;
mod restore;
mod search;
mod slot;
mod stopping;
pub mod subscription;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use skein_node_auth::Authenticator;
pub use skein_node_config::ServiceLimits;
use skein_node_config::{AuthConfig, PlacementConfig};
pub use skein_node_core::broker::{Acls, Labelled, Labels, Traffic};
use skein_node_env::{tasks::boxed, telemetry::Metrics};
pub use skein_node_service_admin::ListedConnection;
use skein_node_service_admin::{
    AccessAdmin, BacklogAdmin, ClusterAdmin, ConnectionAdmin, DryRuns, EnrollmentAdmin, GroupAdmin,
    HealthAdmin, HistoryAdmin, InvitationAdmin, LogSize, NodeAdmin, OverviewAdmin, PlacementAdmin,
    PolicyAdmin, QueueAdmin, QueueDeclarations, SecurityAdmin, TopicAdmin, TransactionAdmin,
};
#[doc(hidden)]
pub use skein_node_service_admin::{DeadLetterSources, checked_acl};
#[doc(hidden)]
pub use skein_node_service_base::time_slice::TimeSlice;
pub use skein_node_service_base::{
    Activities, Admission, Charge, Charged, DeliveryBudget, Effect, Error, ErrorKind, GroupStats,
    NodeHandles, Origin, OverBudget, Principal, QueueStats, QueueTraffic, RequestContext, Requests,
    Responses, RoutingTables, StreamLimit, WriteBacklog, channel_stats, connection_stats, regex,
};
use skein_node_service_base::{
    guard::Guard, partition::Expansion, quota::Quotas, router::Router, transactions::Transactions,
};
pub use skein_node_service_kafka::api as kafka;
use skein_node_service_kafka::{KafkaService, UnguardedCalls};

use self::{
    backup::BackupReads,
    consume::ConsumeService,
    publish::PublishService,
    redrive::{Redriver, Rounds},
    restore::Restorer,
};
pub use self::{
    calls::{FailoverBy, OpenConnection},
    publish::{PublishOutcomes, Publisher, Refusal, ReplyMailbox, UNROUTED},
    slot::ServiceSlot,
};

/// All calls of one node. Its parts are private, so that no listener gets around the guard.
pub struct Service {
    guard: Arc<Guard>,
    quotas: Arc<Quotas>,
    transactions: Transactions,
    publishing: PublishService,
    consuming: ConsumeService,
    redriver: Redriver,
    queues: QueueAdmin,
    declarations: Arc<QueueDeclarations>,
    policies: PolicyAdmin,
    groups: GroupAdmin,
    topics: TopicAdmin,
    cluster: ClusterAdmin,
    health: HealthAdmin,
    overview: OverviewAdmin,
    backlogs: BacklogAdmin,
    open_transactions: TransactionAdmin,
    history: HistoryAdmin,
    clients: ConnectionAdmin,
    nodes: NodeAdmin,
    placement: PlacementAdmin,
    invitations: InvitationAdmin,
    enrollment: EnrollmentAdmin,
    access: AccessAdmin,
    security: SecurityAdmin,
    backups: BackupReads,
    restorer: Restorer,
    dry_runs: DryRuns,
    kafka: UnguardedCalls,
    kafka_clients: Arc<KafkaService>,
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
        let transactions = Transactions::new(&handles, &router);
        let groups = GroupAdmin::new(&handles, &router, &expansion);
        let publishing = PublishService::new(&handles, &router, &expansion, &streams, &quotas, &transactions);
        let queues = QueueAdmin::new(&handles, &router, &expansion);
        let declarations = Arc::new(QueueDeclarations::new(&handles, &router));
        let access = AccessAdmin::new(&handles, &router, auth, authenticator.passwords());
        let security = SecurityAdmin::new(&handles, &router, auth, &authenticator);
        let guard = Arc::new(Guard::new(&handles, &router, auth, authenticator, Arc::clone(&quotas)));
        let (kafka_clients, kafka) = skein_node_service_kafka::assemble(
            &handles,
            &router,
            &guard,
            &quotas,
            &deliveries,
            &queues,
            &transactions,
        );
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
            health: HealthAdmin::new(&handles),
            overview: OverviewAdmin::new(&handles, &router, Arc::new(kafka.clone())),
            backlogs: BacklogAdmin::new(&handles, &router, Arc::new(kafka.clone())),
            open_transactions: TransactionAdmin::new(&handles, &router, &transactions),
            history: history(&handles, &router, kafka.clone(), Arc::clone(&kafka_clients)),
            clients: ConnectionAdmin::new(&handles, &router),
            nodes: NodeAdmin::new(&handles, &router),
            placement: PlacementAdmin::new(&handles, &router),
            invitations: InvitationAdmin::new(&handles, &router),
            enrollment: EnrollmentAdmin::new(&handles, &router, auth),
            backups: BackupReads::new(&handles, &router, &streams, &transactions),
            restorer: Restorer { handles: Arc::clone(&handles), router, kafka: kafka.clone() },
            dry_runs: DryRuns::new(&handles, &guard, &declarations),
            queues,
            declarations,
            access,
            security,
            kafka,
            kafka_clients,
            guard,
            quotas,
            transactions,
            streams,
            deliveries,
            handles,
        }
    }

    /// Sets the node's zone, the planner's settings, and how the log is measured.
    #[doc(hidden)]
    pub fn configure_placement(&mut self, config: PlacementConfig, log_size: LogSize) {
        self.placement.configure(config, log_size);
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
            self.transactions.run(),
            self.history.run(),
            self.placement.run(),
            self.clients.run(),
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

    /// Adds the metrics of refusals, transactions and placement.
    pub fn register_metrics(&self, metrics: &Metrics) {
        self.guard.register_metrics(metrics);
        self.quotas.register_metrics(metrics);
        self.placement.register_metrics(metrics);
        self.transactions.register_metrics(metrics);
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
        &self.kafka_clients
    }
}

fn history(
    handles: &Arc<NodeHandles>,
    router: &Router,
    readers: UnguardedCalls,
    kafka: Arc<KafkaService>,
) -> HistoryAdmin {
    HistoryAdmin::new(
        handles,
        router,
        Arc::new(readers),
        Box::new(move |count| {
            let kafka = Arc::clone(&kafka);
            Box::pin(async move { kafka.lags().groups_by_lag(count).await })
        }),
    )
}
