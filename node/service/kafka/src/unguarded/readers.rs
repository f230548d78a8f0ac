//! Lists the groups of a shard with the partitions that they read.

use std::collections::BTreeSet;

use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{KafkaCommit, KafkaReader, KafkaReadersRequest, KafkaReadersResponse};
use skein_node_service_base::{
    Error, RequestContext, errors,
    response_size::{ITEMS_BYTES_MAX, item_bytes},
};
use skein_proto::{ids::ShardId, names};

use super::UnguardedCalls;
use crate::groups::{GroupProgress, ReadTopic, Term};

impl UnguardedCalls {
    /// Lists what the groups of one shard read, in all namespaces.
    #[boxed]
    pub async fn readers(
        &self,
        context: &RequestContext,
        request: KafkaReadersRequest,
    ) -> Result<KafkaReadersResponse, Error> {
        if !self.may_have_kafka_groups() {
            return Ok(KafkaReadersResponse::default());
        }
        let shard = ShardId::new(request.shard_id);
        let local = |request: KafkaReadersRequest| async move {
            match self.coordinators.unless_idle(shard).await.map_err(|_| errors::no_leader(shard))? {
                Some(term) => self.readers_here(&term, request.queue_ids.into_iter().collect()).await,
                None => Ok(KafkaReadersResponse::default()),
            }
        };
        self.coordinators.router().on_shard(context, shard, request, local).await
    }

    async fn readers_here(
        &self,
        term: &Term,
        queue_ids: BTreeSet<u64>,
    ) -> Result<KafkaReadersResponse, Error> {
        let (mut readers, mut bytes) = (Vec::new(), 0);
        for name in term.names("").map_err(|_| errors::leader_moved())? {
            tokio::task::consume_budget().await;
            let Some(mut group) = self.lags.progress_of(term, &name) else { continue };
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

fn describe(group: &GroupProgress, topic: &ReadTopic) -> KafkaReader {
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
