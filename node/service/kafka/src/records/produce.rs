//! Admits and proposes the batches of a Produce request, in their order, and waits for their outcomes.

mod producers;
mod resumption;
mod tickets;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use skein_kafka::records::RECORDS_MAX;
use skein_node_core::broker::{Command, Outcome, Queue, QueueChange, Ticket};
use skein_node_env::tasks::boxed;
use skein_node_raft::{CommandOutcome, ProposeError, RaftGroup};
use skein_node_service_base::{
    NodeHandles, RequestContext, errors,
    guard::{Action, Guard},
    partition::Expansion,
    quota::Quotas,
    shards::{LEADER_WAIT_MAX, LocalShards},
    transactions::Transactions,
};
use skein_node_service_writer::{BatchOrigin, PendingOutcome, TracedBatch, WriteCommand, WritePath};
use skein_proto::features::FeatureLevel;
use tokio::time::{self, Instant};

pub use self::tickets::ProduceTransaction;
use self::{
    resumption::{Resumptions, SequencedBatch},
    tickets::staging_error,
};
use super::{
    FollowerReads, Inflater, LocalPartitions, PartitionError, PartitionKey,
    intake::BatchRules,
    partitions::{LocalPartition, refuse_repeated},
};
use crate::{epochs::Placement, shared::SharedParts, transactions::TransactionCoordinator};

/// The pause of a new partition that waits for the older ones to learn of it.
const OPEN_AGAIN_AFTER: Duration = Duration::from_millis(10);

/// Where the head of a batch has its number of records.
const COUNT_POSITION: usize = 57;

/// The batches of one request, on their way to a quorum.
pub struct ProposedBatches {
    /// How long the producer must pause to keep its quota. The batches do not wait for that.
    pub throttle: Duration,
    batches: Vec<Result<InFlightBatch, PartitionError>>,
    deadline: Instant,
}

/// Where a batch is in its partition.
#[derive(Debug, Clone, Copy)]
pub struct StoredBatch {
    /// The offset of the batch's first record.
    pub offset: u64,
    /// The first offset of the partition.
    pub start: u64,
    /// Set if its records got the broker's time.
    pub append_time_ms: Option<i64>,
}

struct InFlightBatch {
    outcome: PendingOutcome,
    group: Arc<RaftGroup>,
    placement: Placement,
    term: u64,
    queue: String,
    start: u64,
    append_time_ms: Option<i64>,
    /// Whether a gap before it is no fault of its producer.
    may_resume: bool,
}

/// The partition state needed to accept a batch.
struct ProduceContext {
    intake: BatchRules,
    /// The first offset of the partition.
    start: u64,
    /// The batch, if the partition has missed earlier ones of its producer.
    ahead: Option<SequencedBatch>,
}

/// Serves Produce, and the requests about the producers of partitions.
pub struct ProduceService {
    handles: Arc<NodeHandles>,
    guard: Arc<Guard>,
    quotas: Arc<Quotas>,
    homes: Transactions,
    expansion: Expansion,
    partitions: Arc<LocalPartitions>,
    followers: Arc<FollowerReads>,
    transactions: Arc<TransactionCoordinator>,
    inflater: Inflater,
    path: Arc<WritePath>,
    resumptions: Resumptions,
}

