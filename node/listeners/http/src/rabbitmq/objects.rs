//! Queues, exchanges, bindings and policies as RabbitMQ writes them in JSON.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use prost::Message as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
pub(crate) use skein_proto::names::node_name;
use skein_proto::{
    routing::exchange_type,
    schema::node::{
        self, Arguments, DeclaredBinding, Policy, Queue, QueueDeclaration, Routing, TopicDeclaration,
        value::Kind,
    },
};

use super::counts::Counts;

/// The release whose API this follows. Tools use it to decide which requests are supported.
pub(crate) const RABBITMQ_VERSION: &str = "4.2.0";

/// The exchanges that every virtual host has. The first is the default exchange.
pub(super) const IMPLICIT_EXCHANGES: [(&str, Routing); 6] = [
    ("", Routing::Direct),
    ("amq.direct", Routing::Direct),
    ("amq.fanout", Routing::Fanout),
    ("amq.headers", Routing::Headers),
    ("amq.match", Routing::Headers),
    ("amq.topic", Routing::Topic),
];

pub(super) fn is_implicit(exchange: &str) -> bool {
    IMPLICIT_EXCHANGES.iter().any(|(name, _)| *name == exchange)
}

/// Paths call the default exchange `amq.default`.
pub(super) fn topic_name(exchange: &str) -> &str {
    if exchange == "amq.default" { "" } else { exchange }
}

pub(super) fn versions() -> Value {
    let version = env!("CARGO_PKG_VERSION");
    json!({ "product_name": "Skein", "product_version": version, "rabbitmq_version": RABBITMQ_VERSION })
}

/// The consumers of a stream have no group, so only their connections know them.
pub(super) fn is_stream(queue: &Queue) -> bool {
    let arguments = queue.declaration.as_ref().and_then(|declared| declared.arguments.as_ref());
    let kind = arguments.and_then(|arguments| arguments.values.get("x-queue-type")?.kind.as_ref());
    kind == Some(&Kind::Text("stream".into()))
}

pub(super) fn declared_queue(vhost: &str, queue: &Queue) -> Value {
    let created = QueueDeclaration { durable: true, ..QueueDeclaration::default() };
    let declaration = queue.declaration.as_ref().unwrap_or(&created);
    let arguments = table(declaration.arguments.as_ref());
    let kind = ["quorum", "stream"].into_iter().find(|kind| arguments["x-queue-type"] == *kind);
    json!({
        "name": queue.name, "vhost": vhost, "type": kind.unwrap_or("classic"), "arguments": arguments,
        "durable": declaration.durable, "auto_delete": declaration.auto_delete,
    })
}

pub(super) fn queue(vhost: &str, queue: &Queue, policy: Option<&Policy>, counts: &Counts) -> Value {
    let mut value = declared_queue(vhost, queue);
    extend(&mut value, messages(counts));
    value["exclusive"] = json!(queue.declaration.as_ref().is_some_and(|declared| declared.exclusive));
    if queue.leader_node_id != 0 {
        value["node"] = json!(node_name(queue.leader_node_id));
        value["leader"] = value["node"].clone();
    }
    // RabbitMQ counts the deliveries after the first.
    match queue.settings.as_ref().map_or(u32::MAX, |settings| settings.max_deliveries) {
        u32::MAX if value["type"] == "quorum" => value["delivery_limit"] = json!("unlimited"),
        u32::MAX => {}
        deliveries => value["delivery_limit"] = json!(deliveries.saturating_sub(1)),
    }
    value["state"] = json!("running");
    value["policy"] = json!(policy.map(|policy| &policy.name));
    value["effective_policy_definition"] = table(policy.and_then(|policy| policy.definition.as_ref()));
    value["consumers"] = json!(counts.consumers);
    value["message_stats"] = message_stats(counts);
    value
}

pub(super) fn messages(Counts { ready, unacknowledged, .. }: &Counts) -> Value {
    json!({ "messages": ready + unacknowledged, "messages_ready": ready, "messages_unacknowledged": unacknowledged })
}

