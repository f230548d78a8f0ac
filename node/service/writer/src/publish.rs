//! The calls of publishers: finds the destination of each, and the node that leads it.

mod resuming;
mod transaction;

use std::sync::Arc;

use prost::Message as _;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{PublishSharesRequest, SendToGroupRequest};
use skein_node_service_base::{
    Admission, Error, NodeHandles, Origin, RequestContext, Requests, Responses, StreamLimit, WriteBacklog,
    errors, failover,
    forwarding::PUBLISH,
    partition::Expansion,
    quota::Quotas,
    resolver::{QueueRef, Resolver},
    router::{Route, Router},
    transactions::Transactions,
};
use skein_proto::{
    features::FeatureLevel,
    schema::node::{
        PublishOpen, PublishRequest, PublishResponse, SendRequest, SendResponse,
        publish_request::Request as Inbound,
    },
};

use self::transaction::ProducerPool;
pub use self::transaction::{RoutedMessages, RunAcks, check_commit};
use crate::{
    atomic,
    destination::{DestinationQuery, ResolvedDestination},
    partitioned::PartitionSender,
    queue_writer::QueueWriter,
    replies::{Replies, ReplyAddress},
    session::PublishSession,
    topic::TopicPublisher,
    traffic,
    write_path::{BatchOrigin, WritePath},
};

/// The calls of publishers. Cheap to clone.
#[derive(Clone)]
pub struct PublishService(Arc<Parts>);

struct Parts {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    expansion: Expansion,
    streams: StreamLimit,
    writer: Arc<QueueWriter>,
    topics: TopicPublisher,
    retained: Admission,
    quotas: Arc<Quotas>,
    replies: Arc<Replies>,
    transactions: Transactions,
    producers: ProducerPool,
}

