//! Tests who leads under scripted faults. The simulator itself checks that clients are served meanwhile.

use crate::Run;

fn leader_is_replaced_once(fault: &str) -> Run {
    let run = Run::script(&format!("{fault}:2:5000..30000"));
    assert_eq!(run.elected(0..5), [2]);
    assert!(matches!(run.elected(5..30)[..], [1 | 3]), "{}", run.0);
    run
}

fn follower_deposes_nobody(fault: &str) -> Run {
    let run = Run::script(&format!("{fault}:3:5000..15000"));
    assert_eq!(run.elected(0..30), [2]);
    run
}

#[test]
fn a_leader_that_nobody_hears_gives_up_and_is_followed() {
    assert!(leader_is_replaced_once("cut-outbound").count("step-downs held to the time limit") > 0);
}

#[test]
fn a_leader_that_hears_nobody_gives_up_and_is_followed() {
    assert!(leader_is_replaced_once("cut-inbound").count("step-downs held to the time limit") > 0);
}

#[test]
fn a_slow_leader_is_replaced() {
    leader_is_replaced_once("slow-links=150");
}

#[test]
fn a_follower_dies() {
    follower_deposes_nobody("crash");
}

#[test]
fn a_follower_that_was_cut_off_deposes_nobody_when_it_is_back() {
    follower_deposes_nobody("cut-off");
}

#[test]
fn a_slow_follower_holds_nobody_up() {
    let quick_percent = |run: Run| {
        100 * run.count("confirms during faults within 100 ms") / run.count("confirms during faults")
    };
    assert!(quick_percent(follower_deposes_nobody("slow-links=200")) >= 90);
    // With both followers slow, the leader has to wait, and the same measure shows it.
    assert!(quick_percent(Run::script("slow-links=200:1,3:5000..15000")) <= 10);
}

#[test]
fn two_of_three_die_and_nothing_false_is_confirmed() {
    let run = Run::script("crash:1:5000..12000 crash:3:5000..30000");
    assert!(run.elected(5..12).is_empty() && !run.elected(12..15).is_empty(), "{}", run.0);
    assert!(run.count("confirms durable on a quorum") > 0);
}

#[test]
fn a_node_is_replaced_while_another_one_is_cut_off_and_comes_back() {
    let run = Run::script("replace:1:5000..15000 cut-off:3:5300..12000");
    assert_eq!(run.count("restarts of removed nodes refused"), 1);
}

/// Bits flip at random, and often in entries that no start reads. Returns the first run that met the damage; all pass.
fn meet_damage(script: &str, message: &str) -> Run {
    let mut runs = (1..=20).map(|seed| Run::script(&format!("{script} --seed {seed}")));
    runs.find(|run| run.0.contains(message)).expect("no start met the damage")
}

#[test]
fn a_removed_node_with_a_damaged_log_exits() {
    let run =
        meet_damage("remove-down:3:5000..15000 flipped-bits-stopped:3:6000..6100", "an entry is damaged");
    assert_eq!(run.count("restarts of removed nodes refused"), 1);
}

#[test]
fn a_damaged_node_whose_peers_were_all_replaced_ends_its_start() {
    let damage = "flipped-bits-stopped:1:16000..17000 lost-checkpoints:1:16100..17000";
    let script = format!("replace:2:1000..6000 replace:3:8000..14000 {damage}");
    meet_damage(&script, "an entry in this node's log is damaged");
}

/// The other nodes' low disks make them purge at once. The power fails ever later, until it meets the snapshot.
#[test]
fn an_incremental_snapshot_resumes_after_a_power_loss() {
    let away = "crash:3:6000..20000 low-disk:1,2:13000..26000 slow-disk=200:3:20000..23000";
    let mut runs =
        (20_550..21_550).step_by(50).map(|at| Run::script(&format!("{away} power-loss:3:{at}..22000")));
    assert!(runs.any(|run| run.0.contains("snapshot resumes") && run.count("incremental snapshots") > 0));
}

#[test]
fn a_cluster_at_the_level_of_each_earlier_release_loses_its_leader_and_is_raised() {
    for (level, work) in [(1, "topics,partitions,groups"), (6, "amqp,kafka,kafka-groups,compaction,limits")] {
        let run = Run::script(&format!("crash:2:3000..5000 --level {level} --work {work}"));
        assert!(!run.elected(3..5).is_empty(), "{}", run.0);
        assert_eq!(run.count(&format!("raises from level {level}")), 1);
    }
}

#[test]
fn clients_of_both_amqp_versions_share_queues_while_the_leader_crashes() {
    let run = Run::script("crash:2:9000..12000 --work amqp1 --seeds 2");
    for path in ["confirms", "deliveries in several frames", "drains judged", "releases"] {
        assert!(run.count(&format!("AMQP 1.0 {path}")) > 0, "no {path}: {}", run.0);
    }
}

/// No node relays, so Raft has to cope by itself. A node that both reach may be elected once.
#[test]
fn two_that_hear_only_a_third_do_not_depose_each_other_for_ever() {
    let run = Run::script("cut-from-node=3:2:5000..25000 --failure-timeout-ms 120000");
    assert_eq!((run.elected(0..5), run.count("relays")), (vec![2], 0));
    assert!(run.elected(5..25).len() <= 1, "{}", run.0);
}

/// A lease for the former leader would make that at least a second.
#[test]
fn after_a_restart_of_all_nodes_the_election_waits_for_no_lease() {
    let run = Run::script("crash:1,2,3:5000..6000");
    assert!(!run.elected(6..7).is_empty(), "{}", run.0);
}

/// Node 3 lags, and gets no answer when it asks for node 1's log, so it stands first.
#[test]
fn a_lagging_replica_does_not_split_every_vote_of_a_failover() {
    let run = Run::script("cut-off:3:4850..5002 crash:2:5000..9000 freeze:1:5000..5090");
    assert!(run.logged(1, "fast failover elected no leader").is_empty(), "{}", run.0);
    assert_eq!(run.elected(5..6), [1], "{}", run.0);
}

#[test]
fn a_founder_that_is_ahead_of_its_peers_waits_for_no_election_timeout() {
    let run = Run::script("");
    assert!(run.logged(1, "the cluster's feature level is raised")[0] < 600, "{}", run.0);
}

#[test]
fn the_history_is_true_through_handovers_and_survives_a_rolling_restart() {
    let restarts = "stop:3:23000..24000 stop:1:33000..34000 stop:2:43000..44000";
    let run = Run::script(&format!(
        "transfer:3:13000..14000 {restarts} pause-planner::54000..55000 --work history"
    ));
    assert!(run.elected(10..50).len() >= 2, "{}", run.0);
    assert_eq!(run.count("partial steps of the history"), 0, "{}", run.0);
    let run = Run::script("crash:2:13000..30000 --work history");
    assert_eq!(run.count("partial steps of the history"), 1, "{}", run.0);
}

#[test]
fn an_operator_resolves_poison_messages_while_leaders_die() {
    let run =
        Run::script("crash:2:5000..7000 power-loss:1:12000..14000 cut-off:3:19000..22000 --work poison");
    assert!(run.count("messages resolved by an operator") >= 10, "{}", run.0);
}
