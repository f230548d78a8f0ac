//! RabbitMQ's queue arguments: which of them each type of queue takes, their values, and when two declarations agree.

use skein_node_core::broker::{Overflow, QueueDeclaration, QueueType, Retention, Settings};
use skein_node_service_base::{
    Error,
    arguments::{self, shown, shown_text, type_name},
    errors,
};
use skein_proto::{
    arguments::{UNSUPPORTED_QUEUE_ARGUMENTS, age_ms},
    limits::{self, NAME_BYTES_MAX},
    names,
    schema::node::{Arguments, QueueDeclaration as Declaration, Value, value::Kind},
};

/// The longest time to live and expiry.
const SPAN_MS_MAX: i64 = limits::LONG_DELAY_MS_MAX as i64;

const TYPE: &str = "x-queue-type";
const EXCHANGE: &str = "x-dead-letter-exchange";
const ROUTING_KEY: &str = "x-dead-letter-routing-key";

/// The values that an argument takes.
#[derive(Clone, Copy)]
enum Values {
    Any,
    Flag,
    /// From the first number to the second, and RabbitMQ's word for one that is too large.
    Integer(i64, i64, &'static str),
    /// One of these texts, and RabbitMQ's word for another one.
    OneOf(&'static [&'static str], &'static str),
    /// The name of an exchange, or the empty one.
    Exchange,
    RoutingKey,
    /// Such as `7D`.
    Age,
}

const COUNT: Values = Values::Integer(0, i64::MAX, "");
const CLASSIC: &[QueueType] = &[QueueType::Classic];
const QUORUM: &[QueueType] = &[QueueType::Quorum];
const STREAM: &[QueueType] = &[QueueType::Stream];
const QUEUES: &[QueueType] = &[QueueType::Classic, QueueType::Quorum];
const ALL: &[QueueType] = &[QueueType::Classic, QueueType::Quorum, QueueType::Stream];

/// The arguments that are checked and compared, each with the types of queue that take it. Others are kept.
const KNOWN: [(&str, &[QueueType], Values); 21] = [
    ("x-expires", QUEUES, Values::Integer(1, SPAN_MS_MAX, "value_too_large")),
    ("x-message-ttl", QUEUES, Values::Integer(0, SPAN_MS_MAX, "value_too_large")),
    (EXCHANGE, QUEUES, Values::Exchange),
    (ROUTING_KEY, QUEUES, Values::RoutingKey),
    (
        "x-dead-letter-strategy",
        QUORUM,
        Values::OneOf(&["at-most-once", "at-least-once"], "invalid_dlx_strategy"),
    ),
    ("x-max-length", QUEUES, COUNT),
    ("x-max-length-bytes", ALL, COUNT),
    ("x-max-age", STREAM, Values::Age),
    ("x-max-priority", CLASSIC, Values::Integer(0, 255, "max_value_exceeded")),
    (
        "x-overflow",
        QUEUES,
        Values::OneOf(&["drop-head", "reject-publish", "reject-publish-dlx"], "invalid_overflow"),
    ),
    ("x-single-active-consumer", QUEUES, Values::Flag),
    ("x-delivery-limit", QUORUM, Values::Integer(i64::MIN, i64::MAX, "")),
    // The rest only tune where and how RabbitMQ stores a queue.
    ("x-queue-mode", CLASSIC, Values::OneOf(&["default", "lazy"], "invalid_queue_mode")),
    ("x-queue-version", CLASSIC, Values::Integer(1, 2, "unsupported_queue_version")),
    ("x-queue-master-locator", CLASSIC, Values::Any),
    (
        "x-queue-leader-locator",
        ALL,
        Values::OneOf(&["client-local", "balanced", "random", "least-leaders"], "invalid_queue_locator_arg"),
    ),
    ("x-max-in-memory-length", QUORUM, COUNT),
    ("x-max-in-memory-bytes", QUORUM, COUNT),
    ("x-initial-cluster-size", STREAM, Values::Integer(1, i64::MAX, "")),
    ("x-stream-max-segment-size-bytes", STREAM, Values::Integer(0, 3_000_000_000, "max_value_exceeded")),
    ("x-quorum-initial-group-size", QUORUM, Values::Integer(1, i64::MAX, "")),
];

/// Returns the type of a queue whose arguments have been checked.
pub(crate) fn type_of(arguments: &Arguments) -> QueueType {
    check_type(arguments).unwrap_or(QueueType::Classic)
}

const fn rabbitmq_module(queue_type: QueueType) -> &'static str {
    match queue_type {
        QueueType::Classic => "rabbit_classic_queue",
        QueueType::Quorum => "rabbit_quorum_queue",
        QueueType::Stream => "rabbit_stream_queue",
    }
}

