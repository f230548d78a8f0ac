//! The connection context of one request's handler.

use std::sync::Arc;

use skein_kafka::{ResponseError, StrBytes};
use skein_node_config::KafkaConfig;
use skein_node_service::{Effect, Error, ErrorKind, RequestContext, Service, kafka::Fetcher};
use skein_proto::node::Reason;
use tokio::sync::{Mutex, watch};

use super::ranks::Rank;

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
}

impl Call<'_> {
    /// Resolves when a long poll should end early: another kind of request waits behind it.
    pub(super) async fn hurried(&self) {
        // Cannot fail: the sender is borrowed.
        let _ = self.hurry.subscribe().wait_for(|is_hurried| *is_hurried).await;
    }
}

/// Returns Kafka's error for a failed call about a topic. Never `UNKNOWN_SERVER_ERROR`, after which clients duplicate.
pub(super) fn error_of(error: &Error) -> ResponseError {
    if error.effect() == Effect::Unknown {
        return ResponseError::RequestTimedOut;
    }
    match (error.reason(), error.kind()) {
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
