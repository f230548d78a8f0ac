//! Decides the next step that brings a shard's replicas to the catalog's placement. A pure function from the known
//! state to one step.
//!
//! A replica is added as a learner, becomes a voter once it has caught up, and is removed when those that stay can
//! carry the shard without it. No step leaves the shard without a quorum that is reachable and up to date.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use skein_node_raft::ReplicaSet;
use skein_proto::ids::NodeId;

/// The inputs for deciding the next step. This node leads the shard.
#[derive(Debug, Clone)]
pub(super) struct PlanInputs<'a> {
    /// This node.
    pub leader: NodeId,
    /// The nodes that have a replica.
    pub replicas: &'a ReplicaSet,
    /// The nodes that should vote.
    pub desired_nodes: &'a BTreeSet<NodeId>,
    /// The nodes that should have a replica even without a vote: for the catalog, all members. None is waited for.
    pub members: &'a BTreeSet<NodeId>,
    /// Leaving nodes, each with the node that takes its place.
    pub replaced: &'a [(NodeId, NodeId)],
    /// Leaving nodes that must keep their replica of this shard for now, even if it no longer counts: other shards
    /// still have replicas on them, and these nodes must learn the desired state from this shard.
    pub pinned: &'a BTreeSet<NodeId>,
    /// The zones of the members that have one.
    pub zones: &'a BTreeMap<NodeId, String>,
    /// Nodes that should lead nothing.
    pub drained: &'a BTreeSet<NodeId>,
    /// Nodes whose disks are nearly full. They transfer their leaderships as long as others have free disk space.
    pub low_on_disk: &'a BTreeSet<NodeId>,
    /// The nodes that have been reachable for a while.
    pub steady: &'a BTreeSet<NodeId>,
    /// The steady nodes whose replica has nearly all of the log, and the leader.
    pub fit: &'a BTreeSet<NodeId>,
}

/// The next thing to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing: all is as it should be.
    Settled,
    /// Nothing, until something changes.
    Wait(Reason),
    /// Add a learner.
    Add(NodeId),
    /// Make these replicas voters, and no others.
    SetVoters(BTreeSet<NodeId>),
    /// Remove a learner.
    Drop(NodeId),
    /// Transfer leadership to another node, since this one should have no vote.
    TransferLeadership(NodeId),
}

/// The reason why the next step has to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// A replica is being brought up to date.
    CatchesUp(NodeId),
    /// Other shards are copied first.
    OtherCopies(NodeId),
    /// A node that should have a replica is not reachable, or has not been for long.
    NotThere(NodeId),
    /// A node cannot leave before the node that takes its place is a voter.
    BeforeReplacement { leaving: NodeId, by: NodeId },
    /// Without this node, too few of the remaining voters would be reachable and up to date.
    TooFewOthers(NodeId),
    /// With this node, too few of all voters would be reachable and up to date.
    TooFewWith(NodeId),
    /// Other shards have a replica on this node, and must leave it first.
    LastOfAll(NodeId),
}

impl Step {
    /// Describes what is done or waited for. Empty if everything is as it should be.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Settled => String::new(),
            Self::Wait(reason) => reason.to_string(),
            Self::Add(node) => format!("gives node {node} a replica"),
            Self::SetVoters(voters) => {
                let voters: Vec<_> = voters.iter().map(NodeId::to_string).collect();
                format!("lets the replicas of nodes {} count", voters.join(", "))
            }
            Self::Drop(node) => format!("takes the replica of node {node} away"),
            Self::TransferLeadership(node) => format!("hands over to node {node}"),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CatchesUp(node) => write!(f, "brings node {node} up to date"),
            Self::OtherCopies(node) => write!(f, "gives node {node} a replica after other shards are copied"),
            Self::NotThere(node) => write!(f, "waits for node {node} to be there"),
            Self::BeforeReplacement { leaving, by } => {
                write!(f, "keeps the replica of node {leaving} until node {by} has one")
            }
            Self::TooFewOthers(node) => {
                write!(f, "keeps the replica of node {node}: without it too few others are up and up to date")
            }
            Self::LastOfAll(node) => {
                write!(f, "keeps the replica of node {node} until no other shard has one there")
            }
            Self::TooFewWith(node) => {
                write!(f, "does not let node {node} count: with it too few of all are up and up to date")
            }
        }
    }
}