/// Gives a declaration that names no type the default of its namespace. As in RabbitMQ, that happens before it is
/// checked or compared, and a queue that cannot be a quorum queue stays classic.
pub(super) fn with_default_type(mut declaration: Declaration, default: QueueType) -> Declaration {
    let named = declaration.arguments.as_ref().and_then(given_type_name);
    if default == QueueType::Quorum && named.is_none() && classic_only_property(&declaration).is_none() {
        let quorum = Value { kind: Some(Kind::Text("quorum".into())) };
        declaration.arguments.get_or_insert_default().values.insert(TYPE.to_owned(), quorum);
    }
    declaration
}

/// Refuses a declaration that RabbitMQ refuses, or that asks for behaviour which is not supported.
pub(super) fn check(name: &str, declaration: &Declaration) -> Result<(), Error> {
    let none = Arguments::default();
    let given = declaration.arguments.as_ref().unwrap_or(&none);
    let queue = || arguments::resource("queue", name);
    let invalid =
        |key: &str, why: &str| errors::invalid_setting(format!("invalid arg '{key}' for {}{why}", queue()));
    let queue_type = check_type(given).map_err(|why| invalid(TYPE, &format!(": {why}")))?;
    let of_type = || format!(" of queue type {}", rabbitmq_module(queue_type));
    if let Some(key) = UNSUPPORTED_QUEUE_ARGUMENTS.iter().find(|key| given.values.contains_key(**key)) {
        return Err(invalid(key, &of_type()));
    }
    for (key, types, values) in KNOWN {
        let Some(value) = given.values.get(key) else { continue };
        if !types.contains(&queue_type) {
            return Err(invalid(key, &of_type()));
        }
        if key == EXCHANGE && !matches!(value.kind, Some(Kind::Text(_))) {
            let message = format!("invalid type '{}' for arg '{key}' in {}", type_name(value), queue());
            return Err(errors::invalid_setting(message));
        }
        check_value(value, values).map_err(|why| invalid(key, &format!(": {why}")))?;
    }
    if given.values.contains_key(ROUTING_KEY) && !given.values.contains_key(EXCHANGE) {
        return Err(invalid(ROUTING_KEY, ": routing_key_but_no_dlx_defined"));
    }
    if queue_type == QueueType::Classic { Ok(()) } else { check_lasting(name, declaration, queue_type) }
}

/// Checks the value of a policy key that stands for a queue argument. Returns why it is refused.
pub(crate) fn check_policy_value(key: &str, value: &Value) -> Result<(), String> {
    let known = KNOWN.iter().find(|(argument, ..)| argument.strip_prefix("x-") == Some(key));
    match known.map_or(COUNT, |(.., values)| *values) {
        // A policy has no upper bound, and its spans are cut to the longest.
        Values::Integer(min, SPAN_MS_MAX, _) => check_value(value, Values::Integer(min, i64::MAX, "")),
        values => check_value(value, values),
    }
}

