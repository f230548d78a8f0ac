//! Kafka's transaction coordinator, which is the leader of a transactional id's home. All its state is in the log.

mod listing;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use skein_kafka::ResponseError;
use skein_node_core::broker::{HomeCommand, Owner, ProducerEpoch, Scope, Ticket, TransactionOutcome};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    ErrorKind, NodeHandles, RequestContext,
    guard::{Action, Guard, Resource},
    router::{Route, Router},
    shards::LocalShards,
    transactions::Transactions,
};
use skein_proto::{features::FeatureLevel, ids::ShardId, limits, names};

use crate::{
    admin::ClusterConfig,
    authorizer::Authorizer,
    catalog::TopicCatalog,
    cluster::{Broker, Leaders},
    groups::Coordinators,
    producer_ids::ProducerIds,
    shared::SharedParts,
};

/// How long a request waits for the home before its client is told to retry.
const HOME_WAIT_MAX: Duration = Duration::from_secs(2);

/// The sender of a request about its own transaction.
#[derive(Debug, Clone, Copy)]
pub struct TransactionalProducer<'a> {
    /// Its transactional id.
    pub name: &'a str,
    /// Its producer id; -1 before it has one.
    pub id: i64,
    /// Its epoch; -1 before it has one.
    pub epoch: i16,
}

impl TransactionalProducer<'_> {
    pub(crate) fn instance(self) -> Result<ProducerEpoch, ResponseError> {
        Ok(ProducerEpoch {
            id: self.id.try_into().map_err(|_| ResponseError::InvalidProducerIdMapping)?,
            epoch: self.epoch.try_into().map_err(|_| ResponseError::InvalidProducerEpoch)?,
        })
    }
}

/// Serves the requests about transactional ids, and gets participants their tickets.
pub struct TransactionCoordinator {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    homes: Transactions,
    catalog: Arc<TopicCatalog>,
    authorizer: Arc<Authorizer>,
    leaders: Arc<Leaders>,
    coordinators: Arc<Coordinators>,
    producer_ids: Arc<ProducerIds>,
}

