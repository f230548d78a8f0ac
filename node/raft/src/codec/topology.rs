//! Encodes and decodes the commands and records of declarations.
//!
//! Bytes are copied when they are decoded: a slice would keep its whole entry in memory.

use bytes::Bytes;
use prost::Message;
use skein_node_core::broker::{
    DeclaredBinding, Destination, NamedBinding, Policy, Routing, TopicDeclaration, TopologyCommand,
    TopologyKey, TopologyRecord,
};
use skein_proto::{
    ids::{QueueId, TopicId},
    schema::storage::{
        self as wire, catalog_topology::Command as WireCommand, command::Command as AnyCommand,
    },
};

use super::{
    DecodeError,
    settings::{settings_from_wire, settings_to_wire},
};

pub(super) fn command_to_wire(command: &TopologyCommand) -> AnyCommand {
    let command = match command.clone() {
        TopologyCommand::DeclareQueue { name, settings, shard_count, owner } => {
            let (settings, colocated_with) = (Some(settings_to_wire(&settings)), String::new());
            let queue = Some(wire::CatalogCreateQueue { name, settings, shard_count, colocated_with });
            let owner = owner.unwrap_or_default();
            return AnyCommand::CatalogDeclareQueue(wire::CatalogCreateOwnedQueue { owner, queue });
        }
        TopologyCommand::DeclareTopic { name, declaration } => {
            let declaration = Some(declaration_to_wire(declaration));
            WireCommand::DeclareTopic(wire::DeclareTopic { name, declaration })
        }
        TopologyCommand::RemoveTopic { name, if_unused } => {
            WireCommand::RemoveTopic(wire::RemoveTopic { name, if_unused })
        }
        TopologyCommand::DeclareBinding(binding) => WireCommand::DeclareBinding(binding_to_wire(binding)),
        TopologyCommand::RemoveBinding(binding) => WireCommand::RemoveBinding(binding_to_wire(binding)),
        TopologyCommand::SetPolicy { namespace, policy } => {
            WireCommand::SetPolicy(policy_to_wire(namespace, policy))
        }
        TopologyCommand::DeletePolicy { namespace, name } => {
            WireCommand::DeletePolicy(wire::DeletePolicy { namespace, name })
        }
    };
    AnyCommand::CatalogTopology(wire::CatalogTopology { command: Some(command) })
}

pub(super) fn declare_queue_from_wire(
    command: wire::CatalogCreateOwnedQueue,
) -> Result<TopologyCommand, DecodeError> {
    let queue = command.queue.ok_or(DecodeError::Missing("queue"))?;
    Ok(TopologyCommand::DeclareQueue {
        name: queue.name,
        settings: settings_from_wire(queue.settings)?,
        shard_count: queue.shard_count,
        owner: Some(command.owner).filter(|owner| !owner.is_empty()),
    })
}

pub(super) fn command_from_wire(command: wire::CatalogTopology) -> Result<TopologyCommand, DecodeError> {
    Ok(match command.command.ok_or(DecodeError::Missing("command"))? {
        WireCommand::DeclareTopic(wire::DeclareTopic { name, declaration }) => {
            TopologyCommand::DeclareTopic { name, declaration: declaration_from_wire(declaration)? }
        }
        WireCommand::RemoveTopic(wire::RemoveTopic { name, if_unused }) => {
            TopologyCommand::RemoveTopic { name, if_unused }
        }
        WireCommand::DeclareBinding(binding) => TopologyCommand::DeclareBinding(binding_from_wire(binding)),
        WireCommand::RemoveBinding(binding) => TopologyCommand::RemoveBinding(binding_from_wire(binding)),
        WireCommand::SetPolicy(policy) => {
            let (namespace, policy) = policy_from_wire(policy);
            TopologyCommand::SetPolicy { namespace, policy }
        }
        WireCommand::DeletePolicy(wire::DeletePolicy { namespace, name }) => {
            TopologyCommand::DeletePolicy { namespace, name }
        }
    })
}

