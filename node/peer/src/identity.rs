//! This node's identity, and what it knows of the cluster's members.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_core::broker::NodeAddresses;
use skein_proto::{features::FeatureLevel, ids::NodeId};

use super::NodeVersion;

/// The nodes of the cluster.
pub type Members = BTreeMap<NodeId, NodeAddresses>;

/// This node's identity, as reported to its peers.
#[derive(Debug, Clone)]
pub struct Identity {
    /// This node.
    pub node: NodeId,
    /// Its cluster, once it belongs to one.
    pub cluster_id: Option<String>,
    /// Whether every node has joined the cluster: an empty data directory can then no longer join by itself.
    pub formed: bool,
    /// The number of message shards in the cluster.
    pub shard_count: u32,
    /// The nodes that formed the cluster, as this node is configured.
    pub members: Members,
    /// The nodes of the cluster, once its catalog lists them.
    pub roster: Option<MemberList>,
    /// The software version that this node reports.
    pub version: NodeVersion,
    /// The highest feature level that the cluster is known to have reached. The catalog's replica may lag behind it.
    pub cluster_level: FeatureLevel,
}

/// The nodes that the cluster has or had, as its catalog says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberList {
    /// The nodes that the cluster has or has invited.
    pub nodes: BTreeSet<NodeId>,
    /// The id that the next node gets. A node with a lower id that is not in `nodes` was removed.
    pub next: NodeId,
}

impl Identity {
    /// Whether a node was removed from the cluster, as far as this one knows.
    pub fn has_removed(&self, node: NodeId) -> bool {
        self.roster.as_ref().is_some_and(|members| node < members.next && !members.nodes.contains(&node))
    }

    /// Notes that the cluster has reached a feature level. Returns whether that is news.
    pub fn learn_level(&mut self, level: FeatureLevel) -> bool {
        let is_higher = level > self.cluster_level;
        self.cluster_level = self.cluster_level.max(level);
        is_higher
    }
}
