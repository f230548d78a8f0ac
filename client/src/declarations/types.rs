//! Declarations and policies, and their form on the wire.

use bytes::Bytes;
use skein_proto::{broker, routing::CONSISTENT_HASH};

use super::arguments::{self, Argument, Arguments};

/// How a queue is declared. Its settings follow from the arguments, and from the policy that matches it.
///
/// ```
/// # use skein_client::QueueDeclaration;
/// let declaration = QueueDeclaration::new().argument("x-message-ttl", 60_000);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueDeclaration {
    /// Only recorded, and compared with other declarations: every queue is replicated and on disk.
    pub durable: bool,
    /// Whether the queue belongs to one connection. Meant for AMQP clients: a [`Client`](crate::Client) has several.
    pub exclusive: bool,
    /// Whether the queue is deleted when its last consumer has left.
    pub auto_delete: bool,
    /// RabbitMQ's queue arguments.
    pub arguments: Arguments,
}

/// The answer to the declaration of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeclaredQueue {
    /// The name, which the node has chosen if none was given.
    pub name: String,
    /// Whether the queue is new.
    pub created: bool,
    /// Messages that are ready for the group `default`.
    pub ready_count: u64,
    /// Consumers of that group.
    pub consumer_count: u32,
}

/// How a topic matches messages with its declared bindings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Routing {
    /// The binding's key is a pattern for the message's key: `*` stands for one word, `#` for any number.
    Topic,
    /// The message's key is the binding's key.
    Direct,
    /// Every binding matches.
    Fanout,
    /// The message's headers have the values of the binding's arguments: all, or any, as `x-match` says.
    Headers,
    /// One binding matches, chosen by a hash of the message's key, or of the value that the topic's argument
    /// `hash-header` or `hash-property` names. A binding's key is its weight.
    ConsistentHash,
}

/// How a topic is declared.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicDeclaration {
    /// How it matches messages with bindings.
    pub routing: Routing,
    /// Only recorded, and compared with other declarations: every topic is replicated and on disk.
    pub durable: bool,
    /// Whether the topic is deleted when its last binding is removed.
    pub auto_delete: bool,
    /// Whether only other topics and dead letters reach it.
    pub internal: bool,
    /// Whether messages of AMQP clients are delayed by their header `x-delay`.
    pub delayed: bool,
    /// RabbitMQ's exchange arguments, such as `alternate-exchange`.
    pub arguments: Arguments,
}

/// Connects a queue or a topic to a topic.
///
/// ```
/// # use skein_client::DeclaredBinding;
/// let binding = DeclaredBinding::to_queue("events", "mail").key("orders.*.created");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeclaredBinding {
    /// The topic that the messages come from.
    pub source: String,
    /// The queue or topic that they go to.
    pub destination: String,
    /// Whether the destination is a topic.
    pub to_topic: bool,
    /// The key or the pattern.
    pub key: Bytes,
    /// For [`Routing::Headers`], the headers to match.
    pub arguments: Arguments,
}

/// Gives settings to all declared queues or topics of a namespace whose names match.
///
/// ```
/// # use skein_client::Policy;
/// let policy = Policy::new("dead-letters", "^orders\\.").set("dead-letter-exchange", "dead");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Policy {
    /// The name, unique in its namespace.
    pub name: String,
    /// A regular expression, which may match any part of a name.
    pub pattern: String,
    /// `all`, `queues`, `classic_queues`, `quorum_queues`, `streams` or `exchanges`.
    pub apply_to: String,
    /// Of several policies that match, the one with the highest priority applies.
    pub priority: i32,
    /// RabbitMQ's policy keys.
    pub definition: Arguments,
}

impl QueueDeclaration {
    /// Declares a durable queue without arguments.
    #[must_use]
    pub fn new() -> Self {
        Self { durable: true, exclusive: false, auto_delete: false, arguments: Arguments::new() }
    }

    /// Adds an argument.
    #[must_use]
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<Argument>) -> Self {
        self.arguments.insert(name.into(), value.into());
        self
    }
}

impl Default for QueueDeclaration {
    fn default() -> Self {
        Self::new()
    }
}

impl Routing {
    /// All kinds of routing.
    pub const ALL: &[Self] = &[Self::Direct, Self::Fanout, Self::Topic, Self::Headers, Self::ConsistentHash];

    /// Returns the name of the exchange type in AMQP, which is also used in JSON and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
        }
    }
}

impl TopicDeclaration {
    /// Declares a durable topic without arguments.
    #[must_use]
    pub fn new(routing: Routing) -> Self {
        let arguments = Arguments::new();
        Self { routing, durable: true, auto_delete: false, internal: false, delayed: false, arguments }
    }

    /// Adds an argument.
    #[must_use]
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<Argument>) -> Self {
        self.arguments.insert(name.into(), value.into());
        self
    }
}

