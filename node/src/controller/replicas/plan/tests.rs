//! Single steps, and steps in simulated clusters until everything is where it should be.

use std::collections::BTreeMap;

use proptest::{
    collection::{btree_set, vec},
    prelude::*,
};

use super::*;

fn set(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

/// The next step of a shard that node 1 leads.
fn next(
    voters: &[u64],
    learners: &[u64],
    desired_nodes: &[u64],
    replaced: &[(u64, u64)],
    fit: &[u64],
) -> Step {
    let replicas = ReplicaSet { voters: set(voters), learners: set(learners), ..ReplicaSet::default() };
    let replaced: Vec<_> = replaced.iter().map(|(gone, by)| (NodeId::new(*gone), NodeId::new(*by))).collect();
    let (desired_nodes, fit) = (set(desired_nodes), set(fit));
    let steady: BTreeSet<_> = fit.iter().copied().chain(set(&[9])).collect();
    let leader = NodeId::new(1);
    let (drained, low_on_disk, pinned) = (&set(&[2, 4]), &set(&[4, 5]), &set(&[7]));
    PlanInputs {
        leader,
        replicas: &replicas,
        desired_nodes: &desired_nodes,
        members: &BTreeSet::new(),
        replaced: &replaced,
        pinned,
        drained,
        low_on_disk,
        zones: &BTreeMap::new(),
        steady: &steady,
        fit: &fit,
    }
    .next()
}

#[test]
fn the_spread_over_zones_holds_between_two_moves() {
    let (all, none) = (&set(&[1, 2, 3, 4]), &BTreeSet::new());
    let known = PlanInputs {
        leader: NodeId::new(3),
        replicas: &ReplicaSet { voters: all.clone(), ..ReplicaSet::default() },
        desired_nodes: &set(&[3, 4, 5]),
        members: none,
        replaced: &[],
        pinned: none,
        zones: &(1..).map(NodeId::new).zip("abcba".chars().map(String::from)).collect(),
        drained: none,
        low_on_disk: none,
        steady: all,
        fit: all,
    };
    assert_eq!(known.next(), Step::SetVoters(set(&[1, 3, 4])));
}

#[test]
fn a_node_joins_once_it_has_caught_up() {
    let node = NodeId::new;
    assert_eq!(next(&[1, 2, 3], &[], &[1, 2, 3], &[], &[1, 2, 3]), Step::Settled);
    assert_eq!(next(&[1, 2, 3], &[], &[1, 2, 3, 9], &[], &[1, 2, 3]), Step::Add(node(9)));
    let catches_up = Step::Wait(Reason::CatchesUp(node(9)));
    assert_eq!(next(&[1, 2, 3], &[9], &[1, 2, 3, 9], &[], &[1, 2, 3]), catches_up);
    let voters = Step::SetVoters(set(&[1, 2, 3, 9]));
    assert_eq!(next(&[1, 2, 3], &[9], &[1, 2, 3, 9], &[], &[1, 2, 3, 9]), voters);
    // Two of four are no quorum.
    let too_few = Step::Wait(Reason::TooFewWith(node(9)));
    assert_eq!(next(&[1, 2, 3], &[9], &[1, 2, 3, 9], &[], &[1, 9]), too_few);
    let not_there = Step::Wait(Reason::NotThere(node(4)));
    assert_eq!(next(&[1, 2, 3], &[], &[1, 2, 3, 4], &[], &[1, 2, 3]), not_there);
    // A node that went away while it caught up does not hold up the others.
    assert_eq!(next(&[1], &[4], &[1, 4, 9], &[], &[1]), Step::Add(node(9)));
    // Nor does one that has caught up, but may not count yet.
    assert_eq!(next(&[1, 2, 3, 5], &[4], &[1, 4, 9], &[], &[1, 4]), Step::Add(node(9)));
}

#[test]
fn a_repair_swaps_the_dead_voter_in_one_step() {
    let step = |desired: &[u64], fit: &[u64]| next(&[1, 2, 3], &[9], desired, &[], fit);
    assert_eq!(step(&[1, 2, 9], &[1, 2, 9]), Step::SetVoters(set(&[1, 2, 9])));
    assert_eq!(step(&[1, 8, 9], &[1, 2, 9]), Step::SetVoters(set(&[1, 2, 9])), "the live one goes later");
    assert_eq!(step(&[1, 2, 9], &[1, 2, 3, 9]), Step::SetVoters(set(&[1, 2, 3, 9])));
}

#[test]
fn a_dead_node_makes_way_for_the_one_that_takes_its_place() {
    let node = NodeId::new;
    let replaced = [(3, 9)];
    assert_eq!(next(&[1, 2, 3], &[], &[1, 2, 9], &replaced, &[1, 2]), Step::Add(node(9)));
    let kept = Step::Wait(Reason::CatchesUp(node(9)));
    assert_eq!(next(&[1, 2, 3], &[9], &[1, 2, 9], &replaced, &[1, 2]), kept);
    let swapped = Step::SetVoters(set(&[1, 2, 9]));
    assert_eq!(next(&[1, 2, 3], &[9], &[1, 2, 9], &replaced, &[1, 2, 9]), swapped);
    // Node 2 of the three is down as well: what is confirmed is on nodes 1 and 9, which are up.
    assert_eq!(next(&[1, 2, 3], &[9], &[1, 2, 9], &replaced, &[1, 9]), swapped);
    // The leader itself is replaced: it stays until its replacement is a voter, hands over, and leaves.
    let both = Step::SetVoters(set(&[1, 2, 3, 9]));
    assert_eq!(next(&[1, 2, 3], &[9], &[2, 3, 9], &[(1, 9)], &[1, 2, 3, 9]), both);
    assert_eq!(
        next(&[1, 2, 3, 9], &[], &[2, 3, 9], &[(1, 9)], &[1, 2, 3, 9]),
        Step::TransferLeadership(node(3))
    );
}

#[test]
fn a_leader_that_leaves_hands_over_to_a_node_that_will_keep_leading() {
    // Node 2 is drained, node 5 is low on disk, and node 4 is both.
    let successor = |others: &[u64]| {
        let all: Vec<_> = [1].iter().chain(others).copied().collect();
        next(&all, &[], others, &[], &all)
    };
    let to = |id| Step::TransferLeadership(NodeId::new(id));
    assert_eq!(successor(&[2, 4, 5, 6]), to(6));
    assert_eq!(successor(&[2, 4, 5]), to(5), "it keeps the shard as long as no other may lead");
    assert_eq!(successor(&[2, 4]), to(2));
    assert_eq!(successor(&[4]), to(4), "better than no leader");
}

#[test]
fn a_pinned_node_keeps_its_replica() {
    // Its replica no longer counts, since it may be down for good.
    assert_eq!(next(&[1, 2, 7], &[], &[1, 2], &[], &[1, 2, 7]), Step::SetVoters(set(&[1, 2])));
    let swapped = Step::SetVoters(set(&[1, 2, 9]));
    assert_eq!(next(&[1, 2, 7], &[9], &[1, 2, 9], &[(7, 9)], &[1, 2, 9]), swapped);
    let kept = Step::Wait(Reason::LastOfAll(NodeId::new(7)));
    assert_eq!(next(&[1, 2], &[7], &[1, 2], &[], &[1, 2, 7]), kept);
    assert_eq!(next(&[1, 2], &[7], &[1, 2, 9], &[], &[1, 2, 7]), Step::Add(NodeId::new(9)));
    // A pinned leader transfers its leadership all the same.
    let replicas = ReplicaSet { voters: set(&[1, 2]), ..ReplicaSet::default() };
    let (desired_nodes, both, none) = (set(&[2]), set(&[1, 2]), BTreeSet::new());
    let known = PlanInputs {
        leader: NodeId::new(1),
        replicas: &replicas,
        desired_nodes: &desired_nodes,
        members: &none,
        replaced: &[],
        pinned: &both,
        drained: &none,
        low_on_disk: &none,
        zones: &BTreeMap::new(),
        steady: &both,
        fit: &both,
    };
    assert_eq!(known.next(), Step::TransferLeadership(NodeId::new(2)));
    // Other nodes come and go meanwhile.
    assert_eq!(next(&[1, 3, 7], &[], &[1, 9], &[], &[1, 3, 7]), Step::SetVoters(set(&[1, 7])));
}

#[test]
fn a_node_leaves_when_the_others_do_without_it() {
    let node = NodeId::new;
    assert_eq!(next(&[1, 2, 3], &[], &[1, 2], &[], &[1, 2, 3]), Step::SetVoters(set(&[1, 2])));
    // One of the two that stay is down: the other one alone could confirm nothing.
    let kept = Step::Wait(Reason::TooFewOthers(node(3)));
    assert_eq!(next(&[1, 2, 3], &[], &[1, 2], &[], &[1, 3]), kept);
    assert_eq!(next(&[1, 2], &[], &[1], &[], &[1]), Step::SetVoters(set(&[1])));
    // Nodes 2 and 3 both leave, and node 3 is down.
    let without_3 = Step::SetVoters(set(&[1, 2, 4, 5]));
    assert_eq!(next(&[1, 2, 3, 4, 5], &[], &[1, 4, 5], &[], &[1, 2, 4, 5]), without_3);
    assert_eq!(next(&[1, 2], &[4], &[1, 2], &[], &[1, 2]), Step::Drop(node(4)));
    assert_eq!(next(&[1], &[], &[9], &[], &[1]), Step::Add(node(9)));
}

/// A simulated cluster in which the replicas of one shard are brought to where they belong.
struct World {
    replicas: ReplicaSet,
    leader: NodeId,
    up: BTreeSet<NodeId>,
    /// How many steps each new replica still needs to catch up.
    behind: BTreeMap<NodeId, u8>,
    /// Whether the shard is the catalog: nodes that no longer vote keep their replica at first.
    is_catalog: bool,
    members: BTreeSet<NodeId>,
}

impl World {
    fn fit(&self) -> BTreeSet<NodeId> {
        let has_one = self.replicas.voters.union(&self.replicas.learners);
        has_one.copied().filter(|node| self.up.contains(node) && !self.behind.contains_key(node)).collect()
    }

    fn catch_up(&mut self) {
        self.behind.retain(|node, looks| {
            *looks -= u8::from(self.up.contains(node));
            *looks > 0
        });
    }

    fn keep(&mut self, gone: &BTreeSet<NodeId>) {
        self.replicas.learners.extend(gone.iter().filter(|_| self.is_catalog));
    }

    /// Takes one step and checks it. Returns false if there is nothing to do.
    fn step(
        &mut self,
        desired_nodes: &BTreeSet<NodeId>,
        replaced: &[(NodeId, NodeId)],
        stops_half: bool,
        is_pinned: bool,
    ) -> bool {
        self.catch_up();
        let fit = self.fit();
        let carries = |voters: &BTreeSet<NodeId>| voters.intersection(&fit).count() > voters.len() / 2;
        let none = &BTreeSet::new();
        let pinned = if is_pinned { &self.replicas.nodes().collect() } else { none };
        let known = PlanInputs {
            leader: self.leader,
            replicas: &self.replicas,
            desired_nodes,
            members: &self.members,
            replaced,
            pinned,
            drained: none,
            low_on_disk: none,
            zones: &BTreeMap::new(),
            steady: &self.up,
            fit: &fit,
        };
        match known.next() {
            Step::Settled => return false,
            Step::Wait(_) => return self.behind.keys().any(|node| self.up.contains(node)),
            Step::Add(node) => {
                assert!(desired_nodes.contains(&node) || self.members.contains(&node));
                assert!(self.replicas.learners.insert(node));
                self.behind.insert(node, 3);
            }
            Step::Drop(node) => {
                assert!(self.replicas.learners.remove(&node) && !self.members.contains(&node));
                self.behind.remove(&node);
            }
            Step::TransferLeadership(node) => {
                assert!(fit.contains(&node) && self.replicas.voters.contains(&node));
                self.leader = node;
            }
            Step::SetVoters(voters) if self.replicas.is_changing => {
                assert_eq!(voters, self.replicas.voters, "what was begun is ended");
                self.keep(&(&self.replicas.old_voters - &voters));
                (self.replicas.is_changing, self.replicas.old_voters) = (false, BTreeSet::new());
            }
            Step::SetVoters(voters) => {
                assert!(carries(&voters), "{voters:?} of {fit:?}");
                assert!(voters.contains(&self.leader), "a leader hands over before it goes");
                let comes: Vec<_> = voters.difference(&self.replicas.voters).collect();
                let goes = &self.replicas.voters - &voters;
                assert!(comes.iter().all(|node| fit.contains(node)), "{comes:?} of {fit:?}");
                assert!(comes.len() <= 1 && goes.len() <= 1 + comes.len());
                for gone in &goes {
                    // A node does not leave before the node that takes its place is a voter.
                    let by = replaced.iter().find(|(of, _)| of == gone).map(|(_, by)| by);
                    assert!(!desired_nodes.contains(gone) && by.is_none_or(|by| voters.contains(by)));
                }
                self.replicas.learners.retain(|node| !voters.contains(node));
                if stops_half {
                    self.replicas.is_changing = true;
                    self.replicas.old_voters = self.replicas.voters.clone();
                } else {
                    self.keep(&goes);
                }
                self.replicas.voters = voters;
            }
        }
        true
    }
}

proptest! {
    /// However the wanted and the reachable nodes change: no step takes away a quorum that is up, no step makes a
    /// replica a voter before it has caught up, and once all wanted nodes are up, the steps end with exactly those.
    #[test]
    fn steps_keep_a_quorum_and_reach_the_desired_state(
        start in btree_set(1..8_u64, 1..5),
        rounds in vec((btree_set(1..8_u64, 1..6), btree_set(1..8_u64, 0..7), any::<[bool; 8]>()), 1..5),
        is_catalog in any::<bool>(),
        members in btree_set(1..8_u64, 0..6),
    ) {
        let as_set = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId::new).collect::<BTreeSet<_>>();
        let mut world = World {
            replicas: ReplicaSet { voters: as_set(&start), ..ReplicaSet::default() },
            leader: NodeId::new(*start.first().unwrap()),
            up: BTreeSet::new(),
            behind: BTreeMap::new(),
            is_catalog,
            members: if is_catalog { as_set(&members) } else { BTreeSet::new() },
        };
        let last = rounds.len() - 1;
        for (place, (desired_nodes, up, choices)) in rounds.iter().enumerate() {
            let desired_nodes = as_set(desired_nodes);
            // Some of the nodes that leave are replaced by some of those that come.
            let goes = world.replicas.voters.difference(&desired_nodes).copied();
            let replaced: Vec<_> = goes.zip(desired_nodes.difference(&world.replicas.voters).copied()).collect();
            let replaced = &replaced[..replaced.len().min(choices.iter().filter(|choice| **choice).count())];
            world.up = as_set(up);
            if place == last {
                let all = desired_nodes.iter().chain(&world.replicas.voters).chain(&world.replicas.old_voters);
                world.up.extend(all.copied().collect::<Vec<_>>());
            }
            // A leader needs a quorum that elects it.
            let is_carried = |world: &World, voters: &BTreeSet<NodeId>| {
                voters.intersection(&world.fit()).count() > voters.len() / 2
            };
            let old = &world.replicas.old_voters;
            let can_proceed = is_carried(&world, &world.replicas.voters)
                && (old.is_empty() || is_carried(&world, old));
            if !can_proceed {
                continue;
            }
            let electable = world.fit();
            world.leader = *world.replicas.voters.intersection(&electable).next().unwrap();
            let mut steps = 0;
            let is_pinned = is_catalog && place != last;
            while world.step(&desired_nodes, replaced, place != last && choices[steps % choices.len()], is_pinned) {
                steps += 1;
                prop_assert!(steps < 200, "it does not end");
            }
            if place == last {
                prop_assert_eq!(&world.replicas.voters, &desired_nodes);
                prop_assert!(world.replicas.learners.is_subset(&world.members) && !world.replicas.is_changing);
                prop_assert!((&world.members & &world.up).is_subset(&world.replicas.nodes().collect()));
            }
        }
    }
}
