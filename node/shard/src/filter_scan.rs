//! Scans the messages of filtered groups that have no consumers, so that messages are not retained for a group whose
//! filter they do not match.
//!
//! With consumers, their streams come across such messages and ack them. Without, this task reads on in the background,
//! a little at a time. The dispatcher remembers how far it got; a new leader begins again at the first message that the
//! group has not acked.

use std::{sync::Arc, time::Duration};

use skein_node_core::{
    batch,
    broker::{BlockSlice, Shard},
    dispatch::{GroupKey, GroupRun},
    offsets::{OffsetRange, OffsetSet},
};
use tokio::time;

use super::{
    bodies::{Bodies, BodyError},
    handle::{DeliveryHandle, FilterScan},
    internal_client::InternalClient,
};

/// The most messages that are scanned at once.
const MESSAGES_AT_ONCE_MAX: u64 = 2_000;

/// No more batches are read at once when they have this many bytes: some 50 MB/s with the pause.
const BYTES_AT_ONCE: u64 = 256 << 10;

/// The pause after each time, in which consumers and publishers have the disk and the processor to themselves.
const PAUSE: Duration = Duration::from_millis(5);

/// The pause after messages could not be read, for them to be repaired.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Scanning stops while a group has acked this many separate ranges behind messages that it wants. Each takes some 100
/// bytes of the leader's memory and half of that on other replicas, and a queue with more than about twice as many
/// counts its length by whole batches.
pub(super) const RANGES_MAX: usize = 2_000;

/// Returns the next messages of a range to scan for a group. `None` if there are none, or the group has to wait.
pub(super) fn plan_scan(shard: &Shard, run: GroupRun, range: OffsetRange) -> Option<FilterScan> {
    let queue = shard.queue(run.key.queue)?;
    let group = queue.group(run.key.group)?;
    let filter = Arc::clone(group.filter()?);
    // Parked ranges, and the acked ones that they split, have a bound of their own.
    if group.settled_range_count().saturating_sub(2 * group.parked_range_count()) >= RANGES_MAX {
        return None;
    }
    let first = group.open_in(range).next()?.first;
    let mut range = range.intersect(OffsetRange::between(range.first, first.plus(MESSAGES_AT_ONCE_MAX)));
    let mut blocks: Vec<_> = group.open_in(range).flat_map(|part| queue.locate_kept(part)).collect();
    let mut bytes = 0;
    let fitting = blocks.iter().take_while(|block| {
        let fits = bytes < BYTES_AT_ONCE;
        bytes += u64::from(block.length);
        fits
    });
    let fitting = fitting.count();
    if let Some(next) = blocks.get(fitting) {
        range = OffsetRange::between(range.first, range_of(next).first);
        blocks.truncate(fitting);
    }
    Some(FilterScan { run, filter, range, blocks })
}

/// Runs the scans that the delivery task assigns, until that task ends.
pub(super) async fn run(bodies: Bodies, client: Arc<dyn InternalClient>, delivery: DeliveryHandle) {
    // The groups that have missed a cold chunk since the last progress or long pause.
    let mut waiting: Vec<GroupKey> = Vec::new();
    while let Some(mut scan) = delivery.next_filter_scan().await {
        let (unmatched, awaits_cold) = find_unmatched(&bodies, &*client, &mut scan).await;
        // Groups take turns, so a second miss means that no other group can go on.
        let yields = awaits_cold && scan.range.is_empty() && !waiting.contains(&scan.run.key);
        if yields {
            waiting.push(scan.run.key);
        } else {
            waiting.clear();
        }
        let pause = if scan.range.is_empty() && !yields { RETRY_PAUSE } else { PAUSE };
        delivery.scanned(scan, unmatched).await;
        time::sleep(pause).await;
    }
}

/// Reads the messages, and returns the ones that do not match the filter. If some cannot be read for now, the range
/// ends before them. Also returns whether that is for lack of a cold chunk.
async fn find_unmatched(
    bodies: &Bodies,
    client: &dyn InternalClient,
    scan: &mut FilterScan,
) -> (OffsetSet, bool) {
    let matches = client.filter(&scan.filter);
    // A new one each time, since a reader keeps what it has read in memory.
    let mut reader = bodies.nonblocking_reader();
    let mut unmatched = OffsetSet::new();
    for block in &scan.blocks {
        let queue = scan.run.key.queue;
        let parts = match reader.read(queue, block).await {
            Ok(batch) => Ok(vec![(range_of(block).first, block.take, batch)]),
            Err(BodyError::Gone { .. }) => reader.read_left(queue, block).await,
            Err(error) => Err(error),
        };
        let parts = match parts {
            Ok(parts) => parts,
            // An unreadable message cannot be tested against the filter.
            Err(_) if reader.is_lost(block.index) => continue,
            Err(_) => {
                scan.range = OffsetRange::between(scan.range.first, range_of(block).first);
                break;
            }
        };
        for (mut first, _, batch) in parts {
            for (is_match, count, _) in batch::split(&batch, &matches) {
                let part = OffsetRange::new(first, count.into());
                if !is_match {
                    unmatched.insert(part);
                }
                first = part.end();
            }
        }
    }
    (unmatched, reader.awaits_cold())
}

