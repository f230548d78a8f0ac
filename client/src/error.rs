//! Errors, one type per operation. Each distinguishes a definite failure from an unknown outcome.

use std::time::Duration;

use skein_proto::{broker::Reason, ids::Offset};
use tonic::Status;

pub use crate::cause::Cause;
pub(crate) use crate::cause::reason_of;

/// No node could be reached or accepted the client, or it is not clear which cluster is meant.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No server was given.
    #[error("no server was given; name at least one as host:port")]
    NoServers,
    /// A server is not given as `host:port`.
    #[error("\"{address}\" is not an address; write host:port")]
    InvalidAddress {
        /// The address that was given.
        address: String,
    },
    /// None of the servers answered.
    #[error("none of {} answered; is the cluster running? The last one said: {cause}", servers.join(", "))]
    NoneAnswered {
        /// The addresses that were tried.
        servers: Vec<String>,
        /// The error from the last server.
        cause: Cause,
    },
    /// The servers do not all belong to one cluster.
    #[error(
        "{} belongs to cluster {:?}, and {} to cluster {:?}; give servers of one cluster only",
        servers[0], cluster_ids[0], servers[1], cluster_ids[1]
    )]
    DifferentClusters {
        /// Two servers that differ.
        servers: [String; 2],
        /// The ids of their clusters.
        cluster_ids: [String; 2],
    },
    /// A server is reachable, but TLS, the login, the namespace or a quota prevents the connection.
    #[error("{cause}")]
    Refused {
        /// The server.
        server: String,
        /// The cause of the refusal.
        cause: Cause,
    },
    /// The settings for TLS, the credentials or the namespace cannot be used. No server was asked.
    #[error("{0}")]
    InvalidSettings(String),
}

impl ConnectError {
    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::NoneAnswered { cause, .. } | Self::Refused { cause, .. } => cause.reason,
            Self::DifferentClusters { .. } => Reason::WrongCluster,
            Self::NoServers | Self::InvalidAddress { .. } | Self::InvalidSettings(_) => Reason::Unspecified,
        }
    }
}

/// Declares an error type with the two failure outcomes, so that no operation can omit one of them.
macro_rules! two_outcomes {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
        pub enum $name {
            /// It certainly did not happen.
            #[error("{0}")]
            NotAccepted(Cause),
            /// It may have happened, or may still happen.
            #[error("it is unknown whether it happened: {0}")]
            OutcomeUnknown(Cause),
        }

        impl $name {
            /// Returns the error from the node or the connection.
            #[must_use]
            pub fn cause(&self) -> &Cause {
                match self {
                    Self::NotAccepted(cause) | Self::OutcomeUnknown(cause) => cause,
                }
            }

            /// Returns the reason, for programs to decide by.
            #[must_use]
            pub fn reason(&self) -> Reason {
                self.cause().reason
            }

            /// Whether the same call may succeed a moment later. After [`Self::OutcomeUnknown`], the retry may make it
            /// happen twice, unless the operation can be repeated safely.
            #[must_use]
            pub fn is_retryable(&self) -> bool {
                self.cause().is_retryable()
            }
        }
    };
}

two_outcomes! {
    /// A call to the cluster failed.
    Error
}

two_outcomes! {
    /// A message was not confirmed.
    ConfirmError
}

impl Error {
    pub(crate) fn from_cause(cause: Cause) -> Self {
        if cause.is_certainly_not_done() { Self::NotAccepted(cause) } else { Self::OutcomeUnknown(cause) }
    }

    pub(crate) fn from_status(status: &Status) -> Self {
        Self::from_cause(Cause::from_status(status))
    }
}

/// The producer did not accept a message. It was certainly not published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The message is larger than the cluster accepts.
    #[error(
        "the message has {bytes} bytes, and {bytes_max} are allowed; send a smaller body or a reference to it"
    )]
    TooLarge {
        /// The size of the encoded message.
        bytes: usize,
        /// The largest size that is allowed.
        bytes_max: usize,
    },
    /// A numeric property of the message is too high. Nodes would refuse the message together with its whole batch.
    #[error("the message has {field} {value}, and {value_max} is the most (INVALID_PROPERTY)")]
    TooHigh {
        /// The property: `ttl_ms`, `delay_ms` or `priority`.
        field: &'static str,
        /// Its value.
        value: u64,
        /// The highest value that is allowed.
        value_max: u64,
    },
    /// The producer was closed.
    #[error("the producer is closed; build another one")]
    Closed,
    /// The producer has ended, because the cluster refused its credentials, its permission or its namespace.
    #[error("{0}")]
    Denied(Cause),
}

