//! Tells which partitions a group reads: all of each topic in which it has a committed offset or an assignment.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_peer::forward::{KafkaCommit, KafkaReader, KafkaReadersRequest, KafkaReadersResponse};
use skein_node_service_base::{
    Error, RequestContext, errors,
    response_size::{ITEMS_BYTES_MAX, item_bytes},
};
use skein_proto::{
    ids::{QueueId, ShardId},
    names,
};

use super::{lag::Progress, term::Term, view::members_of};
use crate::KafkaService;

/// A topic that a group reads.
pub(super) struct ReadTopic {
    pub partitions: Vec<QueueId>,
    /// How many members have some of them.
    pub member_count: usize,
}

impl KafkaService {
    /// Lists what the groups of one shard read, in all namespaces.
    pub(crate) async fn readers_of_shard(
        &self,
        context: &RequestContext,
        request: KafkaReadersRequest,
    ) -> Result<KafkaReadersResponse, Error> {
        if !self.may_have_kafka_groups() {
            return Ok(KafkaReadersResponse::default());
        }
        let shard = ShardId::new(request.shard_id);
        let local = |request: KafkaReadersRequest| async move {
            match self.groups.unless_idle(shard).await.map_err(|_| errors::no_leader(shard))? {
                Some(term) => self.readers_here(&term, request.queue_ids.into_iter().collect()).await,
                None => Ok(KafkaReadersResponse::default()),
            }
        };
        self.groups.router().on_shard(context, shard, request, local).await
    }

    /// Returns a group with its topics; `None` if there is no such group, or the term has ended.
    pub(super) fn progress_of(&self, term: &Term, name: &str) -> Option<Progress> {
        let (mut progress, members) = (Progress::without_topics(term, name)?, members_of(term, name));
        progress.topics = self.with_topics_of_group(name, |topics| {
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

    async fn readers_here(
        &self,
        term: &Term,
        queue_ids: BTreeSet<u64>,
    ) -> Result<KafkaReadersResponse, Error> {
        let (mut readers, mut bytes) = (Vec::new(), 0);
        for name in term.names("").map_err(|_| errors::leader_moved())? {
            tokio::task::consume_budget().await;
            let Some(mut group) = self.progress_of(term, &name) else { continue };
            group.retain_queues(|queue| queue_ids.is_empty() || queue_ids.contains(&queue.get()));
            for topic in &group.topics {
                let reader = describe(&group, topic);
                bytes += item_bytes(&reader);
                if bytes > ITEMS_BYTES_MAX {
                    return Ok(KafkaReadersResponse { readers, truncated: true });
                }
                readers.push(reader);
            }
        }
        term.with(|_| Ok(KafkaReadersResponse { readers, truncated: false }))
            .map_err(|_| errors::leader_moved())
    }
}

fn describe(group: &Progress, topic: &ReadTopic) -> KafkaReader {
    let is_rebalancing = group.summary.members > 0 && group.summary.state != "Stable";
    // Members give up their partitions during a rebalance.
    let members = if is_rebalancing { group.summary.members } else { topic.member_count };
    let partitions = topic.partitions.iter().map(|queue| {
        let (offset, at_ms) = group.offsets.get(queue).copied().unwrap_or_default();
        KafkaCommit { queue_id: queue.get(), offset, at_ms }
    });
    KafkaReader {
        group: names::local(&group.name).to_owned(),
        members: u32::try_from(members).unwrap_or(u32::MAX),
        is_rebalancing,
        partitions: partitions.collect(),
    }
}
