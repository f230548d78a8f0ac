//! Declares and removes topics and bindings. The calls are idempotent, and are retried across changes of leader.

mod listing;
mod rules;

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{Catalog, TopicDeclaration, TopologyCommand};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::{
    ScratchCatalog,
    topic_declaration::check_equivalent,
    topology::{self, TopologyWriter},
};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, arguments,
    catch_up::SharedCatchUp,
    errors,
    feature_levels::{require_declarations, require_level},
    forwarding::Call,
    guard::Rights,
    resolver::Resolver,
    retry,
    router::Router,
};
use skein_proto::{
    features::FeatureLevel,
    ids::ShardId,
    names,
    schema::node::{
        Arguments, DeclareBindingRequest, DeclareBindingResponse, DeclareTopicRequest, DeclareTopicResponse,
        DeclaredBinding, ListBindingsRequest, ListBindingsResponse, RemoveBindingRequest,
        RemoveBindingResponse, RemoveTopicRequest, RemoveTopicResponse,
    },
};

use crate::QueueDeclarations;

/// How long a listing waits for a leader of the catalog: longer than a failover takes, and less than the
/// command line waits for one node.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);

/// The calls on declared topics and bindings.
pub struct TopicDeclarations {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    topology: Arc<TopologyWriter>,
    queues: Arc<QueueDeclarations>,
    catch_ups: SharedCatchUp,
}

impl TopicDeclarations {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        topology: &Arc<TopologyWriter>,
        queues: &Arc<QueueDeclarations>,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            router: router.clone(),
            topology: Arc::clone(topology),
            queues: Arc::clone(queues),
            catch_ups: SharedCatchUp::new(handles),
        }
    }

    /// Declares a topic, or checks that it exists.
    #[boxed]
    pub async fn declare(
        &self,
        context: &RequestContext,
        request: DeclareTopicRequest,
    ) -> Result<DeclareTopicResponse, Error> {
        let name = &request.name;
        rules::check_name(name)?;
        let declared = request.declaration.as_ref();
        if declared
            .is_some_and(|declared| declared.routing() == skein_proto::schema::node::Routing::ConsistentHash)
        {
            require_level(&self.handles, FeatureLevel::CONSISTENT_HASH, "consistent hashing").await?;
        }
        match declared.map(|declared| rules::declaration(name, declared)).transpose()? {
            Some(declaration) if !rules::is_reserved(name) => {
                if declaration.delayed {
                    retry::across_leaders(&self.handles, context, || {
                        self.queues.delay_queues.prepare(context, name)
                    })
                    .await?;
                }
                let command = TopologyCommand::DeclareTopic { name: name.clone(), declaration };
                self.change(context, &request, &command, |created| DeclareTopicResponse { created }).await
            }
            received => {
                let check = |catalog: &Catalog| check_existing(catalog, name, received.as_ref());
                self.read_current(context, check).await.map(|()| DeclareTopicResponse { created: false })
            }
        }
    }

    /// Deletes a topic, if there is one.
    #[boxed]
    pub async fn remove(
        &self,
        context: &RequestContext,
        request: RemoveTopicRequest,
    ) -> Result<RemoveTopicResponse, Error> {
        let RemoveTopicRequest { name, if_unused } = request.clone();
        rules::check_name(&name)?;
        if rules::is_reserved(&name) {
            let exchange = arguments::resource("exchange", &name);
            return Err(rules::reserved(format!("deletion of system {exchange} not allowed")));
        }
        let command = TopologyCommand::RemoveTopic { name, if_unused };
        self.change(context, &request, &command, |removed| RemoveTopicResponse { removed }).await
    }

    /// Binds a queue or a topic to a topic, unless it is bound so.
    #[boxed]
    pub async fn declare_binding(
        &self,
        context: &RequestContext,
        request: DeclareBindingRequest,
    ) -> Result<DeclareBindingResponse, Error> {
        let command = TopologyCommand::DeclareBinding(rules::binding(request.binding.as_ref())?);
        self.change(context, &request, &command, |changed| DeclareBindingResponse { changed }).await
    }

    /// Removes a declared binding, if there is one.
    #[boxed]
    pub async fn remove_binding(
        &self,
        context: &RequestContext,
        request: RemoveBindingRequest,
    ) -> Result<RemoveBindingResponse, Error> {
        let command = TopologyCommand::RemoveBinding(rules::binding(request.binding.as_ref())?);
        self.change(context, &request, &command, |changed| RemoveBindingResponse { changed }).await
    }

    /// Lists one page of declared bindings.
    #[boxed]
    pub(crate) async fn list_bindings(
        &self,
        context: &RequestContext,
        request: ListBindingsRequest,
    ) -> Result<ListBindingsResponse, Error> {
        let is_one_source = !names::local(&request.source).is_empty();
        if is_one_source {
            rules::check_name(&request.source)?;
        }
        let after = request.after.as_ref().map(|after| rules::binding(Some(after))).transpose()?;
        let list = |catalog: &Catalog| {
            if is_one_source {
                check_existing(catalog, &request.source, None)?;
            }
            let rights = Rights::of(context, catalog.access());
            Ok(listing::page(catalog, &request.source, after.as_ref(), &|name| {
                rights.may_list(catalog, name)
            }))
        };
        match tokio::time::timeout(LEADER_WAIT_MAX, Box::pin(self.read_current(context, &list))).await {
            Ok(current) => current,
            // Without a quorum, operators still need to see the last known state.
            Err(_) => self.handles.groups.catalog().replica().with_catalog(list),
        }
    }

    /// Returns the arguments of each binding with the ends and the key of `like`.
    #[boxed]
    pub(crate) async fn binding_variants(
        &self,
        context: &RequestContext,
        like: Option<DeclaredBinding>,
    ) -> Result<Vec<Arguments>, Error> {
        let like = rules::binding(like.as_ref())?;
        self.read_current(context, |catalog: &Catalog| listing::variants(catalog, &like)).await
    }

    /// Reads the catalog once it has everything that was confirmed before the call.
    async fn read_current<T>(
        &self,
        context: &RequestContext,
        read: impl Fn(&Catalog) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let attempt = || async {
            require_declarations(&self.handles).await?;
            self.catch_up().await
        };
        retry::across_leaders(&self.handles, context, attempt).await?;
        self.handles.groups.catalog().replica().with_catalog(read)
    }

    /// Makes a change, unless it is made already. `respond` is told whether anything has changed.
    async fn change<R: Call + Clone>(
        &self,
        context: &RequestContext,
        request: &R,
        command: &TopologyCommand,
        respond: fn(bool) -> R::Response,
    ) -> Result<R::Response, Error> {
        let attempt = || async {
            if self.is_no_op(command).await? {
                return Ok(respond(false));
            }
            let propose = |_| async { self.topology.propose(command).await.map(respond) };
            let response = self.router.on_catalog(context, request.clone(), propose).await?;
            // The leader waits for this node only for a while, and the client may publish here next.
            if self.no_op_result(command) != Some(Ok(false)) {
                self.catch_up().await?;
            }
            Ok(response)
        };
        retry::across_leaders(&self.handles, context, attempt).await
    }

    /// Whether a command would change nothing. Fails if it would be refused.
    async fn is_no_op(&self, command: &TopologyCommand) -> Result<bool, Error> {
        require_declarations(&self.handles).await?;
        if self.no_op_result(command).is_none() {
            return Ok(false);
        }
        self.catch_up().await?;
        if self.no_op_result(command).transpose()?.is_none() {
            return Ok(false);
        }
        // The change may be that of a concurrent call, or of an attempt whose leader has died.
        if !self.handles.serves_without_catalog() {
            self.topology.propagate().await;
        }
        Ok(true)
    }

    /// Returns the answer to a command that would change nothing in the catalog as this node has it.
    fn no_op_result(&self, command: &TopologyCommand) -> Option<Result<bool, Error>> {
        self.resolver.with_catalog(|catalog| answer_without_change(catalog, command))
    }

    async fn catch_up(&self) -> Result<(), Error> {
        // Clients repeat their declarations on each connection, and could use no queue at all otherwise.
        if self.handles.serves_without_catalog() || self.catch_ups.catch_up().await {
            Ok(())
        } else if self.router.health().is_stalled() {
            self.router.check_catalog().await
        } else {
            Err(errors::no_leader(ShardId::CATALOG))
        }
    }
}

