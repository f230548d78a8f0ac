//! Attempts a transaction until its home has an outcome for its sequence.
//!
//! No step is repeated within an attempt. The next `Begin` aborts an attempt that is still open, or finds its outcome.

use std::{sync::MutexGuard, time::Duration};

use futures::future::{self, BoxFuture};
use skein_node_core::broker::{Ending, HomeCommand, Owner, Ticket, TransactionOutcome};
use skein_node_env::{lock::Mutex, tasks, watches::ReadWatch as _};
use skein_node_peer::forward::{StageSharesRequest, StagedShare};
use skein_node_service_base::{
    Effect, Error, ErrorKind, RequestContext, errors, feature_levels::require_level,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{ProducerId, Sequence, ShardId},
    schema::node::{CommitResponse, Confirm, Reason},
};
use tokio::{
    sync::oneshot,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use super::{
    interrupted, not_open,
    plan::{Changes, Plan, ShardPlan, Share},
    too_many,
};
use crate::publish::PublishService;

/// How long an attempt may stay undecided, and so hold up its queues if this node dies. Also bounds a call to the home.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// A large transaction gets another second for each so many bytes.
const STAGED_BYTES_PER_S: usize = 8 << 20;

/// How long new attempts are begun: for a client that can resend, and for one of AMQP, which cannot.
const RETRY_MAX: Duration = Duration::from_secs(10);
const ROUTED_RETRY_MAX: Duration = Duration::from_secs(60);

/// The pause between attempts doubles within these bounds. Jitter separates transactions that hold each other's acks.
const PAUSE_MIN_MS: u64 = 5;
const PAUSE_MAX_MS: u64 = 500;

/// The most bytes that are staged by one log entry, unless a single share is larger.
const ENTRY_BYTES_MAX: usize = 1 << 20;

/// The most idle producers in the pool.
const POOL_MAX: usize = 1_024;

/// Idle producer ids with their next sequences, for callers that have none. Homes remember each id, so they are reused.
#[derive(Default)]
pub(crate) struct ProducerPool(Mutex<Vec<(ProducerId, u64)>>);

impl ProducerPool {
    fn idle(&self) -> MutexGuard<'_, Vec<(ProducerId, u64)>> {
        self.0.lock()
    }
}

/// One call's attempts.
struct Attempts {
    publishing: PublishService,
    context: RequestContext,
    owner: Owner,
    sequence: Sequence,
    changes: Changes,
    caller_gone: CancellationToken,
    /// Whether the last attempt has asked to commit, and is not known to have aborted.
    may_have_committed: bool,
    /// Whether all participants have the last decision.
    is_resolved: bool,
    /// Why the last attempt has asked to refuse.
    refusal: Option<Error>,
}

/// Commits in a task of its own, which aborts the open attempt if the caller goes away.
pub(super) async fn run(
    publishing: &PublishService,
    context: &RequestContext,
    given: Option<(ProducerId, u64)>,
    changes: Changes,
    after_commit: BoxFuture<'static, ()>,
) -> Result<CommitResponse, Error> {
    let handles = &publishing.0.handles;
    require_level(handles, FeatureLevel::TRANSACTIONS, "a transaction").await?;
    let (producer, sequence) = given
        .or_else(|| publishing.0.producers.idle().pop())
        .unwrap_or_else(|| (ProducerId::new(handles.connections.env().random().u64().max(1)), 1));
    let mut attempts = Attempts {
        publishing: publishing.clone(),
        context: context.delegated().with_timeout(None),
        owner: Owner::Native { namespace: context.namespace.to_string(), producer },
        sequence: Sequence::new(sequence),
        changes,
        caller_gone: CancellationToken::new(),
        may_have_committed: false,
        is_resolved: false,
        refusal: None,
    };
    let _cancel_on_drop = attempts.caller_gone.clone().drop_guard();
    let (reply, answer) = oneshot::channel();
    tasks::spawn(async move {
        let outcome = attempts.repeat().await;
        // Another id may have a home that is available.
        if given.is_none() && !outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unavailable) {
            let mut idle = attempts.publishing.0.producers.idle();
            idle.truncate(POOL_MAX - 1);
            idle.push((producer, sequence + 1));
        }
        // A duplicate may be another request under a reused sequence, whose messages must not be acked.
        let has_committed = outcome.is_ok() && attempts.may_have_committed;
        drop(attempts);
        let _ = reply.send(outcome);
        if has_committed {
            after_commit.await;
        }
    });
    context.until_deadline(async { answer.await.unwrap_or_else(|_| Err(outcome_unknown())) }).await
}

