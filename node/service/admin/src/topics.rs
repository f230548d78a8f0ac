//! Creates, changes and binds topics.

pub(crate) mod changes;
pub mod declaration;
pub mod topology;

use std::sync::Arc;

use skein_node_core::broker::{Catalog, CatalogCommand, Topic};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors, filter,
    guard::Rights,
    resolver::{self, Resolver},
    response_size,
    router::Router,
    topic_routing::entry_shard,
};
use skein_proto::schema::node::{
    BindRequest, BindResponse, Binding as BindingInfo, CreateTopicRequest, CreateTopicResponse,
    DeleteTopicRequest, DeleteTopicResponse, GetTopicRequest, GetTopicResponse, ListTopicsRequest,
    ListTopicsResponse, Topic as TopicInfo, UnbindRequest, UnbindResponse, UpdateTopicRequest,
    UpdateTopicResponse,
};

use self::topology::TopologyWriter;
use super::catalog_writer::CatalogWriter;

/// The default and the largest number of topics in one page of a list.
const PAGE: u32 = 100;
const PAGE_MAX: u32 = 1_000;

/// A page ends with the topic that brings the number of bindings to this.
const PAGE_BINDINGS_MAX: usize = 1_000;

/// The calls that manage topics.
pub struct TopicAdmin {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    catalog: CatalogWriter,
    topology: Arc<TopologyWriter>,
}

