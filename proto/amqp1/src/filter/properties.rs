//! Parses the two filters that are maps of reference values.

use super::expression::{Expression, Operator};
use crate::value::Value;
use crate::{Condition, Error};

/// RabbitMQ's limit.
const ENTRIES_MAX: usize = 16;

/// As much as the longest SQL filter can take.
const BYTES_MAX: usize = 16_384;

const STRING: &[u8] = &[0xa1, 0xb1];
const SYMBOL: &[u8] = &[0xa3, 0xb3];
const BINARY: &[u8] = &[0xa0, 0xb0];
const TIMESTAMP: &[u8] = &[0x83];
const UINT: &[u8] = &[0x43, 0x52, 0x70];
/// A ulong, a UUID, a binary or a string.
const ID: &[u8] = &[0x44, 0x53, 0x80, 0x98, 0xa0, 0xb0, 0xa1, 0xb1];

/// The fields of the properties section in order, with their format codes.
const FIELDS: [(&str, &[u8]); 13] = [
    ("message-id", ID),
    ("user-id", BINARY),
    ("to", STRING),
    ("subject", STRING),
    ("reply-to", STRING),
    ("correlation-id", ID),
    ("content-type", SYMBOL),
    ("content-encoding", SYMBOL),
    ("absolute-expiry-time", TIMESTAMP),
    ("creation-time", TIMESTAMP),
    ("group-id", STRING),
    ("group-sequence", UINT),
    ("reply-to-group-id", STRING),
];

type Parsed = Result<Expression, &'static str>;

pub(super) fn parse(map: Value<'_>, entry: fn(&str, Value<'_>) -> Parsed) -> Result<Expression, Error> {
    let invalid = |why: &str| Error::new(Condition::INVALID_FIELD, format!("invalid property filter: {why}"));
    let entries = map.map().ok_or_else(|| invalid("it must be a map"))?;
    if map.payload.len() > BYTES_MAX || entries.clone().count() > ENTRIES_MAX {
        return Err(invalid(&format!("it may have {ENTRIES_MAX} entries and {BYTES_MAX} bytes")));
    }
    let tests = entries.map(|(key, reference)| {
        let key = key.text().ok_or_else(|| invalid("its keys must be strings or symbols"))?;
        entry(key, reference).map_err(|why| invalid(&format!("'{key}' {why}")))
    });
    tests.reduce(|all, next| Ok(all?.join(Operator::And, next?))).ok_or_else(|| invalid("it is empty"))?
}

pub(super) fn standard(name: &str, reference: Value<'_>) -> Parsed {
    let index = position(name).ok_or("is not a field of the properties section")?;
    if !FIELDS[index].1.contains(&reference.code) {
        return Err("has a value of the wrong type");
    }
    comparison(Expression::Property(index), reference)
}

pub(super) fn application(key: &str, reference: Value<'_>) -> Parsed {
    match reference.code {
        0x40 => Ok(Expression::Has(key.into())),
        0 | 0x45 | 0xc0.. => Err("must have a value of a simple type"),
        _ => comparison(Expression::Application(key.into()), reference),
    }
}

pub(super) fn position(name: &str) -> Option<usize> {
    FIELDS.iter().position(|(own, _)| *own == name)
}

fn comparison(field: Expression, Value { code, payload }: Value<'_>) -> Parsed {
    let (operator, payload) = match payload.strip_prefix(b"&").filter(|_| STRING.contains(&code)) {
        None => (Operator::Equal, payload),
        Some([b'p', b':', prefix @ ..]) => (Operator::StartsWith, prefix),
        Some([b's', b':', suffix @ ..]) => (Operator::EndsWith, suffix),
        Some(escaped @ [b'&', ..]) => (Operator::Equal, escaped),
        Some(_) => return Err("has an unknown modifier: use &p:, &s: or &&"),
    };
    Ok(field.join(operator, Expression::Encoded(code, payload.into())))
}
