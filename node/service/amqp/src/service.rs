//! The calls of `Declarations` that need more than a rule of the guard: reserved names, and exclusive queues.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use skein_node_core::broker::QueueType;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, RequestContext, errors, guard::Localize as _};
use skein_proto::{
    names::{self, RESERVED_PREFIX},
    node,
};

use crate::{DeadLetterSources, Service};

impl Service {
    /// Serves a [`node::DeclareQueueRequest`].
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn declare_queue(
        &self,
        context: &RequestContext,
        mut request: node::DeclareQueueRequest,
    ) -> Result<node::DeclareQueueResponse, Error> {
        let is_named_here = request.name.is_empty() && request.declaration.is_some();
        if is_named_here {
            let random = self.handles.connections.env().random();
            let bytes = [random.u64().to_le_bytes(), random.u64().to_le_bytes()].concat();
            request.name = format!("{RESERVED_PREFIX}gen-{}", URL_SAFE_NO_PAD.encode(bytes));
        }
        let serve = async |request: node::DeclareQueueRequest| {
            if request.declaration.is_some() && !is_named_here {
                self.declarations.refuse_reserved(&request.name).await?;
            }
            Box::pin(self.declarations.declare(context, request)).await
        };
        let mut declared = self.guard.unary(context, "DeclareQueue", request, serve).await?;
        declared.name.localize();
        Ok(declared)
    }

    /// Serves a [`node::DeclareTopicRequest`].
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn declare_topic(
        &self,
        context: &RequestContext,
        request: node::DeclareTopicRequest,
    ) -> Result<node::DeclareTopicResponse, Error> {
        // The default exchange always exists.
        if request.name.is_empty() && request.declaration.is_none() {
            return Ok(node::DeclareTopicResponse::default());
        }
        refuse_default(&request.name)?;
        let serve = |request| Box::pin(self.topics.declare(context, request));
        self.guard.unary(context, "DeclareTopic", request, serve).await
    }

    /// Serves a [`node::RemoveTopicRequest`].
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn remove_topic(
        &self,
        context: &RequestContext,
        request: node::RemoveTopicRequest,
    ) -> Result<node::RemoveTopicResponse, Error> {
        refuse_default(&request.name)?;
        let serve = |request| Box::pin(self.topics.remove(context, request));
        self.guard.unary(context, "RemoveTopic", request, serve).await
    }

    /// Serves a [`node::DeclareBindingRequest`].
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn declare_binding(
        &self,
        context: &RequestContext,
        request: node::DeclareBindingRequest,
    ) -> Result<node::DeclareBindingResponse, Error> {
        check_ends(request.binding.as_ref())?;
        let serve = async |request: node::DeclareBindingRequest| {
            self.check_destination(context, request.binding.as_ref()).await?;
            self.topics.declare_binding(context, request).await
        };
        self.guard.unary(context, "DeclareBinding", request, serve).await
    }

    /// Serves a [`node::RemoveBindingRequest`].
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn remove_binding(
        &self,
        context: &RequestContext,
        request: node::RemoveBindingRequest,
    ) -> Result<node::RemoveBindingResponse, Error> {
        check_ends(request.binding.as_ref())?;
        let serve = async |request: node::RemoveBindingRequest| {
            self.check_destination(context, request.binding.as_ref()).await?;
            self.topics.remove_binding(context, request).await
        };
        self.guard.unary(context, "RemoveBinding", request, serve).await
    }

    /// Lists the bindings of the topics that the caller may know of.
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn list_bindings(
        &self,
        context: &RequestContext,
        request: node::ListBindingsRequest,
    ) -> Result<node::ListBindingsResponse, Error> {
        let serve = |mut request: node::ListBindingsRequest| {
            if request.source.is_empty() {
                request.source = names::qualify(&context.namespace, "");
            }
            Box::pin(self.topics.list_bindings(context, request))
        };
        let mut page = self.guard.unary(context, "ListBindings", request, serve).await?;
        for binding in &mut page.bindings {
            binding.source.localize();
            binding.destination.localize();
        }
        Ok(page)
    }

    async fn check_destination(
        &self,
        context: &RequestContext,
        binding: Option<&node::DeclaredBinding>,
    ) -> Result<(), Error> {
        match binding.filter(|binding| !binding.to_topic) {
            Some(binding) => self.declarations.refuse_locked(context, &binding.destination).await,
            None => Ok(()),
        }
    }

    /// Whether the default queue type of the caller's namespace is `quorum`.
    pub fn defaults_to_quorum(&self, context: &RequestContext) -> bool {
        self.guard.access().default_queue_type(&context.namespace) == QueueType::Quorum
    }
}

/// Facts about a queue for which the caller has passed the guard.
impl Service {
    /// Returns how long a consumer may hold a message of a queue, if an argument or a policy says so.
    #[must_use]
    pub fn consumer_timeout(&self, context: &RequestContext, queue: &str) -> Option<Duration> {
        self.declarations.consumer_timeout(&names::qualify(&context.namespace, queue))
    }

    /// Waits briefly for the dead letters that the caller has caused. Returns whether there may have been any.
    #[doc(hidden)]
    pub async fn await_dead_letters(&self, context: &RequestContext, sources: DeadLetterSources) -> bool {
        self.declarations.await_dead_letters(context, sources).await
    }

    /// Whether a queue was declared with the type `quorum`.
    #[must_use]
    pub fn is_quorum_queue(&self, context: &RequestContext, queue: &str) -> bool {
        self.declarations.type_of(&names::qualify(&context.namespace, queue)) == Some(QueueType::Quorum)
    }

    /// Whether a queue was declared with the type `stream`.
    #[must_use]
    pub fn is_stream(&self, context: &RequestContext, queue: &str) -> bool {
        self.declarations.is_stream(&names::qualify(&context.namespace, queue))
    }

    /// Returns the policy that applies to the declared queue of this qualified name.
    #[must_use]
    pub fn policy_of(&self, queue: &str) -> Option<node::Policy> {
        self.declarations.policy_of(queue)
    }
}

fn check_ends(binding: Option<&node::DeclaredBinding>) -> Result<(), Error> {
    let Some(binding) = binding else { return Ok(()) };
    refuse_default(&binding.source)?;
    if binding.to_topic { refuse_default(&binding.destination) } else { Ok(()) }
}

fn refuse_default(topic: &str) -> Result<(), Error> {
    if topic.is_empty() {
        return Err(errors::reserved("operation not permitted on the default exchange".to_owned()));
    }
    Ok(())
}
