//! The gRPC channels to one node. Each connects when it is used, and again after the node was restarted.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use tonic::transport::{Channel, Endpoint};

use crate::{
    pki::Profile,
    security::{ADMIN, CLUSTER_NAME, Security},
    tls::Connector,
};

/// Limit for connecting to a node, and for one call to it.
const CALL_LIMIT: Duration = Duration::from_secs(5);

/// A channel for each kind of caller. On an open cluster they share one connection.
#[derive(Debug)]
pub(super) struct Channels {
    pub anonymous: Channel,
    /// Uses a client certificate, so that it still works after a test changes the password.
    pub admin: Channel,
    /// Has a node certificate.
    pub peer: Channel,
}

impl Channels {
    pub(super) fn new(node_id: u64, address: SocketAddr, security: Option<&Security>) -> Result<Self> {
        let Some(security) = security else {
            let plain = channel(address, None)?;
            return Ok(Self { anonymous: plain.clone(), admin: plain.clone(), peer: plain });
        };
        let with = |identity| channel(address, Some(&security.connector(identity)?));
        let admin = security.client_identity(ADMIN)?;
        let node = security.authority().issue(&Profile::node(CLUSTER_NAME, node_id, &[]))?;
        Ok(Self { anonymous: with(None)?, admin: with(Some(&admin))?, peer: with(Some(&node))? })
    }
}

/// Returns a channel to an address: with TLS if a connector is given, else in plain text.
///
/// # Errors
/// When the address is not valid in a URI.
pub fn channel(address: SocketAddr, tls: Option<&Connector>) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).context("not an address")?;
    let endpoint = endpoint.connect_timeout(CALL_LIMIT).timeout(CALL_LIMIT).tcp_nodelay(true);
    Ok(match tls {
        Some(connector) => endpoint.connect_with_connector_lazy(connector.with_alpn("h2")),
        None => endpoint.connect_lazy(),
    })
}
