//! The topology of a cluster: its nodes, its shards and their leaders.

use skein_proto::{
    broker,
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};

/// The cluster, as the nodes that were asked see it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Topology {
    /// The id that was chosen when the cluster was formed, and never changes.
    pub cluster_id: String,
    /// The nodes, by id.
    pub nodes: Vec<Node>,
    /// The shards, by id; the first is the catalog.
    pub shards: Vec<Shard>,
    /// How many replicas each shard should have, or one on each node while there are fewer nodes.
    pub shard_replicas: u32,
    /// The cluster's feature level, which decides which commands nodes may replicate.
    pub feature_level: u32,
    /// The obstacle to the next feature level; `None` if there is none, or no node supports that level.
    pub feature_level_waits_for: Option<String>,
}

/// One broker process.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Node {
    /// The id, which is never used again for another node.
    pub id: NodeId,
    /// `host:port` for clients.
    pub grpc_address: String,
    /// `host:port` of metrics and health.
    pub http_address: String,
    /// `host:port` at which other nodes reach it; `None` before it has joined, and if an older node answered.
    pub peer_address: Option<String>,
    /// Whether the node that answered is connected to this node, or is this node.
    pub reachable: bool,
    /// Whether its disk is nearly full. It then refuses publishes for the shards it leads.
    pub low_on_disk: bool,
    /// Whether it belongs to the cluster.
    pub standing: MemberState,
    /// The node that this one replaces, until that node is gone.
    pub replaces: Option<NodeId>,
    /// Whether it is drained: it should lead no shards.
    pub drained: bool,
    /// The release that it runs; `None` if that is not known, and for the first release, which reports none.
    pub version: Option<String>,
    /// The highest feature level that it supports; `None` if the node that answered does not know.
    pub feature_level: Option<u32>,
}

/// Whether a node belongs to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberState {
    /// It was invited and has not joined yet.
    Invited,
    /// It has, or is being given, replicas of shards.
    Member,
    /// Its replicas are being removed.
    Leaving,
}

impl MemberState {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Invited => "invited",
            Self::Member => "member",
            Self::Leaving => "leaving",
        }
    }
}

/// One Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shard {
    /// 0 is the catalog.
    pub id: ShardId,
    /// The node that leads the shard; `None` while there is no leader.
    pub leader: Option<NodeId>,
    /// The Raft term that the leader belongs to.
    pub term: u64,
    /// The nodes with a voting replica, by id.
    pub replicas: Vec<NodeId>,
    /// The nodes whose replica is still catching up, and does not vote yet.
    pub learners: Vec<NodeId>,
    /// The newest entry that the node that answered has applied; 0 if it has no replica.
    pub applied_index: u64,
    /// The replica change that is in progress, or the condition that it waits for. Empty if there is none, or if the
    /// node that answered does not lead the shard: [`Client::topology_of_leaders`](crate::Client::topology_of_leaders)
    /// asks the leaders.
    pub activity: String,
    /// The nodes whose replicas lag noticeably, or have not responded. Like `activity`, known to the leader alone.
    pub behind: Vec<NodeId>,
    /// The nodes that should have a replica, by id: all nodes for the catalog, a few for every other shard.
    pub wanted: Vec<NodeId>,
    /// Whether the node that answered leads the shard. If not, `activity` and `behind` are meaningless.
    pub told_by_leader: bool,
}

impl Topology {
    /// Returns the node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the shard with this id.
    #[must_use]
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    /// Returns the node that leads a shard, as far as is known.
    #[must_use]
    pub fn leader_of(&self, shard: ShardId) -> Option<&Node> {
        self.node(self.shard(shard)?.leader?)
    }

    /// Adopts a newer view of the same cluster. Nodes learn of elections at different times, so a known leader is
    /// retained if its term is later, or if the view has the same term and no leader. Returns whether the change
    /// affects the routing of streams.
    pub(crate) fn learn(&mut self, mut view: Self) -> bool {
        for shard in &mut view.shards {
            if let Some(known) = self.shard(shard.id)
                && (known.term > shard.term || known.term == shard.term && shard.leader.is_none())
            {
                shard.leader = known.leader;
                shard.term = known.term;
            }
        }
        let changed = !self.routes_like(&view);
        *self = view;
        changed
    }

    fn routes_like(&self, other: &Self) -> bool {
        let leaders = |topology: &Self| -> Vec<_> {
            topology.shards.iter().map(|shard| (shard.id, shard.leader, shard.term)).collect()
        };
        // During an upgrade, some nodes report versions and others do not.
        let nodes = |topology: &Self| -> Vec<_> {
            let unversioned =
                |node: &Node| Node { version: None, feature_level: None, peer_address: None, ..node.clone() };
            topology.nodes.iter().map(unversioned).collect()
        };
        nodes(self) == nodes(other) && leaders(self) == leaders(other)
    }
}

impl From<broker::Topology> for Topology {
    fn from(wire: broker::Topology) -> Self {
        let mut nodes: Vec<_> = wire.nodes.into_iter().map(Node::from).collect();
        let shards = wire.shards.into_iter().map(|shard| {
            let told_by_leader = node_id(shard.leader_node_id) == Some(NodeId::new(wire.answering_node_id));
            Shard { told_by_leader, ..shard.into() }
        });
        let mut shards: Vec<_> = shards.collect();
        nodes.sort_by_key(|node| node.id);
        shards.sort_by_key(|shard| shard.id);
        if wire.feature_level == 0 {
            // Only the first release reports no level.
            let answering = nodes.iter_mut().filter(|node| node.id.get() == wire.answering_node_id);
            answering.for_each(|node| node.feature_level = Some(FeatureLevel::FIRST.get()));
        }
        Self {
            cluster_id: wire.cluster_id,
            nodes,
            shards,
            shard_replicas: wire.shard_replicas,
            feature_level: FeatureLevel::new(wire.feature_level).get(),
            feature_level_waits_for: Some(wire.feature_level_waits_for).filter(|what| !what.is_empty()),
        }
    }
}

