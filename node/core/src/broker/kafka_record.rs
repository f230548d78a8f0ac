//! The records of the state that Kafka's clients need. A state that has served none has none of them.

use bytes::Bytes;
use skein_proto::ids::{Offset, QueueId};

use super::{CommittedOffset, PublishedBatch, TimeSpan};
use crate::offsets::OffsetRange;

/// The name of a [`KafkaStateRecord`]. Parts sort after what they belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KafkaKey {
    /// A [`KafkaStateRecord::Queue`], or a [`KafkaStateRecord::Producer`].
    Queue {
        /// The queue.
        queue: QueueId,
        /// The id of the producer.
        producer: Option<u64>,
    },
    /// A shard's [`KafkaStateRecord::Coordinator`].
    Coordinator,
    /// A [`KafkaStateRecord::Group`], or a [`KafkaStateRecord::Offset`].
    Group {
        /// The group's number in its shard.
        number: u64,
        /// The queue that the offset is for.
        queue: Option<QueueId>,
    },
    /// The catalog's [`KafkaStateRecord::ProducerIds`].
    ProducerIds,
}

/// One piece of the state that Kafka clients need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KafkaStateRecord {
    /// Queue-wide Kafka state.
    Queue(KafkaQueueRecord),
    /// A producer of a queue.
    Producer(KafkaProducerRecord),
    /// State shared by all groups that a shard stores.
    Coordinator {
        /// The highest term of a coordinator.
        term: u64,
        /// The number of the next group.
        next_number: u64,
    },
    /// A group, without its offsets.
    Group {
        /// Its qualified name.
        name: String,
        /// The opaque state that its coordinator has stored.
        state: Bytes,
        /// When that was.
        stored_at_ms: u64,
    },
    /// A group's offset in one queue.
    Offset(CommittedOffset),
    /// The ids that producers have got.
    ProducerIds {
        /// How many, which is also the highest.
        allocated_count: u64,
    },
}

/// A queue's Kafka state, stored beside its [`QueueRecord`](super::QueueRecord).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaQueueRecord {
    /// Offsets without messages at the start of the log. They count only while they end at the queue's first offset.
    pub leading_hole: Option<OffsetRange>,
    /// Compaction has seen the keys of all messages before this offset.
    pub cleaned_below: Offset,
    /// The time index, lowest offsets first.
    pub times: Vec<TimeSpan>,
    /// The highest id among the producers that it has forgotten.
    pub highest_forgotten: Option<u64>,
}

/// The deduplication state of a Kafka producer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaProducerRecord {
    /// The epoch of its newest batch.
    pub epoch: u16,
    /// The sequence of its next record.
    pub next_sequence: u32,
    /// How many records before that are known to be stored. With 0, as after a restore, the producer may be further
    /// ahead.
    pub stored_count: u32,
    /// The shard's elapsed time when it last published.
    pub used_at_ms: u64,
    /// Its newest batches, oldest first; the last one ends at `next_sequence`.
    pub recent: Vec<PublishedBatch>,
}
