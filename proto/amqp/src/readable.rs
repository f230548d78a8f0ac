//! Decodes the properties of a stored message for people to read.

use bytes::Bytes;
use skein_proto::broker::{Arguments, Value, ValueList, value::Kind};

use crate::{Field, Properties, Table};

/// Decodes a message's `amqp_properties` into those that are set, under the names that client libraries give them, such
/// as `app_id`, `type` and `headers`. Timestamps are in seconds. `None` if the bytes are empty or malformed.
#[must_use]
pub fn from_properties(encoded: &[u8]) -> Option<Arguments> {
    let all = Properties::parse(encoded)?;
    let octet = |octet: u8| Field::Integer(octet.into());
    let named = [
        ("content_type", all.content_type.map(Field::Text)),
        ("content_encoding", all.content_encoding.map(Field::Text)),
        ("headers", all.headers.map(Field::Table)),
        ("delivery_mode", all.delivery_mode.map(octet)),
        ("priority", all.priority.map(octet)),
        ("correlation_id", all.correlation_id.map(Field::Text)),
        ("reply_to", all.reply_to.map(Field::Text)),
        ("expiration", all.expiration.map(Field::Text)),
        ("message_id", all.message_id.map(Field::Text)),
        ("timestamp", all.timestamp.map(Field::Timestamp)),
        ("type", all.kind.map(Field::Text)),
        ("user_id", all.user_id.map(Field::Text)),
        ("app_id", all.app_id.map(Field::Text)),
        ("cluster_id", all.cluster_id.map(Field::Text)),
    ];
    let values = named.into_iter().filter_map(|(name, field)| Some((name.to_owned(), value_of(field?))));
    Some(Arguments { values: values.collect() })
}

/// Parsing has bounded the depth of this recursion.
fn value_of(field: Field<'_>) -> Value {
    let kind = match field {
        Field::Void => return Value { kind: None },
        Field::Boolean(flag) => Kind::Boolean(flag),
        Field::Integer(number) => Kind::Integer(number),
        Field::Timestamp(seconds) => Kind::Integer(seconds.cast_signed()),
        Field::Number(number) => Kind::Number(number),
        Field::Text(bytes) | Field::Bytes(bytes) => Kind::Text(Bytes::copy_from_slice(bytes)),
        Field::Array(array) => Kind::List(ValueList { values: array.iter().map(value_of).collect() }),
        Field::Table(table) => Kind::Table(entries_of(table)),
    };
    Value { kind: Some(kind) }
}

/// Of entries with the same name, the first counts, as in [`Table::get`].
fn entries_of(table: Table<'_>) -> Arguments {
    let mut entries = Arguments::default();
    for (name, field) in table.iter() {
        entries.values.entry(String::from_utf8_lossy(name).into_owned()).or_insert_with(|| value_of(field));
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table<const N: usize>(entries: [(&str, Kind); N]) -> Arguments {
        Arguments { values: entries.map(|(name, kind)| (name.to_owned(), Value { kind: Some(kind) })).into() }
    }

    #[test]
    fn properties_and_nested_headers_are_decoded() {
        let headers = Table::parse(b"\x04tagsA\0\0\0\x0aVF\0\0\0\x04\x01nb\xff");
        let encoded =
            Properties { headers, kind: Some(b"paid"), timestamp: Some(7), ..Default::default() }.to_vec();
        let nested = Kind::Table(table([("n", Kind::Integer(-1))]));
        let tags = Kind::List(ValueList { values: vec![Value { kind: None }, Value { kind: Some(nested) }] });
        let expected = table([
            ("headers", Kind::Table(table([("tags", tags)]))),
            ("timestamp", Kind::Integer(7)),
            ("type", Kind::Text("paid".into())),
        ]);
        assert_eq!(from_properties(&encoded), Some(expected));
        assert!((0..encoded.len()).all(|length| from_properties(&encoded[..length]).is_none()));
    }
}
