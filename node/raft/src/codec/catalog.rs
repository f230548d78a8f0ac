//! Encodes and decodes the catalog's commands.

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::broker::{CatalogCommand, Settings};
use skein_proto::{
    ids::{QueueId, ShardId},
    schema::storage::{self as wire, catalog_access::Command as WireAccess, command::Command as WireCommand},
};

use super::{
    DecodeError, access, invitations, layout, nodes, restore,
    settings::{settings_from_wire, settings_to_wire},
    topology,
};

pub(super) fn command_to_wire(command: &CatalogCommand) -> WireCommand {
    match command {
        CatalogCommand::CreateQueue { name, settings, shard_count, colocated_with } => {
            WireCommand::CatalogCreateQueue(create_to_wire(
                name,
                settings,
                *shard_count,
                colocated_with.as_deref(),
            ))
        }
        CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count, colocated_with } => {
            let queue = Some(create_to_wire(name, settings, *shard_count, colocated_with.as_deref()));
            WireCommand::CatalogCreateOwnedQueue(wire::CatalogCreateOwnedQueue {
                owner: owner.clone(),
                queue,
            })
        }
        CatalogCommand::UpdateQueue { name, expected, settings, shard_count } => {
            WireCommand::CatalogUpdateQueue(wire::CatalogUpdateQueue {
                name: name.clone(),
                expected: Some(settings_to_wire(expected)),
                settings: Some(settings_to_wire(settings)),
                shard_count: *shard_count,
            })
        }
        CatalogCommand::DeleteQueue { name, queue } => {
            let queue_id = queue.map_or(0, QueueId::get);
            WireCommand::CatalogDeleteQueue(wire::CatalogDeleteQueue { name: name.clone(), queue_id })
        }
        CatalogCommand::CreateTopic { name, alternate } => {
            let alternate_queue = alternate.clone().unwrap_or_default();
            WireCommand::CatalogCreateTopic(wire::CatalogCreateTopic { name: name.clone(), alternate_queue })
        }
        CatalogCommand::UpdateTopic { name, alternate } => {
            let alternate_queue = alternate.clone().unwrap_or_default();
            WireCommand::CatalogUpdateTopic(wire::CatalogUpdateTopic { name: name.clone(), alternate_queue })
        }
        CatalogCommand::DeleteTopic { name } => {
            WireCommand::CatalogDeleteTopic(wire::CatalogDeleteTopic { name: name.clone() })
        }
        CatalogCommand::Bind { topic, queue, filter } => {
            WireCommand::CatalogBind(bind_to_wire(topic, queue, filter))
        }
        CatalogCommand::Unbind { topic, queue, filter } => {
            WireCommand::CatalogUnbind(bind_to_wire(topic, queue, filter))
        }
        CatalogCommand::Topology(command) => topology::command_to_wire(command),
        CatalogCommand::AllocateProducerIds { count } => {
            WireCommand::CatalogAllocateProducerIds(wire::CatalogAllocateProducerIds { count: *count })
        }
        CatalogCommand::Restore { backup, step } => {
            WireCommand::CatalogRestore(restore::step_to_wire(backup, step))
        }
        CatalogCommand::Node(command) => nodes::command_to_wire(command),
        CatalogCommand::Access(command) => WireCommand::CatalogAccess(access::command_to_wire(command)),
        CatalogCommand::Invitation(command) => {
            among_access(WireAccess::Invitation(invitations::command_to_wire(command.clone())))
        }
        CatalogCommand::SetLayout(new) => among_access(WireAccess::SetLayout(layout::to_wire(new))),
        CatalogCommand::SetUnavailableShards(shards) => {
            let shard_ids = shards.iter().map(|shard| shard.get()).collect();
            WireCommand::CatalogSetUnavailableShards(wire::CatalogSetUnavailableShards { shard_ids })
        }
        CatalogCommand::SkipIds => WireCommand::CatalogSkipIds(wire::CatalogSkipIds {}),
        CatalogCommand::Promote { nodes, placement } => nodes::promotion_to_wire(nodes, placement),
    }
}