impl TransactionCoordinator {
    pub(crate) fn new(
        shared: &SharedParts,
        coordinators: &Arc<Coordinators>,
        producer_ids: &Arc<ProducerIds>,
    ) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            guard: Arc::clone(&shared.guard),
            homes: shared.homes.clone(),
            catalog: Arc::clone(&shared.catalog),
            authorizer: Arc::clone(&shared.authorizer),
            leaders: Arc::clone(&shared.leaders),
            coordinators: Arc::clone(coordinators),
            producer_ids: Arc::clone(producer_ids),
        }
    }

    /// Whether the feature level allows transactions, as far as this node knows.
    pub fn has_transactions(&self) -> bool {
        self.handles.groups.catalog().feature_level() >= FeatureLevel::TRANSACTIONS
    }

    /// Returns the coordinator of each transactional id. As with groups, the coordinator refuses an invalid name.
    #[boxed]
    pub async fn find_transaction_coordinators(
        &self,
        context: &RequestContext,
        ids: &[&str],
    ) -> Vec<Result<Broker, ResponseError>> {
        let retriable = |error| match error {
            ResponseError::CoordinatorLoadInProgress => ResponseError::CoordinatorNotAvailable,
            other => other,
        };
        if let Err(error) = self.require_level(ResponseError::UnsupportedVersion).await {
            return vec![Err(retriable(error)); ids.len()];
        }
        let shard_of = |id: &&str| self.home_of(&names::qualify(&context.namespace, id));
        let cluster = self.leaders.settled_cluster(context, ids.iter().map(shard_of).collect()).await;
        let mut found = Vec::with_capacity(ids.len());
        for id in ids {
            let leader = cluster.leader(shard_of(id));
            let broker = leader.and_then(|leader| cluster.broker(leader)).cloned();
            found.push(
                match self.allow_transactional(context, "FindCoordinator", Action::Describe, id).await {
                    Ok(_) | Err(ResponseError::InvalidRequest) => {
                        broker.ok_or(ResponseError::CoordinatorNotAvailable)
                    }
                    Err(error) => Err(retriable(error)),
                },
            );
        }
        found
    }

    /// Fences earlier instances of a producer. Returns its id and epoch once their transactions are resolved.
    #[boxed]
    pub async fn init_transactional(
        &self,
        context: &RequestContext,
        producer: TransactionalProducer<'_>,
        timeout_ms: i32,
    ) -> Result<(i64, i16), ResponseError> {
        let (name, home) = self.enter_home(context, "InitProducerId", Action::Publish, producer.name).await?;
        let timeout_ms = timeout_ms.cast_unsigned();
        if !(1..=ClusterConfig::of(&self.guard.access()).transaction_timeout_max_ms()).contains(&timeout_ms) {
            return Err(ResponseError::InvalidTransactionTimeout);
        }
        let producer = match (producer.id, producer.epoch) {
            (-1, -1) => None,
            _ => Some(producer.instance().map_err(|_| ResponseError::InvalidRequest)?),
        };
        let init = |fresh_id| HomeCommand::Init { name: name.clone(), producer, timeout_ms, fresh_id };
        self.next_instance(context, home, init, true).await
    }

    /// Adds all of these partitions to a transaction, or none. Returns how each has fared.
    #[boxed]
    pub async fn add_partitions(
        &self,
        context: &RequestContext,
        producer: TransactionalProducer<'_>,
        partitions: &[(&str, i32)],
    ) -> Result<Vec<Result<(), ResponseError>>, ResponseError> {
        const CALL: &str = "AddPartitionsToTxn";
        let (name, home) = self.enter_home(context, CALL, Action::Publish, producer.name).await?;
        let found = self.authorizer.allowed_queues(context, CALL, Action::Publish, partitions).await?;
        let mut verdict = Err(ResponseError::OperationNotAttempted);
        if !found.is_empty() && found.iter().all(Result::is_ok) {
            let (shards, queues) = found.iter().flatten().copied().unzip();
            let (producer, scope) = (producer.instance()?, Scope { shards, queues });
            verdict = self.enlist(home, HomeCommand::Enlist { name, producer, scope }).await;
        }
        Ok(found.into_iter().map(|queue| queue.and(verdict)).collect())
    }

    /// Lets a transaction commit offsets of a group.
    #[boxed]
    pub async fn add_offsets(
        &self,
        context: &RequestContext,
        producer: TransactionalProducer<'_>,
        group: &str,
    ) -> Result<(), ResponseError> {
        const CALL: &str = "AddOffsetsToTxn";
        let (name, home) = self.enter_home(context, CALL, Action::Publish, producer.name).await?;
        let scope =
            self.scope_of_group(&self.authorizer.allow_group(context, CALL, Action::Consume, group).await?);
        self.enlist(home, HomeCommand::Enlist { name, producer: producer.instance()?, scope }).await
    }

    /// Decides a transaction, and returns the id and epoch for the next one.
    ///
    /// Without a new epoch, a participant would take the next transaction's records for this one's. So the old
    /// protocol waits until all have resolved it.
    #[boxed]
    pub async fn end_transaction(
        &self,
        context: &RequestContext,
        producer: TransactionalProducer<'_>,
        is_commit: bool,
        bumps_epoch: bool,
    ) -> Result<(i64, i16), ResponseError> {
        let (name, home) = self.enter_home(context, "EndTxn", Action::Publish, producer.name).await?;
        let producer = producer.instance()?;
        let end =
            |fresh_id| HomeCommand::End { name: name.clone(), producer, is_commit, bumps_epoch, fresh_id };
        self.next_instance(context, home, end, !bumps_epoch).await
    }

    /// Allows an action on a transactional id, and returns its qualified name.
    #[boxed]
    pub(crate) async fn allow_transactional(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        id: &str,
    ) -> Result<String, ResponseError> {
        // The only error about a transactional id that neither Java nor librdkafka retries.
        let denied = ResponseError::TransactionalIdAuthorizationFailed;
        self.require_level(denied).await?;
        if !limits::is_valid_name(id) {
            return Err(ResponseError::InvalidRequest);
        }
        self.authorizer.allow_on(context, call, Resource::TransactionalId, action, id).await.map_err(
            |error| match error.kind() {
                ErrorKind::PermissionDenied | ErrorKind::Unauthenticated | ErrorKind::NotFound => denied,
                _ => ResponseError::CoordinatorLoadInProgress,
            },
        )?;
        Ok(names::qualify(&context.namespace, id))
    }

    /// Gets a participant its ticket. The new protocol enlists the scope; in the old one, the client must have.
    #[boxed]
    pub(crate) async fn ticket_from_home(
        &self,
        context: &RequestContext,
        name: &str,
        producer: ProducerEpoch,
        scope: Scope,
        enlists: bool,
    ) -> Result<Ticket, ResponseError> {
        let context = context.clone().with_timeout(Some(HOME_WAIT_MAX));
        let outcome = if enlists {
            let enlist = HomeCommand::Enlist { name: name.to_owned(), producer, scope };
            context.until_deadline(self.homes.execute(&context, self.home_of(name), enlist)).await
        } else {
            context.until_deadline(self.homes.verify(&context, name, producer, scope)).await
        };
        ticket_in(outcome.map_err(|_| ResponseError::CoordinatorLoadInProgress)?)
    }

    pub(crate) fn scope_of_group(&self, qualified: &str) -> Scope {
        Scope { shards: [self.coordinators.shard_of_group(qualified)].into(), queues: BTreeSet::new() }
    }

    /// Clients take the refusal as fatal, so a catalog that is only behind must not cause it.
    async fn require_level(&self, refusal: ResponseError) -> Result<(), ResponseError> {
        if !self.has_transactions() && !self.catalog.catch_up().await {
            return Err(ResponseError::CoordinatorLoadInProgress);
        }
        if self.has_transactions() { Ok(()) } else { Err(refusal) }
    }

    /// Allows an action on a transactional id. Returns its qualified name, and its home, which this node must lead.
    async fn enter_home(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        id: &str,
    ) -> Result<(String, ShardId), ResponseError> {
        let name = self.allow_transactional(context, call, action, id).await?;
        let home = self.home_of(&name);
        match self.router.route(context, home).await {
            Ok(Route::Local) => Ok((name, home)),
            _ => Err(ResponseError::NotCoordinator),
        }
    }

    async fn enlist(&self, home: ShardId, command: HomeCommand) -> Result<(), ResponseError> {
        ticket_in(self.execute_here(home, command, false).await?).map(drop)
    }

    /// Executes a command that may need an unused producer id.
    async fn next_instance(
        &self,
        context: &RequestContext,
        home: ShardId,
        command: impl Fn(Option<u64>) -> HomeCommand,
        waits_until_resolved: bool,
    ) -> Result<(i64, i16), ResponseError> {
        let mut outcome = self.execute_here(home, command(None), waits_until_resolved).await?;
        if outcome == TransactionOutcome::NeedsProducerId {
            let fresh_id = self
                .producer_ids
                .issue(context)
                .await
                .map_err(|_| ResponseError::CoordinatorLoadInProgress)?;
            outcome = self.execute_here(home, command(Some(fresh_id)), waits_until_resolved).await?;
        }
        match outcome {
            TransactionOutcome::Continues(next) => Ok((next.id.cast_signed(), next.epoch.cast_signed())),
            refused => Err(refusal_of(refused)),
        }
    }

    /// Every command may be repeated, so a failure is always retriable.
    #[boxed]
    async fn execute_here(
        &self,
        home: ShardId,
        command: HomeCommand,
        waits_until_resolved: bool,
    ) -> Result<TransactionOutcome, ResponseError> {
        let context = RequestContext::internal().with_timeout(Some(HOME_WAIT_MAX));
        let outcome = if waits_until_resolved {
            context.until_deadline(self.homes.execute_resolved(&context, home, command)).await
        } else {
            context.until_deadline(self.homes.execute(&context, home, command)).await
        };
        outcome.map_err(|_| match LocalShards::new(&self.handles).leader_of(home) {
            Some(leader) if leader == self.handles.node => ResponseError::ConcurrentTransactions,
            _ => ResponseError::NotCoordinator,
        })
    }

    fn home_of(&self, qualified: &str) -> ShardId {
        self.homes.home_of(&Owner::Kafka(qualified.to_owned()))
    }
}

/// Returns Kafka's error for a refused step of a transaction.
pub(crate) const fn refusal_of(outcome: TransactionOutcome) -> ResponseError {
    match outcome {
        TransactionOutcome::Fenced => ResponseError::InvalidProducerEpoch,
        TransactionOutcome::UnknownProducer => ResponseError::InvalidProducerIdMapping,
        TransactionOutcome::TooMany => ResponseError::ConcurrentTransactions,
        TransactionOutcome::TooLarge => ResponseError::PolicyViolation,
        _ => ResponseError::InvalidTxnState,
    }
}

const fn ticket_in(outcome: TransactionOutcome) -> Result<Ticket, ResponseError> {
    if let TransactionOutcome::Open(ticket) = outcome { Ok(ticket) } else { Err(refusal_of(outcome)) }
}
