//! Lists unfinished transactions as the leaders of their homes report them, and aborts one for an operator.

mod in_doubt;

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
use skein_node_peer::forward::{HomeTransactionsRequest, InDoubtRequest};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors,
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
        AbortTransactionRequest, AbortTransactionResponse, ForceAbortTransactionRequest,
        ListOpenTransactionsRequest, ListOpenTransactionsResponse, OpenTransaction, OpenTransactionState,
    },
};
use tokio::task;

use self::in_doubt::{InDoubt, QUEUES_MAX};

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 1_000;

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
        let mut homes: Vec<u32> =
            self.homes().filter(|home| only.is_none_or(|id| id.home.get() == *home)).collect();
        let asking = context.delegated().with_timeout(Some(ANSWER_WAIT_MAX));
        let (mut all, mut asked) = (ListOpenTransactionsResponse::default(), Vec::new());
        // Waiting for their leaders would use up the time for the participants.
        let dead = self.handles.shards_without_quorum();
        all.missing_shard_ids.extend(homes.extract_if(.., |home| dead.contains(&ShardId::new(*home))));
        for &shard_id in &homes {
            let (namespace, queue_ids) = (context.namespace.to_string(), queue_ids.clone());
            let serial = only.map(|id| id.serial);
            let request = HomeTransactionsRequest { shard_id, namespace, limit, queue_ids, serial };
            asked.push(self.of_home(&asking, request));
        }
        for (home, answer) in homes.into_iter().zip(future::join_all(asked).await) {
            match answer {
                Ok(answer) => {
                    all.total += answer.total;
                    all.transactions.extend(answer.transactions);
                }
                Err(_) => all.missing_shard_ids.push(home),
            }
        }
        if !all.missing_shard_ids.is_empty() {
            let (home_shard_ids, serial) = (all.missing_shard_ids.clone(), only.map(|id| id.serial));
            let namespace = context.namespace.to_string();
            let query = InDoubtRequest { shard_id: 0, home_shard_ids, namespace, limit, queue_ids, serial };
            let (in_doubt, missing) = self.in_doubt().list(context, &query).await;
            all.missing_shard_ids.extend(missing.into_iter().filter(|id| !query.home_shard_ids.contains(id)));
            all.total += in_doubt.len() as u64;
            all.transactions.extend(in_doubt);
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
        let lookup = HomeTransactionsRequest {
            shard_id: self.homes().find(|known| *known == home.get()).ok_or_else(not_found)?,
            namespace: context.namespace.to_string(),
            limit: 1,
            queue_ids: Vec::new(),
            serial: Some(serial),
        };
        if self.handles.shards_without_quorum().contains(&home) {
            let message = format!(
                "shard {home}, which decides this transaction, has no quorum; bring its nodes back, recover the \
                 cluster, or force the abort"
            );
            return Err(Error::without_reason(ErrorKind::FailedPrecondition, message));
        }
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

    /// Aborts a transaction of the call's namespace in its participants, while its home has no quorum.
    #[boxed]
    pub async fn force_abort(
        &self,
        context: &RequestContext,
        request: ForceAbortTransactionRequest,
    ) -> Result<AbortTransactionResponse, Error> {
        let id = parse_id(&request.id)?;
        if !self.handles.shards_without_quorum().contains(&id.home) {
            let message =
                "an abort is forced only while the shard that decides the transaction has no quorum";
            return Err(Error::without_reason(ErrorKind::FailedPrecondition, message));
        }
        let query = InDoubtRequest {
            home_shard_ids: vec![id.home.get()],
            namespace: context.namespace.to_string(),
            limit: 1,
            serial: Some(id.serial),
            ..InDoubtRequest::default()
        };
        let (mut found, missing) = self.in_doubt().list(context, &query).await;
        if let Some(shard) = missing.first() {
            return Err(errors::no_leader(ShardId::new(*shard)));
        }
        let mut aborted = found.pop().ok_or_else(not_found)?;
        let shards = aborted.shard_ids.iter().copied().map(ShardId::new);
        future::try_join_all(shards.map(|shard| self.transactions.force_abort(context, shard, id))).await?;
        aborted.set_state(OpenTransactionState::Aborting);
        Ok(AbortTransactionResponse { aborted: Some(aborted) })
    }

    /// Lists what the transactions of some homes have staged in one participant, on its leader.
    #[boxed]
    pub async fn of_participant(
        &self,
        context: &RequestContext,
        request: InDoubtRequest,
    ) -> Result<ListOpenTransactionsResponse, Error> {
        self.in_doubt().of_participant(context, request).await
    }

    fn in_doubt(&self) -> InDoubt<'_> {
        InDoubt { handles: &self.handles, router: &self.router }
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

fn not_found() -> Error {
    let message = "no unfinished transaction of this namespace has this id; list the transactions again";
    Error::without_reason(ErrorKind::NotFound, message)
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
