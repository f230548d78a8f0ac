//! Creating, changing, listing and deleting queues.

pub(crate) mod changes;

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{Command, Outcome, Settings};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, Origin, RequestContext, errors,
    feature_levels::require_level,
    kafka_config::cold,
    partition::{self, Expansion},
    resolver::{self, QueueRef, Resolver},
    response_size,
    router::Router,
    settings,
    shards::LocalShards,
};
use skein_proto::{
    ids::ShardId,
    partitions,
    schema::node::{
        CreateQueueRequest, CreateQueueResponse, DeleteQueueRequest, DeleteQueueResponse, GetQueueRequest,
        GetQueueResponse, ListQueuesRequest, ListQueuesResponse, PurgeQueueRequest, PurgeQueueResponse,
        Queue as QueueInfo, Reason, UpdateQueueRequest, UpdateQueueResponse,
    },
};
use tokio::time::{self, Instant};

use super::{catalog_writer::CatalogWriter, cluster_view::ClusterView};

/// How often a change of settings is attempted while other callers change the same queue.
const UPDATES_MAX: u32 = 8;

/// How long creating or changing a queue waits for its shard to open it: longer than an election takes after a node has
/// died, and shorter than clients wait for a node's answer (3.3 s in `skein-client`, 1.6 s in `skein`), so that they
/// learn what is wrong.
const OPEN_WAIT_MAX: Duration = Duration::from_millis(1_300);

/// How long describing a queue waits for a failover before it answers from a follower's replica, which may not know
/// yet that the last messages were confirmed.
const FAILOVER_WAIT_MAX: Duration = Duration::from_millis(300);
const FAILOVER_PAUSE: Duration = Duration::from_millis(10);

/// The calls that manage queues. Cheap to clone.
#[derive(Clone)]
pub struct QueueAdmin {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    shards: LocalShards,
    expansion: Expansion,
    catalog: CatalogWriter,
    view: ClusterView,
}

