//! Why a connection ends.

use std::io;

use skein_kafka::{DecodeError, EncodeError};

use super::limits::{PRODUCE_BYTES_MAX, REQUEST_BYTES_MAX};

/// Why a connection ends. It displays as the sentence for the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum Closing {
    #[error("the client has gone, or was idle for long")]
    Ended,
    #[error("this node speaks only TLS; set security.protocol to SASL_SSL or SSL, with its certificate's CA")]
    LacksTls,
    #[error("the client speaks TLS, and this node has no [tls]; set security.protocol to PLAINTEXT")]
    SpeaksTls,
    #[error(
        "a request claims {0} bytes; a Produce may have {PRODUCE_BYTES_MAX} and any other {REQUEST_BYTES_MAX}, if this \
         is a Kafka client at all"
    )]
    FrameLength(i32),
    #[error(transparent)]
    Undecodable(#[from] DecodeError),
    #[error("a response cannot be encoded: {0}")]
    Unencodable(#[from] EncodeError),
    #[error("{0}")]
    Refused(String),
    #[error("a Produce with acks=0 has failed with the error code {0}")]
    Unacknowledged(i16),
    #[error("an EndTxn has arrived after its producer moved to a newer connection")]
    Superseded,
    #[error("the client takes too long to log in, to send a request or to read a response")]
    Stalled,
    #[error("the node has no memory left for large requests and responses")]
    OverBudget,
    #[error("an answer would take more than the node's memory for answers; ask for less at a time")]
    AnswerTooLarge,
    #[error("the client does not read its records, and limits.delivery_bytes_max is used up")]
    Evicted,
}

impl From<io::Error> for Closing {
    fn from(_: io::Error) -> Self {
        Self::Ended
    }
}
