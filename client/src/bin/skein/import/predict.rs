//! Foresees for `--dry-run` what nodes would answer. Each function returns why they would refuse, or whether the thing
//! would be new.

use std::collections::{BTreeMap, BTreeSet};

use fancy_regex::Regex;
use skein_client::{
    Argument, Arguments, Client, DeclaredBinding, Error, Permission, Policy, QueueDeclaration,
    TopicDeclaration, limits,
};
use skein_proto::arguments::{ALTERNATE_EXCHANGE, QUEUE_POLICY_KEYS};

use crate::{arguments::to_json, policy::APPLY_TO};

/// The exchanges that every namespace has.
pub(crate) const IMPLICIT_EXCHANGES: [&str; 5] =
    ["amq.direct", "amq.fanout", "amq.topic", "amq.headers", "amq.match"];

/// The arguments that only one type of queue takes.
const CLASSIC_ONLY: &[&str] =
    &["x-max-priority", "x-queue-mode", "x-queue-version", "x-queue-master-locator"];
const QUORUM_ONLY: &[&str] = &[
    "x-delivery-limit",
    "x-dead-letter-strategy",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-quorum-initial-group-size",
];

/// What a namespace holds, together with what the import would have added so far.
#[derive(Default)]
pub(crate) struct Contents {
    /// Without a declaration if they were created natively.
    queues: BTreeMap<String, Option<QueueDeclaration>>,
    topics: BTreeMap<String, Option<TopicDeclaration>>,
    bindings: BTreeSet<(String, String, bool, Vec<u8>, String)>,
}

impl Contents {
    pub(super) async fn load(client: &Client) -> Result<Self, Error> {
        let mut contents = Self::default();
        contents
            .queues
            .extend(client.list_queues().await?.into_iter().map(|queue| (queue.name, queue.declaration)));
        contents
            .topics
            .extend(client.list_topics().await?.into_iter().map(|topic| (topic.name, topic.declaration)));
        for binding in client.list_bindings(None).await? {
            contents.insert_binding(&binding);
        }
        Ok(contents)
    }

    pub(crate) fn declare_queue(&mut self, name: &str, wanted: &QueueDeclaration) -> Result<bool, String> {
        let given = &wanted.arguments;
        given
            .iter()
            .try_for_each(|(name, value)| check_value(name.strip_prefix("x-").unwrap_or_default(), value))?;
        if given.contains_key("x-dead-letter-routing-key") && !given.contains_key("x-dead-letter-exchange") {
            return Err("it has x-dead-letter-routing-key without x-dead-letter-exchange".to_owned());
        }
        let is_quorum = |of: &QueueDeclaration| of.arguments.get("x-queue-type") == Some(&"quorum".into());
        if is_quorum(wanted) && (wanted.auto_delete || !wanted.durable) {
            return Err("a quorum queue is durable, and not auto-delete".to_owned());
        }
        let of_other_type = if is_quorum(wanted) { CLASSIC_ONLY } else { QUORUM_ONLY };
        if let Some(name) = of_other_type.iter().find(|name| given.contains_key(**name)) {
            return Err(format!("a queue of its type does not take the argument {name}"));
        }
        let Some(existing) = self.queues.get(name) else {
            self.queues.insert(name.to_owned(), Some(wanted.clone()));
            return Ok(true);
        };
        let Some(existing) = existing else { return Ok(false) };
        let flags = |of: &QueueDeclaration| {
            [
                ("durable", of.durable),
                ("auto_delete", of.auto_delete),
                ("exclusive", of.exclusive),
                ("type", is_quorum(of)),
            ]
        };
        let keys = QUEUE_POLICY_KEYS.iter().chain(&["max-priority", "single-active-consumer"]);
        compare(&flags(existing), &flags(wanted))?;
        keys.map(|key| format!("x-{key}"))
            .try_for_each(|key| compare_argument(&key, &existing.arguments, given))?;
        Ok(false)
    }

    pub(crate) fn declare_topic(&mut self, name: &str, wanted: &TopicDeclaration) -> Result<bool, String> {
        wanted
            .arguments
            .get(ALTERNATE_EXCHANGE)
            .map_or(Ok(()), |value| check_value(ALTERNATE_EXCHANGE, value))?;
        let Some(existing) = self.topics.get(name) else {
            self.topics.insert(name.to_owned(), Some(wanted.clone()));
            return Ok(true);
        };
        let Some(existing) = existing else { return Ok(false) };
        let flags = |of: &TopicDeclaration| {
            let is_same_type = (of.routing, of.delayed) == (wanted.routing, wanted.delayed);
            [
                ("type", is_same_type),
                ("durable", of.durable),
                ("auto_delete", of.auto_delete),
                ("internal", of.internal),
            ]
        };
        compare(&flags(existing), &flags(wanted))?;
        compare_argument(ALTERNATE_EXCHANGE, &existing.arguments, &wanted.arguments)?;
        Ok(false)
    }

    pub(super) fn declare_binding(&mut self, binding: &DeclaredBinding) -> Result<bool, String> {
        let DeclaredBinding { source, destination, .. } = binding;
        let topics = [Some(source), Some(destination).filter(|_| binding.to_topic)];
        let is_missing =
            |name: &&String| !self.topics.contains_key(*name) && !IMPLICIT_EXCHANGES.contains(&name.as_str());
        if let Some(missing) = topics.into_iter().flatten().find(is_missing) {
            return Err(format!("there is no exchange {missing:?}"));
        }
        if !binding.to_topic && !self.queues.contains_key(destination) {
            return Err(format!("there is no queue {destination:?}"));
        }
        if binding.key.len() > limits::NAME_BYTES_MAX {
            return Err(format!("its key is longer than {} bytes", limits::NAME_BYTES_MAX));
        }
        Ok(self.insert_binding(binding))
    }

