//! The topology that applications declare besides queues: topics, bindings and policies.

mod bindings;
mod command;
mod record;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_proto::names;

pub(super) use self::store::Topology;
pub use self::{
    bindings::{DeclaredBinding, Destination, TopicBindings},
    command::{NamedBinding, TopologyCommand, TopologyLimit, TopologyOutcome},
    record::{TopologyKey, TopologyRecord},
};

/// How a topic matches messages with its declared bindings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Routing {
    /// The binding's key is a pattern of words.
    Topic,
    /// The binding's key is the message's key.
    Direct,
    /// Every binding matches.
    Fanout,
    /// The binding's arguments are compared with the message's headers.
    Headers,
}

/// How an application has declared a topic. It never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicDeclaration {
    /// How it matches messages with bindings.
    pub routing: Routing,
    /// Only recorded.
    pub durable: bool,
    /// Whether the topic is deleted when its last binding is removed.
    pub auto_delete: bool,
    /// Whether publishers are refused.
    pub internal: bool,
    /// Whether the header `x-delay` delays messages.
    pub delayed: bool,
    /// The topic that gets the messages which no binding matches, by its local name. It need not exist.
    pub alternate: Option<String>,
    /// Encoded arguments, which the core keeps and does not read.
    pub arguments: Bytes,
}

/// The topics that every namespace has, by their local names. The catalog stores one only once it is bound.
pub static IMPLICIT_TOPICS: [(&str, TopicDeclaration); 5] = [
    ("amq.direct", TopicDeclaration::plain(Routing::Direct)),
    ("amq.fanout", TopicDeclaration::plain(Routing::Fanout)),
    ("amq.headers", TopicDeclaration::plain(Routing::Headers)),
    ("amq.match", TopicDeclaration::plain(Routing::Headers)),
    ("amq.topic", TopicDeclaration::plain(Routing::Topic)),
];

/// The declaration assumed for a topic that was created without one.
static UNDECLARED: TopicDeclaration = TopicDeclaration::plain(Routing::Topic);

impl TopicDeclaration {
    /// Returns the declaration of a durable topic without other flags or arguments.
    pub const fn plain(routing: Routing) -> Self {
        Self {
            routing,
            durable: true,
            auto_delete: false,
            internal: false,
            delayed: false,
            alternate: None,
            arguments: Bytes::new(),
        }
    }

    /// Returns the declaration of the implicit topic of this qualified name, if it is the name of one.
    pub fn implicit(name: &str) -> Option<&'static Self> {
        let local = names::local(name);
        IMPLICIT_TOPICS.iter().find(|(implicit, _)| *implicit == local).map(|(_, declaration)| declaration)
    }

    /// Returns the declaration assumed for the topic of this qualified name if it was created without one.
    pub(super) fn assumed(name: &str) -> &'static Self {
        Self::implicit(name).unwrap_or(&UNDECLARED)
    }
}

/// Gives settings to the declared queues or topics whose names match. The core keeps it and does not apply it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// Its name, unique in its namespace. Not qualified.
    pub name: String,
    /// A regular expression for local names.
    pub pattern: String,
    /// The kinds of queues or topics that it applies to.
    pub apply_to: String,
    /// Of several policies that match, the one with the highest priority applies.
    pub priority: i32,
    /// Encoded arguments.
    pub definition: Bytes,
}

/// The policies of a namespace by their names, each with the number of its record.
type Policies = BTreeMap<String, (u64, Policy)>;
