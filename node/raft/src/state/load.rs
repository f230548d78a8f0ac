//! Loads a shard's state from the records of a checkpoint.

use skein_node_core::{
    broker::{Catalog, Record, RecordKey, Shard, Spill},
    compat::RestoreError,
};
use skein_node_storage::checkpoint::{Checkpoint, CheckpointError, StoredRecord};
use skein_proto::ids::ShardId;

use super::{
    heads::{HeadChanges, Heads},
    pages::PageMemory,
    replica::Machine,
};
use crate::codec::{
    self,
    digest::{Digest, Tally},
    metadata::{self, Position},
};

/// A start verifies a shard with fewer full pages than this whole, which takes a few milliseconds.
const HEADS_MIN: u64 = 128;

/// Why no state can be loaded from a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The checkpoint's position cannot be decoded.
    #[error("the checkpoint of shard {shard} has an unreadable position")]
    Position {
        /// The shard.
        shard: ShardId,
        /// The cause.
        source: metadata::RecordError,
    },
    /// A record cannot be decoded.
    #[error("a record in the checkpoint of shard {shard} is unreadable")]
    Record {
        /// The shard.
        shard: ShardId,
        /// The cause.
        source: codec::DecodeError,
    },
    /// The records do not fit each other.
    #[error("the checkpoint of shard {shard} contradicts itself")]
    Restore {
        /// The shard.
        shard: ShardId,
        /// The cause.
        source: RestoreError,
    },
    /// The records are not those that were saved.
    #[error(
        "the checkpoint of shard {shard} is damaged: its {found} records do not match the digest of the {saved} saved"
    )]
    Digest {
        /// The shard.
        shard: ShardId,
        /// How many records there are.
        found: u64,
        /// How many were saved.
        saved: u64,
    },
    /// The entries after the checkpoint are no longer in the log.
    #[error("the checkpoint of shard {shard} is missing, or older than the beginning of its log")]
    Outdated {
        /// The shard.
        shard: ShardId,
    },
}

impl LoadError {
    /// Whether the store has lost or changed something.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Checkpoint(error) => error.is_damage(),
            // The record is as it was saved, by a newer version.
            Self::Record { .. } => false,
            Self::Position { .. } | Self::Restore { .. } | Self::Digest { .. } | Self::Outdated { .. } => {
                true
            }
        }
    }
}

/// Loads the state that a checkpoint holds, and its position. An empty checkpoint gives an empty state. Pages that
/// there is no memory for stay in the checkpoint. The position has a digest, which the records were checked against.
pub(crate) fn machine(
    shard: ShardId,
    checkpoint: &Checkpoint,
    memory: &PageMemory,
) -> Result<(Machine, Option<Position>), LoadError> {
    checkpoint.summaries().clear()?;
    machine_with(shard, checkpoint, memory, &Heads::default())
}

/// Like [`machine`], but reads only the heads of full pages, if those match the digest.
pub(crate) fn machine_from_heads(
    shard: ShardId,
    checkpoint: &Checkpoint,
    memory: &PageMemory,
) -> Result<(Machine, Option<Position>), LoadError> {
    let heads = Heads::read(&checkpoint.summaries())?;
    let position = checkpoint.position()?.and_then(|position| metadata::decode_position(&position).ok());
    if heads.tally.count >= HEADS_MIN && position.is_some_and(|position| position.digest.is_some()) {
        match machine_with(shard, checkpoint, memory, &heads) {
            Ok(loaded) => return Ok(loaded),
            Err(_) => {
                tracing::info!(%shard, "the heads of the pages are outdated; the whole checkpoint is read");
            }
        }
    }
    machine(shard, checkpoint, memory)
}

