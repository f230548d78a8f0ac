//! The error of every call. Each listener maps it to its protocol in one place.

use std::{fmt, sync::Arc};

use skein_proto::schema::node::Reason;

/// The longest message. One that repeats the longest names in the commands that it suggests has half as much.
const MESSAGE_BYTES_MAX: usize = 4_096;

/// The bytes kept at each end of a longer message, which hold the cause and the advice.
const END_BYTES: usize = 400;

/// Why a call failed: a kind and a reason for programs, and a sentence that says what to do. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error(Arc<Details>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Details {
    kind: ErrorKind,
    reason: Option<Reason>,
    effect: Effect,
    message: String,
}

/// The class of an error. The values are those of the canonical status codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request is wrong, whatever the state.
    InvalidArgument = 3,
    /// The caller took too long, or its deadline has passed.
    DeadlineExceeded = 4,
    /// Something that the request names does not exist.
    NotFound = 5,
    /// The name is taken.
    AlreadyExists = 6,
    /// The caller may not do this.
    PermissionDenied = 7,
    /// A limit is reached.
    ResourceExhausted = 8,
    /// The state does not allow it.
    FailedPrecondition = 9,
    /// A concurrent change ended the call.
    Aborted = 10,
    /// A position lies beyond the end.
    OutOfRange = 11,
    /// The node does not know the call.
    Unimplemented = 12,
    /// Nodes do not understand each other.
    Internal = 13,
    /// The call may succeed if it is retried.
    Unavailable = 14,
    /// Stored data cannot be read.
    DataLoss = 15,
    /// The caller is not authenticated.
    Unauthenticated = 16,
}

/// The effect of a failed call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing.
    NotApplied,
    /// It may have taken effect, in whole or in part.
    Unknown,
}

impl Error {
    /// Creates an error. Its effect follows from the reason. A message of more than 4 KiB loses its middle.
    pub fn new(kind: ErrorKind, reason: impl Into<Reason>, message: impl Into<String>) -> Self {
        Self::with_reason(kind, reason.into(), message.into())
    }

    fn with_reason(kind: ErrorKind, reason: Reason, message: String) -> Self {
        let is_unknown = matches!(reason, Reason::OutcomeUnknown | Reason::StillOpen);
        let effect = if is_unknown { Effect::Unknown } else { Effect::NotApplied };
        Self(Arc::new(Details { kind, reason: Some(reason), effect, message: shortened(message) }))
    }

    #[doc(hidden)]
    pub fn without_reason(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = shortened(message.into());
        Self(Arc::new(Details { kind, reason: None, effect: Effect::NotApplied, message }))
    }

    /// Marks a refusal of one part of a call, whose other parts may have taken effect.
    #[doc(hidden)]
    pub fn with_unknown_effect(mut self) -> Self {
        Arc::make_mut(&mut self.0).effect = Effect::Unknown;
        self
    }

    #[doc(hidden)]
    pub fn with_message(mut self, message: String) -> Self {
        Arc::make_mut(&mut self.0).message = shortened(message);
        self
    }

    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the machine-readable reason.
    pub fn reason_code(&self) -> Option<Reason> {
        self.0.reason
    }

    /// Like [`Self::reason_code`], as the schema's released type.
    #[deprecated(since = "0.4.0", note = "use `reason_code`")]
    #[allow(
        clippy::useless_conversion,
        reason = "the released type is the live one only until it gains a value"
    )]
    #[inline]
    pub fn reason(&self) -> Option<Reason> {
        self.reason_code().map(Into::into)
    }

    /// Returns the effect of the call.
    pub fn effect(&self) -> Effect {
        self.0.effect
    }

    /// Returns the sentence for people.
    pub fn message(&self) -> &str {
        &self.0.message
    }
}

impl ErrorKind {
    /// Returns the kind of a canonical status code.
    pub fn from_code(code: i32) -> Option<Self> {
        let all = [
            Self::InvalidArgument,
            Self::DeadlineExceeded,
            Self::NotFound,
            Self::AlreadyExists,
            Self::PermissionDenied,
            Self::ResourceExhausted,
            Self::FailedPrecondition,
            Self::Aborted,
            Self::OutOfRange,
            Self::Unimplemented,
            Self::Internal,
            Self::Unavailable,
            Self::DataLoss,
            Self::Unauthenticated,
        ];
        all.into_iter().find(|kind| *kind as i32 == code)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.message())
    }
}

impl std::error::Error for Error {}

/// Leaves out the middle of a message that quotes a long part of a request.
fn shortened(message: String) -> String {
    if message.len() <= MESSAGE_BYTES_MAX {
        return message;
    }
    let (head, tail) =
        (message.floor_char_boundary(END_BYTES), message.ceil_char_boundary(message.len() - END_BYTES));
    format!("{}...{}", &message[..head], &message[tail..])
}