fn range_of(block: &BlockSlice) -> OffsetRange {
    OffsetRange::new(block.block_first.plus(u64::from(block.skip)), block.take.into())
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{BlockSpan, Command, EntryMeta, Position, Settings};
    use skein_proto::ids::{GroupId, Offset, QueueId};

    use super::*;

    const KEY: GroupKey = GroupKey { queue: QueueId::new(1), group: GroupId::new(1) };
    const RUN: GroupRun = GroupRun { key: KEY, seek_count: 0 };

    fn range(first: u64, count: u64) -> OffsetRange {
        OffsetRange::new(Offset::new(first), count)
    }

    /// A queue with a filtered group, and batches of 10 messages and this many bytes.
    fn shard(batches: u64, batch_bytes: u32) -> Shard {
        let queue = KEY.queue;
        let (settings, name) = (Settings::default(), "orders".to_owned());
        let open = Command::OpenQueue { queue, name, settings, revision: 0 };
        let (name, start) = ("mail".to_owned(), Position::First);
        let create = Command::CreateGroup { queue, name, start, filter: vec![1] };
        let mut shard = Shard::new();
        apply(&mut shard, 1, &[open, create]);
        let block = BlockSpan { position: 0, length: batch_bytes };
        let publish =
            Command::Publish { queue, producer: None, count: 10, block, runs: vec![], partitions: 0 };
        (2..2 + batches).for_each(|index| apply(&mut shard, index, std::slice::from_ref(&publish)));
        shard
    }

    fn apply(shard: &mut Shard, index: u64, commands: &[Command]) {
        shard.apply_entry(EntryMeta { index, leader_time_ms: 1, replicated_index: 0 }, commands);
    }

    fn ack(shard: &mut Shard, acks: Vec<OffsetRange>) {
        let GroupKey { queue, group } = KEY;
        let (returns, expired) = (Vec::new(), Vec::new());
        apply(shard, 1_000_000, &[Command::Settle { queue, group, acks, returns, expired, seek_count: 0 }]);
    }

    /// Returns the range to scan next, and its messages that are not acked.
    fn next(shard: &Shard, from: u64) -> Option<(OffsetRange, Vec<OffsetRange>)> {
        let end = shard.queue(KEY.queue)?.next_offset();
        let scan = plan_scan(shard, RUN, OffsetRange::between(Offset::new(from), end))?;
        Some((scan.range, scan.blocks.iter().map(range_of).collect()))
    }

    #[test]
    fn only_so_many_messages_and_bytes_are_scanned_at_once() {
        let end_of_next = |shard: &Shard, from| next(shard, from).map(|(range, _)| range.end().get());
        let small = shard(500, 10);
        assert_eq!(end_of_next(&small, 5), Some(5 + MESSAGES_AT_ONCE_MAX));
        let large = shard(3, u32::try_from(BYTES_AT_ONCE).unwrap() - 1);
        assert_eq!(end_of_next(&large, 0), Some(20));
        assert_eq!(next(&large, 15), Some((range(15, 15), vec![range(15, 5), range(20, 10)])));
    }

    #[test]
    fn a_new_leader_skips_what_is_acked() {
        let mut shard = shard(3, 10);
        ack(&mut shard, vec![range(0, 5), range(6, 10), range(18, 2)]);
        let open = vec![range(5, 1), range(16, 2), range(20, 10)];
        assert_eq!(next(&shard, 0).map(|(_, blocks)| blocks), Some(open));
        ack(&mut shard, vec![range(10, 20)]);
        assert_eq!(next(&shard, 6), None);
    }

    #[test]
    fn a_group_with_many_matching_messages_waits_for_a_consumer() {
        let mut shard = shard(1_000, 10);
        let every_second = |count: usize| (0..count as u64).map(|place| range(2 * place + 1, 1)).collect();
        ack(&mut shard, every_second(RANGES_MAX - 1));
        assert!(next(&shard, 0).is_some());
        ack(&mut shard, every_second(RANGES_MAX));
        assert_eq!(next(&shard, 0), None);
        ack(&mut shard, vec![range(0, 3)]);
        assert!(next(&shard, 0).is_some());
    }
}
