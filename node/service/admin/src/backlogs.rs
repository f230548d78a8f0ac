//! Lists queues with their unread messages and their groups of all protocols, as the leaders of the shards report them.

mod details;
mod leader;
mod listed;
mod scan;
mod select;
mod stuck;
mod sum;

use std::{collections::BTreeSet, sync::Arc};

use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{ShardBacklogsRequest, ShardBacklogsResponse};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    guard::{Action, Resource, Rights},
    resolver::Resolver,
    response_size,
    router::Router,
};
use skein_proto::{
    ids::ShardId,
    names,
    schema::node::{BacklogOrder, GroupBacklog, ListBacklogsRequest, ListBacklogsResponse},
};
use tokio::task;

use self::{
    listed::Listed,
    scan::{Scan, Scanner},
    select::Selection,
};
use crate::{cluster_view::ClusterView, kafka_readers::KafkaReaders};

/// The default lease, and six of Kafka's default intervals between commits.
const STUCK_AFTER_MS_DEFAULT: u64 = 30_000;

/// The call that lists backlogs.
pub struct BacklogAdmin {
    resolver: Resolver,
    scanner: Scanner,
    view: ClusterView,
}

impl BacklogAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, kafka: Arc<dyn KafkaReaders>) -> Self {
        Self {
            resolver: Resolver::new(handles),
            scanner: Scanner::new(handles, router, kafka),
            view: ClusterView::new(handles, router),
        }
    }

    /// Lists a page of the queues that the caller may see.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        mut request: ListBacklogsRequest,
    ) -> Result<ListBacklogsResponse, Error> {
        if !request.queue.is_empty() {
            request.contains.clear();
            request.after.clear();
        }
        check_order(&request)?;
        Box::pin(self.resolver.catch_up_replicas(BTreeSet::from([ShardId::CATALOG]))).await;
        let namespace = &*context.namespace;
        let after = names::qualify(namespace, &request.after).max(names::before_namespace(namespace));
        let after = self.resolver.with_catalog(|catalog| listed::key_of(catalog, &after));
        let (scan, more) = self.scan(context, &request, &after).await?;

        let access = self.resolver.with_catalog(|catalog| Arc::clone(catalog.access()));
        let rights = Rights::of(context, &access);
        let may_see = |group: &GroupBacklog| {
            !group.kafka || rights.may_on(Resource::Group, Action::Describe, namespace, &group.name)
        };
        let mut selection = Selection::new(&request, &after, &may_see);
        for row in &scan.rows {
            task::consume_budget().await;
            // The guard has checked a queue that the request names.
            if !request.queue.is_empty()
                || self.resolver.with_catalog(|catalog| rights.may_list(catalog, &row.key))
            {
                selection.offer(row);
            }
        }
        let mut page = selection.into_page();
        page.missing_shard_ids = scan.missing_shards.iter().copied().collect();
        if request.details {
            details::add(&self.view, &self.resolver, context, &mut page).await;
        }
        page.more |= response_size::page(&mut page.queues) || more;
        Ok(page)
    }

    /// Describes queues of one shard, on its leader.
    #[boxed]
    pub async fn of_shard(
        &self,
        context: &RequestContext,
        request: ShardBacklogsRequest,
    ) -> Result<ShardBacklogsResponse, Error> {
        self.scanner.of_shard(context, request).await
    }

    /// Reads no more queues than a request needs. Also returns whether others follow them.
    #[boxed]
    async fn scan(
        &self,
        context: &RequestContext,
        request: &ListBacklogsRequest,
        after: &str,
    ) -> Result<(Arc<Scan>, bool), Error> {
        let stuck_after_ms =
            Some(request.stuck_after_ms).filter(|ms| *ms > 0).unwrap_or(STUCK_AFTER_MS_DEFAULT);
        let (queues, more) = if !request.queue.is_empty() {
            if self.resolver.partition_names(&request.queue).await.is_none() {
                self.resolver.find_queue(&request.queue).await?;
            }
            (vec![self.resolver.with_catalog(|catalog| Listed::new(catalog, &request.queue))], false)
        } else if select::needs_all(request) {
            return Ok((self.scanner.of_namespace(&context.namespace, stuck_after_ms).await?, false));
        } else {
            self.resolver.with_catalog(|catalog| {
                let rights = Rights::of(context, catalog.access());
                listed::page(catalog, &context.namespace, after, request.page_size, |name, key| {
                    name.contains(&request.contains) && rights.may_list(catalog, key)
                })
            })
        };
        Ok((Arc::new(self.scanner.of_queues(queues, stuck_after_ms).await), more))
    }
}

fn check_order(request: &ListBacklogsRequest) -> Result<(), Error> {
    match BacklogOrder::try_from(request.order) {
        Ok(order) if order == BacklogOrder::Name || request.after.is_empty() => Ok(()),
        Ok(_) => {
            Err(errors::invalid_setting("`after` needs the order by name; use `skip` with other orders"))
        }
        Err(_) => {
            Err(errors::invalid_setting(format!("this node does not know the order {}", request.order)))
        }
    }
}
