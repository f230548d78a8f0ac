//! Takes a topic's messages to one queue: to its shard here, or over a forwarded stream to the node that leads it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture};
use prost::Message;
use skein_node_env::tasks;
use skein_node_raft::{ProposeError, RaftGroup};
use skein_node_service_base::{
    Admission, Error, RequestContext, Responses, errors,
    forwarding::{PUBLISH, Remote},
    resolver::QueueRef,
    router::{Route, Router},
};
use skein_proto::{
    limits,
    schema::node::{
        Confirm, PublishBatch, PublishOpen, PublishRequest, PublishResponse, Reason, Routed, RoutedBatch,
        publish_request::Request as Outbound,
    },
};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    queue_writer::{self, QueueWriter, Submission},
    write_path::BatchOrigin,
};

/// The most batches queued for the stream.
const REQUESTS_MAX: usize = 16;

/// How long the other node may take to open the stream.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(5);

/// A batch that another node has yet to answer. Its bytes count as in flight until then, whether or not a caller waits.
pub(super) struct ForwardedBatch {
    reply: oneshot::Sender<Result<Confirm, Error>>,
    _permit: OwnedSemaphorePermit,
}

pub(super) type ConfirmFuture = BoxFuture<'static, Result<Confirm, Error>>;

/// Opens the targets of one publisher.
pub(super) struct Connector {
    pub context: RequestContext,
    pub router: Router,
    pub writer: Arc<QueueWriter>,
    /// The budget for batches that are in flight to other nodes.
    pub forwarded: Admission,
}

/// One queue of a topic.
pub(super) enum Target {
    /// This node leads the queue's shard.
    Local {
        writer: Arc<QueueWriter>,
        group: Arc<RaftGroup>,
        queue: Box<QueueRef>,
        producer: u64,
        partitions: u32,
    },
    /// Another node does.
    Remote(Upstream<PublishRequest>),
}

/// A forwarded stream on which each request gets one confirm.
pub(super) struct Upstream<Q> {
    admission: Admission,
    requests: mpsc::Sender<Q>,
    /// The requests that wait for an answer, in their order.
    waiting: mpsc::Sender<ForwardedBatch>,
}

impl Connector {
    /// Opens a queue, or one of this many partitions. Also returns which messages it has of the producer's newest
    /// batches. Once a partition knows of that many, it takes nothing that was spread over fewer.
    pub(super) async fn open(
        &self,
        queue: QueueRef,
        producer: u64,
        partitions: u32,
    ) -> Result<(Target, Vec<RoutedBatch>), Error> {
        match self.router.route(&self.context, queue.shard).await? {
            Route::Local => {
                let group = Arc::clone(self.writer.prepare(&queue, partitions).await?);
                let stored = queue_writer::routed_by(&group, &queue, producer);
                let (writer, queue) = (Arc::clone(&self.writer), Box::new(queue));
                Ok((Target::Local { writer, group, queue, producer, partitions }, stored))
            }
            Route::Remote(leader) => {
                let open = PublishOpen {
                    queue: queue.name,
                    producer_id: producer,
                    partitions,
                    ..PublishOpen::default()
                };
                let open = PublishRequest { request: Some(Outbound::Open(open)) };
                let (upstream, stored) = self.connect(&leader, PUBLISH, open).await?;
                Ok((Target::Remote(upstream), stored))
            }
        }
    }

    /// Opens a stream to a leader. Also returns the batches that its first response reports as already stored.
    pub(super) async fn connect<Q: Message + 'static>(
        &self,
        leader: &Remote,
        method: &'static str,
        open: Q,
    ) -> Result<(Upstream<Q>, Vec<RoutedBatch>), Error> {
        let (requests, outbound) = mpsc::channel(REQUESTS_MAX);
        let connecting = async {
            let mut responses: Responses<PublishResponse> =
                leader.stream(&self.context, method, (open, ReceiverStream::new(outbound).boxed())).await?;
            let first = responses.try_next().await?;
            Ok::<_, Error>((responses, first.and_then(|first| first.opened)))
        };
        let connected = tokio::time::timeout(CONNECT_WAIT_MAX, connecting).await;
        let (responses, opened) = connected.map_err(|_| errors::no_leader(leader.target.1))??;
        let (waiting, to_answer) = mpsc::channel(limits::PRODUCER_BATCHES_IN_FLIGHT_MAX);
        tasks::spawn(answer(responses, to_answer));
        let upstream = Upstream { admission: self.forwarded.clone(), requests, waiting };
        Ok((upstream, opened.unwrap_or_default().routed))
    }
}

impl Target {
    /// Sends the queue's share of a batch, in the order of the calls. Its bytes are taken from a budget until the
    /// outcome is known.
    pub(super) async fn send(
        &self,
        sequence: u64,
        batch: Bytes,
        routed: Routed,
    ) -> Result<ConfirmFuture, Error> {
        match self {
            Self::Local { writer, group, queue, producer, partitions } => {
                let submission = Submission {
                    producer: *producer,
                    sequence,
                    batch,
                    routed: Some(routed),
                    partitions: *partitions,
                    ignores_ids: false,
                    origin: BatchOrigin::Publisher,
                };
                let outcome = writer.submit(group, queue, submission, None).await?;
                let name = queue.name.clone();
                let confirm = async move {
                    let outcome = outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
                    queue_writer::confirm(sequence, outcome, &name)
                };
                Ok(confirm.boxed())
            }
            Self::Remote(upstream) => {
                let bytes = batch.len();
                let batch = PublishBatch { sequence, batch, routed: Some(routed) };
                upstream.send(PublishRequest { request: Some(Outbound::Batch(batch)) }, bytes).await
            }
        }
    }
}

impl<Q> Upstream<Q> {
    /// Sends a request, in the order of the calls. Its bytes are taken from a budget until the outcome is known.
    pub(super) async fn send(&self, request: Q, bytes: usize) -> Result<ConfirmFuture, Error> {
        let permit = self.admission.admit(bytes).await.map_err(errors::from_over_budget)?;
        let (reply, outcome) = oneshot::channel();
        // If the stream has ended, the reply is dropped, here or by the answering task, which tells the caller.
        if self.waiting.send(ForwardedBatch { reply, _permit: permit }).await.is_ok() {
            let _ = self.requests.send(request).await;
        }
        let confirm = async move {
            let unknown = |_| Err(errors::from_propose(ProposeError::OutcomeUnknown));
            outcome.await.unwrap_or_else(unknown)
        };
        Ok(confirm.boxed())
    }
}

/// Whether a queue was deleted a moment ago, with its bindings. Its share is dropped then.
pub fn is_not_found(error: &Error) -> bool {
    error.reason_code() == Some(Reason::QueueNotFound)
}

/// Hands out the answers of another node. When the stream ends, the batches without an answer fail for the same reason.
async fn answer(mut responses: Responses<PublishResponse>, mut waiting: mpsc::Receiver<ForwardedBatch>) {
    let ended = loop {
        match responses.try_next().await {
            Ok(Some(response)) => {
                for confirm in response.confirms {
                    let Some(next) = waiting.recv().await else { return };
                    // Fails when the publisher is gone.
                    let _ = next.reply.send(Ok(confirm));
                }
            }
            Ok(None) => break errors::leader_moved(),
            Err(error) => break error,
        }
    };
    while let Some(next) = waiting.recv().await {
        let _ = next.reply.send(Err(ended.clone()));
    }
}
