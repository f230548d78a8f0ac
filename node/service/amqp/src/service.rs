//! The calls of AMQP's clients. Each passes the guard, and then goes to the part that serves it.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use skein_node_core::broker::QueueType;
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_service_base::{
    Charged, Error, NodeHandles, RequestContext, Requests, Responses, errors,
    guard::{Guard, Localize as _},
    health::Pauses,
    quota::Quotas,
    router::Router,
    shards::LocalShards,
};
use skein_node_service_reader::{ConsumeService, StreamOptions};
use skein_node_service_writer::{PublishService, Replies, ReplyMailbox};
use skein_proto::{
    features::FeatureLevel,
    ids::ShardId,
    names::{self, RESERVED_PREFIX},
    schema::node,
};

use crate::{
    DeadLetterSources, PolicyAdmin, Publisher, QueueDeclarations, QueueDetails, TopicDeclarations,
    publish::SharedProducers,
};

/// The calls of one node for AMQP, and for the declarations and policies that other protocols offer too. Its parts are
/// private, so that no listener gets around the guard.
pub struct AmqpService {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    producers: Arc<SharedProducers>,
    replies: Arc<Replies>,
    consuming: ConsumeService,
    declarations: Arc<QueueDeclarations>,
    topics: Arc<TopicDeclarations>,
    policies: Arc<PolicyAdmin>,
}

/// The parts that an [`AmqpService`] shares with the rest of the service. None of them passes the guard.
pub struct AmqpDeps<'a> {
    pub handles: &'a Arc<NodeHandles>,
    pub router: &'a Router,
    pub quotas: &'a Arc<Quotas>,
    pub publishing: &'a PublishService,
    pub consuming: &'a ConsumeService,
    pub declarations: &'a Arc<QueueDeclarations>,
    pub topics: &'a Arc<TopicDeclarations>,
    pub policies: &'a Arc<PolicyAdmin>,
}

impl AmqpService {
    pub fn new(guard: &Arc<Guard>, deps: &AmqpDeps<'_>) -> Self {
        Self {
            handles: Arc::clone(deps.handles),
            guard: Arc::clone(guard),
            producers: Arc::new(SharedProducers::new(
                deps.handles,
                deps.router,
                deps.quotas,
                deps.publishing,
            )),
            replies: Arc::clone(deps.publishing.replies()),
            consuming: deps.consuming.clone(),
            declarations: Arc::clone(deps.declarations),
            topics: Arc::clone(deps.topics),
            policies: Arc::clone(deps.policies),
        }
    }

    /// Returns a publisher for a client. Its rights are checked for each topic, and again whenever they change.
    pub fn publisher(&self, context: &Arc<RequestContext>) -> Publisher {
        Publisher::new(&self.producers, &self.guard, context)
    }

    /// Waits briefly for the messages that this node's publishers have under way to a queue, and returns whether there
    /// were any. Applications that publish without confirms expect to find a message at once, by any channel.
    pub async fn wait_for_publishes(&self, context: &RequestContext, queue: &str) -> bool {
        self.producers.wait_for_publishes(context, queue).await
    }

    /// Returns a new address for direct replies to a client, in its namespace.
    pub fn open_reply_mailbox(&self, context: &RequestContext) -> ReplyMailbox {
        self.replies.open(&context.namespace)
    }

    /// Whether a requester receives the replies to this address, as far as its node can be asked.
    #[boxed]
    pub async fn is_reply_address_alive(&self, context: &RequestContext, name: &str) -> bool {
        self.replies.is_alive(&context.namespace, name).await
    }

    /// Deletes the queues that are exclusive to a connection.
    #[boxed]
    pub async fn close_connection(&self, context: &RequestContext) {
        self.declarations.release(context).await;
    }

    /// Joins a consumer group. This node carries the stream across leader changes.
    #[boxed]
    pub(crate) async fn consume(
        &self,
        context: &RequestContext,
        mut subscribe: node::Subscribe,
        requests: Requests<node::ConsumeRequest>,
    ) -> Result<Responses<Charged<node::ConsumeResponse>>, Error> {
        let mut call = self.guard.open(context, "Consume", &mut subscribe).await?;
        if let Err(refused) = self.declarations.check_consumer(context, &subscribe).await {
            return call.responses(Err(refused));
        }
        let requests = call.requests(requests);
        call.responses(self.consuming.consume_across_leaders(context, subscribe, requests).await)
    }

    /// Like [`Self::consume`], for a consumer that reads a retained queue by itself.
    #[boxed]
    pub(crate) async fn consume_stream(
        &self,
        context: &RequestContext,
        mut subscribe: node::Subscribe,
        options: StreamOptions,
        requests: Requests<node::ConsumeRequest>,
    ) -> Result<Responses<Charged<node::ConsumeResponse>>, Error> {
        // It needs the permission to browse, and none for a group.
        let mut browse = node::BrowseRequest { queue: subscribe.queue.clone(), ..Default::default() };
        let call = self.guard.open(context, "Consume", &mut browse).await?;
        (subscribe.queue, subscribe.group) = (browse.queue, String::new());
        let opening = async {
            self.declarations.refuse_locked(context, &subscribe.queue).await?;
            self.consuming.consume_stream(context, subscribe, options, requests).await
        };
        call.responses(opening.await)
    }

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

