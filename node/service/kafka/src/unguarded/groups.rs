//! The calls of `KafkaGroups`, which show Kafka's groups to Skein's own clients, through any node.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use skein_coordinator::MemberSummary;
use skein_kafka::ResponseError;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext, errors,
    guard::{Action, Localize as _, Resource, Rights},
    resolver::Resolver,
    response_size::{ITEMS_BYTES_MAX, item_bytes},
};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
    names,
    schema::node::{
        DeleteKafkaGroupRequest, DeleteKafkaGroupResponse, GetKafkaGroupRequest, GetKafkaGroupResponse,
        KafkaAssignment, KafkaMember, KafkaOffset, ListKafkaGroupsRequest, ListKafkaGroupsResponse, Reason,
        ShardKafkaGroupsRequest,
    },
};

use super::UnguardedCalls;
use crate::groups::{EndOffsetSource, Term};

/// The most groups in one page of a list. With the longest names, they take less than 2 MiB.
const PAGE_MAX: u32 = 1_000;

impl UnguardedCalls {
    /// Describes a group, on its coordinator.
    #[boxed]
    pub async fn get_group(
        &self,
        context: &RequestContext,
        request: GetKafkaGroupRequest,
    ) -> Result<GetKafkaGroupResponse, Error> {
        if !self.may_have_kafka_groups() {
            return Err(not_found(&request.name));
        }
        let shard = self.coordinators.shard_of_group(&request.name);
        let local = |request: GetKafkaGroupRequest| async move {
            let term = self.coordinators.unless_idle(shard).await.map_err(|_| errors::no_leader(shard))?;
            let term = term.ok_or_else(|| not_found(&request.name))?;
            self.view_here(context, &term, &request.name).await
        };
        self.coordinators.router().on_shard(context, shard, request, local).await
    }

    /// Deletes a group, on its coordinator.
    #[boxed]
    pub async fn delete_group(
        &self,
        context: &RequestContext,
        request: DeleteKafkaGroupRequest,
    ) -> Result<DeleteKafkaGroupResponse, Error> {
        if !self.may_have_kafka_groups() {
            return Ok(DeleteKafkaGroupResponse::default());
        }
        let shard = self.coordinators.shard_of_group(&request.name);
        let local = |DeleteKafkaGroupRequest { name }: DeleteKafkaGroupRequest| async move {
            let term = self.coordinators.unless_idle(shard).await.map_err(|_| errors::no_leader(shard))?;
            let Some(term) = term else { return Ok(DeleteKafkaGroupResponse::default()) };
            match term.delete_group(&name).await {
                Ok(()) => Ok(DeleteKafkaGroupResponse { deleted: true }),
                Err(ResponseError::GroupIdNotFound) => Ok(DeleteKafkaGroupResponse::default()),
                Err(error) => Err(not_deleted(&name, shard, error)),
            }
        };
        self.coordinators.router().on_shard(context, shard, request, local).await
    }

    /// Lists a page of the groups that one shard's leader coordinates.
    #[boxed]
    pub async fn groups_of_shard(
        &self,
        context: &RequestContext,
        request: ShardKafkaGroupsRequest,
    ) -> Result<ListKafkaGroupsResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        let local = |request: ShardKafkaGroupsRequest| async move {
            match self.coordinators.unless_idle(shard).await.map_err(|_| errors::no_leader(shard))? {
                Some(term) => self.list_here(context, &term, request).await,
                None => Ok(ListKafkaGroupsResponse::default()),
            }
        };
        self.coordinators.router().on_shard(context, shard, request, local).await
    }

    /// Lists the groups of all shards that the caller may know of.
    #[boxed]
    pub async fn list_groups(
        &self,
        context: &RequestContext,
        list: ListKafkaGroupsRequest,
    ) -> Result<ListKafkaGroupsResponse, Error> {
        self.queues_named(&list.queue).await?;
        let mut asking = Vec::new();
        for shard_id in (1..=self.handles.shard_count).filter(|_| self.may_have_kafka_groups()) {
            let namespace = context.namespace.to_string();
            let request = ShardKafkaGroupsRequest { shard_id, namespace, list: Some(list.clone()) };
            asking.push(self.groups_of_shard(context, request));
        }
        Ok(merged(try_join_all(asking).await?, page_size(&list)))
    }

    async fn list_here(
        &self,
        context: &RequestContext,
        term: &Term,
        ShardKafkaGroupsRequest { namespace, list, .. }: ShardKafkaGroupsRequest,
    ) -> Result<ListKafkaGroupsResponse, Error> {
        let list = list.unwrap_or_default();
        let queues = self.queues_named(&list.queue).await?;
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let mut page = Vec::new();
        for name in term.names(&names::qualify(&namespace, "")).map_err(|_| errors::leader_moved())? {
            let (of, local) = names::split(&name);
            let is_listed = of == namespace
                && local > list.after.as_str()
                && rights.may_on(Resource::Group, Action::Describe, of, local);
            let Some(mut group) = is_listed.then(|| self.lags.progress_of(term, &name)).flatten() else {
                continue;
            };
            if let Some(queues) = &queues {
                group.retain_queues(|queue| queues.contains(queue));
                if group.topics.is_empty() {
                    continue;
                }
            }
            page.push(group);
            if page.len() > page_size(&list) {
                break;
            }
        }
        let more = page.len() > page_size(&list);
        page.truncate(page_size(&list));
        let mut groups = self.lags.with_lags(context, &page, EndOffsetSource::Leader).await;
        groups.iter_mut().for_each(|group| group.name.localize());
        Ok(ListKafkaGroupsResponse { groups, more })
    }

    async fn view_here(
        &self,
        context: &RequestContext,
        term: &Term,
        name: &str,
    ) -> Result<GetKafkaGroupResponse, Error> {
        let (progress, members) = (self.lags.progress_of(term, name), term.members(name));
        term.with(|_| Ok(())).map_err(|_| errors::leader_moved())?;
        let progress = progress.ok_or_else(|| not_found(name))?;
        let queues = self.lags.visible_queues(context, &progress.queues().collect());
        let ends = self.lags.ends_of(&queues, EndOffsetSource::Leader).await;
        let by_partition: BTreeMap<(String, u32), QueueId> =
            self.catalog.with_topics_of_group(name, |topics| {
                let with_partition = |queue: &QueueId| {
                    topics.topic_partition_of(*queue).map(|(of, number)| ((of.to_owned(), number), *queue))
                };
                queues.keys().filter_map(with_partition).collect()
            });
        let visible: BTreeSet<&str> = by_partition.keys().map(|(topic, _)| topic.as_str()).collect();
        let offsets = by_partition.iter().map(|((topic, partition), queue)| KafkaOffset {
            queue: topic.clone(),
            partition: *partition,
            committed_offset: progress.offsets.get(queue).map(|(offset, _)| *offset),
            committed_at_ms: progress.offsets.get(queue).map_or(0, |(_, at_ms)| *at_ms),
            end_offset: ends.get(queue).map(|bounds| bounds.next),
            lag: progress.lag_in(*queue, &ends),
        });
        let mut group = progress.describe(&ends, self.handles.node);
        group.name.localize();
        let mut answer = GetKafkaGroupResponse {
            group: Some(group),
            members: members.into_iter().map(|member| describe_member(member, &visible)).collect(),
            offsets: offsets.collect(),
            truncated: false,
        };
        answer.truncated = cut(&mut answer.members) | cut(&mut answer.offsets);
        Ok(answer)
    }

    /// Returns the ids of a queue, or of its partitions; `None` for the empty name, which stands for all queues.
    async fn queues_named(&self, name: &str) -> Result<Option<BTreeSet<QueueId>>, Error> {
        if name.is_empty() {
            return Ok(None);
        }
        let resolver = Resolver::new(&self.handles);
        Ok(Some(match resolver.partition_names(name).await {
            Some(partitions) => {
                partitions.iter().filter_map(|name| Some(resolver.known_queue(name)?.id)).collect()
            }
            None => BTreeSet::from([resolver.find_queue(name).await?.id]),
        }))
    }

    /// Below that level, other nodes may not know the calls.
    pub(super) fn may_have_kafka_groups(&self) -> bool {
        self.handles.groups.catalog().feature_level() >= FeatureLevel::KAFKA
    }
}

