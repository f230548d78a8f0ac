//! Describes queues, and asks other nodes about those whose shard has no replica on this one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{TryFutureExt as _, future};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    NodeHandles, Origin, RequestContext,
    local_view::LocalView,
    resolver::{QueueRef, Resolver},
    response_size,
    router::Router,
    shards::LocalShards,
};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{GetQueueRequest, ListQueuesRequest, ListQueuesResponse, Queue as QueueInfo},
};
use tokio::time;

/// How long to wait for a node's answer about its queues.
const COUNTS_WAIT_MAX: Duration = Duration::from_secs(2);

/// Reads replicas wherever they are. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterView {
    pub local: LocalView,
    shards: LocalShards,
    router: Router,
    resolver: Resolver,
}

impl ClusterView {
    pub(crate) fn new(handles: &NodeHandles, router: &Router) -> Self {
        Self {
            local: LocalView::new(handles),
            shards: LocalShards::new(handles),
            router: router.clone(),
            resolver: Resolver::new(handles),
        }
    }

    /// Lists queues. Unless another node forwarded the call, asks other nodes for the counts that this one lacks.
    #[boxed]
    pub(crate) async fn list(
        &self,
        context: &RequestContext,
        request: &ListQueuesRequest,
    ) -> ListQueuesResponse {
        Box::pin(self.resolver.catch_up_replicas(BTreeSet::from([ShardId::CATALOG]))).await;
        let (page, more) = self.local.page(context, request);
        Box::pin(self.resolver.catch_up_replicas(page.iter().map(|queue| queue.shard).collect())).await;
        let mut response = self.local.list(&page, more);
        if context.origin != Origin::Peer {
            self.add_counts(context, request, &mut response).await;
            response.more |= response_size::page(&mut response.queues);
        }
        response
    }

    /// Describes a queue. Without a replica here, asks the shard's leader; without an answer, leaves out the counts.
    #[boxed]
    pub(crate) async fn describe(&self, context: &RequestContext, queue: &QueueRef) -> QueueInfo {
        if self.shards.replica_of(queue.shard).is_some() {
            return self.local.describe(queue).await;
        }
        let asked = async {
            let leader = self.router.remote(self.shards.leader_of(queue.shard)?, queue.shard);
            leader.call(context, GetQueueRequest { name: queue.name.clone() }).await.ok()?.queue
        };
        let described = time::timeout(COUNTS_WAIT_MAX, asked).await.ok().flatten();
        described.unwrap_or_else(|| self.local.describe_replica(queue))
    }

    /// Adds counts from other nodes to the listed queues. Counts that cannot be fetched stay unknown.
    async fn add_counts(
        &self,
        context: &RequestContext,
        request: &ListQueuesRequest,
        response: &mut ListQueuesResponse,
    ) {
        let remote = response
            .queues
            .iter()
            .filter(|queue| self.shards.replica_of(ShardId::new(queue.shard_id)).is_none());
        let shards: BTreeSet<_> = remote.map(|queue| ShardId::new(queue.shard_id)).collect();
        let nodes: BTreeSet<_> =
            shards.into_iter().filter_map(|shard| self.router.any_replica(shard)).collect();
        let asked = nodes.into_iter().map(|node| self.ask_counts(context, node, request));
        let pages = future::join_all(asked).await;
        // Another node's page may end earlier, since it has other counts in it. The rest belongs on the next page.
        let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.queues.last());
        if let Some(end) = ends.map(|last| &last.name).min() {
            let count = response.queues.partition_point(|queue| queue.name <= *end).max(1);
            response.more |= count < response.queues.len();
            response.queues.truncate(count);
        }
        let queues = pages.into_iter().flat_map(|page| page.queues);
        let counts: BTreeMap<_, _> =
            queues.filter_map(|queue| Some((queue.queue_id, queue.counts?))).collect();
        for queue in &mut response.queues {
            if queue.counts.is_none() {
                queue.counts = counts.get(&queue.queue_id).cloned();
            }
        }
    }

    async fn ask_counts(
        &self,
        context: &RequestContext,
        node: NodeId,
        request: &ListQueuesRequest,
    ) -> ListQueuesResponse {
        let node = self.router.remote(node, ShardId::CATALOG);
        let ask = || Box::pin(node.call(context, request.clone()));
        // Twice, since a change of the route to the node ends the calls that are on their way.
        let answer = time::timeout(COUNTS_WAIT_MAX, ask().or_else(|_| ask())).await;
        answer.ok().and_then(Result::ok).unwrap_or_default()
    }
}