impl TopicAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, topology: &Arc<TopologyWriter>) -> Self {
        let (resolver, catalog) = (Resolver::new(handles), CatalogWriter::new(handles));
        Self {
            handles: Arc::clone(handles),
            resolver,
            router: router.clone(),
            catalog,
            topology: Arc::clone(topology),
        }
    }

    /// Creates a topic, unless it exists with the same alternate queue.
    #[boxed]
    pub async fn create(
        &self,
        context: &RequestContext,
        request: CreateTopicRequest,
    ) -> Result<CreateTopicResponse, Error> {
        self.router.on_catalog(context, request, |request| self.create_topic(context, request)).await
    }

    /// Changes a topic's alternate queue.
    #[boxed]
    pub async fn update(
        &self,
        context: &RequestContext,
        request: UpdateTopicRequest,
    ) -> Result<UpdateTopicResponse, Error> {
        self.router.on_catalog(context, request, |request| self.update_topic(context, request)).await
    }

    /// Deletes a topic with its bindings.
    #[boxed]
    pub async fn delete(
        &self,
        context: &RequestContext,
        request: DeleteTopicRequest,
    ) -> Result<DeleteTopicResponse, Error> {
        self.router.on_catalog(context, request, |request| self.delete_topic(request)).await
    }

    /// Binds a queue to a topic.
    #[boxed]
    pub async fn bind(&self, context: &RequestContext, request: BindRequest) -> Result<BindResponse, Error> {
        self.router.on_catalog(context, request, |request| self.add_filter(request)).await
    }

    /// Removes a binding.
    #[boxed]
    pub async fn unbind(
        &self,
        context: &RequestContext,
        request: UnbindRequest,
    ) -> Result<UnbindResponse, Error> {
        self.router.on_catalog(context, request, |request| self.remove_filter(request)).await
    }

    /// Describes a topic.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetTopicRequest,
    ) -> Result<GetTopicResponse, Error> {
        self.router.refuse_stale_read().await?;
        context.until_deadline(self.get_topic(context, &request)).await
    }

    /// Lists one page of topics.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        request: ListTopicsRequest,
    ) -> Result<ListTopicsResponse, Error> {
        self.router.refuse_stale_read().await?;
        context.until_deadline(async { Ok(self.list_topics(context, &request)) }).await
    }

    /// Creates a topic. This node leads the catalog.
    async fn create_topic(
        &self,
        context: &RequestContext,
        request: CreateTopicRequest,
    ) -> Result<CreateTopicResponse, Error> {
        let outcome = self.catalog.propose(&changes::creation(&request)?).await?;
        let created = self.resolver.with_catalog(|catalog| changes::created(catalog, outcome, &request))?;
        self.catalog.propagate().await;
        Ok(CreateTopicResponse { topic: Some(self.describe_topic(context, &request.name)?), created })
    }

    /// Changes the alternate queue of a topic. This node leads the catalog.
    async fn update_topic(
        &self,
        context: &RequestContext,
        request: UpdateTopicRequest,
    ) -> Result<UpdateTopicResponse, Error> {
        let command = changes::update(&request)?;
        self.store_if_implicit(&request.name).await?;
        self.make(&command, &request.name, &request.alternate_queue).await?;
        Ok(UpdateTopicResponse { topic: Some(self.describe_topic(context, &request.name)?) })
    }

    /// Deletes a topic. This node leads the catalog.
    async fn delete_topic(&self, request: DeleteTopicRequest) -> Result<DeleteTopicResponse, Error> {
        self.make(&changes::deletion(&request)?, &request.name, "").await.map(|_| DeleteTopicResponse {})
    }

    /// Binds a queue to a topic. This node leads the catalog.
    async fn add_filter(&self, request: BindRequest) -> Result<BindResponse, Error> {
        let command = self.resolver.with_catalog(|catalog| changes::binding(catalog, &request))?;
        self.store_if_implicit(&request.topic).await?;
        Ok(BindResponse { changed: self.make(&command, &request.topic, &request.queue).await? })
    }

    /// Removes a binding. This node leads the catalog.
    async fn remove_filter(&self, request: UnbindRequest) -> Result<UnbindResponse, Error> {
        let command = changes::unbinding(&request)?;
        Ok(UnbindResponse { changed: self.make(&command, &request.topic, &request.queue).await? })
    }

    /// This node leads the catalog.
    async fn store_if_implicit(&self, name: &str) -> Result<(), Error> {
        if let Some(command) = self.resolver.with_catalog(|catalog| changes::storing_implicit(catalog, name))
        {
            self.topology.propose(&command).await?;
        }
        Ok(())
    }

    /// Changes a topic that exists, and returns whether anything had to change. This node leads the catalog.
    async fn make(&self, command: &CatalogCommand, topic: &str, queue: &str) -> Result<bool, Error> {
        let outcome = self.catalog.propose(command).await?;
        let changed =
            self.resolver.with_catalog(|catalog| changes::changed(catalog, &outcome, topic, queue))?;
        self.catalog.propagate().await;
        Ok(changed)
    }

    /// Describes a topic as this node knows it.
    async fn get_topic(
        &self,
        context: &RequestContext,
        request: &GetTopicRequest,
    ) -> Result<GetTopicResponse, Error> {
        resolver::check_topic_name(&request.name)?;
        if let Ok(topic) = self.describe_topic(context, &request.name) {
            return Ok(GetTopicResponse { topic: Some(topic) });
        }
        let knows_all = self.resolver.catch_up_catalog().await;
        match self.describe_topic(context, &request.name) {
            Err(_) if !knows_all => Err(errors::catalog_behind(&request.name)),
            described => Ok(GetTopicResponse { topic: Some(described?) }),
        }
    }

    /// Lists topics as this node knows them.
    fn list_topics(&self, context: &RequestContext, request: &ListTopicsRequest) -> ListTopicsResponse {
        let asked = if request.page_size == 0 { PAGE } else { request.page_size.min(PAGE_MAX) };
        let mut page = ListTopicsResponse::default();
        let mut bindings = 0;
        self.handles.groups.catalog().replica().with_catalog(|catalog| {
            let rights = Rights::of(context, catalog.access());
            let named =
                catalog.topics_after(&request.after).filter(|topic| topic.name.starts_with(&request.prefix));
            for topic in named.filter(|topic| rights.may_list(catalog, &topic.name)) {
                if page.topics.len() >= asked as usize || bindings >= PAGE_BINDINGS_MAX {
                    page.more = true;
                    return;
                }
                bindings += topic.bindings.len();
                page.topics.push(self.topic_info(context, catalog, topic));
            }
        });
        page.more |= response_size::page(&mut page.topics);
        page
    }

    fn describe_topic(&self, context: &RequestContext, name: &str) -> Result<TopicInfo, Error> {
        let catalog = self.handles.groups.catalog().replica();
        let described = catalog.with_catalog(|catalog| match catalog.topic(name) {
            Some(topic) => Some(self.topic_info(context, catalog, topic)),
            None => catalog.topic_declaration(name).map(|implicit| TopicInfo {
                name: name.to_owned(),
                shard_id: entry_shard(name, self.handles.shard_count).get(),
                declaration: Some(declaration::describe(implicit)),
                ..TopicInfo::default()
            }),
        });
        described.ok_or_else(|| errors::topic_not_found(name))
    }

    /// Leaves out the bindings of queues that the caller may not see.
    fn topic_info(&self, context: &RequestContext, catalog: &Catalog, topic: &Topic) -> TopicInfo {
        let rights = Rights::of(context, catalog.access());
        let name = |queue| catalog.target_name(queue).unwrap_or_default().to_owned();
        let bindings = topic.bindings.iter().map(|binding| BindingInfo {
            queue: name(binding.queue),
            filter: filter::decode(&binding.filter).filter(|_| !binding.filter.is_empty()),
        });
        TopicInfo {
            name: topic.name.clone(),
            alternate_queue: topic.alternate.map(name).unwrap_or_default(),
            bindings: bindings.filter(|binding| rights.may_list(catalog, &binding.queue)).collect(),
            shard_id: entry_shard(&topic.name, self.handles.shard_count).get(),
            declaration: catalog
                .is_declared_topic(topic.id)
                .then(|| declaration::describe(catalog.declaration_of(topic))),
        }
    }
}