impl SendError {
    /// Returns the reason, for programs to decide by: the one that a node would have given.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::TooLarge { .. } => Reason::MessageTooLarge,
            Self::TooHigh { .. } => Reason::InvalidProperty,
            Self::Closed => Reason::Unspecified,
            Self::Denied(cause) => cause.reason,
        }
    }
}

/// An ack, nack or extension did not take effect, or may not have. Settling again does not help: the message is
/// delivered again if necessary.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettleError {
    /// It certainly did not take effect: the lease ended, or the stream that delivered the message did. The message is
    /// delivered again.
    #[error("the lease is lost, the message is delivered again: {0}")]
    LeaseLost(Cause),
    /// It certainly did not take effect: the node refused it.
    #[error("{0}")]
    NotAccepted(Cause),
    /// The stream ended before the answer came, and no later stream gave one. Either it took effect, or the message is
    /// delivered again.
    #[error("it is unknown whether it took effect: {0}")]
    OutcomeUnknown(Cause),
}

impl SettleError {
    /// Returns the error from the node or the connection.
    #[must_use]
    pub fn cause(&self) -> &Cause {
        match self {
            Self::LeaseLost(cause) | Self::NotAccepted(cause) | Self::OutcomeUnknown(cause) => cause,
        }
    }

    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        self.cause().reason
    }
}

/// A transaction was not committed, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// It had no effect: it was refused, or the cluster could not be reached.
    #[error("{0}")]
    NotAccepted(Cause),
    /// It had no effect, because a message that it acks is already acked, dead or deleted.
    #[error("{0}")]
    AlreadyProcessed(Cause),
    /// All of it or none of it takes effect. Repeating it is safe if it acks a message.
    #[error("it is unknown whether the transaction is committed: {0}")]
    OutcomeUnknown(Cause),
}

impl TransactionError {
    /// Returns the error from the node or the connection.
    #[must_use]
    pub fn cause(&self) -> &Cause {
        match self {
            Self::NotAccepted(cause) | Self::AlreadyProcessed(cause) | Self::OutcomeUnknown(cause) => cause,
        }
    }

    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        self.cause().reason
    }

    /// Whether the same transaction may succeed a moment later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.cause().is_retryable()
    }
}

/// A consumer has failed permanently. It retries transient errors internally.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// The node refused the subscription, for example because the queue was deleted.
    #[error("{0}")]
    NotAccepted(Cause),
    /// A message arrived that cannot be read.
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
}

impl ConsumeError {
    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::NotAccepted(cause) => cause.reason,
            Self::Malformed(_) => Reason::MalformedMessage,
        }
    }
}

/// Not all dead letters were moved. The others are still in the dead-letter queue, and moving them again is safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RedriveError {
    /// The target is the dead-letter queue itself.
    #[error("{queue} cannot be redriven to itself; name another queue")]
    ToItself {
        /// The dead-letter queue.
        queue: String,
    },
    /// A queue could not be looked up, or the cluster did not carry out the call.
    #[error(transparent)]
    NotSeen(#[from] Error),
    /// No longer occurs: a redrive does not consume the dead-letter queue.
    #[error(transparent)]
    NotConsumed(#[from] ConsumeError),
    /// The target queue did not confirm a message.
    #[error("the message at offset {offset} could not be moved to {to}: {error}")]
    NotMoved {
        /// The message's offset in the dead-letter queue.
        offset: Offset,
        /// The target queue.
        to: String,
        /// Why the message was not confirmed.
        error: Error,
    },
}

impl RedriveError {
    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::ToItself { .. } => Reason::Unspecified,
            Self::NotSeen(error) | Self::NotMoved { error, .. } => error.reason(),
            Self::NotConsumed(error) => error.reason(),
        }
    }

    /// Whether redriving again may succeed a moment later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotSeen(error) | Self::NotMoved { error, .. } => error.is_retryable(),
            Self::ToItself { .. } | Self::NotConsumed(_) => false,
        }
    }
}

/// A request was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was not stored, or may not have been; or there is no reply queue.
    #[error(transparent)]
    NotSent(#[from] Error),
    /// No answer came in time. The request may have been handled anyway, or may still be if it has not expired.
    #[error("no answer came within {timeout:?}; see whether anybody serves the queue")]
    TimedOut {
        /// How long the requester waited.
        timeout: Duration,
    },
    /// The maximum number of requests is waiting for answers already.
    #[error("{max} requests wait for their answer, all that may; wait for some")]
    TooMany {
        /// The maximum.
        max: usize,
    },
    /// Another request with the same correlation id waits for its answer.
    #[error("another request with the correlation id {correlation_id:?} waits for its answer; leave it out")]
    SameCorrelationId {
        /// The id.
        correlation_id: String,
    },
    /// Answers cannot be read any more, for example because the reply queue was deleted.
    #[error("the reply queue cannot be read any more; make another requester")]
    NotRead,
    /// Answers cannot be read, because TLS, the login or a permission fails. The request may have been handled.
    #[error("the reply queue cannot be read: {0}")]
    Refused(Cause),
}

