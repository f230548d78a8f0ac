//! Reads the blocks of a Fetch that are on disk, all of a shard together, and reads ahead for the next Fetch.

use std::{collections::BTreeMap, mem, ops::Range, sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{BlockSlice, Shard};
use skein_node_env::tasks;
use skein_node_service_base::{DeliveryBudget, admission::Reservation};
use skein_node_shard::{BufferPool, BufferSlice};
use skein_proto::ids::{Offset, QueueId, ShardId};
use tokio::{sync::oneshot, time};
use tokio_util::task::AbortOnDropHandle;

use super::FetchCursor;
use crate::records::{
    Isolation,
    plan::{Allotment, FetchPlan, Part, parts_of, until_bytes},
};

/// The most spilled pages that a Fetch waits for. A response seldom has room for more partitions.
const PREFETCHED_PAGES_MAX: usize = 1_024;

/// How long blocks wait for their Fetch. Paused consumers must not use up the memory for reading ahead.
const UNCLAIMED_MAX: Duration = Duration::from_secs(5);

/// The blocks for a connection's next Fetch. A consumer asks only when it has processed the last response,
/// so the disk and the consumer would otherwise take turns.
#[derive(Default)]
pub(in crate::records) struct ReadAhead(BTreeMap<ShardId, ShardReadAhead>);

/// The task that reads ahead in one shard, and then holds the blocks. It ends when this is dropped.
struct ShardReadAhead {
    claim: oneshot::Sender<()>,
    blocks: AbortOnDropHandle<Option<(Blocks, Reservation)>>,
}

/// Blocks of one shard, by their index, position and length.
type Blocks = BTreeMap<(u64, u32, u32), BufferSlice>;

/// The records of a partition after those of this Fetch, and how much of them to read ahead.
struct Continuation {
    queue: QueueId,
    offsets: Range<u64>,
    isolation: Isolation,
    bytes_max: usize,
    parts_max: usize,
}

/// Waits for the spilled pages that planning would otherwise read from disk with their shard's state locked.
pub(super) async fn prefetch_pages(cursors: &[FetchCursor<'_>]) {
    let mut pages_left = PREFETCHED_PAGES_MAX;
    for of_shard in cursors.chunk_by(FetchCursor::shares_shard) {
        let server = of_shard[0].local.server;
        let pages: Vec<_> = server.group().replica().with_messages(|shard| {
            let reading =
                of_shard.iter().filter(|cursor| cursor.failure.is_none() && cursor.redirect.is_none());
            let first_page = |cursor: &FetchCursor<'_>| {
                let from = Offset::new(u64::try_from(cursor.from.offset).ok()?);
                shard.queue(cursor.local.queue.id)?.spilled_at(from)
            };
            reading.filter_map(first_page).take(pages_left).collect()
        });
        pages_left -= pages.len();
        server.bodies().prefetch_pages(pages).await;
    }
}

impl ReadAhead {
    /// Returns the planned blocks that it could read from disk, by their places in the plan. Then reads ahead again.
    pub(super) async fn read(
        &mut self,
        cursors: &[FetchCursor<'_>],
        plan: &FetchPlan,
        budget: &DeliveryBudget,
        pool: &BufferPool,
    ) -> Vec<Option<BufferSlice>> {
        let mut by_shard: BTreeMap<ShardId, Vec<&FetchCursor<'_>>> = BTreeMap::new();
        for cursor in cursors.iter().filter(|cursor| !cursor.planned().is_empty()) {
            by_shard.entry(cursor.local.queue.shard).or_default().push(cursor);
        }
        let (mut earlier, mut reads) = (mem::take(&mut self.0), Vec::new());
        for (shard, cursors) in by_shard {
            let bodies = cursors[0].local.server.bodies();
            let (cached_from, earlier) = (bodies.cached_from(), earlier.remove(&shard));
            let places = cursors.iter().flat_map(|cursor| cursor.planned());
            let slices = places.filter_map(|place| Some((place, plan.parts[place].slice()?)));
            let cold: Vec<_> = slices.filter(|(_, slice)| slice.index < cached_from).collect();
            if cold.is_empty() {
                continue;
            }
            reads.push(async move {
                let ahead = if let Some(earlier) = earlier { earlier.claim().await } else { None };
                let (blocks, reservation) = ahead.unzip();
                let mut blocks = blocks.unwrap_or_default();
                let mut missing: Vec<_> = cold.iter().map(|(_, slice)| *slice).collect();
                missing.retain(|slice| !blocks.contains_key(&key_of(slice)));
                blocks.extend(by_key(&missing, bodies.read_blocks_into(pool.clone(), &missing).await));
                let read: Vec<_> =
                    cold.iter().map(|(place, slice)| (*place, blocks.remove(&key_of(slice)))).collect();
                drop((blocks, reservation));
                (shard, read, ShardReadAhead::start(&cursors, plan, budget.clone(), pool.clone()))
            });
        }
        let mut placed = vec![None; plan.parts.len()];
        for (shard, read, ahead) in future::join_all(reads).await {
            read.into_iter().for_each(|(place, block)| placed[place] = block);
            self.0.insert(shard, ahead);
        }
        placed
    }
}

impl ShardReadAhead {
    /// Begins to read the blocks after the planned ones, unless the shard is busy or memory is short.
    fn start(
        cursors: &[&FetchCursor<'_>],
        plan: &FetchPlan,
        budget: DeliveryBudget,
        pool: BufferPool,
    ) -> Self {
        let server = cursors[0].local.server;
        let (group, bodies) = (Arc::clone(server.group()), server.bodies().clone());
        let next: Vec<_> = cursors.iter().filter_map(|cursor| cursor.continuation(plan)).collect();
        let planned = cursors.iter().flat_map(|cursor| &plan.parts[cursor.planned()]);
        let bytes_max = 2 * planned.map(Part::bytes).sum::<usize>();
        let (claim, claimed) = oneshot::channel();
        let read = async move {
            if bodies.is_busy() {
                return None;
            }
            let pages = group.replica().with_messages(|shard| {
                next.iter()
                    .filter_map(|next| shard.queue(next.queue)?.spilled_at(Offset::new(next.offsets.start)))
                    .collect()
            });
            bodies.prefetch_pages(pages).await;
            let mut slices: Vec<_> = group.replica().with_messages(|shard| {
                let parts = next.iter().flat_map(|next| next.parts(shard));
                until_bytes(parts, bytes_max).filter_map(|part| part.slice()).collect()
            });
            let cached_from = bodies.cached_from();
            slices.retain(|slice| slice.index < cached_from);
            let mut reservation =
                budget.reserve_spare(slices.iter().map(|slice| slice.length as usize).sum())?;
            let blocks = bodies.read_blocks_into(pool, &slices).await;
            let excess =
                BufferSlice::pinned_bytes(blocks.iter().flatten()).saturating_sub(reservation.bytes());
            if !reservation.try_grow(excess) {
                return None;
            }
            time::timeout(UNCLAIMED_MAX, claimed).await.ok()?.ok()?;
            Some((by_key(&slices, blocks), reservation))
        };
        Self { claim, blocks: AbortOnDropHandle::new(tasks::spawn(read)) }
    }

    async fn claim(self) -> Option<(Blocks, Reservation)> {
        self.claim.send(()).ok()?;
        self.blocks.await.ok()?
    }
}

const fn key_of(slice: &BlockSlice) -> (u64, u32, u32) {
    (slice.index, slice.position, slice.length)
}

fn by_key(slices: &[BlockSlice], blocks: Vec<Option<BufferSlice>>) -> Blocks {
    slices.iter().zip(blocks).filter_map(|(slice, block)| Some((key_of(slice), block?))).collect()
}

impl Continuation {
    fn parts(&self, shard: &Shard) -> Vec<Part> {
        let Some(queue) = shard.queue(self.queue) else { return Vec::new() };
        let parts = parts_of(queue, self.offsets.clone(), self.isolation).take(self.parts_max);
        until_bytes(parts, self.bytes_max).collect()
    }
}

impl FetchCursor<'_> {
    /// Returns the places of its parts in the plan, unless they come from the archive.
    fn planned(&self) -> Range<usize> {
        match &self.allotment {
            Allotment::Parts(places) if self.failure.is_none() && !self.is_archived => places.clone(),
            _ => 0..0,
        }
    }

    /// Expects the same limits as in this Fetch, and at most twice as many blocks.
    fn continuation(&self, plan: &FetchPlan) -> Option<Continuation> {
        let planned = &plan.parts[self.planned()];
        let last = planned.iter().rev().find_map(Part::slice)?;
        Some(Continuation {
            queue: self.local.queue.id,
            offsets: last.block_first.get() + u64::from(last.block_count)..self.end(),
            isolation: self.isolation,
            bytes_max: self.from.bytes_max.min(self.fair_bytes).min(plan.bytes_max),
            parts_max: 2 * planned.len(),
        })
    }
}
