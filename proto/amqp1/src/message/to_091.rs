//! Converts the sections of a message to the properties of AMQP 0-9-1, as RabbitMQ does.

use std::borrow::Cow;

use bytes::BufMut as _;
use percent_encoding::percent_decode_str;
use skein_amqp::{Properties, SHORT_STRING_BYTES_MAX, Table};
use uuid::Uuid;

use super::sections::Sections;
use crate::value::Value;

/// The annotation for the header `CC`.
pub(super) const CC: &str = "x-cc";

/// The annotation for the property `type`.
pub(super) const TYPE: &str = "x-basic-type";

/// The `type` of a message whose body consists of encoded sections.
pub(super) const ENCODED_BODY: &[u8] = b"amqp-1.0";

/// Returns the property flags and the property list.
pub(super) fn properties(sections: &Sections<'_>) -> Vec<u8> {
    let [durable, priority, ttl] = sections.header.fields().unwrap_or_default();
    let [id, user, _to, _subject, reply_to, correlation, content_type, encoding, _expiry, created, group] =
        sections.properties.fields().unwrap_or_default();
    let (message_id, correlation_id) = (short_id(id), short_id(correlation));
    let unfit_ids = [("x-message-id", id, &message_id), ("x-correlation-id", correlation, &correlation_id)]
        .into_iter()
        .filter_map(|(name, id, short)| (short.is_none() && !id.is_null()).then_some((name, id)));
    let headers = headers(sections, unfit_ids);
    let reply_to = reply_to.text().and_then(|address| match address.strip_prefix("/queues/") {
        Some(queue) => percent_decode_str(queue).decode_utf8().ok(),
        None => Some(address.into()),
    });
    let expiration = ttl.unsigned().map(|ms| ms.to_string());
    let kind = short(sections.annotations.get(TYPE).and_then(Value::text));
    let properties = Properties {
        content_type: short(content_type.text()),
        content_encoding: short(encoding.text()),
        headers: Table::parse(&headers).filter(|_| !headers.is_empty()),
        delivery_mode: durable.boolean().map(|is_durable| if is_durable { 2 } else { 1 }),
        priority: priority.unsigned().and_then(|priority| priority.try_into().ok()),
        correlation_id: short(correlation_id.as_deref()),
        reply_to: short(reply_to.as_deref()),
        expiration: short(expiration.as_deref()),
        message_id: short(message_id.as_deref()),
        timestamp: seconds(created),
        kind: if sections.is_data { kind } else { Some(ENCODED_BODY) },
        user_id: short(user.binary().and_then(|user| str::from_utf8(user).ok())),
        app_id: short(group.text()),
        cluster_id: None,
    };
    properties.to_vec()
}

/// Returns the entries of the headers, sorted by name. Each name appears once.
fn headers<'a>(sections: &Sections<'a>, ids: impl Iterator<Item = (&'a str, Value<'a>)>) -> Vec<u8> {
    let annotations = named(sections.annotations).filter_map(|(name, value)| match name {
        CC => Some(("CC", value)),
        "x-exchange" | "x-routing-key" | "x-death" => None,
        _ => (name.starts_with("x-") && !name.starts_with("x-basic-")).then_some((name, value)),
    });
    // As headers, these would route the message.
    let application =
        named(sections.application_properties).filter(|(name, _)| !["CC", "BCC"].contains(name));
    // RabbitMQ's clients send their trace context as annotations. Nodes and other protocols expect W3C's names.
    let trace = named(sections.annotations)
        .map(|(name, value)| (name.strip_prefix("x-opt-").unwrap_or(name), value))
        .filter(|(name, _)| ["traceparent", "tracestate"].contains(name));
    let mut headers: Vec<_> = ids.chain(annotations).chain(application).chain(trace).collect();
    headers.sort_by_key(|(name, _)| *name);
    headers.dedup_by_key(|(name, _)| *name);
    let mut entries = Vec::with_capacity(32 * headers.len());
    headers.into_iter().for_each(|(name, value)| put_entry(&mut entries, name, value));
    entries
}

fn named(map: Value<'_>) -> impl Iterator<Item = (&str, Value<'_>)> {
    map.map().into_iter().flatten().filter_map(|(key, value)| Some((key.text()?, value)))
}

/// Writes an entry of a table, if AMQP 0-9-1 can express it.
fn put_entry(out: &mut Vec<u8>, name: &str, value: Value<'_>) {
    let Some(name) = short(Some(name)) else { return };
    let start = out.len();
    out.put_u8(name.len() as u8);
    out.put_slice(name);
    if let (b"x-message-id" | b"x-correlation-id", Some(id)) = (name, value.binary()) {
        put_sized(out, b'x', |out| out.put_slice(id));
    } else if put_field(out, value).is_none() {
        out.truncate(start);
    }
}

/// Writes a value with the letter of its type. Writes nothing and returns `None` if there is no such type.
fn put_field(out: &mut Vec<u8>, value: Value<'_>) -> Option<()> {
    let mut put = |letter: u8, bytes: &[u8]| {
        out.put_u8(letter);
        out.put_slice(bytes);
    };
    match (value.code, value.integer().map(i64::to_be_bytes)) {
        (0x40, _) => put(b'V', &[]),
        (0x41 | 0x42 | 0x56, _) => put(b't', &[value.boolean()?.into()]),
        (0x50, _) => put(b'B', value.payload),
        (0x51, _) => put(b'b', value.payload),
        (0x60, _) => put(b'u', value.payload),
        (0x61, _) => put(b's', value.payload),
        (0x43 | 0x52 | 0x70, Some(number)) => put(b'i', &number[4..]),
        (0x54 | 0x71, Some(number)) => put(b'I', &number[4..]),
        (_, Some(number)) => put(b'l', &number),
        (0x72, _) => put(b'f', value.payload),
        (0x82, _) => put(b'd', value.payload),
        (0x83, _) => put(b'T', &seconds(value)?.to_be_bytes()),
        // An unsigned long that no signed one holds, or a UUID.
        (0x80 | 0x98, _) => {
            let text = short_id(value)?;
            put_sized(out, b'S', |out| out.put_slice(text.as_bytes()));
        }
        (0xa0..=0xb3, _) => put_sized(out, b'S', |out| out.put_slice(value.payload)),
        (0xc1 | 0xd1, _) => {
            put_sized(out, b'F', |out| named(value).for_each(|(name, value)| put_entry(out, name, value)));
        }
        _ => {
            let elements = value.list()?;
            put_sized(out, b'A', |out| elements.for_each(|element| _ = put_field(out, element)));
        }
    }
    Some(())
}

fn put_sized(out: &mut Vec<u8>, letter: u8, content: impl FnOnce(&mut Vec<u8>)) {
    out.put_slice(&[letter, 0, 0, 0, 0]);
    let start = out.len();
    content(out);
    let size = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&size.to_be_bytes());
}

/// Returns an id as text, unless it is binary or fits no short string.
fn short_id(id: Value<'_>) -> Option<Cow<'_, str>> {
    match id.unsigned() {
        Some(number) => Some(number.to_string().into()),
        None if id.code == 0x98 => Some(Uuid::from_slice(id.payload).ok()?.urn().to_string().into()),
        None => short(id.text()).and(id.text()).map(Cow::Borrowed),
    }
}

fn short(text: Option<&str>) -> Option<&[u8]> {
    text.map(str::as_bytes).filter(|text| text.len() <= SHORT_STRING_BYTES_MAX && !text.contains(&0))
}

fn seconds(time: Value<'_>) -> Option<u64> {
    (time.timestamp()? / 1_000).try_into().ok()
}
