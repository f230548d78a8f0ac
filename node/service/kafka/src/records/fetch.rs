//! Serves a Fetch: one wait over many partitions, and then one read of their available records.

mod cold;
mod sessions;

use std::{
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use futures::{FutureExt as _, future};
use skein_kafka::spliced::Batches;
use skein_node_core::{broker::Queue, offsets::OffsetSet};
use skein_node_env::{
    lock::Mutex,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_raft::archive::ColdReader;
use skein_node_service_base::{
    Charge, DeliveryBudget, NodeHandles, RequestContext,
    admission::Reservation,
    errors,
    guard::{Action, Guard},
    kafka_config::LISTED_REPLICAS,
};
use skein_node_shard::{BodyError, BufferPool, BufferSlice};
use tokio::{
    sync::Notify,
    time::{self, Instant},
};

use self::sessions::FetchSessions;
pub use self::sessions::{SessionChanges, SessionPartition};
pub(super) use self::{cold::ReadAhead, sessions::FetchSession};
use super::{
    Compressor, FetchFrom, Fetcher, FollowerReads, Isolation, LocalPartitions, PartitionError, PartitionKey,
    followers::{CHECK_EVERY, Redirects},
    partitions::{LocalPartition, PartitionBounds, deposed},
    plan::{Allotment, FetchPlan, Part, block_range, fair_shares, parts_of, until_bytes},
    writer::{RecordWriter, is_spliceable},
};
use crate::{cluster::Leaders, shared::SharedParts};

/// The most bytes of a response, besides a first batch that is larger. More would cost memory and gain no throughput.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The most missing cold chunks that a round asks for. They fill a response; more would only displace unread ones.
const DOWNLOADS_MAX: usize = 8;

/// A response takes at most one part in so many of the delivery budget.
const BUDGET_PARTS: usize = 8;

/// Idle read buffers are kept for so many full responses: those of two consumers, and their read-ahead.
const POOLED_RESPONSES: usize = 4;

/// The longest wait. A client that asks for a longer one just asks again.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// For this long after a leader has changed, waits are brief: the client's next Fetch may want more partitions.
const UNSETTLED_FOR: Duration = Duration::from_secs(1);
const UNSETTLED_WAIT_MAX: Duration = Duration::from_millis(10);

/// The limits of a whole Fetch.
#[derive(Debug, Clone, Copy)]
pub struct FetchLimits<'a> {
    /// How long to wait for `bytes_min`.
    pub wait: Duration,
    /// The amount of record data to wait for, in bytes.
    pub bytes_min: usize,
    /// The limit on record data in the response, in bytes. The first batch may exceed it.
    pub bytes_max: usize,
    /// Whether the client may be one that does not get past a batch without records.
    pub is_old_client: bool,
    /// Which records of transactions it reads.
    pub isolation: Isolation,
    /// The client's rack; empty if it names none.
    pub rack: &'a str,
}

/// The records that a Fetch has read from one partition.
#[derive(Debug, Clone, Default)]
pub struct FetchedRecords {
    /// The first offset of the partition.
    pub start: u64,
    /// The offset of the first undecided record, or else the end.
    pub stable: u64,
    /// The offset after the partition's last record.
    pub end: u64,
    /// Whole batches.
    pub batches: Batches,
    /// The broker that the client should fetch from instead. There are no batches then.
    pub follower: Option<i32>,
}

/// A Fetch that has waited and chosen its blocks.
struct PlannedFetch<'a> {
    /// In the order of the request. Those with a cursor are still empty.
    results: Vec<Result<FetchedRecords, PartitionError>>,
    cursors: Vec<FetchCursor<'a>>,
    plan: FetchPlan,
    may_read: bool,
    is_old_client: bool,
}

/// State shared by all Fetches on one node.
#[derive(Default)]
pub(crate) struct FetchState {
    served: AtomicU64,
    moves: Mutex<LeaderChangeTracker>,
}

/// When Fetches have seen leaders change.
#[derive(Default)]
struct LeaderChangeTracker {
    /// The count of changes at the last check, and when that was.
    seen: Option<(u64, Instant)>,
    changed_at: Option<Instant>,
}

