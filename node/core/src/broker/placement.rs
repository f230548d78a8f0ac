//! Says which nodes should have a replica of which shard: the catalog is on all of them, every other shard on a few.
//! The answer is the stored [`Layout`](super::Layout). Until a cluster has one, it follows from the list of nodes.
//!
//! Each shard then takes the nodes that it ranks highest, while they have no more than their share: rendezvous hashing
//! with bounded loads. When a node joins or leaves, little more moves than the replicas that it gets or had. (Thaler
//! and Ravishankar, "Using name-based mappings to increase hit rates", 1998; Mirrokni, Thorup and Zadimoghaddam,
//! "Consistent hashing with bounded loads", 2018.)

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};

use super::{Catalog, MemberState};

/// Which nodes should have a replica of each shard.
pub type Placement = BTreeMap<ShardId, BTreeSet<NodeId>>;

impl Catalog {
    /// Returns which nodes should have a replica of each shard. `shard_count` counts only while there is no layout.
    pub fn placement(&self, shard_count: u32) -> Placement {
        let Some(layout) = self.layout() else { return self.hashed_placement(shard_count) };
        let mut placement: Placement =
            layout.shards.iter().map(|(shard, assignment)| (*shard, assignment.voters.clone())).collect();
        placement.entry(ShardId::CATALOG).or_default().extend(self.members());
        placement
    }

    /// Returns the placement that the members would have without a layout.
    pub(crate) fn hashed_placement(&self, shard_count: u32) -> Placement {
        let members = self.nodes().filter(|(_, node)| node.standing == MemberState::Member);
        place(&members.map(|(id, node)| (node.seat, id)).collect(), shard_count, self.shard_replicas())
    }

    /// Returns the nodes that should vote in the catalog. The other members have learners.
    pub fn desired_voters(&self) -> BTreeSet<NodeId> {
        let stored = self.layout().and_then(|layout| layout.shards.get(&ShardId::CATALOG));
        stored.map_or_else(|| self.members().collect(), |catalog| catalog.voters.clone())
    }

    /// Returns the nodes that have joined and are not leaving.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.nodes().filter(|(_, node)| node.standing == MemberState::Member).map(|(id, _)| id)
    }

    /// Whether the layout does not yet reflect the members or the replica count, so that more moves may follow.
    pub fn awaits_plan(&self) -> bool {
        self.layout().map_or(self.feature_level() >= FeatureLevel::PLACEMENT, |layout| {
            layout.replica_count != self.shard_replicas() || !self.members().eq(layout.nodes.keys().copied())
        })
    }
}

/// Places `replica_count` replicas of each shard on these nodes, or one on every node if there are fewer nodes. Each
/// node has a seat, by which it is ranked: a node that replaces another has its seat, and gets its replicas.
pub fn place(seats: &BTreeMap<NodeId, NodeId>, shard_count: u32, replica_count: u32) -> Placement {
    let all: BTreeSet<NodeId> = seats.values().copied().collect();
    let each = (replica_count as usize).min(seats.len());
    let share = (shard_count as usize * each).div_ceil(seats.len().max(1));
    let mut loads: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut placement = Placement::from([(ShardId::CATALOG, all)]);
    for shard in (1..=shard_count).map(ShardId::new) {
        let mut ranked: Vec<_> = seats.iter().collect();
        // The last shards may find too few nodes with room. Then the nodes with the fewest replicas take more.
        ranked.sort_by_cached_key(|(seat, node)| {
            let load = loads.get(node).copied().unwrap_or_default();
            (load.saturating_sub(share.saturating_sub(1)), Reverse(rank(shard, **seat)))
        });
        let chosen: BTreeSet<NodeId> = ranked.iter().take(each).map(|(_, node)| **node).collect();
        for node in &chosen {
            *loads.entry(*node).or_default() += 1;
        }
        placement.insert(shard, chosen);
    }
    placement
}

/// Returns how high a shard ranks a seat: mixed as in SplitMix64 (Steele, Lea and Flood, 2014).
fn rank(shard: ShardId, seat: NodeId) -> u64 {
    let mixed = |mut bits: u64| {
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    };
    mixed(mixed(seat.get().wrapping_mul(0x9E37_79B9_7F4A_7C15)) ^ u64::from(shard.get()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes on their own seats.
    fn seats(ids: impl IntoIterator<Item = u64>) -> BTreeMap<NodeId, NodeId> {
        ids.into_iter().map(|id| (NodeId::new(id), NodeId::new(id))).collect()
    }

    /// Returns how many replicas are in `to` and not in `from`.
    fn moved(from: &Placement, to: &Placement) -> usize {
        to.iter().map(|(shard, nodes)| nodes.difference(&from[shard]).count()).sum()
    }

    #[test]
    fn few_nodes_have_everything() {
        for count in 1..=3 {
            let placement = place(&seats(1..=count), 8, 3);
            assert_eq!(placement.len(), 9);
            assert!(placement.values().all(|nodes| nodes.len() == count as usize));
        }
        assert!(place(&seats([]), 8, 3).values().all(BTreeSet::is_empty));
    }

    #[test]
    fn many_nodes_share_shards_evenly_and_all_have_the_catalog() {
        for (nodes, shards) in [(4, 8), (5, 16), (5, 64), (7, 64), (7, 5)] {
            let placement = place(&seats(1..=nodes), shards, 3);
            assert_eq!(placement[&ShardId::CATALOG].len(), nodes as usize);
            let others = || placement.iter().filter(|(shard, _)| **shard != ShardId::CATALOG);
            assert!(others().all(|(_, replicas)| replicas.len() == 3));
            let load = |node| others().filter(|(_, replicas)| replicas.contains(&NodeId::new(node))).count();
            let share = (shards as usize * 3).div_ceil(nodes as usize);
            let loads: Vec<_> = (1..=nodes).map(load).collect();
            assert!(loads.iter().all(|load| *load <= share + 1), "{shards} shards lie as {loads:?}");
        }
    }

    #[test]
    fn a_node_that_comes_or_goes_moves_little_else() {
        for nodes in 4..=7 {
            let with = place(&seats(1..=nodes), 64, 3);
            for gone in 1..=nodes {
                let without = place(&seats((1..=nodes).filter(|id| *id != gone)), 64, 3);
                let had = with.values().skip(1).filter(|nodes| nodes.contains(&NodeId::new(gone))).count();
                let moved = moved(&with, &without);
                assert!(moved <= had * 2, "{moved} replicas moved for the {had} of node {gone} of {nodes}");
            }
        }
    }

    #[test]
    fn a_replacement_gets_exactly_the_shards_of_the_replaced_node() {
        let before = place(&seats(1..=5), 64, 3);
        let mut seats = seats(1..=5);
        seats.insert(NodeId::new(3), NodeId::new(6));
        let after = place(&seats, 64, 3);
        let renamed = |nodes: &BTreeSet<NodeId>| -> BTreeSet<NodeId> {
            nodes.iter().map(|node| if node.get() == 3 { NodeId::new(6) } else { *node }).collect()
        };
        assert!(before.iter().all(|(shard, nodes)| after[shard] == renamed(nodes)));
    }
}
