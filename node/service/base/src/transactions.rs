//! Begins, decides and resolves transactions, for all protocols. Each of those stages its commands by its own path.
//!
//! Nothing here checks permissions, and no step of a caller is repeated: callers know which ones may be.

mod home;
mod orphans;
mod outcomes;
mod participant;
mod resolution;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::{
    HomeCommand, Owner, ProducerEpoch, Scope, TransactionCommand, TransactionId, TransactionOutcome,
};
use skein_node_env::{
    tasks::{TaskGroup, boxed},
    telemetry::Metrics,
};
use skein_node_peer::forward::{
    FindOrphansRequest, FindOrphansResponse, HomeStepMode, HomeStepRequest, ResolveRequest, ResolveResponse,
    StepOutcome,
};
use skein_node_raft::ProposedCommand;
use skein_proto::{features::FeatureLevel, ids::ShardId};
use tokio::time;

use self::{home::HomeShard, orphans::Orphans, participant::Participants, resolution::Counts};
use crate::{Error, NodeHandles, Origin, RequestContext, errors, feature_levels, router::Router};

/// How long a step may take. A leader that freezes never answers.
const STEP_MAX: Duration = Duration::from_secs(10);

/// The transactions of one node. Cheap to clone.
#[derive(Clone)]
pub struct Transactions(Arc<Parts>);

struct Parts {
    handles: Arc<NodeHandles>,
    router: Router,
    homes: BTreeMap<ShardId, Arc<HomeShard>>,
    participants: Participants,
    counts: Counts,
}

