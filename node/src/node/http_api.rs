//! Connects the HTTP API to the node: its services, its names, and the connection of each request.

use axum::{extract::connect_info::Connected, serve::IncomingStream};
use tokio::sync::watch;
use tonic::transport::server::Connected as _;

use super::{acceptor::Acceptor, connection::ConnectionContext};
use crate::{
    config::NodeConfig,
    listener::{
        grpc::InProcess,
        http::{Hosts, HttpApi, HttpConnection},
    },
    peer::Identity,
    service::ServiceSlot,
    tls::NodeTls,
};

pub(super) fn build(
    config: &NodeConfig,
    slot: &ServiceSlot,
    identity: &watch::Receiver<Identity>,
    tls: Option<NodeTls>,
) -> HttpApi {
    let own = &config.base.advertised;
    let names = [&own.grpc, &own.http, &own.clients].into_iter().chain(&config.http.hosts);
    let is_certified = move |host: &str| tls.as_ref().is_some_and(|tls| tls.is_valid_for(host));
    let hosts = Hosts::new(names.map(String::as_str), is_certified);
    HttpApi::new(config.http.api, hosts, slot.clone(), InProcess::new(slot, identity.clone()))
}

impl Connected<IncomingStream<'_, Acceptor>> for HttpConnection {
    fn connect_info(stream: IncomingStream<'_, Acceptor>) -> Self {
        let ConnectionContext { info, admission, .. } = stream.io().connect_info();
        Self::new(info, move |info| admission.admit_client(info))
    }
}
