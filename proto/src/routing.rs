//! The values of `TopicDeclaration.routing`, and their names as exchange types.

use crate::broker::Routing;

/// `ROUTING_CONSISTENT_HASH`, for which the released [`Routing`] has no variant.
pub const CONSISTENT_HASH: i32 = 4;

/// The stored enums have none either, so such a topic is stored as a direct one with this argument.
#[doc(hidden)]
pub const CONSISTENT_HASH_MARKER: &str = "\0consistent-hash";

const EXCHANGE_TYPES: [(i32, &str); 5] = [
    (Routing::Topic as i32, "topic"),
    (Routing::Direct as i32, "direct"),
    (Routing::Fanout as i32, "fanout"),
    (Routing::Headers as i32, "headers"),
    (CONSISTENT_HASH, "x-consistent-hash"),
];

/// Returns the routing of an exchange type.
#[must_use]
pub fn of_exchange_type(name: &str) -> Option<i32> {
    EXCHANGE_TYPES.iter().find(|(_, known)| *known == name).map(|(routing, _)| *routing)
}

/// Returns the exchange type of a routing.
#[must_use]
pub fn exchange_type(routing: i32) -> &'static str {
    EXCHANGE_TYPES.iter().find(|(known, _)| *known == routing).map_or("unknown", |(_, name)| name)
}
