//! Checks, stores and compares the arguments of declarations. Refusals have RabbitMQ's texts, which clients match.

use bytes::Bytes;
use prost::Message as _;
use skein_proto::{
    names::{self, DEFAULT_NAMESPACE},
    schema::node::{Arguments, Reason, Value, value::Kind},
};

use crate::{Error, ErrorKind, errors};

/// The largest table, encoded. Every node keeps it in memory.
const BYTES_MAX: usize = 64 << 10;

/// How deep tables and lists nest. Decoders refuse 100 nested messages, and a table takes three.
const DEPTH_MAX: usize = 16;

/// How much of a text an error repeats.
const SHOWN_CHARS_MAX: usize = 100;

/// Checks arguments, and returns the form in which they are stored. Equal arguments have equal bytes.
pub fn encode(arguments: Option<&Arguments>) -> Result<Bytes, Error> {
    let Some(arguments) = arguments else { return Ok(Bytes::new()) };
    if arguments.values.values().any(|value| is_too_deep(value, 1)) {
        return Err(errors::invalid_setting(format!("the arguments nest more than {DEPTH_MAX} levels deep")));
    }
    let bytes = arguments.encoded_len();
    if bytes > BYTES_MAX {
        return Err(errors::invalid_setting(format!(
            "the arguments have {bytes} bytes; {BYTES_MAX} is the most"
        )));
    }
    Ok(arguments.encode_to_vec().into())
}

/// Reads what [`encode`] has returned.
pub fn decode(stored: &Bytes) -> Arguments {
    Arguments::decode(stored.clone()).unwrap_or_default()
}

/// Names a queue or an exchange as RabbitMQ does: `queue 'orders' in vhost '/'`.
pub fn resource(kind: &str, qualified: &str) -> String {
    format!("{kind} '{}' in vhost '{}'", names::local(qualified), vhost(qualified))
}

/// Returns the virtual host of a qualified name.
pub(crate) fn vhost(qualified: &str) -> &str {
    match names::split(qualified).0 {
        DEFAULT_NAMESPACE => "/",
        namespace => namespace,
    }
}

/// Refuses a declaration whose flag, such as `durable`, is not that of the existing [`resource`].
pub fn check_flag(resource: &str, flag: &str, received: bool, current: bool) -> Result<(), Error> {
    if received == current {
        return Ok(());
    }
    Err(inequivalent(resource, flag, &format!("'{received}'"), &format!("'{current}'")))
}

/// Refuses a declaration that differs from that of the existing [`resource`] in one of these arguments.
pub fn check_equivalent(
    resource: &str,
    keys: &[&str],
    received: &Arguments,
    current: &Arguments,
) -> Result<(), Error> {
    keys.iter()
        .try_for_each(|key| check_value(resource, key, received.values.get(*key), current.values.get(*key)))
}

/// Like [`check_equivalent`], for one argument.
pub fn check_value(
    resource: &str,
    key: &str,
    received: Option<&Value>,
    current: Option<&Value>,
) -> Result<(), Error> {
    // By their bytes, so that a number that is not one equals itself.
    if received.map(Value::encode_to_vec) == current.map(Value::encode_to_vec) {
        return Ok(());
    }
    let are_both_given = received.is_some() && current.is_some();
    let describe = |value: Option<&Value>| match value {
        None => "none".to_owned(),
        Some(value) if are_both_given => format!("'{}'", shown(value)),
        Some(value) => format!("the value '{}' of type '{}'", shown(value), type_name(value)),
    };
    Err(inequivalent(resource, key, &describe(received), &describe(current)))
}

/// Refuses a declaration that differs from the existing one. The values come with their quotes.
pub fn inequivalent(resource: &str, key: &str, received: &str, current: &str) -> Error {
    let message =
        format!("inequivalent arg '{key}' for {resource}: received {received} but current is {current}");
    Error::new(ErrorKind::AlreadyExists, Reason::DeclarationDiffers, message)
}

/// Returns RabbitMQ's name of a value's type. The width of an integer is not kept, so it is the narrowest usual one.
pub fn type_name(value: &Value) -> &'static str {
    match &value.kind {
        None => "void",
        Some(Kind::Boolean(_)) => "bool",
        Some(Kind::Integer(integer)) if i32::try_from(*integer).is_ok() => "signedint",
        Some(Kind::Integer(_)) => "long",
        Some(Kind::Number(_)) => "double",
        Some(Kind::Text(_)) => "longstr",
        Some(Kind::List(_)) => "array",
        Some(Kind::Table(_)) => "table",
    }
}

/// Returns a value as an error repeats it: short, and without control characters.
pub fn shown(value: &Value) -> String {
    match &value.kind {
        None => "undefined".to_owned(),
        Some(Kind::Boolean(boolean)) => boolean.to_string(),
        Some(Kind::Integer(integer)) => integer.to_string(),
        Some(Kind::Number(number)) => format!("{number:?}"),
        Some(Kind::Text(text)) => shown_text(text),
        Some(Kind::List(_) | Kind::Table(_)) => "[...]".to_owned(),
    }
}

/// Like [`shown`], for a text.
pub fn shown_text(text: &[u8]) -> String {
    let printable = |char: char| if char.is_control() { char::REPLACEMENT_CHARACTER } else { char };
    String::from_utf8_lossy(text).chars().take(SHOWN_CHARS_MAX).map(printable).collect()
}

/// Whether a value of the table or list at level `depth` nests too deep.
fn is_too_deep(value: &Value, depth: usize) -> bool {
    let is_inner_too_deep = |inner| is_too_deep(inner, depth + 1);
    match &value.kind {
        Some(Kind::List(list)) => depth >= DEPTH_MAX || list.values.iter().any(is_inner_too_deep),
        Some(Kind::Table(table)) => depth >= DEPTH_MAX || table.values.values().any(is_inner_too_deep),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(kind: Kind) -> Arguments {
        Arguments { values: [("x".to_owned(), Value { kind: Some(kind) })].into() }
    }

    #[test]
    fn accepted_arguments_can_be_decoded() {
        let nested = |levels| (1..levels).fold(with(Kind::Integer(1)), |inner, _| with(Kind::Table(inner)));
        assert_eq!(decode(&encode(Some(&nested(DEPTH_MAX))).unwrap()), nested(DEPTH_MAX));
        assert!(encode(Some(&nested(DEPTH_MAX + 1))).is_err());
        assert!(encode(Some(&with(Kind::Text(vec![0; BYTES_MAX].into())))).is_err());
        assert_eq!(encode(Some(&Arguments::default())), encode(None));
    }

    #[test]
    fn a_difference_is_told_in_rabbitmqs_words() {
        let queue = resource("queue", "q");
        let told = |received, current| check_equivalent(&queue, &["x"], &received, &current).unwrap_err();
        assert_eq!(
            told(with(Kind::Integer(1)), with(Kind::Text("a\nb".into()))).message(),
            "inequivalent arg 'x' for queue 'q' in vhost '/': received '1' but current is 'a\u{fffd}b'"
        );
        let absent = told(Arguments::default(), with(Kind::Integer(5)));
        assert!(absent.message().ends_with("received none but current is the value '5' of type 'signedint'"));
        assert_eq!(check_equivalent(&queue, &["y"], &Arguments::default(), &with(Kind::Integer(5))), Ok(()));
        assert_eq!(resource("exchange", &names::qualify("shop", "e")), "exchange 'e' in vhost 'shop'");
    }
}
