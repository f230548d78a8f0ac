//! Reads an encoded `Message` without decoding it.

use prost::{Message as _, encoding::decode_varint};
use skein_proto::schema::broker::Death;

use crate::{Field, Properties, Table, dead_letter::summary_headers};

/// Fields of `Message` by number; see the schema.
pub(crate) mod field {
    pub(crate) const BODY: u8 = 1;
    pub(crate) const KEY: u8 = 2;
    pub(crate) const HEADERS: u8 = 3;
    pub(crate) const MESSAGE_ID: u8 = 4;
    pub(crate) const CORRELATION_ID: u8 = 5;
    pub(crate) const REPLY_TO: u8 = 6;
    pub(crate) const CONTENT_TYPE: u8 = 7;
    pub(crate) const TTL_MS: u8 = 8;
    pub(crate) const DELAY_MS: u8 = 10;
    pub(crate) const PRIORITY: u8 = 11;
    pub(crate) const TOPIC: u8 = 12;
    pub(crate) const EXTRA_KEYS: u8 = 13;
    pub(crate) const AMQP_PROPERTIES: u8 = 14;
    pub(crate) const DEATHS: u8 = 15;
    pub(crate) const TOMBSTONE: u8 = 16;
    pub(crate) const KAFKA: u8 = 17;
    pub(crate) const AMQP1_SECTIONS: u8 = 18;
}

/// The fields of an encoded message. Of a field that appears twice, the last counts, as for a decoder.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stored<'a> {
    encoded: &'a [u8],
    delimited: [&'a [u8]; 19],
    pub(crate) ttl_ms: u64,
    pub(crate) delay_ms: u64,
    pub(crate) priority: u64,
    pub(crate) is_tombstone: bool,
}

impl<'a> Stored<'a> {
    pub(crate) fn of(encoded: &'a [u8]) -> Self {
        let mut stored =
            Self { encoded, delimited: [&[]; 19], ttl_ms: 0, delay_ms: 0, priority: 0, is_tombstone: false };
        for (number, value) in fields(encoded) {
            match (number, value) {
                (field::TTL_MS, Wire::Number(value)) => stored.ttl_ms = value,
                (field::DELAY_MS, Wire::Number(value)) => stored.delay_ms = value,
                (field::PRIORITY, Wire::Number(value)) => stored.priority = value,
                (field::TOMBSTONE, Wire::Number(value)) => stored.is_tombstone = value != 0,
                (0..19, Wire::Delimited(value)) => stored.delimited[usize::from(number)] = value,
                _ => {}
            }
        }
        stored
    }

    /// Returns a length-delimited field; empty if the message has none.
    pub(crate) fn get(&self, field: u8) -> &'a [u8] {
        self.delimited[usize::from(field)]
    }

    /// Returns the names and values of the native headers.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        repeated(self.encoded, field::HEADERS).map(|entry| (last(entry, 1), last(entry, 2)))
    }

    /// Returns the timestamp of a Kafka record, in whole seconds.
    pub(crate) fn record_time_s(&self) -> Option<u64> {
        self.record_time_ms().map(|time_ms| time_ms / 1_000)
    }

    pub(crate) fn record_time_ms(&self) -> Option<u64> {
        let times = fields(self.get(field::KAFKA)).filter_map(|field| match field {
            (1, Wire::Number(time_ms)) => Some(time_ms),
            _ => None,
        });
        // A record without one has -1.
        times.last().filter(|time_ms| time_ms.cast_signed() > 0)
    }

    pub(crate) fn has_deaths(&self) -> bool {
        !self.get(field::DEATHS).is_empty()
    }

    pub(crate) fn deaths(&self) -> Vec<Death> {
        if !self.has_deaths() {
            return Vec::new();
        }
        repeated(self.encoded, field::DEATHS).filter_map(|death| Death::decode(death).ok()).collect()
    }
}

/// The headers of an encoded `Message` with their types, as AMQP consumers see them. A native message's are text.
#[derive(Debug, Clone)]
pub struct Headers<'a> {
    stored: Stored<'a>,
    table: Option<Table<'a>>,
    deaths: Vec<Death>,
}

impl<'a> Headers<'a> {
    /// Finds the headers of an encoded message.
    #[must_use]
    pub fn of(message: &'a [u8]) -> Self {
        let stored = Stored::of(message);
        let properties = Properties::locate(stored.get(field::AMQP_PROPERTIES));
        let deaths = stored.deaths();
        Self { stored, table: properties.map(|properties| properties.headers.unwrap_or_default()), deaths }
    }

    /// Returns a header. Those that begin with `x-first-death-` and `x-last-death-` count, but `x-death` does not.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Field<'_>> {
        if let Some((_, text)) = summary_headers(&self.deaths).find(|(other, _)| *other == name) {
            return Some(Field::Text(text.as_bytes()));
        }
        if let Some(table) = self.table {
            return table.get(name.as_bytes());
        }
        let named = self.stored.headers().filter(|(other, _)| *other == name.as_bytes());
        named.last().map(|(_, value)| Field::Text(value))
    }

    /// Returns the property `message_id`, `correlation_id` or `timestamp`.
    #[must_use]
    pub fn property(&self, name: &str) -> Option<Field<'a>> {
        let properties = Properties::locate(self.stored.get(field::AMQP_PROPERTIES)).unwrap_or_default();
        let text = |given: Option<&'a [u8]>, native| Field::Text(given.unwrap_or(self.stored.get(native)));
        match name {
            "message_id" => Some(text(properties.message_id, field::MESSAGE_ID)),
            "correlation_id" => Some(text(properties.correlation_id, field::CORRELATION_ID)),
            "timestamp" => properties.timestamp.or(self.stored.record_time_s()).map(Field::Timestamp),
            _ => None,
        }
    }
}

enum Wire<'a> {
    Number(u64),
    Delimited(&'a [u8]),
}

fn last(encoded: &[u8], field: u8) -> &[u8] {
    repeated(encoded, field).last().unwrap_or_default()
}

fn repeated(encoded: &[u8], field: u8) -> impl Iterator<Item = &[u8]> {
    fields(encoded).filter_map(move |(number, value)| match value {
        Wire::Delimited(value) if number == field => Some(value),
        _ => None,
    })
}

/// Returns the fields up to the first that cannot be read. Numbers above 255 become 255.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u8, Wire<'_>)> {
    std::iter::from_fn(move || {
        loop {
            let tag = take_varint(&mut rest)?;
            let number = u8::try_from(tag >> 3).unwrap_or(u8::MAX);
            match tag & 7 {
                0 => return Some((number, Wire::Number(take_varint(&mut rest)?))),
                2 => {
                    let length = usize::try_from(take_varint(&mut rest)?).ok()?;
                    return Some((number, Wire::Delimited(rest.split_off(..length)?)));
                }
                1 => rest = rest.get(8..)?,
                5 => rest = rest.get(4..)?,
                _ => return None,
            }
        }
    })
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    match *rest.first()? {
        ..0x80 => rest.split_off_first().map(|byte| u64::from(*byte)),
        // Only here, as prost's error allocates.
        _ => decode_varint(rest).ok(),
    }
}
