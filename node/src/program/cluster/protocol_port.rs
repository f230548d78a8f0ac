//! Finds a port for AMQP or Kafka's protocol for a node of a local cluster, and writes it into its configuration.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
};

use anyhow::Context as _;

/// How many ports are tried, from the usual one on.
const PORT_COUNT: u16 = 100;

/// A port that was free, and that no other local cluster takes while this value lives.
pub(super) struct ProtocolPort {
    pub(super) address: String,
    /// The TCP port is free while its node is down. Binding the UDP port of the same number reserves it.
    _claim: UdpSocket,
}

impl ProtocolPort {
    /// Takes this address, if it is free.
    pub(super) fn claim(address: &str) -> Option<Self> {
        let claim = UdpSocket::bind(address).ok()?;
        TcpListener::bind(address).ok()?;
        Some(Self { address: address.to_owned(), _claim: claim })
    }

    /// Takes the first free port from `usual` on, and writes it into a configuration as `listen.{key}`.
    #[expect(clippy::disallowed_methods, reason = "sets up nodes from outside, as a person would")]
    pub(super) fn assign(config: &Path, key: &str, usual: u16) -> anyhow::Result<Self> {
        let mut addresses =
            (usual..usual + PORT_COUNT).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let port = addresses.find_map(|address| Self::claim(&address.to_string()));
        let port = port.with_context(|| format!("no port from {usual} on is free for listen.{key}"))?;
        let unusable = || format!("listen.{key} cannot be written to {}", config.display());
        let text = with_address(&fs::read_to_string(config).with_context(unusable)?, key, &port.address);
        fs::write(config, text.with_context(unusable)?).with_context(unusable)?;
        Ok(port)
    }
}

/// Sets `listen.{key}`, and keeps all other lines. `None` if the text has no line that begins the section.
fn with_address(config: &str, key: &str, address: &str) -> Option<String> {
    let (before, after) = config.split_once("[listen]\n")?;
    let is_old = |line: &str| line.split_once('=').is_some_and(|(name, _)| name.trim() == key);
    let after: String = after.split_inclusive('\n').filter(|line| !is_old(line)).collect();
    Some(format!("{before}[listen]\n{key} = \"{address}\"\n{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_added_or_replaced() {
        let old = "node_id = 1\n[listen]\ngrpc = \"a:1\" # kept\n[amqp]\n";
        let new = with_address(&with_address(old, "amqp", "a:2").unwrap(), "amqp", "a:3").unwrap();
        assert_eq!(new, "node_id = 1\n[listen]\namqp = \"a:3\"\ngrpc = \"a:1\" # kept\n[amqp]\n");
    }

    #[test]
    fn a_port_is_claimed_once_and_only_if_nobody_listens() {
        let listener = TcpListener::bind("127.0.0.78:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert!(ProtocolPort::claim(&address).is_none());
        drop(listener);
        let claimed = ProtocolPort::claim(&address);
        assert!(claimed.is_some() && ProtocolPort::claim(&address).is_none());
    }
}
