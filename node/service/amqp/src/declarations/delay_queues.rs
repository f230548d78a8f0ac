//! Gives each delayed exchange the queue in which its messages wait, and removes that queue after the exchange.
//!
//! A message's time to live starts when it is due. In a delay queue it is 0, so the message then takes the queue's
//! dead-letter route, which leads through the exchange. An exchange without the queue routes at once.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use skein_node_core::broker::{Catalog, QueueDeclaration};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{QueueToDelete, QueueUse, UseQueueRequest};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, arguments, resolver::Resolver, topic_routing::delay_queue_of,
};
use skein_proto::{
    features::FeatureLevel,
    names,
    schema::node::{Arguments, Value, value::Kind},
};
use tokio::time;

use super::{
    catalog_calls::CatalogCalls,
    shard_calls::{ShardCalls, request},
};

/// The least time between two rounds, each of which looks at every topic and queue; and that after a failure.
const ROUND_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct DelayQueues {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    catalog: CatalogCalls,
    shards: ShardCalls,
}

/// Where the delay queues differ from the exchanges. All names are qualified.
#[derive(Default)]
struct Survey {
    /// The delayed exchanges that have no queue: they are older than the feature level, or an operator has deleted it.
    lacking: Vec<String>,
    /// The queues that have no exchange.
    orphans: BTreeSet<String>,
}

impl DelayQueues {
    pub(super) fn new(handles: &Arc<NodeHandles>, catalog: &CatalogCalls, shards: &ShardCalls) -> Self {
        let (catalog, shards) = (catalog.clone(), shards.clone());
        Self { handles: Arc::clone(handles), resolver: Resolver::new(handles), catalog, shards }
    }

    /// Creates the queue of an exchange that is about to be created, so that no node knows the exchange without it.
    /// It counts against the caller's quotas.
    #[boxed]
    pub(crate) async fn prepare(&self, context: &RequestContext, topic: &str) -> Result<(), Error> {
        let is_needed = self.resolver.with_catalog(|catalog| {
            catalog.feature_level() >= FeatureLevel::DELAY_QUEUES
                && catalog.topic_declaration(topic).is_none()
                && delay_queue_of(catalog, topic).is_none()
        });
        if is_needed { self.create(context, topic).await } else { Ok(()) }
    }

    /// Reconciles while this node leads the catalog. Never returns.
    #[boxed]
    pub(super) async fn reconcile(&self) {
        let (mut changes, mut earlier_orphans) = (self.resolver.catalog_changes(), BTreeSet::new());
        loop {
            changes.mark_unchanged();
            let Survey { lacking, orphans } = match self.handles.groups.catalog().is_leader() {
                true => self.resolver.with_catalog(Survey::of),
                false => Survey::default(),
            };
            // A new orphan may be about to get its exchange.
            for orphan in orphans.intersection(&earlier_orphans) {
                // It is refused while messages wait, which an exchange of the same name would still route.
                let _ = Box::pin(self.delete_if_empty(orphan)).await;
            }
            let mut pause = ROUND_EVERY;
            for topic in &lacking {
                if let Err(error) = Box::pin(self.create(&RequestContext::internal(), topic)).await {
                    let (namespace, topic) = (names::namespace(topic), names::local(topic));
                    tracing::warn!(namespace, topic, %error, "a delayed exchange has no queue, so it routes at once");
                    pause = RETRY_AFTER;
                }
            }
            if lacking.is_empty() && orphans.is_empty() {
                // A new leader's first entry is a change too.
                let _ = changes.changed().await;
            }
            earlier_orphans = orphans;
            time::sleep(pause).await;
        }
    }

    async fn create(&self, context: &RequestContext, topic: &str) -> Result<(), Error> {
        let exchange = Kind::Text(names::local(topic).to_owned().into());
        let values = [("x-message-ttl", Kind::Integer(0)), ("x-dead-letter-exchange", exchange)];
        let values = values.map(|(key, kind)| (key.to_owned(), Value { kind: Some(kind) })).into();
        let arguments = arguments::encode(Some(&Arguments { values }))?;
        let declaration = QueueDeclaration { durable: true, arguments, ..QueueDeclaration::default() };
        self.catalog.create(context, &names::delay_queue(topic), &declaration).await.map(drop)
    }

    async fn delete_if_empty(&self, name: &str) -> Result<(), Error> {
        let Some(queue) = self.resolver.known_queue(name) else { return Ok(()) };
        // Its exchange may have been declared again while other queues were deleted.
        let exchange = queue.settings.dead_letter_route.as_ref().map_or("", |route| &route.topic);
        let exchange = names::qualify(names::split(name).0, exchange);
        if self
            .resolver
            .with_catalog(|catalog| catalog.topic_declaration(&exchange).is_some_and(|it| it.delayed))
        {
            return Ok(());
        }
        let retire = UseQueueRequest { if_empty: true, ..request(QueueUse::Retire) };
        self.shards.call(&RequestContext::internal(), &queue, retire).await?;
        self.catalog
            .delete(&[QueueToDelete { name: queue.name, queue_id: queue.id.get(), is_retired: true }])
            .await
    }
}

impl Survey {
    fn of(catalog: &Catalog) -> Self {
        let mut survey = Self::default();
        if catalog.feature_level() < FeatureLevel::DELAY_QUEUES {
            return survey;
        }
        let queues = catalog.queues().filter(|(name, queue)| queue.settings.is_delay_queue(name));
        survey.orphans.extend(queues.map(|(name, _)| name.to_owned()));
        for topic in catalog.topics_after("").filter(|topic| catalog.declaration_of(topic).delayed) {
            if !survey.orphans.remove(&names::delay_queue(&topic.name)) {
                survey.lacking.push(topic.name.clone());
            }
        }
        survey
    }
}
