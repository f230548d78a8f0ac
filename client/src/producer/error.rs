//! The one error that hands a message back.

use crate::{error::SendError, message::Message};

/// The producer did not take a message right now. It was certainly not published.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TrySendError {
    /// The window is full of unconfirmed messages.
    #[error("the producer's window is full; wait for confirms")]
    Full(Box<Message>),
    /// The message will never be taken.
    #[error(transparent)]
    Refused(#[from] SendError),
}

impl TrySendError {
    /// Whether the same message may be taken a moment later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Full(_))
    }
}
