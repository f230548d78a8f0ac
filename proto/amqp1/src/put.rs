//! Appends encoded values to a buffer.

use bytes::{BufMut as _, BytesMut};

use crate::value::Value;

/// Writes null.
#[inline]
pub fn null(out: &mut BytesMut) {
    out.extend_from_slice(&[0x40]);
}

/// Writes a boolean.
#[inline]
pub fn boolean(out: &mut BytesMut, value: bool) {
    out.extend_from_slice(&[if value { 0x41 } else { 0x42 }]);
}

/// Writes an unsigned integer of 32 bits.
#[inline]
pub fn uint(out: &mut BytesMut, number: u32) {
    match number.to_be_bytes() {
        [0, 0, 0, 0] => out.extend_from_slice(&[0x43]),
        [a, b, c, d] => out.extend_from_slice(&[0x70, a, b, c, d]),
    }
}

/// Writes a binary.
#[inline]
pub fn binary(out: &mut BytesMut, payload: &[u8]) {
    value(out, Value { code: 0xa0, payload });
}

/// Writes a string.
#[inline]
pub fn string(out: &mut BytesMut, text: &str) {
    value(out, Value { code: 0xa1, payload: text.as_bytes() });
}

/// Writes a symbol.
#[inline]
pub fn symbol(out: &mut BytesMut, text: &str) {
    value(out, Value { code: 0xa3, payload: text.as_bytes() });
}

/// Writes any value. A binary, string or symbol gets the wide format if it needs that.
#[inline]
pub fn value(out: &mut BytesMut, Value { code, payload }: Value<'_>) {
    match u8::try_from(payload.len()) {
        _ if code < 0xa0 => out.extend_from_slice(&[code]),
        Ok(length) if code & 0x10 == 0 => out.extend_from_slice(&[code, length]),
        _ => {
            out.extend_from_slice(&[code | 0x10]);
            out.put_u32(payload.len() as u32);
        }
    }
    out.extend_from_slice(payload);
}

/// Writes one of the specification's descriptors, which applies to the next value.
#[inline]
pub fn descriptor(out: &mut BytesMut, code: u8) {
    out.extend_from_slice(&[0, 0x53, code]);
}

/// Writes a list. `elements` writes its elements, and returns their number.
#[inline]
pub fn list(out: &mut BytesMut, elements: impl FnOnce(&mut BytesMut) -> u32) {
    compound(out, 0xd0, elements);
}

/// Writes a map. `entries` writes its keys and values, and returns the number of keys.
#[inline]
pub fn map(out: &mut BytesMut, entries: impl FnOnce(&mut BytesMut) -> u32) {
    compound(out, 0xd1, |out| 2 * entries(out));
}

fn compound(out: &mut BytesMut, code: u8, elements: impl FnOnce(&mut BytesMut) -> u32) {
    out.extend_from_slice(&[code, 0, 0, 0, 0, 0, 0, 0, 0]);
    let start = out.len();
    let count = elements(out);
    let size = (out.len() - start + 4) as u32;
    out[start - 8..start - 4].copy_from_slice(&size.to_be_bytes());
    out[start - 4..start].copy_from_slice(&count.to_be_bytes());
}
