//! Tests nodes that are lost for good, and nodes that return on a wrong directory.

use crate::Run;

const CONTINUED: &str = "shards continued from a survivor";

#[test]
fn five_nodes_lose_two_and_the_healthy_shards_never_pause() {
    let run = Run::script("disaster:4,5:6000..20000 --nodes 5 --shards 6");
    assert!(
        run.count(CONTINUED) > 0 && run.count("confirms of healthy shards during a recovery") > 0,
        "{}",
        run.0
    );
}

#[test]
fn one_of_three_nodes_goes_on_with_the_catalog_also_at_an_earlier_level() {
    for flags in ["", "--level 10 --raise-at-s 29"] {
        let run = Run::script(&format!("disaster:1,2:6000..12000 {flags}"));
        assert_eq!(run.count(CONTINUED), 2, "{}", run.0);
    }
}

/// Node 4 has been down, and node 5 has not. The leader is lost, and so cannot let node 4 catch up.
#[test]
fn a_shard_goes_on_from_its_newest_replica() {
    let faults = "transfer:1:9000..11000 crash:4:12000..16000 disaster:1,2,3:15000..21000";
    let run = Run::script(&format!("replicas=5::1..19000 {faults} --nodes 5"));
    assert_eq!(run.logged(5, "a recovery has made this replica the only voter").len(), 2, "{}", run.0);
}

#[test]
fn a_shard_without_any_replica_restarts_empty() {
    let run = Run::script("disaster:1,2,3,4,5:6000..12000 --nodes 7 --shards 4");
    assert!(run.count("shards restarted empty") > 0, "{}", run.0);
}

/// The lost nodes return right after the recovery, while the catalog still lists them.
#[test]
fn lost_nodes_that_return_as_a_quorum_change_nothing() {
    let run = Run::script("disaster:1,2:6000..6002 slow-disk=60:3:5000..12000");
    let (refused, removed) = (
        run.logged(1, "EXITED: this node was removed"),
        run.logged(3, "no shard has a replica on the node any more"),
    );
    assert!(refused[0] < removed[0], "a lost node was answered until the catalog had removed it: {}", run.0);
}

/// Three years would otherwise pass at once, and expire messages and the join token of the next node.
#[test]
fn the_only_survivor_does_not_take_on_its_wrong_clock() {
    let run = Run::script("disaster:1,2:6000..20000 lone-clock-ahead:3:10000..25000");
    let (jumped, alone) = (
        run.logged(3, "the system clock differs from the other nodes' clocks"),
        run.logged(3, "no shard has a replica on the node any more"),
    );
    assert!(jumped[0] < alone[0], "the clock jumped after the recovery: {}", run.0);
}

/// Node 3 has missed what nodes 1 and 2 confirmed, but has seen a newer directory of node 1.
#[test]
fn an_old_copy_forms_no_quorum_with_a_node_that_knows_better() {
    let run = Run::script("old-copy:1:5000..17000 crash:3:8000..17000 crash:2:16900..24000");
    assert_eq!(run.logged(1, "this data directory is an old copy").len(), 1, "{}", run.0);
    assert!(run.elected(17..24).is_empty(), "{}", run.0);
    assert_eq!(run.logged(1, "every replica has caught up").len(), 1, "{}", run.0);
}

/// The second time, the node has no majority to ask when it starts.
#[test]
fn a_node_stops_on_the_directory_of_another_node_or_cluster_and_returns_on_its_own() {
    let swaps = "other-node:3:5000..8000 other-cluster:1:10000..13000 other-cluster:2:17000..25000";
    let run = Run::script(&format!("{swaps} cut-off:2:16000..20000"));
    for counter in ["directories of other nodes refused", "directories of other clusters refused"] {
        assert!(run.count(counter) > 0, "{}", run.0);
    }
    let stopped = |node| run.logged(node, "EXITED").first().copied();
    assert!(matches!([1, 2].map(stopped), [Some(..11_000), Some(20_000..23_000)]), "{}", run.0);
}
