//! Reads and writes single records, without compression.

use prost::encoding::{encode_varint, encoded_len_varint};

use super::{
    BatchError, HEADERS_MAX,
    head::{APPEND_TIME, Head},
};

/// A header's name and value.
pub(super) type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// A record whose lengths are all true.
pub(super) struct Record<'a> {
    pub(super) offset_delta: u32,
    pub(super) timestamp_ms: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) encoded_bytes: usize,
    headers: &'a [u8],
}

impl<'a> Record<'a> {
    pub(super) fn headers(&self) -> impl Iterator<Item = Header<'a>> + use<'a> {
        let mut rest = self.headers;
        std::iter::from_fn(move || take_header(&mut rest))
    }
}

/// The records of a batch. Ends after an error.
pub(super) struct Records<'a> {
    head: &'a Head,
    rest: &'a [u8],
    position: u32,
}

impl<'a> Records<'a> {
    pub(super) fn new(head: &'a Head, records: &'a [u8]) -> Self {
        Self { head, rest: records, position: 0 }
    }

    #[inline]
    fn take_record(&mut self) -> Option<Record<'a>> {
        let before = self.rest.len();
        let mut fields = take_nullable(&mut self.rest)??;
        let _unused_attributes = fields.split_off_first()?;
        // Wraps as in Java, so that any two timestamps fit one batch.
        let created_ms = self.head.base_timestamp_ms.wrapping_add(take_varint::<10>(&mut fields)?);
        let offset_delta = u32::try_from(take_int(&mut fields)?).ok()?;
        let (key, value) = (take_nullable(&mut fields)?, take_nullable(&mut fields)?);
        let header_count =
            usize::try_from(take_int(&mut fields)?).ok().filter(|&count| count <= HEADERS_MAX)?;
        let headers = fields;
        for _ in 0..header_count {
            take_header(&mut fields)?;
        }
        let timestamp_ms = if self.head.has(APPEND_TIME) { self.head.max_timestamp_ms } else { created_ms };
        let encoded_bytes = before - self.rest.len();
        fields.is_empty().then_some(Record { offset_delta, timestamp_ms, key, value, encoded_bytes, headers })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let record = self.take_record().ok_or(BatchError::Record { position: self.position });
        self.position += 1;
        if record.is_err() {
            self.rest = &[];
        }
        Some(record)
    }
}

/// Appends a record.
pub(super) fn write(
    out: &mut Vec<u8>,
    (offset_delta, timestamp_delta_ms): (i32, i64),
    (key, value): (Option<&[u8]>, Option<&[u8]>),
    headers: &[Header<'_>],
) {
    let header_bytes =
        headers.iter().map(|&(name, value)| nullable_bytes(Some(name)) + nullable_bytes(value));
    let length = 1
        + varint_bytes(timestamp_delta_ms)
        + varint_bytes(offset_delta.into())
        + nullable_bytes(key)
        + nullable_bytes(value)
        + varint_bytes(headers.len() as i64)
        + header_bytes.sum::<usize>();
    out.reserve(length + 5);
    put_varint(out, length as i64);
    out.push(0);
    put_varint(out, timestamp_delta_ms);
    put_varint(out, offset_delta.into());
    put_nullable(out, key);
    put_nullable(out, value);
    put_varint(out, headers.len() as i64);
    for &(name, value) in headers {
        put_nullable(out, Some(name));
        put_nullable(out, value);
    }
}

#[inline]
fn take_header<'a>(rest: &mut &'a [u8]) -> Option<Header<'a>> {
    Some((take_nullable(rest)??, take_nullable(rest)?))
}

/// Takes bytes that follow their length. The inner `None` is null.
#[inline]
fn take_nullable<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_int(rest)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

#[inline]
fn take_int(rest: &mut &[u8]) -> Option<i32> {
    i32::try_from(take_varint::<5>(rest)?).ok()
}

/// Takes a zigzag varint. Consumers refuse one that is longer than its type needs.
#[inline]
fn take_varint<const BYTES_MAX: usize>(rest: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0;
    for at in 0..BYTES_MAX {
        let byte = *rest.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return (at < 9 || byte <= 1)
                .then_some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}

fn put_nullable(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend_from_slice(bytes.unwrap_or_default());
}

fn nullable_bytes(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| varint_bytes(bytes.len() as i64) + bytes.len())
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    encode_varint(zigzag(value), out);
}

fn varint_bytes(value: i64) -> usize {
    encoded_len_varint(zigzag(value))
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}
