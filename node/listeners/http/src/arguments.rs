//! The arguments of declarations and policies as plain JSON objects.

use serde_json::{Map, Value as Json};
use skein_proto::schema::broker::{Arguments, Value, ValueList, value::Kind};

use super::{from_json, to_json};

pub(super) fn read(given: Map<String, Json>) -> Arguments {
    Arguments { values: given.into_iter().map(|(name, json)| (name, read_value(json))).collect() }
}

pub(super) fn write(arguments: &Arguments) -> Json {
    to_json::object(arguments.values.iter().map(|(name, value)| (name.as_str(), write_value(value))))
}

fn read_value(json: Json) -> Value {
    let kind = match json {
        Json::Null => None,
        Json::Bool(flag) => Some(Kind::Boolean(flag)),
        Json::Number(number) => {
            number.as_i64().map(Kind::Integer).or_else(|| number.as_f64().map(Kind::Number))
        }
        Json::String(text) => Some(Kind::Text(text.into())),
        Json::Array(items) => {
            Some(Kind::List(ValueList { values: items.into_iter().map(read_value).collect() }))
        }
        // Only bytes that are no text are written in hex, so other objects of that shape are tables.
        Json::Object(table) => {
            match from_json::hex(&table).filter(|bytes| std::str::from_utf8(bytes).is_err()) {
                Some(bytes) => Some(Kind::Text(bytes.into())),
                None => Some(Kind::Table(read(table))),
            }
        }
    };
    Value { kind }
}

fn write_value(value: &Value) -> Json {
    match &value.kind {
        None => Json::Null,
        Some(Kind::Boolean(flag)) => (*flag).into(),
        Some(Kind::Integer(number)) => (*number).into(),
        Some(Kind::Number(number)) => (*number).into(),
        Some(Kind::Text(bytes)) => to_json::bytes(bytes),
        Some(Kind::List(list)) => list.values.iter().map(write_value).collect(),
        Some(Kind::Table(table)) => write(table),
    }
}
