//! Reading a queue without consuming from it.

use std::{cell::Cell, iter, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use skein_node_core::{
    batch::{self, Fields},
    broker::{BlockSlice, Outcome, Position, Queue},
    offsets::OffsetRange,
};
use skein_node_env::tasks;
use skein_node_raft::Replica;
use skein_node_service_base::{
    Charged, Error, ErrorKind, RequestContext, Responses, errors,
    filter::{self, Filter},
    forwarding::ReadStreamRequest,
    position,
    resolver::QueueRef,
    response_size::{self, MatchedMessages, Packer, STREAMED_BYTES},
    stream::Responder,
};
use skein_node_shard::BodyError;
use skein_proto::{
    ids::{GroupId, Offset},
    schema::node::{BrowseRequest, BrowseResponse, BrowsedBatch, Reason, position::Position as Choice},
};
use tokio::{sync::Notify, time};

use super::{
    budgeted_reader::{self, BudgetedReader},
    subscriptions::Subscriptions,
};

/// The most blocks that are located at a time, with the shard's state locked.
const BLOCKS_PER_TURN: usize = 512;

/// A follower is woken by its queue's messages. The shard's other entries may delete the queue, and wake it only after
/// this time, so that idle followers do not slow a busy shard down.
const DELETION_CHECK_EVERY: Duration = Duration::from_millis(250);

/// Reads a queue whose shard this node leads, up to its stable offset or, if the caller follows, beyond it.
pub(super) async fn open(
    node: &Arc<Subscriptions>,
    context: &RequestContext,
    queue: QueueRef,
    request: BrowseRequest,
) -> Result<Responses<Charged<BrowseResponse>>, Error> {
    // Refuses the wildcards of other brokers, as in the filters of groups.
    filter::encode(request.filter.as_ref())?;
    let filter = request.filter.as_ref().map(Filter::new).transpose()?;
    let (start, from_time_ms) = match request.position.and_then(|position| position.position) {
        Some(position) => start_at(position)?,
        None => (Position::Offset(Offset::new(request.from_offset)), request.from_time_ms),
    };
    if position::is_future(&node.handles.clock, from_time_ms) && !request.follow {
        let message = "the time to begin at is in the future; give a time that is over, or follow";
        return Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message));
    }
    if request.parked && request.follow {
        return Err(errors::invalid_setting(
            "parked messages cannot be followed; leave out parked or follow",
        ));
    }
    if !request.parked && !request.parked_group.is_empty() {
        return Err(errors::invalid_setting(
            "parked_group selects among parked messages; set parked as well",
        ));
    }
    node.expansion.ensure_open(&queue).await?;
    let parked_by =
        request.parked.then(|| node.shards.one_group_or_all(&queue, &request.parked_group)).transpose()?;
    let (from, end, next_offset) = bounds(node, &queue, (start, from_time_ms))?;
    if from > next_offset {
        return Err(errors::from_outcome(&Outcome::PositionAfterEnd { next_offset }, &queue.name));
    }
    let (session, responses) = BrowseSession::new(node, context, queue, filter)?;
    let left = if request.messages_max == 0 { u64::MAX } else { request.messages_max };
    tasks::spawn(BrowseSession { from_time_ms, parked_by, left, ..session }.run(from, end, request.follow));
    Ok(responses)
}

/// Follows a queue for a stream consumer. As in RabbitMQ, an offset may be after the end, and a time in the future
/// means the next message. An empty batch marks the start, and another the end that the queue had then.
pub(super) async fn open_stream(
    node: &Arc<Subscriptions>,
    context: &RequestContext,
    queue: QueueRef,
    request: ReadStreamRequest,
) -> Result<Responses<Charged<BrowseResponse>>, Error> {
    let filter = request.filter.as_ref().map(Filter::new).transpose()?;
    let start = request.start.and_then(|start| start.position).map_or(Ok((Position::Next, 0)), start_at)?;
    node.expansion.ensure_open(&queue).await?;
    let (from, end, _) = bounds(node, &queue, start)?;
    let (mut session, responses) = BrowseSession::new(node, context, queue, filter)?;
    session.response_messages_max = request.response_messages_max.max(1).into();
    session.marks_end = true;
    session.mark(from);
    tasks::spawn(session.run(from, end, true));
    Ok(responses)
}

/// Returns the offset at which a call starts, the stable offset, and the next one.
fn bounds(
    node: &Subscriptions,
    queue: &QueueRef,
    (start, from_time_ms): (Position, u64),
) -> Result<(Offset, Offset, Offset), Error> {
    let bounds = node.shards.group(queue.shard)?.replica().with_messages(|shard| {
        let stored = shard.queue(queue.id)?;
        let start = match start {
            Position::First | Position::Time(_) => Offset::ZERO,
            Position::Last => stored.newest(),
            Position::Next => stored.stable_offset(),
            Position::Offset(offset) => offset,
        };
        Some((start.max(stored.published_from(from_time_ms)), stored.stable_offset(), stored.next_offset()))
    });
    bounds.ok_or_else(|| errors::queue_not_found(&queue.name))
}

