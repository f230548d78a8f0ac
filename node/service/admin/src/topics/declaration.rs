//! Describes and compares the stored declarations of topics.

use skein_node_core::broker::{Routing, TopicDeclaration};
use skein_node_service_base::{
    Error,
    arguments::{self, resource},
    topic_routing::consistent_hash::is_consistent_hash,
};
use skein_proto::{
    routing::{CONSISTENT_HASH_MARKER, exchange_type},
    schema::node as wire,
};

/// The argument that names the topic for messages which no binding matches.
pub const ALTERNATE: &str = "alternate-exchange";

/// Describes a stored declaration.
pub(super) fn describe(declaration: &TopicDeclaration) -> wire::TopicDeclaration {
    let &TopicDeclaration { durable, auto_delete, internal, delayed, .. } = declaration;
    let (routing, mut arguments) = (routing_of(declaration), arguments::decode(&declaration.arguments));
    arguments.values.remove(CONSISTENT_HASH_MARKER);
    let arguments = (!arguments.values.is_empty()).then_some(arguments);
    wire::TopicDeclaration { routing, durable, auto_delete, internal, delayed, arguments }
}

/// Refuses a declaration that differs from the current one in its type, a flag, or its alternate exchange.
pub fn check_equivalent(
    name: &str,
    received: &TopicDeclaration,
    current: &TopicDeclaration,
) -> Result<(), Error> {
    let exchange = resource("exchange", name);
    let check = |key: &str, received: &str, current: &str| match received == current {
        true => Ok(()),
        false => {
            Err(arguments::inequivalent(&exchange, key, &format!("'{received}'"), &format!("'{current}'")))
        }
    };
    let type_of = |declaration: &TopicDeclaration| match declaration.delayed {
        true => "x-delayed-message",
        false => exchange_type(routing_of(declaration)),
    };
    check("type", type_of(received), type_of(current))?;
    arguments::check_flag(&exchange, "durable", received.durable, current.durable)?;
    arguments::check_flag(&exchange, "auto_delete", received.auto_delete, current.auto_delete)?;
    arguments::check_flag(&exchange, "internal", received.internal, current.internal)?;
    check("x-delayed-type", exchange_type(routing_of(received)), exchange_type(routing_of(current)))?;
    let (received, current) = (arguments::decode(&received.arguments), arguments::decode(&current.arguments));
    arguments::check_equivalent(&exchange, &[ALTERNATE], &received, &current)
}

fn routing_of(declaration: &TopicDeclaration) -> i32 {
    match declaration.routing {
        Routing::Direct if is_consistent_hash(declaration) => wire::Routing::ConsistentHash.into(),
        Routing::Topic => wire::Routing::Topic.into(),
        Routing::Direct => wire::Routing::Direct.into(),
        Routing::Fanout => wire::Routing::Fanout.into(),
        Routing::Headers => wire::Routing::Headers.into(),
    }
}
