//! Tests of nodes that join, leave, and replace each other.

use super::*;

fn addresses(name: &str) -> NodeAddresses {
    let at = |port: u16| format!("{name}:{port}");
    NodeAddresses { grpc: at(7101), http: at(7201), clients: at(7101) }
}

fn founded(count: u64) -> Nodes {
    let mut nodes = Nodes::new();
    let founders = (1..=count).map(|id| (NodeId::new(id), addresses(&format!("node-{id}")))).collect();
    assert_eq!(nodes.apply(&NodeCommand::Found { nodes: founders }), NodeOutcome::Changed);
    nodes
}

fn invite(nodes: &mut Nodes, token: &str, replaces: Option<u64>) -> NodeOutcome {
    nodes.apply(&NodeCommand::Invite { token: token.to_owned(), replaces: replaces.map(NodeId::new) })
}

fn join(nodes: &mut Nodes, token: &str, directory: &str, name: &str) -> NodeOutcome {
    let (token, directory) = (token.to_owned(), directory.to_owned());
    nodes.apply(&NodeCommand::Join { token, directory, addresses: addresses(name) })
}

fn standings(nodes: &Nodes) -> Vec<(u64, MemberState)> {
    nodes.iter().map(|(id, node)| (id.get(), node.standing)).collect()
}

#[test]
fn an_invited_node_joins_once_and_may_retry() {
    let mut nodes = Nodes::new();
    assert_eq!(invite(&mut nodes, "early", None), NodeOutcome::NotFounded);
    let mut nodes = founded(3);
    let (four, unknown) = (NodeId::new(4), NodeOutcome::TokenUnknown);
    assert_eq!(
        join(&mut nodes, "", "dir", "node-4"),
        unknown,
        "founders have no token that others could use"
    );
    assert_eq!(invite(&mut nodes, "secret", None), NodeOutcome::Invited(four));
    assert_eq!(join(&mut nodes, "guess", "dir", "node-4"), unknown);
    let two = NodeId::new(2);
    assert_eq!(join(&mut nodes, "secret", "dir", "node-2"), NodeOutcome::AddressTaken { by: two });
    assert_eq!(join(&mut nodes, "secret", "dir", "node-4"), NodeOutcome::Joined(four));
    assert_eq!(join(&mut nodes, "secret", "dir", "node-4"), NodeOutcome::Joined(four));
    assert_eq!(join(&mut nodes, "secret", "empty", "node-4"), NodeOutcome::TokenUsed { by: four });
    assert_eq!(nodes.iter().find(|(id, _)| *id == four).unwrap().1.addresses, addresses("node-4"));
}

#[test]
fn a_replaced_node_leaves_and_its_id_is_not_given_again() {
    let mut nodes = founded(3);
    let (three, four) = (NodeId::new(3), NodeId::new(4));
    assert_eq!(invite(&mut nodes, "a", Some(9)), NodeOutcome::NotFound);
    assert_eq!(invite(&mut nodes, "a", Some(3)), NodeOutcome::Invited(four));
    assert_eq!(invite(&mut nodes, "b", Some(3)), NodeOutcome::BeingReplaced { by: four, has_joined: false });
    // The invitation is taken back, and given again.
    assert_eq!(nodes.apply(&NodeCommand::Remove { node: four }), NodeOutcome::Changed);
    let five = NodeId::new(5);
    assert_eq!(invite(&mut nodes, "b", Some(3)), NodeOutcome::Invited(five));
    // The new node may run where the old one ran.
    assert_eq!(join(&mut nodes, "b", "dir", "node-3"), NodeOutcome::Joined(five));
    let member = MemberState::Member;
    assert_eq!(standings(&nodes), [(1, member), (2, member), (3, MemberState::Leaving), (5, member)]);
    assert_eq!(nodes.apply(&NodeCommand::Forget { node: three }), NodeOutcome::Changed);
    assert_eq!(nodes.apply(&NodeCommand::Forget { node: three }), NodeOutcome::NotFound);
    assert_eq!(standings(&nodes), [(1, member), (2, member), (5, member)]);
    assert!(nodes.iter().all(|(_, node)| node.replaces.is_none()));
    assert_eq!(invite(&mut nodes, "c", None), NodeOutcome::Invited(NodeId::new(6)));
}

