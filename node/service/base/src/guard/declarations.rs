//! The permissions that `Declarations` requests need. These are RabbitMQ's rules, so that its permissions can be
//! imported.

use skein_proto::schema::node::{self, Arguments, DeclaredBinding, value::Kind};

use super::{
    permissions::{
        Action::{Configure, Consume, Create, Delete, Describe, Discard, Publish},
        Requirement,
    },
    rules::{Rule, Use},
};

/// The request of a connection to work in its namespace.
pub struct OpenNamespace;

/// The request to publish through a topic, or to the queue that the key names.
pub(super) struct Route<'a> {
    pub topic: &'a str,
    pub key: &'a [u8],
}

/// A request with one need, whose name is not qualified.
pub(super) struct UnscopedRequest(pub Requirement);

/// Defines rules with a description for the audit log.
macro_rules! rules {
    ($($request:ty: |$this:pat_param| $uses:expr $(, |$changed:ident| $change:expr)?;)*) => {$(
        impl Rule for $request {
            fn uses(&mut self) -> Vec<Use<'_>> {
                let $this = self;
                $uses
            }

            $(fn change(&self) -> Option<String> {
                let $changed = self;
                $change
            })?
        }
    )*};
}

rules! {
    OpenNamespace: |_| vec![Use::Other(Requirement::Namespace)];
    UnscopedRequest: |only| vec![Use::Other(only.0.clone())];
    Route<'_>: |to| vec![Use::Other(route(to.topic, Some(to.key)))];

    node::DeclareQueueRequest: |declare| declared_queue(declare), |declare| describe_queue(declare);
    node::RemoveQueueRequest: |remove| vec![Use::Queue(&[Delete], &mut remove.name)],
        |remove| Some(format!("{remove:?}"));
    node::DiscardReadyRequest: |discard| vec![Use::Queue(&[Discard], &mut discard.queue)],
        |discard| Some(format!("{discard:?}"));

    node::DeclareTopicRequest: |declare| declared_topic(declare), |declare| describe_topic(declare);
    node::RemoveTopicRequest: |remove| vec![Use::Topic(&[Configure], &mut remove.name)],
        |remove| Some(format!("{remove:?}"));
    node::DeclareBindingRequest: |bind| ends(&mut bind.binding), |bind| bind.binding.as_ref().map(describe);
    node::RemoveBindingRequest: |bind| ends(&mut bind.binding), |bind| bind.binding.as_ref().map(describe);
    node::ListBindingsRequest: |list| listed(list);

    node::SetPolicyRequest: |set| policy(set.policy.as_mut().map(|policy| &mut policy.name)),
        |set| set.policy.as_ref().map(describe_policy);
    node::DeletePolicyRequest: |delete| policy(Some(&mut delete.name)), |delete| Some(format!("{delete:?}"));
    node::ListPoliciesRequest: |_| vec![Use::Other(Requirement::Namespace)];
}

/// Returns the permission needed to send messages along a route. Without a key, any queue may be named.
pub(super) fn route(topic: &str, key: Option<&[u8]>) -> Requirement {
    match topic {
        "" => Requirement::ByName(key.map(|key| String::from_utf8_lossy(key).into_owned())),
        _ => Requirement::On(Publish, topic.to_owned()),
    }
}

fn declared_queue(declare: &mut node::DeclareQueueRequest) -> Vec<Use<'_>> {
    let Some(declaration) = &declare.declaration else {
        return vec![Use::Queue(&[Describe], &mut declare.name)];
    };
    let argument = |name| text(declaration.arguments.as_ref(), name);
    let Some(topic) = argument("x-dead-letter-exchange") else {
        return vec![Use::Queue(&[Create], &mut declare.name)];
    };
    let onward = route(&String::from_utf8_lossy(topic), argument("x-dead-letter-routing-key"));
    vec![Use::Queue(&[Create, Consume], &mut declare.name), Use::Other(onward)]
}

fn declared_topic(declare: &mut node::DeclareTopicRequest) -> Vec<Use<'_>> {
    let Some(declaration) = &declare.declaration else {
        return vec![Use::Topic(&[Describe], &mut declare.name)];
    };
    let Some(alternate) = text(declaration.arguments.as_ref(), "alternate-exchange") else {
        return vec![Use::Topic(&[Configure], &mut declare.name)];
    };
    let onward = route(&String::from_utf8_lossy(alternate), None);
    vec![Use::Topic(&[Configure, Consume], &mut declare.name), Use::Other(onward)]
}

