//! Queues, exchanges, bindings and policies as RabbitMQ writes them in JSON.

use serde_json::{Value, json};
use skein_proto::node::{
    self, Arguments, DeclaredBinding, Policy, Queue, QueueDeclaration, Routing, TopicDeclaration, value::Kind,
};

use super::counts::Counts;

/// The exchanges that every virtual host has. The first is the default exchange.
pub(super) const IMPLICIT_EXCHANGES: [(&str, Routing); 6] = [
    ("", Routing::Direct),
    ("amq.direct", Routing::Direct),
    ("amq.fanout", Routing::Fanout),
    ("amq.headers", Routing::Headers),
    ("amq.match", Routing::Headers),
    ("amq.topic", Routing::Topic),
];

pub(super) fn queue(vhost: &str, queue: &Queue, policy: Option<&Policy>, counts: &Counts) -> Value {
    let created = QueueDeclaration { durable: true, ..QueueDeclaration::default() };
    let declaration = queue.declaration.as_ref().unwrap_or(&created);
    let arguments = table(declaration.arguments.as_ref());
    let is_quorum = arguments["x-queue-type"] == "quorum";
    let mut value = messages(counts);
    value["name"] = json!(queue.name);
    value["vhost"] = json!(vhost);
    value["durable"] = json!(declaration.durable);
    value["auto_delete"] = json!(declaration.auto_delete);
    value["exclusive"] = json!(declaration.exclusive);
    value["arguments"] = arguments;
    value["type"] = json!(if is_quorum { "quorum" } else { "classic" });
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
        "deliver_get": counts.delivered,
        "deliver_get_details": { "rate": counts.delivery_rate },
    })
}

/// Returns how an exchange without flags and arguments is declared.
pub(super) fn plain(routing: Routing) -> TopicDeclaration {
    TopicDeclaration { routing: routing.into(), durable: true, ..TopicDeclaration::default() }
}

pub(super) fn exchange(vhost: &str, name: &str, declaration: &TopicDeclaration) -> Value {
    let routing = match declaration.routing() {
        Routing::Topic => "topic",
        Routing::Direct => "direct",
        Routing::Fanout => "fanout",
        Routing::Headers => "headers",
    };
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
    })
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

pub(super) fn vhost(name: &str, defaults_to_quorum: bool) -> Value {
    let queue_type = if defaults_to_quorum { "quorum" } else { "classic" };
    json!({
        "name": name, "description": "", "tags": [], "default_queue_type": queue_type, "tracing": false,
        "metadata": { "description": "", "tags": [], "default_queue_type": queue_type },
    })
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
