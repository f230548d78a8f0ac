//! Appends encoded values to a buffer.

use bytes::{BufMut as _, BytesMut};

use crate::value::Value;

/// Writes null.
pub fn null(out: &mut BytesMut) {
    out.put_u8(0x40);
}

/// Writes a boolean.
pub fn boolean(out: &mut BytesMut, value: bool) {
    out.put_u8(if value { 0x41 } else { 0x42 });
}

/// Writes an unsigned integer of 32 bits.
pub fn uint(out: &mut BytesMut, number: u32) {
    value(out, Value { code: 0x70, payload: &number.to_be_bytes() });
}

/// Writes a binary.
pub fn binary(out: &mut BytesMut, payload: &[u8]) {
    value(out, Value { code: 0xa0, payload });
}

/// Writes a string.
pub fn string(out: &mut BytesMut, text: &str) {
    value(out, Value { code: 0xa1, payload: text.as_bytes() });
}

/// Writes a symbol.
pub fn symbol(out: &mut BytesMut, text: &str) {
    value(out, Value { code: 0xa3, payload: text.as_bytes() });
}

/// Writes any value. A binary, string or symbol gets the wide format if it needs that.
pub fn value(out: &mut BytesMut, Value { code, payload }: Value<'_>) {
    match u8::try_from(payload.len()) {
        _ if code < 0xa0 => out.put_u8(code),
        Ok(length) if code & 0x10 == 0 => out.put_slice(&[code, length]),
        _ => {
            out.put_u8(code | 0x10);
            out.put_u32(payload.len() as u32);
        }
    }
    out.put_slice(payload);
}

/// Writes one of the specification's descriptors, which applies to the next value.
pub fn descriptor(out: &mut BytesMut, code: u8) {
    out.put_slice(&[0, 0x53, code]);
}

/// Writes a list. `elements` writes its elements, and returns their number.
pub fn list(out: &mut BytesMut, elements: impl FnOnce(&mut BytesMut) -> u32) {
    compound(out, 0xd0, elements);
}

/// Writes a map. `entries` writes its keys and values, and returns the number of keys.
pub fn map(out: &mut BytesMut, entries: impl FnOnce(&mut BytesMut) -> u32) {
    compound(out, 0xd1, |out| 2 * entries(out));
}

fn compound(out: &mut BytesMut, code: u8, elements: impl FnOnce(&mut BytesMut) -> u32) {
    out.put_slice(&[code, 0, 0, 0, 0, 0, 0, 0, 0]);
    let start = out.len();
    let count = elements(out);
    let size = (out.len() - start + 4) as u32;
    out[start - 8..start - 4].copy_from_slice(&size.to_be_bytes());
    out[start - 4..start].copy_from_slice(&count.to_be_bytes());
}