impl PublishService {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        expansion: &Expansion,
        streams: &StreamLimit,
        quotas: &Arc<Quotas>,
        transactions: &Transactions,
        path: &Arc<WritePath>,
    ) -> Self {
        let writer = Arc::new(QueueWriter::new(handles, expansion, path));
        Self(Arc::new(Parts {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            router: router.clone(),
            expansion: expansion.clone(),
            streams: streams.clone(),
            topics: TopicPublisher {
                handles: Arc::clone(handles),
                router: router.clone(),
                writer: Arc::clone(&writer),
            },
            writer,
            retained: Admission::new(handles.admission.budget_bytes(), WriteBacklog::default()),
            quotas: Arc::clone(quotas),
            replies: Replies::new(handles, router),
            transactions: transactions.clone(),
            producers: ProducerPool::default(),
        }))
    }

    /// Opens a stream of batches to a queue or topic. They are confirmed in order. The first refusal ends the stream,
    /// and so does a change of leader.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn publish(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let permit = self.0.streams.admit(context)?;
        let listed = traffic::list_stream(context, &open);
        Ok(permit.hold_for(traffic::counted(listed, Box::pin(self.open(context, open, batches)).await?)))
    }

    /// Like [`Self::publish`], for clients that cannot fail over by themselves. This node keeps unconfirmed batches and
    /// sends them to the next leader, which stores each once: the client only sees a late confirm.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn publish_across_leaders(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let permit = self.0.streams.admit(context)?;
        let listed = traffic::list_stream(context, &open);
        let responses = Box::pin(resuming::start(self, context, open, batches)).await?;
        Ok(permit.hold_for(traffic::counted(listed, responses)))
    }

    /// Opens the stream of a producer on this node, which fails over by itself. It counts against no limit of streams.
    /// With `is_whole`, `queue` is a first partition, and each batch is spread over all partitions.
    #[boxed]
    pub async fn publish_for_node(
        &self,
        queue: QueueRef,
        is_whole: bool,
        producer_id: u64,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let context = RequestContext::internal();
        let open = PublishOpen { queue: queue.name.clone(), producer_id, ..PublishOpen::default() };
        if is_whole {
            return Ok(self.0.topics.publish_to_partitions(&context, queue.id, open, batches));
        }
        let open = PublishOpen { queue_id: queue.id.get(), partial: true, ..open };
        self.open_queue(&context, queue, open, batches).await
    }

    /// Returns the budget for batches that this node keeps in order to send them again.
    pub fn retained_budget(&self) -> &Admission {
        &self.0.retained
    }

    pub fn replies(&self) -> &Arc<Replies> {
        &self.0.replies
    }

    /// Opens a stream for the shares that another node routes from a topic to the queues of a shard that this node
    /// leads.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    pub async fn store_shares(
        &self,
        context: &RequestContext,
        open: PublishSharesRequest,
        requests: Requests<PublishSharesRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let permit = self.0.streams.admit(context)?;
        Ok(permit.hold_for(self.0.topics.store_shares(context, open, requests).await?))
    }

    /// Like [`Self::send`], for a client: at the rate that its quotas allow, and across leaders if it asks for that.
    pub async fn send_paced(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        traffic::note_send(context, &request);
        let also = request.also.iter().map(|also| &*also.batch);
        let batches: Vec<_> = [&*request.batch].into_iter().chain(also).collect();
        self.0.quotas.pace_briefly(context, &batches).await?;
        let (is_idempotent, attempt) = (request.producer_id != 0, |request| self.send(context, request));
        let sent = failover::call(&self.0.handles, context, request, is_idempotent, attempt).await?;
        context.count_inbound(traffic::messages(sent.confirm.iter().chain(&sent.also)));
        Ok(sent)
    }

    /// Publishes one batch, or one to each of several queues atomically.
    ///
    /// # Errors
    /// See [`Error::effect`] for whether it may be stored.
    pub async fn send(&self, context: &RequestContext, request: SendRequest) -> Result<SendResponse, Error> {
        let Parts { resolver, router, writer, topics, replies, .. } = &*self.0;
        if context.origin == Origin::Peer && ReplyAddress::parse(&request.queue).is_some() {
            return Ok(replies.receive(&request));
        }
        let query = DestinationQuery::of_send(&request);
        if !request.also.is_empty() {
            let first = query.find_queue(resolver, context, &request.queue).await?;
            let local = |request| atomic::send(writer, resolver, &first, request);
            return router.on_shard(context, first.shard, request, local).await;
        }
        match query.find(resolver, context, &request.queue).await? {
            ResolvedDestination::Queue(queue) => self.send_to_queue(context, queue, request).await,
            ResolvedDestination::Partitioned(_) => {
                let send = |request: SendRequest| async move {
                    self.send_to_queue(context, resolver.find_queue(&request.queue).await?, request).await
                };
                Box::pin(self.partitions().send(SendRequest { queue_id: 0, ..request }, &send)).await
            }
            ResolvedDestination::Topic => {
                context.until_deadline(Box::pin(topics.send(context, request))).await
            }
            ResolvedDestination::Reply(address) => {
                let confirm = replies.confirm(&address, request.sequence, request.batch);
                Ok(SendResponse { confirm: Some(Box::pin(confirm).await?), also: Vec::new() })
            }
        }
    }

    /// Publishes dead letters, which have grown by the headers that say where they come from.
    pub async fn send_dead_letters(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let Parts { resolver, router, writer, .. } = &*self.0;
        let send = |request: SendRequest| async move {
            let queue = resolver.find_queue_with_id(&request.queue, request.queue_id).await?;
            match router.route(context, queue.shard).await? {
                Route::Local => writer.send(&queue, request, BatchOrigin::DeadLetters, None).await,
                Route::Remote(leader) => leader.send_dead_letters(context, request).await,
            }
        };
        // A batch with `routed` was put together for one queue.
        match resolver.known_partitions(&request.queue).filter(|_| request.routed.is_none()) {
            Some(_) => Box::pin(self.partitions().send(SendRequest { queue_id: 0, ..request }, &send)).await,
            None => send(request).await,
        }
    }

    /// Publishes redriven messages that only one consumer group gets. The cluster must have feature level 7.
    pub async fn send_to_group(
        &self,
        context: &RequestContext,
        request: SendRequest,
        group: &str,
    ) -> Result<SendResponse, Error> {
        let Parts { resolver, router, writer, .. } = &*self.0;
        if resolver.with_catalog(|catalog| catalog.feature_level() < FeatureLevel::GROUP_REDRIVE) {
            // The node that sends knows of the level already.
            resolver.catch_up_catalog().await;
        }
        let send = |request: SendRequest| async move {
            let queue = resolver.find_queue_with_id(&request.queue, request.queue_id).await?;
            match router.route(context, queue.shard).await? {
                Route::Local => writer.send(&queue, request, BatchOrigin::Redrive, Some(group)).await,
                Route::Remote(leader) => {
                    let (send, group) = (request.encode_to_vec().into(), group.to_owned());
                    leader.call(context, SendToGroupRequest { send, group }).await
                }
            }
        };
        match resolver.known_partitions(&request.queue).filter(|_| request.routed.is_none()) {
            Some(_) => Box::pin(self.partitions().send(SendRequest { queue_id: 0, ..request }, &send)).await,
            None => send(request).await,
        }
    }

    async fn send_to_queue(
        &self,
        context: &RequestContext,
        queue: QueueRef,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let Parts { resolver, router, writer, .. } = &*self.0;
        let is_by_name = request.queue_id == 0 && request.routed.is_none();
        let local = |request| writer.send(&queue, request, BatchOrigin::Publisher, None);
        let sent = router.on_shard(context, queue.shard, request, local).await;
        if is_by_name { resolver.recheck(&queue.name, queue.id, sent).await } else { sent }
    }

    async fn open(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let Parts { resolver, topics, replies, .. } = &*self.0;
        match DestinationQuery::of_stream(&open).find(resolver, context, &open.queue).await? {
            ResolvedDestination::Queue(queue) => self.open_queue(context, queue, open, batches).await,
            ResolvedDestination::Partitioned(partitions) => {
                Err(errors::is_partitioned(&open.queue, partitions))
            }
            ResolvedDestination::Topic => Ok(topics.publish(context, open, batches)),
            ResolvedDestination::Reply(address) => Ok(replies.stream(address, batches)),
        }
    }

    async fn open_queue(
        &self,
        context: &RequestContext,
        queue: QueueRef,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let Parts { handles, router, writer, .. } = &*self.0;
        match router.route(context, queue.shard).await? {
            Route::Local => PublishSession::open(handles, writer, queue, open, batches).await,
            Route::Remote(leader) => {
                leader
                    .stream(
                        context,
                        PUBLISH,
                        (PublishRequest { request: Some(Inbound::Open(open)) }, batches),
                    )
                    .await
            }
        }
    }

    fn partitions(&self) -> PartitionSender<'_> {
        let Parts { handles, resolver, expansion, .. } = &*self.0;
        PartitionSender { resolver, expansion, random: handles.connections.env().random() }
    }
}
