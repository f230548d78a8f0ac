//! A layout while it is being planned, with the measures that the rules share: load, disk space and spread over zones.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::{NodeId, ShardId};

use super::{Observation, ObservedNode};
use crate::broker::{Catalog, Layout, MoveReason};

/// One percent of a disk, in millionths.
pub(super) const PERCENT: u64 = 10_000;

/// The load of a replica on top of its data. Small shards are therefore balanced by count.
pub(super) const REPLICA_LOAD: u64 = 2 * PERCENT;

/// The planner fills no disk further than this: shards grow while they are copied.
const DISK_USE_MAX: u64 = 85 * PERCENT;

/// Smaller disks count as this large, so that a few megabytes never cause a move.
const CAPACITY_BYTES_MIN: u64 = 1 << 30;

pub(super) struct Draft<'a> {
    pub catalog: &'a Catalog,
    pub observed: &'a Observation,
    pub layout: Layout,
    pub members: BTreeSet<NodeId>,
    /// The message shards of each node. Derived from `layout`.
    assigned: BTreeMap<NodeId, BTreeSet<ShardId>>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(catalog: &'a Catalog, observed: &'a Observation, layout: Layout) -> Self {
        let mut assigned = BTreeMap::<_, BTreeSet<_>>::new();
        for (shard, assignment) in layout.shards.range(ShardId::new(1)..) {
            for node in &assignment.voters {
                assigned.entry(*node).or_default().insert(*shard);
            }
        }
        Self { catalog, observed, layout, members: catalog.members().collect(), assigned }
    }

    /// Returns the layout, without the notes on completed work.
    pub(super) fn finish(mut self) -> Layout {
        for (shard, assignment) in &mut self.layout.shards {
            assignment.preferred_leader.take_if(|leader| !assignment.voters.contains(leader));
            if let Some(observed) = self.observed.shards.get(shard) {
                assignment.founders.clear();
                assignment.reason.take_if(|_| observed.voters == assignment.voters);
            }
        }
        self.layout
    }

    /// Takes a message shard's replica from a node, gives one to a node, or both.
    pub(super) fn reassign(
        &mut self,
        shard: ShardId,
        from: Option<NodeId>,
        to: Option<NodeId>,
        reason: MoveReason,
    ) {
        let assignment = self.layout.shards.entry(shard).or_default();
        // A shard that moves for several reasons shows the most urgent.
        assignment.reason = Some(assignment.reason.map_or(reason, |earlier| earlier.min(reason)));
        if let Some(from) = from {
            assignment.voters.remove(&from);
            self.assigned.entry(from).or_default().remove(&shard);
        }
        if let Some(to) = to {
            assignment.voters.insert(to);
            self.assigned.entry(to).or_default().insert(shard);
        }
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.observed.now_ms < self.layout.paused_until_ms
    }

    pub(super) fn message_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (1..=self.layout.shard_count()).map(ShardId::new)
    }

    pub(super) fn shards_of(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        self.assigned.get(&node).into_iter().flatten().copied()
    }

    pub(super) fn voters(&self, shard: ShardId) -> &BTreeSet<NodeId> {
        &self.layout.shards[&shard].voters
    }

    /// Returns the members that a shard is not assigned to.
    pub(super) fn spare_nodes(&self, shard: ShardId) -> impl Iterator<Item = NodeId> {
        self.members.difference(self.voters(shard)).copied()
    }

    pub(super) fn replica_count(&self) -> usize {
        (self.layout.replica_count as usize).min(self.members.len())
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.observed.nodes.contains_key(&node)
    }

    pub(super) fn is_drained(&self, node: NodeId) -> bool {
        self.catalog.node(node).is_some_and(|node| node.is_drained)
    }

    /// Whether a node may be given more work.
    pub(super) fn is_usable(&self, node: NodeId) -> bool {
        self.observed.nodes.get(&node).is_some_and(|node| !node.is_sick) && !self.is_drained(node)
    }

    /// Whether a node's disk is below its watermark.
    pub(super) fn is_low(&self, node: NodeId) -> bool {
        self.observed.nodes.get(&node).is_some_and(|node| node.free_bytes == 0)
    }

    /// Whether a node refuses a shard's snapshot for lack of disk space.
    pub(super) fn refuses(&self, node: NodeId, shard: ShardId) -> bool {
        self.observed.shards.get(&shard).is_some_and(|shard| shard.full.contains(&node))
    }

    pub(super) fn has_leader(&self, shard: ShardId) -> bool {
        self.observed.shards.contains_key(&shard)
    }

    /// Whether a node has a shard's data already, so that assigning the shard to it copies nothing.
    pub(super) fn holds(&self, node: NodeId, shard: ShardId) -> bool {
        self.observed.shards.get(&shard).is_some_and(|shard| shard.voters.contains(&node))
    }

    /// Whether a shard fits on a node's disk, besides all that is assigned to the node.
    pub(super) fn has_space(&self, node: NodeId, shard: ShardId) -> bool {
        let incoming = self.shards_of(node).chain([shard]).filter(|shard| !self.holds(node, *shard));
        let incoming_bytes = incoming.map(|shard| self.bytes(shard)).fold(0, u64::saturating_add);
        let fits = |node: &ObservedNode| node.free_bytes.saturating_sub(node.margin_bytes) > incoming_bytes;
        let is_free = self.observed.nodes.get(&node).is_some_and(fits) && !self.refuses(node, shard);
        self.holds(node, shard)
            || (is_free && self.disk_use(node) + self.disk_share(node, shard) <= DISK_USE_MAX)
    }

    /// Returns the part of a node's disk that a shard takes, in millionths.
    pub(super) fn disk_share(&self, node: NodeId, shard: ShardId) -> u64 {
        let Some(node) = self.observed.nodes.get(&node) else { return 0 };
        let capacity_bytes = node.stored_bytes.saturating_add(node.free_bytes).max(CAPACITY_BYTES_MIN);
        self.bytes(shard) / (capacity_bytes / (100 * PERCENT))
    }

    /// Returns the part of a node's disk that its shards will take, in millionths.
    pub(super) fn disk_use(&self, node: NodeId) -> u64 {
        self.shards_of(node).map(|shard| self.disk_share(node, shard)).sum()
    }

    /// Returns the measure that balancing evens out. It covers both disk use and count, so the two cannot compete.
    pub(super) fn load(&self, node: NodeId) -> u64 {
        self.shards_of(node).map(|shard| self.disk_share(node, shard) + REPLICA_LOAD).sum()
    }

    /// Counts the other nodes of `among` in a node's zone. A node without a zone shares it with no other.
    pub(super) fn zone_peers(&self, node: NodeId, among: &BTreeSet<NodeId>) -> usize {
        among.iter().filter(|other| **other != node && self.share_zone(node, **other)).count()
    }

    /// Returns how a move changes the number of pairs of a shard's replicas that share a zone.
    pub(super) fn crowding_change(&self, shard: ShardId, from: NodeId, to: NodeId) -> isize {
        let others = self.voters(shard).iter().filter(|other| **other != from);
        others
            .map(|other| {
                isize::from(self.share_zone(to, *other)) - isize::from(self.share_zone(from, *other))
            })
            .sum()
    }

    fn share_zone(&self, one: NodeId, other: NodeId) -> bool {
        self.layout.zone(one).is_some_and(|zone| self.layout.zone(other) == Some(zone))
    }

    fn bytes(&self, shard: ShardId) -> u64 {
        self.observed.shards.get(&shard).map_or(0, |shard| shard.bytes)
    }
}
