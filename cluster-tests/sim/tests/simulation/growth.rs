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
