//! Creates, changes and binds topics.

mod catch_up;
mod declarations;
mod listing;
mod rules;

use std::sync::{Arc, atomic::AtomicU64};

use skein_proto::{
    limits::NAME_BYTES_MAX,
    names,
    node::{
        BindRequest, BindResponse, Binding as BindingInfo, CreateTopicRequest, CreateTopicResponse,
        DeleteTopicRequest, DeleteTopicResponse, GetTopicRequest, GetTopicResponse, ListTopicsRequest,
        ListTopicsResponse, Reason, Topic as TopicInfo, UnbindRequest, UnbindResponse, UpdateTopicRequest,
        UpdateTopicResponse,
    },
};

use self::catch_up::SharedCatchUp;
use super::{access, catalog_writer::CatalogWriter};
use crate::{
    broker::{Binding, Catalog, CatalogCommand, CatalogOutcome, Topic, TopologyCommand},
    service::{
        Error, ErrorKind, NodeHandles, RequestContext, errors, filter,
        guard::Rights,
        publish::entry_shard,
        resolver::{self, Resolver},
        response_size,
        router::Router,
    },
};

/// The default and the largest number of topics in one page of a list.
const PAGE: u32 = 100;
const PAGE_MAX: u32 = 1_000;

/// A page ends with the topic that brings the number of bindings to this.
const PAGE_BINDINGS_MAX: usize = 1_000;

/// What a binding takes in a response beside its name and its filter, at most.
const BINDING_BYTES: usize = 12;

/// The calls that manage topics.
pub(in crate::service) struct TopicAdmin {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    catalog: CatalogWriter,
    catch_ups: SharedCatchUp,
    /// The newest revision of the catalog for which this node has waited until the others had it.
    propagated: AtomicU64,
}

