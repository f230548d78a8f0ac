//! The caller of a request, and its reads of queues, exchanges, bindings and policies.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use axum::http::request::Parts;
use serde_json::{Value, json};
use skein_node_service::{RequestContext, Service, TimeSlice};
use skein_proto::{
    names::{self, namespace_of_vhost},
    partitions,
    schema::node::{
        DeclaredBinding, GetTopicRequest, ListBindingsRequest, ListNamespacesRequest, ListPoliciesRequest,
        ListQueuesRequest, ListTopicsRequest, Policy, Queue, Reason, Routing, TopicDeclaration,
    },
};
use tokio::task;

use super::{
    connections,
    counts::{Counter, Counts, QueueToCount},
    listing::{Listing, PAGE_ITEMS_MAX, Query},
    objects::{self, IMPLICIT_EXCHANGES},
    refusal::Refusal,
    vhosts,
};
use crate::monitoring::HttpState;

pub(super) struct Caller<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) state: &'a HttpState,
    pub(super) head: &'a Parts,
    pub(super) context: RequestContext,
}

impl Caller<'_> {
    /// Returns the counts of the overview.
    pub(super) async fn totals(&self) -> Result<Value, Refusal> {
        let contexts = self.contexts(None).await?;
        let (mut queues, mut streams, mut exchange_count) = (Vec::new(), Vec::new(), 0);
        for context in &contexts {
            exchange_count += self.exchanges_in(context).await?.len();
            let mut after = Some(String::new());
            while let Some(page) = self.next_queues(context, &mut after).await? {
                let of_page = page.iter().filter(|queue| objects::is_stream(queue));
                streams.extend(of_page.map(|stream| (vhost_of(context).to_owned(), stream.name.clone())));
                queues.extend(page.into_iter().map(|queue| QueueToCount {
                    context,
                    name: queue.name,
                    id: queue.queue_id,
                }));
            }
        }
        let mut overview =
            json!({ "object_totals": { "queues": queues.len(), "exchanges": exchange_count } });
        // The rest is still of use while a shard has no leader.
        if let Ok(total) = self.counter().total(&queues).await {
            overview["queue_totals"] = objects::messages(&total);
            overview["queue_totals"]["messages_details"] =
                json!({ "rate": total.publish_rate - total.delivery_rate });
            overview["message_stats"] = objects::message_stats(&total);
            let consumers = self.consumer_counts_if(!streams.is_empty()).await?;
            let of_streams: u64 = streams.iter().filter_map(|stream| consumers.get(stream)).sum();
            overview["object_totals"]["consumers"] = json!(total.consumers + of_streams);
        }
        Ok(overview)
    }

    pub(super) async fn queue(&self, vhost: &str, name: &str) -> Result<Value, Refusal> {
        let context = &self.context_of(vhost);
        let queue = self.counter().describe(context, name).await?.ok_or_else(Refusal::not_found)?;
        // The totals of a partitioned queue do not tell whether each partition has a leader.
        let partitions = queue.settings.as_ref().map_or(0, |settings| settings.partitions);
        let names: Vec<String> = match queue.queue_id {
            0 => (0..partitions).map(|partition| partitions::name(name, partition)).collect(),
            _ => vec![name.to_owned()],
        };
        let parts: Vec<_> =
            names.into_iter().map(|name| QueueToCount { context, name, id: queue.queue_id }).collect();
        let counts: Option<Counts> = self.counter().count(&parts).await?.into_iter().sum();
        let (counts, policy) = (counts.ok_or_else(Refusal::not_found)?, self.policy_of(context, &queue));
        let mut value = objects::queue(vhost_of(context), &queue, policy.as_ref(), &counts);
        let is_stream = objects::is_stream(&queue);
        if counts.consumers == 0 && !is_stream {
            value["consumer_details"] = json!([]);
        } else if let Some(consumers) = connections::consumers_of(self, vhost, name).await {
            if is_stream {
                value["consumers"] =
                    json!(counts.consumers + consumers.as_array().map_or(0, Vec::len) as u64);
            }
            value["consumer_details"] = consumers;
        }
        Ok(value)
    }

    pub(super) async fn queues(&self, vhost: Option<&str>) -> Result<String, Refusal> {
        let contexts = self.contexts(vhost).await?;
        let (mut listing, mut counted, mut slice) = (self.listing()?, Vec::new(), TimeSlice::begin());
        for context in &contexts {
            let mut after = Some(String::new());
            while let Some(page) = self.next_queues(context, &mut after).await? {
                for queue in listing.admit(page, |queue| &queue.name).await? {
                    counted.push(QueueToCount { context, name: queue.name.clone(), id: queue.queue_id });
                    let policy = self.policy_of(context, &queue).map(Box::new);
                    listing.items.push((Queue { counts: None, ..queue }, policy));
                    // The patterns of policies may be slow.
                    slice.yield_if_over().await;
                }
            }
        }
        let counts = self.counter().count(&counted).await?;
        let has_streams = listing.items.iter().any(|(queue, _)| objects::is_stream(queue));
        let consumers = self.consumer_counts_if(has_streams).await?;
        let all = listing.items.iter().zip(&counted).zip(counts);
        listing.to_json(all.filter_map(|(((queue, policy), of), counts)| {
            let (vhost, mut counts) = (vhost_of(of.context), counts?);
            if objects::is_stream(queue) {
                counts.consumers += consumers.get(&(vhost.to_owned(), queue.name.clone())).unwrap_or(&0);
            }
            Some(objects::queue(vhost, queue, policy.as_deref(), &counts))
        }))
    }

    /// It takes a listing of every node's connections, so only streams are worth it.
    async fn consumer_counts_if(
        &self,
        has_streams: bool,
    ) -> Result<BTreeMap<(String, String), u64>, Refusal> {
        if has_streams { connections::consumer_counts(self).await } else { Ok(BTreeMap::new()) }
    }

    pub(super) async fn exchange(&self, vhost: &str, name: &str) -> Result<Value, Refusal> {
        let name = objects::topic_name(name);
        if let Some((_, routing)) = IMPLICIT_EXCHANGES.into_iter().find(|(implicit, _)| *implicit == name) {
            vhosts::get(self, vhost).await?;
            return Ok(objects::exchange(vhost, name, &objects::plain(routing)));
        }
        let request = GetTopicRequest { name: name.to_owned() };
        let topic = self
            .service
            .native()
            .get_topic(&self.context_of(vhost), request)
            .await?
            .topic
            .unwrap_or_default();
        let declaration = topic.declaration.unwrap_or_else(|| objects::plain(Routing::Topic));
        Ok(self.describe_exchange(vhost, name, &declaration).await)
    }

    pub(super) async fn exchanges(&self, vhost: Option<&str>) -> Result<String, Refusal> {
        let (contexts, mut listing) = (self.contexts(vhost).await?, self.listing()?);
        for context in &contexts {
            let exchanges = Vec::from_iter(self.exchanges_in(context).await?);
            for (name, declaration) in listing.admit(exchanges, |(name, _)| name).await? {
                listing.items.push((vhost_of(context), name, declaration));
            }
        }
        let mut rows = Vec::with_capacity(listing.items.len());
        for (vhost, name, declared) in &listing.items {
            rows.push(listing.row(&self.describe_exchange(vhost, name, declared).await));
        }
        listing.rows_to_json(rows.into_iter())
    }

    /// The bindings of the default exchange come first, as in RabbitMQ. Bindings have no names to filter by.
    pub(super) async fn bindings(&self, vhost: Option<&str>) -> Result<String, Refusal> {
        let (contexts, mut listing) = (self.contexts(vhost).await?, self.listing()?);
        for context in &contexts {
            let mut after = Some(String::new());
            while let Some(page) = self.next_queues(context, &mut after).await? {
                for Queue { name, .. } in listing.admit(page, |_| "").await? {
                    listing.items.push((vhost_of(context), objects::default_binding(&name)));
                }
            }
            let mut next = Some(ListBindingsRequest::default());
            while let Some(page) = self.next_bindings(context, &mut next).await? {
                for binding in listing.admit(page, |_| "").await? {
                    listing.items.push((vhost_of(context), binding));
                }
            }
        }
        listing.to_json(listing.items.iter().map(|(vhost, binding)| objects::binding(vhost, binding)))
    }

    pub(super) async fn policy(&self, vhost: &str, name: &str) -> Result<Value, Refusal> {
        let policies = self.policies_in(&self.context_of(vhost)).await?;
        let policy = policies.iter().find(|policy| policy.name == name).ok_or_else(Refusal::not_found)?;
        Ok(objects::policy(vhost, policy))
    }

    pub(super) async fn policies(&self, vhost: Option<&str>) -> Result<String, Refusal> {
        let (contexts, mut listing) = (self.contexts(vhost).await?, self.listing()?);
        for context in &contexts {
            for policy in listing.admit(self.policies_in(context).await?, |policy| &policy.name).await? {
                listing.items.push((vhost_of(context), policy));
            }
        }
        listing.to_json(listing.items.iter().map(|(vhost, policy)| objects::policy(vhost, policy)))
    }

    fn policy_of(&self, context: &RequestContext, queue: &Queue) -> Option<Policy> {
        self.service.amqp().policy_of(&names::qualify(&context.namespace, &queue.name))
    }

    /// Describes an exchange, with the number of messages that it delays if the caller may count them.
    async fn describe_exchange(&self, vhost: &str, name: &str, declaration: &TopicDeclaration) -> Value {
        let mut exchange = objects::exchange(vhost, name, declaration);
        if declaration.delayed
            && let Ok(Some(Queue { counts: Some(counts), .. })) =
                self.counter().describe(&self.context_of(vhost), &names::delay_queue(name)).await
            && let Some(group) = counts.groups.iter().find(|group| group.name == names::DEFAULT_GROUP)
        {
            exchange["messages_delayed"] = json!(group.unacked_messages);
        }
        exchange
    }

    /// Like [`Self::next_stored_queues`], without the queues of delayed exchanges, which RabbitMQ does not have.
    pub(super) async fn next_queues(
        &self,
        context: &RequestContext,
        next: &mut Option<String>,
    ) -> Result<Option<Vec<Queue>>, Refusal> {
        let mut page = self.next_stored_queues(context, next).await?;
        if let Some(queues) = &mut page {
            queues.retain(|queue| !queue.name.starts_with(names::DELAY_QUEUE_PREFIX));
        }
        Ok(page)
    }

    /// Returns the page of queues after a name, and moves that on; `None` at the end.
    pub(super) async fn next_stored_queues(
        &self,
        context: &RequestContext,
        next: &mut Option<String>,
    ) -> Result<Option<Vec<Queue>>, Refusal> {
        let Some(after) = next.take() else { return Ok(None) };
        task::yield_now().await;
        let page = self
            .service
            .native()
            .list_queues(context, ListQueuesRequest { after, ..Default::default() })
            .await?;
        *next = page.queues.last().filter(|_| page.more).map(|last| last.name.clone());
        Ok(Some(page.queues))
    }

    /// Like [`Self::next_queues`]. An exchange that does not exist has no bindings.
    pub(super) async fn next_bindings(
        &self,
        context: &RequestContext,
        next: &mut Option<ListBindingsRequest>,
    ) -> Result<Option<Vec<DeclaredBinding>>, Refusal> {
        let Some(request) = next.take() else { return Ok(None) };
        let source = request.source.clone();
        let page = match self.service.amqp().list_bindings(context, request).await {
            Err(error)
                if matches!(
                    error.reason_code(),
                    Some(Reason::FeatureLevelTooLow | Reason::TopicNotFound)
                ) =>
            {
                return Ok(None);
            }
            page => page?,
        };
        *next = page.more.then(|| ListBindingsRequest { source, after: page.bindings.last().cloned() });
        Ok(Some(page.bindings))
    }

    pub(super) async fn exchanges_in(
        &self,
        context: &RequestContext,
    ) -> Result<BTreeMap<String, TopicDeclaration>, Refusal> {
        let mut exchanges = BTreeMap::from(
            IMPLICIT_EXCHANGES.map(|(name, routing)| (name.to_owned(), objects::plain(routing))),
        );
        let mut next = Some(String::new());
        while let Some(after) = next.take() {
            let request = ListTopicsRequest { after, page_size: u32::MAX, prefix: String::new() };
            let page = self.service.native().list_topics(context, request).await?;
            next = page.topics.last().filter(|_| page.more).map(|last| last.name.clone());
            for topic in page.topics {
                exchanges
                    .insert(topic.name, topic.declaration.unwrap_or_else(|| objects::plain(Routing::Topic)));
            }
            task::yield_now().await;
        }
        Ok(exchanges)
    }

    pub(super) async fn policies_in(&self, context: &RequestContext) -> Result<Vec<Policy>, Refusal> {
        Ok(self.service.amqp().list_policies(context, ListPoliciesRequest {}).await?.policies)
    }

    /// Returns the context of one virtual host, or of each that the caller may see, by name.
    pub(super) async fn contexts(&self, vhost: Option<&str>) -> Result<Vec<RequestContext>, Refusal> {
        if let Some(vhost) = vhost {
            return Ok(vec![self.context_of(vhost)]);
        }
        let namespaces =
            self.service.native().list_namespaces(&self.context, ListNamespacesRequest {}).await?.namespaces;
        let mut contexts: Vec<_> =
            namespaces.into_iter().map(|namespace| self.context_in(namespace.name)).collect();
        contexts.sort_by(|left, right| vhost_of(left).cmp(vhost_of(right)));
        Ok(contexts)
    }

    pub(super) fn context_of(&self, vhost: &str) -> RequestContext {
        self.context_in(namespace_of_vhost(vhost).to_owned())
    }

    fn context_in(&self, namespace: String) -> RequestContext {
        let mut context = self.context.clone();
        context.namespace = Cow::Owned(namespace);
        context
    }

    /// Whether the query sets a parameter to `true`.
    pub(super) fn has_flag(&self, name: &str) -> bool {
        let mut pairs = form_urlencoded::parse(self.head.uri.query().unwrap_or_default().as_bytes());
        pairs.any(|(key, value)| key == name && value.eq_ignore_ascii_case("true"))
    }

    /// Returns those of the items that the query asks for.
    pub(super) async fn page_of(
        &self,
        items: &mut (dyn Iterator<Item = Value> + Send),
    ) -> Result<String, Refusal> {
        let (mut listing, mut rows) = (self.listing::<()>()?, Vec::new());
        loop {
            let next: Vec<_> = (&mut *items).take(PAGE_ITEMS_MAX).collect();
            let is_last = next.len() < PAGE_ITEMS_MAX;
            let admitted = listing.admit(next, |item| item["name"].as_str().unwrap_or_default()).await?;
            rows.extend(admitted.iter().map(|item| listing.row(item)));
            if is_last {
                return listing.rows_to_json(rows.into_iter());
            }
            task::yield_now().await;
        }
    }

    fn listing<T>(&self) -> Result<Listing<T>, Refusal> {
        Query::parse(self.head.uri.query().unwrap_or_default()).map(Listing::new)
    }

    pub(super) fn counter(&self) -> Counter<'_> {
        Counter {
            sampler: &self.state.management.sampler,
            service: self.service,
            clock: &self.state.api.clock,
        }
    }
}

fn vhost_of(context: &RequestContext) -> &str {
    names::vhost(&context.namespace)
}
