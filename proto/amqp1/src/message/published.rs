//! Turns a published message into a `Message`.

use bytes::{BufMut as _, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len, uint64};
use skein_amqp::{FRAME_BYTES_MAX, PublishedRef};

use super::{retained, sections::Sections, to_091};
use crate::{Condition, Error, address::Address, value::Value};

/// `MessageBatch.messages`, and fields of `Message`; see the schema.
const FIELD_MESSAGES: u32 = 1;
const FIELD_DELIVER_AT_MS: u32 = 9;
const FIELD_AMQP1_SECTIONS: u32 = 18;

impl<'a> Sections<'a> {
    /// Appends the message to an encoded `MessageBatch`, and returns the routing keys of `x-cc`. `is_delayed` tells
    /// whether the exchange delays messages by `x-delay`.
    ///
    /// # Errors
    /// If an annotation is invalid, or the annotations and properties are too large. Nothing is appended then.
    pub fn encode_entry(
        &self,
        address: &Address,
        is_delayed: bool,
        batch: &mut BytesMut,
    ) -> Result<Vec<&'a [u8]>, Error> {
        // Before the conversion, which can multiply their size.
        if self.metadata.len() > FRAME_BYTES_MAX as usize {
            let text =
                format!("invalid message: its annotations and properties exceed {FRAME_BYTES_MAX} bytes");
            return Err(Error::new(Condition::PRECONDITION_FAILED, text));
        }
        let extra_keys = read(self.annotations, to_091::CC, "a list of strings", |keys| {
            keys.list()?.map(|key| key.text().map(str::as_bytes)).collect::<Option<Vec<_>>>()
        })?;
        let deliver_at_ms = read(self.annotations, "x-opt-delivery-time", "a timestamp", |time| {
            time.timestamp().or(time.integer()).map(|ms| ms.max(0).cast_unsigned())
        })?;
        let (properties, body) = (to_091::properties(self), retained::body(self));
        let (exchange, routing_key) = (address.exchange.as_bytes(), address.key.as_bytes());
        let published = PublishedRef { exchange, routing_key, properties: &properties, body: &body };
        let prepared = published.prepare(is_delayed)?;

        let parts = retained::parts(self);
        let retained_bytes: usize = parts.clone().map(<[u8]>::len).sum();
        let head_bytes = key_len(FIELD_AMQP1_SECTIONS) + encoded_len_varint(retained_bytes as u64);
        let time_bytes = deliver_at_ms.map_or(0, |ms| uint64::encoded_len(FIELD_DELIVER_AT_MS, &ms));
        put_head(batch, FIELD_MESSAGES, time_bytes + head_bytes + retained_bytes + prepared.message_bytes());
        if let Some(ms) = deliver_at_ms {
            uint64::encode(FIELD_DELIVER_AT_MS, &ms, batch);
        }
        put_head(batch, FIELD_AMQP1_SECTIONS, retained_bytes);
        parts.for_each(|part| batch.put_slice(part));
        prepared.encode_message(batch);
        Ok(extra_keys.unwrap_or_default())
    }
}

/// Reads an annotation that has an effect, so that one of another type is refused rather than ignored.
fn read<'a, T>(
    annotations: Value<'a>,
    name: &str,
    expected: &str,
    convert: impl FnOnce(Value<'a>) -> Option<T>,
) -> Result<Option<T>, Error> {
    let invalid = || {
        let text = format!("bad value for '{name}' message-annotation: expected {expected}");
        Error::new(Condition::INVALID_FIELD, text)
    };
    annotations.get(name).map(|value| convert(value).ok_or_else(invalid)).transpose()
}

fn put_head(batch: &mut BytesMut, field: u32, length: usize) {
    encode_key(field, WireType::LengthDelimited, batch);
    encode_varint(length as u64, batch);
}
