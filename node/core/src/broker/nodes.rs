//! The catalog's nodes: which belong to the cluster, which were invited to it, and which are leaving it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    limits::{CLUSTER_MEMBERS_MAX, CLUSTER_NODES_MAX, SHARD_REPLICAS_DEFAULT},
};

use super::Layout;

/// A node as the catalog knows it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterNode {
    /// Whether it belongs to the cluster.
    pub standing: MemberState,
    /// Where it is reached; empty until it has joined.
    pub addresses: NodeAddresses,
    /// The token it joins with; empty for a node that formed the cluster.
    pub token: String,
    /// The name of the data directory that joined with the token; empty while none has.
    pub directory: String,
    /// The node that it replaces, as long as that one is not gone.
    pub replaces: Option<NodeId>,
    /// The id by which shards are placed: its own, or the seat of the node that it replaces or has replaced.
    pub seat: NodeId,
    /// Whether it must lead no shards.
    pub is_drained: bool,
}

/// Whether a node belongs to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// It may join, but has not yet.
    Invited,
    /// It has replicas of shards, or will get some.
    Member,
    /// Its replicas are removed, and then it is forgotten.
    Leaving,
}

/// Where a node is reached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeAddresses {
    /// host:port for other nodes.
    pub grpc: String,
    /// host:port for health checks and metrics.
    pub http: String,
    /// host:port that clients are told.
    pub clients: String,
}

/// One change of the cluster's nodes.
#[derive(Clone, PartialEq, Eq)]
pub enum NodeCommand {
    /// Notes the nodes that formed the cluster, unless some are known already.
    Found {
        /// The nodes.
        nodes: Vec<(NodeId, NodeAddresses)>,
    },
    /// Gives out an id for a node that may join.
    Invite {
        /// The token that it joins with, not used before.
        token: String,
        /// The node that it replaces.
        replaces: Option<NodeId>,
    },
    /// Admits an invited node.
    Join {
        /// The token that it was invited with.
        token: String,
        /// The name of its data directory: no other one may join with the same token.
        directory: String,
        /// Where it is reached.
        addresses: NodeAddresses,
    },
    /// Takes back an invitation, or makes a member leave.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Keeps a node that was leaving.
    Keep {
        /// The node.
        node: NodeId,
    },
    /// Forgets a leaving node that has no replica any more.
    Forget {
        /// The node.
        node: NodeId,
    },
    /// Sets whether a node may lead shards.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether it may not.
        is_drained: bool,
    },
    /// Sets how many replicas each shard should have.
    SetReplicas {
        /// The number of replicas, if there are that many nodes.
        replicas: u32,
    },
    /// Raises the cluster's feature level, unless a node has joined that is not among `nodes`.
    RaiseFeatureLevel {
        /// The new level.
        level: FeatureLevel,
        /// The nodes that were seen to support it.
        nodes: BTreeSet<NodeId>,
    },
}

/// The outcome of a [`NodeCommand`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeOutcome {
    /// It was done.
    Changed,
    /// Nothing had to change.
    Unchanged,
    /// A node may join under this id.
    Invited(NodeId),
    /// The node has joined under this id.
    Joined(NodeId),
    /// There is no such node.
    NotFound,
    /// The nodes that formed the cluster are not noted yet.
    NotFounded,
    /// Another node is replacing it already.
    BeingReplaced {
        /// That node.
        by: NodeId,
        /// Whether that node has joined.
        has_joined: bool,
    },
    /// The cluster has as many nodes as allowed.
    TooMany,
    /// It is the only one.
    LastNode,
    /// No node was invited with this token, or the invitation was taken back.
    TokenUnknown,
    /// Another data directory has joined with this token.
    TokenUsed {
        /// The node as which it joined.
        by: NodeId,
    },
    /// Another node is reached at this address.
    AddressTaken {
        /// That node.
        by: NodeId,
    },
}

#[derive(Debug)]
pub(super) struct Nodes {
    nodes: BTreeMap<NodeId, ClusterNode>,
    next: NodeId,
    shard_replicas: u32,
    feature_level: FeatureLevel,
    /// The nodes that were added, changed or removed since the last checkpoint.
    changed: BTreeSet<NodeId>,
    layout: Option<Layout>,
    layout_changed: bool,
}

impl ClusterNode {
    fn new(standing: MemberState, addresses: NodeAddresses, seat: NodeId) -> Self {
        let (token, directory) = (String::new(), String::new());
        Self { standing, addresses, token, directory, replaces: None, seat, is_drained: false }
    }
}

