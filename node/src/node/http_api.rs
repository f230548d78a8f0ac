//! Connects the HTTP API to the node: its services, its names, and the connection of each request.

use axum::{
    Router,
    extract::{
        ConnectInfo, Request,
        connect_info::{Connected, IntoMakeServiceWithConnectInfo},
    },
    middleware,
    serve::IncomingStream,
};
use skein_node_config::NodeConfig;
use skein_node_env::watches::ReadWatch as _;
use skein_node_grpc::InProcess;
use skein_node_http::{Hosts, HttpApi, HttpConnection};
use skein_node_peer::Identity;
use skein_node_service::ServiceSlot;
use tokio::sync::watch;
use tonic::transport::server::Connected as _;

use super::{acceptor::Acceptor, connection::ConnectionContext, ports::Ports};

pub(super) fn build(
    config: &NodeConfig,
    slot: &ServiceSlot,
    identity: &watch::Receiver<Identity>,
    ports: &Ports,
) -> HttpApi {
    let own = &config.base.advertised;
    let node = identity.current().node;
    let of_listeners: Vec<_> =
        config.listeners.iter().filter_map(|of| of.advertised(node, &own.clients)).collect();
    let names =
        [&own.grpc, &own.http, &own.clients].into_iter().chain(&config.http.hosts).chain(&of_listeners);
    let tls: Vec<_> =
        [&ports.http].into_iter().chain(&ports.named).filter_map(|port| port.tls.clone()).collect();
    let is_certified = move |host: &str| tls.iter().any(|tls| tls.is_valid_for(host));
    let hosts = Hosts::new(names.map(String::as_str), is_certified);
    let grpc = InProcess::new(slot, identity.clone());
    HttpApi::new(
        config.http.api,
        hosts,
        slot.clone(),
        grpc,
        config.listener_budget_bytes(),
        &config.auth.issuers,
    )
}

/// Gives each request its `ConnectInfo<HttpConnection>`.
pub(super) fn with_connections(router: Router) -> IntoMakeServiceWithConnectInfo<Router, AcceptedConnection> {
    let add = async |ConnectInfo(AcceptedConnection(connection)), mut request: Request| {
        request.extensions_mut().insert(ConnectInfo(connection));
        request
    };
    router.layer(middleware::map_request(add)).into_make_service_with_connect_info()
}

/// A local type, which the orphan rule requires for [`Connected`].
#[derive(Clone)]
pub(super) struct AcceptedConnection(HttpConnection);

impl Connected<IncomingStream<'_, Acceptor>> for AcceptedConnection {
    fn connect_info(stream: IncomingStream<'_, Acceptor>) -> Self {
        let ConnectionContext { info, listener, admission, listing, .. } = stream.io().connect_info();
        Self(HttpConnection::new(info, listener, listing, move |info| admission.admit_client(info)))
    }
}
