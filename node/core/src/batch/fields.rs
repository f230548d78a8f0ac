//! Reads fields of an encoded message without decoding it.

use super::{
    FIELD_AMQP_PROPERTIES, FIELD_BODY, FIELD_EXTRA_KEYS, FIELD_HEADERS, FIELD_KAFKA, FIELD_KEY,
    FIELD_MESSAGE_ID, FIELD_TOMBSTONE,
    wire::{skip, take_delimited, take_tag, take_varint},
};

/// `KafkaRecord.has_empty_key`.
const FIELD_HAS_EMPTY_KEY: u64 = 2;

/// A checked message whose fields can be read without decoding it. Each call searches the message, which costs less
/// than decoding it for one field.
#[derive(Debug, Clone, Copy)]
pub struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Wraps an encoded message.
    pub const fn of(message: &'a [u8]) -> Self {
        Self(message)
    }

    /// Returns its body.
    pub fn body(&self) -> &'a [u8] {
        delimited(self.0).filter(|(field, _)| *field == FIELD_BODY).last().map_or(&[], |(_, body)| body)
    }

    /// Returns its key; empty if it has none.
    pub fn key(&self) -> &'a [u8] {
        delimited(self.0).filter(|(field, _)| *field == FIELD_KEY).last().map_or(&[], |(_, key)| key)
    }

    /// Returns the key by which it is compacted, if it has one. That of a Kafka record may be empty.
    pub fn compaction_key(&self) -> Option<&'a [u8]> {
        let has_empty_key = || {
            let records = delimited(self.0).filter(|(field, _)| *field == FIELD_KAFKA);
            records.filter_map(|(_, record)| flag(record, FIELD_HAS_EMPTY_KEY)).last() == Some(true)
        };
        Some(self.key()).filter(|key| !key.is_empty() || has_empty_key())
    }

    /// Whether it deletes its key.
    pub fn is_tombstone(&self) -> bool {
        flag(self.0, FIELD_TOMBSTONE) == Some(true)
    }

    /// Returns the further keys by which declared bindings match it.
    pub fn extra_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        delimited(self.0).filter(|(field, _)| *field == FIELD_EXTRA_KEYS).map(|(_, key)| key)
    }

    /// Returns its id; empty if it has none.
    pub fn message_id(&self) -> &'a [u8] {
        delimited(self.0).filter(|(field, _)| *field == FIELD_MESSAGE_ID).last().map_or(&[], |(_, id)| id)
    }

    /// Whether it has properties of AMQP.
    pub fn is_from_amqp(&self) -> bool {
        let properties = delimited(self.0).filter(|(field, _)| *field == FIELD_AMQP_PROPERTIES).last();
        properties.is_some_and(|(_, properties)| !properties.is_empty())
    }

    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        let headers = delimited(self.0).filter(|(field, _)| *field == FIELD_HEADERS);
        let named = headers.filter_map(|(_, header)| {
            let part = |target| delimited(header).filter(|(field, _)| *field == target).last();
            let header_name = part(1).map_or(&[][..], |(_, name)| name);
            (header_name == name.as_bytes()).then(|| part(2).map_or(&[][..], |(_, value)| value))
        });
        // If there are several, a decoder takes the last.
        named.last()
    }
}

/// Returns the last value of a boolean field.
fn flag(mut rest: &[u8], target: u64) -> Option<bool> {
    let mut found = None;
    while let Some((field, wire_type)) = take_tag(&mut rest) {
        if (field, wire_type) == (target, 0) {
            found = Some(take_varint(&mut rest)? != 0);
        } else {
            skip(&mut rest, wire_type)?;
        }
    }
    found
}

/// Returns the length-delimited fields of an encoded message with their numbers, up to the first one that cannot be
/// read.
fn delimited(mut rest: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            match take_tag(&mut rest)? {
                (field, 2) => return Some((field, take_delimited(&mut rest)?)),
                (_, wire_type) => skip(&mut rest, wire_type)?,
            }
        }
        None
    })
}
