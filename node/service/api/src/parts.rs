//! Builds the parts of the service, and connects them.

use std::sync::Arc;

use skein_node_auth::Authenticator;
use skein_node_config::{AuthConfig, ServiceLimits};
use skein_node_service_admin::{
    AccessAdmin, BacklogAdmin, ClusterAdmin, ConnectionAdmin, EnrollmentAdmin, GroupAdmin, HealthAdmin,
    HistoryAdmin, InvitationAdmin, NodeAdmin, OverviewAdmin, PlacementAdmin, QueueAdmin, RecoveryAdmin,
    SecurityAdmin, TopicAdmin, TransactionAdmin, topology::TopologyWriter,
};
use skein_node_service_amqp::{PolicyAdmin, QueueDeclarations, TopicDeclarations};
use skein_node_service_archive::NodeArchive;
use skein_node_service_base::{
    DeliveryBudget, NodeHandles, StreamLimit, guard::Guard, partition::Expansion, quota::Quotas,
    router::Router, transactions::Transactions,
};
use skein_node_service_kafka::{KafkaDeps, KafkaService, UnguardedCalls};
use skein_node_service_native::{BackupReads, DryRuns, Redriver, Restorer, ServiceParts};
use skein_node_service_reader::ConsumeService;
use skein_node_service_writer::{PublishService, WritePath};

pub(crate) fn build(
    handles: Arc<NodeHandles>,
    limits: ServiceLimits,
    auth: &AuthConfig,
    authenticator: Authenticator,
) -> (ServiceParts, Arc<KafkaService>) {
    let (router, expansion) = (Router::new(&handles), Expansion::new(&handles));
    let streams = StreamLimit::new(limits.streams_max);
    let deliveries = DeliveryBudget::new(limits.delivery_bytes_max);
    let quotas = Arc::new(Quotas::new(&handles, &router));
    let path = Arc::new(WritePath::new(&handles, &quotas));
    let transactions = Transactions::new(&handles, &router);
    let groups = GroupAdmin::new(&handles, &router, &expansion);
    let publish = PublishService::new(&handles, &router, &expansion, &streams, &quotas, &transactions, &path);
    let queues = QueueAdmin::new(&handles, &router, &expansion);
    let declarations = Arc::new(QueueDeclarations::new(&handles, &router));
    let topology = Arc::new(TopologyWriter::new(&handles));
    let access = Arc::new(AccessAdmin::new(&handles, &router, auth, authenticator.passwords()));
    let security = SecurityAdmin::new(&handles, &router, auth, &authenticator);
    let guard = Arc::new(Guard::new(&handles, &router, auth, authenticator, Arc::clone(&quotas)));
    let deps = KafkaDeps {
        handles: &handles,
        router: &router,
        quotas: &quotas,
        path: &path,
        deliveries: &deliveries,
        queues: &queues,
        access: &access,
        transactions: &transactions,
    };
    let (kafka_clients, kafka) = skein_node_service_kafka::assemble(&guard, &deps);
    let parts = ServiceParts {
        redriver: Redriver::new(&handles, &router, &guard, &quotas, &declarations, &publish),
        publishing: publish,
        consuming: ConsumeService::new(&handles, &router, &expansion, &groups, &streams, &deliveries),
        policies: Arc::new(PolicyAdmin::new(&handles, &router)),
        groups,
        topics: TopicAdmin::new(&handles, &router, &topology),
        declared_topics: Arc::new(TopicDeclarations::new(&handles, &router, &topology, &declarations)),
        cluster: ClusterAdmin::new(&handles, &router, &streams),
        health: HealthAdmin::new(&handles),
        overview: OverviewAdmin::new(&handles, &router, Arc::new(kafka.clone())),
        backlogs: BacklogAdmin::new(&handles, &router, Arc::new(kafka.clone())),
        open_transactions: TransactionAdmin::new(&handles, &router, &transactions),
        history: history(&handles, &router, kafka.clone(), Arc::clone(&kafka_clients)),
        clients: ConnectionAdmin::new(&handles, &router),
        nodes: NodeAdmin::new(&handles, &router),
        recovery: RecoveryAdmin::new(&handles),
        placement: PlacementAdmin::new(&handles, &router),
        invitations: InvitationAdmin::new(&handles, &router),
        enrollment: EnrollmentAdmin::new(&handles, &router, auth),
        backups: BackupReads::new(&handles, &router, &streams, &transactions),
        archive: NodeArchive::default(),
        restorer: Restorer::new(&handles, &router, &path, &kafka),
        dry_runs: DryRuns::new(&handles, &guard, &declarations),
        queues,
        declarations,
        access,
        security,
        kafka,
        guard,
        quotas,
        transactions,
        streams,
        deliveries,
        handles,
        router,
    };
    (parts, kafka_clients)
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
