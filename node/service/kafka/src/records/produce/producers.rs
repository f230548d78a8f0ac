//! Describes the producers of partitions, and aborts their transactions for an administrator.

use std::collections::BTreeMap;

use skein_kafka::{ResponseError, messages::describe_producers_response::ProducerState};
use skein_node_core::broker::{
    Ending, HomeCommand, ProducerEpoch, Role, Shard, TransactionId, TransactionOutcome,
};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    RequestContext,
    guard::{Action, Requirement},
};
use skein_proto::ids::{Offset, QueueId};

use super::ProduceService;
use crate::{
    authorizer::refusal,
    records::{
        PartitionError, PartitionKey,
        partitions::{LocalPartition, confirm_partitions, deposed, refuse_repeated},
    },
};

impl ProduceService {
    /// Returns the idempotent and transactional producers that each partition remembers.
    #[boxed]
    pub async fn describe_producers(
        &self,
        context: &RequestContext,
        keys: &[PartitionKey<'_>],
    ) -> Vec<Result<Vec<ProducerState>, PartitionError>> {
        // Followers answer too: `kafka-transactions find-hanging` asks a broker about all its replicas.
        let mut found = self
            .partitions
            .open_found(
                self.partitions
                    .find_partitions(context, ("DescribeProducers", Action::Consume), keys, true)
                    .await,
            )
            .await;
        refuse_repeated(&mut found);
        let (mut current, mut described) = (BTreeMap::new(), Vec::new());
        let shards: BTreeMap<_, _> = found.iter().flatten().map(|local| (local.queue.shard, local)).collect();
        for (shard, local) in shards {
            let group = local.server.group();
            let is_current = if local.is_follower {
                group.is_here() && self.followers.catch_up_follower(group).await
            } else {
                deposed(local.server).await.is_none()
            };
            current.insert(shard, is_current);
        }
        for found in found {
            described.push(found.and_then(|local| {
                let replica = local.server.group().replica();
                let producers = replica.with_messages(|shard| producers_of(shard, local.queue.id));
                (current[&local.queue.shard] && !replica.is_hollow())
                    .then_some(producers)
                    .ok_or(PartitionError::NotLeader(local.placement))
            }));
        }
        described
    }

    /// Aborts a producer's transaction that is open in these partitions, as a whole, and fences the producer.
    #[boxed]
    pub async fn abort_transaction(
        &self,
        context: &RequestContext,
        instance: (i64, i16),
        keys: &[PartitionKey<'_>],
    ) -> Result<Vec<Result<(), PartitionError>>, ResponseError> {
        let (producer_id, epoch) = instance;
        let allowed = self.guard.require(context, "WriteTxnMarkers", Requirement::Role(Role::Admin)).await;
        allowed.map_err(|error| refusal(&error, ResponseError::ClusterAuthorizationFailed))?;
        let newest = |shard: &Shard, queue| {
            open_in(shard, queue).filter(|(_, producer, _)| producer.id.cast_signed() == producer_id).last()
        };
        let (mut aborted, mut verdicts) = (None, Vec::new());
        for found in self.read_partitions(context, ("WriteTxnMarkers", Action::Configure), keys, newest).await
        {
            verdicts.push(match found {
                Ok(Some((id, ..))) if aborted == Some(id) => Ok(()),
                Ok(Some((id, producer, _))) if producer.epoch.cast_signed() == epoch => {
                    self.abort_at_home(context, id, producer).await.inspect(|()| aborted = Some(id))
                }
                Ok(Some(_)) => Err(PartitionError::ProducerFenced),
                Ok(None) => Err(not_open()),
                Err(error) => Err(error),
            });
        }
        Ok(verdicts)
    }

    #[boxed]
    async fn abort_at_home(
        &self,
        context: &RequestContext,
        id: TransactionId,
        producer: ProducerEpoch,
    ) -> Result<(), PartitionError> {
        let abort = HomeCommand::Decide { serial: id.serial, ending: Ending::Abort };
        let aborting = context.until_deadline(self.homes.execute(context, id.home, abort));
        let change = format!("producer: {}, epoch: {}", producer.id, producer.epoch);
        match self.guard.audited(context, "WriteTxnMarkers", change, aborting).await? {
            TransactionOutcome::Done => Ok(()),
            _ => Err(not_open()),
        }
    }

    async fn read_partitions<T>(
        &self,
        context: &RequestContext,
        need: (&'static str, Action),
        keys: &[PartitionKey<'_>],
        read: impl Fn(&Shard, QueueId) -> T,
    ) -> Vec<Result<T, PartitionError>> {
        let mut found = self.partitions.open_partitions(context, need, keys).await;
        refuse_repeated(&mut found);
        confirm_partitions(&mut found).await;
        let read = |local: LocalPartition<'_>| {
            local.server.group().replica().with_messages(|shard| read(shard, local.queue.id))
        };
        found.into_iter().map(|found| found.map(read)).collect()
    }
}

fn producers_of(shard: &Shard, queue: QueueId) -> Vec<ProducerState> {
    let new = |id: u64, epoch: u16| {
        ProducerState::default().with_producer_id(id.cast_signed().into()).with_producer_epoch(epoch.into())
    };
    let mut states = BTreeMap::new();
    for (id, known) in shard.queue(queue).into_iter().flat_map(|queue| queue.kafka_producer_records()) {
        let idle_ms = shard.elapsed_ms().saturating_sub(known.used_at_ms);
        let state = new(id, known.epoch)
            .with_last_sequence(known.next_sequence.wrapping_sub(1).cast_signed() & i32::MAX)
            .with_last_timestamp(shard.time_ms().saturating_sub(idle_ms).cast_signed());
        states.insert(id, state);
    }
    for (_, ProducerEpoch { id, epoch }, first) in open_in(shard, queue) {
        states.entry(id).or_insert_with(|| new(id, epoch)).current_txn_start_offset =
            first.get().cast_signed();
    }
    states.into_values().collect()
}

/// Returns Kafka's unresolved transactions in a queue with their first offsets, each producer's oldest first.
fn open_in(shard: &Shard, queue: QueueId) -> impl Iterator<Item = (TransactionId, ProducerEpoch, Offset)> {
    shard.queue(queue).into_iter().flat_map(|queue| queue.staged_changes()).filter_map(|(id, changes)| {
        Some((
            id,
            shard.participant().transactions().get(&id)?.producer?,
            changes.messages.iter().next()?.first,
        ))
    })
}

fn not_open() -> PartitionError {
    let message = "the producer has no undecided transaction in the partition".to_owned();
    PartitionError::BadBatch { code: ResponseError::InvalidTxnState, message }
}
