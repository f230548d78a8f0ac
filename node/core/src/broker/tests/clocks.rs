//! Tests what a leader's wrong clock does to the leaders after it.

use super::*;

const QUEUE: QueueId = QueueId::new(1);
const NOON_MS: u64 = 20_000 * 24 * 60 * 60 * 1_000;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
const WINDOW_MS: u64 = 120_000;

fn shard() -> Shard {
    let settings = Settings { dedup_window_ms: Some(WINDOW_MS), ..Settings::default() };
    let open = Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 0 };
    let mut shard = Shard::new();
    shard.apply_entry(meta(1, NOON_MS), &[open]);
    shard
}

/// Publishes a message with an id, and returns whether it was stored.
fn is_stored(shard: &mut Shard, time_ms: u64, id: u8) -> bool {
    let message = MessageMeta {
        place: 0,
        length: 1,
        properties: Properties::default(),
        delay_ms: 10_000,
        id: Some(IdHash([id; 16])),
    };
    let block = BlockSpan { position: 0, length: 1 };
    let (messages, routed) = (vec![message], None);
    let publish =
        Command::PublishEach { queue: QUEUE, producer: None, block, messages, routed, partitions: 0 };
    matches!(apply_one(shard, 2, time_ms, publish), Outcome::Published { duplicate: false, .. })
}

fn due_ms(shard: &Shard) -> Vec<u64> {
    shard.queue(QUEUE).unwrap().waiting(Offset::ZERO).map(|waiting| waiting.deliver_at_ms).collect()
}

#[test]
fn delays_use_the_clock_of_the_current_leader() {
    let mut shard = shard();
    for time_ms in [NOON_MS, NOON_MS + DAY_MS, NOON_MS + 1_000, NOON_MS - DAY_MS] {
        assert!(is_stored(&mut shard, time_ms, (time_ms / 1_000 % 251) as u8));
    }
    let expected = [NOON_MS, NOON_MS + DAY_MS, NOON_MS + 1_000, NOON_MS - DAY_MS].map(|at| at + 10_000);
    assert_eq!(due_ms(&shard), expected);
}

#[test]
fn ids_are_forgotten_in_time_after_a_clock_was_ahead() {
    let mut shard = shard();
    assert!(is_stored(&mut shard, NOON_MS + DAY_MS, 1));
    assert!(is_stored(&mut shard, NOON_MS + 1_000, 2));
    let mut shard = Shard::from_records(shard.all_records()).unwrap();
    for id in [1, 2] {
        assert!(!is_stored(&mut shard, NOON_MS + WINDOW_MS, id), "its window is not over");
    }
    assert!(is_stored(&mut shard, NOON_MS + 1_000 + WINDOW_MS, 2));
}

#[test]
fn a_clock_that_was_behind_lets_no_id_be_forgotten_early() {
    let mut shard = shard();
    assert!(is_stored(&mut shard, NOON_MS, 1));
    assert!(is_stored(&mut shard, NOON_MS - DAY_MS, 2));
    for id in [1, 2] {
        assert!(!is_stored(&mut shard, NOON_MS + WINDOW_MS - 1, id));
    }
    assert!(is_stored(&mut shard, NOON_MS + WINDOW_MS, 1));
}

/// Returns a shard that keeps messages for a day, with one block for each of these times.
fn aging(times_ms: &[u64]) -> CheckpointedShard {
    let settings = Settings { retention: Retention::Limits, max_age_ms: Some(DAY_MS), ..Settings::default() };
    let mut core = CheckpointedShard::default();
    apply_one(
        &mut core.shard,
        1,
        0,
        Command::OpenQueue { queue: QUEUE, name: "log".into(), settings, revision: 0 },
    );
    times_ms.iter().for_each(|time_ms| publish_blocks(&mut core.shard, *time_ms, 1));
    core
}

fn publish_blocks(shard: &mut Shard, time_ms: u64, count: usize) {
    let block = BlockSpan { position: 0, length: 1 };
    let publish =
        Command::Publish { queue: QUEUE, producer: None, count: 1, block, runs: Vec::new(), partitions: 0 };
    shard.apply_entry(meta(2, time_ms), &vec![publish; count]);
}

/// Trims the queue after a restart, and returns how many messages it keeps.
fn kept_at(core: &mut CheckpointedShard, time_ms: u64) -> u64 {
    core.restart();
    apply_one(&mut core.shard, 3, time_ms, Command::Trim { queue: QUEUE });
    core.shard.queue(QUEUE).unwrap().message_count()
}

#[test]
fn messages_from_the_future_age_from_the_correction_on() {
    let mut core = aging(&[NOON_MS + 365 * DAY_MS, NOON_MS]);
    apply_one(&mut core.shard, 3, NOON_MS + 1_000, Command::CorrectTime);
    assert_eq!(core.shard.time_ms(), NOON_MS + 1_000);
    publish_blocks(&mut core.shard, NOON_MS + 5_000, 1);
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS), 3);
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS + 2_000), 1);
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS + 6_000), 0);
}

#[test]
fn a_correction_by_clocks_that_were_behind_is_undone_before_anything_expires() {
    let mut core = aging(&[NOON_MS]);
    apply_one(&mut core.shard, 3, DAY_MS, Command::CorrectTime);
    publish_blocks(&mut core.shard, DAY_MS + 1_000, 1);
    assert_eq!(core.shard.trims_due(NOON_MS + 60_000).count(), 0);
    assert_eq!(kept_at(&mut core, NOON_MS + 60_000), 2);
    assert!(core.shard.awaits_time_correction(NOON_MS + 60_000));
    core.restart();
    apply_one(&mut core.shard, 4, NOON_MS + 61_000, Command::CorrectTime);
    assert_eq!(core.shard.rewind(), None);
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS), 2);
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS + 61_000), 0);
}

#[test]
fn clocks_that_reach_the_former_time_without_a_jump_end_the_correction() {
    let mut core = aging(&[NOON_MS + 20_000]);
    apply_one(&mut core.shard, 3, NOON_MS, Command::CorrectTime);
    for second in [7, 14, 21] {
        assert!(core.shard.rewind().is_some());
        kept_at(&mut core, NOON_MS + 1_000 * second);
    }
    assert_eq!(core.shard.rewind(), None);
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS + 1), 0);
}

#[test]
fn a_day_without_entries_is_no_jump_at_the_end_of_a_long_correction() {
    let mut core = aging(&[NOON_MS + 365 * DAY_MS]);
    apply_one(&mut core.shard, 3, NOON_MS, Command::CorrectTime);
    publish_blocks(&mut core.shard, NOON_MS + 364 * DAY_MS, 1);
    assert_eq!((kept_at(&mut core, NOON_MS + 366 * DAY_MS), core.shard.rewind()), (0, None));
}

#[test]
fn a_large_correction_takes_steps_between_which_nothing_expires() {
    const BLOCKS: usize = 140_000;
    let (mut core, future_ms) = (aging(&[]), NOON_MS + 365 * DAY_MS);
    publish_blocks(&mut core.shard, future_ms, BLOCKS);
    for expected_ms in [future_ms, NOON_MS] {
        apply_one(&mut core.shard, 3, NOON_MS, Command::CorrectTime);
        assert_eq!((core.shard.time_ms(), kept_at(&mut core, NOON_MS)), (expected_ms, BLOCKS as u64));
    }
    assert_eq!(kept_at(&mut core, NOON_MS + DAY_MS + 1), 0);
}
