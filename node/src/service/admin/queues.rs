//! Creating, changing, listing and deleting queues.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_proto::{
    features::FeatureLevel,
    ids::QueueId,
    node::{
        CreateQueueRequest, CreateQueueResponse, DeleteQueueRequest, DeleteQueueResponse, GetQueueRequest,
        GetQueueResponse, ListQueuesRequest, ListQueuesResponse, PurgeQueueRequest, PurgeQueueResponse,
        Queue as QueueInfo, Reason, UpdateQueueRequest, UpdateQueueResponse,
    },
    partitions,
};
use tokio::time::{self, Instant};

use super::{access, catalog_writer::CatalogWriter, cluster_view::ClusterView, settings};
use crate::{
    broker::{CatalogCommand, CatalogOutcome, Command, Outcome, Settings},
    service::{
        Error, ErrorKind, NodeHandles, Origin, Principal, RequestContext,
        connections::require_level,
        errors,
        partition::{self, Expansion},
        resolver::{self, Destination, QueueRef, Resolver},
        response_size,
        router::Router,
        shards::LocalShards,
    },
};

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
pub(in crate::service) struct QueueAdmin {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    shards: LocalShards,
    expansion: Expansion,
    catalog: CatalogWriter,
    view: ClusterView,
}

impl QueueAdmin {
    pub(in crate::service) fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        expansion: &Expansion,
    ) -> Self {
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
    pub(in crate::service) async fn create(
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
    pub(in crate::service) async fn update(
        &self,
        context: &RequestContext,
        request: UpdateQueueRequest,
    ) -> Result<UpdateQueueResponse, Error> {
        let given = request.settings.as_ref();
        let newest = given.and_then(|given| settings::updated_of_fifth_level(given, &request.update_fields));
        if let Some(setting) = newest {
            context.until_deadline(require_level(&self.handles, FeatureLevel::FIFTH, setting)).await?;
        }
        self.router.on_catalog(context, request, |request| self.update_queue(context, request)).await
    }

    /// Deletes a queue with its messages.
    pub(in crate::service) async fn delete(
        &self,
        context: &RequestContext,
        request: DeleteQueueRequest,
    ) -> Result<DeleteQueueResponse, Error> {
        self.router.on_catalog(context, request, |request| self.delete_queue(request)).await
    }

    /// Lists one page of queues.
    pub(in crate::service) async fn list(
        &self,
        context: &RequestContext,
        request: ListQueuesRequest,
    ) -> Result<ListQueuesResponse, Error> {
        Ok(self.view.list(context, &request).await)
    }

    /// Describes a queue. If its shard has no leader, returns what this node knows, which may be stale.
    pub(in crate::service) async fn get(
        &self,
        context: &RequestContext,
        request: GetQueueRequest,
    ) -> Result<GetQueueResponse, Error> {
        self.router.on_partitions(request, |request| self.get_or_stale(context, request)).await
    }

    /// Deletes a queue's messages.
    pub(in crate::service) async fn purge(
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
                    if refused.reason() == Some(Reason::NoLeader) && context.origin != Origin::Peer =>
                {
                    if Instant::now() >= deadline {
                        break refused;
                    }
                    time::sleep(FAILOVER_PAUSE).await;
                }
                answer => return answer,
            }
        };
        let known = self.resolver.known_queue(&request.name).ok_or(refused)?;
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
        resolver::check_queue_name(&request.name)?;
        let given = request.settings.unwrap_or_default();
        let names_parking = given.park_ms != 0 || given.drop_exhausted;
        let mut settings = settings::check(&request.name, given)?;
        if let Some(existing) = known_parts(&self.resolver, &request.name).first() {
            // Clients that know nothing of these declare their queues at each start, whatever an operator has set.
            if !names_parking {
                settings.park_ms = existing.settings.park_ms;
                settings.drop_exhausted = existing.settings.drop_exhausted;
            }
            if settings.kafka_config.is_empty() {
                settings.kafka_config.clone_from(&existing.settings.kafka_config);
            }
        }
        let colocated_with = request.colocated_with;
        if !colocated_with.is_empty() && settings.partitions > 0 {
            let message = "colocated_with and partitions do not go together: partitions are in different shards; leave \
                           one of them out";
            return Err(errors::invalid_setting(message));
        }
        let command = self.creation(context, request.name.clone(), settings.clone(), &colocated_with);
        let created = match self.catalog.propose(&command).await? {
            CatalogOutcome::Created { .. } => true,
            CatalogOutcome::Exists { shard, .. } => {
                let other = self.resolver.known_queue(&colocated_with);
                if let Some(other) = other.filter(|other| other.shard != shard) {
                    return Err(errors::exists_in_other_shard(
                        &request.name,
                        shard,
                        &other.name,
                        other.shard,
                    ));
                }
                false
            }
            // Nobody can give a declaration here, so it makes no difference.
            CatalogOutcome::ExistsDifferent { settings: existing, .. }
                if colocated_with.is_empty()
                    && settings::to_wire(&existing) == settings::to_wire(&settings) =>
            {
                false
            }
            CatalogOutcome::NotFound => {
                return Err(match self.resolver.known_partitions(&colocated_with) {
                    Some(partitions) => errors::is_partitioned(&colocated_with, partitions),
                    None => errors::queue_not_found(&colocated_with),
                });
            }
            outcome => return Err(self.refused_by_catalog(&outcome, &request.name, &settings)),
        };
        Ok(CreateQueueResponse { queue: Some(self.wait_all_open(context, &request.name).await?), created })
    }

    /// Returns the command that creates a queue, which belongs to the caller if that is a user.
    fn creation(
        &self,
        context: &RequestContext,
        name: String,
        settings: Settings,
        colocated_with: &str,
    ) -> CatalogCommand {
        let shard_count = self.handles.shard_count;
        let colocated_with = (!colocated_with.is_empty()).then(|| colocated_with.to_owned());
        let has_users = self.handles.groups.catalog().feature_level() >= FeatureLevel::THIRD;
        match &context.principal {
            Principal::User(owner) if has_users => {
                let owner = owner.to_string();
                CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count, colocated_with }
            }
            _ => CatalogCommand::CreateQueue { name, settings, shard_count, colocated_with },
        }
    }

    /// Changes a queue's settings. This node leads the catalog.
    async fn update_queue(
        &self,
        context: &RequestContext,
        request: UpdateQueueRequest,
    ) -> Result<UpdateQueueResponse, Error> {
        resolver::check_queue_name(&request.name)?;
        let name = request.name;
        let given = request.settings.unwrap_or_default();
        for _ in 0..UPDATES_MAX {
            let expected = match known_parts(&self.resolver, &name).into_iter().next() {
                Some(first) => first.settings,
                None => return Err(errors::queue_not_found(&name)),
            };
            let settings = settings::update(&name, &expected, &given, &request.update_fields)?;
            let command = CatalogCommand::UpdateQueue {
                name: name.clone(),
                expected: Settings::clone(&expected),
                settings: settings.clone(),
                shard_count: self.handles.shard_count,
            };
            match self.catalog.propose(&command).await? {
                CatalogOutcome::Updated { .. } => {
                    return Ok(UpdateQueueResponse {
                        queue: Some(self.wait_all_open(context, &name).await?),
                    });
                }
                // Another caller changed them meanwhile. Its changes must stay, except to the settings that this call
                // names.
                CatalogOutcome::NotAsExpected => {}
                CatalogOutcome::NotFound => return Err(errors::queue_not_found(&name)),
                outcome => return Err(self.refused_by_catalog(&outcome, &name, &settings)),
            }
        }
        let message =
            format!("others keep changing the settings of queue {name:?}; nothing was changed, try again");
        Err(Error::new(ErrorKind::Aborted, Reason::Busy, message))
    }

    /// Deletes a queue. This node leads the catalog.
    async fn delete_queue(&self, request: DeleteQueueRequest) -> Result<DeleteQueueResponse, Error> {
        resolver::check_queue_name(&request.name)?;
        let queue = (request.queue_id != 0).then(|| QueueId::new(request.queue_id));
        let catalog = self.handles.groups.catalog().replica();
        let was_bound = catalog.with_catalog(|catalog| catalog.is_bound(&request.name));
        let parts = known_parts(&self.resolver, &request.name);
        let command = CatalogCommand::DeleteQueue { name: request.name.clone(), queue };
        match self.catalog.propose(&command).await? {
            CatalogOutcome::Deleted { .. } => {
                // Every node routes to a declared queue, through the default exchange.
                if was_bound || parts.iter().any(|part| part.settings.declaration.is_some()) {
                    self.catalog.propagate().await;
                }
                // A queue of the same name may be created next, in another shard. Until this one is closed, publishers
                // that do not know that would still publish here.
                let closed = future::join_all(parts.iter().map(|part| self.catalog.wait_closed(part)));
                time::timeout(OPEN_WAIT_MAX, closed).await.map_err(|_| still_open(&request.name))?;
                Ok(DeleteQueueResponse {})
            }
            CatalogOutcome::NotFound => Err(match self.resolver.known_destination(&request.name) {
                Some(Destination::Topic) => errors::is_a_topic(&request.name),
                _ => errors::no_queue_to_delete(&request.name),
            }),
            CatalogOutcome::IsPartition { of } => Err(errors::is_a_partition(&request.name, &of)),
            CatalogOutcome::InUseByTopic { by } => {
                let name = request.name;
                let message = format!(
                    "queue {name:?} is the alternate queue of topic {by:?}; take it away there first ({}), or delete \
                     that topic",
                    errors::command("topic update", &by, "--no-alternate")
                );
                Err(Error::new(ErrorKind::FailedPrecondition, Reason::QueueInUse, message))
            }
            CatalogOutcome::InUse { by } => {
                let name = request.name;
                let message = format!(
                    "queue {name:?} is the dead-letter queue of {by:?}; take it away there first ({}), or delete that \
                     one",
                    errors::command("queue update", &by, "--clear dead-letter-queue")
                );
                Err(Error::new(ErrorKind::FailedPrecondition, Reason::QueueInUse, message))
            }
            outcome => unreachable!("deleting a queue came out as {outcome:?}"),
        }
    }

    /// Describes a queue whose shard this node leads.
    async fn get_queue(&self, queue: &QueueRef) -> Result<GetQueueResponse, Error> {
        // Once a quorum has confirmed that this node leads, its state has everything that was confirmed before.
        self.shards.delivery(queue.shard).await?;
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
        future::try_join_all(parts.iter().map(|part| self.wait_open(part))).await?;
        let described = match &parts[..] {
            [queue] if queue.name == name => Some(self.view.describe(context, queue).await),
            parts => {
                let described =
                    future::join_all(parts.iter().map(|part| self.view.describe(context, part))).await;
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

    fn refused_by_catalog(&self, outcome: &CatalogOutcome, name: &str, asked: &Settings) -> Error {
        let dead_letter_queue = asked.dead_letter_queue.as_deref().unwrap_or_default();
        match outcome {
            CatalogOutcome::ExistsDifferent { settings: existing, .. } => Error::new(
                ErrorKind::AlreadyExists,
                Reason::QueueExists,
                format!(
                    "queue {name:?} exists with other settings: {}; use those, or change them ({})",
                    settings::differences(existing, asked),
                    errors::command("queue update", name, "")
                ),
            ),
            CatalogOutcome::NameTaken => {
                let message = format!("{name:?} is the name of a topic; give the queue another one");
                Error::new(ErrorKind::AlreadyExists, Reason::TopicExists, message)
            }
            CatalogOutcome::DeadLetterQueueNotFound if self.resolver.is_topic_here(dead_letter_queue) => {
                Error::new(
                    ErrorKind::NotFound,
                    Reason::QueueNotFound,
                    format!(
                        "dead_letter_queue {dead_letter_queue:?} is a topic, and dead letters are kept in a queue; \
                         name one, such as one that is bound to it"
                    ),
                )
            }
            CatalogOutcome::DeadLetterQueueNotFound => Error::new(
                ErrorKind::NotFound,
                Reason::QueueNotFound,
                format!("dead_letter_queue {dead_letter_queue:?} does not exist; create it first"),
            ),
            CatalogOutcome::IsPartition { of } => errors::is_a_partition(name, of),
            CatalogOutcome::PartitionNameTaken { name: taken } => {
                let message = format!(
                    "{name:?} cannot have {} partitions: a queue or topic is called {taken:?}; delete that one, or \
                     have fewer",
                    asked.partitions
                );
                Error::new(ErrorKind::AlreadyExists, Reason::QueueExists, message)
            }
            CatalogOutcome::PartitionsOnlyRise { partitions: 0 } => {
                let message = format!(
                    "queue {name:?} was created without partitions and cannot get any, since its publishers do not \
                     choose one by key; create another queue with partitions (1 is enough for it to grow later), \
                     and publish and consume there"
                );
                errors::invalid_setting(message)
            }
            CatalogOutcome::PartitionsOnlyRise { partitions } => {
                let message = format!(
                    "queue {name:?} has {partitions} partitions, and can only have more; give at least as many"
                );
                errors::invalid_setting(message)
            }
            CatalogOutcome::DeadLetterQueueCycle => errors::invalid_setting(format!(
                "dead_letter_queue {dead_letter_queue:?} would send messages back to {name:?}; name one \
                that does not"
            )),
            CatalogOutcome::Access(refused) => access::refused_name(refused, name),
            outcome => unreachable!("creating or changing a queue came out as {outcome:?}"),
        }
    }
}

/// Returns the queue of this name, or its partitions; empty if there is none.
pub(super) fn known_parts(resolver: &Resolver, name: &str) -> Vec<QueueRef> {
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
