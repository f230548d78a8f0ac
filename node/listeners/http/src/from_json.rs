//! Reads the messages of the schema from JSON. Errors name the field, and never quote a value: it may be a password.

use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use serde_json::{Map, Value as Json};
use skein_client::{Filter, gateway};
use skein_node_service::ErrorKind;
use skein_proto::schema::node::Reason;

use super::{arguments, failure::Failure, messages};

/// The longest text of a filter: twice the maximum size of its 64 conditions.
const FILTER_BYTES_MAX: usize = 256 << 10;

/// Reads a message. `at` is its path in the request, such as `settings.compaction`; empty for the request itself.
pub(super) fn message(of: &MessageDescriptor, json: Json, at: &str) -> Result<DynamicMessage, Failure> {
    match (of.name(), json) {
        ("Filter", Json::String(text)) => filter(of, &text, at),
        ("Filter", _) => Err(must_be(at, "a string, such as \"header.region = eu\"")),
        ("MessageBatch", json) => fields(of, Map::from_iter([("messages".to_owned(), json)]), at),
        ("Message", Json::Object(given)) => messages::read(of, given, at),
        ("Arguments", Json::Object(given)) => dynamic(of, &arguments::read(given), at),
        (_, Json::Object(given)) => fields(of, given, at),
        _ => Err(must_be(at, "an object")),
    }
}

/// Reads a message whose keys are the names of its fields.
pub(super) fn fields(
    of: &MessageDescriptor,
    given: Map<String, Json>,
    at: &str,
) -> Result<DynamicMessage, Failure> {
    let mut message = DynamicMessage::new(of.clone());
    for (name, json) in given {
        let at = match (at, of.name()) {
            ("", _) => name.clone(),
            (_, "MessageBatch") => at.to_owned(),
            _ => format!("{at}.{name}"),
        };
        let Some(field) = of.get_field_by_name(&name) else {
            let known: Vec<_> = of.fields().map(|field| field.name().to_owned()).collect();
            return Err(Failure::invalid(format!(
                "there is no field {at:?}; the fields here are [{}]",
                known.join(", ")
            )));
        };
        let is_filter = field.kind().as_message().is_some_and(|message| message.name() == "Filter");
        if json.is_null() || (is_filter && json == "") {
            continue;
        }
        let rival =
            field.containing_oneof().and_then(|oneof| oneof.fields().find(|other| message.has_field(other)));
        if let Some(rival) = rival {
            return Err(Failure::invalid(format!(
                "{at:?} and {:?} exclude each other; give one",
                rival.name()
            )));
        }
        message.set_field(&field, field_value(&field, json, &at)?);
    }
    Ok(message)
}

/// Converts a message from its generated type.
pub(super) fn dynamic(
    of: &MessageDescriptor,
    typed: &impl prost::Message,
    at: &str,
) -> Result<DynamicMessage, Failure> {
    DynamicMessage::decode(of.clone(), Bytes::from(typed.encode_to_vec()))
        .map_err(|_| must_be(at, "less deeply nested"))
}

/// Reads `{"hex": "ff00"}`.
pub(super) fn hex(given: &Map<String, Json>) -> Option<Vec<u8>> {
    let digits = given.get("hex").filter(|_| given.len() == 1)?.as_str()?.as_bytes();
    let digit = |byte: u8| u8::try_from(char::from(byte).to_digit(16)?).ok();
    digits.chunks(2).map(|pair| Some((digit(pair[0])? << 4) | digit(*pair.get(1)?)?)).collect()
}

pub(super) fn must_be(at: &str, what: &str) -> Failure {
    Failure::invalid(format!("{at:?} must be {what}"))
}

fn field_value(field: &FieldDescriptor, json: Json, at: &str) -> Result<Value, Failure> {
    match (field.kind(), json) {
        (Kind::Message(entry), Json::Object(entries)) if field.is_map() => {
            let (keys, values) = (entry.map_entry_key_field().kind(), entry.map_entry_value_field().kind());
            let entries = entries.into_iter().filter(|(_, json)| !json.is_null()).map(|(key, json)| {
                let at = format!("{at}.{key}");
                let key =
                    value(&keys, key.into(), &at)?.into_map_key().expect("protobuf allows no other keys");
                Ok((key, value(&values, json, &at)?))
            });
            entries.collect::<Result<_, _>>().map(Value::Map)
        }
        _ if field.is_map() => Err(must_be(at, "an object")),
        (kind, Json::Array(items)) if field.is_list() => {
            let items = items
                .into_iter()
                .enumerate()
                .map(|(index, json)| value(&kind, json, &format!("{at}[{index}]")));
            items.collect::<Result<_, _>>().map(Value::List)
        }
        _ if field.is_list() => Err(must_be(at, "an array")),
        (kind, json) => value(&kind, json, at),
    }
}

/// Reads a single value. Each may be a string, as it is in a query.
fn value(kind: &Kind, json: Json, at: &str) -> Result<Value, Failure> {
    let (value, expected) = match (kind, json) {
        (Kind::Message(of), json) => return message(of, json, at).map(Value::Message),
        (Kind::Enum(of), json) => {
            let found = json.as_str().and_then(|name| of.get_value_by_name(name));
            return found.map(|found| Value::EnumNumber(found.number())).ok_or_else(|| {
                let names: Vec<_> = of.values().map(|value| value.name().to_owned()).collect();
                must_be(at, &format!("one of {}", names.join(", ")))
            });
        }
        (Kind::String, Json::String(text)) => return Ok(Value::String(text)),
        (Kind::String, _) => (None, "a string"),
        (Kind::Bytes, Json::String(text)) => return Ok(Value::Bytes(text.into())),
        (Kind::Bytes, json) => (
            json.as_object().and_then(hex).map(|bytes| Value::Bytes(bytes.into())),
            "a string or {\"hex\": \"ff00\"}",
        ),
        (Kind::Bool, json) => (parse(&json).map(Value::Bool), "true or false"),
        (Kind::Double, json) => (parse(&json).map(Value::F64), "a number"),
        (Kind::Float, json) => (parse(&json).map(Value::F32), "a number"),
        (Kind::Uint32 | Kind::Fixed32, json) => {
            (parse(&json).map(Value::U32), "an integer from 0 to 4294967295")
        }
        (Kind::Uint64 | Kind::Fixed64, json) => {
            (parse(&json).map(Value::U64), "an unsigned integer of 64 bits")
        }
        (Kind::Int32 | Kind::Sint32 | Kind::Sfixed32, json) => {
            (parse(&json).map(Value::I32), "an integer of 32 bits")
        }
        (Kind::Int64 | Kind::Sint64 | Kind::Sfixed64, json) => {
            (parse(&json).map(Value::I64), "an integer of 64 bits")
        }
    };
    value.ok_or_else(|| must_be(at, expected))
}

fn parse<T: std::str::FromStr>(json: &Json) -> Option<T> {
    match json {
        Json::String(text) => text.parse().ok(),
        Json::Number(_) | Json::Bool(_) => json.to_string().parse().ok(),
        _ => None,
    }
}

fn filter(of: &MessageDescriptor, text: &str, at: &str) -> Result<DynamicMessage, Failure> {
    let refuse =
        |why: String| Failure::new(ErrorKind::InvalidArgument, Reason::InvalidFilter, format!("{at}: {why}"));
    if text.len() > FILTER_BYTES_MAX {
        return Err(refuse(format!("it has more than {FILTER_BYTES_MAX} bytes")));
    }
    let filter = text.parse::<Filter>().map_err(|error| refuse(error.to_string()))?;
    dynamic(of, &gateway::filter_to_wire(filter), at)
}
