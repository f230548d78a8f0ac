//! The error of `try_send`, the only one that returns the message to the caller.

use crate::{error::SendError, message::Message};

/// The producer did not accept a message. It was certainly not published.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TrySendError {
    /// The window is full of unconfirmed messages.
    #[error("the producer's window is full; wait for confirms")]
    Full(Box<Message>),
    /// The message will never be accepted.
    #[error(transparent)]
    Refused(#[from] SendError),
}

impl TrySendError {
    /// Whether the same message may be accepted a moment later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Full(_))
    }
}
