//! Names of queues, topics and namespaces, and the keys under which nodes keep them.
//!
//! Clients use a name within a namespace. Inside a node both form one *qualified name*. In the default namespace that
//! is the name itself. In any other it is the namespace between two separators, and then the name. No name has the
//! separator, so a client cannot name anything outside its namespace, and the names of one namespace sort together.

use crate::{ids::ProducerId, limits::NAME_BYTES_MAX};

/// The namespace of calls that name none. It always exists.
pub const DEFAULT_NAMESPACE: &str = "default";

/// The consumer group that a declared queue is created with, and in which AMQP clients consume.
pub const DEFAULT_GROUP: &str = "default";

/// The consumer group in which earlier versions redrove a dead-letter queue.
pub const REDRIVE_GROUP: &str = "skein-redrive";

/// The beginning of the names that only nodes give to declared queues and topics.
pub const RESERVED_PREFIX: &str = "amq.";

/// The queue from which a requester consumes its direct replies. With a dot and a suffix, their address.
pub const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// The beginning of the name of a [delay queue](delay_queue). Its colon hides the queue from Kafka's clients.
#[doc(hidden)]
pub const DELAY_QUEUE_PREFIX: &str = "amq.delayed:";

/// The unit separator. It sorts before every character of a name.
const SEPARATOR: char = '\u{1f}';

/// The longest name at the first two feature levels, in bytes.
const PLAIN_BYTES_MAX: usize = 200;

/// Returns the qualified name of a queue or topic.
#[must_use]
pub fn qualify(namespace: &str, name: &str) -> String {
    match namespace {
        DEFAULT_NAMESPACE => name.to_owned(),
        _ => format!("{SEPARATOR}{namespace}{SEPARATOR}{name}"),
    }
}

/// Splits a qualified name into its namespace and the name that clients use.
#[must_use]
pub fn split(qualified: &str) -> (&str, &str) {
    let parts = qualified.strip_prefix(SEPARATOR).and_then(|rest| rest.split_once(SEPARATOR));
    parts.unwrap_or((DEFAULT_NAMESPACE, qualified))
}

/// Returns the name that clients use.
#[must_use]
pub fn local(qualified: &str) -> &str {
    split(qualified).1
}

/// Returns the namespace, unless it is the default one: logs and metrics leave that out.
#[must_use]
pub fn namespace(qualified: &str) -> Option<&str> {
    Some(split(qualified).0).filter(|namespace| *namespace != DEFAULT_NAMESPACE)
}

/// Returns the name of a namespace as AMQP clients know it: the default one is the virtual host `/`.
#[must_use]
pub fn vhost(namespace: &str) -> &str {
    if namespace == DEFAULT_NAMESPACE { "/" } else { namespace }
}

/// Returns the name of a node as RabbitMQ's clients and tools know it.
#[doc(hidden)]
#[must_use]
pub fn node_name(id: u64) -> String {
    format!("skein@{id}")
}

/// Returns the namespace that an AMQP virtual host stands for.
#[must_use]
pub fn namespace_of_vhost(vhost: &str) -> &str {
    if vhost == "/" { DEFAULT_NAMESPACE } else { vhost }
}

/// Returns a text that sorts before all qualified names of a namespace, with no name of another one in between.
#[must_use]
pub fn before_namespace(namespace: &str) -> String {
    match namespace {
        // No namespace is that long.
        DEFAULT_NAMESPACE => format!("{SEPARATOR}{}", char::MAX.to_string().repeat(64)),
        _ => qualify(namespace, ""),
    }
}

/// Returns the name of the queue in which the messages of a delayed exchange wait. It is qualified if `topic` is.
#[doc(hidden)]
#[must_use]
pub fn delay_queue(topic: &str) -> String {
    let (namespace, topic) = split(topic);
    let mut name = format!("{DELAY_QUEUE_PREFIX}{topic}");
    if name.len() > NAME_BYTES_MAX {
        let hash = topic.bytes().fold(0, |hash, byte| ProducerId::mixed([hash, byte.into()]).get());
        let suffix = format!("~{hash:016x}");
        name.truncate(name.floor_char_boundary(NAME_BYTES_MAX - suffix.len()));
        name.push_str(&suffix);
    }
    qualify(namespace, &name)
}

/// Whether nodes below feature level 3 accept this name: 1 to 200 of `a-z A-Z 0-9 . _ - : /`, beginning with a
/// letter or a digit. No name outside the default namespace is plain.
#[must_use]
pub fn is_plain(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/".contains(&byte);
    name.len() <= PLAIN_BYTES_MAX
        && name.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
        && name.bytes().all(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::is_valid_name;

    #[test]
    fn the_names_of_a_namespace_sort_together_and_split_again() {
        let last = char::MAX.to_string().repeat(63);
        let namespaces = [DEFAULT_NAMESPACE, " ", "a", "a b", "a/b", "ü", last.as_str()];
        let names = [" ", "a", "orders/1", "ü"];
        let mut all: Vec<_> =
            namespaces.iter().flat_map(|namespace| names.map(|name| qualify(namespace, name))).collect();
        all.sort();
        for namespace in namespaces {
            let before = before_namespace(namespace);
            let next = all.iter().filter(|name| **name > before).take(names.len()).map(|name| split(name));
            assert_eq!(next.collect::<Vec<_>>(), names.map(|name| (namespace, name)));
        }
    }

    #[test]
    fn each_topic_has_its_own_valid_name_for_a_delay_queue() {
        assert_eq!(split(&delay_queue(&qualify("shop", "later"))), ("shop", "amq.delayed:later"));
        let [one, other] = ["a", "b"].map(|last| delay_queue(&format!("{}{last}", "ü".repeat(127))));
        assert!(one != other && is_valid_name(&one) && is_valid_name(&other), "{one}");
    }

    #[test]
    fn a_client_cannot_write_a_qualified_name() {
        assert!(!is_valid_name(&qualify("shop", "orders")));
        for name in ["celery@host.pidbox", "_schemas", "bestellungen-ü", "two words", &"q".repeat(255)] {
            assert!(is_valid_name(name) && !is_plain(name), "{name}");
        }
        for name in ["", "a\nb", "a\0", "\u{9b}", &"ü".repeat(128)] {
            assert!(!is_valid_name(name), "{name:?}");
        }
    }
}
