//! Publishing to queues, partitioned queues and topics, through any node.

mod atomic;
mod destination;
mod partitioned;
mod queue_writer;
mod replies;
mod resuming;
mod session;
mod shared;
mod topic;
mod traffic;
mod transaction;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{PublishSharesRequest, SendToGroupRequest};
use skein_node_service_base::{
    Admission, Error, NodeHandles, Origin, RequestContext, Requests, Responses, StreamLimit, WriteBacklog,
    errors,
    forwarding::PUBLISH,
    partition::Expansion,
    quota::Quotas,
    resolver::{QueueRef, Resolver},
    router::{Route, Router},
    transactions::Transactions,
};
use skein_proto::{
    features::FeatureLevel,
    limits, names,
    node::{
        PublishOpen, PublishRequest, PublishResponse, SendRequest, SendResponse,
        publish_request::Request as Inbound,
    },
};

pub(crate) use self::transaction::{RoutedMessages, RunAcks, check_commit};
use self::{
    destination::{DestinationQuery, ResolvedDestination, internal_topic},
    partitioned::PartitionSender,
    queue_writer::{QueueWriter, Source},
    replies::{Replies, ReplyAddress},
    session::Session,
    shared::SharedProducers,
    topic::TopicPublisher,
    transaction::ProducerPool,
};
pub use self::{
    replies::ReplyMailbox,
    shared::{PublishOutcomes, Publisher, Refusal},
    topic::UNROUTED,
};

/// The calls of publishers. Cheap to clone.
#[derive(Clone)]
pub(super) struct PublishService(Arc<Parts>);

struct Parts {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    expansion: Expansion,
    streams: StreamLimit,
    writer: Arc<QueueWriter>,
    topics: TopicPublisher,
    /// The budget for batches that this node keeps in order to send them again.
    retained: Admission,
    shared: SharedProducers,
    replies: Arc<Replies>,
    transactions: Transactions,
    producers: ProducerPool,
}

impl PublishService {
    pub(super) fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        expansion: &Expansion,
        streams: &StreamLimit,
        quotas: &Arc<Quotas>,
        transactions: &Transactions,
    ) -> Self {
        let writer = Arc::new(QueueWriter::new(handles, expansion, quotas));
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
            shared: SharedProducers::new(handles),
            replies: Replies::new(handles, router),
            transactions: transactions.clone(),
            producers: ProducerPool::default(),
        }))
    }

    /// Returns why the shared producers make their publishers wait, if they do.
    pub(super) fn pressure(&self) -> Option<&'static str> {
        self.0.shared.pressure()
    }

    /// Opens a stream of batches to a queue or topic. They are confirmed in order. The first refusal ends the stream,
    /// and so does a change of leader.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub(super) async fn publish(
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
    pub(super) async fn publish_across_leaders(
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

    /// Opens a stream for the shares that another node routes from a topic to the queues of a shard that this node
    /// leads.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    pub(super) async fn store_shares(
        &self,
        context: &RequestContext,
        open: PublishSharesRequest,
        requests: Requests<PublishSharesRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let permit = self.0.streams.admit(context)?;
        Ok(permit.hold_for(self.0.topics.store_shares(context, open, requests).await?))
    }

    /// Like [`Self::send`], at the rate that the caller's quotas allow.
    pub(super) async fn send_paced(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        traffic::note_send(context, &request);
        let also = request.also.iter().map(|also| &*also.batch);
        let batches: Vec<_> = [&*request.batch].into_iter().chain(also).collect();
        self.0.writer.quotas.pace_briefly(context, &batches).await?;
        let sent = self.send(context, request).await?;
        context.count_inbound(traffic::messages(sent.confirm.iter().chain(&sent.also)));
        Ok(sent)
    }

    /// Publishes one batch, or one to each of several queues atomically.
    ///
    /// # Errors
    /// See [`Error::effect`] for whether it may be stored.
    pub(super) async fn send(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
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
    pub(super) async fn send_dead_letters(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let Parts { resolver, router, writer, .. } = &*self.0;
        let send = |request: SendRequest| async move {
            let queue = resolver.find_queue_with_id(&request.queue, request.queue_id).await?;
            match router.route(context, queue.shard).await? {
                Route::Local => writer.send(&queue, request, Source::DeadLetters, None).await,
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
    pub(super) async fn send_to_group(
        &self,
        context: &RequestContext,
        request: SendRequest,
        group: &str,
    ) -> Result<SendResponse, Error> {
        let Parts { resolver, router, writer, .. } = &*self.0;
        if resolver.with_catalog(|catalog| catalog.feature_level() < FeatureLevel::SEVENTH) {
            // The node that sends knows of the level already.
            resolver.catch_up_catalog().await;
        }
        let send = |request: SendRequest| async move {
            let queue = resolver.find_queue_with_id(&request.queue, request.queue_id).await?;
            match router.route(context, queue.shard).await? {
                Route::Local => writer.send(&queue, request, Source::Redrive, Some(group)).await,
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
        let local = |request| writer.send(&queue, request, Source::Publisher, None);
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
            Route::Local => Session::open(handles, writer, queue, open, batches).await,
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

    pub(crate) fn open_reply_mailbox(&self, context: &RequestContext) -> ReplyMailbox {
        self.0.replies.open(&context.namespace)
    }

    pub(crate) async fn is_reply_address_alive(&self, context: &RequestContext, name: &str) -> bool {
        let name = limits::is_valid_name(name).then(|| names::qualify(&context.namespace, name));
        match name.as_deref().and_then(ReplyAddress::parse) {
            Some(address) => self.0.replies.send(&address, Bytes::new()).await,
            None => false,
        }
    }
}
