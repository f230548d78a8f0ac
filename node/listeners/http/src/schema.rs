//! Looks types and RPCs up in the compiled schema of the client API.

use prost_reflect::{FieldDescriptor, MessageDescriptor, MethodDescriptor};
pub(super) use skein_node_grpc::descriptors::POOL;

pub(super) const PACKAGE: &str = "skein.broker.v1";

/// Returns a message that the API names.
pub(super) fn message(name: &str) -> MessageDescriptor {
    POOL.get_message_by_name(&format!("{PACKAGE}.{name}"))
        .expect("the schema has the messages that the API names")
}

/// Returns the RPC `Service/Method` that a route names.
pub(super) fn method(rpc: &str) -> MethodDescriptor {
    let found = rpc.split_once('/').and_then(|(service, name)| {
        POOL.get_service_by_name(&format!("{PACKAGE}.{service}"))?
            .methods()
            .find(|method| method.name() == name)
    });
    found.expect("the schema has the RPCs that routes name")
}

/// Whether a field is a member of a `oneof`, and not merely `optional`.
pub(super) fn is_in_oneof(field: &FieldDescriptor) -> bool {
    field.containing_oneof().is_some_and(|oneof| !oneof.is_synthetic())
}

/// Whether a field's JSON is an object or an array.
pub(super) fn is_compound(field: &FieldDescriptor) -> bool {
    field.is_list() || field.kind().as_message().is_some_and(|message| message.name() != "Filter")
}
