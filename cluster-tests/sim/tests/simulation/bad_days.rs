//! Tests disks that run out of space, and clocks that are wrong by years.

use crate::Run;

const NO_ROOM: &str = "the disk has no room for this replica's new messages";
const WRONG_CLOCK: &str = "the node is sick, and gives up its shards node=2 why=\"its clock differs";

/// The queue keeps more than node 3 has room for. It must have caught up when it is needed for a quorum.
#[test]
fn a_node_with_a_small_disk_falls_behind_and_catches_up_when_it_has_room() {
    let run = Run::script("small-disk=6:3:4000..20000 crash:1:27000..30000 --keep-segments 10");
    assert!(!run.logged(3, NO_ROOM).is_empty() && run.count("snapshots") > 0, "{}", run.0);
    assert!(run.logged(3, "EXITED").is_empty(), "{}", run.0);
}

/// The node is needed only once an entry waits. Clients may pause for seconds, but a restarted leader always has one.
#[test]
fn a_full_node_catches_up_once_its_shard_has_no_quorum_without_it() {
    let faults = "small-disk=5:3:4000..30000 crash:1:16000..28000 crash:2:17000..17200";
    let run = Run::script(&format!("{faults} --keep-segments 20 --fill-until-s 11"));
    assert!(run.logged(3, NO_ROOM).first().is_some_and(|ms| *ms < 12_000), "{}", run.0);
    let installed = run.logged(3, "the snapshot has been installed here");
    assert!(installed.first().is_some_and(|ms| (16_000..20_000).contains(ms)), "{}", run.0);
}

/// A node that finds its disk low saves a checkpoint at once, which may be before the log's next check of its reserve.
#[test]
fn a_node_survives_a_disk_that_is_filled_just_before_a_checkpoint() {
    let waits_ms = [6_600, 7_100, 7_600].map(|filled_ms| {
        let run =
            Run::script(&format!("crash:1:4000..30000 filled-disk:3:{filled_ms}..30000 --keep-segments 20"));
        assert!(run.logged(3, "EXITED").is_empty(), "{}", run.0);
        run.logged(3, "the disk has run out of space")[0] - filled_ms
    });
    assert!(waits_ms.iter().any(|ms| *ms < 20), "no checkpoint came right after the fault: {waits_ms:?}");
}

/// The other program also takes the first half of the reserve.
#[test]
fn a_needed_node_takes_the_last_publishes_when_its_disk_is_filled() {
    let filled = "filled-disk:3:8100..30000 filled-disk:3:8700..30000 filled-disk:3:9300..30000";
    let run = Run::script(&format!("crash:1:4000..30000 {filled} --keep-segments 20"));
    assert!(!run.logged(3, "the disk has run out of space").is_empty(), "{}", run.0);
    assert!(run.logged(3, NO_ROOM).is_empty(), "{}", run.0);
}

#[test]
fn no_node_stops_when_all_disks_are_small_and_unequal() {
    let disks = "small-disk=5:1:4000..30000 small-disk=7:2:4000..30000 small-disk=9:3:4000..30000";
    let run = Run::script(&format!("{disks} --keep-segments 20"));
    assert!(run.count("disks below the watermark") >= 2 && !run.0.contains("EXITED"), "{}", run.0);
}

/// The disks run low as the workloads end, so only the last check publishes afterwards.
#[test]
fn queues_are_served_again_when_the_disks_have_room() {
    let run = Run::script("low-disk:1,2,3:26000..30000");
    assert!(
        run.count("disks below the watermark") >= 3 && run.count("queues served at the end") > 0,
        "{}",
        run.0
    );
}

#[test]
fn a_node_starts_on_a_disk_that_another_program_has_filled() {
    let run = Run::script("crash:3:14000..20000 filled-disk:3:15000..30000 --keep-segments 4");
    let started = run.logged(3, "the node takes calls");
    assert!(matches!(started[..], [_, ..21_000]) && !run.0.contains("EXITED"), "{}", run.0);
    assert!(!run.logged(3, NO_ROOM).is_empty(), "{}", run.0);
}

#[test]
fn a_running_node_gives_up_its_reserve_when_another_program_fills_its_disk() {
    let run = Run::script("filled-disk:2:15100..30000 --keep-segments 4");
    assert!(!run.logged(2, "the disk has run out of space; the log gives up").is_empty(), "{}", run.0);
    assert!(!run.0.contains("EXITED"), "{}", run.0);
}

#[test]
fn a_dead_node_that_returns_with_a_low_disk_gets_replicas_when_it_has_room() {
    let run =
        Run::script("crash:2:4000..12000 low-disk:2:11000..24000 --nodes 5 --shards 4 --dead-after-s 3");
    let has_replicas = |second| run.placement_at(second).voters.concat().contains(&2);
    assert_eq!([3, 23, 600].map(has_replicas), [true, false, true], "{}", run.0);
}

#[test]
fn a_leader_whose_clock_jumps_by_years_deletes_nothing_and_steps_aside() {
    for kind in ["lone-clock-ahead", "lone-clock-behind"] {
        let run = Run::script(&format!("{kind}:2:5000..30000 crash:2:15000..16000"));
        assert!(run.logged(1, WRONG_CLOCK).first().is_some_and(|ms| *ms < 9_000), "{}", run.0);
        assert!(!run.elected(5..10).is_empty() && !run.elected(5..30).contains(&2), "{}", run.0);
        assert_eq!(run.count("messages that outlived a wrong clock"), 1);
    }
}

/// The two must decide between their clocks, and the wrong one has the newer log.
#[test]
fn a_wrong_clock_deletes_nothing_when_only_two_nodes_start() {
    let run = Run::script("crash:3:4000..30000 crash:1,2:8000..10000 lone-clock-ahead:2:9000..30000");
    assert!(!run.elected(10..15).is_empty(), "{}", run.0);
    assert_eq!(run.count("messages that outlived a wrong clock"), 1);
}

#[test]
fn messages_expire_again_after_all_clocks_were_a_year_ahead() {
    let run = Run::script("clock-ahead=31536000000:1,2,3:5000..9000");
    assert_eq!(
        run.logged(2, "the shard's time is ahead of the clocks, and is set back").len(),
        1,
        "{}",
        run.0
    );
}

/// Both of its peers are replaced while it is down, and it needs an entry that is damaged in order to start.
#[test]
fn a_returning_node_finds_the_members_that_have_joined_meanwhile() {
    let replaced = "replace:2:5000..11000 replace:3:12000..18000 transfer:5:19000..21000";
    let damage = "flipped-bits-stopped:1:4000..22000 flipped-bits-stopped:1:4100..4200";
    let run = Run::script(&format!("{replaced} {damage} --own-checkpoints"));
    assert_eq!(run.logged(1, "the node takes calls").len(), 2, "{}", run.0);
    assert!(!run.logged(1, "an entry is damaged").is_empty(), "{}", run.0);
}
