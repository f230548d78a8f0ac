//! How leaders are spread over the nodes. Nodes and the command line must agree on it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use crate::ids::{NodeId, ShardId};

/// The leader and possible successors of each shard.
pub type Leaders = BTreeMap<ShardId, ShardLeader>;

/// A shard's leader and its possible successors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardLeader {
    /// The node that leads the shard.
    pub leader: NodeId,
    /// The other nodes that could lead it.
    pub successors: BTreeSet<NodeId>,
}

/// A shard that should move to another leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The node that leads it now.
    pub from: NodeId,
    /// The node that should lead it.
    pub to: NodeId,
}

/// Whether no node that may lead leads over one shard more than another such node.
#[must_use]
pub fn is_balanced(leaders: &Leaders, may_lead: &BTreeSet<NodeId>) -> bool {
    let counts = counts(leaders, may_lead);
    let (most, fewest) = (counts.values().max(), counts.values().min());
    most.zip(fewest).is_none_or(|(most, fewest)| *most <= fewest + 1)
}

/// Returns the next move that spreads leaders more evenly over the nodes that may lead. `None` if they are as even as
/// their replicas allow.
///
/// A node gives a shard to a node that leads at least two fewer. If no such node has a replica of what it leads, the
/// nodes on a path between the two may each take a shard and give one away. The last node on the path gives first. It
/// then leads one fewer, and becomes the new end of a path that is one move shorter. Each move leaves smaller
/// differences or a shorter path, so the moves end. (Harvey, Ladner, Lovász and Tamir, "Semi-matchings for bipartite
/// graphs and load balancing", 2006.)
#[must_use]
pub fn next_move(leaders: &Leaders, may_lead: &BTreeSet<NodeId>) -> Option<Move> {
    let counts = counts(leaders, may_lead);
    let paths = counts.keys().filter_map(|to| Some((*to, shortest_path(leaders, &counts, *to)?)));
    paths.min_by_key(|(to, path)| (path.length, counts[to])).map(|(_, path)| path.last)
}

/// The former name of [`is_balanced`].
#[deprecated(since = "0.2.0", note = "use `is_balanced`")]
#[must_use]
pub fn are_even(leaders: &Leaders, may_lead: &BTreeSet<NodeId>) -> bool {
    is_balanced(leaders, may_lead)
}

/// The former name of [`ShardLeader`].
#[deprecated(since = "0.2.0", note = "use `ShardLeader`")]
pub type Led = ShardLeader;

/// A path of moves from a node that leads too many shards to a node that leads few.
struct Path {
    /// The number of moves.
    length: usize,
    last: Move,
}

/// Returns the shortest path to a node from one that leads at least two more.
fn shortest_path(leaders: &Leaders, counts: &BTreeMap<NodeId, usize>, to: NodeId) -> Option<Path> {
    // Of several nodes at the same distance, the one that leads most gives.
    let mut by_count: Vec<_> =
        leaders.iter().filter_map(|(shard, led)| Some((counts.get(&led.leader)?, *shard, led))).collect();
    by_count.sort_by_key(|(count, ..)| Reverse(**count));
    let mut reached = BTreeSet::from([to]);
    let mut next = VecDeque::from([(to, None, 1)]);
    while let Some((at, last, length)) = next.pop_front() {
        for (count, shard, led) in by_count.iter().filter(|(.., led)| led.successors.contains(&at)) {
            let last = last.unwrap_or(Move { shard: *shard, from: led.leader, to: at });
            if **count >= counts[&to] + 2 {
                return Some(Path { length, last });
            }
            if reached.insert(led.leader) {
                next.push_back((led.leader, Some(last), length + 1));
            }
        }
    }
    None
}

/// Returns how many shards each node leads, for the nodes that may lead.
fn counts(leaders: &Leaders, may_lead: &BTreeSet<NodeId>) -> BTreeMap<NodeId, usize> {
    let count = |node: &NodeId| leaders.values().filter(|led| led.leader == *node).count();
    may_lead.iter().map(|node| (*node, count(node))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the moves for shards given by leader and successors, as shard, from and to.
    fn moves(leaders: &[(u64, &[u64])], may_lead: &[u64]) -> Vec<(u32, u64, u64)> {
        let set = |nodes: &[u64]| nodes.iter().copied().map(NodeId::new).collect::<BTreeSet<_>>();
        let led = leaders
            .iter()
            .map(|(leader, others)| ShardLeader { leader: NodeId::new(*leader), successors: set(others) });
        let mut leaders: Leaders = (0..).map(ShardId::new).zip(led).collect();
        let mut moves = Vec::new();
        while let Some(Move { shard, from, to }) = next_move(&leaders, &set(may_lead)) {
            moves.push((shard.get(), from.get(), to.get()));
            let led = leaders.get_mut(&shard).unwrap();
            led.successors.remove(&to);
            led.successors.insert(from);
            led.leader = to;
        }
        moves
    }

    #[test]
    fn leadership_moves_only_to_balance_and_from_the_busiest_node() {
        assert_eq!(moves(&[(1, &[2, 3]), (2, &[1, 3]), (1, &[2, 3])], &[1, 2, 3]), [(0, 1, 3)]);
        assert_eq!(moves(&[(1, &[2]), (2, &[1]), (1, &[2])], &[1, 2]), [], "one more is even enough");
        let all: [(u64, &[u64]); 5] = [(2, &[1, 3]), (2, &[1, 3]), (1, &[3]), (1, &[3]), (1, &[3])];
        assert_eq!(moves(&all, &[1, 2, 3]), [(2, 1, 3)]);
        assert_eq!(moves(&all, &[1, 2]), [], "who may not lead is given nothing");
    }

    #[test]
    fn nodes_without_a_common_shard_balance_through_others() {
        // Nodes 1 to 4 lead 2, 1, 1 and 0 shards; only node 3 shares a shard with node 4.
        let chain: [(u64, &[u64]); 4] = [(1, &[2]), (1, &[2]), (2, &[3]), (3, &[4])];
        assert_eq!(moves(&chain, &[1, 2, 3, 4]), [(3, 3, 4), (2, 2, 3), (0, 1, 2)]);
        let apart: [(u64, &[u64]); 3] = [(1, &[2]), (1, &[2]), (2, &[1])];
        assert_eq!(moves(&apart, &[1, 2, 3]), [], "nobody can give anything to node 3");
    }
}