fn machine_with(
    shard: ShardId,
    checkpoint: &Checkpoint,
    memory: &PageMemory,
    heads: &Heads,
) -> Result<(Machine, Option<Position>), LoadError> {
    let spill = memory.spill_loading(shard, checkpoint);
    let position = checkpoint.position()?;
    let saved = match position.as_deref().map(metadata::decode_position) {
        Some(decoded) => decoded.map_err(|source| LoadError::Position { shard, source })?.digest,
        None => Some(Digest::default()),
    };
    let mut found = Digest { stored: heads.tally, ..Digest::default() };
    let mut stored = records_without(checkpoint, heads);
    let mut records = stored.by_ref().inspect(|record| match (record, saved) {
        (Ok((key, value)), Some(_)) => found.stored.add(key, value),
        (Ok((key, value)), None) => found.add(key, value),
        (Err(_), _) => {}
    });
    if !heads.queues.is_empty() {
        // First, because restoring may read pages, and would take outdated heads for damage.
        let mut tally = heads.tally;
        records_without(checkpoint, heads)
            .try_for_each(|record| record.map(|(key, value)| tally.add(&key, &value)))?;
        verify(shard, tally, saved)?;
    }
    let mut new_heads = HeadChanges::default();
    let loaded = restore(shard, position.as_deref(), &mut records, Some(&spill), heads, &mut new_heads);
    if !matches!(loaded, Err(LoadError::Checkpoint(_))) {
        // Only all records together tell whether one that cannot be used is damaged.
        records.try_for_each(|record| record.map(drop))?;
        verify(shard, found.stored, saved)?;
    }
    let (machine, position) = loaded?;
    new_heads.write(&checkpoint.summaries())?;
    if let Machine::Messages(messages) = &machine {
        memory.note(shard, messages.page_bytes(), messages.page_head_bytes());
    }
    Ok((machine, position.map(|position| Position { digest: saved.or(Some(found)), ..position })))
}

/// Returns the records of a checkpoint, except the pages that have heads.
fn records_without(
    checkpoint: &Checkpoint,
    heads: &Heads,
) -> impl Iterator<Item = Result<StoredRecord, CheckpointError>> {
    let mut records = checkpoint.records_after(&[]);
    std::iter::from_fn(move || {
        loop {
            let record = records.next()?;
            match record.as_ref().ok().and_then(|(key, _)| heads.skip(key)) {
                Some(last) => records = checkpoint.records_after(&last),
                None => return Some(record),
            }
        }
    })
}

/// Checks records against the digest that was saved with them, if there is one.
pub(crate) fn verify(shard: ShardId, found: Tally, saved: Option<Digest>) -> Result<(), LoadError> {
    match saved.filter(|saved| saved.stored != found) {
        Some(saved) => Err(LoadError::Digest { shard, found: found.count, saved: saved.stored.count }),
        None => Ok(()),
    }
}

/// Makes a state from these records. They are taken one by one, and need not all fit into memory.
pub(crate) fn machine_of(
    shard: ShardId,
    position: Option<&[u8]>,
    records: impl Iterator<Item = Result<StoredRecord, CheckpointError>>,
    spill: Option<&Spill>,
) -> Result<(Machine, Option<Position>), LoadError> {
    restore(shard, position, records, spill, &Heads::default(), &mut HeadChanges::default())
}

fn restore(
    shard: ShardId,
    position: Option<&[u8]>,
    records: impl Iterator<Item = Result<StoredRecord, CheckpointError>>,
    spill: Option<&Spill>,
    heads: &Heads,
    new_heads: &mut HeadChanges,
) -> Result<(Machine, Option<Position>), LoadError> {
    let position = position.map(metadata::decode_position).transpose();
    let position = position.map_err(|source| LoadError::Position { shard, source })?;
    let mut unread = None;
    let records = records.map_while(|stored| match decode(shard, stored, new_heads) {
        Ok(record) => Some(record),
        Err(error) => {
            unread = Some(error);
            None
        }
    });
    let machine = if shard == ShardId::CATALOG {
        Catalog::from_records(records).map(Machine::Catalog)
    } else {
        Shard::from_records_and_heads(spill, &heads.queues, records).map(Machine::Messages)
    };
    // A state made only from the records before the error is not what was saved.
    match unread {
        Some(error) => Err(error),
        None => Ok((
            machine.map_err(|source| LoadError::Restore { shard, source: RestoreError::from(source) })?,
            position,
        )),
    }
}

fn decode(
    shard: ShardId,
    stored: Result<StoredRecord, CheckpointError>,
    new_heads: &mut HeadChanges,
) -> Result<(RecordKey, Record), LoadError> {
    let (key, value) = stored?;
    codec::decode_record(&key, &value)
        .inspect(|record| new_heads.note(record, &value))
        .map_err(|source| LoadError::Record { shard, source })
}