#[test]
fn replacing_a_replacement_also_replaces_the_original_node() {
    let mut nodes = founded(3);
    let (three, four, five) = (NodeId::new(3), NodeId::new(4), NodeId::new(5));
    invite(&mut nodes, "a", Some(3));
    join(&mut nodes, "a", "dir", "node-4");
    assert_eq!(invite(&mut nodes, "b", Some(3)), NodeOutcome::BeingReplaced { by: four, has_joined: true });
    assert_eq!(invite(&mut nodes, "b", Some(4)), NodeOutcome::Invited(five));
    join(&mut nodes, "b", "dir", "node-5");
    assert_eq!(nodes.apply(&NodeCommand::Forget { node: four }), NodeOutcome::Changed);
    let replaces = |nodes: &Nodes| nodes.iter().find(|(id, _)| *id == five).unwrap().1.replaces;
    assert_eq!(replaces(&nodes), Some(three), "which is still there");
    nodes.apply(&NodeCommand::Forget { node: three });
    assert_eq!(replaces(&nodes), None);
}

#[test]
fn a_replacement_that_is_lost_too_is_replaced_where_it_ran() {
    let mut nodes = founded(3);
    let (leaving, member) = (MemberState::Leaving, MemberState::Member);
    for (id, token) in [(4, "a"), (5, "b"), (6, "c")] {
        assert_eq!(invite(&mut nodes, token, Some(id - 1)), NodeOutcome::Invited(NodeId::new(id)));
        assert_eq!(join(&mut nodes, token, token, "node-3"), NodeOutcome::Joined(NodeId::new(id)));
    }
    // None of the replaced nodes is forgotten yet.
    let all = [(1, member), (2, member), (3, leaving), (4, leaving), (5, leaving), (6, member)];
    assert_eq!(standings(&nodes), all);
    invite(&mut nodes, "d", None);
    let taken = join(&mut nodes, "d", "d", "node-3");
    assert!(
        matches!(taken, NodeOutcome::AddressTaken { .. }),
        "somebody else's place is not free: {taken:?}"
    );
}

#[test]
fn one_node_at_a_time_has_a_seat() {
    let mut nodes = founded(3);
    invite(&mut nodes, "a", Some(3));
    join(&mut nodes, "a", "dir", "node-4");
    invite(&mut nodes, "b", Some(4));
    nodes.apply(&NodeCommand::Remove { node: NodeId::new(4) });
    // The node stays after all while the one that will have its seat has not joined.
    assert_eq!(nodes.apply(&NodeCommand::Keep { node: NodeId::new(3) }), NodeOutcome::Changed);
    join(&mut nodes, "b", "dir", "node-5");
    let (leaving, member) = (MemberState::Leaving, MemberState::Member);
    assert_eq!(standings(&nodes), [(1, member), (2, member), (3, leaving), (4, leaving), (5, member)]);
}

#[test]
fn a_cluster_grows_to_its_limit_and_shrinks_to_one_node() {
    let mut nodes = founded(1);
    for id in 2..=CLUSTER_NODES_MAX as u64 {
        assert_eq!(invite(&mut nodes, &id.to_string(), None), NodeOutcome::Invited(NodeId::new(id)));
    }
    assert_eq!(invite(&mut nodes, "more", None), NodeOutcome::TooMany);
    let joined = join(&mut nodes, "2", "dir", "node-2");
    assert_eq!(joined, NodeOutcome::Joined(NodeId::new(2)));
    assert_eq!(invite(&mut nodes, "other", Some(2)), NodeOutcome::Invited(NodeId::new(8)));
    let mut remove = |id| nodes.apply(&NodeCommand::Remove { node: NodeId::new(id) });
    assert_eq!(remove(1), NodeOutcome::Changed);
    assert_eq!(remove(1), NodeOutcome::Unchanged);
    assert_eq!(remove(2), NodeOutcome::LastNode);
    assert_eq!(remove(99), NodeOutcome::NotFound);
    // The first node is leaving, so one that is invited to replace it needs a place of its own.
    assert_eq!(invite(&mut nodes, "in its place", Some(1)), NodeOutcome::Invited(NodeId::new(9)));
    assert_eq!(invite(&mut nodes, "more", None), NodeOutcome::TooMany);
}