/// Refuses a declaration that does not agree with a queue that exists. Its owner has been checked.
pub(super) fn check_equivalent(name: &str, received: &Declaration, settings: &Settings) -> Result<(), Error> {
    let none = Arguments::default();
    let given = received.arguments.as_ref().unwrap_or(&none);
    let queue = arguments::resource("queue", name);
    let Some(QueueDeclaration { durable, auto_delete, arguments: current, .. }) = &settings.declaration
    else {
        arguments::check_flag(&queue, "auto_delete", received.auto_delete, false)?;
        check(name, received)?;
        return check_against_settings(&queue, given, settings);
    };
    arguments::check_flag(&queue, "durable", received.durable && !received.exclusive, *durable)?;
    arguments::check_flag(&queue, "auto_delete", received.auto_delete, *auto_delete)?;
    let current = arguments::decode(current);
    let queue_type = type_of(&current);
    let taken = KNOWN.iter().filter(|(_, types, _)| types.contains(&queue_type));
    let keys: Vec<_> = taken.map(|(key, ..)| *key).collect();
    arguments::check_equivalent(&queue, &keys, given, &current)?;
    let [given_type, current_type] = [given, &current].map(type_named);
    if given_type != current_type {
        return Err(arguments::inequivalent(
            &queue,
            TYPE,
            &format!("'{given_type}'"),
            &format!("'{current_type}'"),
        ));
    }
    if queue_type == QueueType::Stream { Ok(()) } else { check(name, received) }
}

/// A natively created queue is compatible with any declaration whose arguments match its settings.
fn check_against_settings(queue: &str, given: &Arguments, settings: &Settings) -> Result<(), Error> {
    if type_of(given) == QueueType::Stream && settings.retention != Retention::Limits {
        return Err(arguments::inequivalent(queue, TYPE, "'stream'", "'classic'"));
    }
    if let Some(age) = given.values.get("x-max-age").map(shown)
        && age_ms(age.as_bytes()) != settings.max_age_ms
    {
        let current =
            settings.max_age_ms.map_or_else(|| "none".to_owned(), |ms| format!("'{}s'", ms / 1_000));
        return Err(arguments::inequivalent(queue, "x-max-age", &format!("'{age}'"), &current));
    }
    let integer = |number: u64| Kind::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let text = |text: &str| Kind::Text(text.to_owned().into());
    let route = settings.dead_letter_route.as_ref();
    let dead_letter_queue = settings.dead_letter_queue.as_deref().map(names::local);
    let overflow = if settings.overflow == Overflow::DropOldest { "drop-head" } else { "reject-publish" };
    let redeliveries = match settings.max_deliveries {
        u32::MAX => -1,
        deliveries => i64::from(deliveries) - 1,
    };
    // A route that holds its dead letters is no worse than one that may drop them.
    let strategy = "x-dead-letter-strategy";
    if route.is_some_and(|route| !route.hold_unroutable)
        && given.values.get(strategy).is_some_and(|asked| shown(asked) == "at-least-once")
    {
        return Err(arguments::inequivalent(queue, strategy, "'at-least-once'", "'at-most-once'"));
    }
    let current = [
        ("x-expires", settings.expires_ms.map(integer)),
        ("x-message-ttl", settings.message_ttl_ms.map(integer)),
        (EXCHANGE, route.map(|route| text(&route.topic)).or(dead_letter_queue.map(|_| text("")))),
        (
            ROUTING_KEY,
            route.and_then(|route| route.key.clone()).map(Kind::Text).or(dead_letter_queue.map(text)),
        ),
        ("x-max-length", settings.max_messages.map(integer)),
        ("x-max-length-bytes", settings.max_bytes.map(integer)),
        ("x-max-priority", Some(integer(settings.priority_max.unwrap_or(limits::PRIORITY_MAX).into()))),
        ("x-overflow", Some(text(overflow))),
        ("x-single-active-consumer", Some(Kind::Boolean(settings.single_active_consumer))),
        ("x-delivery-limit", Some(Kind::Integer(redeliveries))),
    ];
    current.into_iter().try_for_each(|(key, current)| {
        let Some(received) = given.values.get(key) else { return Ok(()) };
        let current = current.map(|kind| Value { kind: Some(kind) });
        arguments::check_value(queue, key, Some(received), current.as_ref())
    })
}

