//! Reads an encoded `Message` as a record, without decoding it.

use prost::encoding::decode_varint;

use super::{Compression, RecordView, record::Header};

/// Fields by number; see the schema.
pub(super) mod field {
    pub(crate) const MESSAGES: u64 = 1;

    pub(crate) const BODY: u64 = 1;
    pub(crate) const KEY: u64 = 2;
    pub(crate) const HEADERS: u64 = 3;
    pub(crate) const MESSAGE_ID: u64 = 4;
    pub(crate) const CONTENT_TYPE: u64 = 7;
    pub(crate) const TOMBSTONE: u64 = 16;
    pub(crate) const KAFKA: u64 = 17;

    pub(crate) const KAFKA_TIMESTAMP_MS: u64 = 1;
    pub(crate) const KAFKA_HAS_EMPTY_KEY: u64 = 2;
    pub(crate) const KAFKA_HEADERS: u64 = 3;
    pub(crate) const KAFKA_COMPRESSION: u64 = 4;

    /// Of a `KafkaHeader`, and of an entry of `Message.headers`.
    pub(crate) const NAME: u64 = 1;
    pub(crate) const VALUE: u64 = 2;
}

/// The headers that stand for the fields from `message_id` to `content_type`.
const PROPERTY_NAMES: [&str; 4] = ["message_id", "correlation_id", "reply_to", "content_type"];

/// Views an encoded `Message` as a record. Its offset delta is 0.
#[must_use]
pub fn view_message(message: &[u8], published_at_ms: u64) -> RecordView<'_> {
    Native::of(message).view(published_at_ms)
}

/// The fields of an encoded message. As for a decoder, the last of a repeated field counts, and `kafka` is merged.
#[derive(Default)]
pub(super) struct Native<'a> {
    encoded: &'a [u8],
    pub(super) body: &'a [u8],
    key: &'a [u8],
    properties: [&'a [u8]; 4],
    has_headers: bool,
    is_tombstone: bool,
    is_from_kafka: bool,
    timestamp_ms: i64,
    has_empty_key: bool,
    /// That of the batch in which it was produced.
    pub(super) compression: Option<Compression>,
}

impl<'a> Native<'a> {
    pub(super) fn of(encoded: &'a [u8]) -> Self {
        let mut native = Self { encoded, ..Self::default() };
        for entry in fields(encoded) {
            match entry {
                (field::BODY, Wire::Delimited(body)) => native.body = body,
                (field::KEY, Wire::Delimited(key)) => native.key = key,
                (field::HEADERS, _) => native.has_headers = true,
                (number @ field::MESSAGE_ID..=field::CONTENT_TYPE, Wire::Delimited(text)) => {
                    native.properties[(number - field::MESSAGE_ID) as usize] = text;
                }
                (field::TOMBSTONE, Wire::Number(flag)) => native.is_tombstone = flag != 0,
                (field::KAFKA, Wire::Delimited(kafka)) => native.merge_kafka(kafka),
                _ => {}
            }
        }
        native
    }

    pub(super) fn view(&self, published_at_ms: u64) -> RecordView<'a> {
        let published_at_ms = i64::try_from(published_at_ms).unwrap_or(i64::MAX);
        RecordView {
            offset_delta: 0,
            timestamp_ms: if self.is_from_kafka { self.timestamp_ms } else { published_at_ms },
            key: (self.has_empty_key || !self.key.is_empty()).then_some(self.key),
            is_tombstone: self.is_tombstone,
        }
    }

    /// Returns the record's headers: those of `kafka`, then what `headers` adds or changes, then the properties.
    pub(super) fn headers(&self) -> Vec<Header<'a>> {
        let mut headers = Vec::new();
        if self.has_headers {
            let listed =
                repeated(self.encoded, field::KAFKA).flat_map(|kafka| repeated(kafka, field::KAFKA_HEADERS));
            headers.extend(listed.map(header));
            let mut mapped: Vec<_> = repeated(self.encoded, field::HEADERS).map(header).collect();
            keep_last_of_each_name(&mut mapped);
            let mut known = headers.clone();
            keep_last_of_each_name(&mut known);
            let mapped = mapped.into_iter().map(|(name, value)| (name, Some(value.unwrap_or_default())));
            headers.extend(mapped.filter(|header| known.binary_search(header).is_err()));
        }
        if !self.is_from_kafka {
            for (name, text) in PROPERTY_NAMES.into_iter().zip(self.properties) {
                if !text.is_empty() && headers.iter().all(|(other, _)| *other != name.as_bytes()) {
                    headers.push((name.as_bytes(), Some(text)));
                }
            }
        }
        headers
    }

    fn merge_kafka(&mut self, kafka: &[u8]) {
        self.is_from_kafka = true;
        for entry in fields(kafka) {
            match entry {
                (field::KAFKA_TIMESTAMP_MS, Wire::Number(time)) => self.timestamp_ms = time.cast_signed(),
                (field::KAFKA_HAS_EMPTY_KEY, Wire::Number(flag)) => self.has_empty_key = flag != 0,
                (field::KAFKA_HEADERS, _) => self.has_headers = true,
                (field::KAFKA_COMPRESSION, Wire::Number(number)) => {
                    self.compression = Compression::from_number(number);
                }
                _ => {}
            }
        }
    }
}

/// Sorts headers by name, and drops all but the last of each name.
pub(super) fn keep_last_of_each_name(headers: &mut Vec<Header<'_>>) {
    headers.reverse();
    headers.sort_by_key(|(name, _)| *name);
    headers.dedup_by_key(|(name, _)| *name);
}

enum Wire<'a> {
    Number(u64),
    Delimited(&'a [u8]),
}

fn header(encoded: &[u8]) -> Header<'_> {
    (repeated(encoded, field::NAME).last().unwrap_or_default(), repeated(encoded, field::VALUE).last())
}

fn repeated(encoded: &[u8], wanted: u64) -> impl Iterator<Item = &[u8]> {
    fields(encoded).filter_map(move |entry| match entry {
        (number, Wire::Delimited(value)) if number == wanted => Some(value),
        _ => None,
    })
}

/// Returns the fields up to the first that cannot be read, without those of fixed size.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u64, Wire<'_>)> {
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let tag = decode_varint(&mut rest).ok()?;
            match tag & 7 {
                0 => return Some((tag >> 3, Wire::Number(decode_varint(&mut rest).ok()?))),
                2 => {
                    let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                    return Some((tag >> 3, Wire::Delimited(rest.split_off(..length)?)));
                }
                1 => rest = rest.get(8..)?,
                5 => rest = rest.get(4..)?,
                _ => return None,
            }
        }
        None
    })
}
