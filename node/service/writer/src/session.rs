//! A publish stream on the leader: batches in, confirms out, in order.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use skein_node_core::batch::Allowances;
use skein_node_env::tasks;
use skein_node_raft::{ProposeError, RaftGroup};
use skein_node_service_base::{
    Error, NodeHandles, Requests, Responses, errors,
    in_flight::{self, InFlight, Outcomes},
    resolver::QueueRef,
};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits,
    runtime::WhenWoken,
    schema::node::{
        Confirm, PublishBatch, PublishOpen, PublishOpened, PublishRequest, PublishResponse, Routed,
        publish_request::Request as Inbound,
    },
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    queue_writer::{QueueWriter, Submission, confirm, routed_by},
    write_path::{BatchOrigin, PendingOutcome},
};

/// The most responses queued for a client that has not read them yet. Further confirms gather in the next response.
const RESPONSES_MAX: usize = 16;

/// The most confirms in one response.
const CONFIRMS_PER_RESPONSE_MAX: usize = limits::PRODUCER_BATCHES_IN_FLIGHT_MAX;

/// Sends the responses of a publish stream.
pub(super) type Confirms = mpsc::Sender<Result<PublishResponse, Error>>;

/// A batch on its way.
struct Pending {
    sequence: u64,
    queue: Arc<str>,
    outcome: PendingOutcome,
}

impl Future for Pending {
    /// Not the outcome itself, which is several times as large, and would be moved along with every batch.
    type Output = Result<Confirm, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = self.outcome.poll_unpin(cx);
        outcome.map(|outcome| {
            confirm(self.sequence, outcome.unwrap_or(Err(ProposeError::OutcomeUnknown)), &self.queue)
        })
    }
}

/// One open publish stream.
pub(super) struct PublishSession {
    node: NodeId,
    stopping: watch::Receiver<bool>,
    writer: Arc<QueueWriter>,
    group: Arc<RaftGroup>,
    queue: QueueRef,
    producer: u64,
    partitions: u32,
    origin: BatchOrigin,
}

impl PublishSession {
    /// Serves a publish stream for a queue whose shard this node leads.
    pub(super) async fn open(
        handles: &NodeHandles,
        writer: &Arc<QueueWriter>,
        queue: QueueRef,
        open: PublishOpen,
        inbound: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let PublishOpen { producer_id: producer, partitions, .. } = open;
        let group = Arc::clone(writer.prepare(&queue, partitions).await?);
        writer.path().check_stream(&group, Some(&queue))?;
        let routed = if partitions == 0 { Vec::new() } else { routed_by(&group, &queue, producer) };
        let message_bytes_max =
            Allowances::new(None, group.feature_level()).bytes_max(writer.message_bytes_max, false);
        let opened = PublishOpened { routed, ..opened(queue.shard, message_bytes_max) };
        let (pending, waiting) = in_flight::channel(limits::PRODUCER_BATCHES_IN_FLIGHT_MAX);
        let responses = answers(opened, waiting);
        let origin = if open.partial { BatchOrigin::PartialPublisher } else { BatchOrigin::Publisher };
        let (node, stopping, writer) = (handles.node, handles.stopping.clone(), Arc::clone(writer));
        tasks::spawn(
            Self { node, stopping, writer, group, queue, producer, partitions, origin }
                .take(inbound, pending),
        );
        Ok(responses)
    }

    /// Takes batches until the client ends the stream, one is refused, or this node stops leading.
    async fn take(self, mut inbound: Requests<PublishRequest>, pending: InFlight<Pending>) {
        let refused = tokio::select! {
            biased;
            refused = WhenWoken::new(self.must_end()) => Some(refused),
            // A batch was refused, or the client is gone.
            () = pending.closed() => None,
            refused = self.take_batches(&mut inbound, &pending) => refused,
        };
        if let Some(error) = refused {
            pending.end_with(Err(error));
        }
    }

