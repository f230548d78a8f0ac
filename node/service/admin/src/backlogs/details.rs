//! Adds settings and counts to the queues of a page.

use std::time::Duration;

use futures::future;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    RequestContext,
    guard::Localize as _,
    partition,
    resolver::{QueueRef, Resolver},
    response_size::{self, ITEMS_BYTES_MAX, item_bytes},
};
use skein_proto::{
    names,
    schema::node::{ListBacklogsResponse, Queue},
};
use tokio::time::{self, Instant};

use crate::{cluster_view::ClusterView, queues::known_parts};

/// How long other nodes are asked for the counts of one page, as in `ListQueues`.
const COUNTS_WAIT_MAX: Duration = Duration::from_secs(2);

/// A page of the console takes five round trips.
const QUEUES_AT_ONCE: usize = 10;

/// Stops where the page gets too large for an answer.
#[boxed]
pub(super) async fn add(
    view: &ClusterView,
    resolver: &Resolver,
    context: &RequestContext,
    page: &mut ListBacklogsResponse,
) {
    let deadline = Instant::now() + COUNTS_WAIT_MAX;
    let reader = Reader { view, resolver, context, missing_shards: &page.missing_shard_ids, deadline };
    let mut bytes = 0;
    for queues in page.queues.chunks_mut(QUEUES_AT_ONCE) {
        let mut asked = Vec::new();
        for queue in &*queues {
            asked.push(reader.whole(names::qualify(&context.namespace, &queue.name)));
        }
        let described = future::join_all(asked).await;
        for (queue, details) in queues.iter_mut().zip(described) {
            queue.details = details;
            bytes += item_bytes(&*queue);
        }
        if bytes > ITEMS_BYTES_MAX {
            break;
        }
    }
}

struct Reader<'a> {
    view: &'a ClusterView,
    resolver: &'a Resolver,
    context: &'a RequestContext,
    /// Their leaders are not asked again.
    missing_shards: &'a [u32],
    deadline: Instant,
}

impl Reader<'_> {
    #[boxed]
    async fn whole(&self, qualified: String) -> Option<Queue> {
        let mut asked = Vec::new();
        for part in known_parts(self.resolver, &qualified) {
            asked.push(self.part(part));
        }
        let mut parts = partition::ask_each(asked).await;
        let mut whole = if parts.first()?.name == qualified {
            parts.pop()?
        } else {
            partition::describe(&qualified, parts.into_iter())?
        };
        response_size::queue(&mut whole);
        whole.localize();
        Some(whole)
    }

    #[boxed]
    async fn part(&self, queue: QueueRef) -> Queue {
        let local = self.view.local.describe_replica(&queue);
        if local.counts.is_some()
            || self.missing_shards.contains(&local.shard_id)
            || Instant::now() >= self.deadline
        {
            return local;
        }
        time::timeout_at(self.deadline, self.view.describe(self.context, &queue)).await.unwrap_or(local)
    }
}
