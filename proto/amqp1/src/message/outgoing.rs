//! Turns a `Message` into the payload of a transfer.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use skein_amqp::{Field, Framing, Properties};

use super::{annotations::Added, from_091::Converted, retained, returned, sections::HEADER};
use crate::{put, value::Value};

const DELAY: &str = "x-delay";

/// Sections may span frames, so no header has to be left out.
const UNLIMITED: Framing = Framing { channel: 0, frame_max: u32::MAX };

/// A stored message on its way to a consumer. Messages of any protocol can be delivered.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outgoing<'a> {
    /// An encoded `Message`, without the tag and the length that it has in a batch.
    pub stored: &'a [u8],
    /// Its queue, which is the routing key of a native message that has neither a topic nor a key.
    pub queue: &'a str,
    /// The number of earlier attempts.
    pub delivery_count: u32,
    /// How many of those have not failed.
    pub excused_count: u32,
    /// The encoded annotations that its queue's consumers have added.
    pub annotations: Option<&'a BTreeMap<String, Bytes>>,
    /// Whether a consumer may have had it before.
    pub is_redelivered: bool,
    /// Its offset, if it is read from a stream.
    pub stream_offset: Option<u64>,
}

impl Outgoing<'_> {
    /// Appends the sections of the message.
    pub fn encode(&self, out: &mut BytesMut) {
        let message = skein_amqp::Outgoing::of(self.stored).in_queue(self.queue);
        let (encoded, deaths) = (message.properties(UNLIMITED), message.deaths());
        let properties = Properties::parse(&encoded).unwrap_or_default();
        let (mut returned, earlier_failures) = returned::before_death(&message);
        returned.extend(self.annotations.cloned().unwrap_or_default());
        returned.retain(|name, encoded| returned::is_valid(name, encoded));
        let failures = match self.delivery_count.saturating_sub(self.excused_count) {
            0 => earlier_failures,
            own => own,
        };
        self.put_header(out, &properties, failures, !deaths.is_empty() || earlier_failures > 0);
        // A delayed exchange negates the header, but not the retained annotation.
        let past_delay = match properties.headers.unwrap_or_default().get(DELAY.as_bytes()) {
            Some(Field::Integer(ms @ ..0)) => Some(ms),
            _ => None,
        };
        let added = Added {
            texts: [("x-exchange", message.exchange()), ("x-routing-key", message.routing_key())],
            numbers: [
                ("x-stream-offset", self.stream_offset.map(u64::cast_signed)),
                ("x-delivery-count", (self.delivery_count > 0).then_some(self.delivery_count.into())),
                (DELAY, past_delay),
            ],
            deaths: &deaths,
            returned,
        };
        let start = out.len();
        if put_original(out, &message, &added).is_none() {
            out.truncate(start);
            let converted = Converted::new(properties, message.body());
            added.put_section(out, |out| converted.put_annotations(out, |name| added.replaces(name)));
            converted.put_bare(out, message.record_time_ms());
        }
    }

    fn put_header(&self, out: &mut BytesMut, properties: &Properties<'_>, failures: u32, has_died: bool) {
        put::descriptor(out, HEADER);
        put::list(out, |out| {
            put::boolean(out, properties.delivery_mode == Some(2));
            match properties.priority {
                Some(priority) => put::value(out, Value { code: 0x50, payload: &[priority] }),
                None => put::null(out),
            }
            match properties.expiration.and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok()) {
                Some(ttl_ms) => put::uint(out, ttl_ms.try_into().unwrap_or(u32::MAX)),
                None => put::null(out),
            }
            let is_first_acquirer = !self.is_redelivered && self.delivery_count == 0 && !has_died;
            put::boolean(out, is_first_acquirer);
            put::uint(out, failures);
            5
        });
    }
}

/// Writes a message that was published by AMQP 1.0, from its annotations on. After `None`, the output is incomplete.
fn put_original(out: &mut BytesMut, message: &skein_amqp::Outgoing<'_>, added: &Added<'_>) -> Option<()> {
    let (annotations, bare) = retained::split_annotations(message.amqp1_sections()?)?;
    let entries = annotations.map().into_iter().flatten();
    let entries = entries.filter(|(key, _)| !key.text().is_some_and(|name| added.replaces(name)));
    added.put_section(out, |out| {
        entries.fold(0, |count, (key, value)| {
            put::value(out, key);
            put::value(out, value);
            count + 1
        })
    });
    retained::put_bare(out, bare, message.body())
}