impl Nodes {
    pub(super) const fn new() -> Self {
        Self {
            nodes: BTreeMap::new(),
            next: NodeId::new(1),
            shard_replicas: SHARD_REPLICAS_DEFAULT,
            feature_level: FeatureLevel::FIRST,
            changed: BTreeSet::new(),
            layout: None,
            layout_changed: false,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &ClusterNode)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&ClusterNode> {
        self.nodes.get(&id)
    }

    /// Returns the node that was invited with this token. Founders have none.
    pub(super) fn with_token(&self, token: &str) -> Option<(NodeId, &ClusterNode)> {
        self.iter().find(|(_, node)| !node.token.is_empty() && node.token == token)
    }

    pub(super) const fn next_id(&self) -> NodeId {
        self.next
    }

    pub(super) const fn shard_replicas(&self) -> u32 {
        self.shard_replicas
    }

    pub(super) const fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    pub(super) const fn layout(&self) -> Option<&Layout> {
        self.layout.as_ref()
    }

    /// Returns whether the layout was accepted.
    pub(super) fn set_layout(&mut self, layout: &Layout) -> bool {
        let is_accepted = layout.may_follow(self.layout(), self);
        if is_accepted {
            (self.layout, self.layout_changed) = (Some(layout.clone()), true);
        }
        is_accepted
    }

    pub(super) fn apply(&mut self, command: &NodeCommand) -> NodeOutcome {
        match command {
            NodeCommand::Found { nodes } => self.found(nodes),
            NodeCommand::Invite { token, replaces } => self.invite(token, *replaces),
            NodeCommand::Join { token, directory, addresses } => self.join(token, directory, addresses),
            NodeCommand::Remove { node } => self.remove(*node),
            NodeCommand::Keep { node } => self.keep(*node),
            NodeCommand::Forget { node } => self.forget(*node),
            NodeCommand::Drain { node, is_drained } => self.drain(*node, *is_drained),
            // Nobody asks for this, and a checkpoint could not tell it from the default.
            NodeCommand::SetReplicas { replicas: 0 } => NodeOutcome::Unchanged,
            NodeCommand::SetReplicas { replicas } => {
                let before = std::mem::replace(&mut self.shard_replicas, *replicas);
                if before == *replicas { NodeOutcome::Unchanged } else { NodeOutcome::Changed }
            }
            NodeCommand::RaiseFeatureLevel { level, nodes } => self.raise_feature_level(*level, nodes),
        }
    }

    fn raise_feature_level(&mut self, level: FeatureLevel, checked: &BTreeSet<NodeId>) -> NodeOutcome {
        if self.nodes.is_empty() {
            return NodeOutcome::NotFounded;
        }
        let are_all_checked =
            self.iter().all(|(id, node)| node.standing == MemberState::Invited || checked.contains(&id));
        if level <= self.feature_level || !are_all_checked {
            return NodeOutcome::Unchanged;
        }
        self.feature_level = level;
        NodeOutcome::Changed
    }

    fn found(&mut self, nodes: &[(NodeId, NodeAddresses)]) -> NodeOutcome {
        if self.next != NodeId::new(1) {
            return NodeOutcome::Unchanged;
        }
        self.insert_founders(nodes);
        NodeOutcome::Changed
    }

    pub(super) fn replace_all(&mut self, nodes: &[(NodeId, NodeAddresses)], layout: Layout) {
        self.changed.extend(std::mem::take(&mut self.nodes).into_keys());
        self.insert_founders(nodes);
        (self.layout, self.layout_changed) = (Some(layout), true);
    }

    fn insert_founders(&mut self, nodes: &[(NodeId, NodeAddresses)]) {
        for (id, addresses) in nodes {
            self.insert(*id, ClusterNode::new(MemberState::Member, addresses.clone(), *id));
        }
    }

    fn invite(&mut self, token: &str, replaces: Option<NodeId>) -> NodeOutcome {
        if self.nodes.is_empty() {
            return NodeOutcome::NotFounded;
        }
        if let Some(replaced) = replaces {
            if !self.nodes.get(&replaced).is_some_and(|node| node.standing != MemberState::Invited) {
                return NodeOutcome::NotFound;
            }
            if let Some(by) = self.replacement(replaced) {
                let has_joined =
                    self.nodes.get(&by).is_some_and(|node| node.standing != MemberState::Invited);
                return NodeOutcome::BeingReplaced { by, has_joined };
            }
        }
        // The place of a node that is leaving anyway is not free.
        let takes_place = replaces.is_some_and(|replaced| self.is_member(replaced));
        if !takes_place && self.is_full() {
            return NodeOutcome::TooMany;
        }
        let id = self.next;
        let seat = replaces.and_then(|replaced| self.nodes.get(&replaced)).map_or(id, |node| node.seat);
        let invited = ClusterNode::new(MemberState::Invited, NodeAddresses::default(), seat);
        self.insert(id, ClusterNode { token: token.to_owned(), replaces, ..invited });
        NodeOutcome::Invited(id)
    }

    /// Gives an invited node another token, and if asked another id. It still replaces the same node.
    pub(super) fn reinvite(&mut self, id: NodeId, token: &str, needs_new_id: bool) -> NodeOutcome {
        let Some(invited) = self.nodes.remove(&id) else { return NodeOutcome::NotFound };
        self.changed.insert(id);
        let new_id = if needs_new_id { self.next } else { id };
        let seat = if invited.seat == id { new_id } else { invited.seat };
        self.insert(new_id, ClusterNode { token: token.to_owned(), seat, ..invited });
        NodeOutcome::Invited(new_id)
    }

    fn join(&mut self, token: &str, directory: &str, addresses: &NodeAddresses) -> NodeOutcome {
        let Some((id, node)) = self.with_token(token) else { return NodeOutcome::TokenUnknown };
        let seat = node.seat;
        if node.standing != MemberState::Invited {
            // The node asks again if it did not get the answer.
            let is_same = node.directory == directory;
            return if is_same { NodeOutcome::Joined(id) } else { NodeOutcome::TokenUsed { by: id } };
        }
        // It may run where earlier nodes with its seat ran, which may not be forgotten yet.
        let taken = self.iter().find(|(_, node)| node.seat != seat && node.addresses.grpc == addresses.grpc);
        if let Some((by, _)) = taken {
            return NodeOutcome::AddressTaken { by };
        }
        let has_seat = |node: &ClusterNode| node.seat == seat && node.standing == MemberState::Member;
        let replaced = self.iter().find(|(_, node)| has_seat(node)).map(|(replaced, _)| replaced);
        self.change(id, |node| {
            node.standing = MemberState::Member;
            node.addresses = addresses.clone();
            directory.clone_into(&mut node.directory);
        });
        if let Some(replaced) = replaced {
            self.change(replaced, |node| node.standing = MemberState::Leaving);
        }
        NodeOutcome::Joined(id)
    }

    fn remove(&mut self, id: NodeId) -> NodeOutcome {
        match self.nodes.get(&id).map(|node| node.standing) {
            None => NodeOutcome::NotFound,
            Some(MemberState::Leaving) => NodeOutcome::Unchanged,
            Some(MemberState::Invited) => self.delete(id),
            Some(MemberState::Member) => {
                let members = self.nodes.values().filter(|node| node.standing == MemberState::Member);
                if members.count() <= 1 {
                    return NodeOutcome::LastNode;
                }
                self.change(id, |node| node.standing = MemberState::Leaving)
            }
        }
    }

    fn keep(&mut self, id: NodeId) -> NodeOutcome {
        match self.nodes.get(&id).map(|node| node.standing) {
            None => NodeOutcome::NotFound,
            Some(MemberState::Invited | MemberState::Member) => NodeOutcome::Unchanged,
            Some(MemberState::Leaving) => match self.successor(id) {
                Some((by, MemberState::Member)) => NodeOutcome::BeingReplaced { by, has_joined: true },
                // The invited node has been counted in its place.
                Some((_, MemberState::Invited)) => {
                    self.change(id, |node| node.standing = MemberState::Member)
                }
                _ if self.is_full() => NodeOutcome::TooMany,
                _ => self.change(id, |node| node.standing = MemberState::Member),
            },
        }
    }

    /// Returns the node that has, or will have, the seat of a leaving node. Shards are placed by seat: one node has
    /// each.
    fn successor(&self, id: NodeId) -> Option<(NodeId, MemberState)> {
        let seat = self.nodes.get(&id)?.seat;
        let others = self.iter().filter(|(other, node)| *other != id && node.seat == seat);
        let mut stay = others.map(|(other, node)| (other, node.standing));
        stay.find(|(_, standing)| *standing != MemberState::Leaving)
    }

    fn forget(&mut self, id: NodeId) -> NodeOutcome {
        match self.nodes.get(&id).map(|node| node.standing) {
            Some(MemberState::Leaving) if !self.layout().is_some_and(|layout| layout.uses(id)) => {
                self.delete(id)
            }
            Some(_) => NodeOutcome::Unchanged,
            None => NodeOutcome::NotFound,
        }
    }

    fn drain(&mut self, id: NodeId, is_drained: bool) -> NodeOutcome {
        match self.nodes.get(&id) {
            None => NodeOutcome::NotFound,
            Some(node) if node.is_drained == is_drained => NodeOutcome::Unchanged,
            Some(_) => self.change(id, |node| node.is_drained = is_drained),
        }
    }

    /// Returns the node that replaces this one, or will do so.
    fn replacement(&self, replaced: NodeId) -> Option<NodeId> {
        self.iter().find(|(_, node)| node.replaces == Some(replaced)).map(|(id, _)| id)
    }

    fn is_full(&self) -> bool {
        self.count()
            >= if self.feature_level >= FeatureLevel::PLACEMENT {
                CLUSTER_MEMBERS_MAX
            } else {
                CLUSTER_NODES_MAX
            }
    }

    /// Returns how many nodes the cluster has, counting those that were invited and not those that are leaving.
    fn count(&self) -> usize {
        let stays = |(_, node): &(NodeId, &ClusterNode)| match node.standing {
            MemberState::Member => true,
            MemberState::Invited => !node.replaces.is_some_and(|replaced| self.is_member(replaced)),
            MemberState::Leaving => false,
        };
        self.iter().filter(stays).count()
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.standing == MemberState::Member)
    }

