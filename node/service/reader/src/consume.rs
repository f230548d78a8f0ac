//! The calls of consumers: finds the queue of each, and the node that leads it.

mod partitioned;
mod resuming;
mod stream_reader;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_service_admin::GroupAdmin;
use skein_node_service_base::{
    Charged, DeliveryBudget, Effect, Error, NodeHandles, Origin, RequestContext, Requests, Responses,
    StreamLimit,
    connection_stats::{StreamUse, Use},
    errors, failover,
    forwarding::{BROWSE, CONSUME, ReadStreamRequest, StableOffsetRequest, StableOffsetResponse},
    partition::Expansion,
    resolver::{self, QueueRef, Resolver},
    router::{Route, Router},
    shards::LocalShards,
};
use skein_proto::{
    names,
    schema::node::{
        BrowseRequest, BrowseResponse, ConsumeRequest, ConsumeResponse, Reason, ReceiveRequest,
        ReceiveResponse, SettleRequest, SettleResponse, Subscribe, UseKind,
        consume_request::Request as Inbound,
    },
};
use tokio::time::Instant;

use self::partitioned::AllPartitions;
pub use self::stream_reader::StreamOptions;
use crate::{browse, receive::WAIT_MAX, session::ConsumeSession, subscriptions::Subscriptions};

/// The calls of consumers. Cheap to clone.
#[derive(Clone)]
pub struct ConsumeService(Arc<Parts>);

struct Parts {
    router: Router,
    groups: GroupAdmin,
    streams: StreamLimit,
    local: Arc<Subscriptions>,
}

