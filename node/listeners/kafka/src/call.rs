//! The connection context of one request's handler.

use std::{sync::Arc, time::Duration};

use kafka_protocol::protocol::Encodable;
use skein_kafka::{ResponseError, StrBytes, messages::describe_configs_response::DescribeConfigsResult};
use skein_node_config::KafkaConfig;
use skein_node_service::{Effect, Error, ErrorKind, RequestContext, Service, kafka::Fetcher};
use skein_proto::schema::node::Reason;
use tokio::{
    sync::{Mutex, watch},
    time,
};

use super::{memory::AnswerCharge, ranks::Rank};

/// The largest structure in an answer, such as a configuration with its synonym, in memory.
const ELEMENT_BYTES: usize = 256;

/// How long a long poll goes on once its memory is wanted. Without that, idle consumers would wake each other for ever.
const YIELD_AFTER: Duration = Duration::from_millis(100);

/// The most partitions of one answer that get a message beside their error code.
const MESSAGES_MAX: usize = 1_000;

/// One request of a client that has logged in.
pub(super) struct Call<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) context: &'a RequestContext,
    pub(super) config: &'a KafkaConfig,
    pub(super) fetcher: &'a Mutex<Fetcher>,
    pub(super) rank: &'a Rank<'a>,
    /// The version of the request, and of its response.
    pub(super) version: i16,
    pub(super) client_id: StrBytes,
    pub(super) hurry: &'a watch::Sender<bool>,
    pub(super) charge: &'a AnswerCharge<'a>,
}

/// Makes the messages for the failed partitions of one answer.
#[derive(Default)]
pub(super) struct Messages {
    count: usize,
}

impl Call<'_> {
    /// Resolves when a long poll should end early: another kind of request waits behind it, or for its memory.
    pub(super) async fn hurried(&self) {
        let mut hurry = self.hurry.subscribe();
        tokio::select! {
            biased;
            // Cannot fail: the sender is borrowed.
            _ = hurry.wait_for(|is_hurried| *is_hurried) => {}
            () = async {
                self.charge.wanted().await;
                time::sleep(YIELD_AFTER).await;
            } => {}
        }
    }

    /// Charges for what the node's state adds to an answer: so many structures, with these bytes of text. Handlers call
    /// it before they build such a part or, if it is small, before they build the next one.
    pub(super) async fn charge(&self, elements: usize, text_bytes: usize) {
        // The text is there once more when the answer is encoded.
        self.charge.grow(elements * ELEMENT_BYTES + 2 * text_bytes).await;
    }

    /// Like [`Self::charge`], for a part that has been built.
    pub(super) async fn charge_for(&self, elements: usize, part: &(impl Encodable + Sync)) {
        self.charge(elements, part.compute_size(self.version).unwrap_or_default()).await;
    }

    /// Charges for a description, and returns whether there was memory for it. Its texts are mostly constants.
    pub(super) async fn try_charge_for(&self, described: &DescribeConfigsResult) -> bool {
        let synonyms: usize = described.configs.iter().map(|entry| size_of_val(&entry.synonyms[..])).sum();
        let encoded = described.compute_size(self.version).unwrap_or_default();
        self.charge.try_grow(size_of_val(&described.configs[..]) + synonyms + encoded).await
    }
}

impl Messages {
    pub(super) fn of(&mut self, error: &impl ToString) -> Option<StrBytes> {
        self.count += 1;
        (self.count <= MESSAGES_MAX).then(|| StrBytes::from_string(error.to_string()))
    }
}

/// Returns Kafka's error for a failed call about a topic. Never `UNKNOWN_SERVER_ERROR`, after which clients duplicate.
pub(super) fn error_of(error: &Error) -> ResponseError {
    if error.effect() == Effect::Unknown {
        return ResponseError::RequestTimedOut;
    }
    match (error.reason_code(), error.kind()) {
        (Some(Reason::DiskFull | Reason::MessageDamaged), _) | (_, ErrorKind::DataLoss) => {
            ResponseError::KafkaStorageError
        }
        (Some(Reason::NoLeader | Reason::NotLeader | Reason::ShuttingDown), _) => {
            ResponseError::NotLeaderOrFollower
        }
        (Some(Reason::MessageTooLarge | Reason::BatchTooLarge), _) => ResponseError::MessageTooLarge,
        (Some(Reason::InvalidName), _) => ResponseError::InvalidTopicException,
        (Some(Reason::InvalidSetting), _) => ResponseError::InvalidConfig,
        (Some(Reason::QuotaExceeded | Reason::QueueFull), _) | (_, ErrorKind::FailedPrecondition) => {
            ResponseError::PolicyViolation
        }
        (_, ErrorKind::NotFound) => ResponseError::UnknownTopicOrPartition,
        (_, ErrorKind::AlreadyExists) => ResponseError::TopicAlreadyExists,
        (_, ErrorKind::PermissionDenied | ErrorKind::Unauthenticated) => {
            ResponseError::TopicAuthorizationFailed
        }
        (_, ErrorKind::InvalidArgument) => ResponseError::InvalidRequest,
        (_, ErrorKind::OutOfRange) => ResponseError::OffsetOutOfRange,
        _ => ResponseError::RequestTimedOut,
    }
}