    fn insert(&mut self, id: NodeId, node: ClusterNode) {
        self.nodes.insert(id, node);
        self.next = self.next.max(NodeId::new(id.get().saturating_add(1)));
        self.changed.insert(id);
    }

    fn change(&mut self, id: NodeId, change: impl FnOnce(&mut ClusterNode)) -> NodeOutcome {
        let Some(node) = self.nodes.get_mut(&id) else { return NodeOutcome::NotFound };
        change(node);
        self.changed.insert(id);
        NodeOutcome::Changed
    }

    fn delete(&mut self, id: NodeId) -> NodeOutcome {
        let gone = self.nodes.remove(&id);
        self.changed.insert(id);
        if let Some(replacement) = self.replacement(id) {
            // It now replaces the node that the deleted one would have replaced, if that is still there.
            let replaces = gone.and_then(|gone| gone.replaces);
            self.change(replacement, |node| node.replaces = replaces);
        }
        NodeOutcome::Changed
    }

    pub(super) fn take_changes(&mut self) -> Vec<(NodeId, Option<ClusterNode>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|id| (id, self.nodes.get(&id).cloned())).collect()
    }

    pub(super) fn take_changed_layout(&mut self) -> Option<Layout> {
        std::mem::take(&mut self.layout_changed).then(|| self.layout.clone())?
    }

    pub(super) fn restore_layout(&mut self, layout: Layout) {
        self.layout = Some(layout);
    }

    pub(super) const fn restore_shard_replicas(&mut self, replicas: u32) {
        self.shard_replicas = replicas;
    }

    pub(super) const fn restore_feature_level(&mut self, level: FeatureLevel) {
        self.feature_level = level;
    }

    pub(super) fn restore_next(&mut self, next: NodeId) {
        self.next = self.next.max(next);
    }

    pub(super) fn restore(&mut self, id: NodeId, node: ClusterNode) {
        self.insert(id, node);
        self.changed.remove(&id);
    }
}

