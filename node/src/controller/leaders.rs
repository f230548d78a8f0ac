//! Balances leaders over the nodes.
//!
//! A node that should lead nothing gives its shards away at once. The others even out once the cluster has been quiet
//! for a while: each node gives away the shards that it leads too many of, beginning with the node that leads most.
//! A busy shard goes to the leader that the planner prefers for it, and stays there.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_core::broker::{Catalog, MemberState, Placement};
use skein_node_env::{
    clock::Clock,
    free_space::DiskState,
    ticks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_peer::{ClusterHealth, PeerHealth, Verdict};
use skein_node_raft::{RaftGroup, RaftGroups, Transport};
use skein_proto::{
    ids::{NodeId, ShardId},
    leaders::{self, Leaders, Move, is_balanced, next_move},
    limits::CLUSTER_NODES_MAX,
};
use tokio::sync::watch;

use super::reachable_since::ReachableSince;

/// How often to count leaders.
const RECONCILE_EVERY: Duration = Duration::from_secs(1);

/// Leaders are evened out when, for this long, no leader has changed, and the nodes that should lead have been
/// reachable and had free disk space.
const QUIET_FOR: Duration = Duration::from_secs(15);

/// A node's extra wait for each node that leads more shards, whose leadership transfers may be enough. Longer than all
/// nodes need to count the leaders.
const TURN: Duration = Duration::from_secs(2);

/// A node that should lead nothing gives its shards to nodes that have been reachable for this long.
const STEADY_AFTER: Duration = Duration::from_secs(1);

/// Balances leaders over the nodes.
pub struct LeaderBalance {
    /// This node.
    pub node: NodeId,
    /// This node's replicas.
    pub groups: Arc<RaftGroups>,
    /// Raft calls to the others.
    pub transport: Arc<dyn Transport>,
    /// How long each node has been reachable.
    pub steady: ReachableSince,
    /// The state of this node's disk.
    pub disk: watch::Receiver<DiskState>,
    /// The health of the other nodes, including their disks.
    pub sightings: watch::Receiver<PeerHealth>,
    /// The time.
    pub clock: Clock,
}

/// The nodes' eligibility for leadership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Candidates {
    /// The members that have the catalog, and are neither drained nor sick.
    may_lead: BTreeSet<NodeId>,
    /// The drained nodes.
    drained: BTreeSet<NodeId>,
    /// The nodes whose disks are nearly full: they refuse publishes to the shards that they lead.
    low_on_disk: BTreeSet<NodeId>,
    /// The sick nodes.
    sick: BTreeSet<NodeId>,
}

/// The leader of each shard, as far as this node knows.
type KnownLeaders = BTreeMap<ShardId, Option<NodeId>>;

impl LeaderBalance {
    /// Runs for the node's life, as if no node were ever sick.
    pub async fn run(self) {
        self.run_with(watch::Sender::default().subscribe()).await;
    }