impl TopicAdmin {
    pub(in crate::service) fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let (resolver, catalog) = (Resolver::new(handles), CatalogWriter::new(handles));
        Self {
            handles: Arc::clone(handles),
            resolver,
            router: router.clone(),
            catalog,
            catch_ups: SharedCatchUp::default(),
            propagated: AtomicU64::new(0),
        }
    }

    /// Creates a topic, unless it exists with the same alternate queue.
    pub(in crate::service) async fn create(
        &self,
        context: &RequestContext,
        request: CreateTopicRequest,
    ) -> Result<CreateTopicResponse, Error> {
        self.router.on_catalog(context, request, |request| self.create_topic(context, request)).await
    }

    /// Changes a topic's alternate queue.
    pub(in crate::service) async fn update(
        &self,
        context: &RequestContext,
        request: UpdateTopicRequest,
    ) -> Result<UpdateTopicResponse, Error> {
        self.router.on_catalog(context, request, |request| self.update_topic(context, request)).await
    }

    /// Deletes a topic with its bindings.
    pub(in crate::service) async fn delete(
        &self,
        context: &RequestContext,
        request: DeleteTopicRequest,
    ) -> Result<DeleteTopicResponse, Error> {
        self.router.on_catalog(context, request, |request| self.delete_topic(request)).await
    }

    /// Binds a queue to a topic.
    pub(in crate::service) async fn bind(
        &self,
        context: &RequestContext,
        request: BindRequest,
    ) -> Result<BindResponse, Error> {
        self.router.on_catalog(context, request, |request| self.add_filter(request)).await
    }

    /// Removes a binding.
    pub(in crate::service) async fn unbind(
        &self,
        context: &RequestContext,
        request: UnbindRequest,
    ) -> Result<UnbindResponse, Error> {
        self.router.on_catalog(context, request, |request| self.remove_filter(request)).await
    }

    /// Describes a topic.
    pub(in crate::service) async fn get(
        &self,
        context: &RequestContext,
        request: GetTopicRequest,
    ) -> Result<GetTopicResponse, Error> {
        context.until_deadline(self.get_topic(context, &request)).await
    }

    /// Lists one page of topics.
    pub(in crate::service) async fn list(
        &self,
        context: &RequestContext,
        request: ListTopicsRequest,
    ) -> Result<ListTopicsResponse, Error> {
        context.until_deadline(async { Ok(self.list_topics(context, &request)) }).await
    }

    /// Creates a topic. This node leads the catalog.
    async fn create_topic(
        &self,
        context: &RequestContext,
        request: CreateTopicRequest,
    ) -> Result<CreateTopicResponse, Error> {
        let CreateTopicRequest { name, alternate_queue } = request;
        resolver::check_topic_name(&name)?;
        let alternate = some(&alternate_queue);
        let command = CatalogCommand::CreateTopic { name: name.clone(), alternate: alternate.clone() };
        let created = match self.catalog.propose(&command).await? {
            CatalogOutcome::TopicCreated => true,
            CatalogOutcome::TopicExists { alternate: existing } if existing == alternate => false,
            CatalogOutcome::TopicExists { alternate: existing } => {
                let with = |queue: Option<String>| match queue {
                    Some(queue) => format!("with the alternate queue {queue:?}"),
                    None => "without an alternate queue".to_owned(),
                };
                let message = format!(
                    "topic {name:?} exists {}, and was to be created {}; use it as it is, or change it ({})",
                    with(existing),
                    with(alternate),
                    errors::command("topic update", &name, "")
                );
                return Err(Error::new(ErrorKind::AlreadyExists, Reason::TopicExists, message));
            }
            outcome => return Err(self.topic_refused(&outcome, &name, &alternate_queue)),
        };
        self.catalog.propagate().await;
        Ok(CreateTopicResponse { topic: Some(self.describe_topic(context, &name)?), created })
    }

    /// Changes the alternate queue of a topic. This node leads the catalog.
    async fn update_topic(
        &self,
        context: &RequestContext,
        request: UpdateTopicRequest,
    ) -> Result<UpdateTopicResponse, Error> {
        let UpdateTopicRequest { name, alternate_queue } = request;
        resolver::check_topic_name(&name)?;
        self.store_if_implicit(&name).await?;
        let command = CatalogCommand::UpdateTopic { name: name.clone(), alternate: some(&alternate_queue) };
        match self.catalog.propose(&command).await? {
            CatalogOutcome::TopicChanged => {}
            outcome => return Err(self.topic_refused(&outcome, &name, &alternate_queue)),
        }
        self.catalog.propagate().await;
        Ok(UpdateTopicResponse { topic: Some(self.describe_topic(context, &name)?) })
    }

    /// Deletes a topic. This node leads the catalog.
    async fn delete_topic(&self, request: DeleteTopicRequest) -> Result<DeleteTopicResponse, Error> {
        let name = request.name;
        resolver::check_topic_name(&name)?;
        match self.catalog.propose(&CatalogCommand::DeleteTopic { name: name.clone() }).await? {
            CatalogOutcome::TopicDeleted => {
                self.catalog.propagate().await;
                Ok(DeleteTopicResponse {})
            }
            outcome => Err(self.topic_refused(&outcome, &name, "")),
        }
    }

    /// Binds a queue to a topic. This node leads the catalog.
    async fn add_filter(&self, request: BindRequest) -> Result<BindResponse, Error> {
        let BindRequest { topic, queue, filter } = request;
        check_names(&topic, &queue)?;
        let filter = filter::encode(filter.as_ref())?;
        let catalog = self.handles.groups.catalog().replica();
        if catalog.with_catalog(|catalog| would_outgrow_response(catalog, &topic, &queue, &filter)) {
            return Err(self.topic_refused(&CatalogOutcome::TooManyBindings, &topic, &queue));
        }
        self.store_if_implicit(&topic).await?;
        let command = CatalogCommand::Bind { topic: topic.clone(), queue: queue.clone(), filter };
        Ok(BindResponse { changed: self.change_bindings(&command, &topic, &queue).await? })
    }

    /// Removes a binding. This node leads the catalog.
    async fn remove_filter(&self, request: UnbindRequest) -> Result<UnbindResponse, Error> {
        let UnbindRequest { topic, queue, filter } = request;
        check_names(&topic, &queue)?;
        let filter = filter::encode_kept(filter.as_ref())?;
        let command = CatalogCommand::Unbind { topic: topic.clone(), queue: queue.clone(), filter };
        Ok(UnbindResponse { changed: self.change_bindings(&command, &topic, &queue).await? })
    }

    /// Stores an implicit topic, so that the commands for other topics find it. This node leads the catalog.
    async fn store_if_implicit(&self, name: &str) -> Result<(), Error> {
        let implicit = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            catalog.topic_declaration(name).filter(|_| catalog.topic(name).is_none()).cloned()
        });
        if let Some(declaration) = implicit {
            self.propose(&TopologyCommand::DeclareTopic { name: name.to_owned(), declaration }).await?;
        }
        Ok(())
    }

    async fn change_bindings(
        &self,
        command: &CatalogCommand,
        topic: &str,
        queue: &str,
    ) -> Result<bool, Error> {
        let changed = match self.catalog.propose(command).await? {
            CatalogOutcome::TopicChanged => true,
            CatalogOutcome::TopicUnchanged => false,
            outcome => return Err(self.topic_refused(&outcome, topic, queue)),
        };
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
            let rights = Rights::of(&context.principal, catalog.access());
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
                declaration: Some(rules::describe(implicit)),
                ..TopicInfo::default()
            }),
        });
        described.ok_or_else(|| errors::topic_not_found(name))
    }

    /// Leaves out the bindings of queues that the caller may not see.
    fn topic_info(&self, context: &RequestContext, catalog: &Catalog, topic: &Topic) -> TopicInfo {
        let rights = Rights::of(&context.principal, catalog.access());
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
                .then(|| rules::describe(catalog.declaration_of(topic))),
        }
    }

    fn topic_refused(&self, outcome: &CatalogOutcome, topic: &str, queue: &str) -> Error {
        match outcome {
            CatalogOutcome::TopicNotFound => errors::topic_not_found(topic),
            CatalogOutcome::NotFound if self.resolver.is_topic_here(queue) => errors::is_a_topic(queue),
            CatalogOutcome::NotFound => errors::queue_not_found(queue),
            CatalogOutcome::IsPartition { of } => errors::is_a_partition(queue, of),
            CatalogOutcome::NameTaken => {
                let message = format!("{topic:?} is the name of a queue; give the topic another one");
                Error::new(ErrorKind::AlreadyExists, Reason::TopicExists, message)
            }
            CatalogOutcome::TooManyBindings => {
                let max = skein_proto::limits::TOPIC_BINDINGS_MAX;
                let message = format!(
                    "topic {topic:?} has as many bindings as it may: {max}, 2 MiB of filters, or 4 MiB with their \
                     names; take some away, or use another topic"
                );
                Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message)
            }
            CatalogOutcome::Access(refused) => access::refused_name(refused, topic),
            outcome => unreachable!("changing a topic came out as {outcome:?}"),
        }
    }
}