/// Leaves the join token out.
impl fmt::Debug for ClusterNode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { standing, addresses, token: _, directory, replaces, seat, is_drained } = self;
        formatter
            .debug_struct("ClusterNode")
            .field("standing", standing)
            .field("addresses", addresses)
            .field("directory", directory)
            .field("replaces", replaces)
            .field("seat", seat)
            .field("is_drained", is_drained)
            .finish_non_exhaustive()
    }
}

/// Leaves join tokens out.
impl fmt::Debug for NodeCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found { nodes } => write!(f, "Found {{ nodes: {nodes:?} }}"),
            Self::Invite { token: _, replaces } => write!(f, "Invite {{ replaces: {replaces:?}, .. }}"),
            Self::Join { token: _, directory, addresses } => {
                write!(f, "Join {{ directory: {directory:?}, addresses: {addresses:?}, .. }}")
            }
            Self::Remove { node } => write!(f, "Remove {{ node: {node} }}"),
            Self::Keep { node } => write!(f, "Keep {{ node: {node} }}"),
            Self::Forget { node } => write!(f, "Forget {{ node: {node} }}"),
            Self::Drain { node, is_drained } => {
                write!(f, "Drain {{ node: {node}, is_drained: {is_drained} }}")
            }
            Self::SetReplicas { replicas } => write!(f, "SetReplicas {{ replicas: {replicas} }}"),
            Self::RaiseFeatureLevel { level, nodes } => {
                write!(f, "RaiseFeatureLevel {{ level: {level}, nodes: {nodes:?} }}")
            }
        }
    }
}

#[cfg(test)]
mod tests;
