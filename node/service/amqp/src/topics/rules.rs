//! Checks declarations of topics and bindings by RabbitMQ's rules. Refusals have its texts, which clients match.

use skein_node_core::broker::{NamedBinding, Routing, TopicDeclaration};
use skein_node_service_admin::topic_declaration::ALTERNATE;
use skein_node_service_base::{
    Error, ErrorKind,
    arguments::{self, resource},
    errors, resolver,
    topic_routing::consistent_hash::{HASH_HEADER, HASH_PROPERTY, is_consistent_hash, weight},
};
use skein_proto::{
    names,
    routing::CONSISTENT_HASH_MARKER,
    schema::node::{self as wire, Arguments, Reason, Value, value::Kind},
};

/// The longest key of a binding: AMQP's short string.
const KEY_BYTES_MAX: usize = 255;

/// Checks the qualified name of a topic. The empty one is the default exchange.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    if names::local(name).is_empty() {
        return Err(reserved("operation not permitted on the default exchange".to_owned()));
    }
    resolver::check_topic_name(name)
}

pub(super) fn is_reserved(name: &str) -> bool {
    names::local(name).starts_with(names::RESERVED_PREFIX)
}

pub(super) fn reserved(message: String) -> Error {
    Error::new(ErrorKind::PermissionDenied, Reason::Reserved, message)
}

/// Checks a declaration. Unknown arguments are kept and have no effect, as in RabbitMQ.
pub(super) fn declaration(name: &str, declared: &wire::TopicDeclaration) -> Result<TopicDeclaration, Error> {
    let &wire::TopicDeclaration { routing, durable, auto_delete, internal, delayed, ref arguments } =
        declared;
    let mut arguments = arguments.clone().unwrap_or_default();
    arguments.values.remove(CONSISTENT_HASH_MARKER);
    let routing = match wire::Routing::try_from(routing) {
        Ok(wire::Routing::Topic) => Routing::Topic,
        Ok(wire::Routing::Direct) => Routing::Direct,
        Ok(wire::Routing::Fanout) => Routing::Fanout,
        Ok(wire::Routing::Headers) => Routing::Headers,
        Ok(wire::Routing::ConsistentHash) => {
            check_hash_arguments(&arguments)?;
            arguments.values.insert(CONSISTENT_HASH_MARKER.to_owned(), Value::default());
            Routing::Direct
        }
        Err(_) => return Err(errors::invalid_setting(format!("unknown exchange type {routing}"))),
    };
    let refuse = |what: String| {
        errors::invalid_setting(format!("{what} for arg '{ALTERNATE}' in {}", resource("exchange", name)))
    };
    let alternate = match arguments.values.get(ALTERNATE) {
        None => None,
        Some(Value { kind: Some(Kind::Text(text)) }) => {
            // The check also keeps the name from leading into another namespace.
            let is_name = |text: &&str| text.is_empty() || skein_proto::limits::is_valid_name(text);
            let invalid = || refuse(format!("invalid name '{}'", arguments::shown_text(text)));
            Some(str::from_utf8(text).ok().filter(is_name).ok_or_else(invalid)?.to_owned())
        }
        Some(other) => return Err(refuse(format!("invalid type '{}'", arguments::type_name(other)))),
    };
    let arguments = arguments::encode(Some(&arguments))?;
    Ok(TopicDeclaration { routing, durable, auto_delete, internal, delayed, alternate, arguments })
}

fn check_hash_arguments(arguments: &Arguments) -> Result<(), Error> {
    let is_property = |name: &str| ["correlation_id", "message_id", "timestamp"].contains(&name);
    Err(errors::invalid_setting(match [HASH_HEADER, HASH_PROPERTY].map(|name| arguments.values.get(name)) {
        [Some(_), Some(_)] => format!("{HASH_HEADER} and {HASH_PROPERTY} are mutually exclusive"),
        [Some(header), None] if !matches!(header.kind, Some(Kind::Text(_))) => {
            format!("invalid type '{}' for arg '{HASH_HEADER}'", arguments::type_name(header))
        }
        [None, Some(property)] if !is_property(&arguments::shown(property)) => {
            format!("Unsupported property: {}", arguments::shown(property))
        }
        _ => return Ok(()),
    }))
}

/// Validates a binding as far as is possible without the catalog.
pub(super) fn binding(binding: Option<&wire::DeclaredBinding>) -> Result<NamedBinding, Error> {
    let binding = binding.ok_or_else(|| errors::invalid_setting("the request has no binding"))?;
    let wire::DeclaredBinding { source, destination, to_topic, key, arguments } = binding.clone();
    check_name(&source)?;
    if to_topic {
        check_name(&destination)?;
    } else {
        resolver::check_queue_name(&destination)?;
    }
    if key.len() > KEY_BYTES_MAX {
        let message = format!("the binding's key has {} bytes; {KEY_BYTES_MAX} is the most", key.len());
        return Err(errors::invalid_setting(message));
    }
    Ok(NamedBinding { source, destination, to_topic, key, arguments: arguments::encode(arguments.as_ref())? })
}

/// Checks a new binding against the routing of its source.
pub(super) fn check_for_source(binding: &NamedBinding, source: &TopicDeclaration) -> Result<(), Error> {
    match source.routing {
        Routing::Headers => check_match_mode(&arguments::decode(&binding.arguments)),
        Routing::Direct if is_consistent_hash(source) => check_weight(&binding.key),
        _ => Ok(()),
    }
}

fn check_weight(key: &[u8]) -> Result<(), Error> {
    Err(errors::invalid_setting(match weight(key) {
        Some(1..) => return Ok(()),
        Some(_) => "The binding key must be greater than 0".to_owned(),
        None => format!("The binding key must be an integer: <<\"{}\">>", arguments::shown_text(key)),
    }))
}

fn check_match_mode(arguments: &Arguments) -> Result<(), Error> {
    let Some(mode) = arguments.values.get("x-match") else { return Ok(()) };
    let shown = arguments::shown(mode);
    Err(errors::invalid_setting(match &mode.kind {
        Some(Kind::Text(text)) if matches!(&**text, b"all" | b"any" | b"all-with-x" | b"any-with-x") => {
            return Ok(());
        }
        Some(Kind::Text(_)) => {
            format!(
                "Invalid x-match field value <<\"{shown}\">>; expected all, any, all-with-x, or any-with-x"
            )
        }
        _ => {
            let kind = arguments::type_name(mode);
            format!("Invalid x-match field type {kind} (value {shown}); expected longstr")
        }
    }))
}
