//! Why a call failed for one partition. The other partitions of its request are served all the same.

use skein_kafka::{ResponseError, records::BatchError};
use skein_proto::node::Reason;

use crate::service::{Effect, Error, kafka::Placement};

/// Why a call failed for one partition. Only after [`Self::Failed`] may it have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PartitionError {
    #[error("there is no such topic or partition; correct the name, or create the topic")]
    UnknownPartition,
    #[error("no topic has this id; look the topic up again")]
    UnknownTopicId,
    #[error("this node does not lead the partition; ask its leader")]
    NotLeader(Placement),
    #[error("the partition has a newer leader epoch; look its leader up again")]
    FencedEpoch(Placement),
    #[error("this node does not know that leader epoch yet; try again")]
    UnknownEpoch,
    #[error("the request names the partition more than once; name it once")]
    Repeated,
    #[error("the offset is outside of the partition")]
    OutOfRange,
    #[error("this node does not know that kind of offset")]
    UnknownQuery,
    #[error("the topic's cleanup.policy does not allow deleting records; add delete to it")]
    KeepsRecords,
    #[error("{message}")]
    BadBatch { code: ResponseError, message: String },
    #[error("the batch takes {bytes} bytes, and the topic allows {bytes_max}; send smaller batches")]
    TooLarge { bytes: usize, bytes_max: usize },
    /// `places` are those of the first faulty records in the batch.
    #[error("{}; nothing of the batch was stored", fault.sentence())]
    BadRecords { fault: RecordFault, places: Vec<u32> },
    #[error("a batch of this producer before this one is missing; send that first")]
    SequenceGap,
    #[error(
        "an earlier batch of this producer may have been refused; send all unconfirmed batches again, in order"
    )]
    Overtaking,
    #[error("the batch was stored long ago, and its offset is forgotten; do not send it again")]
    SequenceTooOld,
    /// Clients tell by the start of the partition whether retention has removed their last batch.
    #[error("the partition does not know this producer; go on from sequence 0, with a new id or epoch")]
    ProducerUnknown { start: u64 },
    #[error("the producer has gone on with a higher epoch")]
    ProducerFenced,
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A way in which a record violates its topic's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordFault {
    NullKey,
    Timestamp,
}

impl PartitionError {
    /// Converts an error of a shard, so that the client can be told its leader.
    pub(super) fn in_shard(placement: Placement, error: Error) -> Self {
        let is_moved =
            matches!(error.reason(), Some(Reason::NoLeader | Reason::NotLeader | Reason::ShuttingDown));
        if is_moved && error.effect() == Effect::NotApplied {
            Self::NotLeader(placement)
        } else {
            Self::Failed(error)
        }
    }

    /// Returns the partition whose leader the client should be told.
    pub(crate) const fn moved(&self) -> Option<Placement> {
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
    pub(crate) const fn sentence(self) -> &'static str {
        match self {
            Self::NullKey => "a record of a compacted topic needs a key",
            Self::Timestamp => "a record's timestamp is further from the broker's time than the topic allows",
        }
    }
}
