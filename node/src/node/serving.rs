//! Starts the service with its background tasks and metrics, and opens it to clients.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use skein_node_auth::Authenticator;
use skein_node_config::{Guest, ListenerProtocol, LoginMethod, NodeConfig};
use skein_node_env::{tasks::TaskGroup, telemetry::Metrics};
use skein_node_http::monitoring::HttpState;
use skein_node_service::{NodeHandles, Service, ServiceSlot};
use skein_node_shard::InternalClient;
use skein_node_storage::log::Log;
use skein_proto::ids::NodeId;
use tokio::sync::mpsc;
use tonic_health::server::HealthReporter;

use super::{NodeFailure, fence, level, ports::Ports, replicas::Origin, services::open_to_clients};
use crate::datadir::NodeIdentity;

/// How long a new cluster waits for its first administrator before it answers clients all the same.
const FIRST_ADMIN_WAIT_MAX: Duration = Duration::from_secs(5);

/// The service's dependencies, besides the parts of the node.
pub(super) struct ServiceDeps<'a> {
    pub(super) authenticator: Authenticator,
    pub(super) slot: ServiceSlot,
    pub(super) health: HealthReporter,
    pub(super) origin: Origin,
    pub(super) failed: mpsc::UnboundedSender<NodeFailure>,
    pub(super) owner: &'a NodeIdentity,
}

impl ServiceDeps<'_> {
    /// Starts the service, and returns the HTTP listener's state.
    pub(super) fn start(
        self,
        config: &NodeConfig,
        ports: &Ports,
        handles: &Arc<NodeHandles>,
        log: &Log,
        tasks: &TaskGroup,
        metrics: Metrics,
    ) -> HttpState {
        let Self { authenticator, slot, health, origin, owner, failed } = self;
        let (handles, has_joined) = (Arc::clone(handles), owner.has_joined());
        let (measured, segment_bytes) = (log.clone(), config.base.log.segment_bytes);
        let log_size = move || (measured.stats().segment_count as u64 * segment_bytes, segment_bytes);
        let service = Arc::new(Service::with_placement(
            Arc::clone(&handles),
            config.service_limits,
            &config.auth,
            authenticator,
            config.placement.clone(),
            Box::new(log_size),
        ));
        service.register_metrics(&metrics);
        let on_fenced = move || drop(failed.send(fence::failure().into()));
        service.start_archive(config, &metrics, tasks, Box::new(on_fenced));
        service.warn_if_open(anonymous_addresses(config));
        let warnings = ports.warnings(config, owner.node());
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        service.describe_ports(ports.files.clone(), warnings);
        handles.shards.start(&(Arc::clone(&service) as Arc<dyn InternalClient>));
        tasks.spawn(Arc::clone(&service).run(config.base.data_dir.clone()));
        let http = HttpState::new(Arc::clone(&handles), log.clone()).waiting_for(slot.clone());
        let highest_level = config.automatic_level_max;
        tasks.spawn(async move {
            if origin == Origin::Founded {
                level::wait_first_raise(Arc::clone(&handles), highest_level).await;
                let _ = tokio::time::timeout(FIRST_ADMIN_WAIT_MAX, service.wait_first_admin()).await;
            }
            open_to_clients(service, handles, has_joined, slot, health).await;
        });
        log_started(owner.node(), config);
        let guest = config.amqp.guest;
        let of_rabbitmq = config.listeners.iter();
        let of_rabbitmq =
            of_rabbitmq.filter(|of| matches!(of.protocol, ListenerProtocol::Amqp | ListenerProtocol::Http));
        http.with_metrics(metrics)
            .listening_on(config.base.listen_http, config.amqp.listen)
            .also_listening_on(of_rabbitmq.map(|listener| (listener.protocol.name(), listener.listen)))
            .with_port_files(ports.files.clone())
            .admitting_guests(move |address| guest.admits(address))
    }
}

/// Returns the addresses at which others than the operator may get in while no login is required.
fn anonymous_addresses(config: &NodeConfig) -> impl Iterator<Item = SocketAddr> {
    let admits_guests = config.amqp.guest == Guest::Anywhere;
    let of_listen =
        [config.base.listen_grpc, config.base.listen_http].into_iter().chain(config.listen_peer());
    let named = config.listeners.iter().filter(move |listener| {
        listener.port.logins.allows(LoginMethod::Anonymous)
            && (admits_guests || listener.protocol != ListenerProtocol::Amqp)
    });
    let of_listen = of_listen.chain(config.amqp.listen.filter(|_| admits_guests)).chain(config.kafka.listen);
    of_listen.chain(named.map(|listener| listener.listen))
}

fn log_started(node: NodeId, config: &NodeConfig) {
    let (grpc, http) = (config.base.listen_grpc, config.base.listen_http);
    let peer = config.listen_peer().map(tracing::field::display);
    let amqp = config.amqp.listen.map(tracing::field::display);
    let kafka = config.kafka.listen.map(tracing::field::display);
    tracing::info!(%node, %grpc, peer, %http, amqp, kafka, "the node takes calls");
    for listener in &config.listeners {
        tracing::info!(listener = listener.id(), address = %listener.listen, "a named listener is open");
    }
}
