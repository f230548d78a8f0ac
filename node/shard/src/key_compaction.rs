//! The cleaner: drops the messages of queues with compaction that newer ones with the same key have replaced.
//!
//! A queue is clean below its `cleaned_below`: no block there is made up of messages that later ones there replace. A
//! [`pass`] extends the clean part, and the [`schedule`] decides when. A pass that is cut off has only dropped dead
//! messages, and the next leader repeats it. A Kafka topic is cleaned only up to its [`ActiveSegment`].

mod pass;
mod schedule;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use skein_node_core::{
    batch::{self, Fields},
    broker::{ActiveSegment, BlockSlice, Command, ERASED_RANGES_MAX, Outcome, Queue, QueueChange},
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_env::{
    clock::{Clock, millis},
    random::Random,
    tasks,
};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_proto::{
    ids::{Offset, QueueId},
    names,
};
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};

use self::{
    pass::{Limits, Pass, Record},
    schedule::{QueueView, Schedule, cost_of, time_for},
};
use super::bodies::{Bodies, BodyError, BodyReader};

/// The most passes on a node at once, so that one long pass does not hold up all shards.
pub(super) const CONCURRENT_PASSES_MAX: usize = 2;

/// A key takes about 45 bytes, so a pass has some 60 MiB at most. A command is a few KiB, and is applied in about a
/// millisecond.
const LIMITS: Limits = Limits { keys: 1 << 20, shared_keys: 1 << 18, ranges: 512, blocks: 16_384 };

/// The minimum interval between checks of a shard's queues, and its increase per queue: a check locks the shard.
const CHECK_EVERY: Duration = Duration::from_millis(500);
const CHECK_PAUSE_PER_QUEUE: Duration = Duration::from_micros(100);

/// The most blocks that are located at a time, with the shard's state locked.
const STEP_BLOCKS_MAX: usize = 512;

/// No further block is read in a step that has this many bytes.
const STEP_BYTES: usize = 512 << 10;

/// Compacts the queues of one shard.
pub(super) struct Cleaner {
    pub(super) group: Arc<RaftGroup>,
    pub(super) bodies: Bodies,
    pub(super) clock: Clock,
    pub(super) random: Random,
    pub(super) slots: Arc<Semaphore>,
}

/// Why a pass has ended early.
#[derive(Debug, thiserror::Error)]
enum PassError {
    /// A command is ignored while a queue has no compaction, so the dead messages found by the pass may remain.
    #[error("the queue was changed or deleted")]
    Changed,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// Reads a queue for one pass.
struct Scan<'a> {
    cleaner: &'a Cleaner,
    queue: QueueId,
    settings_revision: u64,
    reader: BodyReader,
    /// Drawn for each pass, so that nobody can make keys collide.
    salt: [u64; 2],
}

/// A block that was read.
struct ReadBlock {
    slice: BlockSlice,
    erased: OffsetSet,
    /// `None` if no replica can read it.
    batch: Option<Bytes>,
}

impl Cleaner {
    /// Runs until aborted. Sleeps while nothing is applied and nothing is due.
    pub(super) async fn run(self) {
        let mut applied = self.group.replica().applied_index();
        let (mut schedules, mut level) = (BTreeMap::new(), None);
        loop {
            applied.mark_unchanged();
            // At a higher level, a pass may drop what earlier ones have left.
            let current = self.group.replica().with_messages(|shard| shard.feature_level());
            if level.replace(current) != Some(current) {
                schedules.values_mut().for_each(Schedule::interrupted);
            }
            let (views, queue_count) = self.queue_views();
            schedules.retain(|queue, _| views.contains_key(queue));
            let mut next_ms = None;
            for (&queue, view) in &views {
                let now_ms = self.now_ms();
                let schedule = schedules.entry(queue).or_insert_with(|| Schedule::new(view));
                let Some(due_ms) = schedule.due_at_ms(view, now_ms) else { continue };
                if due_ms <= now_ms {
                    Box::pin(self.clean(queue, schedule)).await;
                }
                next_ms = Some(due_ms.min(next_ms.unwrap_or(due_ms)));
            }
            time::sleep(CHECK_EVERY + CHECK_PAUSE_PER_QUEUE * queue_count).await;
            let wait = next_ms.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(self.now_ms())));
            tokio::select! {
                changed = applied.changed() => if changed.is_err() {
                    return;
                },
                () = time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    /// Returns the queues with compaction, and how many queues there are in all.
    fn queue_views(&self) -> (BTreeMap<QueueId, QueueView>, u32) {
        let wall_ms = self.clock.wall_ms();
        self.group.replica().with_messages(|shard| {
            let (mut views, mut count) = (BTreeMap::new(), 0_u32);
            for queue in shard.queues() {
                count = count.saturating_add(1);
                views.extend(view_of(queue, shard.aging_ms(wall_ms)).map(|view| (queue.id(), view)));
            }
            (views, count)
        })
    }

    async fn clean(&self, queue: QueueId, schedule: &mut Schedule) {
        let _slot = self.slots.acquire().await;
        let found = self.group.replica().with_messages(|shard| {
            let queue = shard.queue(queue)?;
            Some((
                view_of(queue, shard.aging_ms(self.clock.wall_ms()))?,
                queue.settings_revision(),
                erasures_left(queue),
                queue.name().to_owned(),
            ))
        });
        let Some((view, settings_revision, erasures_left, name)) = found else { return };
        let pass = Pass::new(
            LIMITS,
            erasures_left,
            view.cleaned_below,
            schedule.tombstones_due_below(&view, self.now_ms()),
        );
        let (reader, salt) = (self.bodies.reader(), [self.random.u64(), self.random.u64()]);
        let mut scan = Scan { cleaner: self, queue, settings_revision, reader, salt };
        match scan.run(pass, &view, schedule.unmapped_tombstones(&view, self.now_ms())).await {
            Ok(pass) => schedule.passed(pass.summary()),
            Err(PassError::Body(error)) => {
                let (namespace, queue) = (names::namespace(&name), names::local(&name));
                tracing::warn!(namespace, queue, %error, "a queue cannot be compacted for now");
                schedule.failed(self.now_ms());
            }
            Err(PassError::Changed | PassError::Propose(_)) => schedule.interrupted(),
        }
    }

    fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }
}

