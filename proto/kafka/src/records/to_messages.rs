//! Converts a record batch to an encoded `MessageBatch`, from which [`Builder`](super::Builder) gets the same records.

use bytes::Bytes;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{
    BatchError, Compression,
    head::Head,
    inflate::inflate,
    native::{field, keep_last_of_each_name},
    record::{Header, Record, Records},
};

/// How much larger than its record a message without headers usually is, in bytes: mostly the whole timestamp.
const GROWTH_BYTES: usize = 14;

/// Returns an encoded `MessageBatch` with one message for each record of a checked batch.
///
/// It may be over the limits of a native batch, in bytes and in messages. Headers may be in it twice.
///
/// # Errors
/// If the batch would not pass [`check`](super::check()).
pub fn to_messages(batch: &[u8]) -> Result<Bytes, BatchError> {
    convert(batch, Compression::None)
}

/// Like [`to_messages()`], for messages that are stored in place of their batch. They record its compression.
///
/// # Errors
/// If the batch would not pass [`check`](super::check()).
pub fn to_stored_messages(batch: &[u8]) -> Result<Bytes, BatchError> {
    convert(batch, Head::split(batch)?.0.compression()?)
}

fn convert(batch: &[u8], compression: Compression) -> Result<Bytes, BatchError> {
    let (head, records) = Head::split(batch)?;
    let records = inflate(head.compression()?, records)?;
    let count = usize::try_from(head.count).unwrap_or(0).min(records.len() / 7);
    let mut out = Vec::with_capacity(records.len() + count * GROWTH_BYTES);
    let mut headers = Headers::default();
    for record in Records::new(&head, &records) {
        let record = record?;
        headers.fill(&record);
        put_nested(&mut out, field::MESSAGES, &Message { record: &record, headers: &headers, compression });
    }
    Ok(out.into())
}

/// The headers of one record. The vectors are used again for the next.
#[derive(Default)]
struct Headers<'a> {
    /// For `Message.headers`.
    mapped: Vec<Header<'a>>,
    /// For `KafkaRecord.headers`.
    listed: Vec<Header<'a>>,
}

impl<'a> Headers<'a> {
    fn fill(&mut self, record: &Record<'a>) {
        self.listed.clear();
        self.listed.extend(record.headers());
        self.mapped.clone_from(&self.listed);
        keep_last_of_each_name(&mut self.mapped);
        self.mapped.retain(|(name, value)| value.is_some() && str::from_utf8(name).is_ok());
        // A map has no order, and is read back sorted. So only sorted headers can do without the list.
        if self.mapped == self.listed {
            self.listed.clear();
        }
    }
}

/// A protobuf message that can be written twice: to measure it, and then after its length.
trait Nested {
    fn write(&self, out: &mut impl Sink);
}

struct Message<'a> {
    record: &'a Record<'a>,
    headers: &'a Headers<'a>,
    compression: Compression,
}

struct KafkaRecord<'a>(&'a Message<'a>);

impl Nested for Message<'_> {
    fn write(&self, out: &mut impl Sink) {
        put_bytes(out, field::BODY, self.record.value.filter(|value| !value.is_empty()));
        put_bytes(out, field::KEY, self.record.key.filter(|key| !key.is_empty()));
        for &(name, value) in &self.headers.mapped {
            put_nested(out, field::HEADERS, &(name, value.filter(|value| !value.is_empty())));
        }
        put_number(out, field::TOMBSTONE, self.record.value.is_none().into());
        put_nested(out, field::KAFKA, &KafkaRecord(self));
    }
}

impl Nested for KafkaRecord<'_> {
    fn write(&self, out: &mut impl Sink) {
        let Message { record, headers, compression } = self.0;
        put_number(out, field::KAFKA_TIMESTAMP_MS, record.timestamp_ms.cast_unsigned());
        put_number(out, field::KAFKA_HAS_EMPTY_KEY, record.key.is_some_and(<[u8]>::is_empty).into());
        for header in &headers.listed {
            put_nested(out, field::KAFKA_HEADERS, header);
        }
        put_number(out, field::KAFKA_COMPRESSION, *compression as u64);
    }
}

impl Nested for Header<'_> {
    fn write(&self, out: &mut impl Sink) {
        put_bytes(out, field::NAME, Some(self.0).filter(|name| !name.is_empty()));
        put_bytes(out, field::VALUE, self.1);
    }
}

fn put_nested(out: &mut impl Sink, field: u64, nested: &impl Nested) {
    let mut size = Size(0);
    nested.write(&mut size);
    out.varint(field << 3 | 2);
    out.varint(size.0 as u64);
    out.nested(nested, size);
}

fn put_bytes(out: &mut impl Sink, field: u64, bytes: Option<&[u8]>) {
    if let Some(bytes) = bytes {
        out.varint(field << 3 | 2);
        out.varint(bytes.len() as u64);
        out.bytes(bytes);
    }
}

fn put_number(out: &mut impl Sink, field: u64, number: u64) {
    if number != 0 {
        out.varint(field << 3);
        out.varint(number);
    }
}

trait Sink {
    fn varint(&mut self, value: u64);
    fn bytes(&mut self, bytes: &[u8]);
    fn nested(&mut self, nested: &impl Nested, size: Size);
}

/// Counts the bytes that are written to it.
struct Size(usize);

impl Sink for Size {
    fn varint(&mut self, value: u64) {
        self.0 += encoded_len_varint(value);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }

    fn nested(&mut self, _: &impl Nested, size: Size) {
        self.0 += size.0;
    }
}

impl Sink for Vec<u8> {
    fn varint(&mut self, value: u64) {
        encode_varint(value, self);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    fn nested(&mut self, nested: &impl Nested, _: Size) {
        nested.write(self);
    }
}