impl ProduceService {
    pub(crate) fn new(
        shared: &SharedParts,
        partitions: &Arc<LocalPartitions>,
        followers: &Arc<FollowerReads>,
        transactions: &Arc<TransactionCoordinator>,
        inflater: &Inflater,
    ) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            guard: Arc::clone(&shared.guard),
            quotas: Arc::clone(&shared.quotas),
            homes: shared.homes.clone(),
            expansion: shared.expansion.clone(),
            partitions: Arc::clone(partitions),
            followers: Arc::clone(followers),
            transactions: Arc::clone(transactions),
            inflater: inflater.clone(),
            path: Arc::clone(&shared.path),
            resumptions: Resumptions::default(),
        }
    }

    /// Proposes a batch for each key. Batches that are proposed after this returns are stored after these.
    #[boxed]
    pub async fn produce(
        &self,
        context: &RequestContext,
        keys: &[PartitionKey<'_>],
        batches: Vec<Bytes>,
        transaction: Option<ProduceTransaction<'_>>,
        timeout: Duration,
    ) -> ProposedBatches {
        let mut found =
            self.partitions.find_partitions(context, ("Produce", Action::Publish), keys, false).await;
        refuse_repeated(&mut found);
        let mut throttle = Duration::ZERO;
        if Quotas::limits_rate(context, &self.guard.access()) {
            let (mut count, mut bytes) = (0, 0);
            for (_, batch) in found.iter().zip(&batches).filter(|(found, _)| found.is_ok()) {
                (count, bytes) = (count + claimed_count(batch), bytes + batch.len());
            }
            throttle = self.quotas.charge(context, count, bytes);
        }
        let (mut proposed, deadline) = (Vec::with_capacity(found.len()), Instant::now() + timeout);
        let tickets = match transaction {
            Some(named) => Box::pin(self.tickets(context, named, &mut found, &batches, deadline)).await,
            None => Vec::new(),
        };
        let mut tickets = tickets.into_iter();
        for ((found, batch), key) in found.into_iter().zip(batches).zip(keys) {
            let (sequenced, ticket) = (SequencedBatch::of(&batch), tickets.next().flatten());
            let in_flight = match found {
                Ok(local) => time::timeout_at(deadline, self.propose_records(local, key, batch, ticket))
                    .await
                    .unwrap_or_else(|_| Err(errors::deadline_passed().into())),
                Err(error) => Err(error),
            };
            if let Some(refused) = sequenced.filter(|_| in_flight.is_err()) {
                self.resumptions.note_refusal(key, refused);
            }
            proposed.push(in_flight);
        }
        ProposedBatches { throttle, batches: proposed, deadline }
    }

    /// Waits for a request's throttle time, or until the caller's quota changes.
    #[doc(hidden)]
    #[boxed]
    pub async fn pause(&self, context: &RequestContext, throttle: Duration) {
        self.quotas.pause(context, throttle).await;
    }

    async fn propose_records(
        &self,
        local: LocalPartition<'_>,
        key: &PartitionKey<'_>,
        batch: Bytes,
        ticket: Option<Ticket>,
    ) -> Result<InFlightBatch, PartitionError> {
        let group = local.server.group();
        let within_quota = self.path.begin(group, [(&local.queue, BatchOrigin::Publisher)])?;
        let ProduceContext { mut intake, start, ahead } = match self.prepare_batch(&local, &batch, false)? {
            Some(prepared) => prepared,
            None => Box::pin(self.open_for_records(&local, &batch)).await?,
        };
        intake.ticket = ticket;
        let append_time_ms = intake.append_time_ms;
        // A batch's cost is known only once it is inflated. Until it is admitted, its slot bounds that memory.
        let (mut accepted, slot) = if intake.is_heavy(&batch) {
            let (accepted, slot) = self.inflater.run(move || intake.accept(batch)).await;
            (accepted?, Some(slot))
        } else {
            (intake.accept(batch)?, None)
        };
        let admitted = within_quota.admit(1, accepted.cost_bytes).await?;
        drop(slot);
        let write = admitted.check(|| {
            let (bytes, parents) = (accepted.batch.len(), std::mem::take(&mut accepted.parents));
            let traced = Some(TracedBatch { queue: &local.queue, bytes, parents });
            Ok(WriteCommand { command: accepted.into_command(local.queue.id), traced })
        })?;
        let ahead = ahead.filter(|_| group.feature_level() >= FeatureLevel::KAFKA_RECOVERY);
        if let Some(ahead) = ahead {
            Box::pin(self.resume_producer(&local, key, ahead)).await?;
        }
        let outcome = write.propose().await;
        let LocalPartition { queue, placement, term, .. } = local;
        let (group, may_resume) = (Arc::clone(group), ahead.is_some());
        Ok(InFlightBatch {
            outcome,
            group,
            placement,
            term,
            queue: queue.name,
            start,
            append_time_ms,
            may_resume,
        })
    }

    /// Lets a producer go on with this batch, unless that may have overtaken an earlier one. It is proposed in either
    /// case: the earlier one may be just ahead of it in the log.
    async fn resume_producer(
        &self,
        local: &LocalPartition<'_>,
        key: &PartitionKey<'_>,
        batch: SequencedBatch,
    ) -> Result<(), PartitionError> {
        let (resumptions, queue) = (&self.resumptions, &local.queue);
        if !resumptions.is_resent(key, batch) {
            resumptions.note_refusal(key, batch);
            return Ok(());
        }
        let resume = Command::Change { queue: queue.id, change: QueueChange::ResumeProducer(batch.producer) };
        let outcome = LocalShards::new(&self.handles).propose(queue, resume).await;
        outcome.map(drop).map_err(|error| PartitionError::in_shard(local.placement, error))
    }

    /// `None` if the queue has to be opened first.
    fn prepare_batch(
        &self,
        local: &LocalPartition<'_>,
        batch: &[u8],
        is_opened: bool,
    ) -> Result<Option<ProduceContext>, PartitionError> {
        let (known, now_ms) = (&local.queue, self.handles.clock.wall_ms());
        let prepare = |queue: &Queue| {
            // A partition that was added later passes the expansion barrier before its first message.
            let has_passed = known.partitions_before == 0 || queue.next_offset().get() > 0;
            let is_catalog_behind = queue.settings_revision() > known.settings_revision;
            let settings = if is_catalog_behind { queue.settings() } else { &*known.settings };
            let is_ready = is_opened || (has_passed && !queue.is_retired());
            is_ready.then(|| ProduceContext {
                intake: BatchRules::new(settings, now_ms),
                start: queue.log_start_offset().get(),
                ahead: SequencedBatch::of(batch).filter(|batch| queue.has_missed_batches(batch.producer)),
            })
        };
        let Some(mut prepared) = local.read(prepare)?.flatten() else { return Ok(None) };
        // The lost batches may belong to this transaction. At a gap, its client aborts it and takes a new epoch.
        let replica = local.server.group().replica();
        prepared.ahead.take_if(|batch| {
            batch.is_transactional && replica.with_messages(|shard| shard.epoch().number > 0)
        });
        Ok(Some(prepared))
    }

    async fn open_for_records(
        &self,
        local: &LocalPartition<'_>,
        batch: &[u8],
    ) -> Result<ProduceContext, PartitionError> {
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        while let Err(error) = self.expansion.ensure_open(&local.queue).await {
            if !errors::is_partition_count_pending(&error) || Instant::now() >= deadline {
                return Err(PartitionError::in_shard(local.placement, error));
            }
            time::sleep(OPEN_AGAIN_AFTER).await;
        }
        self.prepare_batch(local, batch, true)?.ok_or(PartitionError::UnknownPartition)
    }
}

