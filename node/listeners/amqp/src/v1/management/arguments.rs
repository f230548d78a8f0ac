//! Converts the arguments of queues, exchanges and bindings, so that they equal those declared over AMQP 0-9-1.

use bytes::{Bytes, BytesMut};
use skein_amqp::SHORT_STRING_BYTES_MAX;
use skein_amqp1::{put, value::Value};
use skein_proto::schema::node::{self, Arguments, ValueList, value::Kind};

use super::response::{Failure, entry};

/// The type of the integers that fit both. Stored arguments do not have it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Width {
    Int,
    Long,
}

/// Reads a map, or null, whose depth has been checked.
pub(super) fn read(map: Value<'_>) -> Result<Arguments, Failure> {
    let mut arguments = Arguments::default();
    if map.is_null() {
        return Ok(arguments);
    }
    for (key, value) in map.map().ok_or_else(|| Failure::bad_request("the arguments must be a map"))? {
        let name = key.text().filter(|name| name.len() <= SHORT_STRING_BYTES_MAX);
        let name = name.ok_or_else(|| {
            Failure::bad_request("an argument's name must be a string of at most 255 bytes")
        })?;
        let value = read_value(value)
            .ok_or_else(|| Failure::bad_request(format_args!("unsupported argument '{name}'")))?;
        arguments.values.insert(name.to_owned(), value);
    }
    Ok(arguments)
}

pub(super) fn write(out: &mut BytesMut, arguments: &Arguments, width: Width) {
    put::map(out, |out| {
        for (name, value) in &arguments.values {
            write_value(entry(out, name), value, width);
        }
        arguments.values.len() as u32
    });
}

fn read_value(value: Value<'_>) -> Option<node::Value> {
    let kind = if value.is_null() {
        return Some(node::Value::default());
    } else if let Some(flag) = value.boolean() {
        Kind::Boolean(flag)
    } else if let Some(integer) = value.integer().or_else(|| value.timestamp().map(|ms| ms / 1_000)) {
        Kind::Integer(integer)
    } else if let Some(number) = value.float() {
        Kind::Number(number)
    } else if let Some(text) = value.text().map(str::as_bytes).or_else(|| value.binary()) {
        Kind::Text(Bytes::copy_from_slice(text))
    } else if let Some(elements) = value.list() {
        Kind::List(ValueList { values: elements.map(read_value).collect::<Option<_>>()? })
    } else {
        Kind::Table(read(value).ok()?)
    };
    Some(node::Value { kind: Some(kind) })
}

fn write_value(out: &mut BytesMut, value: &node::Value, width: Width) {
    match &value.kind {
        None => put::null(out),
        Some(Kind::Boolean(flag)) => put::boolean(out, *flag),
        Some(Kind::Integer(long)) => match i32::try_from(*long) {
            Ok(int) if width == Width::Int => {
                put::value(out, Value { code: 0x71, payload: &int.to_be_bytes() });
            }
            _ => put::value(out, Value { code: 0x81, payload: &long.to_be_bytes() }),
        },
        Some(Kind::Number(number)) => put::value(out, Value { code: 0x82, payload: &number.to_be_bytes() }),
        Some(Kind::Text(bytes)) => match str::from_utf8(bytes) {
            Ok(text) => put::string(out, text),
            Err(_) => put::binary(out, bytes),
        },
        Some(Kind::List(list)) => put::list(out, |out| {
            list.values.iter().for_each(|value| write_value(out, value, width));
            list.values.len() as u32
        }),
        Some(Kind::Table(table)) => write(out, table, width),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_of_every_kind_are_read_as_they_were_written() {
        let table = |kind| Arguments { values: [("x".to_owned(), node::Value { kind })].into() };
        let kinds = [
            Kind::Boolean(true),
            Kind::Integer(-7),
            Kind::Integer(i64::MAX),
            Kind::Number(0.5),
            Kind::Text("é".into()),
            Kind::Text(vec![0xff].into()),
            Kind::Table(table(None)),
        ];
        let values = kinds.map(|kind| node::Value { kind: Some(kind) }).into();
        let arguments = table(Some(Kind::List(ValueList { values })));
        for width in [Width::Int, Width::Long] {
            let mut out = BytesMut::new();
            write(&mut out, &arguments, width);
            assert_eq!(read(Value::take(&mut &out[..]).unwrap()).unwrap(), arguments);
        }
    }
}