fn erasures_left(queue: &Queue) -> usize {
    if queue.erases_messages() { ERASED_RANGES_MAX.saturating_sub(queue.erased().range_count()) } else { 0 }
}

/// Returns `None` for a queue that is not compacted.
fn view_of(queue: &Queue, wall_ms: u64) -> Option<QueueView> {
    let compaction = queue.settings().compaction.as_ref().filter(|_| !queue.is_retired())?;
    // An undecided message must not replace a committed one.
    let (cleaned_below, next) = (queue.cleaned_below(), queue.stable_offset());
    let uncleaned_from = cleaned_below.max(queue.first_offset());
    let segment = ActiveSegment::for_compaction(queue.settings());
    let (old_below, next_old_in_ms) = match uncleaned_from < next {
        true => first_young(queue, compaction.min_lag_ms, segment, wall_ms),
        false => (next, None),
    };
    Some(QueueView {
        cleaned_below,
        old: OffsetRange::between(uncleaned_from, old_below.max(uncleaned_from)),
        next,
        next_old_in_ms,
        // Some Kafka clients read until they get the offset before the end, and wait for ever if it has no record.
        spared_from: if ActiveSegment::spares_last_record(queue.settings()) { queue.newest() } else { next },
        message_count: queue.message_count(),
        bytes: queue.kept_bytes(),
        tombstone_ms: compaction.tombstone_ms,
    })
}

/// Returns the first message that is within the lag or in the active segment, and how long it will be.
fn first_young(
    queue: &Queue,
    min_lag_ms: u64,
    segment: Option<ActiveSegment>,
    wall_ms: u64,
) -> (Offset, Option<u64>) {
    let younger_than = |age_ms: u64| match age_ms {
        0 => queue.next_offset(),
        _ => queue.published_from(wall_ms.saturating_sub(age_ms) + 1).max(queue.first_offset()),
    };
    let (mut first, mut lag_ms) = (younger_than(min_lag_ms), min_lag_ms);
    if let Some(segment) = segment {
        let active_from = younger_than(segment.age_ms).max(queue.start_of_newest(segment.bytes));
        if active_from <= first {
            (first, lag_ms) = (active_from, min_lag_ms.max(segment.age_ms));
        }
    }
    if first >= queue.stable_offset() {
        return (queue.stable_offset(), None);
    }
    let old_at_ms = queue.locate(first, 1).map(|young| young.published_at_ms.saturating_add(lag_ms));
    (first, old_at_ms.map(|at_ms| at_ms.saturating_sub(wall_ms)))
}

