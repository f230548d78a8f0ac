//! Lists unfinished transactions as the leaders of their homes report them, and aborts one for an operator.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_core::broker::{
    Catalog, Ending, HomeCommand, HomeTransaction, Owner, Role, TransactionId, TransactionOutcome,
};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::HomeTransactionsRequest;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext,
    guard::{Action, Resource, Rights},
    resolver::Resolver,
    response_size,
    router::Router,
    shards::LocalShards,
    stats::namespace_of,
    transactions::Transactions,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
    names,
    schema::node::{
        AbortTransactionRequest, AbortTransactionResponse, ListOpenTransactionsRequest,
        ListOpenTransactionsResponse, OpenTransaction, OpenTransactionState,
    },
};
use tokio::task;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 1_000;

/// The most queues that are named for one transaction.
const QUEUES_MAX: usize = 10;

/// How long a home may take to answer. With 0.5 s for the catalog, it is less than the 1.6 s that `skein` waits.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(900);

/// The calls that list and abort transactions.
pub struct TransactionAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    transactions: Transactions,
}

impl TransactionAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, transactions: &Transactions) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), transactions: transactions.clone() }
    }

    /// Lists the oldest transactions that the caller may see.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        request: ListOpenTransactionsRequest,
    ) -> Result<ListOpenTransactionsResponse, Error> {
        let only = (!request.id.is_empty()).then(|| parse_id(&request.id)).transpose()?;
        let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit.min(LIMIT_MAX) };
        let queue_ids = self.queue_ids(&request.queue).await?;
        let homes: Vec<u32> =
            self.homes().filter(|home| only.is_none_or(|id| id.home.get() == *home)).collect();
        let asking = context.delegated().with_timeout(Some(ANSWER_WAIT_MAX));
        let mut asked = Vec::new();
        for &shard_id in &homes {
            let (namespace, queue_ids) = (context.namespace.to_string(), queue_ids.clone());
            let serial = only.map(|id| id.serial);
            let request = HomeTransactionsRequest { shard_id, namespace, limit, queue_ids, serial };
            asked.push(self.of_home(&asking, request));
        }
        let mut all = ListOpenTransactionsResponse::default();
        for (home, answer) in homes.into_iter().zip(future::join_all(asked).await) {
            match answer {
                Ok(answer) => {
                    all.total += answer.total;
                    all.transactions.extend(answer.transactions);
                }
                Err(_) => all.missing_shard_ids.push(home),
            }
        }
        all.transactions.sort_by_key(|transaction| Reverse(transaction.age_ms));
        all.transactions.truncate(limit as usize);
        response_size::page(&mut all.transactions);
        Ok(all)
    }

    /// Aborts an undecided transaction of the call's namespace.
    #[boxed]
    pub async fn abort(
        &self,
        context: &RequestContext,
        request: AbortTransactionRequest,
    ) -> Result<AbortTransactionResponse, Error> {
        let TransactionId { home, serial } = parse_id(&request.id)?;
        let not_found = || {
            let message =
                "no unfinished transaction of this namespace has this id; list the transactions again";
            Error::without_reason(ErrorKind::NotFound, message)
        };
        let lookup = HomeTransactionsRequest {
            shard_id: self.homes().find(|known| *known == home.get()).ok_or_else(not_found)?,
            namespace: context.namespace.to_string(),
            limit: 1,
            queue_ids: Vec::new(),
            serial: Some(serial),
        };
        let mut aborted = self.of_home(context, lookup).await?.transactions.pop().ok_or_else(not_found)?;
        let decide = HomeCommand::Decide { serial, ending: Ending::Abort };
        if self.transactions.execute(context, home, decide).await? != TransactionOutcome::Done {
            let message = "the transaction is already decided; it finishes once all its shards have a leader";
            return Err(Error::without_reason(ErrorKind::FailedPrecondition, message));
        }
        // The guard logs who asked, and the id, which means nothing once the transaction has finished.
        tracing::info!(target: "audit", event = "transaction_aborted", id = aborted.id, owner = aborted.owner);
        aborted.set_state(OpenTransactionState::Aborting);
        Ok(AbortTransactionResponse { aborted: Some(aborted) })
    }

    /// Lists the transactions of one home, on its leader.
    #[boxed]
    pub async fn of_home(
        &self,
        context: &RequestContext,
        request: HomeTransactionsRequest,
    ) -> Result<ListOpenTransactionsResponse, Error> {
        let home = ShardId::new(request.shard_id);
        self.router.on_shard(context, home, request, |request| self.read(context, home, request)).await
    }

    /// Returns no shard below the level of transactions, where older nodes would count as missing.
    fn homes(&self) -> impl Iterator<Item = u32> + use<> {
        let has_transactions = self.handles.groups.catalog().feature_level() >= FeatureLevel::TRANSACTIONS;
        1..=if has_transactions { self.handles.shard_count } else { 0 }
    }

    /// Returns the id of a queue or those of its partitions, and none for an empty name.
    async fn queue_ids(&self, queue: &str) -> Result<Vec<u64>, Error> {
        let (resolver, mut ids) = (Resolver::new(&self.handles), Vec::new());
        if !queue.is_empty() {
            for name in resolver.partition_names(queue).await.unwrap_or_else(|| vec![queue.to_owned()]) {
                ids.push(resolver.find_queue(&name).await?.id.get());
            }
        }
        Ok(ids)
    }

    async fn read(
        &self,
        context: &RequestContext,
        home: ShardId,
        request: HomeTransactionsRequest,
    ) -> Result<ListOpenTransactionsResponse, Error> {
        let (shards, resolver) = (LocalShards::new(&self.handles), Resolver::new(&self.handles));
        // A new leader has applied its log once it delivers.
        shards.delivery(home).await?;
        let replica = shards.group(home)?.replica();
        let wanted: BTreeSet<_> = request.queue_ids.iter().copied().map(QueueId::new).collect();
        let serials: Vec<u64> = match request.serial {
            Some(serial) => vec![serial],
            None => replica.with_messages(|shard| shard.home().transactions().keys().copied().collect()),
        };
        let (mut answer, mut allowed) = (ListOpenTransactionsResponse::default(), BTreeMap::new());
        let now_ms = self.handles.clock.wall_ms();
        for serial in serials {
            // A home may list a million queues: too many for one turn, or for one hold of its lock.
            task::consume_budget().await;
            let found = replica.with_messages(|shard| {
                let found = shard.home().transactions().get(&serial)?;
                let is_wanted = namespace_of(&found.owner) == request.namespace
                    && (wanted.is_empty() || !wanted.is_disjoint(&found.scope.queues));
                is_wanted.then(|| found.clone())
            });
            let Some(found) = found else { continue };
            let described = resolver.with_catalog(|catalog| {
                describe(&found, catalog, Rights::of(context, catalog.access()), &mut allowed)
            });
            let Some(described) = described else { continue };
            answer.total += 1;
            if answer.total <= u64::from(request.limit) {
                let (id, age_ms) =
                    (id_text(TransactionId { home, serial }), now_ms.saturating_sub(found.began_at_ms));
                answer.transactions.push(OpenTransaction { id, age_ms, ..described });
            }
        }
        response_size::page(&mut answer.transactions);
        Ok(answer)
    }
}