impl RequestError {
    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::NotSent(error) => error.reason(),
            Self::Refused(cause) => cause.reason,
            _ => Reason::Unspecified,
        }
    }

    /// Whether asking again may succeed a moment later. The request may then be handled twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotSent(error) => error.is_retryable(),
            Self::TimedOut { .. } | Self::TooMany { .. } => true,
            Self::SameCorrelationId { .. } | Self::NotRead | Self::Refused(_) => false,
        }
    }
}

/// A server stopped answering requests, or a worker stopped processing messages.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The requests cannot be read.
    #[error("requests cannot be read: {0}")]
    NotConsumed(#[from] ConsumeError),
    /// The queue cannot be looked up.
    #[error(transparent)]
    NotReached(#[from] Error),
}

impl ServeError {
    /// Returns the reason, for programs to decide by.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::NotConsumed(error) => error.reason(),
            Self::NotReached(error) => error.reason(),
        }
    }

    /// Whether serving again may succeed a moment later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotReached(error) => error.is_retryable(),
            Self::NotConsumed(_) => false,
        }
    }
}

/// Bytes that should be a message cannot be read as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a stored message cannot be read; it was written by something that does not speak this protocol")]
pub struct MalformedMessage;

#[cfg(test)]
mod tests {
    use skein_proto::REASON_TRAILER;
    use tonic::{Code, metadata::MetadataMap};

    use super::*;

    fn status(code: Code, reason: Option<Reason>) -> Status {
        let mut trailers = MetadataMap::new();
        if let Some(reason) = reason {
            trailers.insert(REASON_TRAILER, reason.as_str_name().parse().unwrap());
        }
        Status::with_metadata(code, "a sentence", trailers)
    }

    #[test]
    fn statuses_tell_not_accepted_from_unknown() {
        let not_accepted = [
            (Code::NotFound, Some(Reason::QueueNotFound)),
            (Code::InvalidArgument, None),
            (Code::Unavailable, Some(Reason::NoLeader)),
            (Code::ResourceExhausted, Some(Reason::OverBudget)),
            (Code::ResourceExhausted, Some(Reason::DiskFull)),
        ];
        for (code, reason) in not_accepted {
            let error = Error::from_status(&status(code, reason));
            assert!(matches!(error, Error::NotAccepted(_)), "{code:?} {reason:?}");
            assert_eq!(error.reason(), reason.unwrap_or_default());
        }
        let unknown = [
            (Code::Unavailable, None),
            (Code::Unavailable, Some(Reason::OutcomeUnknown)),
            (Code::DeadlineExceeded, None),
            (Code::Internal, None),
            (Code::OutOfRange, None),
        ];
        for (code, reason) in unknown {
            let error = Error::from_status(&status(code, reason));
            assert!(matches!(error, Error::OutcomeUnknown(_)), "{code:?} {reason:?}");
        }
    }

    #[test]
    fn only_transient_errors_are_retryable() {
        assert!(Error::from_status(&status(Code::Unavailable, Some(Reason::NoLeader))).is_retryable());
        assert!(Error::from_status(&status(Code::Unavailable, None)).is_retryable());
        assert!(Error::from_status(&status(Code::ResourceExhausted, Some(Reason::DiskFull))).is_retryable());
        assert!(Error::from_status(&status(Code::Aborted, Some(Reason::Busy))).is_retryable());
        for reason in
            [Reason::QueueNotFound, Reason::QueueFull, Reason::InvalidProperty, Reason::InvalidPosition]
        {
            let error = Error::from_status(&status(Code::ResourceExhausted, Some(reason)));
            assert!(!error.is_retryable(), "{reason:?}");
        }
        assert!(!Error::from_status(&status(Code::InvalidArgument, None)).is_retryable());
    }

    #[test]
    fn a_cause_shows_its_sentence_and_reason() {
        let cause = Cause::from_status(&status(Code::NotFound, Some(Reason::QueueNotFound)));
        assert_eq!(cause.to_string(), "a sentence (QUEUE_NOT_FOUND)");
    }
}