    /// Runs for the node's life.
    pub(crate) async fn run_with(self, mut health: watch::Receiver<ClusterHealth>) {
        let mut ticks = ticks::interval(RECONCILE_EVERY);
        let mut known = (KnownLeaders::new(), Candidates::default());
        let mut quiet_since = self.clock.monotonic();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Ok(()) = health.changed() => {}
            }
            let health = health.current_and_update().clone();
            let seen = (self.known_leaders(), self.candidates(&health));
            // In a large cluster, nodes that share no shard do not wait for each other.
            let is_small = seen.1.may_lead.len() <= CLUSTER_NODES_MAX;
            let mut watched =
                self.groups.iter().filter(|group| is_small || group.is_here()).map(|group| group.shard());
            if seen.1 != known.1 || watched.any(|shard| seen.0.get(&shard) != known.0.get(&shard)) {
                quiet_since = self.clock.monotonic();
            }
            known = seen;
            let (known_leaders, candidates) = &known;
            if let Some(why) = candidates.why_none(self.node) {
                self.give_all(candidates, &avoided(&health), why).await;
                continue;
            }
            let quiet_for = self.clock.monotonic().saturating_sub(quiet_since);
            if quiet_for >= QUIET_FOR + TURN * turn(self.node, known_leaders) {
                self.even_out(&(&candidates.with_disk_space() - &avoided(&health))).await;
            }
        }
    }

    fn known_leaders(&self) -> KnownLeaders {
        self.groups.iter().map(|group| (group.shard(), group.leadership().current().leader)).collect()
    }

    fn candidates(&self, health: &ClusterHealth) -> Candidates {
        let mut candidates = Candidates { sick: health.with_verdict(Verdict::Sick), ..Candidates::default() };
        self.groups.catalog().replica().with_catalog(|catalog| {
            for (id, node) in catalog.nodes() {
                if node.is_drained {
                    candidates.drained.insert(id);
                } else if node.standing == MemberState::Member {
                    candidates.may_lead.insert(id);
                }
            }
        });
        // A node serves no clients before it has the catalog.
        let informed = self.groups.catalog().replica_set().nodes().collect();
        candidates.may_lead = &(&candidates.may_lead & &informed) - &candidates.sick;
        candidates.low_on_disk.clone_from(&self.sightings.current().low_on_disk);
        candidates.low_on_disk.extend(self.disk.current().is_low.then_some(self.node));
        candidates
    }

    /// Transfers all shards at the same time: a sick node may take long for each.
    async fn give_all(&self, candidates: &Candidates, avoided: &BTreeSet<NodeId>, why: &str) {
        let (mut known_leaders, mut transfers) = (self.known_leaders(), Vec::new());
        let placement = self.desired_voters();
        for group in self.groups.iter().filter(|group| group.is_leader()) {
            let takers = candidates.takers(self.node, &group.replica_set().voters);
            let rank = |node: &NodeId| {
                (
                    candidates.low_on_disk.contains(node),
                    avoided.contains(node),
                    count(&known_leaders, *node),
                    *node,
                )
            };
            if let Some(to) =
                self.successors(group, &placement, &takers, STEADY_AFTER).into_iter().min_by_key(rank)
            {
                known_leaders.insert(group.shard(), Some(to));
                transfers.push(self.give(group, to, why));
            }
        }
        future::join_all(transfers).await;
    }

    async fn even_out(&self, may_lead: &BTreeSet<NodeId>) {
        let may_lead = &self.steady.for_at_least(QUIET_FOR) & may_lead;
        let placement = self.placement_with_preferences(&may_lead);
        for group in self.groups.iter().filter(|group| group.is_leader()) {
            if self.preferred_leader(group.shard()).is_some_and(|preferred| may_lead.contains(&preferred))
                && let Some(to) = self.successors(group, &placement, &may_lead, QUIET_FOR).first()
            {
                self.give(group, *to, "it has less traffic").await;
            }
        }
        // Each move makes the difference smaller; there are no more moves than shards.
        for _ in 0..self.groups.iter().count() {
            let placement = self.placement_with_preferences(&may_lead);
            let Some(leaders) =
                self.leaders(&placement, &may_lead).filter(|leaders| !is_balanced(leaders, &may_lead))
            else {
                return;
            };
            let fit = |shard| {
                let group = self.groups.get(shard);
                group
                    .map(|group| self.successors(group, &placement, &may_lead, QUIET_FOR))
                    .unwrap_or_default()
            };
            let Some(Move { shard, to, .. }) = own_move(self.node, &leaders, &may_lead, fit) else { return };
            let Some(group) = self.groups.get(shard) else { return };
            if !self.give(group, to, "it leads fewer").await {
                return;
            }
        }
    }

    fn desired_voters(&self) -> Placement {
        let mut placement = self.groups.placement();
        placement
            .insert(ShardId::CATALOG, self.groups.catalog().replica().with_catalog(Catalog::desired_voters));
        placement
    }

    /// Returns the nodes that each shard may be given to: its preferred leader if that may lead, or else any voter.
    fn placement_with_preferences(&self, may_lead: &BTreeSet<NodeId>) -> Placement {
        let mut placement = self.desired_voters();
        for (shard, nodes) in &mut placement {
            if let Some(preferred) = self.preferred_leader(*shard).filter(|node| may_lead.contains(node)) {
                *nodes = [preferred].into();
            }
        }
        placement
    }

    fn preferred_leader(&self, shard: ShardId) -> Option<NodeId> {
        self.groups
            .catalog()
            .replica()
            .with_catalog(|catalog| catalog.layout()?.shards.get(&shard)?.preferred_leader)
    }

    /// Returns the leader of each shard and the nodes that could succeed it, as all nodes know them. `None` while a
    /// shard has no leader. A node whose replica is about to go is none of them: it would hand leadership on at once.
    fn leaders(&self, placement: &Placement, may_lead: &BTreeSet<NodeId>) -> Option<Leaders> {
        let known_leaders = |group: &Arc<RaftGroup>| {
            let leader = group.leadership().current().leader?;
            let stay = placement.get(&group.shard())?;
            let mut successors = &(&group.known_replicas().voters & may_lead) & stay;
            successors.remove(&leader);
            Some((group.shard(), leaders::ShardLeader { leader, successors }))
        };
        self.groups.iter().map(known_leaders).collect()
    }

    /// Returns the other nodes that could take over a shard from this node at once.
    fn successors(
        &self,
        group: &RaftGroup,
        placement: &Placement,
        may_lead: &BTreeSet<NodeId>,
        steady_for: Duration,
    ) -> BTreeSet<NodeId> {
        let Some(stay) = placement.get(&group.shard()) else { return BTreeSet::new() };
        let may_lead = &(may_lead & &self.steady.for_at_least(steady_for)) & stay;
        let mut fit = &(&group.caught_up() & &group.replica_set().voters) & &may_lead;
        fit.remove(&self.node);
        fit
    }

    async fn give(&self, group: &RaftGroup, to: NodeId, why: &str) -> bool {
        let shard = group.shard();
        match group.transfer_to(to, self.transport.as_ref()).await {
            Ok(_) => {
                tracing::info!(%shard, %to, why, "transferred leadership");
                true
            }
            Err(error) => {
                tracing::warn!(%shard, %to, why, %error, "leadership transfer failed");
                false
            }
        }
    }
}