fn ends(binding: &mut Option<DeclaredBinding>) -> Vec<Use<'_>> {
    let Some(DeclaredBinding { source, destination, to_topic, .. }) = binding else {
        return vec![Use::Other(Requirement::Namespace)];
    };
    let to =
        if *to_topic { Use::Topic(&[Publish], destination) } else { Use::Queue(&[Publish], destination) };
    vec![to, Use::Topic(&[Consume], source)]
}

fn listed(list: &mut node::ListBindingsRequest) -> Vec<Use<'_>> {
    let after = list.after.iter_mut().flat_map(|after| [&mut after.source, &mut after.destination]);
    let source = (!list.source.is_empty()).then_some(&mut list.source);
    after
        .chain(source)
        .map(|name| Use::Topic(&[], name))
        .chain([Use::Other(Requirement::Namespace)])
        .collect()
}

fn policy(name: Option<&mut String>) -> Vec<Use<'_>> {
    [Requirement::Policymaker, Requirement::Namespace]
        .map(Use::Other)
        .into_iter()
        .chain(name.map(Use::Policy))
        .collect()
}

fn describe(binding: &DeclaredBinding) -> String {
    let DeclaredBinding { source, destination, to_topic, key, arguments } = binding;
    let arguments = describe_table(arguments.as_ref());
    format!(
        "source: {source:?}, destination: {destination:?}, to_topic: {to_topic}, key: {key:?}, arguments: {arguments}"
    )
}

fn describe_queue(declare: &node::DeclareQueueRequest) -> Option<String> {
    let node::QueueDeclaration { durable, exclusive, auto_delete, arguments } =
        declare.declaration.as_ref()?;
    // Reply queues come and go by the thousand. One with dead letters changes where messages go.
    if (*exclusive || *auto_delete) && text(arguments.as_ref(), "x-dead-letter-exchange").is_none() {
        return None;
    }
    let (name, arguments) = (&declare.name, describe_table(arguments.as_ref()));
    Some(format!(
        "name: {name:?}, durable: {durable}, exclusive: {exclusive}, auto_delete: {auto_delete}, arguments: {arguments}"
    ))
}

fn describe_topic(declare: &node::DeclareTopicRequest) -> Option<String> {
    let node::TopicDeclaration { routing, durable, auto_delete, internal, delayed, arguments } =
        declare.declaration.as_ref()?;
    let routing =
        node::Routing::try_from(*routing).map_or_else(|_| routing.to_string(), |known| format!("{known:?}"));
    let (name, arguments) = (&declare.name, describe_table(arguments.as_ref()));
    Some(format!(
        "name: {name:?}, routing: {routing}, durable: {durable}, auto_delete: {auto_delete}, internal: {internal}, \
         delayed: {delayed}, arguments: {arguments}"
    ))
}

fn describe_policy(policy: &node::Policy) -> String {
    let node::Policy { name, pattern, apply_to, priority, definition } = policy;
    let definition = describe_table(definition.as_ref());
    format!(
        "name: {name:?}, pattern: {pattern:?}, apply_to: {apply_to:?}, priority: {priority}, definition: {definition}"
    )
}

fn describe_table(table: Option<&Arguments>) -> String {
    let entries = table.iter().flat_map(|table| &table.values);
    let entries: Vec<_> =
        entries.map(|(name, value)| format!("{name:?}: {}", describe_value(value))).collect();
    format!("{{{}}}", entries.join(", "))
}

fn describe_value(value: &node::Value) -> String {
    match &value.kind {
        None => "null".to_owned(),
        Some(Kind::Boolean(boolean)) => boolean.to_string(),
        Some(Kind::Integer(integer)) => integer.to_string(),
        Some(Kind::Number(number)) => format!("{number:?}"),
        Some(Kind::Text(bytes)) => {
            str::from_utf8(bytes).map_or_else(|_| format!("{bytes:?}"), |text| format!("{text:?}"))
        }
        Some(Kind::List(list)) => {
            format!("[{}]", list.values.iter().map(describe_value).collect::<Vec<_>>().join(", "))
        }
        Some(Kind::Table(table)) => describe_table(Some(table)),
    }
}

fn text<'a>(arguments: Option<&'a Arguments>, name: &str) -> Option<&'a [u8]> {
    match &arguments?.values.get(name)?.kind {
        Some(Kind::Text(text)) => Some(text),
        _ => None,
    }
}
