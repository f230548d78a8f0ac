//! Skein's own protocol: the gRPC package `skein.broker.v1`.

mod admin;
mod backups;
mod broker;
mod definitions;
mod delivery_body;
#[doc(hidden)]
pub mod descriptors;
mod in_process;
mod listing;
mod login;
mod on_call;
mod request;
mod request_budget;
mod request_limits;
mod status;
mod transactions;

use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::{Identity, cluster_ids};
use skein_node_service::{Error, ErrorKind, ServiceLimits, ServiceSlot, StreamLimit};
use skein_proto::{
    CLUSTER_ID_METADATA,
    limits::LARGE_GRPC_MESSAGE_BYTES_MAX,
    schema::node::{
        Reason, access_server::AccessServer, acls_server::AclsServer, backlogs_server::BacklogsServer,
        backups_server::BackupsServer, broker_server::BrokerServer, cluster_server::ClusterServer,
        connections_server::ConnectionsServer, dead_letters_server::DeadLettersServer,
        declarations_server::DeclarationsServer, definitions_server::DefinitionsServer,
        enrollment_server::EnrollmentServer, health_server::HealthServer, history_server::HistoryServer,
        invitations_server::InvitationsServer, jwt_subjects_server::JwtSubjectsServer,
        kafka_groups_server::KafkaGroupsServer, labels_server::LabelsServer,
        namespaces_server::NamespacesServer, open_transactions_server::OpenTransactionsServer,
        passwords_server::PasswordsServer, placement_server::PlacementServer, queues_server::QueuesServer,
        search_server::SearchServer, topics_server::TopicsServer, transactions_server::TransactionsServer,
    },
};
use tokio::sync::watch;
use tonic::{
    Request, Status,
    service::{Interceptor, Routes, interceptor::InterceptedService},
};

use self::{
    admin::{
        AccessService, DeadLettersService, DeclarationsService, EnrollmentService, HealthService,
        InvitationsService, JwtSubjectsService, KafkaGroupsService, NamespacesService,
    },
    backups::BackupsService,
    definitions::DefinitionsService,
    delivery_body::WithDeliveryBodies,
    login::WithLogin,
    on_call::OnCallService,
    transactions::TransactionsService,
};
pub use self::{
    admin::{ClusterService, QueuesService, TopicsService},
    broker::BrokerService,
    in_process::InProcess,
    listing::Listing,
    request_budget::RequestBudget,
};

/// The HTTP/2 streams of a connection that are kept for short calls.
const SHORT_CALLS_MAX: u32 = 1_024;

/// The metadata with which a joining node says that its configuration has no archive.
#[doc(hidden)]
pub const NO_ARCHIVE_METADATA: &str = "skein-no-archive";

/// Returns the services for clients. They answer once `slot` is open.
pub fn routes(slot: &ServiceSlot, identity: watch::Receiver<Identity>) -> Routes {
    request_limits::read_schema();
    let broker = BrokerServer::new(BrokerService(slot.clone()))
        .max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
    let backups = BackupsServer::new(BackupsService(slot.clone()))
        .max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
    let transactions = TransactionsServer::new(TransactionsService(slot.clone()))
        .max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
    let same_cluster = SameCluster(identity);
    macro_rules! checked {
        ($inner:expr) => {
            InterceptedService::new(WithLogin { slot: slot.clone(), inner: $inner }, same_cluster.clone())
        };
    }
    let cluster = checked!(ClusterServer::new(ClusterService(slot.clone())));
    Routes::new(checked!(WithDeliveryBodies(broker)))
        .add_service(checked!(QueuesServer::new(QueuesService(slot.clone()))))
        .add_service(checked!(DeadLettersServer::new(DeadLettersService(slot.clone()))))
        .add_service(checked!(TopicsServer::new(TopicsService(slot.clone()))))
        .add_service(checked!(DeclarationsServer::new(DeclarationsService(slot.clone()))))
        .add_service(checked!(DefinitionsServer::new(DefinitionsService(slot.clone()))))
        .add_service(checked!(KafkaGroupsServer::new(KafkaGroupsService(slot.clone()))))
        .add_service(InterceptedService::new(cluster, NeedsArchive(slot.clone())))
        .add_service(checked!(HealthServer::new(HealthService(slot.clone()))))
        .add_service(checked!(InvitationsServer::new(InvitationsService(slot.clone()))))
        .add_service(checked!(AccessServer::new(AccessService(slot.clone()))))
        .add_service(checked!(PasswordsServer::new(AccessService(slot.clone()))))
        .add_service(checked!(LabelsServer::new(AccessService(slot.clone()))))
        .add_service(checked!(AclsServer::new(AccessService(slot.clone()))))
        .add_service(checked!(JwtSubjectsServer::new(JwtSubjectsService(slot.clone()))))
        .add_service(checked!(NamespacesServer::new(NamespacesService(slot.clone()))))
        .add_service(checked!(ConnectionsServer::new(OnCallService(slot.clone()))))
        .add_service(checked!(BacklogsServer::new(OnCallService(slot.clone()))))
        .add_service(checked!(OpenTransactionsServer::new(OnCallService(slot.clone()))))
        .add_service(checked!(PlacementServer::new(OnCallService(slot.clone()))))
        .add_service(checked!(HistoryServer::new(OnCallService(slot.clone()))))
        .add_service(checked!(WithDeliveryBodies(SearchServer::new(OnCallService(slot.clone())))))
        .add_service(checked!(transactions))
        .add_service(checked!(backups))
        .add_service(EnrollmentServer::new(EnrollmentService(slot.clone())))
}

/// Returns the most HTTP/2 streams of one connection. A client would wait silently for one more, so this lies above the
/// limit at which the service refuses a stream with a reason.
pub fn http2_streams_max(limits: ServiceLimits) -> u32 {
    let streams_max = u32::try_from(StreamLimit::per_connection(limits.streams_max)).unwrap_or(u32::MAX);
    streams_max.saturating_add(SHORT_CALLS_MAX)
}

/// Keeps a node without an archive from joining a cluster with one. The shards that it led would not be archived.
#[derive(Clone)]
struct NeedsArchive(ServiceSlot);

impl Interceptor for NeedsArchive {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        if request.metadata().contains_key(NO_ARCHIVE_METADATA) && self.0.service()?.has_archive() {
            return Err(Status::failed_precondition(
                "the cluster has an archive; add the same [archive] and its key to this node's configuration \
                 (without --config, that is node.toml in its data directory), and start it again with this token",
            ));
        }
        Ok(request)
    }
}

/// Lets calls pass that name this node's cluster, or none.
#[derive(Clone)]
struct SameCluster(watch::Receiver<Identity>);

impl Interceptor for SameCluster {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let identity = self.0.current();
        // A node without a cluster serves no call anyway.
        let Some(ours) = identity.cluster_id.as_deref().map(cluster_ids::for_clients) else {
            return Ok(request);
        };
        if ours == cluster_ids::STANDBY {
            let message =
                "this node is a standby, and serves no clients until it is promoted; connect to the primary";
            return Err(Error::new(ErrorKind::Unavailable, Reason::NoLeader, message).into());
        }
        if request.metadata().get_all(CLUSTER_ID_METADATA).iter().all(|theirs| theirs == ours) {
            return Ok(request);
        }
        let message = format!(
            "node {} belongs to cluster {ours}, and the call names another one in {CLUSTER_ID_METADATA}; nothing was \
             done. Check where the address leads",
            identity.node
        );
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::WrongCluster, message).into())
    }
}