fn describe_member(member: MemberSummary, visible: &BTreeSet<&str>) -> KafkaMember {
    let assigned = member.assignment.into_iter().filter(|(topic, _)| visible.contains(topic.as_str()));
    let assignments = assigned.map(|(queue, partitions)| KafkaAssignment {
        queue,
        partitions: partitions.into_iter().filter_map(|partition| u32::try_from(partition).ok()).collect(),
    });
    KafkaMember {
        assignments: assignments.collect(),
        member_id: member.member_id,
        instance_id: member.instance_id.unwrap_or_default(),
        client_id: member.client_id,
        client_host: member.client_host,
    }
}

/// Cuts a list to half an answer. Returns whether it was longer.
fn cut<T: prost::Message>(items: &mut Vec<T>) -> bool {
    let (count, mut bytes) = (items.len(), 0);
    items.retain(|item| {
        bytes += item_bytes(item);
        bytes <= ITEMS_BYTES_MAX / 2
    });
    items.len() < count
}

fn page_size(list: &ListKafkaGroupsRequest) -> usize {
    (if list.page_size == 0 { PAGE_MAX } else { list.page_size.min(PAGE_MAX) }) as usize
}

/// Returns the first page of all shards, given the first page of each.
fn merged(pages: Vec<ListKafkaGroupsResponse>, page_size: usize) -> ListKafkaGroupsResponse {
    let has_more = pages.iter().any(|page| page.more);
    let mut groups: Vec<_> = pages.into_iter().flat_map(|page| page.groups).collect();
    groups.sort_by(|left, right| left.name.cmp(&right.name));
    let more = has_more || groups.len() > page_size;
    groups.truncate(page_size);
    ListKafkaGroupsResponse { groups, more }
}

pub(super) fn not_found(group: &str) -> Error {
    let message = format!("there is no Kafka group {:?}; see skein kafka-group list", names::local(group));
    Error::new(ErrorKind::NotFound, Reason::GroupNotFound, message)
}

fn not_deleted(group: &str, shard: ShardId, error: ResponseError) -> Error {
    let group = names::local(group);
    match error {
        ResponseError::NonEmptyGroup => {
            let message = format!("Kafka group {group:?} has members; stop them, and delete it then");
            Error::without_reason(ErrorKind::FailedPrecondition, message)
        }
        ResponseError::NotCoordinator => {
            let message =
                format!("leadership moved meanwhile: Kafka group {group:?} may have been deleted or not");
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
        }
        _ => errors::no_leader(shard),
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::KafkaGroup;

    use super::*;

    #[test]
    fn the_pages_of_shards_merge_into_one() {
        let page = |names: &str, more| {
            let group = |name: char| KafkaGroup { name: name.to_string(), ..KafkaGroup::default() };
            ListKafkaGroupsResponse { groups: names.chars().map(group).collect(), more }
        };
        assert_eq!(merged(vec![page("bd", false), page("ac", false)], 2), page("ab", true));
        assert_eq!(merged(vec![page("ab", true), page("", false)], 2), page("ab", true));
        assert_eq!(merged(vec![page("b", false), page("a", false)], 2), page("ab", false));
    }
}
