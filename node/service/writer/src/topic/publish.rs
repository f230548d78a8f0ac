//! Publishing to a topic: each batch goes to the queues that want any of it, and is confirmed when all of them have it.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future};
use sha2::{Digest as _, Sha256};
use skein_node_core::batch::{self, CheckedBatch, Fields, MessageLimits};
use skein_node_env::tasks;
use skein_node_peer::forward::PublishSharesRequest;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, Requests, Responses, errors,
    partition::EXPANSIONS_MAX,
    resolver::Resolver,
    router::{Route, Router},
    topic_routing::entry_shard,
};
use skein_proto::{
    ids::{ProducerId, QueueId, ShardId},
    limits,
    schema::node::{
        Confirm, PublishBatch, PublishOpen, PublishOpened, PublishRequest, PublishResponse, Reason,
        SendRequest, SendResponse,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    fan_out::FanOut,
    queue_sink::QueueSink,
    shard_sinks::{QueueShares, ShardSinks},
    shard_writer::ShardWriter,
    target::{ConfirmFuture, Connector},
    unconfirmed::ConfirmedCount,
};
use crate::{
    queue_writer::{self, QueueWriter},
    session::{self, Confirms},
};

/// Publishes to topics. Any node can do so.
pub(crate) struct TopicPublisher {
    pub handles: Arc<NodeHandles>,
    pub router: Router,
    pub writer: Arc<QueueWriter>,
}

/// Routes one producer's batches to the queues of a topic.
struct TopicSession {
    handles: Arc<NodeHandles>,
    connector: Arc<Connector>,
    topic: String,
    /// The producer's id with the topic's queues.
    producer: u64,
    mandatory: bool,
    shards: ShardSinks,
    /// The queues that `shards` does not reach.
    sinks: BTreeMap<QueueId, QueueSink>,
    /// The one queue that gets every message, whatever the topic.
    only: Option<QueueId>,
    /// The catalog's revision when the sinks were last checked.
    revision: u64,
}

/// The ways that the shares of a batch take.
#[derive(Default)]
struct Plan {
    by_shard: BTreeMap<ShardId, QueueShares>,
    by_queue: QueueShares,
}

/// The answers to wait for.
#[derive(Default)]
struct SentShares {
    confirmed: Vec<ConfirmFuture>,
    /// Whether a shard got the shares of several queues.
    has_shared_answer: bool,
}

impl TopicPublisher {
    /// Publishes one batch.
    pub(crate) async fn send(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let SendRequest { queue: topic, producer_id, sequence, batch, mandatory, .. } = request;
        for _ in 1..EXPANSIONS_MAX {
            let mut session = self.session(context, topic.clone(), producer_id, mandatory);
            match session.route(sequence, batch.clone()).await?.await {
                Err(error) if error.reason_code() == Some(Reason::PartitionsChanged) => {
                    Resolver::new(&self.handles).catch_up_catalog().await;
                }
                confirm => return Ok(SendResponse { confirm: Some(confirm?), also: Vec::new() }),
            }
        }
        Err(errors::partly_stored(&errors::partitions_changed(&topic)))
    }

    /// Serves a publish stream.
    pub(crate) fn publish(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        inbound: Requests<PublishRequest>,
    ) -> Responses<PublishResponse> {
        self.serve(self.session(context, open.queue, open.producer_id, open.mandatory), inbound)
    }

    /// Serves a publish stream as a topic would that is bound to one partitioned queue, given by its first partition.
    pub(crate) fn publish_to_partitions(
        &self,
        context: &RequestContext,
        queue: QueueId,
        open: PublishOpen,
        inbound: Requests<PublishRequest>,
    ) -> Responses<PublishResponse> {
        let session = self.session(context, open.queue, open.producer_id, open.mandatory);
        self.serve(TopicSession { only: Some(queue), ..session }, inbound)
    }

    /// Serves a stream of shares that another node has routed to a shard which this node leads.
    pub(crate) async fn store_shares(
        &self,
        context: &RequestContext,
        open: PublishSharesRequest,
        requests: Requests<PublishSharesRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let shard = ShardId::new(open.shard_id);
        let Route::Local = self.router.route(context, shard).await? else {
            return Err(errors::not_leader(self.handles.node));
        };
        Ok(ShardWriter::open(&self.handles, &self.writer, shard, open.producer_id)?.serve(requests))
    }

    fn serve(&self, session: TopicSession, inbound: Requests<PublishRequest>) -> Responses<PublishResponse> {
        let opened = session::opened(
            entry_shard(&session.topic, self.handles.shard_count),
            self.handles.message_bytes_max,
        );
        let (responses, stream) = session::respond(PublishOpened { is_topic: true, ..opened });
        let (pending, waiting) = mpsc::channel(limits::PRODUCER_BATCHES_IN_FLIGHT_MAX);
        tasks::spawn(answer(waiting, responses, session.shards.confirmed_count()));
        tasks::spawn(session.take(inbound, pending));
        stream
    }

    fn session(
        &self,
        context: &RequestContext,
        topic: String,
        producer: u64,
        mandatory: bool,
    ) -> TopicSession {
        let connector = Arc::new(Connector {
            context: context.delegated(),
            router: self.router.clone(),
            writer: Arc::clone(&self.writer),
            forwarded: self.handles.passing_on.clone(),
        });
        let handles = Arc::clone(&self.handles);
        let producer = producer_at(&topic, producer);
        TopicSession {
            shards: ShardSinks::new(&handles, &connector, producer),
            handles,
            connector,
            topic,
            producer,
            mandatory,
            sinks: BTreeMap::new(),
            only: None,
            revision: 0,
        }
    }
}

impl TopicSession {
    /// Takes batches until the client ends the stream, one is refused, or the node stops.
    async fn take(mut self, mut inbound: Requests<PublishRequest>, pending: mpsc::Sender<ConfirmFuture>) {
        let mut stopping = self.handles.stopping.clone();
        let refused = tokio::select! {
            refused = self.take_batches(&mut inbound, &pending) => refused,
            _ = stopping.wait_for(|stopping| *stopping) => Some(errors::shutting_down()),
            () = pending.closed() => None,
        };
        if let Some(error) = refused {
            // Fails when the client is gone.
            let _ = pending.send(future::ready(Err(error)).boxed()).await;
        }
    }

    async fn take_batches(
        &mut self,
        inbound: &mut Requests<PublishRequest>,
        pending: &mpsc::Sender<ConfirmFuture>,
    ) -> Option<Error> {
        loop {
            // Reserve capacity first, so that no more batches are taken from a client that reads no confirms.
            let permit = pending.reserve().await.ok()?;
            let PublishBatch { sequence, batch, .. } = match session::next_batch(inbound).await {
                Ok(batch) => batch?,
                Err(refused) => return Some(refused),
            };
            match self.route(sequence, batch).await {
                Ok(confirmed) => permit.send(confirmed),
                Err(refused) => return Some(refused),
            }
        }
    }

    /// Sends a batch to the queues that want any of it, and returns a future of its confirm. Batches reach each queue
    /// in the order of the calls.
    async fn route(&mut self, sequence: u64, batch: Bytes) -> Result<ConfirmFuture, Error> {
        let deliver_at_ms_max = self.handles.clock.wall_ms() + limits::DELAY_MS_MAX;
        let limits =
            MessageLimits { deliver_at_ms_max, ..MessageLimits::up_to(self.handles.message_bytes_max) };
        let allowances = batch::Allowances::new(None, self.handles.groups.catalog().feature_level());
        let CheckedBatch { count, .. } =
            batch::check_with(&batch, &limits, allowances).map_err(errors::from_batch)?;
        if self.producer != 0 && sequence == 0 {
            return Err(errors::no_sequence());
        }
        if self.only.is_none() && self.connector.router.may_miss_changes() {
            self.connector.router.check_catalog().await?;
        }
        let mut fan_out = self.fan_out(batch).await?;
        let unrouted = fan_out.unrouted;
        if self.mandatory && unrouted > 0 {
            return Err(not_routed(&self.topic, unrouted));
        }
        let plan = self.plan(&mut fan_out)?;
        let mut sent = SentShares::default();
        match self.send(sequence, &fan_out, plan, &mut sent).await {
            Ok(()) => {}
            Err(refused) if sent.confirmed.is_empty() => return Err(refused),
            Err(refused) => return Err(partly(refused)),
        }
        let SentShares { confirmed, has_shared_answer } = sent;
        if unrouted > 0 {
            super::UNROUTED.add(&self.topic, unrouted, self.handles.clock.monotonic());
        }
        let is_whole = confirmed.len() < 2 && !has_shared_answer;
        let is_found_again = is_whole || self.producer != 0;
        let queue_confirms = future::join_all(confirmed);
        let confirm = async move {
            let confirms = queue_confirms.await.into_iter().collect::<Result<Vec<_>, Error>>();
            let confirms = confirms.map_err(|refused| match refused.reason_code() {
                // If the batch is sent again, it is spread over all partitions that there are, except for the messages
                // that some of them have already.
                Some(Reason::PartitionsChanged) if is_found_again => refused,
                _ if is_whole => refused,
                _ => partly(refused),
            })?;
            let duplicate = !confirms.is_empty() && confirms.iter().all(|confirm| confirm.duplicate);
            let routed_copies = confirms.iter().map(|confirm| confirm.routed_copies).sum();
            Ok(Confirm {
                sequence,
                count,
                duplicate,
                routed_copies,
                unrouted_messages: unrouted,
                ..Confirm::default()
            })
        };
        Ok(confirm.boxed())
    }

    async fn send(
        &mut self,
        sequence: u64,
        batch: &FanOut,
        plan: Plan,
        sent: &mut SentShares,
    ) -> Result<(), Error> {
        let Plan { by_shard, mut by_queue } = plan;
        self.shards.begin_batch(&by_shard).await?;
        for (shard, queues) in by_shard {
            if self.shards.reaches(shard) {
                sent.has_shared_answer |= queues.len() > 1;
                self.shards.send(shard, (sequence, batch), queues, &mut sent.confirmed).await?;
            } else {
                by_queue.extend(queues);
            }
        }
        for (queue, selection) in by_queue {
            // `None` if the queue was deleted a moment ago, with its bindings.
            if let Some(sink) = self.sink(queue).await? {
                sink.send(sequence, batch, &selection.indexes(), &mut sent.confirmed).await?;
            }
        }
        Ok(())
    }

    /// Returns the sink of a queue; `None` if the queue does not exist any more.
    async fn sink(&mut self, queue: QueueId) -> Result<Option<&mut QueueSink>, Error> {
        if !self.sinks.contains_key(&queue) {
            let Some(sink) =
                QueueSink::open(&self.handles.groups, &self.connector, queue, self.producer).await?
            else {
                return Ok(None);
            };
            self.sinks.insert(queue, sink);
        }
        Ok(self.sinks.get_mut(&queue))
    }

    /// Divides a batch as the topic routes now. Drops the sinks of queues that can get nothing any more.
    async fn fan_out(&mut self, batch: Bytes) -> Result<FanOut, Error> {
        if let Some(queue) = self.only {
            return Ok(FanOut::for_queue(batch, queue));
        }
        let (catalog, tables) = (self.handles.groups.catalog().replica(), &self.handles.routing_tables);
        let only_filters = catalog.with_catalog(|catalog| {
            let declaration = catalog.topic_declaration(&self.topic);
            if declaration.ok_or_else(|| errors::topic_not_found(&self.topic))?.internal {
                return Err(is_internal(&self.topic));
            }
            let table = catalog
                .topic(&self.topic)
                .filter(|topic| catalog.declared_bindings(topic.id).is_none())
                .filter(|topic| tables.alternate(catalog, &topic.name).is_none())
                .map(|topic| tables.filters(catalog, topic));
            if std::mem::replace(&mut self.revision, catalog.revision()) != catalog.revision() {
                self.shards.forget_confirmed();
                self.sinks.retain(|&queue, _| match &table {
                    Some(table) => table.names(queue),
                    None => catalog.queue_name(queue).is_some(),
                });
            }
            Ok(table)
        })?;
        // The catalog is locked for one message at a time, and not at all for a topic that has only filters.
        let fan_out = FanOut::in_slices(batch, |message, queues| match &only_filters {
            Some(table) => table.queues_of(&Fields::of(message), queues),
            None => {
                catalog.with_catalog(|catalog| tables.route(catalog, &self.topic, message, queues));
            }
        });
        Ok(fan_out.await)
    }

    /// Takes the shares out of a divided batch, and sorts them by their ways. Refuses a batch that a queue with
    /// compaction would refuse, before any other queue has stored its share.
    fn plan(&self, fan_out: &mut FanOut) -> Result<Plan, Error> {
        let catalog = self.handles.groups.catalog().replica();
        let mut plan = Plan::default();
        for (queue, selection) in std::mem::take(&mut fan_out.selections) {
            let found = catalog.with_catalog(|catalog| {
                let known = catalog.queue(catalog.queue_name(queue)?)?;
                let compacted = known.settings.compaction.as_ref().and_then(|_| catalog.target_name(queue));
                Some(((known.settings.partitions == 0).then_some(known.shard), compacted.map(str::to_owned)))
            });
            // `None` if the queue was deleted a moment ago, with its bindings.
            let Some((shard, compacted)) = found else { continue };
            if let Some(name) = compacted
                && let Some(index) = selection
                    .indexes()
                    .into_iter()
                    .find(|index| fan_out.fields(*index).compaction_key().is_none())
            {
                return Err(queue_writer::no_key(index as usize, &name));
            }
            match shard {
                Some(shard) => plan.by_shard.entry(shard).or_default().push((queue, selection)),
                None => plan.by_queue.push((queue, selection)),
            }
        }
        Ok(plan)
    }
}

pub(crate) fn not_routed(topic: &str, unrouted: u32) -> Error {
    let message = format!(
        "topic {topic:?} has no binding and no alternate queue for {unrouted} of the messages, and the publisher asked \
         to be told; nothing of the batch was stored. Bind a queue ({}), name an alternate \
         queue, or publish without mandatory",
        errors::command("topic bind", topic, "QUEUE")
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::NotRouted, message)
}

/// Returns the producer id to use with a topic's queues. It is different for each topic, so that a producer that
/// publishes to several topics, or to a queue as well, has separate sequences in each of them. 0 if the producer asks
/// for no deduplication. It depends on the topic's name and not on its id: batches published before the topic was
/// deleted and created again may be sent again after that.
fn producer_at(topic: &str, producer: u64) -> u64 {
    if producer == 0 {
        return 0;
    }
    let topic = Sha256::digest(topic);
    let topic = u64::from_le_bytes(*topic.first_chunk().expect("a SHA-256 has 32 bytes"));
    ProducerId::mixed([producer, topic]).get()
}

fn is_internal(topic: &str) -> Error {
    let message = format!("topic {topic:?} is internal: only other topics and dead letters reach it");
    Error::new(ErrorKind::PermissionDenied, Reason::Reserved, message)
}

/// Translates the refusal of one queue when others may have their share. A temporary refusal must not suggest that
/// nothing was stored. Any other, such as that the queue is full, keeps its reason.
fn partly(refused: Error) -> Error {
    match refused.reason_code() {
        Some(
            Reason::NoLeader
            | Reason::NotLeader
            | Reason::OverBudget
            | Reason::DiskFull
            | Reason::ShuttingDown
            | Reason::Busy
            | Reason::TooMany
            | Reason::PartitionsChanged,
        ) => errors::partly_stored(&refused),
        _ => refused.with_unknown_effect(),
    }
}

/// Answers batches in order, combining all whose outcome is known. The first refused batch ends the stream.
async fn answer(waiting: mpsc::Receiver<ConfirmFuture>, responses: Confirms, confirmed: ConfirmedCount) {
    let max = limits::PRODUCER_BATCHES_IN_FLIGHT_MAX;
    let mut outcomes = ReceiverStream::new(waiting).buffered(max).ready_chunks(max);
    while let Some(chunk) = outcomes.next().await {
        let mut confirms = Vec::with_capacity(chunk.len());
        let mut refused = None;
        for outcome in chunk {
            match outcome {
                Ok(confirm) if refused.is_none() => confirms.push(confirm),
                Ok(_) => {}
                Err(error) if error.reason_code() == Some(Reason::PartitionsChanged) => {
                    refused = refused.or_else(|| Some(errors::partly_stored(&error)));
                }
                Err(error) => refused = refused.or(Some(error)),
            }
        }
        confirmed.add(confirms.len());
        let response = PublishResponse { opened: None, confirms };
        if !response.confirms.is_empty() && responses.send(Ok(response)).await.is_err() {
            return;
        }
        if let Some(error) = refused {
            let _ = responses.send(Err(error)).await;
            return;
        }
    }
}