/// Whether a topic with this further binding could not be described any more. The core counts filters, not names.
fn would_outgrow_response(catalog: &Catalog, topic: &str, queue: &str, filter: &[u8]) -> bool {
    let Some(Topic { bindings, .. }) = catalog.topic(topic) else { return false };
    let filter_bytes: usize = bindings.iter().map(|binding| binding.filter.len() + BINDING_BYTES).sum();
    let room = response_size::ITEMS_BYTES_MAX.saturating_sub(filter_bytes + filter.len());
    if bindings.len() * NAME_BYTES_MAX <= room {
        return false;
    }
    let name_of = |binding: &Binding| catalog.target_name(binding.queue).unwrap_or_default();
    let is_bound = bindings.iter().any(|binding| binding.filter == filter && name_of(binding) == queue);
    !is_bound && bindings.iter().map(|binding| names::local(name_of(binding)).len()).sum::<usize>() > room
}

fn check_names(topic: &str, queue: &str) -> Result<(), Error> {
    resolver::check_topic_name(topic)?;
    resolver::check_queue_name(queue)
}

fn some(name: &str) -> Option<String> {
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::{EntryMeta, Settings};

    #[test]
    fn bindings_with_long_names_stop_before_a_response_is_too_large() {
        for (queue, is_refused) in [("q".repeat(NAME_BYTES_MAX), true), ("q".to_owned(), false)] {
            let (mut catalog, settings) = (Catalog::new(), Settings::default());
            let filter = |number: u32| format!("{number:0>220}").into_bytes();
            let mut commands = vec![
                CatalogCommand::CreateQueue {
                    name: queue.clone(),
                    settings,
                    shard_count: 1,
                    colocated_with: None,
                },
                CatalogCommand::CreateTopic { name: "t".to_owned(), alternate: None },
            ];
            let bind = |number| CatalogCommand::Bind {
                topic: "t".to_owned(),
                queue: queue.clone(),
                filter: filter(number),
            };
            commands.extend((0..8_500).map(bind));
            catalog.apply(EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 }, &commands);
            assert_eq!(would_outgrow_response(&catalog, "t", &queue, &filter(8_500)), is_refused);
            assert!(!would_outgrow_response(&catalog, "t", &queue, &filter(0)), "it exists");
        }
    }
}
