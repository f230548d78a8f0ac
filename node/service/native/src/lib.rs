//! The service behind Skein's own protocol, which gRPC and HTTP carry, and the calls that nodes forward to each other.
//!
//! Listeners get only the [`NativeService`].

#![allow(
    missing_docs,
    reason = "only the service uses this crate, so its items are documented like private ones"
)]

mod backup;
pub mod browse_page;
mod calls;
mod dry_run;
mod forwarded;
mod redrive;
mod restore;
mod search;
mod unary;
mod usage;

use std::sync::Arc;

use skein_node_service_admin::{
    AccessAdmin, BacklogAdmin, ClusterAdmin, ConnectionAdmin, EnrollmentAdmin, GroupAdmin, HealthAdmin,
    HistoryAdmin, InvitationAdmin, NodeAdmin, OverviewAdmin, PlacementAdmin, QueueAdmin, RecoveryAdmin,
    SecurityAdmin, TopicAdmin, TransactionAdmin,
};
use skein_node_service_amqp::{PolicyAdmin, QueueDeclarations, TopicDeclarations};
use skein_node_service_archive::NodeArchive;
use skein_node_service_base::{
    DeliveryBudget, NodeHandles, Opaque, StreamLimit, guard::Guard, quota::Quotas, router::Router,
    transactions::Transactions,
};
use skein_node_service_kafka::UnguardedCalls;
use skein_node_service_reader::ConsumeService;
use skein_node_service_writer::PublishService;

pub use self::{
    backup::BackupReads, calls::FailoverBy, dry_run::DryRuns, forwarded::serve_forwarded, redrive::Redriver,
    restore::Restorer,
};

/// The calls of one node for Skein's own protocol. Each passes the guard, and then goes to the part that serves it.
pub struct NativeService {
    parts: Opaque<ServiceParts>,
}

/// The parts that serve calls behind the guard. No listener may get them.
pub struct ServiceParts {
    pub guard: Arc<Guard>,
    pub quotas: Arc<Quotas>,
    pub transactions: Transactions,
    pub publishing: PublishService,
    pub consuming: ConsumeService,
    pub redriver: Redriver,
    pub queues: QueueAdmin,
    pub declarations: Arc<QueueDeclarations>,
    pub declared_topics: Arc<TopicDeclarations>,
    pub policies: Arc<PolicyAdmin>,
    pub groups: GroupAdmin,
    pub topics: TopicAdmin,
    pub cluster: ClusterAdmin,
    pub health: HealthAdmin,
    pub overview: OverviewAdmin,
    pub backlogs: BacklogAdmin,
    pub open_transactions: TransactionAdmin,
    pub history: HistoryAdmin,
    pub clients: ConnectionAdmin,
    pub nodes: NodeAdmin,
    pub placement: PlacementAdmin,
    pub recovery: RecoveryAdmin,
    pub invitations: InvitationAdmin,
    pub enrollment: EnrollmentAdmin,
    pub access: Arc<AccessAdmin>,
    pub security: SecurityAdmin,
    pub backups: BackupReads,
    pub archive: NodeArchive,
    pub restorer: Restorer,
    pub dry_runs: DryRuns,
    pub kafka: UnguardedCalls,
    pub streams: StreamLimit,
    pub deliveries: DeliveryBudget,
    pub handles: Arc<NodeHandles>,
    pub router: Router,
}

impl NativeService {
    pub const fn new(parts: Opaque<ServiceParts>) -> Self {
        Self { parts }
    }
}
