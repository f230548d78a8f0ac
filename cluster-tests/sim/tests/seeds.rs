//! Runs the simulator's program on fixed seeds.
#![cfg(target_os = "linux")]

use std::process::Command;

/// Returns whether the run passed, and what it printed.
fn simulate(arguments: &str, bug: &str) -> (bool, String) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_sim"));
    let ran = simulator.arg("--jobs=1").args(arguments.split(' ')).env("SKEIN_PLANTED_BUG", bug).output();
    let ran = ran.expect("the simulator starts");
    (ran.status.success(), String::from_utf8_lossy(&[ran.stderr, ran.stdout].concat()).into_owned())
}

fn hash(arguments: &str) -> String {
    let (has_passed, printed) = simulate(arguments, "");
    assert!(has_passed, "{printed}");
    printed.rsplit_once("; hash ").expect("the last line has the hash").1.to_owned()
}

#[test]
fn fixed_seeds_pass_and_repeat_exactly() {
    let first = hash("--seed 1 --seeds 4");
    assert_eq!(hash("--seed 1 --seeds 4"), first);
    assert_ne!(hash("--seed 5 --seeds 4"), first);
}

#[test]
fn a_planted_bug_fails_its_seed_and_needless_faults_are_left_out() {
    let (has_passed, printed) = simulate("--seed 2 --faults 0 1", "neighbour-delivered");
    if has_passed && !printed.contains("planted bugs") {
        return skein_cluster_tests::scenario::skip("this build has no planted bugs");
    }
    assert!(printed.contains("NothingLost"), "{printed}");
    assert!(
        !has_passed && printed.contains("to repeat it: cargo xtask sim --seed=2 --faults --timeline"),
        "{printed}"
    );
}
