//! Tests nodes that die while a snapshot is sent or installed. Every run ends by comparing the replicas.

use crate::Run;

/// The others purge what node 3 lacks, and keep enough messages that its snapshot takes about ten seconds.
const FAR_BEHIND: &str = "--lag-kib 16 --keep-segments 4 --fill-until-s 14 --snapshot-kib-per-s 400";

const ARRIVED: &str = "a snapshot has arrived; installing it shard=1";
const INSTALLED: &str = "the snapshot has been installed here shard=1";

/// Asserts that one of the other nodes had begun a snapshot since each time before, and none was installed by the last.
fn assert_interrupted(run: &Run, receiver: u8, times_ms: &[u32]) {
    let sending = format!("sending a snapshot shard=1 to={receiver} ");
    let begun: Vec<_> = (1..=2).flat_map(|sender| run.logged(sender, &sending)).collect();
    for period in times_ms.windows(2) {
        assert!(begun.iter().any(|ms| (period[0]..period[1]).contains(ms)), "none in {period:?}: {}", run.0);
    }
    let installed = run.logged(receiver, INSTALLED);
    assert!(installed.first() > times_ms.last(), "installed at {installed:?}: {}", run.0);
}

#[test]
fn the_receiver_of_a_snapshot_dies_again_and_again() {
    let deaths = "crash:3:18000..18500 power-loss:3:21000..21500 crash:3:24000..24500";
    let run = Run::script(&format!("crash:3:4000..16000 {deaths} {FAR_BEHIND}"));
    assert_interrupted(&run, 3, &[16_000, 18_000, 21_000, 24_000]);
}

/// Either of the other nodes may be the sender, so both die.
#[test]
fn the_sender_of_a_snapshot_dies_again_and_again() {
    let deaths = "crash:1,2:18000..18500 crash:1,2:21000..21500 crash:1,2:24000..24500";
    let run = Run::script(&format!("crash:3:4000..16000 {deaths} {FAR_BEHIND}"));
    assert_interrupted(&run, 3, &[16_000, 18_000, 21_000, 24_000]);
}

#[test]
fn a_node_that_takes_anothers_place_dies_while_its_snapshots_are_sent() {
    let run = Run::script(&format!("replace-dead:3:16000..30000 crash:4:20000..20500 {FAR_BEHIND}"));
    assert_interrupted(&run, 4, &[16_000, 20_000]);
}

#[test]
fn a_node_dies_while_it_installs_a_snapshot() {
    let script = "crash:3:4000..16000 slow-disk=300:3:16000..24000 --lag-kib 16 --fill-until-s 14";
    let installing = |run: &Run| run.logged(3, ARRIVED)[0]..run.logged(3, INSTALLED)[0];
    for (ms, run) in Run::interrupt(script, 3, installing) {
        let count = |text| run.logged(3, text).into_iter().filter(|at| *at < ms).count();
        assert_eq!([count(ARRIVED), count(INSTALLED)], [1, 0], "{ms}: {}", run.0);
    }
}
