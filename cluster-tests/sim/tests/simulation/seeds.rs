//! Tests drawn worlds, that a seed repeats, and how a failure is reported.

use crate::{Run, simulator};

/// The fixed seeds are several tests, so that they run in parallel and each stays well within its time limit.
fn ten_seeds_pass(first: u64) {
    let run = Run::of(&format!("--seed {first} --seeds 10 --keep-going"));
    assert!(run.count("checks judged") > 19 * run.count("checks excused"), "{}", run.0);
}

#[test]
fn seeds_1_to_10_pass() {
    ten_seeds_pass(1);
}

#[test]
fn seeds_11_to_20_pass() {
    ten_seeds_pass(11);
}

#[test]
fn seeds_21_to_30_pass() {
    ten_seeds_pass(21);
}

#[test]
fn seeds_31_to_40_pass() {
    ten_seeds_pass(31);
}

#[test]
fn a_seed_with_every_workload_repeats_exactly() {
    let work = "amqp1,kafka,kafka-groups,compaction,topics,partitions,groups,limits,redrive,backup,reads,\
                kafka-transactions,transactions,kafka-shares,amqp-operator,poison";
    let hash = |seed| {
        let Run(output) = Run::of(&format!("--seed {seed} --nodes 3 --work {work}"));
        output.rsplit_once("; hash ").expect("the last line has the hash").1.to_owned()
    };
    let first = hash(1);
    assert_eq!(hash(1), first);
    assert_ne!(hash(2), first);
}

#[test]
fn a_failure_is_shrunk_to_the_fault_that_causes_it() {
    let mut simulator = simulator("--script crash:3:5000..5500 cut-off:2:9000..14000 freeze:1:25000..25500");
    let ran = simulator.env("SKEIN_PLANTED_BUG", "cut-off-leader-stays").output().unwrap();
    let printed = String::from_utf8_lossy(&[ran.stderr, ran.stdout].concat()).into_owned();
    if ran.status.success() && !printed.contains("planted bugs") {
        return skein_cluster_tests::scenario::skip("this build has no planted bugs");
    }
    assert!(!ran.status.success() && printed.contains("node 2 still led shard 1"), "{printed}");
    assert!(printed.contains("--seed=1 --faults 1 --timeline"), "{printed}");
}

#[test]
fn a_script_with_an_unknown_node_is_refused() {
    let ran = simulator("--script crash:9:5000..6000").output().unwrap();
    assert!(!ran.status.success() && String::from_utf8_lossy(&ran.stderr).contains("there is no node 9"));
}