/// Returns where a call starts, and the time before which it skips messages.
fn start_at(position: Choice) -> Result<(Position, u64), Error> {
    Ok(match position {
        Choice::Start(start) => (position::check_start(start)?, 0),
        Choice::Offset(offset) => (Position::Offset(Offset::new(offset)), 0),
        Choice::TimeMs(time_ms) => (Position::First, time_ms),
    })
}

/// One call that reads a queue.
struct BrowseSession {
    node: Arc<Subscriptions>,
    context: RequestContext,
    queue: QueueRef,
    replica: Arc<Replica>,
    reader: BudgetedReader,
    /// Messages published before this time are skipped. May be in the future if the caller follows.
    from_time_ms: u64,
    /// The filter that messages must match; `None` for all messages.
    filter: Option<Filter>,
    /// Set to read only parked messages: parked by one group, or by any.
    parked_by: Option<Option<GroupId>>,
    /// How many messages are still wanted.
    left: u64,
    response_messages_max: u64,
    /// Whether the caller has yet to be told that it has reached the end.
    marks_end: bool,
    responder: Responder<Charged<BrowseResponse>>,
}

/// Messages of one block that are to be read.
struct LocatedSlice {
    first: Offset,
    slice: BlockSlice,
    parked_at_ms: u64,
}

impl BrowseSession {
    fn new(
        node: &Arc<Subscriptions>,
        context: &RequestContext,
        queue: QueueRef,
        filter: Option<Filter>,
    ) -> Result<(Self, Responses<Charged<BrowseResponse>>), Error> {
        let (responder, responses) = Responder::new();
        let session = Self {
            reader: BudgetedReader::new(
                node.shards.server(queue.shard)?.bodies().nonblocking_reader(),
                node.budget.clone(),
            ),
            replica: Arc::clone(node.shards.group(queue.shard)?.replica()),
            node: Arc::clone(node),
            context: context.clone(),
            queue,
            from_time_ms: 0,
            filter,
            parked_by: None,
            left: u64::MAX,
            response_messages_max: u64::MAX,
            marks_end: false,
            responder,
        };
        Ok((session, responses))
    }

    async fn run(mut self, from: Offset, end: Offset, follow: bool) {
        let gone = self.responder.closed();
        let must_end = self.must_end();
        let read = tokio::select! {
            read = self.read(from, end, follow) => read,
            ended = must_end, if follow => Err(ended),
            () = gone => return,
        };
        if let Err(error) = read {
            self.responder.fail(error);
        }
    }

    async fn read(&mut self, from: Offset, end: Offset, follow: bool) -> Result<(), Error> {
        let mut applied = self.replica.applied_index();
        let (replica, appended) = (Arc::clone(&self.replica), Arc::new(Notify::new()));
        let _watch = follow.then(|| replica.watch_appends(iter::once(self.queue.id), &appended));
        // The queue may have grown since `end` was read.
        appended.notify_one();
        let (mut from, mut end) = (from, end);
        loop {
            self.read_range(OffsetRange::between(from, end)).await?;
            if !follow || self.left == 0 {
                return Ok(());
            }
            // A call may begin behind an open transaction.
            from = from.max(end);
            if mem::take(&mut self.marks_end) {
                self.mark(from);
            }
            while end <= from {
                if time::timeout(DELETION_CHECK_EVERY, appended.notified()).await.is_err() {
                    // Fails when the node stops.
                    applied.changed().await.map_err(|_| errors::shutting_down())?;
                }
                let bounds = self.replica.with_messages(|shard| {
                    let stored = shard.queue(self.queue.id)?;
                    Some((stored.published_from(self.from_time_ms), stored.stable_offset()))
                });
                let (published_from, next) =
                    bounds.ok_or_else(|| errors::queue_not_found(&self.queue.name))?;
                (from, end) = (from.max(published_from), next);
            }
        }
    }

    fn mark(&mut self, reached: Offset) {
        let batches = vec![BrowsedBatch { first_offset: reached.get(), ..BrowsedBatch::default() }];
        self.responder.send(Charged::free(BrowseResponse { batches }));
    }

    /// Waits until a following call must end, because another node leads the shard or this one stops. Returns the
    /// reason.
    fn must_end(&self) -> impl Future<Output = Error> + use<> {
        let node = self.node.handles.node;
        let mut stopping = self.node.handles.stopping.clone();
        let leadership = self.node.shards.group(self.queue.shard).map(|group| group.leadership());
        async move {
            let mut leadership = match leadership {
                Ok(leadership) => leadership,
                Err(error) => return error,
            };
            tokio::select! {
                _ = leadership.wait_for(|now| now.leader != Some(node)) => errors::leader_moved(),
                _ = stopping.wait_for(|stopping| *stopping) => errors::shutting_down(),
            }
        }
    }

