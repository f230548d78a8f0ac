//! Tests of the model under each kind of failure. Times are simulated.

mod large;
mod world;

use std::time::Duration;

use skein_proto::ids::NodeId;

use self::world::World;
use super::{
    model::Route,
    view::{
        Shedding, Symptom,
        Verdict::{Down, Recovering, Serving, Sick},
    },
};

const ONE: NodeId = NodeId::new(1);
const TWO: NodeId = NodeId::new(2);
const FROM_TWO: [(u64, u64); 2] = [(2, 1), (2, 3)];
const TO_TWO: [(u64, u64); 2] = [(1, 2), (3, 2)];

#[test]
fn a_node_that_is_cut_off_in_either_direction_is_failed_over_and_sheds_its_clients() {
    for cut in [&FROM_TWO[..], &TO_TWO, &[FROM_TWO, TO_TWO].concat()] {
        let mut world = World::new(3);
        world.cut.extend(cut);
        world.run(140);
        assert_eq!(world.take_failovers(), []);
        world.run(160);
        assert_eq!(world.take_failovers(), TO_TWO, "{cut:?}");
        assert_eq!([world.route(1, 2), world.route(2, 1)], [Route::None; 2]);
        world.run(450);
        assert_eq!([1, 2].map(|id| world.view(id).shedding), [Shedding::None, Shedding::Mandatory]);
        world.cut.clear();
        world.run(300);
        assert_eq!(world.verdicts(1), [Serving, Recovering, Serving]);
        assert_eq!([world.route(1, 2), world.route(2, 1)], [Route::Direct; 2]);
        assert_eq!(world.take_failovers(), []);
    }
}

#[test]
fn only_the_larger_side_of_a_partition_fails_the_other_over() {
    let mut world = World::new(5);
    world.cut.extend([1, 2].into_iter().flat_map(|from| [3, 4, 5].map(|to| (from, to))));
    world.run(1_000);
    assert_eq!(world.verdicts(3), [Down, Down, Serving, Serving, Serving]);
    assert_eq!(world.verdicts(1), [Sick, Sick, Serving, Serving, Serving]);
}

#[test]
fn a_node_that_thaws_accuses_nobody_keeps_its_clients_and_delays_no_later_failover() {
    let mut world = World::new(3);
    world.freeze_for(&[2], 10_000);
    world.run(500);
    assert_eq!(world.take_failovers(), TO_TWO);
    assert_eq!(world.view(2).shedding, Shedding::None);
    world.freeze_for(&[3], 350);
    assert_eq!(world.take_failovers(), [(1, 3), (2, 3)]);
}

#[test]
fn probation_doubles_with_each_relapse_and_a_restart_has_none() {
    let mut world = World::new(3);
    for seconds in [15, 30, 60] {
        world.freeze_for(&[2], 2_000);
        world.run(seconds * 1_000 - 500);
        assert_eq!(world.verdicts(1)[1], Recovering);
        world.run(1_000);
        assert_eq!(world.verdicts(1)[1], Serving);
    }
    world.freeze_for(&[2], 10);
    world.model(1).on_closed(TWO, false);
    world.freeze_for(&[2], 2_000);
    assert_eq!((world.verdicts(1)[1], world.route(1, 2)), (Down, Route::Direct));
    world.run(300);
    assert_eq!(world.verdicts(1)[1], Serving);
}

#[test]
fn a_broken_link_is_bridged_without_a_failover_until_it_has_worked_for_a_while() {
    let mut world = World::new(3);
    world.cut.insert((2, 3));
    world.run(300);
    assert_eq!([world.route(2, 3), world.route(3, 2)], [Route::Relay(ONE); 2]);
    world.freeze_for(&[2], 130);
    world.run(2_000);
    world.cut.clear();
    world.run(4_000);
    assert_eq!(world.route(3, 2), Route::Relay(ONE));
    world.run(1_500);
    assert_eq!((world.route(3, 2), world.take_failovers()), (Route::Direct, vec![]));
}

#[test]
fn a_node_behind_a_relay_is_still_failed_over() {
    let mut world = World::new(3);
    world.cut.insert((2, 3));
    world.run(1_000);
    world.freeze_for(&[2], 350);
    assert_eq!(world.take_failovers(), TO_TWO);
}

#[test]
fn one_lossy_link_is_bridged_and_a_node_whose_links_are_all_lossy_is_sick() {
    let mut world = World::new(3);
    world.lossy.extend([(2, 3), (3, 2)]);
    world.run(3_000);
    assert_eq!((world.route(2, 3), world.verdicts(1)), (Route::Relay(ONE), vec![Serving; 3]));
    world.lossy.extend([(2, 1), (1, 2)]);
    world.run(3_000);
    assert_eq!((world.route(2, 3), world.verdicts(1)), (Route::Direct, vec![Serving, Sick, Serving]));
    assert_eq!(world.view(2).shedding, Shedding::Advisory);
    world.lossy.extend([(1, 3), (3, 1)]);
    world.run(5_000);
    assert!(!world.verdicts(1).contains(&Sick) && world.view(1).has(TWO, Symptom::PoorNetwork));
}