impl Candidates {
    /// Returns why a node gives away everything that it leads. `None` for a node that may lead.
    fn why_none(&self, node: NodeId) -> Option<&'static str> {
        match () {
            () if self.drained.contains(&node) => Some("this node is drained"),
            () if self.low_on_disk.contains(&node) => Some("this node's disk is nearly full"),
            () if self.sick.contains(&node) => Some("this node is sick"),
            () => None,
        }
    }

    /// Returns the nodes that take a shard with these voters from a node that should lead nothing.
    fn takers(&self, from: NodeId, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        if self.drained.contains(&from) {
            return self.may_lead.clone();
        }
        // Under another leader, too, publishes are refused unless a quorum has free disk space.
        let has_quorum = voters.difference(&self.low_on_disk).count() > voters.len() / 2;
        if has_quorum { self.with_disk_space() } else { BTreeSet::new() }
    }

    /// The nodes among which leaders are spread evenly.
    fn with_disk_space(&self) -> BTreeSet<NodeId> {
        &self.may_lead - &self.low_on_disk
    }
}

/// Returns the nodes that are given shards only if no other node can take them: those that were sick or silent a short
/// while ago, and those at the ends of a broken link.
fn avoided(health: &ClusterHealth) -> BTreeSet<NodeId> {
    let mut avoided = health.with_verdict(Verdict::Recovering);
    for (node, health) in &health.nodes {
        let relayed = health.links.iter().filter(|(_, link)| link.relay.is_some());
        avoided.extend(relayed.flat_map(|(peer, _)| [*node, *peer]));
    }
    avoided
}

fn count(known_leaders: &KnownLeaders, node: NodeId) -> usize {
    known_leaders.values().filter(|leader| **leader == Some(node)).count()
}

/// Returns how many nodes give leaders away before this one does: those that lead more, and those that lead the same
/// number and have a lower id.
fn turn(node: NodeId, known_leaders: &KnownLeaders) -> u32 {
    let own = count(known_leaders, node);
    let others: BTreeSet<_> = known_leaders.values().flatten().filter(|other| **other != node).collect();
    let leads_more = |other: &&NodeId| (count(known_leaders, **other), node) > (own, **other);
    others.into_iter().filter(leads_more).map(|_| 1).sum()
}

/// Returns the next move for this node to make. Prefers any move that makes the difference smaller at once, to a node
/// that this one finds `fit` to lead. A move that only prepares another one must be agreed on by all nodes, so it is
/// taken from `leaders`, which all of them know.
fn own_move(
    node: NodeId,
    leaders: &Leaders,
    may_lead: &BTreeSet<NodeId>,
    fit: impl Fn(ShardId) -> BTreeSet<NodeId>,
) -> Option<Move> {
    let own = leaders.iter().map(|(shard, known_leaders)| {
        let successors = if known_leaders.leader == node { fit(*shard) } else { BTreeSet::new() };
        (*shard, leaders::ShardLeader { leader: known_leaders.leader, successors })
    });
    let own: Leaders = own.collect();
    let agreed = || {
        let next = next_move(leaders, may_lead)?;
        own[&next.shard].successors.contains(&next.to).then_some(next)
    };
    next_move(&own, may_lead).or_else(agreed)
}

#[cfg(test)]
mod tests;
