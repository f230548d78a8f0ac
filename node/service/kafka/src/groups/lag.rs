//! Finds out how far groups are behind: their offsets are in one shard, and the ends of their queues in any.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use skein_coordinator::Summary;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::QueueBoundsResponse;
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, guard::Rights, shards::LocalShards, stats::message_end,
};
use skein_proto::{
    ids::{NodeId, QueueId, ShardId},
    schema::node::{KafkaGroup, QueueEndsRequest},
};

use super::{coordinators::Coordinators, term::Term};
use crate::{catalog::TopicCatalog, shared::SharedParts};

/// How long to wait for the leader of a queue's shard. A replica here answers in its place.
const ENDS_WAIT_MAX: Duration = Duration::from_millis(500);

pub(crate) type EndOffsets = BTreeMap<QueueId, QueueEnds>;

/// The offsets at both ends of a queue.
pub(crate) struct QueueEnds {
    /// Older nodes do not tell it.
    first: Option<u64>,
    /// See [`message_end`].
    message_end: u64,
    pub next: u64,
}

/// A group at one moment.
pub(crate) struct GroupProgress {
    /// Qualified.
    pub name: String,
    pub summary: Summary,
    /// Each committed offset, and when it was committed.
    pub offsets: BTreeMap<QueueId, (u64, u64)>,
    pub topics: Vec<ReadTopic>,
}

/// A topic that a group reads.
pub(crate) struct ReadTopic {
    pub partitions: Vec<QueueId>,
    /// How many members have some of them.
    pub member_count: usize,
}

/// The preferred source of a queue's end offset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndOffsetSource {
    Leader,
    /// This node's replica, if there is one.
    Replica,
}

/// Measures the groups that this node coordinates.
pub struct GroupLags {
    handles: Arc<NodeHandles>,
    catalog: Arc<TopicCatalog>,
    coordinators: Arc<Coordinators>,
}

impl GroupLags {
    pub(crate) fn new(shared: &SharedParts, coordinators: &Arc<Coordinators>) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            catalog: Arc::clone(&shared.catalog),
            coordinators: Arc::clone(coordinators),
        }
    }

    /// Returns up to `count_max` of the groups that this node coordinates, by qualified name and greatest lag first.
    #[boxed]
    pub async fn groups_by_lag(&self, count_max: usize) -> Vec<KafkaGroup> {
        let mut groups = Vec::new();
        for term in self.coordinators.running() {
            groups.extend(
                term.names("").unwrap_or_default().iter().filter_map(|name| self.progress_of(&term, name)),
            );
        }
        let mut groups = self.with_lags(&RequestContext::internal(), &groups, EndOffsetSource::Replica).await;
        groups.sort_by_key(|group| Reverse((group.lag, group.members)));
        groups.truncate(count_max);
        groups
    }

    /// Returns how many generations and epochs this node's coordinators have begun.
    pub fn rebalances_total(&self) -> u64 {
        self.coordinators.counters().rebalances.get()
    }

    /// Returns how many empty groups this node's coordinators have deleted for lack of room.
    #[doc(hidden)]
    pub fn evictions_total(&self) -> u64 {
        self.coordinators.counters().evictions.get()
    }

    /// Returns, for each shard that this node coordinates, the part of its limits that Kafka groups take.
    #[doc(hidden)]
    pub fn usage_by_shard(&self) -> Vec<(ShardId, f64)> {
        let usage =
            |term: &Term| term.raft.replica().with_messages(|shard| shard.coordinated_usage().ratio());
        self.coordinators.running().iter().map(|term| (term.raft.shard(), usage(term))).collect()
    }

    /// Tells where queues end, by this node's replica of their shard.
    pub(crate) async fn queue_ends(
        &self,
        context: &RequestContext,
        request: QueueEndsRequest,
    ) -> Result<QueueBoundsResponse, Error> {
        context.until_deadline(async { Ok(self.ends_here(&request).unwrap_or_default()) }).await
    }

    /// Returns a group with all topics in which it has a committed offset or an assignment.
    /// `None` if there is no such group, or the term has ended.
    pub(crate) fn progress_of(&self, term: &Term, name: &str) -> Option<GroupProgress> {
        let (mut progress, members) = (GroupProgress::without_topics(term, name)?, term.members(name));
        progress.topics = self.catalog.with_topics_of_group(name, |topics| {
            let committed = progress.offsets.keys().filter_map(|queue| topics.topic_partition_of(*queue));
            let mut counts: BTreeMap<&str, usize> = committed.map(|(topic, _)| (topic, 0)).collect();
            for (topic, partitions) in members.iter().flat_map(|member| &member.assignment) {
                *counts.entry(topic).or_default() += usize::from(!partitions.is_empty());
            }
            let read = counts.into_iter().map(|(topic, member_count)| {
                let partitions = (0..).map_while(|number| Some(topics.partition(topic, number)?.id));
                ReadTopic { partitions: partitions.collect(), member_count }
            });
            read.collect()
        });
        Some(progress)
    }

    /// Describes groups with their lag in the queues that the caller may see.
    pub(crate) async fn with_lags(
        &self,
        context: &RequestContext,
        groups: &[GroupProgress],
        ask: EndOffsetSource,
    ) -> Vec<KafkaGroup> {
        let queues = groups.iter().flat_map(GroupProgress::queues).collect();
        let ends = self.ends_of(&self.visible_queues(context, &queues), ask).await;
        groups.iter().map(|group| group.describe(&ends, self.handles.node)).collect()
    }

    /// Returns those of the queues that exist and that the caller may see, with their shards.
    pub(crate) fn visible_queues(
        &self,
        context: &RequestContext,
        queues: &BTreeSet<QueueId>,
    ) -> BTreeMap<QueueId, ShardId> {
        self.handles.groups.catalog().replica().with_catalog(|catalog| {
            let rights = Rights::of(context, catalog.access());
            let visible = queues.iter().filter_map(|queue| {
                let name = catalog.queue_name(*queue).filter(|name| rights.may_list(catalog, name))?;
                Some((*queue, catalog.queue(name)?.shard))
            });
            visible.collect()
        })
    }

    /// Asks once for each shard, and leaves out the queues of those that do not answer.
    pub(crate) async fn ends_of(
        &self,
        queues: &BTreeMap<QueueId, ShardId>,
        ask: EndOffsetSource,
    ) -> EndOffsets {
        let mut by_shard: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (queue, shard) in queues {
            by_shard.entry(shard.get()).or_default().push(queue.get());
        }
        let mut asking = Vec::new();
        for (shard_id, queue_ids) in by_shard {
            asking.push(self.ends_in_shard(QueueEndsRequest { shard_id, queue_ids }, ask));
        }
        let mut ends = EndOffsets::new();
        for QueueBoundsResponse { next_offsets, first_offsets, message_ends } in
            join_all(asking).await.into_iter().flatten()
        {
            for (queue, next) in next_offsets {
                let first = first_offsets.get(&queue).copied();
                let message_end = message_ends.get(&queue).copied().unwrap_or(next);
                ends.insert(QueueId::new(queue), QueueEnds { first, message_end, next });
            }
        }
        ends
    }

    async fn ends_in_shard(
        &self,
        request: QueueEndsRequest,
        ask: EndOffsetSource,
    ) -> Option<QueueBoundsResponse> {
        let here = self.ends_here(&request);
        if ask == EndOffsetSource::Replica && here.is_some() {
            return here;
        }
        let context = RequestContext::internal().with_timeout(Some(ENDS_WAIT_MAX));
        let local = |request| self.queue_ends(&context, request);
        let router = self.coordinators.router();
        router.on_shard(&context, ShardId::new(request.shard_id), request, local).await.ok().or(here)
    }

    fn ends_here(&self, request: &QueueEndsRequest) -> Option<QueueBoundsResponse> {
        let shard = Some(ShardId::new(request.shard_id)).filter(|shard| *shard != ShardId::CATALOG)?;
        let mut bounds = QueueBoundsResponse::default();
        LocalShards::new(&self.handles).replica_of(shard)?.replica().with_messages(|shard| {
            for queue in request.queue_ids.iter().filter_map(|id| shard.whole_queue(QueueId::new(*id))) {
                bounds.first_offsets.insert(queue.id().get(), queue.first_offset().get());
                bounds.next_offsets.insert(queue.id().get(), queue.next_offset().get());
                if message_end(queue) < queue.next_offset().get() {
                    bounds.message_ends.insert(queue.id().get(), message_end(queue));
                }
            }
        });
        Some(bounds)
    }
}

