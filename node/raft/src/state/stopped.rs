//! Recovers the newest state that a stopped node has of a shard: its checkpoint, and its whole log after that.

use std::{path::Path, sync::Arc};

use openraft::EntryPayload;
use skein_node_storage::{
    checkpoint::{Checkpoint, CheckpointError, Checkpoints},
    log::{Entry, EntryId, LogReader},
};
use skein_proto::ids::ShardId;

use super::{
    frozen::{FrozenError, FrozenState},
    heads::HeadChanges,
    load::{self, LoadError},
    pages::PageMemory,
    replica::{Changes, Replica},
};
use crate::codec::{self, digest::encode_changes, metadata};

/// The most that pages of blocks take in memory while a shard is replayed, in bytes.
const PAGE_BYTES_MAX: u64 = 64 << 20;

/// How many bytes of entries are read at once.
const READ_BYTES: usize = 4 << 20;

/// The state is saved after this many bytes of entries, as a node does: only saved pages can leave memory.
const SAVE_EVERY_BYTES: u64 = 64 << 20;

/// The data of a node that does not run.
pub struct StoppedNode {
    checkpoints: Checkpoints,
    log: LogReader,
}

/// A shard's state after its last entry.
pub struct ReplayedShard {
    /// The state after the replay.
    pub state: FrozenState,
    /// The leader's clock at the last entry with commands; `None` if the checkpoint covers that one.
    pub last_entry_at_ms: Option<u64>,
    /// How many of the entries the node did not know to be committed.
    pub uncommitted_count: u64,
    /// Why the end of the log was not applied.
    pub cut_short: Option<String>,
}

impl StoppedNode {
    /// Opens the checkpoint store, which is written to: give it a copy.
    pub fn open(checkpoints: &Path, log: LogReader) -> Result<Self, CheckpointError> {
        let checkpoints = Checkpoints::catch_panics(checkpoints, || Checkpoints::open(checkpoints))??;
        Ok(Self { checkpoints, log })
    }

    /// Applies all entries after the checkpoint, committed or not: a quorum that is gone may have confirmed them.
    /// `None` if the node has no replica of the shard.
    pub fn replay(&self, shard: ShardId) -> Result<Option<ReplayedShard>, FrozenError> {
        Checkpoints::catch_panics(Path::new("checkpoint"), || self.replay_intact(shard))?
    }

    fn replay_intact(&self, shard: ShardId) -> Result<Option<ReplayedShard>, FrozenError> {
        let (checkpoint, memory) = (self.checkpoints.shard(shard)?, PageMemory::new(PAGE_BYTES_MAX));
        let (machine, position) = load::machine(shard, &checkpoint, &memory)?;
        let (log, saved) =
            (self.log.shard_state(shard), position.as_ref().and_then(|position| position.applied));
        if position.as_ref().is_some_and(|position| position.is_hollow) || saved.or(log.last).is_none() {
            return Ok(None);
        }
        if log.purged.map(|purged| purged.index) > saved.map(|saved| saved.index) {
            return Err(LoadError::Outdated { shard }.into());
        }
        let replica = Replica::new(shard, machine, position);
        let mut replay = Replay { replica, checkpoint, memory, last_entry_at_ms: None };
        let mut next = saved.map_or(log.live.start, |saved| saved.index + 1);
        let mut cut_short = None;
        while next < log.live.end && cut_short.is_none() {
            let entries =
                self.log.read(shard, next..log.live.end, READ_BYTES).map_err(|error| error.to_string());
            let applied = entries.and_then(|entries| {
                entries.iter().try_for_each(|entry| replay.apply(entry).map(|()| next += 1))
            });
            cut_short = applied.err();
            if replay.replica.bytes_since_checkpoint() >= SAVE_EVERY_BYTES {
                replay.save()?;
            }
        }
        replay.save()?;
        let state = FrozenState::new(shard, replay.checkpoint, self.log.clone())?;
        let committed = log.committed.and_then(|bytes| metadata::decode_log_id(&bytes).ok());
        let known_index = committed.into_iter().chain(saved).map(|id| id.index).max().unwrap_or(0);
        let uncommitted_count = state.last().index.saturating_sub(known_index);
        Ok(Some(ReplayedShard {
            state,
            last_entry_at_ms: replay.last_entry_at_ms,
            uncommitted_count,
            cut_short,
        }))
    }
}

/// A state that entries are being applied to.
struct Replay {
    replica: Replica,
    checkpoint: Checkpoint,
    memory: Arc<PageMemory>,
    last_entry_at_ms: Option<u64>,
}

impl Replay {
    fn apply(&mut self, entry: &Entry) -> Result<(), String> {
        let id = EntryId { term: entry.term, index: entry.index };
        match metadata::entry_from_log(entry.clone()).map_err(|error| error.to_string())?.payload {
            EntryPayload::Normal(_) => {
                self.replica.apply_commands(entry).map_err(|error| error.to_string())?;
                let at_ms =
                    codec::decode_entry(&entry.payload).ok().map(|decoded| decoded.head.leader_time_ms);
                self.last_entry_at_ms = self.last_entry_at_ms.max(at_ms.filter(|at_ms| *at_ms > 0));
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => self.replica.apply_consensus(id, None),
        }
        Ok(())
    }

    /// Saves the state without a digest: loading has just verified the records, and the copy is thrown away.
    fn save(&self) -> Result<(), CheckpointError> {
        let Changes { marked, records, position, .. } = self.replica.take_changes();
        let changes = encode_changes(marked.unwrap_or_default().records.into_iter().chain(records));
        HeadChanges::of(&changes).write(&self.checkpoint.summaries())?;
        self.checkpoint.save(&metadata::encode_position(&position), changes.into_iter().collect())?;
        if self.replica.shard() != ShardId::CATALOG {
            self.memory.spill(&self.replica, &self.checkpoint);
        }
        Ok(())
    }
}
