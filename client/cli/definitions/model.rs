//! Definitions as a sorted set, whether they come from a file or from a cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde_json::{Map, Value};
use skein_client::{
    Argument, Arguments, DeclaredBinding, Filter, Permission, Policy, QueueDeclaration, QueueType, Quota,
    Role, TopicDeclaration,
};
use skein_proto::{names::DEFAULT_NAMESPACE, partitions};

use crate::{
    arguments,
    output::bytes_value,
    queue::{CreateArgs, written},
    quota,
};

/// The argument that names the type of a declared queue.
pub(super) const QUEUE_TYPE: &str = "x-queue-type";

/// Sorted so that each kind comes after those that it refers to.
pub(super) type Definitions = BTreeMap<Key, Definition>;

/// The identity of a definition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) scope: Scope,
    pub(super) kind: Kind,
    /// The queue of a group, the topic of a binding, the user of a permission; otherwise empty.
    pub(super) parent: String,
    /// For a permission, its namespace. A binding has no name, so all its other fields together serve as one.
    pub(super) name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Namespace(String),
    Users,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Namespace,
    Policy,
    Queue,
    Group,
    Topic,
    Binding,
    User,
    JwtSubjects,
    Permission,
}

#[derive(Debug, Clone)]
pub(super) enum Definition {
    /// A namespace's quota and default queue type.
    Namespace(Quota, QueueType),
    Policy(Policy),
    Queue(Box<CreateArgs>),
    DeclaredQueue(QueueDeclaration),
    Group(Option<Filter>),
    Topic {
        alternate: Option<String>,
        declaration: Option<TopicDeclaration>,
    },
    Binding {
        queue: String,
        filter: Option<Filter>,
    },
    DeclaredBinding(DeclaredBinding),
    User(Role, Quota),
    /// The JWT subjects of the user of this name, if they have been set.
    JwtSubjects(BTreeSet<String>),
    Permission(Permission),
}

impl Scope {
    pub(super) fn namespace(&self) -> Option<&str> {
        match self {
            Self::Namespace(name) => Some(name),
            Self::Users => None,
        }
    }

    pub(super) fn key(&self, kind: Kind, name: &str) -> Key {
        self.key_in(kind, "", name)
    }

    pub(super) fn key_in(&self, kind: Kind, parent: &str, name: &str) -> Key {
        Key { scope: self.clone(), kind, parent: parent.to_owned(), name: name.to_owned() }
    }

    pub(super) fn binding_key(&self, topic: &str, binding: &Definition) -> Key {
        let fields: Vec<_> = binding.fields().iter().map(|(name, value)| format!("{name} {value}")).collect();
        self.key_in(Kind::Binding, topic, &fields.join(", "))
    }

    /// Finds the queue of this name, or the one that has a partition of this name.
    pub(super) fn queue<'a>(&self, all: &'a Definitions, name: &str) -> Option<(&'a Key, &'a Definition)> {
        all.get_key_value(&self.key(Kind::Queue, name)).or_else(|| {
            let (whole, partition) = partitions::parse(name)?;
            let found = all.get_key_value(&self.key(Kind::Queue, whole))?;
            matches!(found.1, Definition::Queue(args) if args.settings.partitions() > Some(partition))
                .then_some(found)
        })
    }
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Namespace => "namespace",
            Self::Policy => "policy",
            Self::Queue => "queue",
            Self::Group => "group",
            Self::Topic => "topic",
            Self::Binding => "binding",
            Self::User => "user",
            Self::JwtSubjects => "jwt-subjects",
            Self::Permission => "permission",
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scope, kind, parent, name } = self;
        match kind {
            Kind::Namespace => return write!(f, "namespace {name:?}"),
            Kind::Group => write!(f, "group {name:?} of {parent:?}"),
            Kind::Binding => write!(f, "binding of {parent:?} ({name})"),
            Kind::JwtSubjects => write!(f, "JWT subjects of {name:?}"),
            Kind::Permission => write!(f, "permission of {parent:?} in {name:?}"),
            _ => write!(f, "{} {name:?}", kind.name()),
        }?;
        scope
            .namespace()
            .filter(|name| *name != DEFAULT_NAMESPACE)
            .map_or(Ok(()), |name| write!(f, " in {name:?}"))
    }
}

