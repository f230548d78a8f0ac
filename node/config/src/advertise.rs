//! The address that the clients of a port are told for this node.

use std::net::{IpAddr, SocketAddr};

use skein_proto::{ids::NodeId, limits::NODE_TEXT_BYTES_MAX};

use super::values::NODE_ID;

/// Checks a `host:port` in which `{node_id}` may stand for the node's id. The error follows the name of its setting.
pub(super) fn check_advertise(address: &str) -> Result<(), String> {
    let is_host = |host: &str| {
        let is_wildcard = ip_of(host).is_some_and(|ip| ip.is_unspecified());
        !host.is_empty() && !is_wildcard && host.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
    };
    let example = address.replace(NODE_ID, "1");
    let parts = example.rsplit_once(':').filter(|_| address.len() <= NODE_TEXT_BYTES_MAX);
    match parts.is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok()) {
        true => Ok(()),
        false => Err(format!("is {address:?}; write the host:port at which clients reach this node")),
    }
}

/// Returns the configured address or else the host that gRPC clients are told, `clients`, with the port of `listen`.
pub(super) fn advertised(
    configured: Option<&str>,
    listen: SocketAddr,
    node: NodeId,
    clients: &str,
) -> String {
    if let Some(address) = configured {
        return address.replace(NODE_ID, &node.to_string());
    }
    let host = clients.rsplit_once(':').map_or(clients, |(host, _)| host);
    // A name may be in the node's certificate. Another IP address than the listener's would reach nothing.
    let is_elsewhere = ip_of(host).is_some() && !listen.ip().is_unspecified();
    if is_elsewhere { listen.to_string() } else { format!("{host}:{}", listen.port()) }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}
