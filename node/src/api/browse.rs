//! Reading a queue without consuming from it.

use std::{cell::Cell, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use skein_proto::{
    ids::{GroupId, Offset},
    node::{BrowseRequest, BrowseResponse, BrowsedBatch, Reason, position::Position as Choice},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{
    Api,
    filter::{self, Filter},
    fit, groups,
    names::QueueRef,
    status,
    wanted::Wanted,
};
use crate::{
    batch::{self, Fields},
    broker::{Outcome, Position},
    offsets::OffsetRange,
    raft::Replica,
    shard::{BodyError, BodyReader},
    tasks,
};

/// The most responses that wait for the client to read them.
const RESPONSES_MAX: usize = 2;

impl Api {
    /// Reads a queue whose shard this node leads, up to its current end or, if the caller follows, beyond it.
    pub(super) async fn browse(
        self: Arc<Self>,
        queue: QueueRef,
        request: BrowseRequest,
    ) -> Result<BoxStream<'static, Result<BrowseResponse, Status>>, Status> {
        // Refuses the wildcards of other brokers, as in the filters of groups.
        filter::encode(request.filter.as_ref())?;
        let filter = request.filter.as_ref().map(Filter::new).transpose()?;
        let (start, from_time_ms) = start(&request)?;
        if self.is_to_come(from_time_ms) && !request.follow {
            let message = "the time to begin at is in the future; give a time that is over, or follow";
            return Err(status::status(Code::InvalidArgument, Reason::InvalidPosition, message));
        }
        if request.parked && request.follow {
            return Err(status::invalid_setting(
                "parked messages cannot be followed; leave out parked or follow",
            ));
        }
        if !request.parked && !request.parked_group.is_empty() {
            return Err(status::invalid_setting(
                "parked_group selects among parked messages; set parked as well",
            ));
        }
        self.ensure_open(&queue).await?;
        let parked_by =
            request.parked.then(|| self.one_group_or_all(&queue, &request.parked_group)).transpose()?;
        let replica = Arc::clone(self.group(queue.shard)?.replica());
        let place = replica.with_messages(|shard| {
            let stored = shard.queue(queue.id)?;
            let start = match start {
                Position::First | Position::Time(_) => Offset::ZERO,
                Position::Last => stored.newest(),
                Position::Next => stored.next_offset(),
                Position::Offset(offset) => offset,
            };
            Some((start.max(stored.published_from(from_time_ms)), stored.next_offset()))
        });
        let (from, end) = place.ok_or_else(|| status::queue_not_found(&queue.name))?;
        if from > end {
            return Err(status::from_outcome(&Outcome::PositionAfterEnd { next_offset: end }, &queue.name));
        }
        let (responses, stream) = mpsc::channel(RESPONSES_MAX);
        let reading = Reading {
            bodies: self.server(queue.shard)?.bodies().reader(),
            api: self,
            queue,
            replica,
            from_time_ms,
            filter,
            parked_by,
            left: if request.messages_max == 0 { u64::MAX } else { request.messages_max },
            responses,
        };
        tasks::spawn(reading.run(from, end, request.follow));
        Ok(ReceiverStream::new(stream).boxed())
    }
}

/// Returns where a call starts, and the time before which it skips messages.
fn start(request: &BrowseRequest) -> Result<(Position, u64), Status> {
    Ok(match request.position.and_then(|position| position.position) {
        None => (Position::Offset(Offset::new(request.from_offset)), request.from_time_ms),
        Some(Choice::Start(start)) => (groups::check_start(start)?, 0),
        Some(Choice::Offset(offset)) => (Position::Offset(Offset::new(offset)), 0),
        Some(Choice::TimeMs(time_ms)) => (Position::First, time_ms),
    })
}

/// One call that reads a queue.
struct Reading {
    api: Arc<Api>,
    queue: QueueRef,
    replica: Arc<Replica>,
    bodies: BodyReader,
    /// Messages published before this time are skipped. May be in the future if the caller follows.
    from_time_ms: u64,
    /// Which messages are wanted; `None` for all.
    filter: Option<Filter>,
    /// Set if only parked messages are wanted: those of one group, or of any.
    parked_by: Option<Option<GroupId>>,
    /// How many messages are still wanted.
    left: u64,
    responses: mpsc::Sender<Result<BrowseResponse, Status>>,
}

impl Reading {
    async fn run(mut self, from: Offset, end: Offset, follow: bool) {
        let responses = self.responses.clone();
        let must_end = self.must_end();
        let read = tokio::select! {
            read = self.read(from, end, follow) => read,
            ended = must_end, if follow => Err(ended),
            () = responses.closed() => return,
        };
        if let Err(status) = read {
            // Fails when the client is gone.
            let _ = responses.send(Err(status)).await;
        }
    }

    async fn read(&mut self, from: Offset, end: Offset, follow: bool) -> Result<(), Status> {
        let mut applied = self.replica.applied_index();
        let (mut from, mut end) = (from, end);
        loop {
            self.read_range(OffsetRange::between(from, end)).await?;
            if !follow || self.left == 0 {
                return Ok(());
            }
            from = end;
            while end <= from {
                // Fails when the node stops.
                applied.changed().await.map_err(|_| status::shutting_down())?;
                let place = self.replica.with_messages(|shard| {
                    let stored = shard.queue(self.queue.id)?;
                    Some((stored.published_from(self.from_time_ms), stored.next_offset()))
                });
                let (published_from, next) =
                    place.ok_or_else(|| status::queue_not_found(&self.queue.name))?;
                (from, end) = (from.max(published_from), next);
            }
        }
    }

    /// Waits until a following call must end, because another node leads the shard or this one stops. Returns the
    /// reason.
    fn must_end(&self) -> impl Future<Output = Status> + use<> {
        let node = self.api.node;
        let mut stopping = self.api.stopping.clone();
        let leadership = self.api.group(self.queue.shard).map(|group| group.leadership());
        async move {
            let mut leadership = match leadership {
                Ok(leadership) => leadership,
                Err(status) => return status,
            };
            tokio::select! {
                _ = leadership.wait_for(|now| now.leader != Some(node)) => status::leader_moved(),
                _ = stopping.wait_for(|stopping| *stopping) => status::shutting_down(),
            }
        }
    }

    /// Sends the messages of the range that are kept and wanted, at most `left` of them.
    async fn read_range(&mut self, range: OffsetRange) -> Result<(), Status> {
        let mut response = BrowseResponse::default();
        let mut bytes = 0;
        let mut from = range.first;
        while self.left > 0 {
            let located = self.replica.with_messages(|shard| {
                let stored = shard.queue(self.queue.id)?;
                let (next, parked_at_ms) = match self.parked_by {
                    Some(group) => stored.next_parked(group, from)?,
                    None => (OffsetRange::between(stored.next_kept(from)?, range.end()), 0),
                };
                let (first, within) = (next.first, next.intersect(range).count);
                // How many messages pass a filter is only known once they have been read.
                let count = if self.filter.is_some() { within } else { within.min(self.left) };
                Some((first, stored.locate(first, u32::try_from(count).unwrap_or(u32::MAX))?, parked_at_ms))
            });
            // `None` at the end of the range, or if the rest of it has been consumed, purged or deleted meanwhile.
            let Some((first, slice, parked_at_ms)) = located else { break };
            from = first.plus(u64::from(slice.take));
            let batch = match self.bodies.read(self.queue.id, &slice).await {
                Ok(batch) => batch,
                Err(BodyError::Gone { .. }) => continue,
                Err(error) => return Err(status::from_body(&error)),
            };
            let wanted = self.wanted(first, slice.take, batch);
            for Wanted { first, count, batch } in wanted.into_iter().flat_map(fit::pieces) {
                self.left -= u64::from(count);
                let (first_offset, published_at_ms) = (first.get(), slice.published_at_ms);
                let batch = BrowsedBatch { first_offset, count, published_at_ms, batch, parked_at_ms };
                bytes += fit::item_bytes(&batch);
                response.batches.push(batch);
                if bytes >= fit::STREAMED_BYTES {
                    bytes = 0;
                    if self.responses.send(Ok(std::mem::take(&mut response))).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
        if !response.batches.is_empty() {
            // Fails when the client is gone.
            let _ = self.responses.send(Ok(response)).await;
        }
        Ok(())
    }

    /// Returns the wanted parts of a batch, with at most `left` messages in all.
    fn wanted(&self, first: Offset, count: u32, batch: Bytes) -> Vec<Wanted> {
        let Some(filter) = &self.filter else { return vec![Wanted { first, count, batch }] };
        let left = Cell::new(self.left);
        let parts = batch::split(&batch, |message| {
            let is_wanted = left.get() > 0 && filter.wants(&Fields::of(message));
            left.set(left.get() - u64::from(is_wanted));
            is_wanted
        });
        let mut next = first;
        let placed = parts.into_iter().map(|(is_wanted, count, part)| {
            let first = next;
            next = next.plus(u64::from(count));
            is_wanted.then_some(Wanted { first, count, batch: part })
        });
        placed.flatten().collect()
    }
}
