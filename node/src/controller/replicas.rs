//! Moves the replicas of the shards that this node leads to where the catalog wants them, step by step. [`plan`]
//! decides the steps, and [`copies`] throttles them.

mod copies;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
    time::Duration,
};

use skein_node_core::broker::{ClusterNode, MemberState, MoveReason, Placement, place};
use skein_node_env::{ticks, watches::ReadWatch as _};
use skein_node_peer::PeerHealth;
use skein_node_raft::{MembershipError, RaftGroup, RaftGroups, Transport};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits::SHARD_REPLICAS_DEFAULT,
};
use tokio::sync::watch;

use self::{
    copies::ShardCopy,
    plan::{PlanInputs, Reason, Step},
};
use super::reachable_since::ReachableSince;

/// How often to reconcile the shards.
const RECONCILE_EVERY: Duration = Duration::from_millis(250);

/// A node must have been reachable for this long to count: one that comes and goes is left alone.
const STEADY_AFTER: Duration = Duration::from_secs(2);

/// A description of the current activity per shard. Shards in their desired state have no entry.
pub type Activities = BTreeMap<ShardId, String>;

/// Reconciles the shards' membership with the catalog's placement.
pub struct ReplicaReconciler {
    /// This node.
    pub node: NodeId,
    /// This node's replicas.
    pub groups: Arc<RaftGroups>,
    /// Raft calls to the others.
    pub transport: Arc<dyn Transport>,
    /// The number of message shards in the cluster.
    pub shard_count: u32,
    /// How long each node has been reachable.
    pub steady: ReachableSince,
    /// The health of the other nodes, including their disks.
    pub sightings: watch::Receiver<PeerHealth>,
    /// Where the reconciler reports its current activities.
    pub activities: watch::Sender<Activities>,
}

/// Which nodes should have replicas.
#[derive(Debug, Default, PartialEq, Eq)]
struct DesiredState {
    /// The voters of each shard.
    desired_nodes: Placement,
    /// The nodes that should have the catalog.
    members: BTreeSet<NodeId>,
    reasons: BTreeMap<ShardId, MoveReason>,
    zones: BTreeMap<NodeId, String>,
    /// Leaving nodes, each with the node that takes its place.
    replaced: Vec<(NodeId, NodeId)>,
    /// Nodes that should lead nothing.
    drained: BTreeSet<NodeId>,
}

impl ReplicaReconciler {
    /// Runs for the node's life.
    pub async fn run(self) {
        let mut ticks = ticks::interval(RECONCILE_EVERY);
        let applied = self.groups.catalog().replica().applied_index();
        let (mut desired, mut read_at) = (None, None);
        loop {
            ticks.tick().await;
            let index = *applied.current();
            if read_at.replace(index) != Some(index) || desired.is_none() {
                desired = self.desired();
            }
            if let Some(desired) = &desired {
                self.reconcile(desired).await;
            }
        }
    }

    async fn reconcile(&self, desired: &DesiredState) {
        let deferred = LazyLock::new(|| self.deferred_copies(desired));
        let led = self.groups.iter().filter(|group| group.is_leader());
        let steps: Vec<_> = led
            .filter_map(|group| match self.next(group, desired) {
                Step::Settled => None,
                Step::Add(node) if deferred.contains(&group.shard()) => {
                    Some((group, Step::Wait(Reason::OtherCopies(node))))
                }
                step => Some((group, step)),
            })
            .collect();
        let describe = |group: &RaftGroup, step: &Step| match *step {
            Step::Wait(Reason::CatchesUp(node)) if group.full_replicas().contains(&node) => {
                format!("waits for disk space on node {node}")
            }
            _ => step.describe(),
        };
        self.report(steps.iter().map(|(group, step)| (group.shard(), describe(group, step))).collect());
        for (group, step) in steps {
            if matches!(step, Step::Wait(Reason::CatchesUp(_)))
                && let Err(error) = group.renew_snapshot().await
            {
                tracing::debug!(shard = %group.shard(), %error, "a new replica has to wait");
            }
            if self.is_still_right(group, &step).await && self.take(group, step).await {
                // This step is done; the next one is reported when it is known.
                self.activities.send_if_modified(|reported| reported.remove(&group.shard()).is_some());
            }
        }
    }

