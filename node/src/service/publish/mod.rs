//! Publishing to queues, partitioned queues and topics, through any node.

mod atomic;
mod partitioned;
mod queue_writer;
mod resuming;
mod session;
mod topic;

use std::sync::Arc;

use skein_proto::node::{
    PublishOpen, PublishRequest, PublishResponse, SendRequest, SendResponse,
    publish_request::Request as Inbound,
};

pub(super) use self::topic::entry_shard;
pub use self::topic::{RoutingTables, UNROUTED};
use self::{
    partitioned::PartitionSender,
    queue_writer::{QueueWriter, Source},
    session::Session,
    topic::TopicPublisher,
};
use super::{
    Admission, Error, NodeHandles, RequestContext, Requests, Responses, StreamLimit, WriteBacklog,
    forwarding::PUBLISH,
    partition::Expansion,
    quota::Quotas,
    resolver::{Destination, QueueRef, Resolver},
    router::{Route, Router},
};

/// The calls of publishers. Cheap to clone.
#[derive(Clone)]
pub(super) struct Publishing(Arc<Parts>);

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
}

impl Publishing {
    pub(super) fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        expansion: &Expansion,
        streams: &StreamLimit,
        quotas: &Arc<Quotas>,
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
        }))
    }

    /// Opens a stream of batches to a queue or topic. They are confirmed in order. The first refusal ends the stream,
    /// and so does a change of leader.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    pub(super) async fn publish(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let permit = self.0.streams.admit(context)?;
        Ok(permit.hold_for(Box::pin(self.open(context, open, batches)).await?))
    }

    /// Like [`Self::publish`], for clients that cannot fail over by themselves. This node keeps unconfirmed batches and
    /// sends them to the next leader, which stores each once: the client only sees a late confirm.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    pub(super) async fn publish_across_leaders(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let permit = self.0.streams.admit(context)?;
        Ok(permit.hold_for(Box::pin(resuming::start(self, context, open, batches)).await?))
    }

    /// Like [`Self::send`], at the rate that the caller's quotas allow.
    pub(super) async fn send_paced(
        &self,
        context: &RequestContext,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let also = request.also.iter().map(|also| &*also.batch);
        let batches: Vec<_> = [&*request.batch].into_iter().chain(also).collect();
        self.0.writer.quotas.pace_briefly(context, &batches).await?;
        self.send(context, request).await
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
        let Parts { resolver, router, writer, topics, .. } = &*self.0;
        if !request.also.is_empty() {
            let local = |first, request| async move { atomic::send(writer, resolver, &first, request).await };
            return router.on_queue(context, request, local).await;
        }
        if resolver.partition_names(&request.queue).await.is_some() {
            let send = |request: SendRequest| async move {
                self.send_to_queue(context, resolver.find_queue(&request.queue).await?, request).await
            };
            return Box::pin(self.partitions().send(request, &send)).await;
        }
        match resolver.find_destination(&request.queue).await? {
            Destination::Queue(queue) => self.send_to_queue(context, queue, request).await,
            Destination::Topic => context.until_deadline(Box::pin(topics.send(context, request))).await,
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
            let queue = resolver.find_queue(&request.queue).await?;
            match router.route(context, queue.shard).await? {
                Route::Local => writer.send(&queue, request, Source::DeadLetters).await,
                Route::Remote(leader) => leader.send_dead_letters(context, request).await,
            }
        };
        // A batch with `routed` was put together for one queue.
        match resolver.known_partitions(&request.queue).filter(|_| request.routed.is_none()) {
            Some(_) => Box::pin(self.partitions().send(request, &send)).await,
            None => send(request).await,
        }
    }

    async fn send_to_queue(
        &self,
        context: &RequestContext,
        queue: QueueRef,
        request: SendRequest,
    ) -> Result<SendResponse, Error> {
        let Parts { router, writer, .. } = &*self.0;
        let local = |request| writer.send(&queue, request, Source::Publisher);
        router.on_shard(context, queue.shard, request, local).await
    }

    async fn open(
        &self,
        context: &RequestContext,
        open: PublishOpen,
        batches: Requests<PublishRequest>,
    ) -> Result<Responses<PublishResponse>, Error> {
        let Parts { handles, resolver, router, writer, topics, .. } = &*self.0;
        let queue = match resolver.find_destination(&open.queue).await? {
            Destination::Queue(queue) => queue,
            Destination::Topic => return Ok(topics.publish(context, open, batches)),
        };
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
}