#[test]
fn a_leaving_node_may_stay_unless_it_was_replaced() {
    let mut nodes = founded(3);
    let three = NodeId::new(3);
    let keep = NodeCommand::Keep { node: three };
    assert_eq!(nodes.apply(&keep), NodeOutcome::Unchanged);
    nodes.apply(&NodeCommand::Remove { node: three });
    assert_eq!(nodes.apply(&keep), NodeOutcome::Changed);
    assert_eq!(nodes.apply(&NodeCommand::Forget { node: three }), NodeOutcome::Unchanged);
    // A node that was invited to replace it may still do so.
    nodes.apply(&NodeCommand::Remove { node: three });
    invite(&mut nodes, "a", Some(3));
    assert_eq!(nodes.apply(&keep), NodeOutcome::Changed);
    join(&mut nodes, "a", "dir", "node-4");
    let taken = NodeOutcome::BeingReplaced { by: NodeId::new(4), has_joined: true };
    assert_eq!(nodes.apply(&keep), taken);
    // It cannot stay either when the node that replaced it was itself replaced.
    invite(&mut nodes, "b", Some(4));
    join(&mut nodes, "b", "dir", "node-5");
    let keep = |node| NodeCommand::Keep { node: NodeId::new(node) };
    let taken = NodeOutcome::BeingReplaced { by: NodeId::new(5), has_joined: true };
    assert_eq!((nodes.apply(&keep(3)), nodes.apply(&keep(4))), (taken, taken));
    nodes.apply(&NodeCommand::Remove { node: NodeId::new(5) });
    assert_eq!(nodes.apply(&keep(3)), NodeOutcome::Changed);
    let taken = NodeOutcome::BeingReplaced { by: three, has_joined: true };
    assert_eq!((nodes.apply(&keep(4)), nodes.apply(&keep(5))), (taken, taken));
    // Other nodes have taken its place.
    let two = NodeId::new(2);
    nodes.apply(&NodeCommand::Remove { node: two });
    let invited = |nodes: &mut Nodes| invite(nodes, &nodes.next_id().to_string(), None);
    while invited(&mut nodes) != NodeOutcome::TooMany {}
    assert_eq!(nodes.apply(&NodeCommand::Keep { node: two }), NodeOutcome::TooMany);
    nodes.apply(&NodeCommand::Forget { node: two });
    assert_eq!(nodes.apply(&NodeCommand::Keep { node: two }), NodeOutcome::NotFound);
}

#[test]
fn only_leaving_nodes_are_forgotten_and_bootstrap_nodes_are_recorded_once() {
    let mut nodes = founded(3);
    assert_eq!(nodes.apply(&NodeCommand::Forget { node: NodeId::new(1) }), NodeOutcome::Unchanged);
    let others = vec![(NodeId::new(7), addresses("other"))];
    assert_eq!(nodes.apply(&NodeCommand::Found { nodes: others }), NodeOutcome::Unchanged);
    let drain = |is_drained| NodeCommand::Drain { node: NodeId::new(2), is_drained };
    assert_eq!(nodes.apply(&drain(true)), NodeOutcome::Changed);
    assert_eq!(nodes.apply(&drain(true)), NodeOutcome::Unchanged);
    assert!(nodes.iter().any(|(id, node)| id.get() == 2 && node.is_drained));
    assert_eq!(nodes.apply(&drain(false)), NodeOutcome::Changed);
}

#[test]
fn the_level_is_raised_only_if_every_node_that_has_joined_was_checked_and_is_never_lowered() {
    let raise = |nodes: &mut Nodes, level, checked: &[u64]| {
        let checked = checked.iter().copied().map(NodeId::new).collect();
        let outcome =
            nodes.apply(&NodeCommand::RaiseFeatureLevel { level: FeatureLevel::new(level), nodes: checked });
        (outcome, nodes.feature_level().get())
    };
    assert_eq!(raise(&mut Nodes::new(), 2, &[]), (NodeOutcome::NotFounded, 1));
    let mut nodes = founded(3);
    invite(&mut nodes, "a", Some(3));
    join(&mut nodes, "a", "dir", "node-4");
    invite(&mut nodes, "b", None);
    assert_eq!(raise(&mut nodes, 2, &[1, 2, 3]), (NodeOutcome::Unchanged, 1), "node 4 has joined meanwhile");
    assert_eq!(raise(&mut nodes, 2, &[1, 2, 4]), (NodeOutcome::Unchanged, 1), "node 3 has not left yet");
    assert_eq!(raise(&mut nodes, 2, &[1, 2, 3, 4]), (NodeOutcome::Changed, 2), "node 5 is only invited");
    assert_eq!(raise(&mut nodes, 1, &[1, 2, 3, 4]), (NodeOutcome::Unchanged, 2));
}
