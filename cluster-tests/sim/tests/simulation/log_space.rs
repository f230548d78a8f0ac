//! Tests that log space is freed despite replicas that lag, and despite nodes that die while they free it.

use crate::Run;

/// The log is filled for 30 s, with about 20 segments. Nodes free space every 30 s, and entries that Raft purges in one
/// round are freed in the next.
pub(crate) const FILL_THEN_REST: &str = "--own-checkpoints --fill-until-s 30";

/// Twice the live bytes, the limit of the lag, and the six segments that may have no live data.
const SEGMENTS_MAX: u64 = 2 + 1 + 6;

pub(crate) fn has_freed_space(run: &Run, node: u8) -> bool {
    let log = run.log_at(95, node);
    assert!(log.segments_begun > 2 * SEGMENTS_MAX, "too little was written: {log:?}");
    log.segments <= SEGMENTS_MAX
}

#[test]
fn a_node_that_is_away_holds_back_no_more_of_the_log_than_it_may() {
    let away = |lag_kib| Run::script(&format!("crash:3:4000..95000 --lag-kib {lag_kib} {FILL_THEN_REST}"));
    let run = away(1 << 10);
    assert!(has_freed_space(&run, 1) && has_freed_space(&run, 2), "{}", run.0);
    assert!(run.count("snapshots") > 0);
    // Within its limit, it does hold the log back, and needs no snapshot.
    let run = away(1 << 20);
    assert!(!has_freed_space(&run, 2) && run.count("snapshots") == 0, "{}", run.0);
}

/// The slow node answers, so the leader keeps sending it entries until its lag has grown for 30 s.
#[test]
fn a_node_that_is_slow_holds_back_no_more_of_the_log_than_it_may() {
    let slow = "slow-disk=4000:3:4000..46000 transfer:2:94000..95000 --failure-timeout-ms 120000";
    let run = Run::script(&format!("{slow} --lag-kib 64 --own-checkpoints --fill-until-s 45"));
    let sent = run.logged(2, "sending a snapshot shard=1 to=3 ");
    assert!(sent.first().is_some_and(|ms| *ms < 46_000) && run.count("snapshots") > 0, "{}", run.0);
    assert!(has_freed_space(&run, 1) && has_freed_space(&run, 2), "{}", run.0);
}

/// Part of every segment stays live, so all must be rewritten. A node rewrites several in a row.
#[test]
fn a_node_dies_while_it_rewrites_segments() {
    let rewritten = |run: &Run| run.logged(2, "a segment was rewritten");
    let script = format!("slow-disk=50:2:4000..25000 transfer:2:94000..95000 {FILL_THEN_REST}");
    for (ms, run) in Run::interrupt(&script, 2, |run| rewritten(run)[0]..rewritten(run)[1]) {
        assert!((ms - 500..ms).contains(&rewritten(&run)[0]) && ms < rewritten(&run)[1], "{ms}: {}", run.0);
        assert!(has_freed_space(&run, 2), "{}", run.0);
    }
}