/// Returns `None` for a command for a message shard.
pub(super) fn command_from_wire(command: &WireCommand) -> Result<Option<CatalogCommand>, DecodeError> {
    let alternate = |name: &str| (!name.is_empty()).then(|| name.to_owned());
    Ok(Some(match command {
        WireCommand::CatalogCreateQueue(command) => CatalogCommand::CreateQueue {
            name: command.name.clone(),
            settings: settings_from_wire(command.settings.clone())?,
            shard_count: command.shard_count,
            colocated_with: Some(command.colocated_with.clone()).filter(|other| !other.is_empty()),
        },
        WireCommand::CatalogCreateOwnedQueue(wire::CatalogCreateOwnedQueue { owner, queue }) => {
            let queue = queue.as_ref().ok_or(DecodeError::Missing("queue"))?;
            CatalogCommand::CreateOwnedQueue {
                owner: owner.clone(),
                name: queue.name.clone(),
                settings: settings_from_wire(queue.settings.clone())?,
                shard_count: queue.shard_count,
                colocated_with: Some(queue.colocated_with.clone()).filter(|other| !other.is_empty()),
            }
        }
        WireCommand::CatalogUpdateQueue(command) => CatalogCommand::UpdateQueue {
            name: command.name.clone(),
            expected: settings_from_wire(command.expected.clone())?,
            settings: settings_from_wire(command.settings.clone())?,
            shard_count: command.shard_count,
        },
        WireCommand::CatalogDeleteQueue(command) => CatalogCommand::DeleteQueue {
            name: command.name.clone(),
            queue: (command.queue_id != 0).then(|| QueueId::new(command.queue_id)),
        },
        WireCommand::CatalogCreateTopic(command) => CatalogCommand::CreateTopic {
            name: command.name.clone(),
            alternate: alternate(&command.alternate_queue),
        },
        WireCommand::CatalogUpdateTopic(command) => CatalogCommand::UpdateTopic {
            name: command.name.clone(),
            alternate: alternate(&command.alternate_queue),
        },
        WireCommand::CatalogDeleteTopic(command) => {
            CatalogCommand::DeleteTopic { name: command.name.clone() }
        }
        WireCommand::CatalogBind(command) => CatalogCommand::Bind {
            topic: command.topic.clone(),
            queue: command.queue.clone(),
            filter: command.filter.to_vec(),
        },
        WireCommand::CatalogUnbind(command) => CatalogCommand::Unbind {
            topic: command.topic.clone(),
            queue: command.queue.clone(),
            filter: command.filter.to_vec(),
        },
        WireCommand::CatalogAccess(command) => access_from_wire(command.clone())?,
        WireCommand::CatalogTopology(command) => {
            CatalogCommand::Topology(topology::command_from_wire(command.clone())?)
        }
        WireCommand::CatalogDeclareQueue(command) => {
            CatalogCommand::Topology(topology::declare_queue_from_wire(command.clone())?)
        }
        WireCommand::CatalogAllocateProducerIds(command) => {
            CatalogCommand::AllocateProducerIds { count: command.count }
        }
        WireCommand::CatalogRestore(command) => restore::step_from_wire(command)?,
        WireCommand::CatalogSetUnavailableShards(command) => CatalogCommand::SetUnavailableShards(
            command.shard_ids.iter().copied().map(ShardId::new).collect(),
        ),
        WireCommand::CatalogSkipIds(_) => CatalogCommand::SkipIds,
        WireCommand::CatalogPromote(command) => nodes::promotion_from_wire(command)?,
        command => return Ok(nodes::command_from_wire(command)?.map(CatalogCommand::Node)),
    }))
}

fn create_to_wire(
    name: &str,
    settings: &Settings,
    shard_count: u32,
    colocated_with: Option<&str>,
) -> wire::CatalogCreateQueue {
    wire::CatalogCreateQueue {
        name: name.to_owned(),
        settings: Some(settings_to_wire(settings)),
        shard_count,
        colocated_with: colocated_with.unwrap_or_default().to_owned(),
    }
}

fn bind_to_wire(topic: &str, queue: &str, filter: &[u8]) -> wire::CatalogBind {
    wire::CatalogBind { topic: topic.to_owned(), queue: queue.to_owned(), filter: filter.to_vec().into() }
}

/// Invitations and layouts are stored in the message for changes of access.
const fn among_access(command: WireAccess) -> WireCommand {
    WireCommand::CatalogAccess(wire::CatalogAccess { command: Some(command) })
}

fn access_from_wire(access: wire::CatalogAccess) -> Result<CatalogCommand, DecodeError> {
    Ok(match access.command {
        Some(WireAccess::Invitation(command)) => {
            CatalogCommand::Invitation(invitations::command_from_wire(command)?)
        }
        Some(WireAccess::SetLayout(new)) => CatalogCommand::SetLayout(layout::from_wire(new)?),
        _ => CatalogCommand::Access(access::command_from_wire(access)?),
    })
}

/// Encodes a command that is stored as a change of access, by itself; `None` for any other.
pub(crate) fn encode_catalog_access(command: &CatalogCommand) -> Option<Bytes> {
    let WireCommand::CatalogAccess(access) = command_to_wire(command) else { return None };
    Some(access.encode_to_vec().into())
}

/// Reads what [`encode_catalog_access`] wrote.
pub(crate) fn decode_catalog_access(bytes: Bytes) -> Result<CatalogCommand, DecodeError> {
    access_from_wire(wire::CatalogAccess::decode(bytes)?)
}
