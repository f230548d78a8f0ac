//! Entries and checkpoint records as bytes. The only user of the generated storage types.

mod access;
mod backup;
mod catalog;
mod change;
mod cold;
pub(super) mod digest;
mod entry;
mod invitations;
mod kafka;
mod labels;
mod layout;
mod level;
pub(super) mod metadata;
mod nodes;
mod page;
mod record;
mod restore;
mod settings;
#[cfg(test)]
mod tests;
mod topology;
mod transaction;
mod transaction_record;
pub(super) mod write_mode;

pub use access::{decode_access_command, encode_access_command};
pub use backup::PieceEncoder;
use bytes::Bytes;
pub(crate) use catalog::{decode_catalog_access, encode_catalog_access};
pub use entry::{Commands, DecodedEntry, EntryHead, ProposedCommand, decode_entry, encode_entry};
pub(crate) use entry::{first_commands, has_messages};
pub(crate) use record::decode_key;
pub use record::{KEY_BYTES_MAX, decode_record, encode_key, encode_record, queue_key_prefix};
pub use restore::decode_piece;
use skein_node_core::{
    broker::{BlockSpan, CommittedOffset, IdHash, Return, ReturnKind},
    offsets::OffsetRange,
};
use skein_proto::{features::FeatureLevel, ids::Offset, schema::storage as wire};

/// Why bytes cannot be decoded as an entry or a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not the expected protobuf message.
    #[error("a malformed protobuf message")]
    Malformed(#[from] prost::DecodeError),
    /// A required part is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// A field has an unknown value: a newer version wrote it.
    #[error("{field} has the unknown value {value}")]
    Unknown {
        /// The field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
    /// The entry needs a feature level that this version does not support.
    #[error(
        "it needs feature level {0}, and this version of skein-node supports levels up to {newest}; upgrade this node",
        newest = FeatureLevel::NEWEST
    )]
    TooNew(FeatureLevel),
    /// One entry holds commands for the catalog and for a message shard.
    #[error("commands for different kinds of shards are in one entry")]
    MixedCommands,
    /// The payload is too large for the 32-bit positions in it.
    #[error("the payload is larger than 4 GiB")]
    TooLarge,
    /// The key's length does not fit its kind.
    #[error("the key has {0} bytes")]
    KeyLength(usize),
    /// The parts of a batch contradict each other, or do not add up to the batch.
    #[error("the parts of a batch are not the whole")]
    BatchRuns,
    /// The hash of a message id has the wrong length.
    #[error("the hash of an id has {0} bytes")]
    IdHash(usize),
    /// Offsets go past the last possible one.
    #[error("offsets go past the last possible one")]
    OffsetOverflow,
}

fn id_from_wire(hash: &[u8]) -> Result<IdHash, DecodeError> {
    hash.try_into().map(IdHash).map_err(|_| DecodeError::IdHash(hash.len()))
}

fn range_to_wire(range: OffsetRange) -> wire::OffsetRange {
    wire::OffsetRange { first: range.first.get(), count: range.count }
}

fn range_from_wire(range: wire::OffsetRange) -> OffsetRange {
    OffsetRange::new(Offset::new(range.first), range.count)
}

fn required_range(range: Option<wire::OffsetRange>) -> Result<OffsetRange, DecodeError> {
    range.map(range_from_wire).ok_or(DecodeError::Missing("range"))
}

/// Returns where `batch` lies in `payload`, of which it is a slice.
fn span_in(payload: &Bytes, batch: &Bytes) -> Result<BlockSpan, DecodeError> {
    // An empty slice may point anywhere.
    if batch.is_empty() {
        return Ok(BlockSpan { position: 0, length: 0 });
    }
    let position = (batch.as_ptr() as usize).checked_sub(payload.as_ptr() as usize);
    let position = position.filter(|position| position + batch.len() <= payload.len());
    let position = position.expect("decoding bytes out of `Bytes` slices them");
    let as_u32 = |bytes: usize| u32::try_from(bytes).map_err(|_| DecodeError::TooLarge);
    Ok(BlockSpan { position: as_u32(position)?, length: as_u32(batch.len())? })
}

/// Stands for the last attempt of a consumer, in a rejection. Other rejections have no time.
const NEVER_DUE_MS: u64 = u64::MAX;

fn return_to_wire(back: Return) -> wire::Return {
    let (not_before_ms, rejected) = match back.kind {
        ReturnKind::Redeliver { not_before_ms } => (not_before_ms, false),
        ReturnKind::Rejected => (0, true),
        ReturnKind::Exhausted => (NEVER_DUE_MS, true),
    };
    wire::Return { range: Some(range_to_wire(back.range)), attempt: back.attempt, not_before_ms, rejected }
}

fn return_from_wire(back: wire::Return) -> Result<Return, DecodeError> {
    Ok(Return { range: required_range(back.range)?, attempt: back.attempt, kind: kind_of_return(&back) })
}

const fn kind_of_return(back: &wire::Return) -> ReturnKind {
    match *back {
        wire::Return { rejected: true, not_before_ms: NEVER_DUE_MS, .. } => ReturnKind::Exhausted,
        wire::Return { rejected: true, .. } => ReturnKind::Rejected,
        wire::Return { not_before_ms, .. } => ReturnKind::Redeliver { not_before_ms },
    }
}

fn offset_to_wire(committed: &CommittedOffset) -> wire::CommittedOffset {
    let CommittedOffset { offset, leader_epoch, metadata, at_ms } = committed.clone();
    wire::CommittedOffset { offset, leader_epoch, metadata, at_ms }
}

fn offset_from_wire(committed: wire::CommittedOffset) -> CommittedOffset {
    let wire::CommittedOffset { offset, leader_epoch, metadata, at_ms } = committed;
    CommittedOffset { offset, leader_epoch, metadata, at_ms }
}

fn epoch_from_wire(epoch: u32) -> Result<u16, DecodeError> {
    u16::try_from(epoch).map_err(|_| DecodeError::Unknown { field: "epoch", value: epoch.into() })
}