    async fn take_batches(
        &self,
        inbound: &mut Requests<PublishRequest>,
        pending: &InFlight<Pending>,
    ) -> Option<Error> {
        let queue = Arc::<str>::from(self.queue.name.as_str());
        // No more batches are taken from a client that reads no confirms.
        while pending.wait_for_capacity().await {
            let PublishBatch { sequence, batch, routed } = match next_batch(inbound).await {
                Ok(batch) => batch?,
                Err(refused) => return Some(refused),
            };
            match self.submit(sequence, batch, routed).await {
                Ok(outcome) => pending.push(Pending { sequence, queue: Arc::clone(&queue), outcome }),
                Err(refused) => return Some(refused),
            }
        }
        None
    }

    async fn submit(
        &self,
        sequence: u64,
        batch: Bytes,
        routed: Option<Routed>,
    ) -> Result<PendingOutcome, Error> {
        let Self { producer, partitions, origin, .. } = *self;
        let ignores_ids = false;
        let submission = Submission { producer, sequence, batch, routed, partitions, ignores_ids, origin };
        self.writer.submit(&self.group, &self.queue, submission, None).await
    }

    async fn must_end(&self) -> Error {
        let mut leadership = self.group.leadership();
        let mut stopping = self.stopping.clone();
        let node = self.node;
        tokio::select! {
            _ = leadership.wait_for(|now| now.leader != Some(node)) => errors::leader_moved(),
            _ = stopping.wait_for(|stopping| *stopping) => errors::shutting_down(),
        }
    }
}

/// Returns the next batch of a stream; `None` if the client has ended it.
pub(crate) async fn next_batch(
    inbound: &mut Requests<PublishRequest>,
) -> Result<Option<PublishBatch>, Error> {
    match inbound.next().await {
        Some(PublishRequest { request: Some(Inbound::Batch(batch)) }) => Ok(Some(batch)),
        Some(_) => {
            let message = "a publish stream opens once; what follows are batches";
            Err(errors::wrong_first_message(message))
        }
        None => Ok(None),
    }
}

/// Answers batches in order, combining all whose outcome is known. The first refused batch ends the stream. The task
/// that reads the responses does this, which saves each confirm a wake-up.
fn answers(opened: PublishOpened, waiting: Outcomes<Pending>) -> Responses<PublishResponse> {
    let (mut waiting, mut refusal) = (Some(waiting), None);
    let next = move |cx: &mut Context<'_>| {
        let mut confirms = Vec::new();
        while confirms.len() < CONFIRMS_PER_RESPONSE_MAX
            && let Some(outcomes) = &mut waiting
        {
            let outcome = match outcomes.poll_next(cx) {
                Poll::Ready(outcome) => outcome,
                Poll::Pending if confirms.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            };
            match outcome.transpose() {
                Ok(Some(confirmed)) => confirms.push(confirmed),
                end => (waiting, refusal) = (None, end.err()),
            }
        }
        Poll::Ready(match confirms.is_empty() {
            true => refusal.take().map(Err),
            false => Some(Ok(PublishResponse { opened: None, confirms })),
        })
    };
    let first = PublishResponse { opened: Some(opened), confirms: Vec::new() };
    stream::iter([Ok(first)]).chain(stream::poll_fn(next)).boxed()
}

/// Returns the limits that the first response of a stream tells.
pub(super) fn opened(shard: ShardId, message_bytes_max: usize) -> PublishOpened {
    PublishOpened {
        shard_id: shard.get(),
        message_bytes_max: message_bytes_max as u64,
        batch_bytes_max: limits::BATCH_BYTES_MAX as u64,
        batch_messages_max: limits::BATCH_MESSAGES_MAX as u32,
        is_topic: false,
        routed: Vec::new(),
    }
}

/// Creates the responses of a publish stream, with the first one already in it.
pub(super) fn respond(opened: PublishOpened) -> (Confirms, Responses<PublishResponse>) {
    let (responses, stream) = mpsc::channel(RESPONSES_MAX);
    // Cannot fail: the channel is empty and its receiver is here.
    let _ = responses.try_send(Ok(PublishResponse { opened: Some(opened), confirms: Vec::new() }));
    (responses, ReceiverStream::new(stream).boxed())
}
