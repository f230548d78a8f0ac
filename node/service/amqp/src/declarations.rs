//! Declares, empties and removes queues as AMQP does. Every call is carried across changes of leader.
//!
//! A name is looked up in this node's catalog, and the leader of the queue's shard confirms that the queue with that id
//! is still there. So a declaration that changes nothing costs one call, and no proposal.

mod catalog_calls;
mod connections;
mod dead_letter_sources;
mod delay_queues;
mod details;
mod effective;
mod exclusive;
mod locality;
mod queue_arguments;
mod refusals;
mod shard_calls;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future;
use skein_node_core::broker::{
    Catalog, CatalogCommand, QueueDeclaration, QueueType, Settings, TopologyCommand,
};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{
    ChangeQueuesRequest, ChangeQueuesResponse, QueueToDelete, QueueUse, UseQueueRequest, UseQueueResponse,
};
use skein_node_service_admin::{ScratchCatalog, known_parts};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, arguments, errors,
    feature_levels::{require_declarations, require_level},
    health::Health,
    policy_matcher::{self, Matcher},
    replicas,
    resolver::{self, QueueRef, Resolver},
    retry,
    router::Router,
};
use skein_proto::{
    arguments::REJECT_PUBLISH_DLX,
    features::FeatureLevel,
    names::{self, DEFAULT_GROUP, RESERVED_PREFIX},
    schema::node::{
        DeclareQueueRequest, DeclareQueueResponse, DiscardReadyRequest, DiscardReadyResponse, Policy,
        QueueDeclaration as Declaration, Reason, RemoveQueueRequest, RemoveQueueResponse, Subscribe,
    },
};

use self::{
    catalog_calls::CatalogCalls,
    delay_queues::DelayQueues,
    exclusive::ExclusiveQueues,
    shard_calls::{ShardCalls, request},
};
pub use self::{dead_letter_sources::DeadLetterSources, details::QueueDetails};
pub(crate) use self::{
    effective::{route_of_refused, with_policy},
    queue_arguments::{check_policy_value, type_of},
};

/// The calls on declared queues.
pub struct QueueDeclarations {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    catalog: CatalogCalls,
    shards: ShardCalls,
    exclusive: ExclusiveQueues,
    pub(crate) delay_queues: DelayQueues,
}

/// A queue that exists: itself or its partitions, at least one, each with its counts.
struct ExistingQueue(Vec<(QueueRef, UseQueueResponse)>);

