//! Tests of clusters with relaxed links, learners and dead members.

use std::collections::BTreeSet;

use super::*;
use crate::health::model::Roles;

const COUNT: u64 = 16;

fn cut(world: &mut World, one: &[u64], other: &[u64]) {
    world
        .cut
        .extend(one.iter().flat_map(|one| other.iter().flat_map(|other| [(*one, *other), (*other, *one)])));
}

fn set_roles(world: &mut World, count: u64, learners: &[u64], dead: &[u64]) {
    let [learners, dead] = [learners, dead].map(|ids| ids.iter().copied().map(NodeId::new).collect());
    let roles = Roles { learners, dead, serves_without_catalog: false };
    (1..=count).for_each(|id| world.model(id).set_roles(roles.clone()));
}

fn heartbeats_per_s(world: &mut World) -> u64 {
    let before = world.sent_count;
    world.run(1_000);
    world.sent_count - before
}

#[test]
fn a_node_sends_about_as_many_heartbeats_among_32_as_among_7() {
    assert_eq!([7, 32].map(|count| heartbeats_per_s(&mut World::new(count)) / count), [120, 134]);
}

#[test]
fn all_nodes_fail_frozen_ones_over_as_soon_as_in_a_small_cluster_and_relax_again() {
    for (phase_ms, frozen) in [(0, &[9][..]), (170, &[9]), (330, &[1, 4, 7, 10, 13]), (455, &[3, 4, 5, 6])] {
        let mut world = World::new(COUNT);
        let usual = heartbeats_per_s(&mut world);
        world.run(phase_ms);
        world.freeze_for(frozen, 350);
        let others = (1..=COUNT).filter(|id| !frozen.contains(id));
        let expected: Vec<_> = others.flat_map(|id| frozen.iter().map(move |gone| (id, *gone))).collect();
        assert_eq!(world.take_failovers(), expected);
        world.run(2_000);
        assert_eq!((heartbeats_per_s(&mut world), world.take_failovers()), (usual, vec![]));
    }
}

#[test]
fn broken_links_are_bridged_by_several_relays_without_a_failover() {
    for (latency_ms, one, other) in
        [(0, &[2][..], &[9][..]), (40, &[2], &[3]), (0, &[1, 2, 3, 4], &[5, 6, 7, 8])]
    {
        let mut world = World::new(COUNT);
        world.latency_ms = latency_ms;
        world.run(1_000);
        cut(&mut world, one, other);
        world.run(900);
        let relay = |(from, to): &(u64, u64)| match world.route(*from, *to) {
            Route::Relay(relay) => relay,
            route => panic!("from {from} to {to}: {route:?}"),
        };
        assert!(world.cut.iter().map(relay).collect::<BTreeSet<_>>().len() >= one.len());
        world.run(2_000);
        assert_eq!((world.take_failovers(), world.verdicts(12)), (vec![], vec![Serving; 16]));
    }
}

#[test]
fn distant_nodes_on_the_ring_learn_of_sickness_in_time() {
    let mut world = World::new(COUNT);
    world.stalled.insert(2);
    world.run(550);
    assert_eq!(world.verdicts(9)[1], Sick);
    world.lossy.extend((1..=COUNT).flat_map(|id| [(5, id), (id, 5)]));
    world.run(4_000);
    assert_eq!(world.verdicts(12)[4], Sick);
}

#[test]
fn the_smaller_side_of_a_partition_keeps_its_clients_if_it_has_the_catalog() {
    for (learners, shedding) in [([6, 7], Shedding::None), ([2, 3], Shedding::Mandatory)] {
        let mut world = World::new(7);
        set_roles(&mut world, 7, &learners, &[]);
        cut(&mut world, &[1, 2, 3], &[4, 5, 6, 7]);
        world.run(1_000);
        assert_eq!(world.view(1).shedding, shedding);
    }
}

#[test]
fn dead_members_do_not_count_towards_the_quorum() {
    let mut world = World::new(5);
    set_roles(&mut world, 5, &[4, 5], &[4, 5]);
    world.freeze_for(&[4, 5], 1_000);
    world.take_failovers();
    world.freeze_for(&[2, 4, 5], 350);
    assert_eq!(world.take_failovers(), TO_TWO);
}