impl Definition {
    /// Returns its fields as in a file. Defaults are left out, so definitions are the same if their fields are.
    pub(super) fn fields(&self) -> Map<String, Value> {
        let text = |filter: &Option<Filter>| Value::from(filter.as_ref().map(ToString::to_string));
        let list = |patterns: &[String]| Value::from((!patterns.is_empty()).then(|| patterns.to_vec()));
        match self {
            Self::Namespace(limits, queue_type) => {
                let name = (*queue_type != QueueType::default()).then_some(queue_type.name());
                object(vec![("default-queue-type", name.into())])
                    .into_iter()
                    .chain(quota::options(limits))
                    .collect()
            }
            Self::Policy(policy) => object(vec![
                ("pattern", policy.pattern.as_str().into()),
                ("apply-to", (policy.apply_to != "all").then_some(policy.apply_to.as_str()).into()),
                ("priority", (policy.priority != 0).then_some(policy.priority).into()),
                ("definition", table(&policy.definition)),
            ]),
            Self::Queue(args) => written::options(args),
            Self::DeclaredQueue(declaration) => {
                let declared = object(vec![
                    ("transient", (!declaration.durable).into()),
                    ("auto-delete", declaration.auto_delete.into()),
                    ("arguments", table(&declaration.arguments)),
                ]);
                object(vec![("declared", declared.into())])
            }
            Self::Group(filter) => object(vec![("filter", text(filter))]),
            Self::Topic { alternate, declaration } => object(vec![
                ("alternate", alternate.clone().into()),
                ("declared", declaration.as_ref().map(topic_fields).into()),
            ]),
            Self::Binding { queue, filter } => {
                object(vec![("queue", queue.as_str().into()), ("filter", text(filter))])
            }
            Self::DeclaredBinding(binding) => object(vec![
                (if binding.to_topic { "to-topic" } else { "queue" }, binding.destination.as_str().into()),
                ("key", bytes_value(&binding.key)),
                ("arguments", table(&binding.arguments)),
            ]),
            Self::User(role, limits) => {
                let role = object(vec![("role", (*role != Role::None).then_some(role.name()).into())]);
                role.into_iter().chain(quota::options(limits)).collect()
            }
            Self::JwtSubjects(subjects) => object(vec![("jwt-subjects", subjects.iter().cloned().collect())]),
            Self::Permission(permission) => object(vec![
                ("configure", list(&permission.configure)),
                ("publish", list(&permission.publish)),
                ("consume", list(&permission.consume)),
                ("regex", permission.regex.into()),
            ]),
        }
    }

    /// Returns the queues that must exist before it.
    pub(super) fn queues(&self) -> Vec<&str> {
        let queues = match self {
            Self::Queue(args) => [args.settings.dead_letter_queue(), args.colocated_with.as_deref()],
            Self::Topic { alternate, .. } => [alternate.as_deref(), None],
            Self::Binding { queue, .. } => [Some(queue.as_str()), None],
            Self::DeclaredBinding(binding) if !binding.to_topic => [Some(binding.destination.as_str()), None],
            _ => [None, None],
        };
        queues.into_iter().flatten().collect()
    }
}

/// Returns the type that a declaration names. RabbitMQ has exported the type `undefined`, which names none.
pub(super) fn given_type(declaration: &QueueDeclaration) -> Option<&Argument> {
    declaration.arguments.get(QUEUE_TYPE).filter(|given| **given != Argument::from("undefined"))
}

/// Returns the default queue type of a namespace.
pub(super) fn default_type(all: &Definitions, scope: &Scope) -> QueueType {
    match scope.namespace().and_then(|name| all.get(&scope.key(Kind::Namespace, name))) {
        Some(Definition::Namespace(_, queue_type)) => *queue_type,
        _ => QueueType::default(),
    }
}

fn topic_fields(declaration: &TopicDeclaration) -> Map<String, Value> {
    object(vec![
        ("type", declaration.routing.name().into()),
        ("transient", (!declaration.durable).into()),
        ("auto-delete", declaration.auto_delete.into()),
        ("internal", declaration.internal.into()),
        ("delayed", declaration.delayed.into()),
        ("arguments", table(&declaration.arguments)),
    ])
}

fn table(arguments: &Arguments) -> Value {
    if arguments.is_empty() { Value::Null } else { arguments::to_json(arguments) }
}

fn object(fields: Vec<(&str, Value)>) -> Map<String, Value> {
    let given = fields.into_iter().filter(|(_, value)| !matches!(value, Value::Null | Value::Bool(false)));
    given.map(|(name, value)| (name.to_owned(), value)).collect()
}
