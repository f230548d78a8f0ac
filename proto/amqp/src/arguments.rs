//! Converts between field tables and the `Arguments` of Skein's API, which do not keep the widths of numbers.

use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use bytes::Bytes;
use skein_proto::node::{Arguments, Value, ValueList, value::Kind};

pub use crate::readable::from_properties;
use crate::table::decimal;

/// Converts the table of a decoded method. The service checks the size and the depth of the result.
#[must_use]
pub fn from_table(table: &FieldTable) -> Arguments {
    Arguments {
        values: table.into_iter().map(|(name, field)| (name.to_string(), from_field(field))).collect(),
    }
}

/// Converts arguments to a table. Names are cut to the length of a short string.
#[must_use]
pub fn to_table(arguments: &Arguments) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in &arguments.values {
        table.insert(ShortString::truncated(name.as_str()), to_field(value));
    }
    table
}

fn from_field(field: &AMQPValue) -> Value {
    let text = |bytes| Kind::Text(Bytes::copy_from_slice(bytes));
    let kind = match field {
        AMQPValue::Void => return Value { kind: None },
        AMQPValue::Boolean(value) => Kind::Boolean(*value),
        AMQPValue::ShortShortInt(value) => Kind::Integer((*value).into()),
        AMQPValue::ShortShortUInt(value) => Kind::Integer((*value).into()),
        AMQPValue::ShortInt(value) => Kind::Integer((*value).into()),
        AMQPValue::ShortUInt(value) => Kind::Integer((*value).into()),
        AMQPValue::LongInt(value) => Kind::Integer((*value).into()),
        AMQPValue::LongUInt(value) => Kind::Integer((*value).into()),
        AMQPValue::LongLongInt(value) => Kind::Integer(*value),
        AMQPValue::Timestamp(value) => Kind::Integer(value.cast_signed()),
        AMQPValue::Float(value) => Kind::Number((*value).into()),
        AMQPValue::Double(value) => Kind::Number(*value),
        AMQPValue::DecimalValue(value) => Kind::Number(decimal(value.scale, value.value)),
        AMQPValue::ShortString(value) => text(value.as_str().as_bytes()),
        AMQPValue::LongString(value) => text(value.as_bytes()),
        AMQPValue::ByteArray(value) => text(value.as_slice()),
        AMQPValue::FieldArray(array) => {
            Kind::List(ValueList { values: array.into_iter().map(from_field).collect() })
        }
        AMQPValue::FieldTable(table) => Kind::Table(from_table(table)),
    };
    Value { kind: Some(kind) }
}

fn to_field(value: &Value) -> AMQPValue {
    match &value.kind {
        None => AMQPValue::Void,
        Some(Kind::Boolean(value)) => AMQPValue::Boolean(*value),
        Some(Kind::Integer(value)) => AMQPValue::LongLongInt(*value),
        Some(Kind::Number(value)) => AMQPValue::Double(*value),
        Some(Kind::Text(value)) => AMQPValue::LongString(value.to_vec().into()),
        Some(Kind::List(list)) => {
            AMQPValue::FieldArray(list.values.iter().map(to_field).collect::<Vec<_>>().into())
        }
        Some(Kind::Table(table)) => AMQPValue::FieldTable(to_table(table)),
    }
}
