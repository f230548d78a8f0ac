//! Tests when replicas and leaders move without an operator, and when they must stay.

use std::ops::Range;

use crate::Run;

/// Returns how many replicas of message shards these nodes have at a second.
fn replica_count(run: &Run, second: u32, nodes: &[u64]) -> usize {
    run.placement_at(second).voters.concat().iter().filter(|node| nodes.contains(node)).count()
}

fn assert_no_replica_moves(run: &Run, seconds: Range<u32>) {
    let placements = run.placements(seconds);
    for now in &placements {
        // Only leaders report voters, so a shard has none during an election.
        let mut shards = now.voters.iter().zip(&placements[0].voters);
        let is_same = shards.all(|(now, first)| now == first || now.is_empty());
        assert!(is_same && now.voters.len() == placements[0].voters.len(), "{}", run.0);
    }
}

/// Asserts that at the end of these seconds no replica has moved, and this obstacle holds back each one on the nodes.
fn assert_blocked(run: &Run, seconds: Range<u32>, nodes: &[u64], obstacle: &str) {
    let count = replica_count(run, seconds.start, nodes);
    assert!(count > 0, "the nodes {nodes:?} have no replicas: {}", run.0);
    assert_eq!(run.placement_at(seconds.end).obstacles, vec![obstacle; count], "{}", run.0);
    assert_no_replica_moves(run, seconds);
}

/// Node 1 leads the catalog, so the planner is lost with its zone.
#[test]
fn nine_nodes_keep_the_replicas_of_a_lost_zone_there() {
    let faults = "resize=9::2000..12000 transfer:1:12000..14000 power-loss:1,4,7:15000..28000";
    let run = Run::script(&format!("{faults} --nodes 5 --zones 3 --shards 4 --dead-after-s 5"));
    let before = run.placement_at(15);
    assert!(before.survives_zone_loss && before.leaders[0] == 1, "{}", run.0);
    assert_blocked(&run, 15..27, &[1, 4, 7], "Zones");
    assert!(!run.placement_at(27).survives_zone_loss && run.placement_at(600).survives_zone_loss);
}

#[test]
fn nothing_is_repaired_while_a_node_is_drained_or_the_planner_is_paused() {
    let drained = "drain:1:4000..16000 crash:1:5000..13000";
    let paused = "pause-planner::17000..26000 crash:2:18000..34000";
    let run = Run::script(&format!("{drained} {paused} --nodes 5 --shards 4 --dead-after-s 3"));
    assert_blocked(&run, 4..12, &[1], "Maintenance");
    assert!(run.placement_at(17).obstacles.is_empty(), "{}", run.0);
    assert_blocked(&run, 17..25, &[2], "Maintenance");
    assert_eq!(replica_count(&run, 33, &[2]), 0, "{}", run.0);
}

/// All levels below the ninth place replicas alike, and less evenly than the planner would.
#[test]
fn raising_the_feature_level_moves_no_replica_and_adds_no_shard() {
    let faults = "add::2000..8000 crash:2:20000..21000";
    let run =
        Run::script(&format!("{faults} --nodes 5 --shards 8 --shards-per-node 2 --level 1 --raise-at-s 14"));
    assert!(!run.placement_at(13).is_planned && run.placement_at(18).is_planned, "{}", run.0);
    assert!(replica_count(&run, 13, &[6]) > 0, "{}", run.0);
    assert_no_replica_moves(&run, 13..600);
}

/// Node 3 returns as the faults end, so the last move comes while the simulator waits for the final placement.
#[test]
fn balancing_is_completed_when_an_absent_node_returns() {
    let faults = "crash:3:15000..30700 add::17000..22000 add::22000..25000";
    let run = Run::script(&format!("{faults} --shards 3 --fill-until-s 0"));
    assert_eq!([29, 600].map(|second| replica_count(&run, second, &[3])), [3, 2], "{}", run.0);
}

#[test]
fn an_isolated_node_is_dead_but_neither_it_nor_a_broken_link_condemns_another() {
    let faults = "cut-from-node=2:1:4000..18000 cut-off:5:4000..18000 transfer:5:25000..29000";
    let run = Run::script(&format!("{faults} --nodes 5 --shards 2 --dead-after-s 8"));
    assert_eq!(run.placement_at(17).dead, [5], "{}", run.0);
    let after = run.placement_at(29);
    assert!(after.leaders[0] == 5 && after.dead.is_empty(), "{}", run.0);
    let condemned = run.lines().filter(|(_, line)| line.contains("the node counts as dead"));
    assert_eq!(condemned.map(|(_, line)| line.ends_with("node=5")).collect::<Vec<_>>(), [true], "{}", run.0);
}

#[test]
fn a_drained_node_leads_nothing_and_leaders_spread_again_by_themselves() {
    let run = Run::script("drain:2:4000..16000 crash:1:8000..14000 pause-planner::59000..60000 --shards 8");
    let led_at = |second| {
        let leaders = run.placement_at(second).leaders;
        [1, 2, 3].map(|node| leaders.iter().filter(|leader| **leader == node).count())
    };
    let [first, second, third] = led_at(7);
    assert_eq!((second, first + third), (0, 9), "{}", run.0);
    assert_eq!([led_at(13), led_at(59)], [[0, 0, 9], [3, 3, 3]], "{}", run.0);
}