impl From<broker::Node> for Node {
    fn from(wire: broker::Node) -> Self {
        Self {
            id: NodeId::new(wire.node_id),
            reachable: wire.reachable,
            low_on_disk: wire.low_on_disk,
            standing: match wire.standing() {
                broker::NodeStanding::Invited => MemberState::Invited,
                broker::NodeStanding::Leaving => MemberState::Leaving,
                broker::NodeStanding::Member | broker::NodeStanding::Unspecified => MemberState::Member,
            },
            replaces: node_id(wire.replaces_node_id),
            drained: wire.drained,
            version: match wire.version.strip_prefix("0.2.0") {
                // An older node passes on that release 0.3.0 calls itself 0.2.0.
                Some(build) if wire.feature_level == FeatureLevel::ACLS.get() => {
                    Some(format!("0.3.0{build}"))
                }
                _ => Some(wire.version).filter(|version| !version.is_empty()),
            },
            feature_level: Some(wire.feature_level).filter(|level| *level != 0),
            grpc_address: wire.grpc_address,
            http_address: wire.http_address,
            peer_address: Some(wire.peer_address).filter(|address| !address.is_empty()),
        }
    }
}

impl From<broker::Shard> for Shard {
    fn from(wire: broker::Shard) -> Self {
        Self {
            id: ShardId::new(wire.shard_id),
            leader: node_id(wire.leader_node_id),
            term: wire.term,
            replicas: wire.replica_node_ids.into_iter().map(NodeId::new).collect(),
            learners: wire.learner_node_ids.into_iter().map(NodeId::new).collect(),
            activity: wire.activity,
            behind: wire.behind_node_ids.into_iter().map(NodeId::new).collect(),
            wanted: wire.wanted_node_ids.into_iter().map(NodeId::new).collect(),
            applied_index: wire.applied_index,
            told_by_leader: false,
        }
    }
}

/// A node id in a field where 0 means that there is none.
pub(crate) fn node_id(raw: u64) -> Option<NodeId> {
    (raw != 0).then(|| NodeId::new(raw))
}

/// Healthy nodes and shards, for tests.
#[cfg(test)]
pub(crate) mod samples {
    use super::*;

    /// Three nodes and one shard.
    pub(crate) fn topology(shard: Shard) -> Topology {
        let nodes = [1, 2, 3].map(node).to_vec();
        Topology {
            cluster_id: "c".into(),
            nodes,
            shards: vec![shard],
            shard_replicas: 3,
            ..Topology::default()
        }
    }

    pub(crate) fn node(id: u64) -> Node {
        Node {
            id: NodeId::new(id),
            grpc_address: format!("node-{id}:7101"),
            http_address: String::new(),
            peer_address: None,
            reachable: true,
            low_on_disk: false,
            standing: MemberState::Member,
            replaces: None,
            drained: false,
            version: None,
            feature_level: None,
        }
    }

    /// A shard with replicas on nodes 1, 2 and 3.
    pub(crate) fn shard(id: ShardId, leader: Option<u64>, term: u64) -> Shard {
        Shard {
            id,
            leader: leader.map(NodeId::new),
            term,
            replicas: [1, 2, 3].map(NodeId::new).to_vec(),
            learners: Vec::new(),
            applied_index: 0,
            told_by_leader: true,
            activity: String::new(),
            behind: Vec::new(),
            wanted: [1, 2, 3].map(NodeId::new).to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(leader: u64, term: u64) -> Topology {
        let shard = samples::shard(ShardId::new(1), (leader != 0).then_some(leader), term);
        samples::topology(shard)
    }

    #[test]
    fn later_terms_win_and_known_leaders_stay() {
        // (known leader and term, seen leader and term, leader and term after, changed)
        let cases = [
            ((1, 5), (2, 6), (2, 6), true),
            ((1, 5), (2, 4), (1, 5), false),
            ((1, 5), (0, 5), (1, 5), false),
            ((1, 5), (0, 6), (0, 6), true),
            ((0, 5), (3, 5), (3, 5), true),
            ((0, 6), (1, 5), (0, 6), false),
        ];
        for (known, seen, after, changed) in cases {
            let mut topology = view(known.0, known.1);
            assert_eq!(topology.learn(view(seen.0, seen.1)), changed, "{known:?} {seen:?}");
            assert_eq!(topology, view(after.0, after.1), "{known:?} {seen:?}");
        }
    }

    #[test]
    fn progress_alone_changes_no_route() {
        let mut topology = view(1, 5);
        let mut later = view(1, 5);
        later.shards[0].applied_index = 9;
        assert!(!topology.learn(later));
        assert_eq!(topology.shards[0].applied_index, 9);
    }

    #[test]
    fn the_leader_has_an_address() {
        let topology = view(2, 1);
        assert_eq!(topology.leader_of(ShardId::new(1)).unwrap().grpc_address, "node-2:7101");
        assert!(topology.leader_of(ShardId::new(9)).is_none());
        assert!(view(0, 1).leader_of(ShardId::new(1)).is_none());
    }
}