    /// Sends the messages of the range that are kept and match, at most `left` of them.
    async fn read_range(&mut self, range: OffsetRange) -> Result<(), Error> {
        let mut from = range.first;
        while self.left > 0 && from < range.end() {
            self.responder.demand().await;
            let rest = OffsetRange::between(from, range.end());
            let (blocks, bytes) = self
                .replica
                .with_messages(|shard| Some(self.locate(shard.queue(self.queue.id)?, rest)))
                .unwrap_or_default();
            // The rest of the range may have been consumed, purged or deleted meanwhile.
            let Some(last) = blocks.last() else { break };
            from = last.first.plus(last.slice.take.into());
            self.reader.wait_cold(Duration::MAX).await?;
            let reservation = self.reader.reserve(bytes, STREAMED_BYTES).await?;
            let mut packer = Packer::default();
            let read = self.read_blocks(blocks, &mut packer).await;
            let charge = reservation.hand_over(packer.bytes(), &self.context);
            for batches in packer.into_responses() {
                self.responder.send(Charged { response: BrowseResponse { batches }, charge: charge.clone() });
            }
            self.reader.pause();
            from = read?.unwrap_or(from);
        }
        Ok(())
    }

    /// Returns the blocks for one response, and about how many bytes they have.
    fn locate(&self, stored: &Queue, range: OffsetRange) -> (Vec<LocatedSlice>, usize) {
        let (mut blocks, mut bytes, mut from) = (Vec::new(), 0, range.first);
        // How many messages pass a filter is only known once they have been read.
        let mut left =
            if self.filter.is_some() { u64::MAX } else { self.left.min(self.response_messages_max) };
        let next = |from: Offset, left: u64| {
            let (next, parked_at_ms) = match self.parked_by {
                Some(group) => stored.next_parked(group, from)?,
                None => (stored.next_listed(from)?, 0),
            };
            let count = u32::try_from(next.intersect(range).count.min(left)).unwrap_or(u32::MAX);
            Some(LocatedSlice { first: next.first, slice: stored.locate(next.first, count)?, parked_at_ms })
        };
        while left > 0
            && bytes < STREAMED_BYTES
            && blocks.len() < BLOCKS_PER_TURN
            && let Some(block) = next(from, left)
        {
            from = block.first.plus(block.slice.take.into());
            left -= u64::from(block.slice.take);
            bytes += budgeted_reader::estimate(&block.slice);
            blocks.push(block);
        }
        (blocks, bytes)
    }

    /// Returns the offset to resume at, if not all blocks fit in the response.
    async fn read_blocks(
        &mut self,
        blocks: Vec<LocatedSlice>,
        packer: &mut Packer<BrowsedBatch>,
    ) -> Result<Option<Offset>, Error> {
        let left_before = self.left;
        for LocatedSlice { first, slice, parked_at_ms } in blocks {
            if self.left == 0 {
                break;
            }
            if left_before - self.left >= self.response_messages_max {
                return Ok(Some(first));
            }
            let piece = match self.reader.read(self.queue.id, &slice).await {
                Ok(piece) if piece.count == 0 => return Ok(Some(first)),
                Ok(piece) => piece,
                Err(BodyError::Gone { .. }) => continue,
                Err(error) => return Err(errors::from_body(&error)),
            };
            let matched = self.matches(first, piece.count, piece.batch);
            for MatchedMessages { first, count, batch } in matched.into_iter().flat_map(response_size::pieces)
            {
                self.left -= u64::from(count);
                let (first_offset, published_at_ms) = (first.get(), slice.published_at_ms);
                packer.push(BrowsedBatch { first_offset, count, published_at_ms, batch, parked_at_ms });
            }
            if piece.count < slice.take {
                return Ok(Some(first.plus(piece.count.into())));
            }
        }
        Ok(None)
    }

    /// Returns the parts of a batch that match, with at most `left` messages in all.
    fn matches(&self, first: Offset, count: u32, batch: Bytes) -> Vec<MatchedMessages> {
        let Some(filter) = &self.filter else { return vec![MatchedMessages { first, count, batch }] };
        let left = Cell::new(self.left);
        let parts = batch::split(&batch, |message| {
            let is_match = left.get() > 0 && filter.matches(&Fields::of(message));
            left.set(left.get() - u64::from(is_match));
            is_match
        });
        let mut next = first;
        let placed = parts.into_iter().map(|(is_match, count, part)| {
            let first = next;
            next = next.plus(u64::from(count));
            is_match.then_some(MatchedMessages { first, count, batch: part })
        });
        placed.flatten().collect()
    }
}