impl QueueAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, expansion: &Expansion) -> Self {
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            router: router.clone(),
            shards: LocalShards::new(handles),
            expansion: expansion.clone(),
            catalog: CatalogWriter::new(handles),
            view: ClusterView::new(handles, router),
        }
    }

    /// Creates a queue, unless it exists with the same settings.
    #[boxed]
    pub async fn create(
        &self,
        context: &RequestContext,
        request: CreateQueueRequest,
    ) -> Result<CreateQueueResponse, Error> {
        // An older leader would ignore these settings, and create the queue without them.
        if let Some((setting, level)) = request.settings.as_ref().and_then(settings::newest_given) {
            context.until_deadline(require_level(&self.handles, level, setting)).await?;
        }
        self.router.on_catalog(context, request, |request| self.create_queue(context, request)).await
    }

    /// Changes a queue's settings.
    #[boxed]
    pub async fn update(
        &self,
        context: &RequestContext,
        request: UpdateQueueRequest,
    ) -> Result<UpdateQueueResponse, Error> {
        let given = request.settings.as_ref();
        let newest = given.and_then(|given| settings::newest_updated(given, &request.update_fields));
        if let Some((setting, level)) = newest {
            context.until_deadline(require_level(&self.handles, level, setting)).await?;
        }
        self.router.on_catalog(context, request, |request| self.update_queue(context, request)).await
    }

    /// Deletes a queue with its messages.
    #[boxed]
    pub async fn delete(
        &self,
        context: &RequestContext,
        request: DeleteQueueRequest,
    ) -> Result<DeleteQueueResponse, Error> {
        self.router.on_catalog(context, request, |request| self.delete_queue(request)).await
    }

    /// Lists one page of queues.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        request: ListQueuesRequest,
    ) -> Result<ListQueuesResponse, Error> {
        if !self.router.health().is_stalled() {
            return Ok(self.view.list(context, &request).await);
        }
        let other = self.router.any_replica(ShardId::CATALOG).filter(|_| context.origin != Origin::Peer);
        let other = other.ok_or_else(|| errors::disk_stalled(self.handles.node))?;
        context.until_deadline(self.router.remote(other, ShardId::CATALOG).call(context, request)).await
    }

    /// Describes a queue. If its shard has no leader, returns what this node knows, which may be stale.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetQueueRequest,
    ) -> Result<GetQueueResponse, Error> {
        self.router.on_partitions(request, |request| self.get_or_stale(context, request)).await
    }

    /// Deletes a queue's messages.
    #[boxed]
    pub async fn purge(
        &self,
        context: &RequestContext,
        request: PurgeQueueRequest,
    ) -> Result<PurgeQueueResponse, Error> {
        let local = |queue, request| async move { self.purge_queue(&queue, request).await };
        self.router.on_partitions(request, |request| self.router.on_queue(context, request, local)).await
    }

    async fn get_or_stale(
        &self,
        context: &RequestContext,
        request: GetQueueRequest,
    ) -> Result<GetQueueResponse, Error> {
        let deadline = Instant::now() + FAILOVER_WAIT_MAX;
        let local = |queue, _| async move { self.get_queue(&queue).await };
        let refused = loop {
            match self.router.on_queue(context, request.clone(), local).await {
                Err(refused)
                    if refused.reason_code() == Some(Reason::NoLeader) && context.origin != Origin::Peer =>
                {
                    if Instant::now() >= deadline {
                        break refused;
                    }
                    time::sleep(FAILOVER_PAUSE).await;
                }
                answer => return answer,
            }
        };
        let known = self.resolver.known_queue(&request.name);
        let known = known.filter(|_| !self.router.health().is_stalled()).ok_or(refused)?;
        let mut queue = QueueInfo { leader_node_id: 0, ..self.view.local.describe_replica(&known) };
        response_size::queue(&mut queue);
        Ok(GetQueueResponse { queue: Some(queue) })
    }

    /// Creates a queue. This node leads the catalog.
    async fn create_queue(
        &self,
        context: &RequestContext,
        request: CreateQueueRequest,
    ) -> Result<CreateQueueResponse, Error> {
        let shard_count = self.handles.shard_count;
        let (command, settings) = self
            .resolver
            .with_catalog(|catalog| changes::creation(catalog, shard_count, context, &request))?;
        self.check_archive(&request.name, &settings)?;
        let outcome = self.catalog.propose(&command).await?;
        let created =
            self.resolver.with_catalog(|catalog| changes::created(catalog, outcome, &request, &settings))?;
        Ok(CreateQueueResponse { queue: Some(self.wait_all_open(context, &request.name).await?), created })
    }

    /// Changes a queue's settings. This node leads the catalog.
    async fn update_queue(
        &self,
        context: &RequestContext,
        request: UpdateQueueRequest,
    ) -> Result<UpdateQueueResponse, Error> {
        let (name, shard_count) = (&request.name, self.handles.shard_count);
        resolver::check_queue_name(name)?;
        // A leader that was deposed, or has just been elected, may lack the queue.
        if known_parts(&self.resolver, name).is_empty() && !self.resolver.catch_up_catalog().await {
            return Err(errors::catalog_behind(name));
        }
        for _ in 0..UPDATES_MAX {
            let (command, settings) =
                self.resolver.with_catalog(|catalog| changes::update(catalog, shard_count, &request))?;
            self.check_archive(name, &settings)?;
            let outcome = self.catalog.propose(&command).await?;
            if self.resolver.with_catalog(|catalog| changes::updated(catalog, &outcome, name, &settings))? {
                return Ok(UpdateQueueResponse { queue: Some(self.wait_all_open(context, name).await?) });
            }
            // Another caller changed them meanwhile. Its changes must stay, except to the settings named here.
        }
        let message =
            format!("others keep changing the settings of queue {name:?}; nothing was changed, try again");
        Err(Error::new(ErrorKind::Aborted, Reason::Busy, message))
    }

    /// Refuses to turn cold retention on without an archive. A restored queue may have it on already.
    fn check_archive(&self, name: &str, settings: &Settings) -> Result<(), Error> {
        let is_refused = settings.has_cold_retention()
            && !self.handles.shards.cold().is_connected()
            && self.resolver.with_catalog(|catalog| {
                catalog
                    .queue_or_first_partition(name)
                    .is_none_or(|queue| !queue.settings.has_cold_retention())
            });
        if is_refused { Err(cold::no_archive()) } else { Ok(()) }
    }

    /// Deletes a queue. This node leads the catalog.
    async fn delete_queue(&self, request: DeleteQueueRequest) -> Result<DeleteQueueResponse, Error> {
        let command = changes::deletion(&request)?;
        let parts = known_parts(&self.resolver, &request.name);
        let outcome = self.catalog.propose(&command).await?;
        self.resolver.with_catalog(|catalog| changes::deleted(catalog, outcome, &request.name))?;
        // Any node may route to the queue, or commit Kafka offsets under its id.
        self.catalog.propagate().await;
        // A queue of the same name may be created next, in another shard. Until this one is closed, publishers that do
        // not know that would still publish here.
        for parts in parts.chunks(resolver::PARTITIONS_AT_ONCE) {
            let closed = future::join_all(parts.iter().map(|part| self.catalog.wait_closed(part)));
            time::timeout(OPEN_WAIT_MAX, closed).await.map_err(|_| still_open(&request.name))?;
        }
        Ok(DeleteQueueResponse {})
    }

    /// Describes a queue whose shard this node leads.
    async fn get_queue(&self, queue: &QueueRef) -> Result<GetQueueResponse, Error> {
        // Once a quorum has confirmed that this node leads, its state has everything that was confirmed before.
        self.shards.delivery(queue.shard).await?;
        self.shards.open_if_absent(queue).await?;
        self.view.local.flush_acks(queue).await;
        let mut described = self.view.local.describe(queue).await;
        response_size::queue(&mut described);
        Ok(GetQueueResponse { queue: Some(described) })
    }

    /// Deletes the messages of a queue whose shard this node leads.
    async fn purge_queue(&self, queue: &QueueRef, _: PurgeQueueRequest) -> Result<PurgeQueueResponse, Error> {
        self.expansion.ensure_open(queue).await?;
        match self.shards.propose(queue, Command::PurgeQueue { queue: queue.id }).await? {
            Outcome::Purged { messages } => Ok(PurgeQueueResponse { purged_messages: messages }),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Waits until a queue and all its partitions are open with the settings in this node's catalog, and describes it.
    /// Fails if the queue has been deleted since.
    async fn wait_all_open(&self, context: &RequestContext, name: &str) -> Result<QueueInfo, Error> {
        let parts = known_parts(&self.resolver, name);
        for parts in parts.chunks(resolver::PARTITIONS_AT_ONCE) {
            future::try_join_all(parts.iter().map(|part| self.wait_open(part))).await?;
        }
        let described = match &parts[..] {
            [queue] if queue.name == name => Some(self.view.describe(context, queue).await),
            parts => {
                let described =
                    partition::ask_each(parts.iter().map(|part| self.view.describe(context, part)).collect())
                        .await;
                partition::describe(name, described.into_iter())
            }
        };
        let mut described = described.ok_or_else(|| errors::queue_not_found(name))?;
        response_size::queue(&mut described);
        Ok(described)
    }

    /// Waits until the queue is open with its settings.
    async fn wait_open(&self, queue: &QueueRef) -> Result<(), Error> {
        let opened = self.catalog.wait_open(queue);
        time::timeout(OPEN_WAIT_MAX, opened).await.map_err(|_| {
            let message = format!(
                "queue {:?} is created or changed, but shard {} has no leader, or one that is cut off from the \
                 catalog's; the change takes effect by itself once there is one, or see which nodes are unreachable \
                 (skein cluster status)",
                queue.name, queue.shard
            );
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
        })
    }
}

/// Returns the queue of this name, or its partitions; empty if there is none.
pub fn known_parts(resolver: &Resolver, name: &str) -> Vec<QueueRef> {
    let names = match resolver.known_partitions(name) {
        Some(count) => (0..count).map(|partition| partitions::name(name, partition)).collect(),
        None => vec![name.to_owned()],
    };
    names.iter().filter_map(|name| resolver.known_queue(name)).collect()
}

fn still_open(name: &str) -> Error {
    let message = format!(
        "queue {name:?} is deleted, but its shard has no leader, or one that is cut off from the catalog's: \
         until the shard has closed it, do not create another queue of this name (skein cluster status tells more)"
    );
    Error::new(ErrorKind::Unavailable, Reason::StillOpen, message)
}
