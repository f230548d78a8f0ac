//! Finds out which node this is when it starts: from its data directory, the cluster that it joined, or the
//! configuration.

use skein_proto::{features::FeatureLevel, ids::NodeId};

use crate::{
    config::Config,
    datadir::Owner,
    peer::{Identity, Members, NodeVersion},
};

/// Which node this is when it starts.
pub(super) struct LocalNode {
    pub(super) node: NodeId,
    /// `None` if the node has yet to form its cluster.
    pub(super) owner: Option<Owner>,
    /// The nodes that it knows before the catalog names more.
    pub(super) members: Members,
}

impl LocalNode {
    pub(super) fn new(config: &Config, owner: Option<Owner>) -> Self {
        let mut members = config.members.clone();
        let joined = owner.as_ref().filter(|owner| owner.has_joined()).map(Owner::node);
        if let Some(node) = joined {
            // The configuration may list this node's address under the id of the node whose place it took.
            members.retain(|_, member| member.grpc != config.advertised.grpc);
            members.insert(node, config.advertised.clone());
        }
        let node = joined.or(config.node).expect("a node that did not join is configured with an id");
        Self { node, owner, members }
    }

    pub(super) fn identity(&self, config: &Config, cluster_level: FeatureLevel) -> Identity {
        let joined = self.owner.as_ref().filter(|owner| owner.has_joined());
        Identity {
            node: self.node,
            cluster_id: joined.map(|owner| owner.cluster_id.clone()),
            formed: joined.is_some(),
            shard_count: joined.map_or(config.shard_count, |owner| owner.shards),
            members: config.members.clone(),
            roster: None,
            version: NodeVersion::own(!config.auto_raise_feature_level),
            cluster_level,
        }
    }
}
