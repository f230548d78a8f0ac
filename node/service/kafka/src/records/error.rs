//! Why a call failed for one partition. The other partitions of its request are served all the same.

use skein_kafka::{ResponseError, records::BatchError};
use skein_node_service_base::{Effect, Error};
use skein_proto::schema::node::Reason;

use crate::epochs::Placement;

/// Why a call failed for one partition. Only after [`Self::Failed`] may it have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PartitionError {
    /// The topic or partition does not exist.
    #[error("there is no such topic or partition; correct the name, or create the topic")]
    UnknownPartition,
    /// No topic has this id.
    #[error("no topic has this id; look the topic up again")]
    UnknownTopicId,
    /// This node does not lead the partition.
    #[error("this node does not lead the partition; ask its leader")]
    NotLeader(Placement),
    /// The client's leader epoch is older than the partition's.
    #[error("the partition has a newer leader epoch; look its leader up again")]
    FencedEpoch(Placement),
    /// The client's leader epoch is newer than the one that this node knows.
    #[error("this node does not know that leader epoch yet; try again")]
    UnknownEpoch,
    /// The request names the partition more than once.
    #[error("the request names the partition more than once; name it once")]
    Repeated,
    /// The offset is outside the partition's range.
    #[error("the offset is outside of the partition")]
    OutOfRange,
    /// The kind of offset query is not supported.
    #[error("this node does not know that kind of offset")]
    UnknownQuery,
    /// The topic's `cleanup.policy` does not allow deleting records.
    #[error("the topic's cleanup.policy does not allow deleting records; add delete to it")]
    KeepsRecords,
    /// The record batch is invalid, or its transaction did not take it.
    #[error("{message}")]
    BadBatch {
        /// The Kafka error code.
        code: ResponseError,
        /// The error message for the client.
        message: String,
    },
    /// The batch exceeds the topic's size limit.
    #[error("the batch takes {bytes} bytes, and the topic allows {bytes_max}; send smaller batches")]
    TooLarge {
        /// The size of the batch, in bytes.
        bytes: usize,
        /// The topic's limit, in bytes.
        bytes_max: usize,
    },
    /// `positions` are those of the first faulty records in the batch.
    #[error("{}; nothing of the batch was stored", fault.sentence())]
    BadRecords {
        /// The way in which the records violate the topic's configuration.
        fault: RecordFault,
        /// The zero-based indexes of the first faulty records in the batch.
        positions: Vec<u32>,
    },
    /// An earlier batch in the producer's sequence is missing.
    #[error("a batch of this producer before this one is missing; send that first")]
    SequenceGap,
    /// The batch could overtake an earlier one of the same producer that may have been refused.
    #[error(
        "an earlier batch of this producer may have been refused; send all unconfirmed batches again, in order"
    )]
    Overtaking,
    /// The batch is a duplicate whose offset is no longer known.
    #[error("the batch was stored long ago, and its offset is forgotten; do not send it again")]
    SequenceTooOld,
    /// Clients tell by the start of the partition whether retention has removed their last batch.
    #[error("the partition does not know this producer; go on from sequence 0, with a new id or epoch")]
    ProducerUnknown {
        /// The first offset of the partition.
        start: u64,
    },
    /// The producer has been fenced by a higher producer epoch.
    #[error("the producer has gone on with a higher epoch")]
    ProducerFenced,
    /// A member of a share group acknowledges records that it does not hold. Its other records are settled.
    #[error(
        "the member does not hold some of the records; their locks have expired, or the leader has changed"
    )]
    NotAcquired,
    /// The acknowledgements are malformed.
    #[error("the acknowledgements are too many, out of order, or do not match their types; check the client")]
    BadAcknowledgement,
    /// The share group does not allow renewals.
    #[error("the group does not allow renewals; set share.renew.acknowledge.enable")]
    RenewalDisabled,
    /// Any other service error. The call may have taken effect.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A way in which a record violates its topic's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordFault {
    /// A record of a compacted topic has no key.
    NullKey,
    /// The timestamp is further from the broker's time than the topic allows.
    Timestamp,
}

impl PartitionError {
    /// Converts an error of a shard, so that the client can be told its leader.
    pub(super) fn in_shard(placement: Placement, error: Error) -> Self {
        let is_moved =
            matches!(error.reason_code(), Some(Reason::NoLeader | Reason::NotLeader | Reason::ShuttingDown));
        if is_moved && error.effect() == Effect::NotApplied {
            Self::NotLeader(placement)
        } else {
            Self::Failed(error)
        }
    }

    /// Returns the partition whose leader the client should be told.
    pub const fn moved(&self) -> Option<Placement> {
        match self {
            Self::NotLeader(placement) | Self::FencedEpoch(placement) => Some(*placement),
            _ => None,
        }
    }
}

impl From<BatchError> for PartitionError {
    fn from(error: BatchError) -> Self {
        Self::BadBatch { code: error.code(), message: error.to_string() }
    }
}

impl RecordFault {
    /// Returns the error message for the client.
    pub const fn sentence(self) -> &'static str {
        match self {
            Self::NullKey => "a record of a compacted topic needs a key",
            Self::Timestamp => "a record's timestamp is further from the broker's time than the topic allows",
        }
    }
}