#[test]
fn a_stalled_disk_makes_a_node_sick_while_a_healthy_quorum_remains() {
    let mut world = World::new(3);
    world.stalled.insert(2);
    world.run(550);
    assert_eq!(world.verdicts(1), [Serving, Sick, Serving]);
    assert_eq!((world.view(2).shedding, world.take_failovers()), (Shedding::None, vec![]));
    world.run(2_000);
    assert_eq!((world.view(2).shedding, world.take_failovers()), (Shedding::Mandatory, TO_TWO.to_vec()));
    world.freeze_for(&[3], 2_500);
    assert_eq!(world.view(2).shedding, Shedding::None);
}

#[test]
fn a_wrong_clock_makes_a_node_sick_unless_another_is_worse_off() {
    let mut world = World::new(3);
    world.mistimed.insert(2);
    world.run(1_500);
    assert_eq!(world.verdicts(1), [Serving; 3], "the others may be about to follow the jump");
    world.run(1_000);
    assert_eq!(world.verdicts(1), [Serving, Sick, Serving]);
    world.stalled.insert(3);
    world.run(20_000);
    assert!(world.view(1).has(TWO, Symptom::WrongClock));
    assert_eq!(world.verdicts(1), [Serving, Serving, Sick]);
}

#[test]
fn disks_that_stall_together_are_reported_and_nobody_leaves() {
    let mut world = World::new(3);
    for id in 1..=3 {
        world.stalled.insert(id);
        world.run(100);
    }
    world.run(3_000);
    assert!(world.view(1).has(TWO, Symptom::DiskStalled));
    // They do not recover at quite the same time.
    world.stalled = [2].into();
    world.run(200);
    world.stalled.clear();
    world.run(3_000);
    assert_eq!(world.verdicts(1), [Serving; 3]);
}

#[test]
fn repeated_pauses_make_a_node_sick_unless_it_spends_them_working() {
    for (busy, shedding) in [(vec![], Shedding::Advisory), (vec![2], Shedding::None)] {
        let mut world = World::new(3);
        world.busy.extend(busy);
        for round in 0..30 {
            world.freeze_for(&[2], 900);
            world.run(100);
            assert_eq!(world.view(2).shedding, if round == 0 { Shedding::None } else { shedding }, "{round}");
        }
        assert!(world.take_failovers().len() <= 4, "the others have become patient");
    }
}

#[test]
fn overload_of_all_nodes_stretches_timeouts_until_it_is_over() {
    for seed in 0..20_u64 {
        let mut world = World::new(3);
        for round in 0..600_u64 {
            let random =
                crc32c::crc32c(&(seed << 32 | round).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
            let running = u64::from(random % 3) + 1;
            world.freeze_for(&Vec::from_iter((1..=3).filter(|id| *id != running)), 100);
        }
        assert!(world.failovers.len() <= 6, "seed {seed}: {:?}", world.failovers);
        assert!(!world.verdicts(1).contains(&Sick));
        let now = Duration::from_millis(world.now_ms);
        assert!(world.model(1).condition(now, TWO).grace > Duration::from_secs(1));
        world.run(70_000);
        assert_eq!(world.view(1).timeouts[&TWO], Duration::from_millis(200));
    }
}

#[test]
fn distant_nodes_measure_their_round_trip_and_are_healthy() {
    let mut world = World::new(3);
    world.latency_ms = 20;
    world.run(11_000);
    assert_eq!(world.view(1).nodes[&ONE].links[&TWO].round_trip, Duration::from_millis(40));
    assert_eq!(world.verdicts(1), [Serving; 3]);
}

#[test]
fn a_node_of_an_older_release_is_neither_accused_nor_a_witness() {
    let mut world = World::new(3);
    world.freeze_for(&[2], 10);
    [1, 3].into_iter().for_each(|id| world.model(id).on_unsupported(TWO));
    world.freeze_for(&[2], 1_000);
    world.freeze_for(&[2, 3], 1_000);
    assert_eq!((world.take_failovers(), world.verdicts(1)), (vec![], vec![Serving; 3]));
}

#[test]
fn a_node_whose_outages_recur_stays_on_probation() {
    let mut world = World::new(3);
    for _ in 0..20 {
        world.freeze_for(&[2], 1_000);
        world.run(6_000);
        assert_eq!(world.verdicts(1), [Serving, Recovering, Serving]);
    }
}

#[test]
fn a_node_behind_a_relay_counts_as_better_off_than_a_disk_that_stopped() {
    let mut world = World::new(3);
    world.cut.insert((2, 3));
    world.run(1_000);
    world.stalled.insert(2);
    world.run(2_200);
    assert_eq!(world.verdicts(1), [Serving, Sick, Serving]);
}
