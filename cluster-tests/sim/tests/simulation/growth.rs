//! Tests clusters that grow, shrink and repair themselves. The soak has the full sizes.

use crate::Run;

/// Runs a script whose faults all leave a quorum. Only the confirms just before a fault have no time limit.
fn serve_throughout(script: &str) -> Run {
    let run = Run::of(&format!("--keep-going --script {script}"));
    assert!(
        run.count("confirms held to the time limit") > 2 * run.count("confirms without a time limit"),
        "{}",
        run.0
    );
    run
}

#[test]
fn a_cluster_grows_to_nine_nodes_and_shrinks_to_three() {
    let run =
        serve_throughout("resize=9::2000..15000 resize=3::15000..30000 --shards-per-node 1 --work kafka");
    assert_eq!(run.count("added shards with confirms"), 8);
    assert_eq!(run.count("restarts of removed nodes refused"), 6);
}

#[test]
fn a_cluster_serves_while_a_zone_is_lost() {
    let run = serve_throughout(
        "add-shards=4::1..4000 power-loss:1,4,7:12000..26000 --nodes 7 --zones 3 --shards 2 --dead-after-s 5",
    );
    assert_eq!([run.count("shards spread over zones"), run.count("added shards with confirms")], [4, 2]);
}

#[test]
fn a_node_that_joins_with_a_low_disk_gets_replicas_later() {
    let run = Run::script("add::4000..9000 low-disk:4:3000..17000 --shards 2 --keep-going");
    let (_, after) = run.0.split_once("has room again").expect("the disk was never low");
    assert!(after.contains("to=[4] reason=Balance"), "{}", run.0);
}

#[test]
fn nodes_die_one_after_another_and_one_returns() {
    let deaths = "power-loss:1:4000..50000 death:2:16000..50000 death:3:28000..50000 death:4:40000..50000";
    let run = serve_throughout(&format!("add-shards=3::1..4000 {deaths} --nodes 7 --dead-after-s 3"));
    assert_eq!(
        [run.count("dead nodes left without replicas"), run.count("returned nodes used again")],
        [3, 1]
    );
}

#[test]
fn work_per_node_stays_level_from_four_nodes_to_eight() {
    Run::of("--scale 4,8");
}

/// The node that is replaced is among those that die.
#[test]
fn nodes_die_while_another_one_joins() {
    let joining = "crash:4:5300..5800 crash:4:6400..6900 slow-disk=300:4:5000..12000";
    let others = "crash:2:7200..7700 crash:1:8200..8700 crash:3:9200..9700";
    let run = Run::script(&format!("replace:2:5000..15000 {joining} {others} --shards 4"));
    assert!(run.placement_at(9).voters.iter().any(|voters| voters.contains(&2)), "it was done: {}", run.0);
    assert_eq!(run.placement_at(29).voters, [[1, 3, 4]; 4]);
    assert_eq!(run.count("restarts of removed nodes refused"), 1);
}

/// A node dies a little later each time: some replicas have been removed by then, and are not discarded yet.
#[test]
fn nodes_die_while_replicas_come_and_go() {
    let faults = (0..6).map(|round| {
        let at = 4_000 + 7_000 * round;
        let change = if round % 2 == 0 { format!("replicas=5::{at}..{}", at + 7_000) } else { String::new() };
        let dies_at = at + 50 + 150 * round;
        format!("{change} crash:{}:{dies_at}..{}", 1 + round % 5, dies_at + 1_000)
    });
    let run = Run::script(&format!("{} --nodes 5 --shards 5", faults.collect::<Vec<_>>().join(" ")));
    for round in 0..6 {
        let count = if round % 2 == 0 { 5 } else { 3 };
        let placements = run.placements(5 + 7 * round..11 + 7 * round);
        assert!(
            placements.iter().any(|now| now.voters.iter().all(|voters| voters.len() == count)),
            "{}",
            run.0
        );
        let deposed = run.placement_at(4 + 7 * round).leaders.contains(&u64::from(1 + round % 5));
        assert!(deposed || round > 4, "node {} led nothing: {}", 1 + round % 5, run.0);
    }
    assert!((1..=5).any(|node| !run.logged(node, "garbage-collected a removed replica").is_empty()));
}