pub(super) fn message_stats(counts: &Counts) -> Value {
    json!({
        "publish": counts.published,
        "publish_details": { "rate": counts.publish_rate },
        "ack": counts.acked,
        "ack_details": { "rate": counts.ack_rate },
        "deliver": counts.delivered,
        "deliver_details": { "rate": counts.delivery_rate },
        "deliver_get": counts.delivered,
        "deliver_get_details": { "rate": counts.delivery_rate },
    })
}

/// Returns how an exchange without flags and arguments is declared.
pub(super) fn plain(routing: Routing) -> TopicDeclaration {
    TopicDeclaration { routing: routing.into(), durable: true, ..TopicDeclaration::default() }
}

pub(super) fn exchange(vhost: &str, name: &str, declaration: &TopicDeclaration) -> Value {
    let routing = exchange_type(declaration.routing);
    let mut arguments = table(declaration.arguments.as_ref());
    if declaration.delayed {
        arguments["x-delayed-type"] = json!(routing);
    }
    json!({
        "name": name,
        "vhost": vhost,
        "type": if declaration.delayed { "x-delayed-message" } else { routing },
        "durable": declaration.durable,
        "auto_delete": declaration.auto_delete,
        "internal": declaration.internal,
        "arguments": arguments,
    })
}

pub(super) fn binding(vhost: &str, binding: &DeclaredBinding) -> Value {
    json!({
        "source": binding.source,
        "vhost": vhost,
        "destination": binding.destination,
        "destination_type": if binding.to_topic { "exchange" } else { "queue" },
        "routing_key": String::from_utf8_lossy(&binding.key),
        "arguments": table(binding.arguments.as_ref()),
        "properties_key": properties_key(binding),
    })
}

/// The binding that every queue has to the default exchange.
pub(super) fn default_binding(queue: &str) -> DeclaredBinding {
    DeclaredBinding {
        destination: queue.to_owned(),
        key: queue.to_owned().into(),
        ..DeclaredBinding::default()
    }
}

/// Tells apart the bindings between the same ends. Terraform stores it, so it must never change.
pub(super) fn properties_key(DeclaredBinding { key, arguments, .. }: &DeclaredBinding) -> String {
    match arguments.as_ref().filter(|arguments| !arguments.values.is_empty()) {
        Some(arguments) => {
            let digest = Sha256::digest(arguments.encode_to_vec());
            format!("{}~{}", quote(key), BASE64_URL_SAFE_NO_PAD.encode(&digest[..9]))
        }
        None if key.is_empty() => "~".to_owned(),
        None => quote(key),
    }
}

pub(super) fn quote(text: &[u8]) -> String {
    form_urlencoded::byte_serialize(text).collect::<String>().replace('*', "%2A")
}

pub(super) fn policy(vhost: &str, policy: &Policy) -> Value {
    json!({
        "vhost": vhost,
        "name": policy.name,
        "pattern": policy.pattern,
        "apply-to": if policy.apply_to.is_empty() { "all" } else { policy.apply_to.as_str() },
        "definition": table(policy.definition.as_ref()),
        "priority": policy.priority,
    })
}

pub(super) fn extend(object: &mut Value, more: Value) {
    if let (Value::Object(fields), Value::Object(more)) = (object, more) {
        fields.extend(more);
    }
}

fn table(arguments: Option<&Arguments>) -> Value {
    let values = arguments.into_iter().flat_map(|arguments| &arguments.values);
    Value::Object(values.map(|(name, value)| (name.clone(), field(value))).collect())
}

fn field(value: &node::Value) -> Value {
    match &value.kind {
        None => Value::Null,
        Some(Kind::Boolean(value)) => json!(value),
        Some(Kind::Integer(value)) => json!(value),
        Some(Kind::Number(value)) => json!(value),
        Some(Kind::Text(text)) => json!(String::from_utf8_lossy(text)),
        Some(Kind::List(list)) => list.values.iter().map(field).collect(),
        Some(Kind::Table(inner)) => table(Some(inner)),
    }
}
