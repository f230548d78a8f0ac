//! Tells the offsets of partitions, and deletes their oldest records. Each call asks a quorum first: a consumer that
//! is told an old end reads records again.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{Command, Outcome, QueueChange};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{FindOffsetRequest, FindOffsetResponse};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    guard::{Action, Guard},
    resolver::QueueRef,
    router::Router,
    shards::LocalShards,
};
use skein_proto::{ids::Offset, names};
use tokio::time::{self, Instant};

use super::{
    Inflater, Isolation, LocalPartitions, PartitionError, PartitionKey,
    partitions::{LocalPartition, PartitionLookup, confirm_partitions, deposed_among, refuse_repeated},
    search::{Hit, TimeSearch},
};
use crate::{admin::TopicConfig, epochs::Placement, shared::SharedParts};

/// How long all searches of one request may take: less than clients wait for an answer.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(20);

/// Which offset of a partition is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The first offset of the partition.
    Start,
    /// The offset after the last record that the reader may see.
    End,
    /// That of the first record with this timestamp or a later one.
    Time(i64),
    /// The offset of the record with the greatest timestamp.
    GreatestTime,
    /// A kind of query that this node does not support.
    Unknown,
}

/// An offset that was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedOffset {
    /// The offset that the query found.
    pub offset: u64,
    /// The timestamp of its record, if it was found by that.
    pub timestamp_ms: Option<i64>,
    /// The leader epoch with which the client checks this position later; -1 for none.
    pub leader_epoch: i32,
}

/// Serves the requests about the offsets of partitions.
pub struct PartitionOffsets {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    partitions: Arc<LocalPartitions>,
    search: TimeSearch,
}