pub fn try_declare(
    scratch: &mut ScratchCatalog,
    DeclareTopicRequest { name, declaration }: DeclareTopicRequest,
) -> Result<(), Error> {
    rules::check_name(&name)?;
    match declaration.map(|declared| rules::declaration(&name, &declared)).transpose()? {
        Some(declaration) if !rules::is_reserved(&name) => {
            try_command(scratch, &TopologyCommand::DeclareTopic { name, declaration })
        }
        received => check_existing(&scratch.catalog, &name, received.as_ref()),
    }
}

pub fn try_bind(scratch: &mut ScratchCatalog, request: &DeclareBindingRequest) -> Result<(), Error> {
    try_command(scratch, &TopologyCommand::DeclareBinding(rules::binding(request.binding.as_ref())?))
}

pub fn try_unbind(scratch: &mut ScratchCatalog, request: &RemoveBindingRequest) -> Result<(), Error> {
    try_command(scratch, &TopologyCommand::RemoveBinding(rules::binding(request.binding.as_ref())?))
}

fn try_command(scratch: &mut ScratchCatalog, command: &TopologyCommand) -> Result<(), Error> {
    match answer_without_change(&scratch.catalog, command) {
        Some(answer) => answer.map(drop),
        None => topology::try_command(scratch, command),
    }
}

/// Returns the answer to a command that need not be proposed, since it is refused or changes nothing.
fn answer_without_change(catalog: &Catalog, command: &TopologyCommand) -> Option<Result<bool, Error>> {
    if let Some(outcome) = catalog.outcome_if_unchanged(command) {
        return Some(topology::answer(command, outcome));
    }
    let TopologyCommand::DeclareBinding(binding) = command else { return None };
    rules::check_for_source(binding, catalog.topic_declaration(&binding.source)?).err().map(Err)
}

/// Checks that a topic exists, and is equivalent to the declaration, which only a reserved name comes with.
fn check_existing(catalog: &Catalog, name: &str, received: Option<&TopicDeclaration>) -> Result<(), Error> {
    match (catalog.topic_declaration(name), received) {
        (Some(current), Some(received)) => check_equivalent(name, received, current),
        (Some(_), None) => Ok(()),
        (None, None) => Err(topology::no_exchange(name)),
        (None, Some(_)) => {
            let name = names::local(name);
            Err(rules::reserved(format!("exchange name '{name}' contains reserved prefix 'amq.*'")))
        }
    }
}