impl PlanInputs<'_> {
    /// The next step.
    pub(super) fn next(&self) -> Step {
        let ReplicaSet { voters, learners, is_changing, .. } = self.replicas;
        if *is_changing {
            return Step::SetVoters(voters.clone());
        }
        if let Some(learner) = self.surplus_learners().find(|learner| !self.pinned.contains(learner)) {
            return Step::Drop(learner);
        }
        let lacks_replica = |node: &&NodeId| !voters.contains(node) && !learners.contains(node);
        if let Some(member) = self.members.intersection(self.steady).find(lacks_replica) {
            return Step::Add(*member);
        }
        let steps = [self.promote(), self.remove(), self.add(), self.hold()];
        let mut waits = Vec::new();
        for step in steps.into_iter().flatten() {
            match step {
                Step::Wait(reason) => waits.push(reason),
                step => return step,
            }
        }
        waits.first().map_or(Step::Settled, |reason| Step::Wait(*reason))
    }

    /// Makes a learner that has caught up a voter, in the place of the node that it replaces, or of a dead one.
    fn promote(&self) -> Option<Step> {
        let ReplicaSet { voters, learners, .. } = self.replicas;
        let mut wait = None;
        for &learner in learners.intersection(self.desired_nodes) {
            if !self.fit.contains(&learner) {
                let why = self.why_unfit(learner);
                // One that catches up may need help, whichever others are not there.
                let is_first_there = matches!((why, wait), (Reason::CatchesUp(_), Some(Reason::NotThere(_))));
                wait = wait.filter(|_| !is_first_there).or(Some(why));
                continue;
            }
            let mut target = voters.clone();
            target.insert(learner);
            // The leader leaves in a step of its own, since it has to hand over first.
            let gives_way =
                |voter: &NodeId| *voter != self.leader && self.replaced.contains(&(*voter, learner));
            target.retain(|voter| !gives_way(voter));
            // Otherwise the dead voter would raise the quorum, until a second step removes it.
            let is_dead = |voter: &&NodeId| {
                !self.fit.contains(voter) && self.replaced.iter().all(|(gone, _)| gone != *voter)
            };
            if target.len() > voters.len().max(self.desired_nodes.len())
                && let Some(dead) = voters.difference(self.desired_nodes).find(is_dead)
            {
                target.remove(dead);
            }
            if self.carry(&target) {
                return Some(Step::SetVoters(target));
            }
            wait.get_or_insert(Reason::TooFewWith(learner));
        }
        wait.map(Step::Wait)
    }

    /// Removes the replica of a node that should have none.
    fn remove(&self) -> Option<Step> {
        let voters = &self.replicas.voters;
        let mut wait = None;
        // Remove voters that are down first: otherwise one more failure could cost the quorum. Then those in
        // crowded zones, so that the spread holds between two moves.
        let mut surplus: Vec<_> = voters.difference(self.desired_nodes).copied().collect();
        let in_zone = |zone| voters.iter().filter(|voter| self.zones.get(voter) == Some(zone)).count();
        surplus.sort_by_key(|voter| {
            (self.fit.contains(voter), Reverse(self.zones.get(voter).map_or(1, in_zone)))
        });
        for leaving in surplus {
            let by = self.replaced.iter().find(|(gone, _)| *gone == leaving).map(|(_, by)| *by);
            if let Some(by) = by.filter(|by| !voters.contains(by)) {
                wait.get_or_insert(Reason::BeforeReplacement { leaving, by });
                continue;
            }
            if voters.len() <= self.desired_nodes.len() {
                // The replica that should vote in its place does not do so yet; the other steps wait for that.
                continue;
            }
            let mut target = voters.clone();
            target.remove(&leaving);
            let can_lead = |node: &&NodeId| self.desired_nodes.contains(node) && self.fit.contains(node);
            let successor = target.iter().filter(can_lead).min_by_key(|node| self.would_give_away(**node));
            match successor {
                Some(successor) if leaving == self.leader => {
                    return Some(Step::TransferLeadership(*successor));
                }
                Some(_) if self.carry(&target) => return Some(Step::SetVoters(target)),
                _ => drop(wait.get_or_insert(Reason::TooFewOthers(leaving))),
            }
        }
        wait.map(Step::Wait)
    }

    /// Ranks nodes by how soon they would give leadership away again. Drained nodes do so even to one whose disk is
    /// low.
    fn would_give_away(&self, node: NodeId) -> (bool, bool) {
        (self.drained.contains(&node), self.low_on_disk.contains(&node))
    }

    /// Says which node keeps a replica that does not count.
    fn hold(&self) -> Option<Step> {
        Some(Step::Wait(Reason::LastOfAll(self.surplus_learners().next()?)))
    }

    fn surplus_learners(&self) -> impl Iterator<Item = NodeId> {
        self.replicas
            .learners
            .difference(self.desired_nodes)
            .copied()
            .filter(|node| !self.members.contains(node))
    }

    /// Gives a replica to a node that lacks one. One node at a time, so that a shard is copied only once at a time.
    fn add(&self) -> Option<Step> {
        let ReplicaSet { voters, learners, .. } = self.replicas;
        let is_copied = |learner: &&NodeId| self.steady.contains(learner) && !self.fit.contains(learner);
        if let Some(learner) = learners.intersection(self.desired_nodes).find(is_copied) {
            return Some(Step::Wait(Reason::CatchesUp(*learner)));
        }
        let has_one = |node: &NodeId| voters.contains(node) || learners.contains(node);
        let missing: Vec<_> = self.desired_nodes.iter().copied().filter(|node| !has_one(node)).collect();
        let there = missing.iter().find(|node| self.steady.contains(node));
        let there = there.map(|node| Step::Add(*node));
        there.or_else(|| Some(Step::Wait(Reason::NotThere(*missing.first()?))))
    }

    /// Whether a quorum of these voters is reachable and up to date.
    fn carry(&self, voters: &BTreeSet<NodeId>) -> bool {
        voters.intersection(self.fit).count() > voters.len() / 2
    }

    fn why_unfit(&self, node: NodeId) -> Reason {
        if self.steady.contains(&node) { Reason::CatchesUp(node) } else { Reason::NotThere(node) }
    }
}

#[cfg(test)]
mod tests;
