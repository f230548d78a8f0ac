//! Why a message is rejected, or a link, a session or a connection is closed.

use std::fmt;

use fe2o3_amqp_types::definitions::{self, ErrorCondition};
use skein_amqp::{Code, Exception};

/// An error with such a description fits the smallest frame that a peer may ask for.
const DESCRIPTION_BYTES_MAX: usize = 400;

/// An error condition of the specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Condition(pub &'static str);

#[allow(missing_docs, reason = "the specification's names")]
impl Condition {
    pub const INTERNAL_ERROR: Self = Self("amqp:internal-error");
    pub const NOT_FOUND: Self = Self("amqp:not-found");
    pub const UNAUTHORIZED_ACCESS: Self = Self("amqp:unauthorized-access");
    pub const DECODE_ERROR: Self = Self("amqp:decode-error");
    pub const RESOURCE_LIMIT_EXCEEDED: Self = Self("amqp:resource-limit-exceeded");
    pub const NOT_ALLOWED: Self = Self("amqp:not-allowed");
    pub const INVALID_FIELD: Self = Self("amqp:invalid-field");
    pub const NOT_IMPLEMENTED: Self = Self("amqp:not-implemented");
    pub const RESOURCE_LOCKED: Self = Self("amqp:resource-locked");
    pub const PRECONDITION_FAILED: Self = Self("amqp:precondition-failed");
    pub const RESOURCE_DELETED: Self = Self("amqp:resource-deleted");
    pub const ILLEGAL_STATE: Self = Self("amqp:illegal-state");
    pub const CONNECTION_FORCED: Self = Self("amqp:connection:forced");
    pub const FRAMING_ERROR: Self = Self("amqp:connection:framing-error");
    pub const HANDLE_IN_USE: Self = Self("amqp:session:handle-in-use");
    pub const UNATTACHED_HANDLE: Self = Self("amqp:session:unattached-handle");
    pub const TRANSFER_LIMIT_EXCEEDED: Self = Self("amqp:link:transfer-limit-exceeded");
    pub const MESSAGE_SIZE_EXCEEDED: Self = Self("amqp:link:message-size-exceeded");
}

/// An error as AMQP 1.0 reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The kind of error, for programs.
    pub condition: Condition,
    /// The cause, for people.
    pub description: String,
}

impl Error {
    /// Returns an error. Its description may quote a client, so it is truncated and loses its control characters.
    #[must_use]
    pub fn new(condition: Condition, description: impl fmt::Display) -> Self {
        let mut description = description.to_string().replace(char::is_control, "?");
        description.truncate(description.floor_char_boundary(DESCRIPTION_BYTES_MAX));
        Self { condition, description }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.condition.0, self.description)
    }
}

impl std::error::Error for Error {}

impl From<Exception> for Error {
    fn from(exception: Exception) -> Self {
        let condition = match exception.code() {
            Code::ConnectionForced => Condition::CONNECTION_FORCED,
            Code::AccessRefused => Condition::UNAUTHORIZED_ACCESS,
            Code::NotFound | Code::NoRoute | Code::NoConsumers | Code::InvalidPath => Condition::NOT_FOUND,
            Code::ResourceLocked => Condition::RESOURCE_LOCKED,
            Code::PreconditionFailed => Condition::PRECONDITION_FAILED,
            Code::FrameError => Condition::FRAMING_ERROR,
            Code::SyntaxError => Condition::DECODE_ERROR,
            Code::CommandInvalid | Code::ChannelError | Code::UnexpectedFrame => Condition::ILLEGAL_STATE,
            Code::ResourceError | Code::ContentTooLarge => Condition::RESOURCE_LIMIT_EXCEEDED,
            Code::NotAllowed => Condition::NOT_ALLOWED,
            Code::NotImplemented => Condition::NOT_IMPLEMENTED,
            Code::InternalError => Condition::INTERNAL_ERROR,
        };
        Self::new(
            condition,
            exception.text().split_once(" - ").map_or("", |(_code, explanation)| explanation),
        )
    }
}

impl From<Error> for definitions::Error {
    fn from(error: Error) -> Self {
        Self::new(ErrorCondition::Custom(error.condition.0.into()), error.description, None)
    }
}