impl Attempts {
    async fn repeat(&mut self) -> Result<CommitResponse, Error> {
        let (is_routed, has_acks) = match &self.changes {
            Changes::Named(_, acks) => (false, !acks.is_empty()),
            Changes::Routed(_, acks) => (true, !acks.is_empty()),
        };
        let until = Instant::now() + if is_routed { ROUTED_RETRY_MAX } else { RETRY_MAX };
        let (mut pause_ms, mut committed) = (PAUSE_MIN_MS, None);
        let error = loop {
            let error = match Box::pin(self.attempt()).await {
                // Plain acks follow the answer. Before the resolution, a backup could have them without the messages.
                // AMQP's clients also expect to read what they have committed.
                Ok(Ok(response)) if (has_acks || is_routed) && !self.is_resolved => {
                    committed.get_or_insert(response);
                    outcome_unknown()
                }
                Ok(outcome) => return outcome.map(|response| committed.unwrap_or(response)),
                Err(error) => error,
            };
            let handles = &self.publishing.0.handles;
            let waits = !is_pushback(&error) || is_routed || self.may_have_committed;
            if !waits || Instant::now() >= until || *handles.stopping.current() {
                break error;
            }
            let pause = Duration::from_millis(pause_ms + handles.connections.env().random().u64() % pause_ms);
            if time::timeout(pause, self.caller_gone.cancelled()).await.is_ok() {
                break error;
            }
            pause_ms = PAUSE_MAX_MS.min(2 * pause_ms);
        };
        let is_unknown = self.may_have_committed || committed.is_some();
        committed.filter(|_| !has_acks).ok_or_else(|| match error.effect() {
            _ if is_unknown => outcome_unknown(),
            Effect::Unknown => interrupted("the leader of a shard changed, or did not answer"),
            Effect::NotApplied => error,
        })
    }

    /// Returns the outcome of the sequence, or the reason why it has none yet.
    async fn attempt(&mut self) -> Result<Result<CommitResponse, Error>, Error> {
        // A transaction without a plan begins as well: it may have committed while its queues existed.
        let planning = self.context_for(ATTEMPT_MAX);
        let plan =
            planning.until_deadline(Box::pin(Plan::of(&self.publishing.0, &planning, &self.changes))).await;
        let (scope, bytes) = plan.as_ref().map(|plan| (plan.scope.clone(), plan.bytes)).unwrap_or_default();
        let timeout = ATTEMPT_MAX + Duration::from_secs((bytes / STAGED_BYTES_PER_S) as u64);
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let begin =
            HomeCommand::Begin { owner: self.owner.clone(), sequence: self.sequence, scope, timeout_ms };
        let ticket = match self.at_home(begin).await? {
            TransactionOutcome::Open(ticket) => ticket,
            TransactionOutcome::Ended { is_commit: true } => {
                return Ok(Ok(CommitResponse { duplicate: true, confirms: Vec::new() }));
            }
            TransactionOutcome::Ended { is_commit: false } => return Ok(Err(self.refused())),
            TransactionOutcome::SequenceTooOld if self.may_have_committed => {
                return Ok(Err(outcome_unknown()));
            }
            TransactionOutcome::SequenceTooOld => return Ok(Err(sequence_too_old())),
            _ => return Err(too_many()),
        };
        (self.may_have_committed, self.refusal) = (false, None);
        let staged = match &plan {
            Ok(plan) => self.stage(&self.context_for(timeout), ticket, plan).await,
            Err(error) => Err(error.clone()),
        };
        match staged {
            Ok(confirms) => {
                self.may_have_committed = true;
                self.decide(ticket, Ending::Commit).await?;
                plan.iter().for_each(|plan| plan.count_unrouted(&self.publishing.0));
                Ok(Ok(CommitResponse { duplicate: false, confirms }))
            }
            Err(error) if plan.is_ok() && is_stale_route(&error) => {
                self.decide(ticket, Ending::Abort).await?;
                self.publishing.0.resolver.catch_up_catalog().await;
                Err(interrupted("a queue was deleted, or got more partitions"))
            }
            Err(error) if is_temporary(&error) => self.decide(ticket, Ending::Abort).await.and(Err(error)),
            Err(error) => {
                self.refusal = Some(error);
                self.decide(ticket, Ending::Refuse).await?;
                Ok(Err(self.refused()))
            }
        }
    }

