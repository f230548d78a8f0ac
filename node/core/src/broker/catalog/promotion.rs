//! Gives the cluster to the nodes of a standby.

use skein_proto::ids::NodeId;

use super::{Catalog, CatalogOutcome};
use crate::broker::{Assignment, Layout, NodeAddresses, PlacedNode, Placement};

impl Catalog {
    /// Replaces all nodes. The planner goes on from `placement`, towards the replica count and the zones.
    pub(super) fn promote(
        &mut self,
        nodes: &[(NodeId, NodeAddresses)],
        placement: &Placement,
    ) -> CatalogOutcome {
        let before = self.layout().cloned().unwrap_or_default();
        let shards = placement.clone().into_iter();
        let layout = Layout {
            version: before.version + 1,
            nodes: nodes.iter().map(|(id, _)| (*id, PlacedNode::default())).collect(),
            shards: shards
                .map(|(shard, voters)| (shard, Assignment { voters, ..Assignment::default() }))
                .collect(),
            desired_shard_count: before.desired_shard_count,
            // A standby's size is no growth, so it adds no shards.
            peak_node_count: before.peak_node_count.max(nodes.iter().map(|_| 1).sum()),
            ..Layout::default()
        };
        self.nodes.replace_all(nodes, layout);
        self.invitations.clear();
        self.unavailable_shards.clear();
        self.revision += 1;
        CatalogOutcome::Applied
    }
}
