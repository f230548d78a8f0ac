//! Creates and deletes queues on the catalog's leader, and brings this node's catalog up to date with that.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{
    CatalogCommand, CatalogOutcome, ConnectionId, QueueDeclaration, Settings, TopologyCommand,
};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::forward::{ChangeQueuesRequest, ChangeQueuesResponse, NewQueue, QueueToDelete};
use skein_node_service_admin::{catalog_writer::CatalogWriter, known_parts, refused_name};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, arguments, errors,
    policy_matcher::Matcher,
    resolver::{QueueRef, Resolver},
    router::Router,
};
use skein_proto::{
    ids::{NodeId, QueueId},
    schema::node::Reason,
};
use tokio::time;

use super::{effective, locality::Locality, queue_arguments::type_of, refusals};

/// The most queues that one call deletes.
const DELETIONS_MAX: usize = 1_000;

/// How long deleting waits for the shards to close the queues. One without a leader takes no messages meanwhile.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Makes one attempt at each change. Cheap to clone.
#[derive(Clone)]
pub(super) struct CatalogCalls {
    handles: Arc<NodeHandles>,
    router: Router,
    resolver: Resolver,
    catalog: CatalogWriter,
    locality: Locality,
}

impl CatalogCalls {
    pub(super) fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let (resolver, catalog) = (Resolver::new(handles), CatalogWriter::new(handles));
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            resolver,
            catalog,
            locality: Locality::new(handles),
        }
    }

    /// Creates a queue unless its name is taken, and returns whether it did. Its shard opens it on first use.
    #[boxed]
    pub(super) async fn create(
        &self,
        context: &RequestContext,
        name: &str,
        declaration: &QueueDeclaration,
    ) -> Result<bool, Error> {
        // This node would not learn of the queue, and so could not delete an exclusive one.
        if self.router.health().is_stalled() {
            return Err(errors::disk_stalled(self.handles.node));
        }
        let owner =
            declaration.exclusive_to.unwrap_or(ConnectionId { node: NodeId::new(0), boot: 0, number: 0 });
        let queue = NewQueue {
            name: name.to_owned(),
            durable: declaration.durable,
            auto_delete: declaration.auto_delete,
            arguments: declaration.arguments.clone(),
            owner_node_id: owner.node.get(),
            owner_boot: owner.boot,
            owner_number: owner.number,
            client_node_id: self.handles.node.get(),
        };
        self.call(context, ChangeQueuesRequest { delete: Vec::new(), create: Some(queue) }).await
    }

    /// Deletes queues on this node's own authority. Fails if others need one of them.
    #[boxed]
    pub(super) async fn delete(&self, queues: &[QueueToDelete]) -> Result<(), Error> {
        for queues in queues.chunks(DELETIONS_MAX) {
            let request = ChangeQueuesRequest { delete: queues.to_vec(), create: None };
            self.call(&RequestContext::internal(), request).await?;
        }
        Ok(())
    }

    /// Serves a call of this node or of another.
    #[boxed]
    pub(super) async fn serve(
        &self,
        context: &RequestContext,
        request: ChangeQueuesRequest,
    ) -> Result<ChangeQueuesResponse, Error> {
        let local = |ChangeQueuesRequest { delete, create }| async move {
            self.delete_here(&delete).await?;
            let created = match create {
                Some(queue) => self.create_here(context, queue).await?,
                None => false,
            };
            let applied_index = *self.resolver.catalog_changes().current();
            Ok(ChangeQueuesResponse { created, applied_index })
        };
        self.router.on_catalog(context, request, local).await
    }

    async fn call(&self, context: &RequestContext, request: ChangeQueuesRequest) -> Result<bool, Error> {
        let ChangeQueuesResponse { created, applied_index } = self.serve(context, request).await?;
        let applied = self.handles.groups.catalog().replica().wait_applied(applied_index);
        self.router.health().unless_stalled(applied).await.map_err(|stalled| {
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, stalled.message())
        })?;
        Ok(created)
    }

    async fn create_here(&self, context: &RequestContext, queue: NewQueue) -> Result<bool, Error> {
        let NewQueue {
            name,
            durable,
            auto_delete,
            arguments,
            owner_node_id,
            owner_boot,
            owner_number,
            client_node_id,
        } = queue;
        let owner = ConnectionId { node: NodeId::new(owner_node_id), boot: owner_boot, number: owner_number };
        let queue_type = type_of(&arguments::decode(&arguments));
        let declaration = QueueDeclaration {
            durable,
            auto_delete,
            exclusive_to: (owner_node_id != 0).then_some(owner),
            // A copy, since a slice would keep all frames of the link's message in memory.
            arguments: arguments.to_vec().into(),
            policy: Matcher::beside(&self.handles.groups, &name).queue_definition(
                &name,
                queue_type,
                self.handles.groups.catalog().feature_level(),
            ),
        };
        let settings = effective::settings(declaration);
        let owner = owner_of(context);
        if self.create_near(NodeId::new(client_node_id), &name, &settings, owner.clone()).await? {
            return Ok(true);
        }
        let shard_count = self.handles.shard_count;
        let command = TopologyCommand::DeclareQueue { name: name.clone(), settings, shard_count, owner };
        created(self.catalog.propose(&CatalogCommand::Topology(command)).await?, &name)
    }

    /// Tries to create a queue in a shard that `node` leads, and returns whether it did. A declaration cannot name a
    /// shard, so this uses the native command. That refuses more: the name of a topic, and a neighbour that has gone.
    async fn create_near(
        &self,
        node: NodeId,
        name: &str,
        settings: &Settings,
        owner: Option<String>,
    ) -> Result<bool, Error> {
        let Some((neighbour, _permit)) = self.locality.neighbour(node) else { return Ok(false) };
        let (name, settings) = (name.to_owned(), settings.clone());
        let (shard_count, colocated_with) = (self.handles.shard_count, Some(neighbour));
        let command = match owner {
            Some(owner) => {
                CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count, colocated_with }
            }
            None => CatalogCommand::CreateQueue { name, settings, shard_count, colocated_with },
        };
        Ok(matches!(self.catalog.propose(&command).await?, CatalogOutcome::Created { .. }))
    }

    async fn delete_here(&self, queues: &[QueueToDelete]) -> Result<(), Error> {
        let deletions = future::join_all(queues.iter().map(|queue| self.delete_one(queue))).await;
        let open = deletions.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
        if !queues.is_empty() {
            // A node that routes to the old id would drop messages that are meant for the next queue of the name.
            self.catalog.propagate().await;
        }
        // Until then, open streams and unreachable nodes could still use the queues.
        let closed = future::join_all(open.iter().map(|part| self.catalog.wait_closed(part)));
        let _ = time::timeout(CLOSE_WAIT_MAX, closed).await;
        Ok(())
    }

    /// Deletes a queue from the catalog. Returns the queue or partitions that their shards still have to close.
    async fn delete_one(&self, queue: &QueueToDelete) -> Result<Vec<QueueRef>, Error> {
        let QueueToDelete { name, queue_id, is_retired } = queue;
        let open = if *is_retired { Vec::new() } else { known_parts(&self.resolver, name) };
        let command =
            CatalogCommand::DeleteQueue { name: name.clone(), queue: Some(QueueId::new(*queue_id)) };
        match self.catalog.propose(&command).await? {
            CatalogOutcome::Deleted { .. } => Ok(open),
            CatalogOutcome::NotFound => Ok(Vec::new()),
            CatalogOutcome::InUse { .. } | CatalogOutcome::InUseByTopic { .. } => Err(refusals::needed(name)),
            CatalogOutcome::IsPartition { of } => Err(errors::is_a_partition(name, &of)),
            outcome => Err(unexpected(&outcome)),
        }
    }
}

/// Returns the user whose quota a new queue counts against.
pub(super) fn owner_of(context: &RequestContext) -> Option<String> {
    context.principal.user().map(ToString::to_string)
}

/// Returns whether a declaration has created its queue.
pub(super) fn created(outcome: CatalogOutcome, name: &str) -> Result<bool, Error> {
    match outcome {
        CatalogOutcome::Created { .. } => Ok(true),
        CatalogOutcome::Exists { .. } | CatalogOutcome::ExistsDifferent { .. } => Ok(false),
        CatalogOutcome::IsPartition { of } => Err(errors::is_a_partition(name, &of)),
        CatalogOutcome::Access(refused) => Err(refused_name(&refused, name)),
        outcome => Err(unexpected(&outcome)),
    }
}

fn unexpected(outcome: &CatalogOutcome) -> Error {
    Error::without_reason(ErrorKind::Internal, format!("the catalog answered {outcome:?}"))
}
