//! Turns a `Message` into the frames that deliver it.

use std::borrow::Cow;

use amq_protocol::protocol::basic;
use bytes::{BufMut as _, BytesMut};
use skein_proto::{dead_letter::HEADER_PREFIX, schema::broker::Death};

use crate::{
    Framing, Properties, SHORT_STRING_BYTES_MAX, Table,
    dead_letter::{DEATH, put_deaths, summary_headers},
    encode::{content, method_frame},
    frame::{BASIC, DELIVER},
    published::TOMBSTONE,
    stored::{Stored, field},
    table::{put_entry, put_number, put_short},
    value_body,
};

const DELIVERY_COUNT: &[u8] = b"x-delivery-count";
const STREAM_OFFSET: &[u8] = b"x-stream-offset";

/// The fields of a native message that become short strings, and the headers that carry them if they do not fit one.
const SHORT_FIELDS: [(u8, &[u8]); 6] = [
    (field::KEY, b"skein-key"),
    (field::TOPIC, b"skein-topic"),
    (field::MESSAGE_ID, b"skein-message-id"),
    (field::CORRELATION_ID, b"skein-correlation-id"),
    (field::REPLY_TO, b"skein-reply-to"),
    (field::CONTENT_TYPE, b"skein-content-type"),
];

/// The most bytes of a native message's properties beside the entries of its headers: four short strings, an
/// expiration and a few numbers.
const NATIVE_PROPERTY_BYTES_MAX: usize = 4 * (1 + SHORT_STRING_BYTES_MAX) + 32;

/// The bytes of an entry beside its name and its value: two lengths and a type.
const ENTRY_OVERHEAD_BYTES: usize = 6;

/// A stored message on its way to an AMQP consumer. Every message can be delivered, whoever has published it.
#[derive(Debug, Clone, Copy)]
pub struct Outgoing<'a> {
    stored: Stored<'a>,
    /// Whether the message has properties of AMQP that can be read.
    is_amqp: bool,
    delivery_count: u64,
    stream_offset: Option<u64>,
    queue: &'a str,
}

impl<'a> Outgoing<'a> {
    /// Reads an encoded `Message`, without the tag and the length that it has in a batch.
    #[must_use]
    pub fn of(message: &'a [u8]) -> Self {
        let stored = Stored::of(message);
        let is_amqp = Properties::locate(stored.get(field::AMQP_PROPERTIES)).is_some();
        Self { stored, is_amqp, delivery_count: 0, stream_offset: None, queue: "" }
    }

    /// Names the message's queue, which is the routing key of a native message that has neither a topic nor a key.
    #[must_use]
    pub const fn in_queue(mut self, queue: &'a str) -> Self {
        self.queue = queue;
        self
    }

    /// Sets the header `x-delivery-count` of quorum queues: the number of earlier deliveries. 0 sets none.
    #[must_use]
    pub const fn with_delivery_count(mut self, count: u64) -> Self {
        self.delivery_count = count;
        self
    }

    /// Sets the header `x-stream-offset` of streams.
    #[must_use]
    pub const fn with_stream_offset(mut self, offset: Option<u64>) -> Self {
        self.stream_offset = offset;
        self
    }