impl PartitionOffsets {
    pub(crate) fn new(shared: &SharedParts, partitions: &Arc<LocalPartitions>, inflater: &Inflater) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            guard: Arc::clone(&shared.guard),
            partitions: Arc::clone(partitions),
            search: TimeSearch::new(inflater),
        }
    }

    /// Answers a query for each key; `None` where no record matches.
    #[boxed]
    pub async fn list_offsets(
        &self,
        context: &RequestContext,
        keys: &[PartitionKey<'_>],
        queries: Vec<OffsetQuery>,
        isolation: Isolation,
    ) -> Vec<Result<Option<ListedOffset>, PartitionError>> {
        let mut found =
            self.partitions.open_partitions(context, ("ListOffsets", Action::Describe), keys).await;
        refuse_repeated(&mut found);
        confirm_partitions(&mut found).await;
        let (mut listed, deadline) = (Vec::with_capacity(found.len()), Instant::now() + SEARCH_TIME_MAX);
        for (found, query) in found.into_iter().zip(queries) {
            let answer =
                time::timeout_at(deadline, Box::pin(self.list_offset(found, query, isolation))).await;
            listed.push(answer.unwrap_or_else(|_| Err(errors::deadline_passed().into())));
        }
        listed
    }

    /// Returns the current leader epoch of each key's partition, and where one of `epochs` ends in it.
    #[boxed]
    pub async fn epoch_ends(
        &self,
        context: &RequestContext,
        keys: &[PartitionKey<'_>],
        epochs: Vec<i32>,
    ) -> Vec<Result<(i32, u64), PartitionError>> {
        let mut found =
            self.partitions.open_partitions(context, ("OffsetForLeaderEpoch", Action::Describe), keys).await;
        confirm_partitions(&mut found).await;
        found.into_iter().zip(epochs).map(|(found, epoch)| epoch_end(&found?, epoch)).collect()
    }

    /// Deletes the records before an offset of each key's partition; all of them for -1. Returns the new starts,
    /// which are lower than requested where a transaction is undecided.
    #[boxed]
    pub async fn delete_records(
        &self,
        context: &RequestContext,
        keys: &[PartitionKey<'_>],
        offsets: Vec<i64>,
        timeout: Duration,
    ) -> Vec<Result<u64, PartitionError>> {
        let deadline = Instant::now() + timeout;
        let mut found =
            self.partitions.open_partitions(context, ("DeleteRecords", Action::Delete), keys).await;
        refuse_repeated(&mut found);
        confirm_partitions(&mut found).await;
        let mut trims = Vec::with_capacity(found.len());
        for (found, offset) in found.into_iter().zip(offsets) {
            trims.push(self.trim_before(context, found, offset, deadline));
        }
        future::join_all(trims).await
    }

    /// Asks a partition's leader for its bounds, and for the offset of a timestamp or a loss. Checks no permission.
    #[boxed]
    pub(crate) async fn find_offset(
        &self,
        context: &RequestContext,
        request: FindOffsetRequest,
    ) -> Result<FindOffsetResponse, Error> {
        let context = context.clone().with_timeout(Some(SEARCH_TIME_MAX));
        let local = |queue, request: FindOffsetRequest| async move {
            self.find_offset_here(queue, &request).await.map_err(|error| match error {
                PartitionError::Failed(error) => error,
                PartitionError::UnknownPartition => errors::queue_not_found(&request.queue),
                _ => errors::leader_moved(),
            })
        };
        self.router.on_queue(&context, request, local).await
    }

    async fn find_offset_here(
        &self,
        queue: QueueRef,
        request: &FindOffsetRequest,
    ) -> Result<FindOffsetResponse, PartitionError> {
        let shards = LocalShards::new(&self.handles);
        let (term, server) = (shards.delivery(queue.shard).await?.term(), &**shards.server(queue.shard)?);
        shards.open_if_absent(&queue).await?;
        let placement =
            self.handles.groups.catalog().replica().with_catalog(|all| Placement::of(&queue, all));
        if !deposed_among(vec![server]).await.is_empty() {
            return Err(PartitionError::NotLeader(placement));
        }
        let local = LocalPartition { queue, placement, server, term, is_follower: false };
        let truncated_at = request.leader_epoch.and_then(|epoch| local.truncated_at(epoch));
        let bounds = local.bounds()?;
        let found_offset = match request.timestamp_ms {
            Some(timestamp_ms) => self.search.first_from(&local, timestamp_ms).await?.map(|hit| hit.offset),
            None => truncated_at,
        };
        Ok(FindOffsetResponse { first_offset: bounds.start, next_offset: bounds.end, found_offset })
    }

    async fn list_offset(
        &self,
        found: PartitionLookup<'_>,
        query: OffsetQuery,
        isolation: Isolation,
    ) -> Result<Option<ListedOffset>, PartitionError> {
        let local = found?;
        let bounds = local.bounds()?;
        let end = bounds.end_for(isolation);
        let replica = local.server.group().replica();
        let leader_epoch = replica.with_messages(|shard| local.placement.served_epoch(shard, local.term));
        let listed = |offset, timestamp_ms| ListedOffset { offset, timestamp_ms, leader_epoch };
        let hit = match query {
            OffsetQuery::Start => return Ok(Some(listed(bounds.start, None))),
            OffsetQuery::End => return Ok(Some(listed(end, None))),
            OffsetQuery::Time(timestamp_ms) => self.search.first_from(&local, timestamp_ms).await?,
            OffsetQuery::GreatestTime => self.search.greatest(&local).await?,
            OffsetQuery::Unknown => return Err(PartitionError::UnknownQuery),
        };
        let hit = hit.filter(|hit| isolation == Isolation::Uncommitted || hit.offset < end);
        Ok(hit.map(|Hit { offset, timestamp_ms }| listed(offset, Some(timestamp_ms))))
    }

    async fn trim_before(
        &self,
        context: &RequestContext,
        found: PartitionLookup<'_>,
        offset: i64,
        deadline: Instant,
    ) -> Result<u64, PartitionError> {
        let local = found?;
        if !TopicConfig::of(&local.queue.settings).may_delete {
            return Err(PartitionError::KeepsRecords);
        }
        let bounds = local.bounds()?;
        let offset = if offset == -1 { Some(bounds.end) } else { u64::try_from(offset).ok() };
        let offset = offset.filter(|offset| *offset <= bounds.end).ok_or(PartitionError::OutOfRange)?;
        if offset <= bounds.start {
            return Ok(bounds.start);
        }
        let (shards, change) =
            (LocalShards::new(&self.handles), QueueChange::TrimBefore { offset: Offset::new(offset) });
        let trimming =
            Box::pin(shards.propose(&local.queue, Command::Change { queue: local.queue.id, change }));
        let trimming =
            async { time::timeout_at(deadline, trimming).await.map_err(|_| errors::deadline_passed())? };
        let change = format!("queue: {:?}, before_offset: {offset}", names::local(&local.queue.name));
        let outcome = self.guard.audited(context, "DeleteRecords", change, trimming).await;
        match outcome.map_err(|error| PartitionError::in_shard(local.placement, error))? {
            Outcome::Trimmed => Ok(local.bounds()?.start),
            refused => Err(errors::from_outcome(&refused, &local.queue.name).into()),
        }
    }
}

/// Only a loss of entries truncates a partition. Without one, every epoch may be taken to last until its end.
fn epoch_end(local: &LocalPartition<'_>, epoch: i32) -> Result<(i32, u64), PartitionError> {
    let end = local.truncated_at(epoch).unwrap_or(local.bounds()?.end);
    // A position in an earlier topic of this name is left to Fetch, and so to the client's `auto.offset.reset`.
    let is_foreign = epoch >= 0 && local.placement.term_of(epoch, local.term).is_none();
    Ok((local.placement.epoch(local.term), if is_foreign { i64::MAX.cast_unsigned() } else { end }))
}
