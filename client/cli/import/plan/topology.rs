//! Plans policies, exchanges, queues and bindings.

use serde_json::{Map, Value};
use skein_client::{DeclaredBinding, Policy, QueueDeclaration, TopicDeclaration};
use skein_proto::{
    arguments::{UNSUPPORTED_QUEUE_ARGUMENTS, is_supported_policy_key},
    names::RESERVED_PREFIX,
};

use super::{Action, Planner, queue_type, skip};
use crate::{
    arguments,
    import::{
        IMPLICIT_EXCHANGES,
        file::{self, Definitions, DestinationType},
    },
    topic::routing,
};

/// A queue with one of these stays classic whatever the default of its namespace is: a quorum queue refuses them.
const CLASSIC_ARGUMENTS: [&str; 4] =
    ["x-max-priority", "x-queue-mode", "x-queue-version", "x-queue-master-locator"];

impl Planner<'_> {
    /// Policies come first, so that queues are created with their settings. Exchanges come before queues, since a name
    /// that both have means the older one to native publishers.
    pub(super) fn add_topology(&mut self, definitions: &Definitions) {
        definitions.policies.iter().flatten().for_each(|policy| self.add_policy(policy));
        let is_defined = |name: &str| !name.is_empty() && !IMPLICIT_EXCHANGES.contains(&name);
        for exchange in definitions.exchanges.iter().flatten().filter(|exchange| is_defined(&exchange.name)) {
            self.add_in(exchange.vhost.as_deref(), "exchange", &exchange.name, topic(exchange));
        }
        for defined in definitions.queues.iter().flatten() {
            self.add_in(defined.vhost.as_deref(), "queue", &defined.name, queue(defined));
        }
        definitions.bindings.iter().flatten().for_each(|binding| self.add_binding(binding));
    }

    /// Imports a policy with the keys that Skein supports. Skipping the whole policy would make queues lose those too.
    fn add_policy(&mut self, defined: &file::Policy) {
        let (vhost, name) = (defined.vhost.as_deref(), &defined.name);
        let (supported, others): (Map<String, Value>, Map<String, Value>) =
            defined.definition.clone().into_iter().partition(|(key, _)| is_supported_policy_key(key));
        if supported.is_empty() && !others.is_empty() {
            let keys: Vec<_> = others.keys().map(String::as_str).collect();
            let why = format!("none of its keys is supported: {}", keys.join(", "));
            return self.add_in(vhost, "policy", name, Action::Skip(why));
        }
        let mut policy = Policy::new(name, &defined.pattern);
        policy.apply_to = defined.apply_to.clone().unwrap_or(policy.apply_to);
        (policy.priority, policy.definition) =
            (defined.priority.unwrap_or(0), arguments::from_json(&supported));
        self.add_in(vhost, "policy", name, Action::Policy(policy));
        for key in others.keys() {
            let why = skip("it is not supported; the policy is imported without it");
            self.add_in(vhost, "policy key", &format!("{key} of {name}"), why);
        }
    }

    fn add_binding(&mut self, defined: &file::Binding) {
        let file::Binding { vhost, source, destination, arguments, .. } = defined;
        let key = defined.routing_key.clone().unwrap_or_default();
        let to_topic = defined.destination_type == DestinationType::Exchange;
        let kind = if to_topic { "exchange" } else { "queue" };
        let mut name = format!("{source:?} to {kind} {destination:?} with key {key:?}");
        if !arguments.is_empty() {
            name = format!("{name} and {}", Value::Object(arguments.clone()));
        }
        let is_missing = |kind: &'static str, name: &str| {
            let is_rabbitmqs = name.starts_with(RESERVED_PREFIX) && !IMPLICIT_EXCHANGES.contains(&name);
            is_rabbitmqs || self.is_left_out(kind, Some(self.namespace(vhost.as_deref())), name)
        };
        let action = if source.is_empty() {
            skip("the default exchange needs no bindings")
        } else if is_missing("exchange", source) {
            skip("its source is not imported")
        } else if is_missing(kind, destination) {
            skip("its destination is not imported")
        } else {
            let mut binding = DeclaredBinding::to_queue(source, destination).key(key);
            (binding.to_topic, binding.arguments) = (to_topic, arguments::from_json(arguments));
            Action::Binding(binding)
        };
        self.add_in(vhost.as_deref(), "binding", &name, action);
    }
}

fn topic(exchange: &file::Exchange) -> Action {
    if exchange.name.starts_with(RESERVED_PREFIX) {
        return skip("it belongs to RabbitMQ itself");
    }
    let delayed = exchange.kind == "x-delayed-message";
    let kind = match exchange.arguments.get("x-delayed-type").and_then(Value::as_str) {
        Some(kind) if delayed => kind,
        None if delayed => return Action::Fail("it lacks the argument x-delayed-type".to_owned()),
        _ => exchange.kind.as_str(),
    };
    let Some(routing) = routing(kind) else {
        return Action::Skip(format!("exchanges of type {kind:?} are not supported"));
    };
    let mut declaration = TopicDeclaration::new(routing);
    declaration.durable = exchange.durable.unwrap_or(true);
    declaration.auto_delete = exchange.auto_delete.unwrap_or(false);
    declaration.internal = exchange.internal.unwrap_or(false);
    (declaration.delayed, declaration.arguments) = (delayed, arguments::from_json(&exchange.arguments));
    Action::Topic(declaration)
}

fn queue(queue: &file::Queue) -> Action {
    if queue.name.starts_with(RESERVED_PREFIX) {
        return skip("RabbitMQ has named it, and its application will declare another");
    }
    let text = |name: &str| queue.arguments.get(name).and_then(Value::as_str);
    // A queue without the argument gets the default of its virtual host, as when RabbitMQ imports it.
    let kind = [text("x-queue-type"), queue.kind.as_deref()].into_iter().flatten().find_map(queue_type);
    let kind = kind.unwrap_or("classic");
    if !["classic", "quorum", "stream"].contains(&kind) {
        return Action::Skip(format!("queues of type {kind:?} are not supported"));
    }
    if let Some(name) = UNSUPPORTED_QUEUE_ARGUMENTS.iter().find(|name| queue.arguments.contains_key(**name)) {
        return Action::Fail(format!("the argument {name} is not supported"));
    }
    let mut declaration = QueueDeclaration::new();
    declaration.durable = queue.durable.unwrap_or(true);
    declaration.auto_delete = queue.auto_delete.unwrap_or(false);
    declaration.arguments = arguments::from_json(&queue.arguments);
    let must_be_classic = CLASSIC_ARGUMENTS.iter().any(|name| queue.arguments.contains_key(*name));
    let needs_type = kind != "classic" || must_be_classic;
    Action::Queue(if needs_type { declaration.argument("x-queue-type", kind) } else { declaration })
}
