//! Reconciles this node's member list with the catalog.
//!
//! The node that leads the catalog also keeps the catalog's list as the cluster is: it adds the nodes that formed the
//! cluster, removes those that a recovery has declared lost, forgets those that have left, and revokes the certificates
//! of those that did not join in time.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{
    Catalog, CatalogCommand, ClusterNode, InvitationChange, InvitationCommand, MemberState, NodeCommand,
};
use skein_node_env::ticks;
use skein_node_peer::{Connections, Identity, MemberList, Members};
use skein_node_raft::{ProposedCommand, RaftGroups, Transport};
use skein_proto::ids::NodeId;
use tokio::sync::watch;

/// How often to check whether a leaving node has left, and to retry a proposal that failed.
const RECONCILE_EVERY: Duration = Duration::from_millis(500);

/// Returns a function that tells the connections which nodes a catalog lists. It does nothing while the catalog lists
/// none: the cluster is being formed, or this node has yet to receive its catalog.
pub fn introduce(
    connections: &Arc<Connections>,
    configured: &Members,
) -> impl Fn(&Catalog) + Send + Sync + use<> {
    let (connections, configured) = (Arc::clone(connections), configured.clone());
    move |catalog| {
        if catalog.nodes().next().is_some() {
            connections.set_members(joined(catalog.nodes(), &configured));
        }
    }
}

/// Returns those nodes of the catalog that have joined, and where to reach them. A node that formed the cluster is
/// reached where the configuration says, if that lists the node, since its addresses are changed there; a node that
/// joined is reached where it said.
fn joined<'a>(nodes: impl Iterator<Item = (NodeId, &'a ClusterNode)>, configured: &Members) -> Members {
    let addresses = |id, node: &ClusterNode| {
        let is_founder = node.token.is_empty();
        configured.get(&id).filter(|_| is_founder).unwrap_or(&node.addresses).clone()
    };
    let joined = nodes.filter(|(_, node)| node.standing != MemberState::Invited);
    joined.map(|(id, node)| (id, addresses(id, node))).collect()
}

/// Reconciles the member list.
pub struct MemberListReconciler {
    /// This node's replicas.
    pub groups: Arc<RaftGroups>,
    /// Connections to the other nodes.
    pub connections: Arc<Connections>,
    /// Raft calls to the others.
    pub transport: Arc<dyn Transport>,
    /// This node's identity, as reported to its peers.
    pub identity: watch::Sender<Identity>,
    /// The nodes that the configuration lists, or that formed the cluster, and where to reach them.
    pub configured: Members,
    /// Whether this node formed the cluster, together with the `configured` ones.
    pub is_founder: bool,
}

