//! Finds out which node this is when it starts: from its data directory, the cluster that it joined, or the
//! configuration.

use skein_node_config::{Config, NodeConfig};
use skein_node_peer::{Connections, Identity, Members, NodeVersion};
use skein_node_raft::RaftGroups;
use skein_proto::{features::FeatureLevel, ids::NodeId};

use crate::{datadir::NodeIdentity, joining::JoinError};

/// Which node this is when it starts.
pub(super) struct LocalNode {
    pub(super) node: NodeId,
    /// `None` if the node has yet to form its cluster.
    pub(super) owner: Option<NodeIdentity>,
    /// The nodes that it knows before the catalog names more.
    pub(super) members: Members,
}

impl LocalNode {
    pub(super) fn new(config: &Config, owner: Option<NodeIdentity>) -> Self {
        let mut members = config.members.clone();
        let joined = owner.as_ref().filter(|owner| owner.has_joined()).map(NodeIdentity::node);
        if let Some(node) = joined {
            // The configuration may list this node's address under the id of the node whose place it took.
            members.retain(|_, member| member.grpc != config.advertised.grpc);
            members.insert(node, config.advertised.clone());
        }
        let node = joined.or(config.node).expect("a node that did not join is configured with an id");
        Self { node, owner, members }
    }

    /// Checks the listeners against the addresses that the node joined with: the catalog keeps those, whatever the
    /// configuration advertises later.
    pub(super) fn check_joined_addresses(
        &self,
        config: &NodeConfig,
        groups: &RaftGroups,
    ) -> Result<(), JoinError> {
        if config.listen_peer().is_none() || !self.owner.as_ref().is_some_and(NodeIdentity::has_joined) {
            return Ok(());
        }
        let known = groups.catalog().replica().with_catalog(|catalog| {
            catalog.nodes().find(|(id, _)| *id == self.node).map(|(_, node)| node.addresses.clone())
        });
        // An invited node has no addresses, and this replica may not have seen it join yet.
        let Some(known) = known.filter(|known| !known.grpc.is_empty()) else { return Ok(()) };
        if config.is_client_port(&known.grpc) {
            return Err(JoinError::Refused(format!(
                "it joined as {}, where peers keep calling it, and that is the port of listen.grpc; give listen.peer \
                 that port and listen.grpc another one, or replace the node",
                known.grpc
            )));
        }
        if known.clients == known.grpc {
            tracing::warn!(
                address = known.clients,
                "clients are still sent to the peer port, with which this node joined; replace the node to change that"
            );
        }
        Ok(())
    }

    /// Records the addresses of this node's named listeners, which its peers are then told.
    pub(super) fn report_listeners(&self, config: &NodeConfig, connections: &Connections) {
        let clients = &config.base.advertised.clients;
        let addresses =
            config.listeners.iter().filter_map(|of| Some((of.id(), of.advertised(self.node, clients)?)));
        connections.listeners().set(self.node, addresses);
    }

    pub(super) fn identity(&self, config: &NodeConfig, cluster_level: FeatureLevel) -> Identity {
        let (config, kafka_address) =
            (&config.base, config.kafka.advertised(self.node, &config.base.advertised.clients));
        let joined = self.owner.as_ref().filter(|owner| owner.has_joined());
        Identity {
            node: self.node,
            cluster_id: joined.map(|owner| owner.cluster_id.clone()),
            formed: joined.is_some(),
            shard_count: self.owner.as_ref().map_or(config.shard_count, |owner| owner.shards),
            members: config.members.clone(),
            roster: None,
            version: NodeVersion { kafka_address, ..NodeVersion::own(!config.auto_raise_feature_level) },
            cluster_level,
        }
    }
}
