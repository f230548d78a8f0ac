//! Writes the messages of the schema as JSON.

use prost_reflect::{DynamicMessage, Kind, MapKey, ReflectMessage as _, Value};
use serde_json::{Map, Value as Json};
use skein_client::gateway;

use super::{arguments, failure::Failure, messages, schema};

pub(super) fn message(message: &DynamicMessage) -> Result<Json, Failure> {
    let of = message.descriptor();
    match of.name() {
        "Filter" => {
            let filter = gateway::filter_from_wire(message.transcode_to()?);
            return Ok(filter.map(|filter| filter.to_string()).into());
        }
        "Arguments" => return Ok(arguments::write(&message.transcode_to()?)),
        "ReceivedMessage" => return Ok(messages::write(message.transcode_to()?, 0)),
        _ => {}
    }
    let mut fields = Map::new();
    for field in of.fields() {
        if message.has_field(&field) || !field.supports_presence() {
            fields.insert(field.name().to_owned(), value(&field.kind(), &message.get_field(&field))?);
        } else if !schema::is_in_oneof(&field) {
            fields.insert(field.name().to_owned(), Json::Null);
        }
    }
    Ok(fields.into())
}

/// Returns a string if the bytes are UTF-8, otherwise `{"hex": "..."}`.
pub(super) fn bytes(bytes: &[u8]) -> Json {
    std::str::from_utf8(bytes).map(Json::from).unwrap_or_else(|_| {
        let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
        let hex: String = bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect();
        object([("hex", hex.into())])
    })
}

pub(super) fn object<'a>(fields: impl IntoIterator<Item = (&'a str, Json)>) -> Json {
    Json::Object(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

/// Returns the body of an answer. It ends its line, for people who use curl.
pub(super) fn text(json: &Json) -> Vec<u8> {
    format!("{json}\n").into_bytes()
}

fn value(kind: &Kind, given: &Value) -> Result<Json, Failure> {
    Ok(match given {
        Value::Bool(flag) => (*flag).into(),
        Value::I32(number) => (*number).into(),
        Value::I64(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::U64(number) => (*number).into(),
        Value::F32(number) => (*number).into(),
        Value::F64(number) => (*number).into(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(given) => bytes(given),
        Value::EnumNumber(number) => {
            // A newer node may send one that this node has no name for.
            let known = kind.as_enum().and_then(|of| of.get_value(*number));
            known.map_or_else(|| number.to_string(), |known| known.name().to_owned()).into()
        }
        Value::Message(inner) => message(inner)?,
        Value::List(items) => {
            Json::Array(items.iter().map(|item| value(kind, item)).collect::<Result<_, _>>()?)
        }
        Value::Map(entries) => {
            let kind = kind.as_message().expect("a map is a list of entries").map_entry_value_field().kind();
            let entries =
                entries.iter().map(|(key, item)| value(&kind, item).map(|item| (key_text(key), item)));
            Json::Object(entries.collect::<Result<_, _>>()?)
        }
    })
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}
