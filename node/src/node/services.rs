//! The gRPC services, and the server that runs them on a listener.

mod gate;
mod lazy;

use std::{sync::Arc, time::Duration};

use skein_node_config::NodeConfig;
use skein_node_core::broker::{Catalog, MemberState};
use skein_node_env::{net::ListenerRole, telemetry::LogLimit, watches::UpdateWatch as _};
use skein_node_grpc as grpc;
use skein_node_peer::{
    Connections, Identity, IdentityCheck, LinkService, PeerService, Verdict,
    forward::{FRAMES_BYTES_MAX, ForwardService},
};
use skein_node_service::{NodeHandles, Service, ServiceSlot};
use skein_proto::{
    DESCRIPTORS,
    limits::{CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, LARGE_GRPC_MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES},
    schema::{
        node::Reason,
        peer::{forwarding_server::ForwardingServer, links_server::LinksServer, peer_server::PeerServer},
    },
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{
    service::{Routes, interceptor::InterceptedService},
    transport::Server,
};
use tonic_health::{ServingStatus, server::HealthReporter};

use self::{gate::Gate, lazy::LazyService};
use super::acceptor::Acceptor;

/// How often to check that a silent connection is still alive.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);

/// The services that `grpc.health.v1` reports on. The empty name stands for the whole node.
const HEALTH_OF: [&str; 5] = [
    "",
    "skein.broker.v1.Broker",
    "skein.broker.v1.Queues",
    "skein.broker.v1.Topics",
    "skein.broker.v1.Cluster",
];

/// The most bytes of a call's metadata: a JWT of 8 KiB, and plenty for what proxies add.
const HEADER_BYTES_MAX: u32 = 32 << 10;

/// The most streams that a client may open and reset before the server has looked at them, and the most that the
/// server resets because of a client's mistakes. Beyond either, the connection is closed. These are the defaults of h2;
/// tonic would lift the second.
const UNSEEN_RESETS_MAX: usize = 20;
const ERROR_RESETS_MAX: usize = 1_024;

/// The gRPC services of a node.
pub(super) struct Services {
    public: Routes,
    /// The peer services too. Nodes that join, and nodes of the first release, call the public services of their peers.
    all: Routes,
    identity_check: IdentityCheck,
    http2_streams_max: u32,
    budget: grpc::RequestBudget,
}

/// Returns the services of the node, and their health reporter. The client services answer once `clients` is open.
pub(super) async fn services(
    peers: PeerService,
    connections: &Arc<Connections>,
    identity: &watch::Receiver<Identity>,
    clients: &ServiceSlot,
    config: &NodeConfig,
    closed: CancellationToken,
) -> (Services, HealthReporter) {
    let (reporter, health) = tonic_health::server::health_reporter();
    // A new reporter says SERVING.
    set_health(&reporter, ServingStatus::NotServing).await;
    let peers = PeerServer::new(peers)
        .max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
    let links = LinksServer::new(LinkService::new(Arc::clone(connections), closed.clone()));
    let forwarding = ForwardService::new(Arc::new(clients.clone()), closed).with_health(connections.health());
    let forwarding = ForwardingServer::new(forwarding).max_decoding_message_size(FRAMES_BYTES_MAX);
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let valid = "the compiled schema is a valid descriptor set";
    let public = grpc::routes(clients, identity.clone())
        .add_service(LazyService::new(move || reflection().build_v1().expect(valid)))
        // Many tools know only this version.
        .add_service(LazyService::new(move || reflection().build_v1alpha().expect(valid)))
        .add_service(health);
    let identity_check = IdentityCheck { identity: identity.clone() };
    let all = public
        .clone()
        .add_service(InterceptedService::new(peers, identity_check.clone()))
        .add_service(InterceptedService::new(links, identity_check.clone()))
        .add_service(InterceptedService::new(forwarding, identity_check.clone()));
    let http2_streams_max = grpc::http2_streams_max(config.service_limits);
    let budget = grpc::RequestBudget::new(config.listener_budget_bytes());
    (Services { public, all, identity_check, http2_streams_max, budget }, reporter)
}

/// Keeps `grpc.health.v1` up to date: the node serves while the catalog has a leader or it can do without one, unless
/// it is stopping or sick.
async fn report_health(handles: &NodeHandles, service: &Service, reporter: &HealthReporter) {
    let mut leadership = handles.groups.catalog().leadership();
    let mut stopping = handles.stopping.clone();
    let (mut health, mut peers) = (handles.connections.health(), handles.sightings.clone());
    loop {
        let is_sick = health.current_and_update().verdict(handles.node) == Verdict::Sick;
        let has_leader = leadership.current_and_update().leader.is_some();
        peers.mark_unchanged();
        let can_serve = has_leader || handles.serves_without_catalog() && service.knows_permissions();
        let serving = !is_sick && can_serve && !*stopping.current_and_update();
        set_health(reporter, if serving { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            changed = health.changed() => if changed.is_err() { return },
            changed = peers.changed() => if changed.is_err() { return },
            changed = stopping.changed() => if changed.is_err() { return },
        }
    }
}

async fn set_health(reporter: &HealthReporter, status: ServingStatus) {
    for service in HEALTH_OF {
        reporter.set_service_status(service, status).await;
    }
}

impl Services {
    /// Serves a listener until `closed` is cancelled and its connections have ended.
    pub(super) fn serve(
        &self,
        acceptor: Acceptor,
        role: ListenerRole,
        peers_need_tls: bool,
        closed: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let routes = if role == ListenerRole::Clients { &self.public } else { &self.all };
        let (peers, refusals) = (self.identity_check.clone(), LogLimit::default());
        let gate = Gate {
            routes: routes.clone().prepare(),
            role,
            peers,
            peers_need_tls,
            refusals,
            budget: self.budget.clone(),
        };
        let server = Server::builder()
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_concurrent_streams(self.http2_streams_max)
            .http2_max_header_list_size(HEADER_BYTES_MAX)
            .http2_max_pending_accept_reset_streams(Some(UNSEEN_RESETS_MAX))
            .http2_max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
            .http2_keepalive_interval(Some(KEEPALIVE_EVERY))
            .http2_keepalive_timeout(Some(KEEPALIVE_EVERY));
        async move {
            let served =
                server.serve_with_incoming_shutdown(gate, acceptor.into_stream(), closed.cancelled_owned());
            if let Err(error) = served.await {
                tracing::error!(%error, ?role, "a gRPC listener failed");
            }
        }
    }
}

/// Opens the node to clients, and reports its health from then on. A node that joined a running cluster waits until its
/// catalog has admitted it: before that, it would deny queues that it does not know yet, and serve anonymous clients.
pub(super) async fn open_to_clients(
    service: Arc<Service>,
    handles: Arc<NodeHandles>,
    has_joined: bool,
    clients: ServiceSlot,
    health: HealthReporter,
) {
    let catalog = handles.groups.catalog().replica();
    let mut applied = catalog.applied_index();
    let is_admitted = |catalog: &Catalog| {
        catalog.nodes().any(|(id, node)| id == handles.node && node.standing != MemberState::Invited)
    };
    while has_joined && !catalog.with_catalog(is_admitted) {
        // An error means that the node is stopping.
        if applied.changed().await.is_err() {
            return;
        }
    }
    clients.open_with(Arc::clone(&service));
    report_health(&handles, &service, &health).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::future;
    use skein_node_env::{
        net::{
            ConnectionInfo, Network,
            memory::{MemoryNetwork, REMOTE_ADDR},
        },
        tasks,
    };
    use skein_node_peer::{Members, NodeVersion, dial};
    use skein_proto::{
        features::FeatureLevel,
        ids::NodeId,
        schema::peer::{HelloRequest, peer_client::PeerClient},
    };
    use tokio::sync::mpsc;
    use tonic::{Request, body::Body, codegen::http, transport::Endpoint};

    use super::*;
    use crate::node::{
        acceptor::{ListenerKind, PendingLimits},
        connection_limit::{ConnectionLimit, Slots},
    };

    #[tokio::test]
    async fn a_handler_knows_its_connection_and_can_close_it() {
        // The only handler shows its request, and never answers.
        let (seen, mut requests) = mpsc::unbounded_channel();
        let handler = move |request: axum::extract::Request| {
            seen.send(Request::from_http(request.map(drop))).unwrap();
            future::pending::<Result<http::Response<Body>, Infallible>>()
        };
        let routes = Routes::from(axum::Router::new().fallback(handler));
        let identity = Identity {
            node: NodeId::new(1),
            cluster_id: None,
            formed: false,
            shard_count: 1,
            members: Members::new(),
            roster: None,
            version: NodeVersion::own(false),
            cluster_level: FeatureLevel::FIRST,
        };
        let identity_check = IdentityCheck { identity: watch::Sender::new(identity).subscribe() };
        let services = Services {
            public: Routes::default(),
            all: routes,
            identity_check,
            http2_streams_max: 8,
            budget: grpc::RequestBudget::new(0),
        };
        let network: Arc<dyn Network> = Arc::new(MemoryNetwork::default());
        let listener = network.listen(([127, 0, 0, 1], 7).into()).await.unwrap();
        let slots = Slots::new([ConnectionLimit::new(2)]);
        let serves = ListenerKind::Grpc { slots, requires_authentication: Arc::new(|| false) };
        let limits = PendingLimits { silent: 2, handshakes: 2, speaking: 2 };
        let acceptor = Acceptor::new(
            listener,
            serves,
            limits,
            crate::node::ports::Port::default(),
            CancellationToken::new(),
        );
        tasks::spawn(services.serve(acceptor, ListenerRole::Shared, false, CancellationToken::new()));

        let mut call = async || {
            let channel = dial(&network, &Endpoint::from_static("http://127.0.0.1:7"), KEEPALIVE_EVERY);
            let answer =
                tasks::spawn(async { PeerClient::new(channel).hello(HelloRequest::default()).await });
            let request = requests.recv().await.unwrap();
            assert_eq!(request.remote_addr(), Some(REMOTE_ADDR));
            assert_eq!(request.extensions().get(), Some(&ListenerRole::Shared));
            (request.extensions().get::<ConnectionInfo>().unwrap().closed.clone(), answer)
        };
        let ((evicted, evicted_answer), (other, other_answer)) = (call().await, call().await);
        evicted.cancel();
        assert!(evicted_answer.await.unwrap().is_err());
        assert!(!other.is_cancelled() && !other_answer.is_finished());
        // The client hangs up.
        other_answer.abort();
        other.cancelled().await;
    }
}
