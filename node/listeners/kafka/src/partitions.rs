//! Common parts of the responses about partitions: error codes, and the hints at new leaders (KIP-951).

use std::{collections::BTreeSet, time::Duration};

use skein_kafka::{ResponseError, StrBytes, Uuid, messages::TopicName};
use skein_node_service::{
    RequestContext, Service,
    kafka::{ClusterView, Leader, PartitionError, RecordFault, TopicKey},
};

use super::{call::error_of, limits::bounded};

/// How long a request without a timeout may take: the default of Kafka's clients.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// The longest timeout, which bounds how long a request holds its connection.
const TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// The leaders that a response names.
pub(super) struct Hints {
    /// `None` if the response needs none.
    cluster: Option<ClusterView>,
    named: Vec<i32>,
}

impl Hints {
    /// Waits a moment for an election to end, if a partition has moved and the response has room for its leader.
    pub(super) async fn new<T>(
        service: &Service,
        context: &RequestContext,
        supports_hints: bool,
        results: &[Result<T, PartitionError>],
    ) -> Self {
        let moved: BTreeSet<_> =
            results.iter().filter_map(|result| Some(result.as_ref().err()?.moved()?.shard)).collect();
        let is_needed = supports_hints && !moved.is_empty();
        let cluster = if is_needed {
            Some(service.kafka().leaders().settled_cluster(context, moved).await)
        } else {
            None
        };
        Self { cluster, named: Vec::new() }
    }

    /// Returns the leader that the client should turn to after an error.
    pub(super) fn leader_after(&mut self, error: &PartitionError) -> Option<Leader> {
        let leader = self.cluster.as_ref()?.partition_leader(error.moved()?)?;
        if !self.named.contains(&leader.broker) {
            self.named.push(leader.broker);
        }
        Some(leader)
    }

    /// Returns the id, host, port and rack of each leader that was named.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = (i32, StrBytes, i32, Option<StrBytes>)> {
        let brokers = self.named.iter().filter_map(|id| self.cluster.as_ref()?.broker(*id));
        let text = StrBytes::from_string;
        brokers
            .cloned()
            .map(move |broker| (broker.id, text(broker.host), broker.port.into(), broker.rack.map(text)))
    }
}

/// Returns how a request names a topic: newer versions give only its id.
pub(super) fn topic_key(name: &TopicName, id: Uuid, is_by_id: bool) -> TopicKey<'_> {
    if is_by_id { TopicKey::Id(id) } else { TopicKey::Name(bounded(name)) }
}

pub(super) fn timeout_of(timeout_ms: i32) -> Duration {
    let timeout =
        u64::try_from(timeout_ms).ok().filter(|timeout_ms| *timeout_ms > 0).map(Duration::from_millis);
    timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX)
}

pub(super) fn code_of(error: &PartitionError) -> i16 {
    let error = match error {
        PartitionError::UnknownPartition => ResponseError::UnknownTopicOrPartition,
        PartitionError::UnknownTopicId => ResponseError::UnknownTopicId,
        // Every client retries this one, with the same sequences. The errors about sequences are fatal in some.
        PartitionError::NotLeader(_) | PartitionError::Overtaking => ResponseError::NotLeaderOrFollower,
        PartitionError::FencedEpoch(_) => ResponseError::FencedLeaderEpoch,
        PartitionError::UnknownEpoch => ResponseError::UnknownLeaderEpoch,
        PartitionError::Repeated | PartitionError::BadAcknowledgement => ResponseError::InvalidRequest,
        PartitionError::NotAcquired | PartitionError::RenewalDisabled => ResponseError::InvalidRecordState,
        PartitionError::OutOfRange => ResponseError::OffsetOutOfRange,
        PartitionError::UnknownQuery => ResponseError::UnsupportedVersion,
        PartitionError::KeepsRecords => ResponseError::PolicyViolation,
        PartitionError::BadBatch { code, .. } => *code,
        PartitionError::TooLarge { .. } => ResponseError::MessageTooLarge,
        PartitionError::BadRecords { fault: RecordFault::NullKey, .. } => ResponseError::InvalidRecord,
        PartitionError::BadRecords { fault: RecordFault::Timestamp, .. } => ResponseError::InvalidTimestamp,
        PartitionError::SequenceGap => ResponseError::OutOfOrderSequenceNumber,
        PartitionError::SequenceTooOld => ResponseError::DuplicateSequenceNumber,
        PartitionError::ProducerUnknown { .. } => ResponseError::UnknownProducerId,
        PartitionError::ProducerFenced => ResponseError::InvalidProducerEpoch,
        PartitionError::Failed(error) => error_of(error),
    };
    error.code()
}

/// Like [`code_of`], for a call that changes nothing. Java's consumer fails on a timeout in a Fetch, and retries this.
pub(super) fn read_code_of(error: &PartitionError) -> i16 {
    let code = code_of(error);
    if code == ResponseError::RequestTimedOut.code() {
        ResponseError::NotLeaderOrFollower.code()
    } else {
        code
    }
}