impl QueueDeclarations {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let (catalog, shards) = (CatalogCalls::new(handles, router), ShardCalls::new(handles, router));
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            exclusive: ExclusiveQueues::new(handles, &catalog, &shards),
            delay_queues: DelayQueues::new(handles, &catalog, &shards),
            catalog,
            shards,
        }
    }

    /// Creates a queue unless an equivalent one exists, or only describes it.
    pub(crate) async fn declare(
        &self,
        context: &RequestContext,
        DeclareQueueRequest { name, declaration }: DeclareQueueRequest,
    ) -> Result<DeclareQueueResponse, Error> {
        let found = match declaration {
            Some(given) => {
                let default = self.resolver.with_catalog(|catalog| default_type(catalog, &name));
                let typed = queue_arguments::with_default_type(given.clone(), default);
                let arguments = arguments::encode(typed.arguments.as_ref())?;
                let attempt = || self.try_declare(context, &name, &given, &typed, &arguments);
                retry::across_leaders(&self.handles, context, attempt).await?
            }
            None => {
                let found = self.find(context, &name, QueueUse::Renew).await?;
                Some(found.ok_or_else(|| refusals::not_found(&name))?)
            }
        };
        let (ready_messages, consumers) =
            found.as_ref().map_or((0, 0), |found| (found.ready(), found.consumers()));
        Ok(DeclareQueueResponse { name, created: found.is_none(), ready_messages, consumers })
    }

    /// Like a passive declaration, but also of a queue that is exclusive to another connection.
    pub(crate) async fn inspect(
        &self,
        context: &RequestContext,
        name: String,
    ) -> Result<DeclareQueueResponse, Error> {
        let found = self
            .find_any(context, &name, QueueUse::Renew)
            .await?
            .ok_or_else(|| refusals::not_found(&name))?;
        Ok(DeclareQueueResponse {
            name,
            created: false,
            ready_messages: found.ready(),
            consumers: found.consumers(),
        })
    }

    /// Makes a declaration in a dry run.
    pub fn dry_run(
        &self,
        scratch: &mut ScratchCatalog,
        context: &RequestContext,
        DeclareQueueRequest { name, declaration }: DeclareQueueRequest,
    ) -> Result<(), Error> {
        let existing = scratch.catalog.queue_or_first_partition(&name);
        let Some(given) = declaration else {
            return existing.map(drop).ok_or_else(|| refusals::not_found(&name));
        };
        let declaration =
            queue_arguments::with_default_type(given.clone(), default_type(&scratch.catalog, &name));
        let arguments = arguments::encode(declaration.arguments.as_ref())?;
        if let Some(existing) = existing {
            let is_locked = self.exclusive.check_owner(context, &name, &existing.settings).is_err();
            return check_agrees(&name, &given, &declaration, &existing.settings, is_locked);
        }
        check_new(&scratch.catalog, &name, &declaration)?;
        // A policy changes settings, but never whether the queue is accepted.
        let Declaration { durable, auto_delete, .. } = declaration;
        let settings = effective::settings(QueueDeclaration {
            durable,
            auto_delete,
            arguments,
            ..QueueDeclaration::default()
        });
        let (shard_count, owner) = (scratch.shard_count, catalog_calls::owner_of(context));
        let command = TopologyCommand::DeclareQueue { name: name.clone(), settings, shard_count, owner };
        catalog_calls::created(scratch.apply(CatalogCommand::Topology(command))?, &name).map(drop)
    }

    /// Deletes the queue that has the name when the call begins, and never a later one.
    pub(crate) async fn remove(
        &self,
        context: &RequestContext,
        RemoveQueueRequest { name, if_unused, if_empty }: RemoveQueueRequest,
    ) -> Result<RemoveQueueResponse, Error> {
        let Some(found) = self.find(context, &name, QueueUse::Count).await? else {
            return Ok(RemoveQueueResponse::default());
        };
        let (queue, mut ready_messages) = (found.first(), found.ready());
        if if_empty && ready_messages > 0 {
            return Err(refusals::not_empty(&name));
        }
        if if_unused && found.consumers() > 0 {
            return Err(refusals::in_use(&name));
        }
        if self.is_needed(&name) {
            return Err(refusals::needed(&name));
        }
        // The shard checks the conditions again, in the order of its log. Partitions have no common order.
        let is_retired = queue.as_partition().is_none();
        if is_retired {
            let retire = UseQueueRequest { if_unused, if_empty, ..request(QueueUse::Retire) };
            ready_messages = self.change(context, queue, retire).await?.unwrap_or(ready_messages);
        }
        let queues = [QueueToDelete { name, queue_id: queue.id.get(), is_retired }];
        retry::across_leaders(&self.handles, context, || self.catalog.delete(&queues)).await?;
        Ok(RemoveQueueResponse { removed: true, ready_messages })
    }

    /// Discards the ready messages that the queue has when the call begins, and never later ones.
    pub(crate) async fn discard_ready(
        &self,
        context: &RequestContext,
        DiscardReadyRequest { queue: name }: DiscardReadyRequest,
    ) -> Result<DiscardReadyResponse, Error> {
        let found =
            self.find(context, &name, QueueUse::Count).await?.ok_or_else(|| refusals::not_found(&name))?;
        if found.first().settings.is_stream() {
            return Err(refusals::stream_purged(&name));
        }
        let mut discarded_messages = 0;
        for (queue, counts) in found.0.iter().filter(|(_, counts)| counts.ready_messages > 0) {
            let discard = UseQueueRequest { before_offset: counts.next_offset, ..request(QueueUse::Discard) };
            discarded_messages +=
                self.change(context, queue, discard).await?.unwrap_or(counts.ready_messages);
        }
        Ok(DiscardReadyResponse { discarded_messages })
    }

    /// Waits briefly until these queues have moved their dead letters. Returns whether any may have had some.
    #[boxed]
    pub(crate) async fn await_dead_letters(
        &self,
        context: &RequestContext,
        sources: DeadLetterSources,
    ) -> bool {
        let queues = sources.resolve(&self.resolver, &context.namespace);
        future::join_all(queues.iter().map(|queue| self.shards.await_dead_letters(context, queue))).await;
        !queues.is_empty()
    }

    /// Refuses a queue that is exclusive to another connection, according to this node's catalog.
    pub fn check_owner(&self, context: &RequestContext, name: &str) -> Result<(), Error> {
        let catalog = self.handles.groups.catalog().replica();
        let settings =
            catalog.with_catalog(|catalog| catalog.queue(name).map(|queue| Arc::clone(&queue.settings)));
        settings.map_or(Ok(()), |settings| self.exclusive.check_owner(context, name, &settings))
    }

    /// Deletes the exclusive queues of a connection that is closing.
    #[boxed]
    pub(crate) async fn release(&self, context: &RequestContext) {
        self.exclusive.release(context).await;
    }

    /// Deletes the exclusive queues whose connections have ended, and creates and removes delay queues. Never returns.
    #[boxed]
    pub async fn run(&self) {
        future::join(self.exclusive.reconcile(), self.delay_queues.reconcile()).await;
    }

    /// Serves another node's call to the catalog's leader.
    #[boxed]
    pub async fn change_queues(
        &self,
        context: &RequestContext,
        request: ChangeQueuesRequest,
    ) -> Result<ChangeQueuesResponse, Error> {
        self.catalog.serve(context, request).await
    }

    /// Serves another node's call to the leader of a queue.
    #[boxed]
    pub async fn use_queue(
        &self,
        context: &RequestContext,
        request: UseQueueRequest,
    ) -> Result<UseQueueResponse, Error> {
        self.shards.serve(context, request).await
    }

    /// Returns the queue that exists; `None` if this attempt has created it.
    async fn try_declare(
        &self,
        context: &RequestContext,
        name: &str,
        given: &Declaration,
        declaration: &Declaration,
        arguments: &Bytes,
    ) -> Result<Option<ExistingQueue>, Error> {
        require_declarations(&self.handles).await?;
        resolver::check_queue_name(name)?;
        if let Some(first) = known_parts(&self.resolver, name).first() {
            let is_locked = self.exclusive.check_owner(context, name, &first.settings).is_err();
            let agrees = check_agrees(name, given, declaration, &first.settings, is_locked);
            let action = if agrees.is_ok() { QueueUse::Renew } else { QueueUse::Count };
            match self.count(context, name, action).await? {
                Some(found) if found.first().id != first.id => return Err(refusals::changing(name)),
                Some(_) if is_locked && self.exclusive.wait_released(first, declaration.exclusive).await => {}
                Some(found) => return agrees.map(|()| Some(found)),
                None => {}
            }
        }
        self.resolver.with_catalog(|catalog| check_new(catalog, name, declaration))?;
        // The catalog's leader may be older, and does not check arguments.
        let overflow = declaration.arguments.as_ref().and_then(|given| given.values.get("x-overflow"));
        if overflow.is_some_and(|overflow| arguments::shown(overflow) == REJECT_PUBLISH_DLX) {
            require_level(&self.handles, FeatureLevel::REJECT_PUBLISH_DLX, REJECT_PUBLISH_DLX).await?;
        }
        if declaration.arguments.as_ref().map(type_of) == Some(QueueType::Stream) {
            require_level(&self.handles, FeatureLevel::STREAMS, "a stream").await?;
        }
        let stored = QueueDeclaration {
            durable: declaration.durable && !declaration.exclusive,
            auto_delete: declaration.auto_delete,
            exclusive_to: declaration.exclusive.then(|| self.exclusive.register(context)).transpose()?,
            arguments: arguments.clone(),
            ..QueueDeclaration::default()
        };
        match self.catalog.create(context, name, &stored).await? {
            true => Ok(None),
            // This node knows the queue by now.
            false => Err(refusals::changing(name)),
        }
    }

    /// Finds a queue that the caller may use; `None` if there is none.
    async fn find(
        &self,
        context: &RequestContext,
        name: &str,
        action: QueueUse,
    ) -> Result<Option<ExistingQueue>, Error> {
        let Some(found) = self.find_any(context, name, action).await? else { return Ok(None) };
        self.exclusive.check_owner(context, name, &found.first().settings)?;
        Ok(Some(found))
    }

    /// Finds a queue. One that is exclusive to another connection is only counted.
    async fn find_any(
        &self,
        context: &RequestContext,
        name: &str,
        action: QueueUse,
    ) -> Result<Option<ExistingQueue>, Error> {
        resolver::check_queue_name(name)?;
        let attempt = || async move {
            require_declarations(&self.handles).await?;
            let action = if self.check_owner(context, name).is_ok() { action } else { QueueUse::Count };
            if let Some(found) = self.count(context, name, action).await? {
                return Ok(Some(found));
            }
            if !self.resolver.catch_up_catalog().await {
                return Err(errors::catalog_behind(name));
            }
            self.count(context, name, action).await
        };
        retry::across_leaders(&self.handles, context, attempt).await
    }

    /// Asks the leaders about the queue that this node knows by a name. `None` if it knows none, or if the queue is
    /// retired or deleted: the name is then free in this node's catalog, or another queue's.
    async fn count(
        &self,
        context: &RequestContext,
        name: &str,
        action: QueueUse,
    ) -> Result<Option<ExistingQueue>, Error> {
        let parts = known_parts(&self.resolver, name);
        let Some(first) = parts.first() else { return Ok(None) };
        let counts = parts.iter().map(|part| self.shards.call(context, part, request(action)));
        match future::try_join_all(counts).await {
            Ok(counts) => Ok(Some(ExistingQueue(parts.into_iter().zip(counts).collect()))),
            Err(error) if refusals::is_not_found(&error) => {
                let gone =
                    QueueToDelete { name: name.to_owned(), queue_id: first.id.get(), is_retired: true };
                match self.catalog.delete(&[gone]).await {
                    // Its shard revives a queue that others need.
                    Err(error) if error.reason_code() == Some(Reason::QueueInUse) => {
                        Err(refusals::changing(name))
                    }
                    deleted => deleted.map(|()| None),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Retires or empties a queue, and returns how many messages were ready. `None` if that is not known, since the
    /// queue is gone or an earlier attempt may have done it.
    async fn change(
        &self,
        context: &RequestContext,
        queue: &QueueRef,
        request: UseQueueRequest,
    ) -> Result<Option<u64>, Error> {
        let mut attempts = 0;
        let attempt = || {
            attempts += 1;
            self.shards.call(context, queue, request.clone())
        };
        match retry::across_leaders(&self.handles, context, attempt).await {
            Ok(answer) => Ok((attempts == 1 || answer.ready_messages > 0).then_some(answer.ready_messages)),
            Err(error) if refusals::is_not_found(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn is_needed(&self, name: &str) -> bool {
        self.handles.groups.catalog().replica().with_catalog(|catalog| catalog.is_needed(name))
    }

    /// Refuses a consumer that the declaration of its queue does not allow.
    pub async fn check_consumer(&self, context: &RequestContext, subscribe: &Subscribe) -> Result<(), Error> {
        self.refuse_locked(context, &subscribe.queue).await?;
        // An AMQP consumer whose node has learned of the stream only now. It must not create a group.
        if subscribe.counts_prefetched && subscribe.group == DEFAULT_GROUP && self.is_stream(&subscribe.queue)
        {
            return Err(errors::invalid_setting("a stream has no default group; name another"));
        }
        Ok(())
    }

    /// Refuses a queue, given by its qualified name, that is exclusive to another connection.
    pub async fn refuse_locked(&self, context: &RequestContext, queue: &str) -> Result<(), Error> {
        let is_known = self
            .resolver
            .with_catalog(|catalog| catalog.queue(queue).is_some() || catalog.partitions(queue).is_some());
        if is_known && self.check_owner(context, queue).is_ok() {
            return Ok(());
        }
        // It may have been declared, or deleted, through another node a moment ago.
        if !Box::pin(self.resolver.catch_up_catalog()).await && Health::new(&self.handles).is_stalled() {
            return Err(errors::disk_stalled(self.handles.node));
        }
        self.check_owner(context, queue)
    }

    /// Refuses a reserved name only by a catalog that has caught up.
    pub(crate) async fn refuse_reserved(&self, qualified: &str) -> Result<(), Error> {
        let check = |catalog: &Catalog| check_not_reserved(catalog, qualified);
        if !names::local(qualified).starts_with(RESERVED_PREFIX) || self.resolver.with_catalog(check).is_ok()
        {
            return Ok(());
        }
        Box::pin(self.resolver.catch_up_catalog()).await;
        self.resolver.with_catalog(check)
    }

    pub(crate) fn consumer_timeout(&self, queue: &str) -> Option<Duration> {
        effective::consumer_timeout(&self.declaration_of(queue)?)
    }

    /// Returns the policy that applies to the declared queue of this qualified name.
    pub(crate) fn policy_of(&self, queue: &str) -> Option<Policy> {
        let queue_type = self.type_of(queue)?;
        Matcher::beside(&self.handles.groups, queue).of_queue(queue, queue_type).map(policy_matcher::to_wire)
    }

    pub(crate) fn is_stream(&self, queue: &str) -> bool {
        self.resolver.known_queue(queue).is_some_and(|queue| queue.settings.is_stream())
    }

    pub(crate) fn type_of(&self, queue: &str) -> Option<QueueType> {
        Some(type_of(&arguments::decode(&self.declaration_of(queue)?.arguments)))
    }

    fn declaration_of(&self, queue: &str) -> Option<QueueDeclaration> {
        let catalog = self.handles.groups.catalog().replica();
        catalog.with_catalog(|catalog| catalog.queue(queue)?.settings.declaration.clone())
    }
}

/// Checks the declaration of a queue that does not exist yet.
fn check_new(catalog: &Catalog, name: &str, declaration: &Declaration) -> Result<(), Error> {
    resolver::check_new_queue_name(name)?;
    queue_arguments::check(name, declaration)?;
    replicas::check_group_size(catalog, declaration.arguments.as_ref())
}

/// Refuses a declaration of a queue that exists with other settings, or is locked by another connection. `typed` is
/// `given` with the namespace's default type, which does not apply to a classic queue: that may be older than
/// the default.
fn check_agrees(
    name: &str,
    given: &Declaration,
    typed: &Declaration,
    settings: &Settings,
    is_locked: bool,
) -> Result<(), Error> {
    let current = settings.declaration.as_ref().map(|current| arguments::decode(&current.arguments));
    let is_classic = current.is_some_and(|current| type_of(&current) == QueueType::Classic);
    let declaration = if is_classic { given } else { typed };
    if is_locked || declaration.exclusive != exclusive::owner(settings).is_some() {
        return Err(refusals::locked(name));
    }
    queue_arguments::check_equivalent(name, declaration, settings)
}

/// Returns the default queue type in the namespace of a qualified name.
fn default_type(catalog: &Catalog, name: &str) -> QueueType {
    catalog.access().default_queue_type(names::split(name).0)
}

impl ExistingQueue {
    fn first(&self) -> &QueueRef {
        &self.0[0].0
    }

    fn ready(&self) -> u64 {
        self.0.iter().map(|(_, counts)| counts.ready_messages).sum()
    }

    /// A consumer of a partitioned queue is in every partition.
    fn consumers(&self) -> u32 {
        self.0.iter().map(|(_, counts)| counts.consumers).max().unwrap_or_default()
    }
}

/// Refuses to create a queue with a reserved name. One that exists may be declared again.
pub fn check_not_reserved(catalog: &Catalog, qualified: &str) -> Result<(), Error> {
    let name = names::local(qualified);
    if name.starts_with(RESERVED_PREFIX) && catalog.queue(qualified).is_none() {
        return Err(errors::reserved(format!(
            "queue name '{name}' contains reserved prefix '{RESERVED_PREFIX}*'"
        )));
    }
    Ok(())
}