    /// Returns the exchange.
    #[must_use]
    pub fn exchange(&self) -> &'a [u8] {
        self.short(field::TOPIC).unwrap_or_default()
    }

    /// Returns the routing key.
    #[must_use]
    pub fn routing_key(&self) -> &'a [u8] {
        match self.short(field::KEY).unwrap_or_default() {
            [] if !self.is_amqp && self.exchange().is_empty() => self.queue.as_bytes(),
            key => key,
        }
    }

    /// Returns the body.
    #[must_use]
    pub fn body(&self) -> &'a [u8] {
        self.stored.get(field::BODY)
    }

    /// Returns `Message.amqp1_sections`, if they count. Nothing has checked them.
    #[doc(hidden)]
    #[must_use]
    pub fn amqp1_sections(&self) -> Option<&'a [u8]> {
        Some(self.stored.get(field::AMQP1_SECTIONS)).filter(|sections| self.is_amqp && !sections.is_empty())
    }

    /// Returns the names and values of `Message.headers`. Of a repeated name, the last counts.
    #[doc(hidden)]
    pub fn native_headers(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        (!self.stored.get(field::HEADERS).is_empty()).then(|| self.stored.headers()).into_iter().flatten()
    }

    /// Returns `Message.deaths`.
    #[doc(hidden)]
    #[must_use]
    pub fn deaths(&self) -> Vec<Death> {
        self.stored.deaths()
    }

    /// Returns the timestamp of a Kafka record.
    #[doc(hidden)]
    #[must_use]
    pub fn record_time_ms(&self) -> Option<u64> {
        self.stored.record_time_ms()
    }

    /// Writes `basic.deliver` with its content.
    pub fn encode_deliver(
        &self,
        out: &mut BytesMut,
        framing: Framing,
        consumer_tag: &str,
        delivery_tag: u64,
        redelivered: bool,
    ) {
        method_frame(out, framing.channel, DELIVER, |out| {
            put_short(out, consumer_tag.as_bytes());
            self.put_arguments(out, delivery_tag, redelivered);
        });
        content(out, framing, &self.properties(framing), &self.delivered_body());
    }

    /// Writes `basic.get-ok` with its content. `message_count` is the number of messages that remain.
    pub fn encode_get_ok(
        &self,
        out: &mut BytesMut,
        framing: Framing,
        delivery_tag: u64,
        redelivered: bool,
        message_count: u32,
    ) {
        method_frame(out, framing.channel, (BASIC, basic::GetOk::METHOD_ID), |out| {
            self.put_arguments(out, delivery_tag, redelivered);
            out.put_u32(message_count);
        });
        content(out, framing, &self.properties(framing), &self.delivered_body());
    }

    /// Returns the property flags and the property list. A native message loses the headers that do not fit the frame.
    #[must_use]
    pub fn properties(&self, framing: Framing) -> Cow<'a, [u8]> {
        let published = self.stored.get(field::AMQP_PROPERTIES);
        if self.is_amqp
            && self.delivery_count == 0
            && self.stream_offset.is_none()
            && !self.stored.has_deaths()
        {
            return Cow::Borrowed(published);
        }
        let mut added = Vec::new();
        let deaths = self.deaths();
        if !deaths.is_empty() {
            put_deaths(&mut added, &deaths);
        }
        summary_headers(&deaths)
            .for_each(|(name, text)| put_entry(&mut added, name.as_bytes(), b'S', text.as_bytes()));
        if self.delivery_count > 0 {
            put_number(
                &mut added,
                DELIVERY_COUNT,
                b'l',
                i64::try_from(self.delivery_count).unwrap_or(i64::MAX),
            );
        }
        if let Some(offset) = self.stream_offset {
            put_number(&mut added, STREAM_OFFSET, b'l', offset.cast_signed());
        }
        let is_replaced = |name: &[u8]| {
            (name == DELIVERY_COUNT && self.delivery_count > 0)
                || (name == STREAM_OFFSET && self.stream_offset.is_some())
                || (name == DEATH && !deaths.is_empty())
                || summary_headers(&deaths).any(|(other, _)| other.as_bytes() == name)
        };
        let Some(properties) = Properties::locate(published) else {
            return Cow::Owned(self.native_properties(framing, added, is_replaced));
        };
        let mut entries = Vec::with_capacity(published.len() + added.len());
        for (name, _, entry) in properties.headers.unwrap_or_default().entries() {
            if !is_replaced(name) {
                entries.extend_from_slice(entry);
            }
        }
        entries.append(&mut added);
        Cow::Owned(Properties { headers: Some(Table(&entries)), ..properties }.to_vec())
    }

    fn native_properties(
        &self,
        framing: Framing,
        mut entries: Vec<u8>,
        is_replaced: impl Fn(&[u8]) -> bool,
    ) -> Vec<u8> {
        let stored = &self.stored;
        let bytes_max = framing.property_bytes_max() - NATIVE_PROPERTY_BYTES_MAX;
        if entries.len() > bytes_max {
            entries.clear();
        }
        let unfit = SHORT_FIELDS.into_iter().filter(|(field, _)| self.short(*field).is_none());
        // `x-death` tells the same.
        let is_hidden = |name: &[u8]| stored.has_deaths() && name.starts_with(HEADER_PREFIX.as_bytes());
        let headers = stored.headers().filter(|(name, _)| !is_hidden(name) && !is_replaced(name));
        let tombstone = stored.is_tombstone.then_some((TOMBSTONE, &b"true"[..]));
        let headers = headers.filter(|(name, _)| !stored.is_tombstone || *name != TOMBSTONE);
        for (name, value) in
            unfit.map(|(field, name)| (name, stored.get(field))).chain(tombstone).chain(headers)
        {
            let bytes = entries.len() + ENTRY_OVERHEAD_BYTES + name.len() + value.len();
            if name.len() <= SHORT_STRING_BYTES_MAX && bytes <= bytes_max {
                put_entry(&mut entries, name, b'S', value);
            }
        }
        let text = |field| self.short(field).filter(|text| !text.is_empty());
        let expiration = (stored.ttl_ms > 0).then(|| stored.ttl_ms.to_string());
        let properties = Properties {
            content_type: text(field::CONTENT_TYPE),
            headers: (!entries.is_empty()).then_some(Table(&entries)),
            delivery_mode: Some(2),
            priority: (stored.priority > 0).then(|| u8::try_from(stored.priority).unwrap_or(u8::MAX)),
            correlation_id: text(field::CORRELATION_ID),
            reply_to: text(field::REPLY_TO),
            expiration: expiration.as_ref().map(String::as_bytes),
            message_id: text(field::MESSAGE_ID),
            timestamp: stored.record_time_s(),
            ..Properties::default()
        };
        properties.to_vec()
    }

    /// Returns the body as AMQP 0-9-1 consumers get it.
    #[doc(hidden)]
    #[must_use]
    pub fn delivered_body(&self) -> Cow<'a, [u8]> {
        let body = self.body();
        let head = self.amqp1_sections().and_then(|sections| value_body::head_of(sections, body.len()));
        head.map_or(Cow::Borrowed(body), |head| [head, body].concat().into())
    }

    fn put_arguments(&self, out: &mut BytesMut, delivery_tag: u64, redelivered: bool) {
        out.put_u64(delivery_tag);
        out.put_u8(redelivered.into());
        put_short(out, self.exchange());
        put_short(out, self.routing_key());
    }

    /// Returns a field if it fits a short string. Many clients fail on one that is not UTF-8, so only those that AMQP
    /// clients have published themselves may be binary.
    fn short(&self, field: u8) -> Option<&'a [u8]> {
        let text = self.stored.get(field);
        (text.len() <= SHORT_STRING_BYTES_MAX && (self.is_amqp || str::from_utf8(text).is_ok()))
            .then_some(text)
    }
}
