//! Gets the tickets with which the batches of a transactional Produce are staged.

use bytes::Bytes;
use skein_kafka::{ResponseError, records};
use skein_node_core::broker::{ProducerEpoch, Scope, Ticket, TransactionOutcome};
use skein_node_service_base::{RequestContext, guard::Action};
use skein_proto::features::FeatureLevel;
use tokio::time::{self, Instant};

use super::{ProduceService, resumption::SequencedBatch};
use crate::{
    records::{
        PartitionError,
        partitions::{LocalPartition, PartitionLookup},
    },
    transactions::refusal_of,
};

/// Kafka's answer while a coordinator is unavailable. Every client sends the same batch again.
const RETRY: ResponseError = ResponseError::NotEnoughReplicas;

/// The transaction that a Produce request names.
#[derive(Debug, Clone, Copy)]
pub struct ProduceTransaction<'a> {
    /// The transactional id.
    pub id: &'a str,
    /// Whether the request adds its partitions to the transaction. Otherwise the client has done that.
    pub enlists: bool,
    /// Whether the client knows the error `TRANSACTION_ABORTABLE`.
    pub knows_abortable: bool,
}

impl ProduceService {
    /// Returns a ticket for each transactional batch, or refuses its partition. Asks the home at most once.
    pub(super) async fn tickets(
        &self,
        context: &RequestContext,
        transaction: ProduceTransaction<'_>,
        found: &mut [PartitionLookup<'_>],
        batches: &[Bytes],
        deadline: Instant,
    ) -> Vec<Option<Ticket>> {
        let mut tickets = vec![None; found.len()];
        let name = match self
            .transactions
            .allow_transactional(context, "Produce", Action::Publish, transaction.id)
            .await
        {
            Ok(name) => name,
            Err(code) => {
                found.fill_with(|| Err(refused(code)));
                return tickets;
            }
        };
        let (mut sender, mut scope, mut lacking) = (None, Scope::default(), Vec::new());
        for ((partition, batch), ticket) in found.iter_mut().zip(batches).zip(&mut tickets) {
            let (Ok(local), true) = (&*partition, records::is_transactional(batch)) else { continue };
            match producer_of(batch).filter(|producer| sender.get_or_insert(*producer) == producer) {
                None => *partition = Err(refused(ResponseError::InvalidProducerIdMapping)),
                Some(_) if local.server.group().feature_level() < FeatureLevel::TRANSACTIONS => {
                    *partition = Err(refused(RETRY));
                }
                Some(producer) => {
                    *ticket = staged_ticket(local, producer);
                    if ticket.is_none() {
                        scope.shards.insert(local.queue.shard);
                        scope.queues.insert(local.queue.id);
                        lacking.push((partition, ticket));
                    }
                }
            }
        }
        if let Some(producer) = sender.filter(|_| !lacking.is_empty()) {
            let asking =
                self.transactions.ticket_from_home(context, &name, producer, scope, transaction.enlists);
            let answer = time::timeout_at(deadline, asking).await.unwrap_or(Err(RETRY));
            for (partition, ticket) in lacking {
                match answer {
                    Ok(given) => *ticket = Some(given),
                    Err(ResponseError::InvalidTxnState) if transaction.knows_abortable => {
                        *partition = Err(refused(ResponseError::TransactionAbortable));
                    }
                    Err(code) => *partition = Err(refused(code)),
                }
            }
        }
        tickets
    }
}

/// Returns the error for a batch that its partition's shard did not stage.
pub(super) fn staging_error(outcome: TransactionOutcome) -> PartitionError {
    match outcome {
        // The ticket was stale. The resent batch gets a new one, or the home's refusal.
        TransactionOutcome::NotOpen => refused(RETRY),
        _ => refused(refusal_of(outcome)),
    }
}

/// Translates a coordinator's error for Produce.
fn refused(code: ResponseError) -> PartitionError {
    let (code, message) = match code {
        ResponseError::InvalidProducerEpoch => {
            (code, "a newer producer with this transactional id, or a timeout, has ended the transaction")
        }
        ResponseError::InvalidTxnState | ResponseError::TransactionAbortable => {
            (code, "the partition is not part of an open transaction; add it to one first")
        }
        ResponseError::InvalidProducerIdMapping => {
            (code, "the batch's producer is not that of the transactional id; initialize it again")
        }
        ResponseError::TransactionalIdAuthorizationFailed => {
            (code, "transactions need feature level 8, and the permission to publish to their id")
        }
        ResponseError::InvalidRequest => (code, "the transactional id is invalid"),
        ResponseError::PolicyViolation => {
            (code, "the transaction has as many partitions or batches as allowed; commit more often")
        }
        ResponseError::ConcurrentTransactions => (RETRY, "too many transactions are open; try again"),
        _ => (RETRY, "the transaction could not be verified; send the batch again"),
    };
    PartitionError::BadBatch { code, message: message.to_owned() }
}

fn producer_of(batch: &[u8]) -> Option<ProducerEpoch> {
    SequencedBatch::of(batch)
        .map(|batch| ProducerEpoch { id: batch.producer.id, epoch: batch.producer.epoch })
}

/// Returns a ticket if the producer's open transaction has staged in this partition before.
fn staged_ticket(local: &LocalPartition<'_>, producer: ProducerEpoch) -> Option<Ticket> {
    local.server.group().replica().with_messages(|shard| {
        let ticket = shard.participant().ticket_of(producer)?;
        shard.participant().transactions().get(&ticket.id)?.queues.contains(&local.queue.id).then_some(ticket)
    })
}