impl GroupProgress {
    /// `None` if there is no such group, or the term has ended.
    pub(crate) fn without_topics(term: &Term, name: &str) -> Option<Self> {
        let summary = term.with(|groups| Ok(groups.coordinator.summary(name))).ok()??;
        let offsets = term.stored(name, |stored| {
            // Clients commit a negative offset to say that there is none.
            let offsets = stored.offsets().iter().filter_map(|(queue, committed)| {
                Some((*queue, (u64::try_from(committed.offset).ok()?, committed.at_ms)))
            });
            offsets.collect()
        });
        Some(Self {
            name: name.to_owned(),
            summary,
            offsets: offsets.unwrap_or_default(),
            topics: Vec::new(),
        })
    }

    /// Returns the partitions that it reads.
    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.topics.iter().flat_map(|topic| &topic.partitions).copied()
    }

    /// Leaves out other partitions, and then the topics without any.
    pub(crate) fn retain_queues(&mut self, keep: impl Fn(&QueueId) -> bool) {
        self.topics.iter_mut().for_each(|topic| topic.partitions.retain(&keep));
        self.topics.retain(|topic| !topic.partitions.is_empty());
    }

    /// Without a commit, all that the partition has is unread.
    pub(crate) fn lag_in(&self, queue: QueueId, ends: &EndOffsets) -> Option<u64> {
        let QueueEnds { first, message_end: end, .. } = *ends.get(&queue)?;
        Some(end.saturating_sub(self.offsets.get(&queue).map(|(offset, _)| *offset).or(first)?))
    }

    pub(crate) fn describe(&self, ends: &EndOffsets, coordinator: NodeId) -> KafkaGroup {
        KafkaGroup {
            name: self.name.clone(),
            state: self.summary.state.to_owned(),
            protocol: self.summary.group_type.to_owned(),
            protocol_type: self.summary.protocol_type.clone(),
            members: u32::try_from(self.summary.members).unwrap_or(u32::MAX),
            lag: self.queues().filter_map(|queue| self.lag_in(queue, ends)).fold(0, u64::saturating_add),
            coordinator_node_id: coordinator.get(),
        }
    }
}
