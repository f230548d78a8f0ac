//! Describes and lists transactional ids for Kafka's admin clients.

use std::collections::{BTreeMap, BTreeSet};

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        ListTransactionsRequest, ListTransactionsResponse,
        describe_transactions_response::{TopicData, TransactionState},
        list_transactions_response,
    },
};
use skein_node_core::broker::{Home, HomeTransaction, Owner, OwnerRecord, OwnerState};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    RequestContext,
    guard::{Action, Resource, Rights},
    shards::LEADER_WAIT_MAX,
};
use skein_proto::{
    ids::{QueueId, ShardId},
    names,
};
use tokio::time;

use super::TransactionCoordinator;

/// The states that a filter may name. The last two never occur here.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

impl TransactionCoordinator {
    /// Describes a transactional id, with those of its topics that the caller may see.
    #[boxed]
    pub async fn describe_transaction(
        &self,
        context: &RequestContext,
        id: &str,
    ) -> Result<TransactionState, ResponseError> {
        let (name, shard) = self.enter_home(context, "DescribeTransactions", Action::Describe, id).await?;
        let owner = Owner::Kafka(name);
        let read = |home: &Home| {
            let record = home.owner(&owner)?.clone();
            Some((record, home.transactions().values().rfind(|newest| newest.owner == owner).cloned()))
        };
        let found = self.read_home(shard, read).await.ok_or(ResponseError::NotCoordinator)?;
        let Some((record @ OwnerRecord { state: OwnerState::Kafka(kafka), .. }, newest)) = found else {
            return Err(ResponseError::TransactionalIdNotFound);
        };
        let (state, current) = state_of(&record, newest.as_ref());
        Ok(TransactionState::default()
            .with_transaction_state(state.into())
            .with_transaction_timeout_ms(kafka.timeout_ms.cast_signed())
            .with_transaction_start_time_ms(current.map_or(-1, |current| current.began_at_ms.cast_signed()))
            .with_producer_id(kafka.current.id.cast_signed().into())
            .with_producer_epoch(kafka.current.epoch.cast_signed())
            .with_topics(
                current.map_or_else(Vec::new, |current| self.topic_data(context, &current.scope.queues)),
            ))
    }

    /// Lists the transactional ids that this node coordinates and the caller may see. Clients ask every node.
    #[boxed]
    pub async fn list_transactions(
        &self,
        context: &RequestContext,
        request: ListTransactionsRequest,
    ) -> Result<ListTransactionsResponse, ResponseError> {
        let (mut found, now_ms) = (BTreeMap::new(), self.handles.clock.wall_ms());
        for shard in self.coordinators.leader_shards() {
            let listed =
                self.read_home(shard, |home| filtered(home, &context.namespace, &request, now_ms)).await;
            // A shard that has just moved may be missing from its new leader's answer, so the client must ask again.
            found.extend(listed.ok_or(ResponseError::CoordinatorLoadInProgress)?);
        }
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let mut ids: Vec<_> = found
            .keys()
            .filter(|id| rights.may_on(Resource::TransactionalId, Action::Describe, &context.namespace, id))
            .cloned()
            .collect();
        if let Some(pattern) = request.transactional_id_pattern.filter(|pattern| !pattern.is_empty()) {
            ids = self.coordinators.names_matching(&pattern, ids).await?;
        }
        let listed = ids.into_iter().map(|id| {
            let (producer_id, state) = found[&id];
            list_transactions_response::TransactionState::default()
                .with_transactional_id(StrBytes::from_string(id).into())
                .with_producer_id(producer_id.into())
                .with_transaction_state(state.into())
        });
        let unknown = request.state_filters.into_iter().filter(|state| !STATES.contains(&state.as_str()));
        Ok(ListTransactionsResponse::default()
            .with_unknown_state_filters(unknown.collect())
            .with_transaction_states(listed.collect()))
    }

    /// Returns `None` unless a quorum confirms that this node leads the shard.
    async fn read_home<T>(&self, shard: ShardId, read: impl FnOnce(&Home) -> T) -> Option<T> {
        let raft = self.handles.groups.get(shard)?;
        let leads = time::timeout(LEADER_WAIT_MAX, raft.confirm_leadership()).await.ok()?;
        leads.then(|| raft.replica().with_messages(|shard| read(shard.home())))
    }

    fn topic_data(&self, context: &RequestContext, queues: &BTreeSet<QueueId>) -> Vec<TopicData> {
        let mut found = BTreeMap::<String, Vec<i32>>::new();
        self.catalog.with_topics(context, |topics| {
            for (topic, partition) in queues.iter().filter_map(|queue| topics.topic_partition_of(*queue)) {
                found.entry(topic.to_owned()).or_default().push(partition.cast_signed());
            }
        });
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        found.retain(|topic, _| rights.may(Action::Describe, &context.namespace, topic));
        let data = |(topic, partitions)| {
            TopicData::default().with_topic(StrBytes::from_string(topic).into()).with_partitions(partitions)
        };
        found.into_iter().map(data).collect()
    }
}

/// Returns the ids of a namespace that pass all filters but the pattern, each with its producer id and state.
fn filtered(
    home: &Home,
    namespace: &str,
    request: &ListTransactionsRequest,
    now_ms: u64,
) -> Vec<(String, (i64, &'static str))> {
    let states: BTreeSet<_> = request.state_filters.iter().map(StrBytes::as_str).collect();
    let producers: BTreeSet<_> = request.producer_id_filters.iter().map(|id| id.0).collect();
    let newest: BTreeMap<_, _> = home.transactions().values().map(|known| (&known.owner, known)).collect();
    let listed = home.owners().filter_map(|record| {
        let (Owner::Kafka(name), OwnerState::Kafka(kafka)) = (&record.owner, record.state) else {
            return None;
        };
        let (state, current) = state_of(record, newest.get(&record.owner).copied());
        let age_ms = current.map_or(0, |current| now_ms.saturating_sub(current.began_at_ms));
        let producer_id = kafka.current.id.cast_signed();
        let passes = names::split(name).0 == namespace
            && (states.is_empty() || states.contains(state))
            && (producers.is_empty() || producers.contains(&producer_id))
            && age_ms.cast_signed() > request.duration_filter;
        passes.then(|| (names::local(name).to_owned(), (producer_id, state)))
    });
    listed.collect()
}

/// Returns Kafka's name for an owner's state, and its newest unfinished transaction if the state refers to that.
const fn state_of<'a>(
    record: &OwnerRecord,
    newest: Option<&'a HomeTransaction>,
) -> (&'static str, Option<&'a HomeTransaction>) {
    match (record.has_committed, newest) {
        _ if record.open.is_some() => ("Ongoing", newest),
        (None, _) => ("Empty", None),
        (Some(true), Some(_)) => ("PrepareCommit", newest),
        (Some(false), Some(_)) => ("PrepareAbort", newest),
        (Some(true), None) => ("CompleteCommit", None),
        (Some(false), None) => ("CompleteAbort", None),
    }
}