/// Returns the type that the arguments name, whether or not there is such a type.
fn type_named(arguments: &Arguments) -> String {
    given_type_name(arguments).unwrap_or_else(|| "classic".to_owned())
}

fn given_type_name(arguments: &Arguments) -> Option<String> {
    // RabbitMQ has exported definitions with the type `undefined`, and reads them as the default.
    arguments.values.get(TYPE).map(shown).filter(|named| named != "undefined")
}

fn check_type(given: &Arguments) -> Result<QueueType, String> {
    if let Some(value) = given.values.get(TYPE).filter(|value| !matches!(value.kind, Some(Kind::Text(_)))) {
        return Err(unacceptable_type(value));
    }
    match type_named(given).as_str() {
        "classic" => Ok(QueueType::Classic),
        "quorum" => Ok(QueueType::Quorum),
        "stream" => Ok(QueueType::Stream),
        other => Err(format!("\"unsupported queue type '{other}'\"")),
    }
}

fn check_lasting(name: &str, declaration: &Declaration, queue_type: QueueType) -> Result<(), Error> {
    if names::local(name).starts_with(names::RESERVED_PREFIX) {
        return Err(errors::invalid_setting(format!(
            "Cannot declare a server-named queue for type {}",
            rabbitmq_module(queue_type)
        )));
    }
    let Some(property) = classic_only_property(declaration) else { return Ok(()) };
    let queue = arguments::resource("queue", name);
    Err(errors::invalid_setting(format!("invalid property '{property}' for {queue}")))
}

/// Returns RabbitMQ's name of a property that only a classic queue can have.
const fn classic_only_property(declaration: &Declaration) -> Option<&'static str> {
    match declaration {
        Declaration { auto_delete: true, .. } => Some("auto-delete"),
        Declaration { exclusive: true, .. } => Some("exclusive-owner"),
        Declaration { durable: false, .. } => Some("non-durable"),
        _ => None,
    }
}

fn check_value(value: &Value, values: Values) -> Result<(), String> {
    match (values, &value.kind) {
        (Values::Any, _) | (Values::Flag, Some(Kind::Boolean(_))) => Ok(()),
        (Values::Integer(min, max, too_large), Some(Kind::Integer(integer))) => match *integer {
            integer if integer > max => Err(format!("{{{too_large},{integer}}}")),
            integer if integer >= min => Ok(()),
            0 => Err("{value_zero,0}".to_owned()),
            integer => Err(format!("{{value_negative,{integer}}}")),
        },
        (Values::Integer(..), _) => Err(format!("\"expected integer, got {}\"", type_name(value))),
        (Values::OneOf(texts, other), Some(Kind::Text(text))) => match &text[..] {
            text if texts.iter().any(|known| known.as_bytes() == text) => Ok(()),
            _ => Err(other.to_owned()),
        },
        (Values::Age, Some(Kind::Text(age))) => {
            age_ms(age).map(drop).ok_or_else(|| "invalid_max_age".to_owned())
        }
        (Values::Exchange, Some(Kind::Text(name))) => match str::from_utf8(name) {
            Ok(name) if name.is_empty() || limits::is_valid_name(name) => Ok(()),
            _ => Err(format!("'{}' cannot name an exchange", shown_text(name))),
        },
        (Values::RoutingKey, Some(Kind::Text(key))) if key.len() <= NAME_BYTES_MAX => Ok(()),
        (Values::RoutingKey, Some(Kind::Text(_))) => Err(format!("longer than {NAME_BYTES_MAX} bytes")),
        _ => Err(unacceptable_type(value)),
    }
}

fn unacceptable_type(value: &Value) -> String {
    format!("{{unacceptable_type,{}}}", type_name(value))
}
