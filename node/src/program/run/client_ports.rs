//! Tells clients other ports than the configuration does, where one file is shared by containers that are published
//! elsewhere.

use std::{num::NonZero, str::FromStr};

use skein_node_config::Config;
use skein_proto::ids::NodeId;

/// The port at which clients reach a node, written `ID=PORT`.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientPort {
    node: NodeId,
    /// `None` leaves the port as it is: compose passes on a variable that is not set as an empty one.
    port: Option<NonZero<u16>>,
}

impl FromStr for ClientPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = "write the number of a node and a port, such as 1=17101";
        let (node, port) = text.split_once('=').ok_or(malformed)?;
        let port = (!port.is_empty()).then(|| port.parse()).transpose().map_err(|_| malformed)?;
        Ok(Self { node: NodeId::new(node.parse().map_err(|_| malformed)?), port })
    }
}

impl ClientPort {
    /// Changes the configuration of the node that was started as `own`.
    pub(super) fn apply(self, config: &mut Config, own: Option<NodeId>) {
        let Some(port) = self.port else { return };
        let advertised = (own.or(config.node) == Some(self.node)).then_some(&mut config.advertised);
        for addresses in config.members.get_mut(&self.node).into_iter().chain(advertised) {
            // Clients that share an address with the nodes are inside their network.
            if addresses.clients != addresses.grpc
                && let Some((host, _)) = addresses.clients.rsplit_once(':')
            {
                addresses.clients = format!("{host}:{port}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns the addresses that node `node` advertises to clients: its own, and those of the founders.
    fn advertised_by(file: &str, node: u64, ports: &str) -> (String, Vec<String>) {
        let (path, own) =
            (Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(file), NodeId::new(node));
        let mut config = skein_node_config::NodeConfig::load(&path, Some(own)).unwrap().base;
        for port in ports.split(',') {
            port.parse::<ClientPort>().unwrap().apply(&mut config, Some(own));
        }
        (config.advertised.clients, config.members.into_values().map(|member| member.clients).collect())
    }

    #[test]
    fn clients_are_told_the_ports_that_are_published() {
        let (own, founders) = advertised_by("compose.toml", 3, "1=17101,2=,3=17103");
        assert_eq!(own, "127.0.0.1:17103");
        assert_eq!(founders, ["127.0.0.1:17101", "127.0.0.1:7102", "127.0.0.1:17103"]);
        assert_eq!(advertised_by("compose.toml", 4, "4=17104").0, "127.0.0.1:17104");
        assert_eq!(
            advertised_by("kubernetes/node.toml", 1, "1=17101"),
            advertised_by("kubernetes/node.toml", 1, "1=")
        );
        for wrong in ["17101", "one=17101", "1=0", "1=70000"] {
            assert!(wrong.parse::<ClientPort>().is_err(), "{wrong}");
        }
    }
}
