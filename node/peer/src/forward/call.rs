//! How a forwarded call begins and ends.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use skein_node_env::clock::millis;
use skein_proto::schema::peer::{ForwardEnd, ForwardOpen};

/// The longest text of a failure, in bytes. It may quote the client's input.
const MESSAGE_BYTES_MAX: usize = 8 << 10;

/// The target of a forwarded call, and the client on whose behalf it is made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallHeader {
    /// The method of the client API, such as `Broker/Send`.
    pub method: String,
    /// The client's principal; `None` if it is anonymous.
    pub principal: Option<String>,
    /// Where the client connects from.
    pub remote_addr: Option<SocketAddr>,
    /// The time until the client's deadline.
    pub timeout: Option<Duration>,
    /// Whether the call moves dead letters.
    pub dead_letter: bool,
}

/// The leader's refusal of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// A gRPC status code.
    pub code: i32,
    /// The name of the reason; empty if there is none.
    pub reason: String,
    /// The text for people.
    pub message: String,
}

/// Why a forwarded call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The call never left this node.
    #[error("the leader is unreachable")]
    Unreachable,
    /// The connection broke, and the outcome is unknown.
    #[error("{0}")]
    Broken(String),
    /// The leader answered with an error.
    #[error("{}", .0.message)]
    Refused(Failure),
}

/// The next event on a call.
#[derive(Debug, PartialEq, Eq)]
pub enum CallEvent {
    /// A message.
    Message(Bytes),
    /// This many bytes wait at the other end, and are sent once they are granted.
    Announced(usize),
    /// No further messages follow.
    End,
}

impl From<CallHeader> for ForwardOpen {
    fn from(header: CallHeader) -> Self {
        Self {
            method: header.method,
            principal: header.principal.unwrap_or_default(),
            remote_address: header.remote_addr.map(|address| address.to_string()).unwrap_or_default(),
            timeout_ms: header.timeout.map_or(0, |timeout| millis(timeout).max(1)),
            dead_letter: header.dead_letter,
        }
    }
}

impl From<ForwardOpen> for CallHeader {
    fn from(open: ForwardOpen) -> Self {
        Self {
            method: open.method,
            principal: Some(open.principal).filter(|name| !name.is_empty()),
            remote_addr: open.remote_address.parse().ok(),
            timeout: (open.timeout_ms > 0).then(|| Duration::from_millis(open.timeout_ms)),
            dead_letter: open.dead_letter,
        }
    }
}

pub(super) fn end_to_wire(outcome: Result<(), Failure>) -> ForwardEnd {
    let Err(Failure { code, reason, mut message }) = outcome else { return ForwardEnd::default() };
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    ForwardEnd { code, reason, message }
}

pub(super) fn end_from_wire(ForwardEnd { code, reason, message }: ForwardEnd) -> Result<(), ForwardError> {
    if code == 0 { Ok(()) } else { Err(ForwardError::Refused(Failure { code, reason, message })) }
}
