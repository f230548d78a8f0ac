//! Lists the transactions whose home does not answer, as their participants know them. They block queues there.

use std::{collections::BTreeMap, time::Duration};

use futures::future;
use skein_node_core::broker::{Shard, TransactionId};
use skein_node_peer::forward::InDoubtRequest;
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, guard::Rights, resolver::Resolver, router::Router,
    shards::LocalShards, stats::staged_namespace,
};
use skein_proto::{
    ids::{QueueId, ShardId},
    names,
    schema::node::{ListOpenTransactionsResponse, OpenTransaction},
};

use super::id_text;

/// The most queues that are named for one transaction.
pub(super) const QUEUES_MAX: usize = 10;

/// How long a participant may take to answer. The homes have used most of the time that `skein` waits.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(500);

/// Asks the participants, and answers for those that this node leads.
#[derive(Clone, Copy)]
pub(super) struct InDoubt<'a> {
    pub handles: &'a NodeHandles,
    pub router: &'a Router,
}

/// A transaction's staged part in one shard.
struct Staged {
    id: TransactionId,
    is_kafka: bool,
    since_ms: u64,
    queues: Vec<QueueId>,
}

impl InDoubt<'_> {
    /// Asks every shard that has a quorum, and merges the answers. Also returns the shards that have not answered.
    /// `query` names no shard.
    pub(super) async fn list(
        self,
        context: &RequestContext,
        query: &InDoubtRequest,
    ) -> (Vec<OpenTransaction>, Vec<u32>) {
        let (context, dead) =
            (context.delegated().with_timeout(Some(ANSWER_WAIT_MAX)), self.handles.shards_without_quorum());
        let shards =
            (1..=self.handles.groups.formed_shard_count()).filter(|id| !dead.contains(&ShardId::new(*id)));
        let shards: Vec<_> = shards.collect();
        let ask = |shard_id| self.of_participant(&context, InDoubtRequest { shard_id, ..query.clone() });
        let answers = future::join_all(shards.iter().copied().map(ask).collect::<Vec<_>>()).await;
        let missing =
            shards.into_iter().zip(&answers).filter_map(|(id, answer)| answer.is_err().then_some(id));
        let missing = missing.collect();
        let mut merged: BTreeMap<String, OpenTransaction> = BTreeMap::new();
        for part in answers.into_iter().flatten().flat_map(|answer| answer.transactions) {
            let whole = merged.entry(part.id.clone()).or_default();
            (whole.id, whole.kafka, whole.age_ms) = (part.id, part.kafka, whole.age_ms.max(part.age_ms));
            whole.shard_ids.extend(part.shard_ids);
            whole.queues.extend(part.queues);
            whole.more_queues |= part.more_queues || whole.queues.len() > QUEUES_MAX;
            whole.queues.truncate(QUEUES_MAX);
        }
        (merged.into_values().collect(), missing)
    }

    pub(super) async fn of_participant(
        self,
        context: &RequestContext,
        request: InDoubtRequest,
    ) -> Result<ListOpenTransactionsResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        let local = |request: InDoubtRequest| async move {
            let shards = LocalShards::new(self.handles);
            // A new leader has applied its log once it delivers.
            shards.delivery(shard).await?;
            let staged = shards.group(shard)?.replica().with_messages(|state| staged_in(state, &request));
            let described = staged.iter().filter_map(|staged| self.describe(context, shard, staged));
            let transactions = described.take(request.limit as usize).collect();
            Ok(ListOpenTransactionsResponse { transactions, ..ListOpenTransactionsResponse::default() })
        };
        self.router.on_shard(context, shard, request, local).await
    }

    /// Returns `None` if the caller may see none of its queues.
    fn describe(self, context: &RequestContext, shard: ShardId, staged: &Staged) -> Option<OpenTransaction> {
        let mut queues: Vec<_> = Resolver::new(self.handles).with_catalog(|catalog| {
            let rights = Rights::of(context, catalog.access());
            let visible = staged.queues.iter().filter_map(|id| catalog.queue_name(*id));
            let visible = visible.filter(|name| rights.may_list(catalog, name)).take(QUEUES_MAX + 1);
            visible.map(|name| names::local(name).to_owned()).collect()
        });
        let more_queues = queues.len() > QUEUES_MAX;
        queues.truncate(QUEUES_MAX);
        (!queues.is_empty()).then(|| OpenTransaction {
            id: id_text(staged.id),
            kafka: staged.is_kafka,
            age_ms: self.handles.clock.wall_ms().saturating_sub(staged.since_ms),
            queues,
            more_queues,
            shard_ids: vec![shard.get()],
            ..OpenTransaction::default()
        })
    }
}

/// Returns the transactions that a request asks for, the oldest first.
fn staged_in(shard: &Shard, request: &InDoubtRequest) -> Vec<Staged> {
    let asked = shard.participant().transactions().iter().filter(|(id, staged)| {
        request.home_shard_ids.contains(&id.home.get())
            && request.serial.is_none_or(|serial| serial == id.serial)
            && staged_namespace(shard, staged) == Some(&request.namespace)
    });
    let all = asked.map(|(id, staged)| {
        let queues =
            staged.queues.iter().chain(staged.offsets.values().flat_map(BTreeMap::keys)).copied().collect();
        Staged { id: *id, is_kafka: staged.producer.is_some(), since_ms: staged.since_ms, queues }
    });
    let is_wanted =
        |staged: &Staged| staged.queues.iter().any(|queue| request.queue_ids.contains(&queue.get()));
    let mut wanted: Vec<_> = all.filter(|staged| request.queue_ids.is_empty() || is_wanted(staged)).collect();
    wanted.sort_by_key(|staged| staged.since_ms);
    wanted
}
