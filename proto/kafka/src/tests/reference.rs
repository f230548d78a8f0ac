//! A plain writer of record batches that shares no code with the crate.

use bytes::{BufMut as _, Bytes};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) offset_delta: i64,
    pub(super) timestamp_ms: i64,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// Where fields of a batch begin.
pub(super) const ATTRIBUTES_LOW_AT: usize = 22;
pub(super) const LAST_OFFSET_DELTA_AT: usize = 23;
pub(super) const MAX_TIMESTAMP_AT: usize = 35;
pub(super) const PRODUCER_AT: usize = 43;
pub(super) const COUNT_AT: usize = 57;
pub(super) const RECORDS_AT: usize = 61;

pub(super) fn samples(count: i64) -> Vec<Record> {
    let record = |at: i64| Record {
        offset_delta: at,
        timestamp_ms: 1_000 + at,
        key: Some(format!("key {at}").into()),
        value: Some(b"value ".repeat(20)),
        headers: vec![(b"trace".into(), Some(b"1".into()))],
    };
    (0..count).map(record).collect()
}

pub(super) fn batch(records: &[Record]) -> Bytes {
    let mut batch = vec![0; 12];
    batch.put_i32(-1);
    batch.put_u8(2);
    batch.put_bytes(0, 6);
    batch.put_i32(records.last().map_or(-1, |last| last.offset_delta as i32));
    let base_ms = records.first().map_or(-1, |first| first.timestamp_ms);
    batch.put_i64(base_ms);
    batch.put_i64(records.iter().map(|record| record.timestamp_ms).max().unwrap_or(-1));
    batch.put_bytes(0xff, 14);
    batch.put_u32(records.len() as u32);
    for record in records {
        let mut fields = vec![0];
        put_varint(&mut fields, record.timestamp_ms.wrapping_sub(base_ms));
        put_varint(&mut fields, record.offset_delta);
        put_bytes(&mut fields, record.key.as_deref());
        put_bytes(&mut fields, record.value.as_deref());
        put_varint(&mut fields, record.headers.len() as i64);
        for (name, value) in &record.headers {
            put_bytes(&mut fields, Some(name));
            put_bytes(&mut fields, value.as_deref());
        }
        put_bytes(&mut batch, Some(&fields));
    }
    sealed(batch)
}

/// Returns a valid-looking batch with some bytes overwritten.
pub(super) fn patched(batch: &[u8], at: usize, bytes: &[u8]) -> Bytes {
    let mut batch = batch.to_vec();
    batch[at..at + bytes.len()].copy_from_slice(bytes);
    sealed(batch)
}

/// Returns a batch with other bytes in place of its records.
pub(super) fn with_records(batch: &[u8], compression: u8, records: &[u8]) -> Bytes {
    patched(&[&batch[..RECORDS_AT], records].concat(), ATTRIBUTES_LOW_AT, &[compression])
}

/// Sets the length and the CRC.
fn sealed(mut batch: Vec<u8>) -> Bytes {
    let (length, crc) = (batch.len() as u32 - 12, crc32c::crc32c(&batch[21..]));
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch.into()
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend_from_slice(bytes.unwrap_or_default());
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest =
        if value < 0 { 2 * value.unsigned_abs().wrapping_sub(1) + 1 } else { 2 * value.unsigned_abs() };
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}
