//! Finds out how far groups are behind: their offsets are in one shard, and the ends of their queues in any.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use skein_coordinator::Summary;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::QueueBoundsResponse;
use skein_node_service_base::{
    Error, RequestContext, guard::Rights, shards::LocalShards, stats::message_end,
};
use skein_proto::{
    ids::{NodeId, QueueId, ShardId},
    node::{KafkaGroup, QueueEndsRequest},
};

use super::{readers::ReadTopic, term::Term};
use crate::KafkaService;

/// How long to wait for the leader of a queue's shard. A replica here answers in its place.
const ENDS_WAIT_MAX: Duration = Duration::from_millis(500);

pub(super) type EndOffsets = BTreeMap<QueueId, Bounds>;

/// The offsets at both ends of a queue.
pub(super) struct Bounds {
    /// Older nodes do not tell it.
    first: Option<u64>,
    /// See [`message_end`].
    message_end: u64,
    pub next: u64,
}

/// A group at one moment.
pub(super) struct Progress {
    /// Qualified.
    pub name: String,
    pub summary: Summary,
    /// Each committed offset, and when it was committed.
    pub offsets: BTreeMap<QueueId, (u64, u64)>,
    pub topics: Vec<ReadTopic>,
}

/// The preferred source of a queue's end offset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EndOffsetSource {
    Leader,
    /// This node's replica, if there is one.
    Replica,
}

impl KafkaService {
    /// Returns up to `count_max` of the groups that this node coordinates, by qualified name and greatest lag first.
    #[boxed]
    pub async fn groups_by_lag(&self, count_max: usize) -> Vec<KafkaGroup> {
        let mut groups = Vec::new();
        for term in self.groups.running() {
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
        self.groups.rebalances_total()
    }

    /// Tells where queues end, by this node's replica of their shard.
    pub(crate) async fn queue_ends(
        &self,
        context: &RequestContext,
        request: QueueEndsRequest,
    ) -> Result<QueueBoundsResponse, Error> {
        context.until_deadline(async { Ok(self.ends_here(&request).unwrap_or_default()) }).await
    }

    /// Describes groups with their lag in the queues that the caller may see.
    pub(super) async fn with_lags(
        &self,
        context: &RequestContext,
        groups: &[Progress],
        ask: EndOffsetSource,
    ) -> Vec<KafkaGroup> {
        let queues = groups.iter().flat_map(Progress::queues).collect();
        let ends = self.ends_of(&self.visible_queues(context, &queues), ask).await;
        groups.iter().map(|group| group.describe(&ends, self.handles.node)).collect()
    }

    /// Returns those of the queues that exist and that the caller may see, with their shards.
    pub(super) fn visible_queues(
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
    pub(super) async fn ends_of(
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
                ends.insert(QueueId::new(queue), Bounds { first, message_end, next });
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
        let router = self.groups.router();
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

impl Progress {
    /// `None` if there is no such group, or the term has ended.
    pub(super) fn without_topics(term: &Term, name: &str) -> Option<Self> {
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
    pub(super) fn queues(&self) -> impl Iterator<Item = QueueId> {
        self.topics.iter().flat_map(|topic| &topic.partitions).copied()
    }

    /// Leaves out other partitions, and then the topics without any.
    pub(super) fn retain_queues(&mut self, keep: impl Fn(&QueueId) -> bool) {
        self.topics.iter_mut().for_each(|topic| topic.partitions.retain(&keep));
        self.topics.retain(|topic| !topic.partitions.is_empty());
    }

    /// Without a commit, all that the partition has is unread.
    pub(super) fn lag_in(&self, queue: QueueId, ends: &EndOffsets) -> Option<u64> {
        let Bounds { first, message_end: end, .. } = *ends.get(&queue)?;
        Some(end.saturating_sub(self.offsets.get(&queue).map(|(offset, _)| *offset).or(first)?))
    }

    pub(super) fn describe(&self, ends: &EndOffsets, coordinator: NodeId) -> KafkaGroup {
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