    fn insert_binding(&mut self, binding: &DeclaredBinding) -> bool {
        let DeclaredBinding { source, destination, to_topic, key, arguments, .. } = binding.clone();
        self.bindings.insert((source, destination, to_topic, key.to_vec(), to_json(&arguments).to_string()))
    }
}

pub(crate) fn check_policy(policy: &Policy) -> Result<(), String> {
    check_pattern(&policy.pattern)?;
    if !APPLY_TO.contains(&policy.apply_to.as_str()) {
        return Err(format!("apply-to is {:?}; use one of {}", policy.apply_to, APPLY_TO.join(", ")));
    }
    if policy.definition.is_empty() {
        return Err("its definition is empty".to_owned());
    }
    policy.definition.iter().try_for_each(|(key, value)| check_value(key, value))
}

pub(crate) fn check_permission(
    Permission { configure, publish, consume, .. }: &Permission,
) -> Result<(), String> {
    configure.iter().chain(publish).chain(consume).try_for_each(|pattern| check_pattern(pattern))
}

fn check_pattern(pattern: &str) -> Result<(), String> {
    Regex::new(pattern).map(drop).map_err(|error| format!("{pattern:?} is not a regular expression: {error}"))
}

/// Checks the value of a policy key, or of the queue argument of that name after `x-`.
fn check_value(key: &str, value: &Argument) -> Result<(), String> {
    let within =
        |min: i64, max: i64| matches!(value, Argument::Integer(number) if (min..=max).contains(number));
    let one_of = |texts: [&str; 2]| texts.iter().any(|text| *value == Argument::from(*text));
    let longest = i64::try_from(limits::LONG_DELAY_MS_MAX).unwrap_or(i64::MAX);
    let is_valid = match key {
        "message-ttl" => within(0, longest),
        "expires" => within(1, longest),
        "max-length" | "max-length-bytes" | "consumer-timeout" => within(0, i64::MAX),
        "delivery-limit" => within(i64::MIN, i64::MAX),
        "max-priority" => within(0, 255),
        "single-active-consumer" => matches!(value, Argument::Boolean(_)),
        "overflow" => one_of(["drop-head", "reject-publish"]),
        "dead-letter-strategy" => one_of(["at-most-once", "at-least-once"]),
        "dead-letter-exchange" | "dead-letter-routing-key" | ALTERNATE_EXCHANGE => {
            matches!(value, Argument::Text(_))
        }
        _ => true,
    };
    let shown = || to_json(&Arguments::from([(key.to_owned(), value.clone())]));
    if is_valid { Ok(()) } else { Err(format!("{} is invalid or not supported", shown())) }
}

fn compare(existing: &[(&str, bool)], wanted: &[(&str, bool)]) -> Result<(), String> {
    match existing.iter().zip(wanted).find(|(existing, wanted)| existing != wanted) {
        Some(((flag, _), _)) => Err(differs(flag)),
        None => Ok(()),
    }
}

fn compare_argument(key: &str, existing: &Arguments, wanted: &Arguments) -> Result<(), String> {
    if existing.get(key) == wanted.get(key) { Ok(()) } else { Err(differs(key)) }
}

fn differs(what: &str) -> String {
    format!("it exists, and was declared with another value of {what}")
}

#[cfg(test)]
mod tests {
    use skein_client::Routing;

    use super::*;

    #[test]
    fn declarations_are_new_once_and_then_must_be_equivalent() {
        let mut contents = Contents::default();
        let binding = DeclaredBinding::to_queue("amq.topic", "q");
        assert_eq!(contents.declare_binding(&binding), Err("there is no queue \"q\"".to_owned()));
        let queue = QueueDeclaration::new().argument("x-message-ttl", 5);
        assert_eq!(contents.declare_queue("q", &queue), Ok(true));
        assert_eq!(
            contents.declare_queue("q", &queue.clone().argument("x-queue-type", "classic")),
            Ok(false)
        );
        assert_eq!(
            contents.declare_queue("q", &queue.argument("x-message-ttl", 6)),
            Err(differs("x-message-ttl"))
        );
        assert_eq!([(); 2].map(|()| contents.declare_binding(&binding)), [Ok(true), Ok(false)]);
        let topics = [Routing::Direct, Routing::Direct, Routing::Fanout].map(TopicDeclaration::new);
        assert_eq!(
            topics.map(|topic| contents.declare_topic("q", &topic)),
            [Ok(true), Ok(false), Err(differs("type"))]
        );
    }

    #[test]
    fn bad_values_and_patterns_are_foreseen() {
        let queue = QueueDeclaration::new().argument("x-message-ttl", "5");
        assert!(Contents::default().declare_queue("q", &queue).unwrap_err().contains("message-ttl"));
        let classic = QueueDeclaration::new().argument("x-delivery-limit", 5);
        assert!(Contents::default().declare_queue("q", &classic).is_err());
        let quorum = classic.argument("x-queue-type", "quorum");
        assert_eq!(Contents::default().declare_queue("q", &quorum), Ok(true));
        assert_eq!(check_policy(&Policy::new("p", r"^(?!amq\.)").set("max-length", 0)), Ok(()));
        assert!(check_policy(&Policy::new("p", "(").set("max-length", 0)).is_err());
        assert!(check_policy(&Policy::new("p", "").set("overflow", "reject-publish-dlx")).is_err());
        assert!(check_permission(&Permission::new("n").consume(["*"])).is_err());
    }
}