impl MemberListReconciler {
    /// Runs for the node's life.
    pub async fn run(self) {
        let catalog = self.groups.catalog();
        let mut applied = catalog.replica().applied_index();
        let mut known: Vec<(NodeId, ClusterNode)> = Vec::new();
        loop {
            // Most changes of the catalog concern queues, and are not worth a copy of the nodes.
            let changed = catalog.replica().with_catalog(|catalog| {
                let is_known = accepted(catalog).eq(known.iter().map(|(id, node)| (*id, node)));
                let nodes = || accepted(catalog).map(|(id, node)| (id, node.clone())).collect();
                (!is_known).then(|| (nodes(), catalog.next_node()))
            });
            // A catalog that is being rebuilt lists no nodes, and needs them to get its snapshot.
            if let Some((nodes, next)) = changed.filter(|(nodes, _): &(Vec<_>, _)| !nodes.is_empty()) {
                known = nodes;
                self.learn(&known, next);
            }
            if catalog.is_leader() {
                self.tell().await;
            }
            // An error means that the node is stopping.
            let changed =
                tokio::time::timeout_at(ticks::next(RECONCILE_EVERY).deadline(), applied.changed()).await;
            if changed.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    fn learn(&self, nodes: &[(NodeId, ClusterNode)], next: NodeId) {
        let listed = nodes.iter().map(|(id, node)| (*id, node));
        self.connections.set_members(joined(listed, &self.configured));
        let roster = MemberList { nodes: nodes.iter().map(|(id, _)| *id).collect(), next };
        self.connections.set_roster(&self.identity, roster);
    }

    /// Removes the nodes that a recovery has declared lost. If all survivors were leaving, they stay instead.
    async fn remove_lost(&self) {
        let fenced = self.connections.fenced();
        let in_state = |state| -> (Vec<_>, Vec<_>) {
            self.groups.catalog().replica().with_catalog(|catalog| {
                let nodes = catalog.nodes().filter(|(_, node)| node.standing == state).map(|(id, _)| id);
                nodes.partition(|node| fenced.contains(node))
            })
        };
        if fenced.is_empty() {
            return;
        }
        let (lost, members) = in_state(MemberState::Member);
        // The newest first: a leaving node cannot stay while its successor is a member.
        for node in lost.into_iter().rev() {
            self.propose(CatalogCommand::Node(NodeCommand::Remove { node })).await;
        }
        if members.is_empty() {
            for node in in_state(MemberState::Leaving).1 {
                self.propose(CatalogCommand::Node(NodeCommand::Keep { node })).await;
            }
            // The last member is not removed. That refusal is an entry too, and would start the next round at once.
            tokio::time::sleep(RECONCILE_EVERY).await;
        }
    }

    /// Updates the catalog where it differs from the cluster. This node must lead the catalog.
    async fn tell(&self) {
        let catalog = self.groups.catalog();
        let (is_founded, leaving) = catalog.replica().with_catalog(|catalog| {
            let leaving = catalog.nodes().filter(|(_, node)| node.standing == MemberState::Leaving);
            (catalog.next_node() > NodeId::new(1), leaving.map(|(id, _)| id).collect::<Vec<_>>())
        });
        if !is_founded && self.is_founder {
            let nodes = self.configured.clone().into_iter().collect();
            self.propose(CatalogCommand::Node(NodeCommand::Found { nodes })).await;
        }
        self.remove_lost().await;
        for node in leaving {
            if self.has_left(node).await {
                tracing::info!(%node, "no shard has a replica on the node any more: it has left the cluster");
                self.propose(CatalogCommand::Node(NodeCommand::Forget { node })).await;
            }
        }
        let now_ms = self.connections.env().clock().wall_ms();
        let expired = catalog.replica().with_catalog(|catalog| {
            let invited = catalog.nodes().filter(|(_, node)| node.standing == MemberState::Invited);
            let is_due =
                |id: &NodeId| catalog.invitation(*id).is_some_and(|terms| terms.needs_revoking(now_ms));
            invited.map(|(id, _)| id).filter(is_due).collect::<Vec<NodeId>>()
        });
        for node in expired {
            tracing::info!(%node, "the node has not joined before its token expired: its certificate is revoked");
            let revoke =
                InvitationCommand { token: String::new(), change: InvitationChange::Revoke { node } };
            self.propose(CatalogCommand::Invitation(revoke)).await;
        }
    }

    /// Whether no shard has a replica on a node, according to the latest membership agreed by each shard's quorum. This
    /// node's leader hints may be stale or missing, and all other nodes refuse a node that is forgotten.
    async fn has_left(&self, node: NodeId) -> bool {
        for shard in self.groups.placement().into_keys() {
            let Some(group) = self.groups.get(shard) else { return false };
            let agreed = group.agreed_replicas(self.transport.as_ref()).await;
            if agreed.is_none_or(|agreed| agreed.is_empty() || agreed.contains(&node)) {
                return false;
            }
        }
        true
    }

    async fn propose(&self, command: CatalogCommand) {
        let proposed = ProposedCommand::for_catalog(&command);
        if let Err(error) = self.groups.catalog().proposals().propose(proposed).await {
            // The next round proposes it again if the catalog still lacks it.
            tracing::debug!(%error, "the catalog's member list was not updated");
        }
    }
}

/// Returns the nodes whose calls are accepted. One with a revoked certificate is refused as if it were removed.
fn accepted(catalog: &Catalog) -> impl Iterator<Item = (NodeId, &ClusterNode)> {
    catalog.nodes().filter(move |(id, _)| !catalog.invitation(*id).is_some_and(|terms| terms.is_revoked))
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::NodeAddresses;

    use super::*;

    #[test]
    fn founders_are_reached_where_the_configuration_says_and_others_where_they_said() {
        let at = |grpc: &str| NodeAddresses { grpc: grpc.to_owned(), ..NodeAddresses::default() };
        let node = |id, standing, token: &str| {
            let node = ClusterNode {
                standing,
                addresses: at("said"),
                token: token.to_owned(),
                directory: String::new(),
                replaces: None,
                seat: NodeId::new(id),
                is_drained: false,
            };
            (NodeId::new(id), node)
        };
        let nodes = [
            node(1, MemberState::Member, ""),
            node(2, MemberState::Leaving, ""),
            node(3, MemberState::Member, "token"),
            node(4, MemberState::Invited, "token"),
        ];
        let configured = [1, 3, 4, 5].map(|id| (NodeId::new(id), at("configured"))).into();
        let reached = joined(nodes.iter().map(|(id, node)| (*id, node)), &configured);
        let expected = [(1, "configured"), (2, "said"), (3, "said")];
        assert_eq!(reached, expected.map(|(id, grpc)| (NodeId::new(id), at(grpc))).into());
    }
}
