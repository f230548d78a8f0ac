//! Reads a retained queue for one consumer, without a group: AMQP's stream consumer.
//!
//! Only the consumer's node knows its position, so nothing is replicated, and nothing outlives that node. The first
//! leader turns the start into an offset, and the next ones are asked for the offset after the last message.

use std::{mem, sync::Arc};

use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use skein_node_core::broker::Retention;
use skein_node_service_base::{
    Charged, Error, ErrorKind, RequestContext, Requests, Responses, arguments, errors,
    failover::Failover,
    feature_levels::require_level,
    forwarding::{READ_STREAM, ReadStreamRequest},
    partition::PartitionCount,
    router::Route,
};
use skein_proto::{
    features::FeatureLevel,
    schema::node::{
        BrowseResponse, BrowsedBatch, ConsumeRequest, ConsumeResponse, DeliveryBatch, Filter, Polled,
        Position, Subscribe, consume_request::Request, position::Position as Choice,
    },
};
use tokio::sync::Notify;

use super::ConsumeService;
use crate::browse;

/// A response has as many messages as the consumer may hold, or this many. The rest waits on disk, not in memory.
const RESPONSE_MESSAGES_MIN: u32 = 32;

/// Which messages a stream consumer reads.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamOptions {
    /// `None`: the next message.
    pub start: Option<Choice>,
    /// `None`: all messages.
    pub filter: Option<Filter>,
}

struct Reader {
    consuming: ConsumeService,
    context: RequestContext,
    /// With the position that was reached.
    request: ReadStreamRequest,
    /// The leader's responses, and a future that resolves when it is replaced.
    upstream: Option<(Responses<Charged<BrowseResponse>>, BoxFuture<'static, ()>)>,
    partitions: PartitionCount,
    failover: Failover,
    /// A consumer has one poll open at most.
    poll: Arc<Notify>,
    /// Whether the next mark of the queue's end answers a poll.
    is_polled: bool,
}

/// Returns the deliveries. The first response has none, and comes once the start is fixed.
pub(super) async fn start(
    consuming: &ConsumeService,
    context: &RequestContext,
    subscribe: Subscribe,
    StreamOptions { start, filter }: StreamOptions,
    poll: Arc<Notify>,
) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
    let local = &consuming.0.local;
    require_level(&local.handles, FeatureLevel::STREAMS, "a stream consumer").await?;
    let queue = local.resolver.find_queue(&subscribe.queue).await?;
    if queue.settings.retention != Retention::Limits {
        let queue = arguments::resource("queue", &queue.name);
        return Err(errors::invalid_setting(format!(
            "invalid arg 'x-stream-offset' or 'x-stream-filter' for {queue}: it does not keep acked messages"
        )));
    }
    let reader = Reader {
        consuming: consuming.clone(),
        context: context.clone(),
        request: ReadStreamRequest {
            queue: subscribe.queue,
            queue_id: queue.id.get(),
            start: Some(Position { position: start }),
            filter,
            response_messages_max: subscribe.credit.unwrap_or_default().messages.max(RESPONSE_MESSAGES_MIN),
        },
        upstream: None,
        partitions: PartitionCount::of(&local.resolver, &queue),
        failover: Failover::new(local.handles.stopping.clone()),
        poll,
        is_polled: false,
    };
    let responses = stream::try_unfold(reader, |mut reader| async move {
        loop {
            match reader.next().await {
                Ok(response) => return Ok(Some((response, reader))),
                Err(error) => reader.failover.pause_after(error).await?,
            }
        }
    });
    Ok(responses.boxed())
}

/// Stops the deliveries at a cancel, passes polls on, and ends with the requests. Others mean nothing without a group.
pub(super) fn until_cancelled(
    deliveries: Responses<Charged<ConsumeResponse>>,
    requests: Requests<ConsumeRequest>,
    poll: Arc<Notify>,
) -> Responses<Charged<ConsumeResponse>> {
    let requests = requests.inspect(move |request| {
        if matches!(request.request, Some(Request::Poll(_))) {
            poll.notify_one();
        }
    });
    let responses = stream::unfold((deliveries, requests), |(mut deliveries, mut requests)| async move {
        loop {
            tokio::select! {
                biased;
                request = requests.next() => if let Some(Request::Cancel(_)) = request?.request {
                    let answer = Charged::free(ConsumeResponse { cancelled: true, ..ConsumeResponse::default() });
                    return Some((Ok(answer), (stream::pending().boxed(), requests)));
                },
                response = deliveries.next() => return Some((response?, (deliveries, requests))),
            }
        }
    });
    responses.boxed()
}

/// Reads from the present leader.
pub(super) async fn open(
    consuming: &ConsumeService,
    context: &RequestContext,
    request: ReadStreamRequest,
) -> Result<Responses<Charged<BrowseResponse>>, Error> {
    let local = &consuming.0.local;
    // By id: the offset means nothing in a later queue of the same name.
    let queue = local.resolver.find_queue_with_id(&request.queue, request.queue_id).await?;
    match consuming.0.router.route(context, queue.shard).await? {
        Route::Local => browse::open_stream(local, context, queue, request).await,
        Route::Remote(leader) => {
            leader.stream_deliveries(context, READ_STREAM, (request, None), &local.budget).await
        }
    }
}

impl Reader {
    /// After an error, the next call connects again.
    async fn next(&mut self) -> Result<Charged<ConsumeResponse>, Error> {
        let is_connected = self.upstream.is_some();
        let (mut responses, mut replaced) = match self.upstream.take() {
            Some(upstream) => upstream,
            None => (
                Box::pin(open(&self.consuming, &self.context, self.request.clone())).await?,
                self.consuming.0.local.leader_replaced(&self.request.queue),
            ),
        };
        let Charged { response: BrowseResponse { batches }, charge } = tokio::select! {
            biased;
            () = self.poll.notified(), if is_connected => {
                // A new call finds the present end of the queue.
                self.is_polled = true;
                return Ok(Charged::free(ConsumeResponse::default()));
            }
            _ = self.partitions.next(), if is_connected => Charged::free(BrowseResponse::default()),
            response = responses.try_next() => match response {
                Ok(Some(response)) => response,
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                // A replica that is being rebuilt lacks the queue too. Connecting again tells which it is.
                _ => return Err(errors::leader_moved()),
            },
            () = &mut replaced => return Err(errors::leader_moved()),
        };
        self.upstream = Some((responses, replaced));
        self.failover.recovered();
        if let Some(last) = batches.last() {
            let next = Choice::Offset(last.first_offset + u64::from(last.count));
            self.request.start = Some(Position { position: Some(next) });
        }
        let is_at_end = is_connected && batches.last().is_some_and(|batch| batch.count == 0);
        let polled = (is_at_end && mem::take(&mut self.is_polled)).then(Polled::default);
        let deliveries = batches.into_iter().filter(|batch| batch.count > 0).map(delivery).collect();
        let response = ConsumeResponse {
            deliveries,
            polled,
            partitions: self.partitions.known,
            ..ConsumeResponse::default()
        };
        Ok(Charged { response, charge })
    }
}

fn delivery(BrowsedBatch { first_offset, count, published_at_ms, batch, .. }: BrowsedBatch) -> DeliveryBatch {
    DeliveryBatch { first_offset, count, attempt: 1, published_at_ms, batch, ..DeliveryBatch::default() }
}