impl ProposedBatches {
    /// Waits until each batch is on a quorum's disks or refused, or the request's time is over.
    pub async fn outcomes(self) -> Vec<Result<StoredBatch, PartitionError>> {
        let mut outcomes = Vec::with_capacity(self.batches.len());
        for batch in self.batches {
            outcomes.push(match batch {
                Ok(in_flight) => in_flight.stored(self.deadline).await,
                Err(error) => Err(error),
            });
        }
        outcomes
    }
}

impl InFlightBatch {
    async fn stored(self, deadline: Instant) -> Result<StoredBatch, PartitionError> {
        let Self { outcome, group, placement, term, queue, start, append_time_ms, may_resume } = self;
        let outcome = time::timeout_at(deadline, outcome).await.map_err(|_| errors::deadline_passed())?;
        let outcome = match outcome.unwrap_or(Err(ProposeError::OutcomeUnknown)) {
            Ok(CommandOutcome::Shard(outcome)) => outcome,
            Ok(CommandOutcome::Catalog(outcome)) => unreachable!("a message shard answered {outcome:?}"),
            Err(error) => {
                if let ProposeError::NotLeader { .. } = error {
                    Box::pin(await_successor(&group, term, deadline)).await;
                }
                return Err(PartitionError::in_shard(placement, errors::from_propose(error)));
            }
        };
        match outcome {
            Outcome::Published { first_offset, .. } => {
                Ok(StoredBatch { offset: first_offset.get(), start, append_time_ms })
            }
            Outcome::SequenceGap { .. } | Outcome::ProducerForgotten if may_resume => {
                Err(PartitionError::Overtaking)
            }
            Outcome::SequenceGap { .. } => Err(PartitionError::SequenceGap),
            Outcome::SequenceTooOld => Err(PartitionError::SequenceTooOld),
            Outcome::ProducerForgotten => Err(PartitionError::ProducerUnknown { start }),
            Outcome::ProducerFenced => Err(PartitionError::ProducerFenced),
            Outcome::Transaction(refusal) => Err(staging_error(refusal)),
            refused => Err(errors::from_outcome(&refused, &queue).into()),
        }
    }
}

/// Waits a while for the leader of a later term. A client that is told of it retries without its backoff.
async fn await_successor(group: &RaftGroup, term: u64, deadline: Instant) {
    let (mut leadership, deadline) = (group.leadership(), deadline.min(Instant::now() + LEADER_WAIT_MAX));
    let _ =
        time::timeout_at(deadline, leadership.wait_for(|now| now.term > term && now.leader.is_some())).await;
}

/// Returns how many records a batch says that it has. It is refused later if that is wrong.
fn claimed_count(batch: &[u8]) -> usize {
    let count = batch.get(COUNT_POSITION..).and_then(<[u8]>::first_chunk).copied().map(u32::from_be_bytes);
    count.filter(|count| *count <= RECORDS_MAX).unwrap_or_default() as usize
}