impl Transactions {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let home = |server| Arc::new(HomeShard::new(handles, server));
        Self(Arc::new(Parts {
            handles: Arc::clone(handles),
            router: router.clone(),
            homes: handles.initial_shards().map(|server| (server.group().shard(), home(server))).collect(),
            participants: Participants::new(handles, router),
            counts: Counts::default(),
        }))
    }

    /// Ends the transactions whose homes this node leads, and those without a home. Never returns.
    pub async fn run(&self) {
        let tasks = TaskGroup::default();
        for home in self.0.homes.values() {
            let (home, parts) = (Arc::clone(home), Arc::clone(&self.0));
            tasks.spawn(async move {
                resolution::run(&home, &parts.participants, &parts.handles.clock, &parts.counts).await;
            });
        }
        Box::pin(self.orphans().abort_continually()).await;
    }

    pub fn register_metrics(&self, metrics: &Metrics) {
        let Counts { committed, aborted, timed_out } = &self.0.counts;
        let help = "Committed transactions, counted by the leader of their home.";
        metrics.register("skein_transactions_committed_total", help, committed.clone());
        let help = "Aborted transactions and attempts, including those that timed out.";
        metrics.register("skein_transactions_aborted_total", help, aborted.clone());
        let help = "Transactions that were aborted because they timed out.";
        metrics.register("skein_transactions_timed_out_total", help, timed_out.clone());
    }

    /// Returns the shard that decides an owner's transactions. Stored owners are found by this, so it never changes.
    pub fn home_of(&self, owner: &Owner) -> ShardId {
        let hash = match owner {
            Owner::Kafka(name) => crc32c::crc32c(name.as_bytes()),
            Owner::Native { namespace, producer } => {
                crc32c::crc32c_append(crc32c::crc32c(namespace.as_bytes()), &producer.get().to_be_bytes())
            }
        };
        ShardId::new(1 + hash % self.0.handles.shard_count)
    }

    /// Applies a command in a home. Its decisions reach the participants even if the caller is gone.
    pub async fn execute(
        &self,
        context: &RequestContext,
        home: ShardId,
        command: HomeCommand,
    ) -> Result<TransactionOutcome, Error> {
        Ok(self.ask_home(context, home, command, HomeStepMode::Apply).await?.0)
    }

    /// Like [`Self::execute`], and waits a while for all participants to resolve the decisions that it concerns.
    /// Also returns whether they have. Only then may a plain ack repeat the acks of a commit: a backup could otherwise
    /// have that ack without the commit's messages.
    pub async fn execute_and_wait(
        &self,
        context: &RequestContext,
        home: ShardId,
        command: HomeCommand,
    ) -> Result<(TransactionOutcome, bool), Error> {
        self.ask_home(context, home, command, HomeStepMode::Resolve).await
    }

    /// Like [`Self::execute_and_wait`], with a retriable error if a participant has not resolved them in time.
    pub async fn execute_resolved(
        &self,
        context: &RequestContext,
        home: ShardId,
        command: HomeCommand,
    ) -> Result<TransactionOutcome, Error> {
        match self.execute_and_wait(context, home, command).await? {
            (outcome, true) => Ok(outcome),
            (_, false) => Err(outcomes::unknown("a shard of the transaction does not have its decision yet")),
        }
    }

    /// Returns a ticket if a Kafka producer's open transaction has all of this scope. Writes no entry.
    pub async fn verify(
        &self,
        context: &RequestContext,
        name: &str,
        producer: ProducerEpoch,
        scope: Scope,
    ) -> Result<TransactionOutcome, Error> {
        let home = self.home_of(&Owner::Kafka(name.to_owned()));
        let enlist = HomeCommand::Enlist { name: name.to_owned(), producer, scope };
        Ok(self.ask_home(context, home, enlist, HomeStepMode::Verify).await?.0)
    }

    /// Resolves the commits of a home that this node has just prepared for a backup, except in the `skipped` shards.
    pub async fn drain_for_backup(
        &self,
        shard: ShardId,
        backup_ticket: u64,
        skipped: &[u32],
    ) -> Result<(), Error> {
        let Some(home) = self.0.homes.get(&shard) else { return Ok(()) };
        bounded(home.drain(backup_ticket, skipped)).await
    }

    /// Aborts a transaction in one participant, whatever its home has decided.
    pub async fn force_abort(
        &self,
        context: &RequestContext,
        shard: ShardId,
        id: TransactionId,
    ) -> Result<(), Error> {
        bounded(self.0.participants.abort(&context.delegated(), shard, id.home, &[id.serial])).await
    }

    fn orphans(&self) -> Orphans<'_> {
        let Parts { handles, router, homes, participants, .. } = &*self.0;
        Orphans { handles, router, homes, participants }
    }

    #[boxed]
    async fn ask_home(
        &self,
        context: &RequestContext,
        home: ShardId,
        command: HomeCommand,
        mode: HomeStepMode,
    ) -> Result<(TransactionOutcome, bool), Error> {
        feature_levels::require_level(&self.0.handles, FeatureLevel::TRANSACTIONS, "a transaction").await?;
        let mut context = context.delegated();
        // Never forwarded: a delayed copy could pass the client's retry, and end its next transaction.
        if matches!(command, HomeCommand::Init { .. } | HomeCommand::End { .. }) {
            context.origin = Origin::Peer;
        }
        let command =
            ProposedCommand::for_shard(&TransactionCommand::Home { home, command }.into()).to_bytes();
        let request = HomeStepRequest { shard_id: home.get(), command, mode: mode.into() };
        let answer = bounded(self.serve_home(&context, request)).await?;
        Ok((outcomes::from_wire(home, answer)?, !answer.is_unresolved))
    }
}

/// The calls between nodes.
impl Transactions {
    pub async fn serve_home(
        &self,
        context: &RequestContext,
        request: HomeStepRequest,
    ) -> Result<StepOutcome, Error> {
        let shard = ShardId::new(request.shard_id);
        let local = |request| async move {
            let home = self.0.homes.get(&shard).ok_or_else(|| errors::no_leader(shard))?;
            home.step(request).await
        };
        self.0.router.on_shard(context, shard, request, local).await
    }

    pub async fn serve_find_orphans(
        &self,
        context: &RequestContext,
        request: FindOrphansRequest,
    ) -> Result<FindOrphansResponse, Error> {
        self.orphans().find(context, request).await
    }

    pub async fn serve_resolve(
        &self,
        context: &RequestContext,
        request: ResolveRequest,
    ) -> Result<ResolveResponse, Error> {
        self.0.participants.resolve(context, request).await
    }
}

async fn bounded<T>(step: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    time::timeout(STEP_MAX, step)
        .await
        .unwrap_or_else(|_| Err(outcomes::unknown("a shard's leader does not answer")))
}
