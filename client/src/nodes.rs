//! Invites, removes and drains nodes, and reports the progress.

use std::{
    collections::BTreeSet,
    fmt::{self, Display},
};

use futures::future;
use skein_proto::{
    broker::{self, Reason, cluster_client::ClusterClient},
    ids::{NodeId, ShardId},
};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
    topology::{MemberState, Node, Shard, Topology},
};

/// The id and the token with which a new node joins.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinTicket {
    /// The id that the node will have.
    pub node: NodeId,
    /// The token to join with, valid for one node and for an hour: `skein-node run --join-token`.
    pub join_token: String,
}

impl JoinTicket {
    pub(crate) fn from_wire(answer: broker::AddNodeResponse) -> Self {
        Self { node: NodeId::new(answer.node_id), join_token: answer.join_token }
    }
}

impl fmt::Debug for JoinTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinTicket").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Client {
    /// Invites a node to the cluster. If `replaces` names a node, the new one takes its place: the old node, which may
    /// be dead, leaves as the new one gets its replicas.
    ///
    /// # Errors
    /// When the node to replace does not exist or is being replaced already, the cluster has the maximum number of
    /// nodes, or the cluster does not answer. After [`Error::OutcomeUnknown`] a node may be invited whose token is
    /// lost; [`Client::renew_invitation`] makes another one, and [`Client::remove_node`] withdraws the invitation.
    pub async fn add_node(&self, replaces: Option<NodeId>) -> Result<JoinTicket, Error> {
        let request = broker::AddNodeRequest { replaces_node_id: replaced_node_id(replaces)? };
        let answer = self
            .call(Repeat::IfNotDone, None, |channel| async move {
                ClusterClient::new(channel).add_node(request).await
            })
            .await?;
        Ok(JoinTicket::from_wire(answer))
    }

    /// Removes a node from the cluster, or withdraws its invitation. Returns once that is decided. The node then loses
    /// its replicas one by one; when none is left, it disappears from the [`Topology`] and its process ends.
    ///
    /// # Errors
    /// When there is no such node, it is the only one, or the cluster does not answer.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Error> {
        self.change_leaving(broker::RemoveNodeRequest { node_id: node.get(), undo: false }).await
    }

    /// Cancels the removal of a node, which gets its replicas back. Does nothing if the node is not leaving.
    ///
    /// # Errors
    /// When the node no longer exists or another one has taken its place, the cluster already has the maximum number of
    /// nodes without it, or the cluster does not answer.
    pub async fn cancel_removal(&self, node: NodeId) -> Result<(), Error> {
        self.change_leaving(broker::RemoveNodeRequest { node_id: node.get(), undo: true }).await
    }

    /// The former name of [`Client::cancel_removal`].
    #[deprecated(since = "0.2.0", note = "use `cancel_removal`")]
    pub async fn keep_node(&self, node: NodeId) -> Result<(), Error> {
        self.cancel_removal(node).await
    }

    async fn change_leaving(&self, request: broker::RemoveNodeRequest) -> Result<(), Error> {
        self.call(Repeat::Always, None, |channel| async move {
            ClusterClient::new(channel).remove_node(request).await
        })
        .await
        .map(drop)
    }

    /// Drains a node, so that it leads no shards. Returns once that is decided; the node then hands over the shards it
    /// leads.
    ///
    /// # Errors
    /// When there is no such node, or the cluster does not answer.
    pub async fn drain_node(&self, node: NodeId) -> Result<(), Error> {
        self.set_drained(node, true).await
    }

    /// Allows a drained node to lead shards again.
    ///
    /// # Errors
    /// When there is no such node, or the cluster does not answer.
    pub async fn undrain_node(&self, node: NodeId) -> Result<(), Error> {
        self.set_drained(node, false).await
    }

    async fn set_drained(&self, node: NodeId, drained: bool) -> Result<(), Error> {
        let request = broker::DrainNodeRequest { node_id: node.get(), drained };
        self.call(Repeat::Always, None, |channel| async move {
            ClusterClient::new(channel).drain_node(request).await
        })
        .await
        .map(drop)
    }

    /// Sets how many replicas each shard should have: 1, 3, 5 or 7, or one on each node while there are fewer nodes.
    /// Returns once that is decided; replicas are then added or removed in the background.
    ///
    /// # Errors
    /// When the number is not allowed, or no node answers within the request timeout.
    pub async fn set_replicas(&self, replicas: u32) -> Result<(), Error> {
        let request = broker::SetReplicasRequest { replicas };
        self.call(Repeat::Always, None, |channel| async move {
            ClusterClient::new(channel).set_replicas(request).await
        })
        .await
        .map(drop)
    }

    /// Raises the cluster's feature level to the newest one that its nodes support, and returns it. Older versions
    /// cannot run in the cluster afterwards. Clusters do this by themselves unless their configuration forbids it.
    ///
    /// # Errors
    /// With [`Reason::NodeTooOld`] when a node does not support the level or does not answer; or when the cluster does
    /// not answer.
    pub async fn raise_feature_level(&self) -> Result<u32, Error> {
        let raised = self.call(Repeat::Always, None, |channel| async move {
            ClusterClient::new(channel).raise_feature_level(broker::RaiseFeatureLevelRequest {}).await
        });
        match raised.await {
            Ok(answer) => Ok(answer.feature_level),
            Err(error) if error.cause().code == Code::Unimplemented => {
                let waits_for = self.topology_of_leaders().await?.feature_level_waits_for;
                let why = waits_for.as_deref().unwrap_or("the nodes run a version that is too old");
                let message = format!("the feature level cannot be raised: {why}; upgrade every node");
                Err(Error::NotAccepted(Cause::new(Code::FailedPrecondition, Reason::NodeTooOld, message)))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the topology with each shard as its own leader sees it, since only the leader knows which replica
    /// changes are in progress, and the nodes as the catalog's leader sees them. If a leader does not answer, the view
    /// of any node is used instead.
    ///
    /// # Errors
    /// When no node answers within the request timeout.
    pub async fn topology_of_leaders(&self) -> Result<Topology, Error> {
        let mut topology = self.topology().await?;
        let leaders: BTreeSet<NodeId> = topology
            .shards
            .iter()
            .filter_map(|shard| topology.leader_of(shard.id))
            .map(|node| node.id)
            .collect();
        let mut versioned = Some(topology.clone()).filter(Topology::tells_versions);
        for leader in leaders {
            let Ok(view) = self.router().ask(leader).await else { continue };
            let leads_catalog =
                topology.shard(ShardId::CATALOG).is_some_and(|shard| shard.leader == Some(leader));
            if view.tells_versions() && (leads_catalog || versioned.is_none()) {
                versioned = Some(view.clone());
            }
            if leads_catalog {
                topology.nodes.clone_from(&view.nodes);
            }
            for shard in view.shards {
                let own = topology.shards.iter_mut().find(|known| known.id == shard.id);
                if let Some(known) = own.filter(|_| shard.leader == Some(leader)) {
                    *known = shard;
                }
            }
        }
        if versioned.is_none() {
            // In a rolling upgrade, the node that was just upgraded leads nothing yet.
            let leads = |node: &Node| topology.shards.iter().any(|shard| shard.leader == Some(node.id));
            let others = topology.nodes.iter().filter(|node| node.reachable && !leads(node));
            let views = future::join_all(others.map(|node| self.router().ask(node.id))).await;
            versioned = views.into_iter().flatten().find(Topology::tells_versions);
        }
        if let Some(view) = versioned {
            topology.take_versions(view);
        }
        Ok(topology)
    }
}

impl Topology {
    /// Whether the node that answered reports versions. Nodes of the first release do not.
    fn tells_versions(&self) -> bool {
        self.nodes.iter().any(|node| node.version.is_some())
    }

    fn take_versions(&mut self, view: Self) {
        for node in &mut self.nodes {
            if let Some(seen) = view.node(node.id) {
                node.version.clone_from(&seen.version);
                node.feature_level = seen.feature_level;
            }
        }
        self.feature_level = self.feature_level.max(view.feature_level);
        self.feature_level_waits_for = view.feature_level_waits_for;
    }

    /// The former name of [`Topology::shutdown_blocker`].
    #[deprecated(since = "0.2.0", note = "use `shutdown_blocker`")]
    #[must_use]
    pub fn why_all_are_needed(&self) -> Option<String> {
        self.shutdown_blocker()
    }

    /// Returns why no node may be taken down now, or `None` if any single one may. Call it on the result of
    /// [`Client::topology_of_leaders`].
    #[must_use]
    pub fn shutdown_blocker(&self) -> Option<String> {
        let members = || self.nodes.iter().filter(|node| node.standing == MemberState::Member);
        let nodes =
            |unwell: fn(&Node) -> bool| members().filter(move |node| unwell(node)).map(|node| node.id);
        let mut why = Vec::new();
        why.extend(of_some("node", nodes(|node| !node.reachable), ["is down", "are down"]));
        why.extend(of_some("node", nodes(|node| node.low_on_disk), ["is low on disk", "are low on disk"]));
        why.extend(self.leaderless());
        let unheard =
            self.shards.iter().filter(|shard| !shard.told_by_leader).filter_map(|shard| shard.leader);
        let unheard = unheard.collect::<BTreeSet<_>>().into_iter();
        let silent =
            ["did not answer for the shards that it leads", "did not answer for the shards that they lead"];
        why.extend(of_some("node", unheard, silent));
        let busy = self.shards.iter().find(|shard| !shard.activity.is_empty());
        why.extend(busy.map(|shard| format!("shard {}: {}", shard.id, shard.activity)));
        let behind = self.shards.iter().find_map(|shard| Some((shard, shard.behind.first()?)));
        let behind =
            behind.map(|(shard, node)| format!("node {node} has yet to catch up with shard {}", shard.id));
        why.extend(behind);
        let few = ["has fewer than three replicas", "have fewer than three replicas"];
        let alone = self.shards.iter().filter(|shard| shard.replicas.len() < 3).map(|shard| shard.id);
        why.extend(of_some("shard", alone, few));
        (!why.is_empty()).then(|| why.join("; "))
    }

    /// Names the shards without a leader; `None` if every shard has one. Such a shard neither accepts nor delivers
    /// messages, and its replicas do not change.
    #[must_use]
    pub fn leaderless(&self) -> Option<String> {
        let leaderless = self.shards.iter().filter(|shard| shard.leader.is_none()).map(|shard| shard.id);
        of_some("shard", leaderless, ["has no leader", "have no leader"])
    }

    /// Whether every shard has a leader and has its replicas on exactly the nodes that should have one, and no node is
    /// invited or leaving.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_moving = self.nodes.iter().any(|node| node.standing != MemberState::Member);
        !is_moving && self.shards.iter().all(Shard::is_settled)
    }
}

/// Returns the wire form of the node to replace, where 0 means none.
pub(crate) fn replaced_node_id(replaces: Option<NodeId>) -> Result<u64, Error> {
    if replaces.is_some_and(|node| node.get() == 0) {
        let message = "the cluster has no node 0; skein cluster status lists those that it has";
        return Err(Error::NotAccepted(Cause::new(Code::NotFound, Reason::NodeNotFound, message)));
    }
    Ok(replaces.map_or(0, NodeId::get))
}

/// Formats a sentence about one id or several; `None` if there are no ids.
fn of_some<T: Display>(
    kind: &str,
    ids: impl Iterator<Item = T>,
    [one, several]: [&str; 2],
) -> Option<String> {
    let ids: Vec<_> = ids.map(|id| id.to_string()).collect();
    match &ids[..] {
        [] => None,
        [id] => Some(format!("{kind} {id} {one}")),
        ids => Some(format!("{kind}s {} {several}", ids.join(", "))),
    }
}

impl Shard {
    /// Whether the shard has a leader, and its replicas are on exactly the nodes that should have one.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.leader.is_some() && self.learners.is_empty() && self.replicas == self.wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::samples;

    fn whole() -> Topology {
        samples::topology(samples::shard(ShardId::CATALOG, Some(1), 1))
    }

    #[test]
    fn any_node_may_go_when_all_are_well_and_none_otherwise() {
        assert_eq!(whole().shutdown_blocker(), None);
        type Change = fn(&mut Topology);
        let unwell: [(Change, &str); 7] = [
            (
                |topology| topology.shards[0].told_by_leader = false,
                "node 1 did not answer for the shards that it leads",
            ),
            (|topology| topology.nodes[1].reachable = false, "node 2 is down"),
            (|topology| topology.nodes[2].low_on_disk = true, "node 3 is low on disk"),
            (|topology| topology.shards[0].leader = None, "shard 0 has no leader"),
            (
                |topology| topology.shards[0].activity = "gives node 4 a replica".into(),
                "shard 0: gives node 4 a replica",
            ),
            (
                |topology| topology.shards[0].behind.push(NodeId::new(2)),
                "node 2 has yet to catch up with shard 0",
            ),
            (|topology| topology.shards[0].replicas.truncate(2), "shard 0 has fewer than three replicas"),
        ];
        for (change, why) in unwell {
            let mut topology = whole();
            change(&mut topology);
            assert_eq!(topology.shutdown_blocker().as_deref(), Some(why));
        }
        let mut topology = whole();
        topology.nodes.iter_mut().skip(1).for_each(|node| node.reachable = false);
        topology.shards[0].leader = None;
        let all = "nodes 2, 3 are down; shard 0 has no leader";
        assert_eq!(topology.shutdown_blocker().as_deref(), Some(all));
    }

    #[test]
    fn a_cluster_is_settled_when_every_replica_is_where_it_belongs_and_nobody_is_on_the_way() {
        assert!(whole().is_settled());
        for standing in [MemberState::Invited, MemberState::Leaving] {
            let mut topology = whole();
            topology.nodes[2].standing = standing;
            assert!(!topology.is_settled());
        }
        let mut topology = whole();
        topology.shards[0].learners.push(NodeId::new(3));
        assert!(!topology.is_settled());
        let mut topology = whole();
        topology.shards[0].wanted.push(NodeId::new(4));
        assert!(!topology.is_settled());
    }
}
