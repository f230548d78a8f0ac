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
