//! Describes a cluster's faults and its fault tolerance.

use skein_client::{MemberState, Node, Topology};

/// Returns the faults that the topology shows; `None` if every member is up and every shard has a leader.
pub(super) fn faults(topology: &Topology) -> Option<String> {
    let fault = |node: &Node| match (node.reachable, node.low_on_disk) {
        (false, _) => Some(format!("node {} at {} is down", node.id, node.grpc_address)),
        (true, true) => Some(format!("node {} is low on disk", node.id)),
        (true, false) => None,
    };
    let faults: Vec<_> = members(topology).filter_map(fault).chain(topology.leaderless()).collect();
    (!faults.is_empty()).then(|| faults.join("; "))
}

pub(super) fn members(topology: &Topology) -> impl Iterator<Item = &Node> {
    topology.nodes.iter().filter(|node| node.standing == MemberState::Member)
}

/// Lists the addresses of leaders that did not answer, after a semicolon. They may be unreachable from the user's
/// network.
pub(super) fn addresses_tried(topology: &Topology) -> String {
    let is_silent = |node: &&Node| {
        topology.shards.iter().any(|shard| shard.leader == Some(node.id) && !shard.told_by_leader)
    };
    let silent = topology.nodes.iter().filter(is_silent);
    let tried: Vec<_> = silent.map(|node| format!("node {} at {}", node.id, node.grpc_address)).collect();
    if tried.is_empty() { String::new() } else { format!("; tried {}", tried.join(", ")) }
}

/// Describes how many replicas each shard has, and how many node losses it survives.
pub(crate) fn tolerance(replicas: usize) -> String {
    match (replicas, replicas.saturating_sub(1) / 2) {
        (0 | 1, _) => {
            "each shard has 1 replica, and a lost node takes its queues and messages with it".to_owned()
        }
        (_, 0) => format!("each shard has {replicas} replicas, and stops when one of its nodes is lost"),
        (_, 1) => format!("each shard has {replicas} replicas, and survives the loss of 1 node"),
        (_, lost) => format!("each shard has {replicas} replicas, and survives the loss of {lost} nodes"),
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::broker;

    use super::*;

    #[test]
    fn dead_nodes_and_silent_leaders_are_named_with_their_addresses() {
        let node = |node_id| broker::Node {
            node_id,
            grpc_address: format!("mq{node_id}:7101"),
            reachable: true,
            ..broker::Node::default()
        };
        let shards = vec![broker::Shard { leader_node_id: 2, ..broker::Shard::default() }];
        let nodes = vec![node(1), node(2), node(3)];
        let mut topology = Topology::from(broker::Topology { nodes, shards, ..broker::Topology::default() });
        assert_eq!(faults(&topology), None);
        assert_eq!(addresses_tried(&topology), "; tried node 2 at mq2:7101");
        (topology.nodes[2].reachable, topology.shards[0].leader) = (false, None);
        assert_eq!(faults(&topology).unwrap(), "node 3 at mq3:7101 is down; shard 0 has no leader");
    }

    #[test]
    fn the_tolerance_is_what_leaves_a_quorum() {
        for (replicas, end) in [(1, "with it"), (2, "is lost"), (3, "1 node"), (4, "1 node"), (5, "2 nodes")]
        {
            assert!(tolerance(replicas).ends_with(end), "{replicas}");
        }
    }
}
