//! Tests which messages count towards a queue's limits.

use super::*;

const QUEUE: QueueId = QueueId::new(1);

fn shard(max_messages: u64, overflow: Overflow, group_count: u32) -> Shard {
    shard_with(Settings { max_messages: Some(max_messages), overflow, ..Settings::default() }, group_count)
}

fn shard_with(settings: Settings, group_count: u32) -> Shard {
    let open = Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 0 };
    let create = |number: u32| Command::CreateGroup {
        queue: QUEUE,
        name: number.to_string(),
        start: Position::First,
        filter: Vec::new(),
    };
    let commands: Vec<_> = [open].into_iter().chain((0..group_count).map(create)).collect();
    let mut shard = Shard::new();
    shard.apply_entry(meta(1, 0), &commands);
    shard
}

fn publish(shard: &mut Shard, count: u32) -> Outcome {
    let block = BlockSpan { position: 0, length: count };
    let publish =
        Command::Publish { queue: QUEUE, producer: None, count, block, runs: Vec::new(), partitions: 0 };
    apply_one(shard, 2, 0, publish)
}

fn ack(shard: &mut Shard, group: u32, acks: Vec<OffsetRange>) {
    apply_one(shard, 3, 0, acks_of(QUEUE, GroupId::new(group), acks));
}

fn dropped_and_left(shard: &Shard) -> Vec<(u64, u64)> {
    let queue = shard.queue(QUEUE).unwrap();
    queue.groups().map(|group| (group.dropped_total(), group.unacked_count(queue.next_offset()))).collect()
}

#[test]
fn acked_messages_in_a_block_free_capacity() {
    for group_count in [1, 2] {
        for overflow in [Overflow::DropOldest, Overflow::RejectPublish] {
            let mut shard = shard(1_000, overflow, group_count);
            publish(&mut shard, 1_000);
            for group in 1..=group_count {
                // The first message is held, or comes back later.
                ack(&mut shard, group, vec![range_of(1, 999)]);
            }
            assert!(matches!(publish(&mut shard, 999), Outcome::Published { .. }), "{overflow:?}");
            assert_eq!(dropped_and_left(&shard), vec![(0, 1_000); group_count as usize], "{overflow:?}");
            let is_refused = publish(&mut shard, 1) == Outcome::QueueFull;
            assert_eq!(is_refused, overflow == Overflow::RejectPublish);
            let dropped = u64::from(!is_refused);
            assert_eq!(dropped_and_left(&shard), vec![(dropped, 1_000); group_count as usize]);
        }
    }
}

#[test]
fn pending_dead_letters_count_towards_the_limits() {
    for group_count in [1, 2] {
        for (max_messages, max_bytes) in [(Some(3), None), (None, Some(3))] {
            let limited = Settings { max_messages, max_bytes, ..settings(1, Some("dead")) };
            let mut shard = shard_with(limited, group_count);
            (0..3).for_each(|_| drop(publish(&mut shard, 1)));
            let rejected = Return { range: range_of(0, 3), attempt: 1, kind: ReturnKind::Rejected };
            for group in (1..=group_count).map(GroupId::new) {
                let returns = vec![rejected];
                let (acks, expired) = (Vec::new(), Vec::new());
                let settle = Command::Settle { queue: QUEUE, group, acks, returns, expired, seek_count: 0 };
                apply_one(&mut shard, 3, 0, settle);
            }
            assert_eq!(publish(&mut shard, 1), Outcome::QueueFull, "{max_messages:?}, {max_bytes:?}");
            for group in (1..=group_count).map(GroupId::new) {
                let up_to = Sequence::new(2);
                apply_one(&mut shard, 4, 0, Command::DeadLettersMoved { queue: QUEUE, group, up_to });
            }
            assert!(matches!(publish(&mut shard, 2), Outcome::Published { .. }));
            assert_eq!(publish(&mut shard, 1), Outcome::QueueFull);
        }
    }
}

#[test]
fn rejected_messages_evict_nothing_while_they_await_dead_lettering() {
    for group_count in [1, 2] {
        let overflow = Overflow::DropOldest;
        let limited = Settings { max_messages: Some(3), overflow, ..settings(1, Some("dead")) };
        let mut shard = shard_with(limited, group_count);
        (0..3).for_each(|_| drop(publish(&mut shard, 1)));
        let rejected = Return { range: range_of(1, 2), attempt: 1, kind: ReturnKind::Rejected };
        for group in (1..=group_count).map(GroupId::new) {
            let (acks, returns, expired) = (Vec::new(), vec![rejected], Vec::new());
            let settle = Command::Settle { queue: QUEUE, group, acks, returns, expired, seek_count: 0 };
            apply_one(&mut shard, 3, 0, settle);
        }
        (0..2).for_each(|_| drop(publish(&mut shard, 1)));
        let dead_count =
            |shard: &Shard| shard.queue(QUEUE).unwrap().groups().next().unwrap().dead_letter_count();
        assert_eq!(dead_count(&shard), 2, "the first message and the two new ones are within the limit");
        publish(&mut shard, 1);
        assert_eq!(dead_count(&shard), 3);
    }
}

/// The dead-letter queue is full as well, say.
#[test]
fn messages_dropped_on_overflow_do_not_count_towards_the_limits() {
    for (max_messages, max_bytes) in [(Some(3), None), (None, Some(3))] {
        let overflow = Overflow::DropOldest;
        let limited = Settings { max_messages, max_bytes, overflow, ..settings(1, Some("dead")) };
        let mut shard = shard_with(limited, 1);
        for _ in 0..10 {
            assert!(matches!(publish(&mut shard, 1), Outcome::Published { .. }));
        }
        let group = shard.queue(QUEUE).unwrap().groups().next().unwrap();
        assert_eq!((group.dead_letter_count(), group.unacked_count(Offset::new(10))), (7, 10));
    }
}

#[test]
fn whole_blocks_count_where_several_groups_have_acked_too_many_ranges_to_look_at() {
    const MESSAGES: u32 = 5_000;
    let mut shard = shard(MESSAGES.into(), Overflow::RejectPublish, 2);
    publish(&mut shard, MESSAGES);
    let every_second = |up_to: u64| (0..up_to).map(|pair| range_of(2 * pair + 1, 1)).collect::<Vec<_>>();
    for group in [1, 2] {
        ack(&mut shard, group, every_second(2_000));
    }
    assert!(matches!(publish(&mut shard, 1), Outcome::Published { .. }));
    for group in [1, 2] {
        ack(&mut shard, group, every_second(2_100));
    }
    assert_eq!(publish(&mut shard, 1), Outcome::QueueFull);
    // A single group knows how many messages it has left.
    apply_one(&mut shard, 4, 0, Command::DeleteGroup { queue: QUEUE, group: GroupId::new(2) });
    assert!(matches!(publish(&mut shard, 1), Outcome::Published { .. }));
}
