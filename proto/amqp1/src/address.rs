//! RabbitMQ's addresses of sources and targets.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use skein_amqp::SHORT_STRING_BYTES_MAX;

use crate::{Condition, Error};

/// The address of the links that carry management requests and their responses.
pub const MANAGEMENT: &str = "/management";

/// All but the unreserved characters of RFC 3986.
pub const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// An exchange and a routing key. A queue is a key of the default exchange, whose name is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The exchange.
    pub exchange: String,
    /// The routing key.
    pub key: String,
}

impl Address {
    /// Reads `/exchanges/NAME`, `/exchanges/NAME/KEY`, `/queues/NAME`, or the bare name of a queue.
    ///
    /// # Errors
    /// If the address has another form.
    pub fn parse(address: &str) -> Result<Self, Error> {
        let decode = |part| percent_decode_str(part).decode_utf8().ok().map(String::from);
        let unslash = |part: &str| (!part.is_empty()).then(|| part.replace("%2F", "/"));
        let mut parts = address.split('/');
        let (exchange, key) = match std::array::from_fn(|_| parts.next()) {
            [Some(""), Some("queues"), Some(queue), None, _] if !queue.is_empty() => {
                (decode(""), decode(queue))
            }
            [Some(""), Some("exchanges"), Some(name), key, None] if !["", "amq.default"].contains(&name) => {
                (decode(name), decode(key.unwrap_or_default()))
            }
            // Of RabbitMQ's deprecated forms, those that name their destination. They declare no queue here.
            [Some(""), Some("queue"), Some(queue), None, _]
            | [Some(""), Some("amq"), Some("queue"), Some(queue), None] => (decode(""), unslash(queue)),
            [Some(""), Some("exchange"), Some(name), Some(key), None] => (unslash(name), unslash(key)),
            [Some(""), Some("topic"), Some(key), None, _] => (decode("amq.topic"), unslash(key)),
            [Some(""), ..] => (None, None),
            _ => (decode(""), Some(address.to_owned())),
        };
        let parts =
            exchange.zip(key).filter(|(name, key)| name.len().max(key.len()) <= SHORT_STRING_BYTES_MAX);
        parts.map(|(exchange, key)| Self { exchange, key }).ok_or_else(|| {
            let forms =
                "/queues/NAME or /exchanges/NAME/KEY, with percent-encoded parts of at most 255 bytes";
            Error::new(
                Condition::INVALID_FIELD,
                format_args!("bad address: expected {forms}, got '{address}'"),
            )
        })
    }

    /// Returns the queue that this names, if it names no exchange.
    #[must_use]
    pub fn queue(&self) -> Option<&str> {
        self.exchange.is_empty().then_some(&self.key)
    }
}

/// Returns the address of a queue.
#[must_use]
pub fn of_queue(name: impl AsRef<[u8]>) -> String {
    format!("/queues/{}", percent_encode(name.as_ref(), ESCAPED))
}
