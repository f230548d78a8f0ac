//! Tests blocks that leave the disks.

use super::*;
use crate::broker::{ColdChunk, ColdExtent, ColdObject, Queue, QueueChange};

const QUEUE: QueueId = QueueId::new(1);

/// Returns a queue with two blocks of one message and 10 bytes in each of the entries 10 to 309.
fn filled(limit: (&str, &str)) -> CheckpointedShard {
    let kafka_config =
        [Settings::COLD_RETENTION, limit].map(|(name, it)| (name.to_owned(), it.to_owned())).into();
    let settings = Settings { retention: Retention::Limits, kafka_config, ..Settings::default() };
    let mut core = CheckpointedShard::default();
    apply_one(
        &mut core.shard,
        1,
        0,
        Command::OpenQueue { queue: QUEUE, name: "log".into(), settings, revision: 0 },
    );
    let publishes = [0, 10].map(|position| {
        let block = BlockSpan { position, length: 10 };
        Command::Publish { queue: QUEUE, producer: None, count: 1, block, runs: Vec::new(), partitions: 0 }
    });
    for index in 10..310 {
        core.shard.apply_entry(meta(index, index), &publishes);
    }
    core
}

fn offload(core: &mut CheckpointedShard, begun: u64, index: u64, entries: Range<u64>) {
    let object = ColdObject { index: begun, ..ColdObject::default() };
    let chunks = vec![ColdChunk { end_index: entries.end, ..ColdChunk::default() }];
    let extent = ColdExtent { object, first_index: entries.start, chunks };
    apply_one(&mut core.shard, index, 400, Command::Offload(vec![(QUEUE, extent)]));
}

fn queue(core: &CheckpointedShard) -> &Queue {
    core.shard.queue(QUEUE).unwrap()
}

#[test]
fn whole_entries_are_due_by_age_or_by_size() {
    let due = |limit, bytes_max| queue(&filled(limit)).due_for_offload(400, bytes_max).len();
    assert_eq!(due(("local.retention.ms", "388"), u64::MAX), 6);
    assert_eq!(due(("local.retention.bytes", "5970"), u64::MAX), 4);
    assert_eq!(due(("local.retention.bytes", "0"), 1), 2);
    assert_eq!(due(("local.retention.bytes", "-2"), u64::MAX), 0);
}

#[test]
fn cold_blocks_are_kept_but_not_live_and_their_extents_go_with_them() {
    let mut core = filled(("local.retention.bytes", "0"));
    core.shard.take_freed();
    offload(&mut core, 309, 310, 10..100);
    offload(&mut core, 310, 311, 100..200);
    assert_eq!(core.shard.take_freed().pop(), Some(10..200));
    for (index, offset, extent_count) in
        [(312, 0, 2), (313, 179, 2), (314, 180, 1), (315, 300, 1), (316, 380, 0)]
    {
        let change = QueueChange::TrimBefore { offset: Offset::new(offset) };
        apply_one(&mut core.shard, index, 400, Command::Change { queue: QUEUE, change });
        for _ in 0..2 {
            let (shard, queue) = (&core.shard, queue(&core));
            assert_eq!(
                (queue.cold_bytes(), queue.cold_extents().count()),
                (3_800 - 10 * offset, extent_count)
            );
            assert_eq!((shard.next_live_index(0), shard.live_parts(0..400).len()), (Some(200), 220));
            let live = shard.live_in(&[0..150, 0..400]);
            assert_eq!((live[0].bytes, live[1].bytes, queue.live_size().bytes), (0, 2_200, 2_200));
            assert_eq!(
                queue.cold_places(&queue.locate(Offset::new(offset), 1).unwrap()).count(),
                extent_count
            );
            core.restart();
        }
    }
    offload(&mut core, 316, 317, 200..210);
    core.checkpoint();
    apply_one(&mut core.shard, 318, 400, Command::CloseQueue { queue: QUEUE });
    core.checkpoint();
}

#[test]
fn an_object_that_is_late_or_skips_a_block_is_not_registered() {
    let mut core = filled(("local.retention.bytes", "0"));
    offload(&mut core, 309, 310, 10..20);
    core.restart();
    offload(&mut core, 309, 311, 20..30);
    offload(&mut core, 311, 312, 21..30);
    assert_eq!(queue(&core).cold_end(), 20);
    offload(&mut core, 312, 313, 20..30);
    assert_eq!(queue(&core).cold_end(), 30);
}
