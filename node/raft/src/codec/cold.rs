//! Encodes and decodes the extents of cold objects.

use skein_node_core::broker::{ColdChunk, ColdExtent, ColdObject, Command};
use skein_proto::{ids::QueueId, schema::storage as wire};

pub(super) fn command_to_wire(extents: &[(QueueId, ColdExtent)]) -> wire::Offload {
    wire::Offload { extents: extents.iter().map(|(queue, extent)| (queue.get(), to_wire(extent))).collect() }
}

pub(super) fn command_from_wire(command: wire::Offload) -> Command {
    Command::Offload(command.extents.into_iter().map(|(id, it)| (QueueId::new(id), from_wire(it))).collect())
}

pub(super) fn to_wire(extent: &ColdExtent) -> wire::ColdExtent {
    let ColdObject { cut, index: begun_index, nonce, key_id } = extent.object;
    let chunks = extent.chunks.iter().map(|&ColdChunk { end_index, number, position, length }| {
        wire::ColdChunk { end_index, number, position, length }
    });
    wire::ColdExtent {
        cut,
        begun_index,
        nonce,
        key_id,
        first_index: extent.first_index,
        chunks: chunks.collect(),
    }
}

pub(super) fn from_wire(extent: wire::ColdExtent) -> ColdExtent {
    let wire::ColdExtent { cut, begun_index: index, nonce, key_id, first_index, chunks } = extent;
    let chunks = chunks.into_iter().map(|wire::ColdChunk { end_index, number, position, length }| {
        ColdChunk { end_index, number, position, length }
    });
    ColdExtent { object: ColdObject { cut, index, nonce, key_id }, first_index, chunks: chunks.collect() }
}