impl ConsumeService {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        expansion: &Expansion,
        groups: &GroupAdmin,
        streams: &StreamLimit,
        budget: &DeliveryBudget,
    ) -> Self {
        let local = Arc::new(Subscriptions {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            shards: LocalShards::new(handles),
            expansion: expansion.clone(),
            budget: budget.clone(),
        });
        Self(Arc::new(Parts {
            router: router.clone(),
            groups: groups.clone(),
            streams: streams.clone(),
            local,
        }))
    }

    /// Joins a consumer group, and streams deliveries and the answers to `requests`. A change of leader ends the
    /// stream.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn consume(
        &self,
        context: &RequestContext,
        subscribe: Subscribe,
        requests: Requests<ConsumeRequest>,
    ) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
        let permit = self.0.streams.admit(context)?;
        let listed = list_consumer(context, &subscribe);
        Ok(permit.hold_for(counted(listed, Box::pin(self.open(context, subscribe, requests)).await?)))
    }

    /// Like [`Self::consume`], for clients that cannot fail over by themselves. This node reclaims the consumer's
    /// leases from the next leader, and repeats unanswered settlements: the client only sees a pause.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn consume_across_leaders(
        &self,
        context: &RequestContext,
        subscribe: Subscribe,
        requests: Requests<ConsumeRequest>,
    ) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
        let permit = self.0.streams.admit(context)?;
        let listed = list_consumer(context, &subscribe);
        let responses = Box::pin(resuming::start(self, context, subscribe, requests)).await?;
        Ok(permit.hold_for(counted(listed, responses)))
    }

    /// Delivers a retained queue from a position on, without a group, and across leader changes.
    #[boxed]
    pub async fn consume_stream(
        &self,
        context: &RequestContext,
        subscribe: Subscribe,
        options: StreamOptions,
        requests: Requests<ConsumeRequest>,
    ) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
        let permit = self.0.streams.admit(context)?;
        let listed = list_consumer(context, &subscribe);
        let poll = Arc::default();
        let deliveries = stream_reader::start(self, context, subscribe, options, Arc::clone(&poll)).await?;
        Ok(permit.hold_for(stream_reader::until_cancelled(counted(listed, deliveries), requests, poll)))
    }

    /// Serves the stream consumer of another node.
    #[boxed]
    pub async fn read_stream(
        &self,
        context: &RequestContext,
        request: ReadStreamRequest,
    ) -> Result<Responses<Charged<BrowseResponse>>, Error> {
        let permit = self.0.streams.admit(context)?;
        Ok(permit.hold_for(stream_reader::open(self, context, request).await?))
    }

    /// Fetches messages from a position on, without consuming them.
    ///
    /// # Errors
    /// When the stream cannot be opened.
    #[boxed]
    pub async fn browse(
        &self,
        context: &RequestContext,
        request: BrowseRequest,
    ) -> Result<Responses<Charged<BrowseResponse>>, Error> {
        let Parts { router, streams, local, .. } = &*self.0;
        let permit = streams.admit(context)?;
        let queue = local.resolver.find_queue(&request.queue).await?;
        let responses = match router.route(context, queue.shard).await? {
            Route::Local => browse::open(local, context, queue, request).await?,
            Route::Remote(leader) => {
                leader.stream_deliveries(context, BROWSE, (request, None), &local.budget).await?
            }
        };
        Ok(permit.hold_for(responses))
    }

    /// Returns the offset at which browsing a queue ends now.
    #[boxed]
    pub async fn stable_offset(
        &self,
        context: &RequestContext,
        request: StableOffsetRequest,
    ) -> Result<StableOffsetResponse, Error> {
        let Parts { router, local, .. } = &*self.0;
        let read = |queue: QueueRef, _| async move {
            let group = local.shards.group(queue.shard)?;
            let offset =
                group.replica().with_messages(|shard| Some(shard.queue(queue.id)?.stable_offset().get()));
            Ok(StableOffsetResponse { offset: offset.unwrap_or_default() })
        };
        router.on_queue(context, request, read).await
    }

    /// Takes messages under lease tokens, waiting for some if the request says so.
    #[boxed]
    pub async fn receive(
        &self,
        context: &RequestContext,
        request: ReceiveRequest,
    ) -> Result<Charged<ReceiveResponse>, Error> {
        let _permit = (request.wait_ms > 0).then(|| self.0.streams.admit(context)).transpose()?;
        if let Some(stats) = &context.stats {
            let (namespace, name) = names::split(&request.queue);
            stats.note(Use { kind: UseKind::Consume, namespace, name, group: &request.group, consumer: "" });
        }
        let until = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let attempt = |mut request: ReceiveRequest| async move {
            let left_ms = until.saturating_duration_since(Instant::now()).as_micros().div_ceil(1_000);
            request.wait_ms = u32::try_from(left_ms).unwrap_or_default();
            match self.0.local.resolver.partition_names(&request.queue).await {
                Some(_) => Box::pin(self.all_partitions(context).receive(request)).await,
                None => self.receive_from_queue(context, request).await,
            }
        };
        let receiving = failover::call(&self.0.local.handles, context, request, true, attempt);
        let received = context.until_deadline(Box::pin(receiving)).await?;
        context.count_outbound(received.response.messages.len() as u64);
        Ok(received)
    }

    /// Acks, returns or extends messages by their lease tokens.
    #[boxed]
    pub async fn settle(
        &self,
        context: &RequestContext,
        request: SettleRequest,
    ) -> Result<SettleResponse, Error> {
        let may_be_settled = &AtomicBool::new(false);
        let attempt = |request: SettleRequest| async move {
            let settled = match self.0.local.resolver.partition_names(&request.queue).await {
                Some(_) => Box::pin(self.all_partitions(context).settle(request)).await,
                None => self.settle_with_queue(context, request).await,
            };
            let is_unknown = settled.as_ref().is_err_and(|error| error.effect() == Effect::Unknown);
            may_be_settled.fetch_or(is_unknown, Ordering::Relaxed);
            settled
        };
        let mut settled = failover::call(&self.0.local.handles, context, request, true, attempt).await?;
        if may_be_settled.load(Ordering::Relaxed) {
            // The earlier attempt may have settled these messages.
            for failure in settled.failures.iter_mut().filter(|it| it.reason == i32::from(Reason::LeaseLost))
            {
                failure.reason = Reason::OutcomeUnknown.into();
            }
        }
        Ok(settled)
    }

    /// Returns how many partitions a queue of the caller's namespace has, as far as this node knows.
    pub fn partition_count(&self, context: &RequestContext, queue: &str) -> Option<u32> {
        self.0.local.resolver.known_partitions(&names::qualify(&context.namespace, queue))
    }

    async fn open(
        &self,
        context: &RequestContext,
        mut subscribe: Subscribe,
        inbound: Requests<ConsumeRequest>,
    ) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
        let Parts { router, local, .. } = &*self.0;
        // A stream that this node forwards would soon break, which the leader takes for the consumer's failure.
        if *local.handles.stopping.current() {
            return Err(errors::shutting_down());
        }
        // A node that forwards the call has done this.
        if context.origin != Origin::Peer {
            subscribe.name = context.consumer_name(&subscribe.name);
        }
        resolver::check_group_name(&subscribe.group)?;
        if subscribe.exclusive || subscribe.polls || subscribe.counts_prefetched {
            local.require_amqp_level("a consumer with `exclusive`, `polls` or `counts_prefetched`").await?;
        }
        let queue = local.resolver.find_queue(&subscribe.queue).await?;
        match router.route(context, queue.shard).await? {
            Route::Local => {
                ConsumeSession {
                    subscriptions: Arc::clone(local),
                    context: context.clone(),
                    queue,
                    subscribe,
                    inbound,
                }
                .open()
                .await
            }
            Route::Remote(leader) => {
                let first = ConsumeRequest { request: Some(Inbound::Subscribe(subscribe)) };
                leader.stream_deliveries(context, CONSUME, (first, Some(inbound)), &local.budget).await
            }
        }
    }

    async fn receive_from_queue(
        &self,
        context: &RequestContext,
        request: ReceiveRequest,
    ) -> Result<Charged<ReceiveResponse>, Error> {
        let Parts { router, local, .. } = &*self.0;
        let queue = local.resolver.find_queue(&request.queue).await?;
        match router.route(context, queue.shard).await? {
            Route::Local => local.receive(context, &queue, request).await,
            Route::Remote(leader) => leader.call_for_deliveries(context, request, &local.budget).await,
        }
    }

    async fn settle_with_queue(
        &self,
        context: &RequestContext,
        request: SettleRequest,
    ) -> Result<SettleResponse, Error> {
        let local = |queue, request| async move { self.0.local.settle(&queue, request).await };
        self.0.router.on_queue(context, request, local).await
    }

    fn all_partitions<'a>(&'a self, context: &'a RequestContext) -> AllPartitions<'a> {
        AllPartitions { consuming: self, node: &self.0.local, context }
    }
}

/// Lists a consumer with its connection, under the name by which its group knows it on any leader.
fn list_consumer(context: &RequestContext, subscribe: &Subscribe) -> Option<StreamUse> {
    let (stats, consumer) = (context.stats.as_ref()?, context.consumer_name(&subscribe.name));
    let ((namespace, name), group) = (names::split(&subscribe.queue), &subscribe.group);
    Some(stats.open_stream(Use { kind: UseKind::Consume, namespace, name, group, consumer: &consumer }))
}

/// Counts the deliveries for the consumer's connection.
fn counted(
    listed: Option<StreamUse>,
    responses: Responses<Charged<ConsumeResponse>>,
) -> Responses<Charged<ConsumeResponse>> {
    let Some(listed) = listed else { return responses };
    let count = move |charged: &Charged<ConsumeResponse>| {
        let counts = charged.response.deliveries.iter().map(|batch| u64::from(batch.count));
        listed.stats().outbound.add_messages(counts.sum());
    };
    responses.inspect_ok(count).boxed()
}
