//! Converts the properties and the body of an AMQP 0-9-1 message to sections, as RabbitMQ does.

use bytes::{BufMut as _, BytesMut};
use skein_amqp::{Field, Properties, Table};
use uuid::Uuid;

use super::{
    returned::is_annotation_name,
    sections::{APPLICATION_PROPERTIES, DATA, PROPERTIES, Sections},
    to_091::{CC, ENCODED_BODY, TYPE},
};
use crate::{address, put, value::Value};

/// Tables and arrays below this depth become null, so that the message passes [`Sections::parse`].
const DEPTH_MAX: usize = 30;

/// A value with the letter of its type.
type Typed<'a> = (u8, Field<'a>);

/// A message of any other protocol, in the form that AMQP 0-9-1 consumers get.
pub(super) struct Converted<'a> {
    properties: Properties<'a>,
    headers: Vec<(&'a str, Typed<'a>)>,
    body: &'a [u8],
    is_body_encoded: bool,
}

impl<'a> Converted<'a> {
    pub(super) fn new(properties: Properties<'a>, body: &'a [u8]) -> Self {
        let is_body_encoded = properties.kind == Some(ENCODED_BODY)
            && Sections::parse(body).is_ok_and(|sections| sections.first >= DATA);
        let kind = properties.kind.map(|kind| (TYPE, (b'S', Field::Text(kind))));
        let headers = named(properties.headers.unwrap_or_default())
            .map(|(name, value)| (if name == "CC" && value.0 == b'A' { CC } else { name }, value));
        Self { properties, headers: distinct(kind.into_iter().chain(headers)), body, is_body_encoded }
    }

    /// Writes the entries of the message annotations, and returns their number.
    pub(super) fn put_annotations(&self, out: &mut BytesMut, is_replaced: impl Fn(&str) -> bool) -> u32 {
        let annotations =
            self.headers.iter().filter(|(name, _)| is_annotation_name(name) && !is_replaced(name));
        put_entries(out, annotations, put::symbol, DEPTH_MAX)
    }

    /// Writes the bare message. `time_ms` replaces the timestamp, which has whole seconds.
    pub(super) fn put_bare(&self, out: &mut BytesMut, time_ms: Option<u64>) {
        self.put_properties(out, time_ms);
        let is_simple = |field: &Field<'_>| !matches!(field, Field::Array(_) | Field::Table(_));
        let mut application = self
            .headers
            .iter()
            .filter(|(name, (_, field))| !is_annotation_name(name) && is_simple(field))
            .peekable();
        if application.peek().is_some() {
            put::descriptor(out, APPLICATION_PROPERTIES);
            put::map(out, |out| put_entries(out, application, put::string, 0));
        }
        if self.is_body_encoded {
            out.put_slice(self.body);
        } else {
            put::descriptor(out, DATA);
            put::binary(out, self.body);
        }
    }

    fn put_properties(&self, out: &mut BytesMut, time_ms: Option<u64>) {
        let given = &self.properties;
        let of = |code| move |payload| Value { code, payload };
        let symbol = |name: Option<&'a [u8]>| name.filter(|name| name.is_ascii());
        let uuids = [given.message_id, given.correlation_id].map(|id| {
            Uuid::try_parse_ascii(id.filter(|id| id.starts_with(b"urn:uuid:"))?).ok().map(Uuid::into_bytes)
        });
        let reply_to = given.reply_to.filter(|queue| !queue.is_empty()).map(address::of_queue);
        let created = time_ms.or(given.timestamp.map(milliseconds)).map(u64::to_be_bytes);
        let fields = [
            uuids[0].as_ref().map(|uuid| &uuid[..]).map(of(0x98)).or(given.message_id.map(text)),
            given.user_id.map(of(0xa0)),
            None, // to
            None, // subject
            reply_to.as_ref().map(|address| text(address.as_bytes())),
            uuids[1].as_ref().map(|uuid| &uuid[..]).map(of(0x98)).or(given.correlation_id.map(text)),
            symbol(given.content_type).map(of(0xa3)),
            symbol(given.content_encoding).map(of(0xa3)),
            None, // absolute-expiry-time
            created.as_ref().map(|time| &time[..]).map(of(0x83)),
            given.app_id.map(text).filter(|group| group.binary().is_none()),
        ];
        let Some(last) = fields.iter().rposition(Option::is_some) else { return };
        put::descriptor(out, PROPERTIES);
        put::list(out, |out| {
            fields[..=last].iter().for_each(|field| put::value(out, field.unwrap_or_default()));
            last as u32 + 1
        });
    }
}

/// Returns a string, or a binary if the bytes are no text.
pub(super) fn text(payload: &[u8]) -> Value<'_> {
    let is_text = str::from_utf8(payload).is_ok() && !payload.contains(&0);
    Value { code: if is_text { 0xa1 } else { 0xa0 }, payload }
}

fn named(table: Table<'_>) -> impl Iterator<Item = (&str, Typed<'_>)> {
    table.typed().filter_map(|(name, value)| Some((str::from_utf8(name).ok()?, value)))
}

/// Keeps the first entry of each name. A table may repeat a name, but a map may not.
fn distinct<'a>(entries: impl Iterator<Item = (&'a str, Typed<'a>)>) -> Vec<(&'a str, Typed<'a>)> {
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_key(|(name, _)| *name);
    entries.dedup_by_key(|(name, _)| *name);
    entries
}

fn put_entries<'a>(
    out: &mut BytesMut,
    entries: impl Iterator<Item = &'a (&'a str, Typed<'a>)>,
    put_ascii_key: fn(&mut BytesMut, &str),
    depth: usize,
) -> u32 {
    entries.fold(0, |count, (name, value)| {
        let put_key = if name.is_ascii() { put_ascii_key } else { put::string };
        put_key(out, name);
        put_field(out, *value, depth);
        count + 1
    })
}

fn put_field(out: &mut BytesMut, (letter, field): Typed<'_>, depth: usize) {
    let mut put = |code, payload: &[u8]| put::value(out, Value { code, payload });
    match field {
        Field::Integer(number) => {
            let (code, width) = match letter {
                b'B' => (0x50, 1),
                b'b' => (0x51, 1),
                b'u' => (0x60, 2),
                b's' => (0x61, 2),
                b'i' => (0x70, 4),
                b'I' => (0x71, 4),
                _ => (0x81, 8),
            };
            put(code, &number.to_be_bytes()[8 - width..]);
        }
        Field::Number(number) if letter == b'f' => put(0x72, &(number as f32).to_be_bytes()),
        Field::Number(number) => put(0x82, &number.to_be_bytes()),
        Field::Timestamp(seconds) => put(0x83, &milliseconds(seconds).to_be_bytes()),
        Field::Boolean(value) => put::boolean(out, value),
        Field::Text(bytes) => put::value(out, text(bytes)),
        Field::Bytes(bytes) => put::binary(out, bytes),
        Field::Array(array) if depth > 0 => put::list(out, |out| {
            array.typed().fold(0, |count, element| {
                put_field(out, element, depth - 1);
                count + 1
            })
        }),
        Field::Table(table) if depth > 0 => {
            put::map(out, |out| put_entries(out, distinct(named(table)).iter(), put::symbol, depth - 1));
        }
        Field::Void | Field::Array(_) | Field::Table(_) => put::null(out),
    }
}

fn milliseconds(seconds: u64) -> u64 {
    seconds.saturating_mul(1_000).min(i64::MAX.cast_unsigned())
}
