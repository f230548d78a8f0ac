//! The parts of a Kafka record that a message has no other place for.

use std::{fmt, iter, str::FromStr, time::SystemTime};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use prost::Message as _;
use skein_proto::broker;

use super::{Message, fingerprint::with_headers};
use crate::{error::MalformedMessage, wire_time::wall_time};

/// The parts of a Kafka record that a [`Message`] cannot express: its timestamp, an empty key, and headers that repeat
/// or are null. It can be written as text, and parsed again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaRecord {
    timestamp_ms: i64,
    has_empty_key: bool,
    headers: Vec<(Bytes, Option<Bytes>)>,
    /// A hash of the key and the headers, as they were received.
    fingerprint: u64,
}

impl KafkaRecord {
    /// Returns the record's timestamp, usually from its producer's clock; `None` if it has none.
    #[must_use]
    pub fn timestamp(&self) -> Option<SystemTime> {
        u64::try_from(self.timestamp_ms).ok().map(wall_time)
    }

    /// Returns the names and values of all headers, in their order. Empty if [`Message::headers`] has the same content.
    #[must_use]
    pub fn headers(&self) -> &[(Bytes, Option<Bytes>)] {
        &self.headers
    }

    pub(super) fn of(wire: broker::KafkaRecord, message: &Message) -> Self {
        Self::from_wire(wire, fingerprint(message))
    }

    /// Returns the record, unless the message's key or headers have changed: Kafka consumers would not see the changes.
    pub(crate) fn wire_for(&self, message: &Message) -> Option<broker::KafkaRecord> {
        (self.fingerprint == fingerprint(message)).then(|| self.to_wire())
    }

    fn from_wire(wire: broker::KafkaRecord, fingerprint: u64) -> Self {
        let broker::KafkaRecord { timestamp_ms, has_empty_key, headers } = wire;
        let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
        Self { timestamp_ms, has_empty_key, headers, fingerprint }
    }

    fn to_wire(&self) -> broker::KafkaRecord {
        let headers =
            self.headers.iter().cloned().map(|(name, value)| broker::KafkaHeader { name, value }).collect();
        broker::KafkaRecord { timestamp_ms: self.timestamp_ms, has_empty_key: self.has_empty_key, headers }
    }
}

impl fmt::Display for KafkaRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.fingerprint.to_be_bytes()[..], &self.to_wire().encode_to_vec()[..]].concat();
        f.write_str(&BASE64_STANDARD.encode(bytes))
    }
}

impl FromStr for KafkaRecord {
    type Err = MalformedMessage;

    fn from_str(text: &str) -> Result<Self, MalformedMessage> {
        let bytes = BASE64_STANDARD.decode(text).map_err(|_| MalformedMessage)?;
        let (fingerprint, encoded) = bytes.split_first_chunk().ok_or(MalformedMessage)?;
        let wire = broker::KafkaRecord::decode(encoded).map_err(|_| MalformedMessage)?;
        Ok(Self::from_wire(wire, u64::from_be_bytes(*fingerprint)))
    }
}

fn fingerprint(message: &Message) -> u64 {
    with_headers(iter::once(&message.key[..]), message)
}
