//! Tests which node gives which shards to which other node.

use proptest::{
    collection::{btree_set, vec},
    prelude::*,
};

use super::*;
use crate::controller::placed_at_first;

fn set(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

fn takers(candidates: &Candidates, from: u64) -> BTreeSet<NodeId> {
    candidates.takers(NodeId::new(from), &set(&[1, 2, 3]))
}

#[test]
fn a_node_low_on_disk_leads_nothing_while_a_quorum_has_free_space() {
    let low = |low: &[u64]| Candidates {
        may_lead: set(&[1, 2, 3]),
        low_on_disk: set(low),
        ..Candidates::default()
    };
    assert_eq!(low(&[]).why_none(NodeId::new(3)), None);
    assert!(low(&[3]).why_none(NodeId::new(3)).is_some());
    assert_eq!(takers(&low(&[3]), 3), set(&[1, 2]));
    assert_eq!(low(&[3]).with_disk_space(), set(&[1, 2]), "nor is it given anything");
    assert_eq!(takers(&low(&[2, 3]), 3), set(&[]), "node 1 would refuse publishes as well");
    assert_eq!(takers(&low(&[1, 2, 3]), 3), set(&[]));
}

#[test]
fn a_drained_node_transfers_all_shards_even_to_nodes_low_on_disk() {
    let candidates = Candidates {
        may_lead: set(&[1, 2]),
        drained: set(&[3]),
        low_on_disk: set(&[1, 2, 3]),
        sick: set(&[]),
    };
    assert_eq!(candidates.why_none(NodeId::new(3)), Some("this node is drained"));
    assert_eq!(takers(&candidates, 3), set(&[1, 2]));
}

#[test]
fn the_node_that_leads_the_most_shards_transfers_first() {
    let known_leaders: KnownLeaders =
        (0..).map(ShardId::new).zip([1, 2, 2, 3, 3].map(|node| Some(NodeId::new(node)))).collect();
    assert_eq!([1, 2, 3, 4].map(|node| turn(NodeId::new(node), &known_leaders)), [2, 0, 1, 3]);
}

/// Gives the nodes turns until none has a move left, and returns the number of moves. `unfit` lists the nodes that do
/// not keep up with a shard, which only its leader knows.
fn settle(leaders: &mut Leaders, may_lead: &BTreeSet<NodeId>, unfit: &BTreeSet<(u32, u64)>) -> usize {
    let mut moved = 0;
    loop {
        let is_fit = |shard: ShardId, node: &NodeId| !unfit.contains(&(shard.get(), node.get()));
        let next = may_lead.iter().find_map(|node| {
            let fit = |shard| {
                leaders[&shard].successors.iter().copied().filter(|node| is_fit(shard, node)).collect()
            };
            own_move(*node, leaders, may_lead, fit)
        });
        let Some(Move { shard, from, to }) = next else { return moved };
        let known_leaders = leaders.get_mut(&shard).unwrap();
        assert!(known_leaders.leader == from && known_leaders.successors.remove(&to) && is_fit(shard, &to));
        if may_lead.contains(&from) {
            known_leaders.successors.insert(from);
        }
        known_leaders.leader = to;
        moved += 1;
        assert!(moved <= leaders.len() * may_lead.len(), "it does not end");
    }
}

fn counts(leaders: &Leaders, may_lead: &BTreeSet<NodeId>) -> Vec<usize> {
    may_lead
        .iter()
        .map(|node| leaders.values().filter(|known_leaders| known_leaders.leader == *node).count())
        .collect()
}

/// Returns how uneven the most even spread is that the replicas allow: the least sum of squares.
fn least_squares(choices: &[&BTreeSet<NodeId>], counts: &mut BTreeMap<NodeId, usize>) -> usize {
    let Some((first, others)) = choices.split_first() else {
        return counts.values().map(|count| count * count).sum();
    };
    let chosen = first.iter().map(|node| {
        *counts.entry(*node).or_default() += 1;
        let squares = least_squares(others, counts);
        *counts.entry(*node).or_default() -= 1;
        squares
    });
    chosen.min().unwrap_or_default()
}

#[test]
fn a_node_that_is_back_gets_its_share_where_few_shards_have_a_replica_on_it() {
    let nodes: Vec<u64> = (1..=7).collect();
    let placement = placed_at_first(set(&nodes).into_iter(), 8);
    for gone in &nodes {
        // While the node was down, the first other replica took over each of its shards.
        let mut leaders: Leaders = BTreeMap::new();
        for (shard, replicas) in &placement {
            let mut successors = replicas.clone();
            let leader = *replicas.iter().find(|node| node.get() != *gone).unwrap();
            successors.remove(&leader);
            leaders.insert(*shard, leaders::ShardLeader { leader, successors });
        }
        settle(&mut leaders, &set(&nodes), &BTreeSet::new());
        assert!(is_balanced(&leaders, &set(&nodes)), "{:?}", counts(&leaders, &set(&nodes)));
    }
}

proptest! {
    /// Wherever the replicas are and whichever nodes lead: the moves end, with leaders as even as the replicas allow.
    #[test]
    fn leaders_end_as_evenly_spread_as_replicas_allow(
        shards in vec((btree_set(1..8_u64, 1..4), any::<prop::sample::Index>()), 1..8),
        may_lead in btree_set(1..8_u64, 1..8),
        unfit in btree_set((0..8_u32, 1..8_u64), 0..8),
    ) {
        let may_lead: BTreeSet<_> = may_lead.into_iter().map(NodeId::new).collect();
        let mut leaders: Leaders = BTreeMap::new();
        for (shard, (replicas, first)) in (0..).map(ShardId::new).zip(&shards) {
            let replicas: BTreeSet<_> = replicas.iter().copied().map(NodeId::new).collect();
            let may_lead: Vec<_> = replicas.intersection(&may_lead).copied().collect();
            if !may_lead.is_empty() {
                let leader = *first.get(&may_lead);
                let successors = may_lead.into_iter().filter(|node| *node != leader).collect();
                leaders.insert(shard, leaders::ShardLeader { leader, successors });
            }
        }
        // Even if some replicas do not keep up, the moves must end.
        settle(&mut leaders.clone(), &may_lead, &unfit);
        settle(&mut leaders, &may_lead, &BTreeSet::new());
        let choices: Vec<BTreeSet<_>> =
            leaders.values().map(|shard| shard.successors.iter().copied().chain([shard.leader]).collect()).collect();
        let least = least_squares(&choices.iter().collect::<Vec<_>>(), &mut BTreeMap::new());
        let counts = counts(&leaders, &may_lead);
        prop_assert_eq!(counts.iter().map(|count| count * count).sum::<usize>(), least, "{:?}", counts);
    }
}