    async fn decide(&mut self, ticket: Ticket, ending: Ending) -> Result<(), Error> {
        let outcome = self.at_home(HomeCommand::Decide { serial: ticket.id.serial, ending }).await?;
        if outcome == TransactionOutcome::Done { Ok(()) } else { Err(not_open()) }
    }

    /// Also waits a while for the participants to resolve an outcome, so that the client's next call sees it.
    async fn at_home(&mut self, command: HomeCommand) -> Result<TransactionOutcome, Error> {
        let (transactions, context) = (&self.publishing.0.transactions, self.context_for(ATTEMPT_MAX));
        let executing = transactions.execute_and_wait(&context, transactions.home_of(&self.owner), command);
        let (outcome, is_resolved) = context.until_deadline(Box::pin(executing)).await?;
        self.is_resolved = is_resolved;
        Ok(outcome)
    }

    /// Stages in all shards at once.
    async fn stage(
        &self,
        context: &RequestContext,
        ticket: Ticket,
        plan: &Plan,
    ) -> Result<Vec<Confirm>, Error> {
        let shards = plan.shards.iter().map(|(shard, part)| self.stage_in(context, ticket, *shard, part));
        let staging = context.until_deadline(future::try_join_all(shards));
        let staged =
            self.caller_gone.run_until_cancelled(staging).await.ok_or_else(errors::deadline_passed)??;
        Ok(plan.confirms(staged.into_iter().flatten()))
    }

    /// Stages one entry after the other, which keeps the order of messages and bounds the memory for their copies.
    async fn stage_in(
        &self,
        context: &RequestContext,
        ticket: Ticket,
        shard: ShardId,
        part: &ShardPlan,
    ) -> Result<Vec<StagedShare>, Error> {
        let (mut acks, mut rest, mut staged) = (part.acks.clone(), &part.shares[..], Vec::new());
        while !acks.is_empty() || !rest.is_empty() {
            let (mut count, mut bytes) = (0, 0);
            while let Some(next) =
                rest.get(count).filter(|next| count == 0 || bytes + next.bytes <= ENTRY_BYTES_MAX)
            {
                (count, bytes) = (count + 1, bytes + next.bytes);
            }
            let _permit =
                self.publishing.0.handles.passing_on.admit(bytes).await.map_err(errors::from_over_budget)?;
            let request = StageSharesRequest {
                shard_id: shard.get(),
                home_shard_id: ticket.id.home.get(),
                serial: ticket.id.serial,
                open_at: ticket.open_at,
                acks: std::mem::take(&mut acks),
                shares: rest[..count].iter().map(Share::to_stage).collect(),
            };
            staged.extend(self.publishing.stage_shares(context, request).await?.shares);
            rest = &rest[count..];
        }
        Ok(staged)
    }

    fn context_for(&self, timeout: Duration) -> RequestContext {
        self.context.clone().with_timeout(Some(timeout))
    }

    /// Returns the final refusal. No other error of a commit has its kind.
    fn refused(&self) -> Error {
        let forgotten = "an earlier call with this sequence got the reason; go on with the next sequence";
        let cause = self.refusal.as_ref().map_or(forgotten, Error::message);
        let message = format!("the transaction was refused without effect: {cause}");
        match self.refusal.as_ref().and_then(Error::reason_code) {
            Some(reason) => Error::new(ErrorKind::Aborted, reason, message),
            None => Error::without_reason(ErrorKind::Aborted, message),
        }
    }
}

fn is_stale_route(error: &Error) -> bool {
    matches!(error.reason_code(), Some(Reason::QueueNotFound | Reason::PartitionsChanged))
}

fn is_pushback(error: &Error) -> bool {
    matches!(error.reason_code(), Some(Reason::OverBudget | Reason::DiskFull | Reason::TooMany))
}

fn is_temporary(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable || error.effect() == Effect::Unknown || is_pushback(error)
}

fn outcome_unknown() -> Error {
    let message = "the transaction may have committed or not; sending it again with the same producer_id and sequence \
                   is safe";
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

fn sequence_too_old() -> Error {
    let message = "this producer_id has begun a later transaction, and the outcome of this one is forgotten; make one \
                   call at a time with each producer_id";
    Error::new(ErrorKind::FailedPrecondition, Reason::SequenceTooOld, message)
}
