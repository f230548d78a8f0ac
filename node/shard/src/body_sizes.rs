//! Measures the backlog of a queue that has got a limit of bytes, which counts only the bodies of messages.
//!
//! A queue without such a limit does not know how much of a batch is properties. The leader reads a sample of each part
//! of the backlog, and replicates its mean. A backlog of up to 32 MiB is usually read whole. A mean says
//! nothing about single messages of a batch, so the newest ones are parts of their own, and older batches stay or go
//! whole.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use skein_node_core::{
    batch::{self, Fields},
    broker::{BlockSlice, Command, Outcome, Queue, QueueChange, Shard},
    offsets::OffsetRange,
};
use skein_node_raft::{CommandOutcome, ProposedCommand, RaftGroup};
use skein_proto::{
    features::FeatureLevel,
    ids::{Offset, QueueId},
};
use tokio::time;

use super::bodies::{Bodies, BodyError};

/// The most parts of a backlog, besides its newest messages. Each takes one of the runs that a queue remembers.
const PARTS_MAX: u64 = 128;

/// How many of the newest messages are measured one by one.
const EXACT_COUNT: u64 = 128;

/// A sample ends at so many blocks, or once they have so many bytes.
const SAMPLE_BLOCKS_MAX: usize = 1_024;
const SAMPLE_BYTES: u64 = 256 << 10;

/// The minimum interval between checks of a shard's queues: a check locks the shard.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Runs until aborted. Sleeps while nothing is applied.
pub(super) async fn run(group: Arc<RaftGroup>, bodies: Bodies) {
    let (mut applied, mut measured) = (group.replica().applied_index(), BTreeSet::new());
    loop {
        applied.mark_unchanged();
        let backlogs = group.replica().with_messages(|shard| unmeasured(shard, &mut measured));
        for &(queue, backlog) in &backlogs {
            Box::pin(measure(&group, &bodies, queue, backlog)).await;
        }
        time::sleep(CHECK_EVERY).await;
        if backlogs.is_empty() && applied.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the backlogs to measure. `measured` has the queues, each with the revision of its settings, that had none at
/// the last check: only new settings give them one, and looking takes up to a thousand steps.
fn unmeasured(shard: &Shard, measured: &mut BTreeSet<(QueueId, u64)>) -> Vec<(QueueId, OffsetRange)> {
    let (before, mut backlogs) = (std::mem::take(measured), Vec::new());
    let is_limited = |queue: &&Queue| queue.settings().counts_body_bytes() && !queue.is_retired();
    for queue in
        shard.queues().filter(is_limited).filter(|_| shard.feature_level() >= FeatureLevel::MEASURED_BACKLOGS)
    {
        let key = (queue.id(), queue.settings_revision());
        match (!before.contains(&key)).then(|| queue.unmeasured()).flatten() {
            Some(backlog) => backlogs.push((queue.id(), backlog)),
            None => _ = measured.insert(key),
        }
    }
    backlogs
}

/// Stops at the first failure. The next check finds the rest.
async fn measure(group: &RaftGroup, bodies: &Bodies, queue: QueueId, mut backlog: OffsetRange) {
    let part_count = backlog.count.div_ceil(PARTS_MAX);
    while !backlog.is_empty() {
        let part = group.replica().with_messages(|shard| {
            let queue = shard.queue(queue)?;
            let range = first_part(queue, backlog, part_count);
            Some((range, sample_of(queue, range)))
        });
        let Some((range, sample)) = part else { return };
        backlog = OffsetRange::between(range.end(), backlog.end());
        let Ok(overhead_bytes) = mean_overhead(bodies, queue, &sample).await else { return };
        let change = QueueChange::Measured { range, overhead_bytes };
        let outcome =
            group.proposals().propose(ProposedCommand::for_shard(&Command::Change { queue, change })).await;
        if !matches!(outcome, Ok(CommandOutcome::Shard(Outcome::Settled))) {
            return;
        }
    }
}

/// Returns one message, or about `count` up to the end of a block.
fn first_part(queue: &Queue, backlog: OffsetRange, count: u64) -> OffsetRange {
    let block = queue.locate(backlog.first.plus(count - 1), 1);
    let count =
        block.map_or(count, |block| block.block_first.plus(block.block_count.into()).since(backlog.first));
    OffsetRange::new(backlog.first, count.min(backlog.count.saturating_sub(EXACT_COUNT)).max(1))
}

/// Returns the block of a message, if only the mean size of its messages is known.
pub(super) fn estimated_block(queue: &Queue, offset: Offset) -> Option<OffsetRange> {
    let is_old = queue.settings().counts_body_bytes() && offset.plus(EXACT_COUNT) < queue.next_offset();
    let block = is_old.then(|| queue.locate(offset, 1))??;
    (block.block_count > 1).then(|| OffsetRange::new(block.block_first, block.block_count.into()))
}

/// Returns the first messages of a range.
fn sample_of(queue: &Queue, range: OffsetRange) -> Vec<BlockSlice> {
    let at = |from: Offset| {
        let first = queue.next_kept(from).filter(|first| *first < range.end())?;
        queue.locate(first, u32::try_from(range.end().since(first)).unwrap_or(u32::MAX))
    };
    let slices =
        std::iter::successors(at(range.first), |slice| at(slice.block_first.plus(slice.block_count.into())));
    let mut bytes = 0;
    let fitting = slices.take(SAMPLE_BLOCKS_MAX).take_while(|slice| {
        let fits = bytes < SAMPLE_BYTES;
        bytes += u64::from(slice.length);
        fits
    });
    fitting.collect()
}

/// Rounds up, so that no message is dropped for bytes that it does not have.
async fn mean_overhead(bodies: &Bodies, queue: QueueId, sample: &[BlockSlice]) -> Result<u32, BodyError> {
    let (mut reader, mut overhead, mut count) = (bodies.nonblocking_reader(), 0, 0);
    for slice in sample {
        let messages = match reader.read(queue, slice).await {
            Ok(messages) => messages,
            Err(BodyError::Gone { .. }) => continue,
            Err(_) if reader.is_lost(slice.index) => continue,
            Err(error) => return Err(error),
        };
        let body_bytes =
            batch::encoded_messages(&messages).map(|(_, message)| Fields::of(message).body().len());
        // The queue takes a block's messages to be of one size.
        let stored = (u64::from(slice.length) * u64::from(slice.take)).div_ceil(slice.block_count.into());
        overhead += stored.saturating_sub(body_bytes.sum::<usize>() as u64);
        count += u64::from(slice.take);
    }
    Ok(u32::try_from(overhead.div_ceil(count.max(1))).unwrap_or(u32::MAX))
}
