//! Tests everything that a queue can be told to promise, while leaders die.

use crate::Run;

/// Kills the leader, and then each node that may have followed it.
fn lose_leaders(rule: &str) -> Run {
    let run =
        Run::script(&format!("crash:2:6000..8000 crash:1:10000..12000 crash:3:14000..16000 --rules {rule}"));
    assert!(run.elected(6..16).len() >= 2, "{}", run.0);
    assert!(run.count("checks judged") > 19 * run.count("checks excused"), "{}", run.0);
    run
}

#[test]
fn messages_come_in_their_time_while_leaders_die() {
    assert!(lose_leaders("timed").count("NotAfterExpiry judged") >= 5);
}

/// Consumers keep up otherwise, so that hardly any message waits for longer than its time to live.
#[test]
fn messages_expire_while_all_nodes_are_down() {
    let outages =
        (1..=5).map(|number| format!("crash:1,2,3:{}..{} ", 5_000 * number, 5_000 * number + 3_000));
    let run = Run::script(&format!("{} --rules timed", outages.collect::<String>()));
    assert!(run.count("NotAfterExpiry judged") >= 5);
}

#[test]
fn failing_messages_are_dead_lettered_once_while_leaders_die() {
    lose_leaders("given-up");
}

#[test]
fn keys_are_handled_in_order_while_leaders_die() {
    lose_leaders("keyed");
}

#[test]
fn duplicate_publishes_are_stored_once_without_faults() {
    Run::script("--rules ids");
}

#[test]
fn duplicate_publishes_are_stored_once_while_leaders_die() {
    lose_leaders("ids");
}

#[test]
fn the_most_urgent_comes_first_while_leaders_die() {
    assert!(lose_leaders("urgent").count("MostUrgentFirst judged") >= 30);
}

#[test]
fn a_group_is_moved_again_and_again_while_leaders_die() {
    assert!(lose_leaders("moved").count("SeeksHonoured judged") >= 1);
}