impl DeclaredBinding {
    /// Binds a queue, with an empty key.
    #[must_use]
    pub fn to_queue(source: impl Into<String>, queue: impl Into<String>) -> Self {
        let (source, destination) = (source.into(), queue.into());
        Self { source, destination, to_topic: false, key: Bytes::new(), arguments: Arguments::new() }
    }

    /// Binds another topic, with an empty key.
    #[must_use]
    pub fn to_topic(source: impl Into<String>, topic: impl Into<String>) -> Self {
        Self { to_topic: true, ..Self::to_queue(source, topic) }
    }

    /// Sets the key or the pattern.
    #[must_use]
    pub fn key(self, key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ..self }
    }

    /// Adds an argument.
    #[must_use]
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<Argument>) -> Self {
        self.arguments.insert(name.into(), value.into());
        self
    }
}

impl Policy {
    /// Creates a policy for queues and topics, with priority 0 and no keys yet.
    #[must_use]
    pub fn new(name: impl Into<String>, pattern: impl Into<String>) -> Self {
        let (name, pattern) = (name.into(), pattern.into());
        Self { name, pattern, apply_to: "all".to_owned(), priority: 0, definition: Arguments::new() }
    }

    /// Adds a key to the definition.
    #[must_use]
    pub fn set(mut self, key: impl Into<String>, value: impl Into<Argument>) -> Self {
        self.definition.insert(key.into(), value.into());
        self
    }
}

impl From<QueueDeclaration> for broker::QueueDeclaration {
    fn from(QueueDeclaration { durable, exclusive, auto_delete, arguments }: QueueDeclaration) -> Self {
        Self { durable, exclusive, auto_delete, arguments: Some(arguments::to_wire(arguments)) }
    }
}

impl From<broker::QueueDeclaration> for QueueDeclaration {
    fn from(wire: broker::QueueDeclaration) -> Self {
        let broker::QueueDeclaration { durable, exclusive, auto_delete, arguments } = wire;
        Self { durable, exclusive, auto_delete, arguments: arguments::from_wire(arguments) }
    }
}

impl From<broker::DeclareQueueResponse> for DeclaredQueue {
    fn from(wire: broker::DeclareQueueResponse) -> Self {
        let broker::DeclareQueueResponse { name, created, ready_messages, consumers } = wire;
        Self { name, created, ready_count: ready_messages, consumer_count: consumers }
    }
}

impl From<TopicDeclaration> for broker::TopicDeclaration {
    fn from(declaration: TopicDeclaration) -> Self {
        let TopicDeclaration { routing, durable, auto_delete, internal, delayed, arguments } = declaration;
        let routing = match routing {
            Routing::Topic => broker::Routing::Topic.into(),
            Routing::Direct => broker::Routing::Direct.into(),
            Routing::Fanout => broker::Routing::Fanout.into(),
            Routing::Headers => broker::Routing::Headers.into(),
            Routing::ConsistentHash => CONSISTENT_HASH,
        };
        let arguments = Some(arguments::to_wire(arguments));
        Self { routing, durable, auto_delete, internal, delayed, arguments }
    }
}

impl From<broker::TopicDeclaration> for TopicDeclaration {
    fn from(wire: broker::TopicDeclaration) -> Self {
        let routing = match wire.routing() {
            _ if wire.routing == CONSISTENT_HASH => Routing::ConsistentHash,
            broker::Routing::Topic => Routing::Topic,
            broker::Routing::Direct => Routing::Direct,
            broker::Routing::Fanout => Routing::Fanout,
            broker::Routing::Headers => Routing::Headers,
        };
        let broker::TopicDeclaration { durable, auto_delete, internal, delayed, arguments, .. } = wire;
        Self { routing, durable, auto_delete, internal, delayed, arguments: arguments::from_wire(arguments) }
    }
}

impl From<DeclaredBinding> for broker::DeclaredBinding {
    fn from(DeclaredBinding { source, destination, to_topic, key, arguments }: DeclaredBinding) -> Self {
        Self { source, destination, to_topic, key, arguments: Some(arguments::to_wire(arguments)) }
    }
}

impl From<broker::DeclaredBinding> for DeclaredBinding {
    fn from(wire: broker::DeclaredBinding) -> Self {
        let broker::DeclaredBinding { source, destination, to_topic, key, arguments } = wire;
        Self { source, destination, to_topic, key, arguments: arguments::from_wire(arguments) }
    }
}

impl From<Policy> for broker::Policy {
    fn from(Policy { name, pattern, apply_to, priority, definition }: Policy) -> Self {
        Self { name, pattern, apply_to, priority, definition: Some(arguments::to_wire(definition)) }
    }
}

impl From<broker::Policy> for Policy {
    fn from(broker::Policy { name, pattern, apply_to, priority, definition }: broker::Policy) -> Self {
        let apply_to = if apply_to.is_empty() { "all".to_owned() } else { apply_to };
        Self { name, pattern, apply_to, priority, definition: arguments::from_wire(definition) }
    }
}
