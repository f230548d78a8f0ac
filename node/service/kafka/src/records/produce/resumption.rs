//! Decides whether an idempotent producer may go on in a partition that lacks its earlier batches, as after its topic
//! was created again or restored, or has lost entries.
//!
//! Kafka always allows that. But the batch may also have overtaken an earlier one that was refused, which its client
//! would then take for stored, or could never store. Such a batch gets an error that clients retry. They resend their
//! oldest batch first, so a resent batch is allowed.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use bytes::Buf as _;
use skein_node_core::broker::RecordProducer;
use skein_node_env::lock::Mutex;
use skein_proto::ids::{QueueId, ShardId};

use crate::records::PartitionKey;

/// The most refused batches that are remembered, in about 2 MiB. Each is needed only for one backoff of its client.
const REFUSALS_MAX: usize = 65_536;

/// Where the head of a batch has its producer's id, epoch and sequence and its number of records, and their size.
const PRODUCER_POSITION: usize = 43;
const PRODUCER_BYTES: usize = 18;

/// The byte and the bit of its attributes that mark a batch as part of a transaction.
const TRANSACTIONAL_POSITION: usize = 22;
const TRANSACTIONAL_BIT: u8 = 1 << 4;

/// Sequences wrap at 2^31. Half of them count as earlier than a given one.
const SEQUENCE_MASK: u32 = (1 << 31) - 1;

/// A batch of an idempotent producer, as its unchecked head describes it.
#[derive(Debug, Clone, Copy)]
pub(super) struct SequencedBatch {
    pub(super) producer: RecordProducer,
    count: u32,
    pub(super) is_transactional: bool,
}

/// One node's record of batches that may have been overtaken.
#[derive(Default)]
pub(super) struct Resumptions(Mutex<ResumptionState>);

#[derive(Default)]
struct ResumptionState {
    /// The first sequence and the count of the last refused batch, by a hash of its producer and partition.
    refusals: BTreeMap<u64, (u32, u32)>,
    /// The term of each shard, and the first queue that was created in it. Older queues have had another leader.
    terms: BTreeMap<ShardId, (u64, QueueId)>,
}

impl SequencedBatch {
    /// `None` if the producer is not idempotent, or the head is malformed.
    pub(super) fn of(batch: &[u8]) -> Option<Self> {
        let mut fields = batch.get(PRODUCER_POSITION..PRODUCER_POSITION + PRODUCER_BYTES)?;
        let producer = RecordProducer {
            id: fields.get_i64().try_into().ok()?,
            epoch: fields.get_i16().try_into().ok()?,
            first_sequence: fields.get_i32().try_into().ok()?,
        };
        let is_transactional = batch[TRANSACTIONAL_POSITION] & TRANSACTIONAL_BIT != 0;
        Some(Self { producer, count: fields.get_u32(), is_transactional })
    }

    fn hash_with(self, key: &PartitionKey<'_>) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.producer.id, self.producer.epoch, key.topic, key.index).hash(&mut hasher);
        hasher.finish()
    }
}

impl Resumptions {
    /// Notes a shard's term, and the id that the catalog gives to the next queue.
    pub(super) fn note_term(&self, shard: ShardId, term: u64, next_queue: QueueId) {
        let mut state = self.0.lock();
        if state.terms.get(&shard).is_none_or(|(known, _)| *known != term) {
            state.terms.insert(shard, (term, next_queue));
        }
    }

    /// Notes a batch that is not stored, or not unless an earlier one is.
    pub(super) fn note_refusal(&self, key: &PartitionKey<'_>, batch: SequencedBatch) {
        let mut state = self.0.lock();
        if state.refusals.len() >= REFUSALS_MAX {
            state.refusals.clear();
        }
        state.refusals.insert(batch.hash_with(key), (batch.producer.first_sequence, batch.count));
    }

    /// Whether the producer has no earlier batch on its way to this queue, whose shard this node leads in `term`.
    pub(super) fn is_oldest(
        &self,
        key: &PartitionKey<'_>,
        batch: SequencedBatch,
        (shard, term): (ShardId, u64),
        queue: QueueId,
    ) -> bool {
        let (state, sequence) = (self.0.lock(), batch.producer.first_sequence);
        match state.refusals.get(&batch.hash_with(key)) {
            Some(&(first, count)) if sequence == first.wrapping_add(count) & SEQUENCE_MASK => false,
            Some(&(first, _)) if first.wrapping_sub(sequence) & SEQUENCE_MASK <= SEQUENCE_MASK / 2 => true,
            // Java sends to a new leader while the old one still has an earlier batch.
            _ => state
                .terms
                .get(&shard)
                .is_some_and(|&(known, first_queue)| known == term && queue >= first_queue),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::TopicKey;

    const KEY: PartitionKey<'static> =
        PartitionKey { topic: TopicKey::Name("orders"), index: 0, leader_epoch: -1 };
    const SHARD: ShardId = ShardId::new(1);

    const fn batch(first_sequence: u32) -> SequencedBatch {
        SequencedBatch {
            producer: RecordProducer { id: 7, epoch: 0, first_sequence },
            count: 2,
            is_transactional: false,
        }
    }

    #[test]
    fn a_batch_behind_a_refused_one_waits_for_it_also_where_sequences_wrap() {
        for first in [10, SEQUENCE_MASK - 1] {
            let (resumptions, next) = (Resumptions::default(), (first + 2) & SEQUENCE_MASK);
            let is_oldest =
                |sequence| resumptions.is_oldest(&KEY, batch(sequence), (SHARD, 3), QueueId::new(5));
            resumptions.note_term(SHARD, 3, QueueId::new(5));
            assert!(is_oldest(next));
            resumptions.note_refusal(&KEY, batch(first));
            assert!(!is_oldest(next));
            resumptions.note_refusal(&KEY, batch(next));
            assert!(!is_oldest(next + 2) && is_oldest(first));
        }
    }

    #[test]
    fn a_queue_that_had_another_leader_takes_only_a_resent_batch() {
        let resumptions = Resumptions::default();
        let is_oldest = |queue| resumptions.is_oldest(&KEY, batch(10), (SHARD, 4), QueueId::new(queue));
        resumptions.note_term(SHARD, 3, QueueId::new(5));
        assert!(!is_oldest(6), "the term is not known yet");
        resumptions.note_term(SHARD, 4, QueueId::new(6));
        resumptions.note_term(SHARD, 4, QueueId::new(7));
        assert!(is_oldest(6) && !is_oldest(5));
        resumptions.note_refusal(&KEY, batch(10));
        assert!(is_oldest(5));
    }
}