impl Scan<'_> {
    async fn run(
        &mut self,
        mut pass: Pass,
        view: &QueueView,
        mut tombstones: OffsetRange,
    ) -> Result<Pass, PassError> {
        while !tombstones.is_empty() && pass.has_capacity_for_tombstones() {
            pass = self.step(pass, &mut tombstones, Pass::map_tombstones).await?;
        }
        let mut range = view.old;
        while !range.is_empty() && pass.has_capacity() {
            pass = self.step(pass, &mut range, Pass::map).await?;
        }
        if pass.has_capacity() {
            pass.extend_to(view.old.end());
        }
        range = OffsetRange::between(Offset::ZERO, pass.end());
        while !range.is_empty() {
            pass = self.step(pass, &mut range, Pass::sweep).await?;
            while let Some(dead) = pass.take_full() {
                self.propose(dead, view.cleaned_below).await?;
            }
        }
        let dead = pass.take_rest();
        if !dead.is_empty() || pass.end() > view.cleaned_below {
            self.propose(dead, pass.end()).await?;
        }
        Ok(pass)
    }

    /// Shows the first blocks of a range to the pass, takes them off the range, and pauses.
    async fn step(
        &mut self,
        mut pass: Pass,
        range: &mut OffsetRange,
        show: fn(&mut Pass, &pass::Block),
    ) -> Result<Pass, PassError> {
        let began = Instant::now();
        let (blocks, salt) = (self.read(range).await?, self.salt);
        let shown = tasks::spawn_blocking(move || {
            let mut cost = 0;
            for block in &blocks {
                show(&mut pass, &block.hashed(salt));
                cost += cost_of(block.batch.as_ref().map_or(0, Bytes::len) as u64, block.slice.take.into());
            }
            (pass, cost)
        });
        // Fails when the node stops.
        let (pass, cost) = shown.await.map_err(|_| PassError::Changed)?;
        // Blocks that lie far apart cost more than their size tells, so the pause also lasts as long as the work.
        let took = began.elapsed();
        time::sleep(time_for(cost).saturating_sub(took).max(took)).await;
        Ok(pass)
    }

    async fn read(&mut self, range: &mut OffsetRange) -> Result<Vec<ReadBlock>, PassError> {
        let slices = self.with_queue(|queue| locate(queue, *range))?;
        if slices.is_empty() {
            *range = OffsetRange::new(range.end(), 0);
        }
        let (mut blocks, mut bytes) = (Vec::with_capacity(slices.len()), 0);
        for (slice, erased) in slices {
            let batch = match self.reader.read(self.queue, &slice).await {
                Ok(batch) => Some(batch),
                // The next step finds what is left of it.
                Err(BodyError::Gone { .. }) => break,
                Err(_) if self.reader.is_lost(slice.index) => None,
                Err(error) => return Err(error.into()),
            };
            bytes += batch.as_ref().map_or(0, Bytes::len);
            *range = OffsetRange::between(end_of(&slice).min(range.end()), range.end());
            blocks.push(ReadBlock { slice, erased, batch });
            if bytes >= STEP_BYTES {
                break;
            }
        }
        Ok(blocks)
    }

    async fn propose(&mut self, dead: Vec<OffsetRange>, cleaned_below: Offset) -> Result<(), PassError> {
        self.with_queue(|_| ())?;
        let change = QueueChange::Compact { dead, cleaned_below };
        let proposed = ProposedCommand::for_shard(&Command::Change { queue: self.queue, change });
        match self.cleaner.group.proposals().propose(proposed).await? {
            CommandOutcome::Shard(Outcome::Trimmed) => self.with_queue(|_| ()),
            _ => Err(PassError::Changed),
        }
    }

    fn with_queue<T>(&self, read: impl FnOnce(&Queue) -> T) -> Result<T, PassError> {
        self.cleaner.group.replica().with_messages(|shard| {
            let queue =
                shard.queue(self.queue).filter(|queue| queue.settings_revision() == self.settings_revision);
            queue.map(read).ok_or(PassError::Changed)
        })
    }
}

/// Returns the first blocks that begin in a range, each with its erased messages.
fn locate(queue: &Queue, range: OffsetRange) -> Vec<(BlockSlice, OffsetSet)> {
    let at = |from| queue.locate(queue.next_kept(from).filter(|first| *first < range.end())?, u32::MAX);
    let slices = std::iter::successors(at(range.first), |slice| at(end_of(slice))).take(STEP_BLOCKS_MAX);
    slices.map(|slice| (slice, queue.erased().overlapping(range_of(&slice)).collect())).collect()
}

fn range_of(slice: &BlockSlice) -> OffsetRange {
    OffsetRange::new(slice.block_first, slice.block_count.into())
}

fn end_of(slice: &BlockSlice) -> Offset {
    range_of(slice).end()
}

impl ReadBlock {
    fn hashed(&self, salt: [u64; 2]) -> pass::Block {
        let salted = Sha256::new().chain_update(salt[0].to_le_bytes()).chain_update(salt[1].to_le_bytes());
        let hash = |key: &[u8]| {
            let hash = salted.clone().chain_update(key).finalize();
            u128::from_le_bytes(*hash.first_chunk().expect("a SHA-256 has 32 bytes"))
        };
        let record = |(offset, (_, message))| {
            let fields = Fields::of(message);
            (offset, Record { key: fields.compaction_key().map(hash), is_tombstone: fields.is_tombstone() })
        };
        let records = self.batch.as_ref().map(|batch| {
            let offsets = (u64::from(self.slice.skip)..).map(|place| self.slice.block_first.plus(place));
            let stored = offsets.zip(batch::encoded_messages(batch));
            stored.filter(|(offset, _)| !self.erased.contains(*offset)).map(record).collect()
        });
        pass::Block { range: range_of(&self.slice), bytes: self.slice.length.into(), records }
    }
}