    /// Like a passive [`Self::declare_queue`], but also of a queue that is exclusive to another connection.
    ///
    /// # Errors
    /// See [`Error`].
    #[doc(hidden)]
    #[boxed]
    pub async fn inspect_queue(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> Result<node::DeclareQueueResponse, Error> {
        let request = node::DeclareQueueRequest { name: name.to_owned(), declaration: None };
        let serve =
            |request: node::DeclareQueueRequest| Box::pin(self.declarations.inspect(context, request.name));
        let mut found = self.guard.unary(context, "DeclareQueue", request, serve).await?;
        found.name.localize();
        Ok(found)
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

    /// Returns the arguments of each binding with the ends and the key of `like`. Needs the permissions to bind.
    ///
    /// # Errors
    /// See [`Error`].
    #[doc(hidden)]
    #[boxed]
    pub async fn binding_variants(
        &self,
        context: &RequestContext,
        like: node::DeclaredBinding,
    ) -> Result<Vec<node::Arguments>, Error> {
        check_ends(Some(&like))?;
        let mut request = node::DeclareBindingRequest { binding: Some(like) };
        let call = self.guard.open(context, "ListBindings", &mut request).await?;
        call.answer(self.topics.binding_variants(context, request.binding)).await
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

/// Defines the unary calls that need only their rule of the guard.
macro_rules! unary_calls {
    ($($name:ident($request:ident) -> $response:ident = $part:ident.$call:ident;)*) => {
        impl AmqpService {$(
            #[doc = concat!("Serves a [`node::", stringify!($request), "`].")]
            ///
            /// # Errors
            /// See [`Error`].
            #[boxed]
            pub async fn $name(
                &self,
                context: &RequestContext,
                request: node::$request,
            ) -> Result<node::$response, Error> {
                let call = stringify!($request).trim_end_matches("Request");
                let serve = |request| self.$part.$call(context, request);
                self.guard.unary(context, call, request, serve).await
            }
        )*}
    };
}

unary_calls! {
    remove_queue(RemoveQueueRequest) -> RemoveQueueResponse = declarations.remove;
    discard_ready(DiscardReadyRequest) -> DiscardReadyResponse = declarations.discard_ready;
    set_policy(SetPolicyRequest) -> SetPolicyResponse = policies.set;
    delete_policy(DeletePolicyRequest) -> DeletePolicyResponse = policies.delete;
    list_policies(ListPoliciesRequest) -> ListPoliciesResponse = policies.list;
}

/// Facts about the node, and about a queue for which the caller has passed the guard.
impl AmqpService {
    /// Whether the cluster's feature level allows connections of AMQP 1.0.
    #[doc(hidden)]
    pub fn supports_amqp1(&self) -> bool {
        self.handles.groups.catalog().feature_level() >= FeatureLevel::AMQP1
    }

    /// Returns this node's name in RabbitMQ's management API.
    #[doc(hidden)]
    pub fn node_name(&self) -> String {
        names::node_name(self.handles.node.get())
    }

    /// Returns how a queue was declared, and which nodes have it.
    #[doc(hidden)]
    pub fn queue_details(&self, context: &RequestContext, queue: &str) -> Option<QueueDetails> {
        QueueDetails::of(&self.handles, &names::qualify(&context.namespace, queue))
    }

    /// Returns how many partitions a queue has, as far as this node knows; `None` if it has none. For a listener whose
    /// consumer was refused with `PARTITIONED`.
    pub fn partition_count(&self, context: &RequestContext, queue: &str) -> Option<u32> {
        self.consuming.partition_count(context, queue)
    }

    /// Returns why publishes wait now, if they do.
    pub fn pressure(&self) -> Option<&'static str> {
        let admission = &self.handles.admission;
        if self.is_short_of_disk() {
            Some("low on disk")
        } else if admission.in_flight_bytes() >= admission.budget_bytes() as usize {
            Some("low on memory")
        } else {
            self.producers.pressure()
        }
    }

    /// Whether a shard's leader, or half of the reachable nodes, is below the disk watermark.
    #[doc(hidden)]
    pub fn is_short_of_disk(&self) -> bool {
        let mut low = self.handles.sightings.current().low_on_disk.clone();
        low.extend(self.handles.disk.current().is_low.then_some(self.handles.node));
        if low.is_empty() {
            return false;
        }
        let shards = LocalShards::new(&self.handles);
        let mut leaders = (1..=self.handles.groups.formed_shard_count())
            .filter_map(|shard| shards.leader_of(ShardId::new(shard)));
        2 * low.len() >= Pauses::new(&self.handles).present().len()
            || leaders.any(|leader| low.contains(&leader))
    }

    /// Returns how long a consumer may hold a message of a queue, if an argument or a policy says so.
    pub fn consumer_timeout(&self, context: &RequestContext, queue: &str) -> Option<Duration> {
        self.declarations.consumer_timeout(&names::qualify(&context.namespace, queue))
    }

    /// Waits briefly for the dead letters that the caller has caused. Returns whether there may have been any.
    pub async fn await_dead_letters(&self, context: &RequestContext, sources: DeadLetterSources) -> bool {
        self.declarations.await_dead_letters(context, sources).await
    }

    /// Whether a queue was declared with the type `quorum`.
    pub fn is_quorum_queue(&self, context: &RequestContext, queue: &str) -> bool {
        self.declarations.type_of(&names::qualify(&context.namespace, queue)) == Some(QueueType::Quorum)
    }

    /// Whether a queue was declared with the type `stream`.
    pub fn is_stream(&self, context: &RequestContext, queue: &str) -> bool {
        self.declarations.is_stream(&names::qualify(&context.namespace, queue))
    }

    /// Returns the policy that applies to the declared queue of this qualified name.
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
