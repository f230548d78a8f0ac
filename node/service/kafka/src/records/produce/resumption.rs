//! Decides whether an idempotent producer may go on in a partition that lacks its earlier batches, as after its topic
//! was created again or restored, or has lost entries.
//!
//! Kafka always allows that. But the batch may also have overtaken an earlier one that was refused, which its client
//! would then take for stored, or could never store. This node cannot rule that out: the earlier batch may have gone to
//! a former leader, or to the leader of a deleted topic of the same name. So the batch gets an error that clients
//! retry. They resend their oldest batch first, so a resent batch is allowed.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use bytes::Buf as _;
use skein_node_core::broker::RecordProducer;
use skein_node_env::lock::Mutex;

use crate::records::PartitionKey;

/// The most refused batches that are remembered, in about 2 MiB. Each is needed only for one backoff of its client.
const REFUSALS_MAX: usize = 65_536;

/// Where the head of a batch has its producer's id, epoch and sequence, and their size.
const PRODUCER_POSITION: usize = 43;
const PRODUCER_BYTES: usize = 14;

/// The byte and the bit of its attributes that mark a batch as part of a transaction.
const TRANSACTIONAL_POSITION: usize = 22;
const TRANSACTIONAL_BIT: u8 = 1 << 4;

/// Sequences wrap at 2^31. Half of them count as earlier than a given one.
const SEQUENCE_MASK: u32 = (1 << 31) - 1;

/// A batch of an idempotent producer, as its unchecked head describes it.
#[derive(Debug, Clone, Copy)]
pub(super) struct SequencedBatch {
    pub(super) producer: RecordProducer,
    pub(super) is_transactional: bool,
}

/// One node's record of batches that may have been overtaken.
#[derive(Default)]
pub(super) struct Resumptions {
    /// The first sequence of the last refused batch, by a hash of its producer and partition.
    refusals: Mutex<BTreeMap<u64, u32>>,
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
        Some(Self { producer, is_transactional })
    }

    fn hash_with(self, key: &PartitionKey<'_>) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.producer.id, self.producer.epoch, key.topic, key.index).hash(&mut hasher);
        hasher.finish()
    }
}

impl Resumptions {
    /// Notes a batch that is not stored, or not unless an earlier one is.
    pub(super) fn note_refusal(&self, key: &PartitionKey<'_>, batch: SequencedBatch) {
        let mut refusals = self.refusals.lock();
        if refusals.len() >= REFUSALS_MAX {
            refusals.clear();
        }
        refusals.insert(batch.hash_with(key), batch.producer.first_sequence);
    }

    /// Whether this node has refused this batch or a later one of its producer.
    pub(super) fn is_resent(&self, key: &PartitionKey<'_>, batch: SequencedBatch) -> bool {
        self.refusals.lock().get(&batch.hash_with(key)).is_some_and(|refused| {
            refused.wrapping_sub(batch.producer.first_sequence) & SEQUENCE_MASK <= SEQUENCE_MASK / 2
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::TopicKey;

    const KEY: PartitionKey<'static> =
        PartitionKey { topic: TopicKey::Name("orders"), index: 0, leader_epoch: -1 };

    const fn batch(first_sequence: u32) -> SequencedBatch {
        SequencedBatch {
            producer: RecordProducer { id: 7, epoch: 0, first_sequence },
            is_transactional: false,
        }
    }

    #[test]
    fn only_batches_up_to_the_last_refused_one_count_as_resent_also_where_sequences_wrap() {
        for first in [10, SEQUENCE_MASK - 1] {
            let (resumptions, next) = (Resumptions::default(), (first + 2) & SEQUENCE_MASK);
            let is_resent = |sequence| resumptions.is_resent(&KEY, batch(sequence));
            assert!(!is_resent(first));
            resumptions.note_refusal(&KEY, batch(first));
            assert!(is_resent(first) && !is_resent(next));
            resumptions.note_refusal(&KEY, batch(next));
            assert!(is_resent(first) && !is_resent(next + 2));
        }
    }
}
