//! The frames that settle messages.

use bytes::BytesMut;

use super::{AMQP, composite, flag, framed, uint};
use crate::{put, value::Value};

/// The annotation with the time at which a returned message is delivered again.
const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// A received frame with the state of some deliveries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disposition {
    /// Whether it comes from the receiver of the messages.
    pub is_receiver: bool,
    /// The first delivery id.
    pub first: u32,
    /// The last delivery id, which may have wrapped around.
    pub last: u32,
    /// Whether its sender has forgotten the deliveries.
    pub is_settled: bool,
    /// `None` while the deliveries have no outcome.
    pub outcome: Option<Outcome>,
}

/// The end of a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The message was stored or processed.
    Accepted,
    /// The message is invalid, with the error's condition and description, if there is one.
    Rejected(String),
    /// The message was not acted upon.
    Released,
    /// The message is returned.
    Modified {
        /// Whether the delivery counts as a failed attempt.
        is_failed: bool,
        /// Whether the receiver must not get the message again.
        is_undeliverable: bool,
        /// When to deliver it again, in milliseconds since the Unix epoch.
        delivery_time_ms: Option<i64>,
        /// The other annotations that are texts or integers, for people.
        annotations: String,
        /// The keys and values of all other annotations, encoded in turn.
        entries: Vec<u8>,
    },
    /// The state of a transaction, or an unknown one.
    Unsupported,
}

impl Disposition {
    pub(super) fn decode(fields: Value<'_>) -> Option<Self> {
        let [role, first, last, settled, state] = fields.fields()?;
        let outcome = match composite(state) {
            None if state.is_null() => None,
            Some((0x23, _)) => None,
            Some((0x24, _)) => Some(Outcome::Accepted),
            Some((0x25, fields)) => Some(Outcome::Rejected(error_text(fields).unwrap_or_default())),
            Some((0x26, _)) => Some(Outcome::Released),
            Some((0x27, fields)) => Some(modified(fields)?),
            _ => Some(Outcome::Unsupported),
        };
        let (first, last) = (uint(first)?, uint(if last.is_null() { first } else { last })?);
        Some(Self { is_receiver: role.boolean()?, first, last, is_settled: flag(settled)?, outcome })
    }

    /// Writes the frame by which a receiver accepts and settles some deliveries.
    pub fn encode_accepted(out: &mut BytesMut, channel: u16, first: u32, last: u32) {
        framed(out, AMQP, channel, |out| {
            put::descriptor(out, 0x15);
            put::list(out, |out| {
                put::boolean(out, true);
                put::uint(out, first);
                put::uint(out, last);
                put::boolean(out, true);
                put::descriptor(out, 0x24);
                put::value(out, Value { code: 0x45, payload: &[] });
                5
            });
        });
    }
}

fn error_text(rejected: Value<'_>) -> Option<String> {
    let [error] = rejected.fields()?;
    let texts: Vec<_> = error.described()?.1.fields::<2>()?.into_iter().filter_map(Value::text).collect();
    Some(texts.join(": "))
}

fn modified(fields: Value<'_>) -> Option<Outcome> {
    let [failed, undeliverable, annotations] = fields.fields()?;
    let entries = annotations.map().into_iter().flatten().filter_map(|(key, value)| {
        let value = value.text().map(str::to_owned).or_else(|| Some(value.integer()?.to_string()))?;
        Some(format!("{}: {value}", key.text().filter(|key| *key != DELIVERY_TIME)?))
    });
    let mut encoded = BytesMut::new();
    for (key, value) in
        annotations.map().into_iter().flatten().filter(|(key, _)| key.text() != Some(DELIVERY_TIME))
    {
        put::value(&mut encoded, key);
        put::value(&mut encoded, value);
    }
    Some(Outcome::Modified {
        is_failed: flag(failed)?,
        is_undeliverable: flag(undeliverable)?,
        delivery_time_ms: annotations.get(DELIVERY_TIME).and_then(|time| time.timestamp().or(time.integer())),
        annotations: entries.collect::<Vec<_>>().join(", "),
        entries: encoded.to_vec(),
    })
}