/// Encodes a record, without the version.
pub(super) fn encode_record(record: &TopologyRecord) -> Vec<u8> {
    match record.clone() {
        TopologyRecord::Topic { declaration, older_queue } => {
            let declaration = Some(declaration_to_wire(declaration));
            let older_queue_id = older_queue.map_or(0, QueueId::get);
            wire::DeclaredTopicRecord { declaration, older_queue_id }.encode_to_vec()
        }
        TopologyRecord::Binding(DeclaredBinding { source, key, destination, arguments }) => {
            let (destination_id, to_topic) = match destination {
                Destination::Queue(queue) => (queue.get(), false),
                Destination::Topic(topic) => (topic.get(), true),
            };
            let (source_id, key, arguments) = (source.get(), key.into(), arguments.into());
            wire::DeclaredBindingRecord { source_id, destination_id, to_topic, key, arguments }
                .encode_to_vec()
        }
        TopologyRecord::Policy { namespace, policy } => policy_to_wire(namespace, policy).encode_to_vec(),
    }
}

pub(super) fn decode_record(key: TopologyKey, value: Bytes) -> Result<TopologyRecord, DecodeError> {
    Ok(match key {
        TopologyKey::Topic(_) => {
            let wire::DeclaredTopicRecord { declaration, older_queue_id } = Message::decode(value)?;
            let older_queue = (older_queue_id != 0).then(|| QueueId::new(older_queue_id));
            TopologyRecord::Topic { declaration: declaration_from_wire(declaration)?, older_queue }
        }
        TopologyKey::Binding(_) => {
            let record: wire::DeclaredBindingRecord = Message::decode(value)?;
            TopologyRecord::Binding(DeclaredBinding {
                source: TopicId::new(record.source_id),
                key: Box::from(&*record.key),
                destination: if record.to_topic {
                    Destination::Topic(TopicId::new(record.destination_id))
                } else {
                    Destination::Queue(QueueId::new(record.destination_id))
                },
                arguments: Box::from(&*record.arguments),
            })
        }
        TopologyKey::Policy(_) => {
            let (namespace, policy) = policy_from_wire(Message::decode(value)?);
            TopologyRecord::Policy { namespace, policy }
        }
    })
}

fn declaration_to_wire(declaration: TopicDeclaration) -> wire::TopicDeclaration {
    let TopicDeclaration { routing, durable, auto_delete, internal, delayed, alternate, arguments } =
        declaration;
    let routing = i32::from(match routing {
        Routing::Topic => wire::Routing::Topic,
        Routing::Direct => wire::Routing::Direct,
        Routing::Fanout => wire::Routing::Fanout,
        Routing::Headers => wire::Routing::Headers,
    });
    wire::TopicDeclaration { routing, durable, auto_delete, internal, delayed, alternate, arguments }
}

fn declaration_from_wire(
    declaration: Option<wire::TopicDeclaration>,
) -> Result<TopicDeclaration, DecodeError> {
    let wire::TopicDeclaration { routing, durable, auto_delete, internal, delayed, alternate, arguments } =
        declaration.ok_or(DecodeError::Missing("declaration"))?;
    let routing = match wire::Routing::try_from(routing) {
        Ok(wire::Routing::Topic) => Routing::Topic,
        Ok(wire::Routing::Direct) => Routing::Direct,
        Ok(wire::Routing::Fanout) => Routing::Fanout,
        Ok(wire::Routing::Headers) => Routing::Headers,
        Err(_) => return Err(DecodeError::Unknown { field: "routing", value: routing.into() }),
    };
    let arguments = Bytes::copy_from_slice(&arguments);
    Ok(TopicDeclaration { routing, durable, auto_delete, internal, delayed, alternate, arguments })
}

fn binding_to_wire(binding: NamedBinding) -> wire::NamedBinding {
    let NamedBinding { source, destination, to_topic, key, arguments } = binding;
    wire::NamedBinding { source, destination, to_topic, key, arguments }
}

/// The catalog makes its own copy of a binding.
fn binding_from_wire(binding: wire::NamedBinding) -> NamedBinding {
    let wire::NamedBinding { source, destination, to_topic, key, arguments } = binding;
    NamedBinding { source, destination, to_topic, key, arguments }
}

fn policy_to_wire(namespace: String, policy: Policy) -> wire::PolicyRecord {
    let Policy { name, pattern, apply_to, priority, definition } = policy;
    wire::PolicyRecord { namespace, name, pattern, apply_to, priority, definition }
}

fn policy_from_wire(policy: wire::PolicyRecord) -> (String, Policy) {
    let wire::PolicyRecord { namespace, name, pattern, apply_to, priority, definition } = policy;
    (namespace, Policy { name, pattern, apply_to, priority, definition: Bytes::copy_from_slice(&definition) })
}
