//! Tests native transactions across shards.

use crate::Run;

fn transact(shards: u32, faults: &str) -> Run {
    let run = Run::of(&format!("--timeline --shards {shards} --work transactions --script {faults}"));
    assert!(run.count("transfers across shards") >= 10 && run.count("refused transfers") > 0, "{}", run.0);
    run
}

#[test]
fn each_input_has_one_output_although_workers_lose_their_leases() {
    assert!(transact(3, "").count("late commits refused") > 0);
}

#[test]
fn transfers_add_up_while_leaders_die() {
    // Transfers are aimed at each copy of a fault. With many shards, a home often outlives its participant's leader.
    let crash = |second| format!("crash:{}:{second}000..{second}500 ", second % 3 + 1).repeat(4);
    transact(6, &(4..30).step_by(2).map(crash).collect::<String>());
}