/// One partition of a Fetch.
struct FetchCursor<'a> {
    /// Its index in the request.
    request_index: usize,
    local: LocalPartition<'a>,
    from: FetchFrom,
    isolation: Isolation,
    /// As of the last round; `None` if its shard has closed the queue.
    bounds: Option<PartitionBounds>,
    served_epoch: i32,
    allotment: Allotment,
    /// The erased messages in the blocks of the allotment.
    erased: OffsetSet,
    /// Its limit in a response that cannot take all that the partitions have.
    fair_bytes: usize,
    /// Whether only the archive has its next block.
    is_archived: bool,
    /// The follower that the client is redirected to.
    redirect: Option<i32>,
    failure: Option<PartitionError>,
}

/// Serves Fetch, with or without a session.
pub struct FetchService {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    deliveries: DeliveryBudget,
    buffers: BufferPool,
    leaders: Arc<Leaders>,
    partitions: Arc<LocalPartitions>,
    followers: Arc<FollowerReads>,
    fetches: Arc<FetchState>,
    compressor: Compressor,
    sessions: FetchSessions,
}

impl FetchService {
    pub(crate) fn new(
        shared: &SharedParts,
        partitions: &Arc<LocalPartitions>,
        followers: &Arc<FollowerReads>,
        fetches: &Arc<FetchState>,
        compressor: &Compressor,
    ) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            guard: Arc::clone(&shared.guard),
            deliveries: shared.deliveries.clone(),
            buffers: BufferPool::new(POOLED_RESPONSES * response_bytes_max(&shared.deliveries, usize::MAX)),
            leaders: Arc::clone(&shared.leaders),
            partitions: Arc::clone(partitions),
            followers: Arc::clone(followers),
            fetches: Arc::clone(fetches),
            compressor: compressor.clone(),
            sessions: FetchSessions::new(),
        }
    }

    /// Reads from each key's partition, and waits for records until `hurried` resolves at the latest.
    pub async fn fetch(
        &self,
        context: &RequestContext,
        fetcher: &mut Fetcher,
        named: (&[PartitionKey<'_>], &[FetchFrom]),
        limits: FetchLimits<'_>,
        hurried: impl Future<Output = ()> + Send,
    ) -> (Vec<Result<FetchedRecords, PartitionError>>, Charge) {
        if named.0.is_empty() {
            return Default::default();
        }
        let planned = self.plan_fetch(context, &mut fetcher.redirects, named, limits, hurried).await;
        self.read_planned(context, planned, &mut fetcher.read_ahead).await
    }

    /// Cancel-safe. Returns in the same poll in which it last looks at the partitions.
    async fn plan_fetch(
        &self,
        context: &RequestContext,
        redirects: &mut Redirects,
        (keys, froms): (&[PartitionKey<'_>], &[FetchFrom]),
        limits: FetchLimits<'_>,
        hurried: impl Future<Output = ()> + Send,
    ) -> PlannedFetch<'_> {
        let (state, access, mut changes) = (&self.fetches, self.guard.access(), self.leaders.changes());
        let mut wait = limits.wait.min(state.wait_max(*changes.current_and_update(), false));
        let is_near = self.followers.is_in_rack(self.handles.node, limits.rack);
        let found = self.partitions.find_partitions(context, ("Fetch", Action::Consume), keys, is_near).await;
        let found = self.partitions.open_found(found).await;
        let (mut results, mut cursors) = (Vec::with_capacity(keys.len()), Vec::with_capacity(keys.len()));
        for (request_index, (found, &from)) in found.into_iter().zip(froms).enumerate() {
            results.push(found.map(|local| {
                wait = wait.min(renew(&local));
                cursors.push(FetchCursor::new(request_index, local, from, limits.isolation));
                FetchedRecords::default()
            }));
        }
        cursors.sort_by_key(|cursor| cursor.local.queue.shard);
        if cursors.iter().any(|cursor| cursor.local.is_follower) {
            wait = wait.min(CHECK_EVERY);
            Box::pin(self.check_followed(&mut cursors)).await;
        } else if !is_near
            && !limits.rack.is_empty()
            && self.redirect(context, &mut cursors, limits.rack, redirects)
        {
            wait = Duration::ZERO;
        }
        // Each partition is sometimes the first, so none starves behind others that fill the response.
        let first = state.first_of(cursors.len());
        cursors.rotate_left(first);

        let is_urgent = wait.is_zero() || cursors.len() < results.len();
        let ended = pin!(async {
            tokio::select! {
                () = time::sleep(wait) => {}
                () = hurried => {}
                Ok(()) = changes.changed() => {
                    state.wait_max(*changes.current(), true);
                }
            }
        });
        let mut plan = FetchPlan::new(response_bytes_max(&self.deliveries, limits.bytes_max));
        self.await_records(&mut cursors, &mut plan, if is_urgent { 0 } else { limits.bytes_min }, ended)
            .await;
        // The caller may have lost its rights meanwhile. It asks again at once.
        let may_read = plan.bytes > 0 && Arc::ptr_eq(&access, &self.guard.access());
        PlannedFetch { results, cursors, plan, may_read, is_old_client: limits.is_old_client }
    }

    async fn read_planned(
        &self,
        context: &RequestContext,
        planned: PlannedFetch<'_>,
        read_ahead: &mut ReadAhead,
    ) -> (Vec<Result<FetchedRecords, PartitionError>>, Charge) {
        let PlannedFetch { mut results, mut cursors, plan, may_read, is_old_client } = planned;
        let mut reservation = if may_read { self.deliveries.reserve(plan.bytes).await.ok() } else { None };

        let reading = if reservation.is_some() { &cursors[..] } else { &[] };
        let mut blocks = read_ahead.read(reading, &plan, &self.deliveries, &self.buffers).await;
        let pinned_bytes = reservation.as_mut().and_then(|reserved| reserve_buffers(reserved, &blocks));
        let (mut bytes, mut charged_bytes) = (0, pinned_bytes.unwrap_or(0));
        for cursor in &mut cursors {
            let mut batches = Batches::default();
            if reservation.is_some() && cursor.failure.is_none() && cursor.allotment != Allotment::Nothing {
                let bytes_left = plan.bytes_max.saturating_sub(bytes).min(cursor.from.bytes_max);
                let mut out = BytesMut::new();
                let mut writer = RecordWriter::new(&mut out, bytes_left, bytes == 0);
                writer.may_splice = pinned_bytes.is_some();
                writer.expected_bytes = cursor.bytes_to_copy(&plan.parts, &blocks, &writer);
                cursor.failure =
                    cursor.write(&plan.parts, &mut blocks, &mut writer, is_old_client).await.err();
                bytes += writer.bytes();
                charged_bytes += writer.copied_bytes();
                batches = writer.into_batches(&self.compressor, cursor.served_epoch).await;
            }
            let PartitionBounds { start, stable, end } = cursor.bounds.unwrap_or_default();
            // Return the batches read before a damaged block. The next Fetch begins with that block.
            let failure = cursor.failure.take().filter(|_| batches.is_empty());
            results[cursor.request_index] = match failure {
                None => Ok(FetchedRecords { start, stable, end, batches, follower: cursor.redirect }),
                Some(_) if cursor.local.is_follower => Err(PartitionError::NotLeader(cursor.local.placement)),
                Some(failure) => Err(failure),
            };
        }
        (results, reservation.map(|reserved| reserved.hand_over(charged_bytes, context)).unwrap_or_default())
    }

    /// Names a follower in the client's rack for the partitions that have one. Returns whether any has.
    fn redirect(
        &self,
        context: &RequestContext,
        cursors: &mut [FetchCursor<'_>],
        rack: &str,
        redirects: &mut Redirects,
    ) -> bool {
        for of_shard in cursors.chunk_by_mut(FetchCursor::shares_shard) {
            let group = of_shard[0].local.server.group();
            let follower = self
                .followers
                .follower_in(context, rack, group)
                .filter(|_| redirects.allows(group.shard(), Instant::now()));
            of_shard
                .iter_mut()
                .filter(|cursor| !cursor.expires())
                // Java's consumer does not fetch from a follower that Metadata omits.
                .filter(|cursor| !cursor.local.queue.settings.kafka_config.contains_key(LISTED_REPLICAS))
                .for_each(|cursor| cursor.redirect = follower);
        }
        cursors.iter().any(|cursor| cursor.redirect.is_some())
    }

    /// Refuses the partitions that this node follows and may not serve.
    async fn check_followed(&self, cursors: &mut [FetchCursor<'_>]) {
        let mut checks = Vec::new();
        for of_shard in cursors.chunk_by_mut(FetchCursor::shares_shard).filter(|all| all[0].local.is_follower)
        {
            checks.push(async move {
                let may_serve = self.followers.may_serve(of_shard[0].local.server.group()).await;
                of_shard
                    .iter_mut()
                    .filter(|cursor| !may_serve || cursor.expires())
                    .for_each(FetchCursor::refuse);
            });
        }
        future::join_all(checks).await;
    }

    /// Brings each shard with an offset out of range up to date, or else refuses its partitions.
    async fn confirm_out_of_range(&self, cursors: &mut [FetchCursor<'_>]) {
        let mut checks = Vec::new();
        for of_shard in cursors
            .chunk_by_mut(FetchCursor::shares_shard)
            .filter(|all| all.iter().any(FetchCursor::is_out_of_range))
        {
            checks.push(async move {
                let LocalPartition { server, is_follower, .. } = of_shard[0].local;
                let is_current = match is_follower {
                    true => self.followers.catch_up_follower(server.group()).await,
                    false => deposed(server).await.is_none(),
                };
                if !is_current {
                    of_shard.iter_mut().for_each(FetchCursor::refuse);
                }
            });
        }
        future::join_all(checks).await;
    }

    /// Plans again whenever a partition has grown, until the plan is large enough, one fails, or the wait has `ended`.
    async fn await_records(
        &self,
        cursors: &mut [FetchCursor<'_>],
        plan: &mut FetchPlan,
        bytes_min: usize,
        mut ended: Pin<&mut (dyn Future<Output = ()> + Send + '_)>,
    ) {
        let (mut waiter, mut watches) = (None, Vec::new());
        let (mut is_confirmed, mut has_ended) = (false, false);
        cold::prefetch_pages(cursors).await;
        let mut downloads = self.handles.shards.cold().finished();
        loop {
            plan.downloads_left = DOWNLOADS_MAX;
            Self::plan_round(cursors, plan);
            if plan.is_full && cursors.len() > 1 {
                Self::plan_fairly(cursors, plan);
            }
            if cursors.iter().any(FetchCursor::is_out_of_range) {
                if !is_confirmed {
                    // A client takes this error for lost records, so a leader that is behind must not give it.
                    Box::pin(self.confirm_out_of_range(cursors)).await;
                    is_confirmed = true;
                    continue;
                }
                for cursor in cursors.iter_mut().filter(|cursor| cursor.is_out_of_range()) {
                    cursor.failure = Some(PartitionError::OutOfRange);
                }
            }
            let has_failed = cursors.iter().any(|cursor| cursor.failure.is_some());
            if has_ended || has_failed || plan.reaches(bytes_min) {
                return;
            }
            let Some(appended) = &waiter else {
                // Another round follows, for records appended since the last one.
                let appended = Arc::new(Notify::new());
                for of_shard in cursors.chunk_by(FetchCursor::shares_shard) {
                    let queues = of_shard.iter().map(|cursor| cursor.local.queue.id);
                    watches.push(of_shard[0].local.server.group().replica().watch_appends(queues, &appended));
                }
                waiter = Some(appended);
                continue;
            };
            let awaits_archive = cursors.iter().any(|cursor| cursor.is_archived);
            tokio::select! {
                biased;
                () = &mut ended => has_ended = true,
                () = Notify::notified(appended) => {}
                Ok(()) = downloads.changed(), if awaits_archive => {}
            }
        }
    }

    /// Plans a full response again, with a share for each partition.
    fn plan_fairly(cursors: &mut [FetchCursor<'_>], plan: &mut FetchPlan) {
        plan.downloads_left = 0;
        let lags: Vec<_> = cursors.iter().map(FetchCursor::lag).collect();
        for (cursor, bytes) in cursors.iter_mut().zip(fair_shares(plan.bytes_max, &lags)) {
            cursor.fair_bytes = bytes;
        }
        Self::plan_round(cursors, plan);
        // Shares follow records and not bytes, so partitions with small records may leave most of theirs unused.
        if plan.bytes < plan.bytes_max / 2 {
            cursors.iter_mut().for_each(|cursor| cursor.fair_bytes = usize::MAX);
            Self::plan_round(cursors, plan);
        }
        plan.is_full = true;
    }

    /// Looks at all partitions, with one lock of each shard's state.
    fn plan_round(cursors: &mut [FetchCursor<'_>], plan: &mut FetchPlan) {
        plan.clear();
        for of_shard in cursors.chunk_by_mut(FetchCursor::shares_shard) {
            let group = of_shard[0].local.server.group();
            group.replica().with_messages(|shard| {
                for cursor in of_shard.iter_mut().filter(|cursor| cursor.failure.is_none()) {
                    cursor.served_epoch = cursor.local.placement.served_epoch(shard, cursor.local.term);
                    cursor.locate(shard.queue(cursor.local.queue.id), plan);
                }
            });
            let is_deposed =
                !(of_shard[0].local.is_follower || group.is_leader()) || group.replica().is_hollow();
            for cursor in of_shard.iter_mut().filter(|cursor| cursor.failure.is_none()) {
                if is_deposed {
                    cursor.refuse();
                } else if cursor.bounds.is_none() {
                    cursor.failure = Some(PartitionError::UnknownPartition);
                }
            }
        }
    }
}

impl PlannedFetch<'_> {
    /// Returns the partitions that need no look until their next append, each with its index in the request.
    fn idle(&self) -> impl Iterator<Item = (usize, &LocalPartition<'_>)> {
        let is_idle = |cursor: &&FetchCursor<'_>| {
            let is_at_end =
                |PartitionBounds { stable, end, .. }| stable == end && cursor.offset() == Some(end);
            cursor.bounds.is_some_and(is_at_end)
                && cursor.failure.is_none()
                && cursor.redirect.is_none()
                && !cursor.expires()
        };
        self.cursors.iter().filter(is_idle).map(|cursor| (cursor.request_index, &cursor.local))
    }
}

impl<'a> FetchCursor<'a> {
    const fn new(
        request_index: usize,
        local: LocalPartition<'a>,
        from: FetchFrom,
        isolation: Isolation,
    ) -> Self {
        Self {
            request_index,
            local,
            from,
            isolation,
            bounds: None,
            allotment: Allotment::Nothing,
            erased: OffsetSet::new(),
            fair_bytes: usize::MAX,
            redirect: None,
            is_archived: false,
            served_epoch: -1,
            failure: None,
        }
    }

    fn shares_shard(&self, other: &Self) -> bool {
        self.local.queue.shard == other.local.queue.shard && self.local.is_follower == other.local.is_follower
    }

    /// Whether its queue is deleted unless its leader sees Fetches.
    fn expires(&self) -> bool {
        self.local.queue.settings.expires_ms.is_some()
    }

    fn refuse(&mut self) {
        self.failure = Some(PartitionError::NotLeader(self.local.placement));
    }

    /// Returns the offset to read from, if the partition has it.
    fn offset(&self) -> Option<u64> {
        let PartitionBounds { start, end, .. } = self.bounds.unwrap_or_default();
        u64::try_from(self.from.offset).ok().filter(|offset| (start..=end).contains(offset))
    }

    /// Returns the offset before which its reader stops.
    fn end(&self) -> u64 {
        self.bounds.unwrap_or_default().end_for(self.isolation)
    }

    fn lag(&self) -> u64 {
        self.offset().map_or(0, |offset| self.end().saturating_sub(offset))
    }

    fn is_out_of_range(&self) -> bool {
        self.failure.is_none() && self.offset().is_none()
    }

    fn locate(&mut self, queue: Option<&Queue>, plan: &mut FetchPlan) {
        (self.bounds, self.allotment) = (queue.map(PartitionBounds::of), Allotment::Nothing);
        let end = self.end();
        if let (Some(queue), Some(offset)) = (queue, self.offset())
            && offset < end
            && self.redirect.is_none()
            && !plan.is_full
            && self.is_at_hand(queue, offset, plan)
        {
            let parts = until_bytes(parts_of(queue, offset..end, self.isolation), self.fair_bytes);
            self.allotment = plan.add(parts, offset..end, self.from.bytes_max);
            self.erased = match &self.allotment {
                Allotment::Parts(parts) if !queue.erased().is_empty() => {
                    let blocks = plan.parts[parts.clone()].iter().filter_map(Part::slice);
                    blocks.flat_map(|slice| queue.erased().overlapping(block_range(&slice))).collect()
                }
                _ => OffsetSet::new(),
            };
        }
    }

    /// Whether its next block can be read without waiting for the archive. If not, the download may begin.
    fn is_at_hand(&mut self, queue: &Queue, offset: u64, plan: &mut FetchPlan) -> bool {
        let parts = (queue.cold_end() > 0).then(|| parts_of(queue, offset..self.end(), self.isolation));
        let first = parts.into_iter().flatten().find(|part| matches!(part, Part::Block(_)));
        let Some(slice) = first.and_then(|part| part.slice()) else { return true };
        let places: Vec<_> = queue.cold_places(&slice).take(ColdReader::WINDOW).collect();
        self.is_archived = !places.is_empty();
        let cold = self.local.server.bodies().cold();
        let Some(&place) = places.first() else { return true };
        if plan.downloads_left == 0 {
            return cold.has(self.local.queue.shard, place);
        }
        let polled = cold.poll(self.local.queue.shard, &places);
        // A chunk that has failed does not count, so that the partitions behind it get their turn.
        plan.downloads_left -= usize::from(polled.is_none());
        matches!(polled, Some(Ok(_)))
    }

    /// Returns the stored size of its parts that will not be spliced.
    fn bytes_to_copy(
        &self,
        parts: &[Part],
        blocks: &[Option<BufferSlice>],
        writer: &RecordWriter<'_>,
    ) -> usize {
        let Allotment::Parts(places) = &self.allotment else { return 0 };
        let is_copied =
            |place: &usize| blocks[*place].as_ref().is_none_or(|block| !writer.splices(&block.bytes));
        places.clone().filter(is_copied).map(|place| parts[place].bytes()).sum()
    }

    async fn write(
        &self,
        parts: &[Part],
        blocks: &mut [Option<BufferSlice>],
        writer: &mut RecordWriter<'_>,
        is_old_client: bool,
    ) -> Result<(), PartitionError> {
        let (mut result, settings) = (Ok(()), &*self.local.queue.settings);
        match &self.allotment {
            Allotment::Nothing => {}
            Allotment::Hole(hole) => {
                let has_transactions =
                    self.local.read(|queue| queue.hidden_batches().is_some())? == Some(true);
                writer.cover(hole, is_old_client, has_transactions, settings);
            }
            Allotment::Parts(range) => {
                let mut reader = self.local.server.bodies().nonblocking_reader();
                for (place, part) in parts[range.clone()].iter().enumerate() {
                    let slice = match part {
                        Part::Block(slice) | Part::Aborted(slice) => slice,
                        Part::End(end) if writer.push_end(end) => continue,
                        Part::End(_) => break,
                    };
                    let (queue, erased) = (self.local.queue.id, &self.erased);
                    let has_fitted = match blocks[range.start + place].take() {
                        _ if erased.intersects(block_range(slice)) => Box::pin(reader.read(queue, slice))
                            .await
                            .map(|messages| writer.push_unerased(slice, &messages, erased, settings)),
                        Some(block) => Ok(writer.splice(slice, block.bytes, settings)),
                        None => {
                            reader.read_stored(queue, slice).await.map(|it| writer.push(slice, &it, settings))
                        }
                    };
                    match has_fitted {
                        Ok(true) => tokio::task::consume_budget().await,
                        Err(_) if reader.awaits_cold() => break,
                        // An aborted block that cannot be read must not hold its reader up.
                        Err(_) if place == 0 && matches!(part, Part::Aborted(_)) => {
                            let first = slice.block_first.get() + u64::from(slice.skip);
                            writer.cover(
                                &(first..first + u64::from(slice.take)),
                                is_old_client,
                                true,
                                settings,
                            );
                            break;
                        }
                        // The next Fetch tells whether retention or compaction has taken a block that is gone.
                        Ok(false) | Err(BodyError::Gone { .. }) => break,
                        Err(error) => {
                            result = Err(errors::from_body(&error).into());
                            break;
                        }
                    }
                }
            }
        }
        writer.finish();
        let queue = self.local.queue.id;
        self.local.server.group().replica().with_messages(|shard| {
            // The counts of a queue that was closed meanwhile would never be forgotten.
            if shard.queue(queue).is_some() {
                shard.traffic_mut().count_fetched(queue, writer.record_count);
                shard.count_delivered_bytes(queue, writer.record_count);
            }
        });
        result
    }
}

impl FetchState {
    /// Notes the count of leader changes, and returns how long a Fetch may wait. `is_new`: it has changed just now.
    pub(super) fn wait_max(&self, changes: u64, is_new: bool) -> Duration {
        let (mut moves, now) = (self.moves.lock(), Instant::now());
        let is_recent = |at: Instant| now < at + UNSETTLED_FOR;
        let before = moves.seen.replace((changes, now));
        if is_new || before.is_some_and(|(seen, at)| seen != changes && is_recent(at)) {
            moves.changed_at = Some(now);
        }
        if moves.changed_at.is_some_and(is_recent) { UNSETTLED_WAIT_MAX } else { WAIT_MAX }
    }

    /// Chooses the first of so many partitions. Hashed, since clients that take turns would each always get the same.
    pub(super) fn first_of(&self, count: usize) -> usize {
        let turn = self.served.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (turn >> 40) as usize % count.max(1)
    }
}

/// Returns the most bytes of a response whose client asks for so many.
pub(super) fn response_bytes_max(deliveries: &DeliveryBudget, requested: usize) -> usize {
    requested.min(RESPONSE_BYTES_MAX).min(deliveries.bytes_max() / BUDGET_PARTS)
}

/// Extends a reservation from the spliceable blocks to their whole buffers, and returns the size of those. `None` if
/// memory is short, so that the blocks have to be copied.
fn reserve_buffers(reservation: &mut Reservation, blocks: &[Option<BufferSlice>]) -> Option<usize> {
    let spliceable = blocks.iter().flatten().filter(|block| is_spliceable(&block.bytes));
    let pinned_bytes = BufferSlice::pinned_bytes(spliceable.clone());
    let excess = pinned_bytes.saturating_sub(spliceable.map(|block| block.bytes.len()).sum());
    reservation.try_grow(excess).then_some(pinned_bytes)
}

/// Counts a Fetch as a use of a queue that expires. Returns how long it may wait before the queue needs the next.
fn renew(local: &LocalPartition<'_>) -> Duration {
    let Some(expires_ms) = local.queue.settings.expires_ms else { return Duration::MAX };
    let delivery = local.server.delivery().current().clone();
    if let Some(delivery) = delivery {
        // The first poll sends the question, whose answer does not matter.
        let _ = tokio::task::unconstrained(delivery.ready_counts(local.queue.id, true)).now_or_never();
    }
    Duration::from_millis(expires_ms / 2)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_are_brief_only_just_after_a_leader_change() {
        let state = FetchState::default();
        assert_eq!(state.wait_max(7, false), WAIT_MAX, "those changes were before the first Fetch");
        assert_eq!(state.wait_max(8, false), UNSETTLED_WAIT_MAX);
        time::advance(UNSETTLED_FOR / 2).await;
        assert_eq!(state.wait_max(8, false), UNSETTLED_WAIT_MAX);
        time::advance(UNSETTLED_FOR).await;
        assert_eq!(state.wait_max(9, false), WAIT_MAX, "that change may be old");
        assert_eq!(state.wait_max(10, true), UNSETTLED_WAIT_MAX);
    }

    #[test]
    fn clients_that_take_turns_begin_with_each_of_their_partitions() {
        let state = FetchState::default();
        let firsts: Vec<_> = (0..256).map(|_| state.first_of(4)).collect();
        assert_eq!(firsts.into_iter().step_by(4).collect::<BTreeSet<_>>().len(), 4);
        assert_eq!(state.first_of(0), 0);
    }
}