pub(crate) fn id_text(id: TransactionId) -> String {
    format!("{}-{}", id.home, id.serial)
}

fn parse_id(text: &str) -> Result<TransactionId, Error> {
    let id = text.split_once('-').and_then(|(home, serial)| {
        Some(TransactionId { home: ShardId::new(home.parse().ok()?), serial: serial.parse().ok()? })
    });
    let message = "the id of a transaction is two numbers, such as 3-17; see skein transaction list";
    id.ok_or_else(|| Error::without_reason(ErrorKind::InvalidArgument, message))
}

/// Returns `None` if the caller may see neither the owner nor a queue. `allowed` caches the verdicts on queues.
fn describe(
    transaction: &HomeTransaction,
    catalog: &Catalog,
    rights: Rights<'_>,
    allowed: &mut BTreeMap<QueueId, bool>,
) -> Option<OpenTransaction> {
    let mut visible = transaction.scope.queues.iter().filter_map(|id| {
        let name = catalog.queue_name(*id)?;
        allowed
            .entry(*id)
            .or_insert_with(|| rights.may_list(catalog, name))
            .then(|| names::local(name).to_owned())
    });
    let queues: Vec<_> = visible.by_ref().take(QUEUES_MAX).collect();
    let owner = match &transaction.owner {
        Owner::Kafka(qualified) => {
            let (namespace, name) = names::split(qualified);
            rights
                .may_on(Resource::TransactionalId, Action::Describe, namespace, name)
                .then(|| name.to_owned())
        }
        // A caller that knows a producer id can use up its sequence numbers.
        Owner::Native { producer, .. } => rights.has(Role::Monitor).then(|| producer.to_string()),
    };
    let state = match transaction.decision {
        None => OpenTransactionState::Open,
        Some(decision) if decision.is_commit => OpenTransactionState::Committing,
        Some(_) => OpenTransactionState::Aborting,
    };
    (owner.is_some() || !queues.is_empty()).then(|| OpenTransaction {
        owner: owner.unwrap_or_default(),
        kafka: matches!(transaction.owner, Owner::Kafka(_)),
        state: state.into(),
        timeout_ms: transaction.timeout_ms.into(),
        queues,
        more_queues: visible.next().is_some(),
        shard_ids: transaction.scope.shards.iter().map(|shard| shard.get()).collect(),
        ..OpenTransaction::default()
    })
}
