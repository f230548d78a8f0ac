//! A shard's state at one entry, with the bodies that it refers to: a checkpoint that nothing changes meanwhile.

use std::cell::RefCell;

use bytes::Bytes;
use skein_node_core::broker::{
    BlockSpan, ColdExtents, ColdPlace, QueuePart, Record, RecordKey, SavedRecords,
};
use skein_node_storage::{
    checkpoint::{Checkpoint, CheckpointError},
    log::{EntryId, LogReader, Part, ReadError, RetainedEntry},
};
use skein_proto::ids::{QueueId, ShardId};
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit};

use super::{
    cold::ColdError,
    load::{self, LoadError},
    store::ShardStore,
};
use crate::codec::{
    self,
    digest::{Digest, Tally},
    metadata,
};

/// How much is read along with an entry, in bytes. The next blocks of a queue usually lie there.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// Why a frozen state cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FrozenError {
    /// The state cannot be loaded from its checkpoint.
    #[error(transparent)]
    State(#[from] LoadError),
    /// A log entry that holds retained messages cannot be read.
    #[error("entry {index} of shard {shard}, which holds messages that are kept, cannot be read: {cause}")]
    Body {
        /// The shard that the entry belongs to.
        shard: ShardId,
        /// The log index of the entry.
        index: u64,
        /// The error from reading the log.
        cause: ReadError,
    },
    /// The next messages have left the disks.
    #[error(
        "shard {shard} has cold messages, which only the archive holds; use `skein-node archive extract`"
    )]
    Cold {
        /// The shard.
        shard: ShardId,
        /// Their chunk, and the next ones.
        places: Vec<ColdPlace>,
    },
    /// The archive does not give them now.
    #[error(transparent)]
    Archive(#[from] ColdError),
}

impl From<CheckpointError> for FrozenError {
    fn from(error: CheckpointError) -> Self {
        Self::State(error.into())
    }
}

/// The records and bodies of a shard. All reads block.
pub struct FrozenState {
    shard: ShardId,
    last: EntryId,
    digest: Option<Digest>,
    checkpoint: Checkpoint,
    log: LogReader,
    ahead: RefCell<Vec<RetainedEntry>>,
    /// No segment is retired that a saved checkpoint refers to, so this keeps the bodies too.
    _guard: Option<OwnedRwLockReadGuard<()>>,
    _turn: Option<OwnedSemaphorePermit>,
}

impl FrozenState {
    /// Keeps the newest checkpoint of a running shard as it is.
    pub(crate) async fn of_running(store: &ShardStore) -> Result<Self, FrozenError> {
        let guard = Some(store.checkpoint.hold().await);
        let frozen = Self::new(store.replica.shard(), store.checkpoint.clone(), store.log.reader())?;
        Ok(Self { _guard: guard, ..frozen })
    }

    /// Reads a checkpoint that nothing else uses.
    pub(super) fn new(shard: ShardId, checkpoint: Checkpoint, log: LogReader) -> Result<Self, FrozenError> {
        let position = checkpoint.position()?.ok_or(LoadError::Outdated { shard })?;
        let position =
            metadata::decode_position(&position).map_err(|source| LoadError::Position { shard, source })?;
        let last = position.applied.filter(|_| !position.is_hollow).ok_or(LoadError::Outdated { shard })?;
        Ok(Self {
            shard,
            last,
            digest: position.digest,
            checkpoint,
            log,
            ahead: RefCell::default(),
            _guard: None,
            _turn: None,
        })
    }

    /// Keeps a permit until the state is dropped.
    pub(crate) fn holding(self, turn: OwnedSemaphorePermit) -> Self {
        Self { _turn: Some(turn), ..self }
    }

    /// Returns the id of the shard.
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// The newest entry that the state has applied.
    pub const fn last(&self) -> EntryId {
        self.last
    }

    /// Checks that the records are those that were saved.
    pub(crate) fn verify(&self) -> Result<(), FrozenError> {
        let mut tally = Tally::default();
        for record in self.checkpoint.records() {
            let (key, value) = record?;
            tally.add(&key, &value);
        }
        Ok(load::verify(self.shard, tally, self.digest)?)
    }

    /// Returns the first record after this key, or the first of all.
    pub fn record_after(&self, key: Option<RecordKey>) -> Result<Option<(RecordKey, Record)>, FrozenError> {
        let read = self.checkpoint.read_after(key.map(codec::encode_key).as_deref(), 0)?;
        read.first().map(|(key, value)| self.decode(key, value)).transpose()
    }

    /// Reads the record with this key from the checkpoint; `None` if there is none.
    pub fn record(&self, key: RecordKey) -> Result<Option<Record>, FrozenError> {
        let key = codec::encode_key(key);
        let value = self.checkpoint.reader().get(&key)?;
        value.map(|value| Ok(self.decode(&key, &value)?.1)).transpose()
    }

    /// Returns where the cold blocks of a queue are, which [`body`](Self::body) cannot read.
    pub fn cold_extents(&self, queue: QueueId) -> Result<ColdExtents, FrozenError> {
        let (mut key, mut extents) = (RecordKey::Queue { queue, part: QueuePart::Cold(0) }, Vec::new());
        // The next queue begins with its head.
        while let Some((next, Record::Cold(extent))) = self.record_after(Some(key))? {
            key = next;
            extents.push(extent);
        }
        Ok(extents.into())
    }

    /// Returns a block as it is stored. It may share its memory with all that was read with it.
    pub fn body(&self, index: u64, span: BlockSpan) -> Result<Bytes, FrozenError> {
        let (shard, BlockSpan { position, length }) = (self.shard, span);
        let place_in =
            |entries: &[RetainedEntry]| entries.binary_search_by_key(&index, |entry| entry.index).ok();
        let mut ahead = self.ahead.borrow_mut();
        if place_in(&ahead).is_none() {
            // If this fails, so does the read of the part, with the error that concerns it.
            *ahead = self.log.read_kept(shard, index, READ_AHEAD_BYTES).unwrap_or_default();
        }
        match place_in(&ahead).and_then(|place| ahead[place].parts.get(position, length)) {
            Some(body) => Ok(body),
            // Another copy of the entry has it.
            None => self
                .log
                .read_part(shard, Part { index, position, length })
                .map_err(|cause| FrozenError::Body { shard, index, cause }),
        }
    }

    fn decode(&self, key: &[u8], value: &[u8]) -> Result<(RecordKey, Record), FrozenError> {
        Ok(codec::decode_record(key, value)
            .map_err(|source| LoadError::Record { shard: self.shard, source })?)
    }
}

impl SavedRecords for FrozenState {
    type Error = FrozenError;

    fn at(&self, key: RecordKey) -> Result<Option<Record>, FrozenError> {
        self.record(key)
    }

    fn after(&self, key: RecordKey) -> Result<Option<(RecordKey, Record)>, FrozenError> {
        self.record_after(Some(key))
    }
}
