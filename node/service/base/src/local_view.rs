//! Describes queues and groups from this node's local state.

use std::{sync::Arc, time::Duration};

use skein_node_core::{
    broker::{Group, Queue},
    dispatch::GroupKey,
    offsets::OffsetRange,
};
use skein_node_env::tasks::boxed;
use skein_node_raft::RaftGroups;
use skein_node_shard::GroupCounts;
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NodeId},
    names,
    schema::node::{
        Group as GroupInfo, ListQueuesRequest, ListQueuesResponse, Queue as QueueInfo, QueueCounts,
        QueueDeclaration,
    },
};

use crate::{
    NodeHandles, RequestContext, arguments, filter, guard::Rights, resolver::QueueRef, response_size,
    settings, shards::LocalShards,
};

/// The most queues in one page of a list.
const PAGE_MAX: u32 = 1_000;

/// A leader that is slow to commit, or has no quorum, describes its queues all the same.
const FLUSH_WAIT_MAX: Duration = Duration::from_millis(25);

/// Reads this node's replicas. Cheap to clone.
#[derive(Clone)]
pub struct LocalView {
    groups: Arc<RaftGroups>,
    shards: LocalShards,
}

impl LocalView {
    pub fn new(handles: &NodeHandles) -> Self {
        Self { groups: Arc::clone(&handles.groups), shards: LocalShards::new(handles) }
    }

    /// Has a queue's deferred acks applied, so that a caller who has just acked finds that in the counts.
    #[boxed]
    pub async fn flush_acks(&self, queue: &QueueRef) {
        if let Some(delivery) = self.shards.current_delivery(queue.shard) {
            let _ = tokio::time::timeout(FLUSH_WAIT_MAX, delivery.flush_acks(queue.id)).await;
        }
    }

    /// Describes a queue, with the counts that only the leader knows.
    #[boxed]
    pub async fn describe(&self, queue: &QueueRef) -> QueueInfo {
        let mut described = self.describe_replica(queue);
        let delivery = self.shards.current_delivery(queue.shard);
        if let (Some(delivery), Some(counts)) = (delivery, &mut described.counts) {
            for group in &mut counts.groups {
                if let Ok(id) = self.shards.find_group(queue, &group.name) {
                    let key = GroupKey { queue: queue.id, group: id };
                    let GroupCounts { leased_messages, delayed_messages, consumers, .. } =
                        delivery.counts(key).await;
                    (group.ready_messages, group.delivered_total) =
                        tokio::join!(delivery.ready_messages(key), delivery.delivered_total(key));
                    group.leased_messages = leased_messages;
                    group.delayed_messages += delayed_messages;
                    group.consumers = consumers;
                    group.acked_total = self.acked_in_term(queue, id);
                }
            }
        }
        described
    }

    fn acked_in_term(&self, queue: &QueueRef, group: GroupId) -> u64 {
        self.shards.replica_of(queue.shard).map_or(0, |here| {
            here.replica().with_messages(|shard| shard.traffic().of_group(queue.id, group).acked_in_term)
        })
    }

    /// Describes a queue as this node knows it: without counts if it has no replica of the shard.
    pub fn describe_replica(&self, queue: &QueueRef) -> QueueInfo {
        let here = self.shards.replica_of(queue.shard);
        let counts = here.map(|group| {
            group.replica().with_messages(|shard| shard.whole_queue(queue.id).map(counts)).unwrap_or_default()
        });
        let mut settings = settings::to_wire(&queue.settings);
        if self.groups.catalog().feature_level() < FeatureLevel::PARKING {
            settings.park_ms = 0;
        }
        QueueInfo {
            name: queue.name.clone(),
            queue_id: queue.id.get(),
            shard_id: queue.shard.get(),
            settings: Some(settings),
            leader_node_id: self.shards.leader_of(queue.shard).map_or(0, NodeId::get),
            counts,
            declaration: queue.settings.declaration.as_ref().map(|declared| QueueDeclaration {
                durable: declared.durable,
                exclusive: declared.exclusive_to.is_some(),
                auto_delete: declared.auto_delete,
                arguments: Some(arguments::decode(&declared.arguments)),
            }),
        }
    }

    /// Describes a page of queues: without counts for those whose shard has no replica here.
    pub fn list(&self, page: &[QueueRef], more: bool) -> ListQueuesResponse {
        let mut queues: Vec<_> = page.iter().map(|queue| self.describe_replica(queue)).collect();
        queues.iter_mut().for_each(response_size::queue);
        let is_cut = response_size::page(&mut queues);
        ListQueuesResponse { queues, more: more || is_cut }
    }

    /// Returns the queues of a list's page that the caller may see, and whether more follow.
    pub fn page(&self, context: &RequestContext, request: &ListQueuesRequest) -> (Vec<QueueRef>, bool) {
        let asked = if request.page_size == 0 { PAGE_MAX } else { request.page_size.min(PAGE_MAX) };
        let mut page: Vec<QueueRef> = self.groups.catalog().replica().with_catalog(|catalog| {
            let rights = Rights::of(context, catalog.access());
            catalog
                .queues_after(&request.after)
                .filter(|(name, _)| name.starts_with(&request.prefix))
                .filter(|(name, _)| names::local(name).contains(&request.contains))
                .filter(|(name, _)| rights.may_list(catalog, name))
                .take(asked as usize + 1)
                .map(|(name, queue)| QueueRef::new(name, queue))
                .collect()
        });
        let more = page.len() > asked as usize;
        page.truncate(asked as usize);
        (page, more)
    }
}

/// Returns how many of a group's messages are undecided, or lie behind an undecided one.
pub fn unstable_count(queue: &Queue, group: &Group) -> u64 {
    group
        .open_in(OffsetRange::between(queue.stable_offset(), queue.next_offset()))
        .map(|range| range.count)
        .sum()
}

fn counts(queue: &Queue) -> QueueCounts {
    QueueCounts {
        first_offset: queue.first_offset().get(),
        next_offset: queue.next_offset().get(),
        messages: queue.listed_count(),
        bytes: queue.kept_bytes(),
        cold_bytes: queue.cold_bytes(),
        published_total: queue.next_offset().get(),
        groups: queue.groups().map(|group| describe_group(queue, group)).collect(),
    }
}

/// Describes a group, as far as every replica knows it.
fn describe_group(queue: &Queue, group: &Group) -> GroupInfo {
    let has_caught_up = group.backlog_count(queue.next_offset()) == 0;
    GroupInfo {
        name: group.name().to_owned(),
        acked_floor: group.acked_floor().get(),
        unacked_messages: group.backlog_count(queue.next_offset()),
        parked_messages: group.parked_count(),
        oldest_parked_at_ms: group.oldest_parked_at_ms().unwrap_or_default(),
        returned_messages: group.returned_count(),
        dead_lettered_total: group.dead_lettered_total(),
        dropped_total: group.dropped_total(),
        dead_letters_waiting: group.dead_letter_count(),
        unacked_bytes: if has_caught_up { 0 } else { queue.unacked_bytes(group) },
        oldest_unacked_at_ms: if has_caught_up { None } else { queue.oldest_unacked_at_ms(group) }
            .unwrap_or_default(),
        filter: group.filter().and_then(|stored_filter| filter::decode(stored_filter)),
        filter_omitted: false,
        leased_messages: 0,
        delayed_messages: unstable_count(queue, group),
        consumers: 0,
        ready_messages: 0,
        delivered_total: 0,
        acked_total: 0,
    }
}