    /// Returns the shards whose next copy has to wait for others. The catalog never does: it is small, and a node
    /// serves no clients before it has it.
    fn deferred_copies(&self, desired: &DesiredState) -> BTreeSet<ShardId> {
        let steady = self.steady.for_at_least(STEADY_AFTER);
        let low_on_disk = self.sightings.current().low_on_disk.clone();
        let copy = |(&shard, voters): (&ShardId, &BTreeSet<NodeId>)| {
            let group = self.groups.get(shard).filter(|_| shard != ShardId::CATALOG)?;
            let from = group
                .leadership()
                .current()
                .leader
                .filter(|leader| *leader == self.node || steady.contains(leader))?;
            let replicas = group.known_replicas();
            let lacking = &(&(voters & &steady) - &replicas.voters) - &group.known_caught_up();
            let running = lacking.intersection(&replicas.learners).next();
            let to = *running.or(lacking.first())?;
            // A copy to a full or stalled disk may never end, and must not hold up its sender.
            let is_full = || low_on_disk.contains(&to) || group.full_replicas().contains(&to);
            let is_stuck = running.is_some() && (is_full() || self.transport.condition(to).is_stalled);
            let reason = desired.reasons.get(&shard).copied().unwrap_or(MoveReason::Membership);
            (!is_stuck).then_some(ShardCopy { is_waiting: running.is_none(), reason, shard, from, to })
        };
        copies::deferred(desired.desired_nodes.iter().filter_map(copy).collect())
    }

    fn report(&self, activities: Activities) {
        self.activities.send_if_modified(|reported| {
            let has_changed = *reported != activities;
            *reported = activities;
            has_changed
        });
    }

    /// Returns the desired state. `None` while this node's catalog does not know the cluster's nodes.
    fn desired(&self) -> Option<DesiredState> {
        let desired = self.groups.catalog().replica().with_catalog(|catalog| {
            let mut desired =
                DesiredState::of(&catalog.nodes().collect(), catalog.placement(self.shard_count));
            desired.desired_nodes.insert(ShardId::CATALOG, catalog.desired_voters());
            let placed = catalog.layout().into_iter().flat_map(|layout| &layout.nodes);
            desired.zones.extend(placed.filter_map(|(id, node)| Some((*id, node.zone.clone()?))));
            let assignments = catalog.layout().into_iter().flat_map(|layout| &layout.shards);
            desired
                .reasons
                .extend(assignments.filter_map(|(shard, assignment)| Some((*shard, assignment.reason?))));
            desired
        });
        desired.desired_nodes.values().any(|nodes| !nodes.is_empty()).then_some(desired)
    }

    /// Whether a step is still valid in the current state, after catching up with the catalog's leader: the steps
    /// before it may have taken seconds.
    async fn is_still_right(&self, group: &RaftGroup, step: &Step) -> bool {
        if matches!(step, Step::Wait(_)) || !self.groups.catalog().catch_up(self.transport.as_ref()).await {
            return false;
        }
        let is_same = |desired: DesiredState| self.next(group, &desired) == *step;
        group.is_leader() && self.desired().is_some_and(is_same)
    }

    /// Returns the nodes that have, or should have, a replica of a message shard, as far as this node knows. While it
    /// has no leader hint for some shard, returns all nodes of the catalog. Nodes learn the desired state from the
    /// catalog, so they leave it last.
    fn used_by_others(&self, desired: &DesiredState) -> BTreeSet<NodeId> {
        let mut used: BTreeSet<_> = desired.desired_nodes.values().flatten().copied().collect();
        for group in self.groups.iter().filter(|group| group.shard() != ShardId::CATALOG) {
            let replicas = group.known_replicas();
            if replicas.voters.is_empty() {
                return self.groups.catalog().replica_set().nodes().collect();
            }
            used.extend(replicas.nodes());
        }
        used
    }

    fn next(&self, group: &RaftGroup, desired: &DesiredState) -> Step {
        let replicas = group.replica_set();
        let Some(desired_nodes) = desired.desired_nodes.get(&group.shard()) else { return Step::Settled };
        let (is_catalog, none) = (group.shard() == ShardId::CATALOG, BTreeSet::new());
        let members = if is_catalog { &desired.members } else { &none };
        let has_learners = members.difference(desired_nodes).eq(&replicas.learners);
        if !replicas.is_changing && has_learners && replicas.voters == *desired_nodes {
            return Step::Settled;
        }
        let steady = self.steady.for_at_least(STEADY_AFTER);
        let pinned = if is_catalog { self.used_by_others(desired) } else { BTreeSet::new() };
        let fit: BTreeSet<_> = group.caught_up().intersection(&steady).copied().chain([self.node]).collect();
        let replaced = desired.replaced.iter().filter(|(_, by)| desired_nodes.contains(by));
        let replaced: Vec<_> = replaced.copied().collect();
        let low_on_disk = self.sightings.current().low_on_disk.clone();
        let known = PlanInputs {
            leader: self.node,
            replicas: &replicas,
            desired_nodes,
            members,
            replaced: &replaced,
            pinned: &pinned,
            zones: &desired.zones,
            drained: &desired.drained,
            low_on_disk: &low_on_disk,
            steady: &steady,
            fit: &fit,
        };
        known.next()
    }

    /// Takes a step. Returns whether it succeeded.
    async fn take(&self, group: &RaftGroup, step: Step) -> bool {
        let shard = group.shard();
        let what = step.describe();
        let taken = match step {
            Step::Settled | Step::Wait(_) => return false,
            Step::Add(node) => group.add_learner(node, &self.address(node)).await,
            Step::SetVoters(voters) => self.set_voters(group, &voters).await,
            Step::Drop(node) => group.drop_learner(node).await,
            Step::TransferLeadership(node) => {
                let handed_over = group.transfer_to(node, self.transport.as_ref()).await;
                handed_over.map(drop).map_err(|error| MembershipError::Refused(error.to_string()))
            }
        };
        match taken {
            Ok(()) => {
                tracing::info!(%shard, "{what}");
                true
            }
            Err(error) => {
                // The node that leads the shard then looks at it again soon.
                tracing::warn!(%shard, %error, "membership change failed: {what}");
                false
            }
        }
    }

    /// Sets the voters of a shard. Asks the new ones first: without a quorum that can agree, the shard would be stuck.
    async fn set_voters(&self, group: &RaftGroup, voters: &BTreeSet<NodeId>) -> Result<(), MembershipError> {
        let fit = group.fit_among(voters, self.transport.as_ref()).await;
        if fit.len() <= voters.len() / 2 {
            let reason = format!("only {} of {} are eligible to lead", fit.len(), voters.len());
            return Err(MembershipError::Refused(reason));
        }
        group.set_voters(voters).await
    }

    /// Returns the address for raft's records. Only people read it there: nodes are reached where the catalog says.
    fn address(&self, node: NodeId) -> String {
        let address = self
            .groups
            .catalog()
            .replica()
            .with_catalog(|catalog| catalog.node(node).map(|known| known.addresses.grpc.clone()));
        address.unwrap_or_default()
    }
}

/// Returns where the replicas are when these nodes form the cluster.
pub fn placed_at_first(nodes: impl Iterator<Item = NodeId>, shard_count: u32) -> Placement {
    place(&nodes.map(|node| (node, node)).collect(), shard_count, SHARD_REPLICAS_DEFAULT)
}

impl DesiredState {
    fn of(nodes: &BTreeMap<NodeId, &ClusterNode>, desired_nodes: Placement) -> Self {
        let mut desired = Self { desired_nodes, ..Self::default() };
        for (id, node) in nodes {
            if node.standing == MemberState::Member {
                desired.members.insert(*id);
                // A node that replaces a lost replacement also takes the place of the node before that.
                let mut replaced = node.replaces;
                while let Some(gone) = replaced.filter(|gone| !desired.replaced.contains(&(*gone, *id))) {
                    desired.replaced.push((gone, *id));
                    replaced = nodes.get(&gone).and_then(|gone| gone.replaces);
                }
            }
            if node.is_drained {
                desired.drained.insert(*id);
            }
        }
        desired
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::NodeAddresses;

    use super::*;

    #[test]
    fn node_replacement_is_transitive() {
        let id = NodeId::new;
        let node = |standing, replaces: Option<u64>, seat| ClusterNode {
            standing,
            addresses: NodeAddresses::default(),
            token: String::new(),
            directory: String::new(),
            replaces: replaces.map(NodeId::new),
            seat: id(seat),
            is_drained: false,
        };
        let nodes = [
            (id(1), node(MemberState::Member, None, 1)),
            (id(3), node(MemberState::Leaving, None, 3)),
            (id(4), node(MemberState::Leaving, Some(3), 3)),
            (id(5), node(MemberState::Member, Some(4), 3)),
            (id(6), node(MemberState::Invited, Some(1), 1)),
        ];
        let nodes = nodes.iter().map(|(id, node)| (*id, node)).collect();
        let desired = DesiredState::of(&nodes, Placement::new());
        assert_eq!(desired.replaced, [(id(4), id(5)), (id(3), id(5))]);
    }
}
