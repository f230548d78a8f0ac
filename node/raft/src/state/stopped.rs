//! Recovers the newest state that a stopped node has of a shard: its checkpoint, and its whole log after that.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use openraft::EntryPayload;
use skein_node_core::broker::{Command, Decision, EntryMeta, TransactionCommand, TransactionId};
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
use crate::codec::{self, Commands, DecodedEntry, digest::encode_changes, metadata};

/// The most that pages of blocks take in memory while a shard is replayed, in bytes.
const PAGE_BYTES_MAX: u64 = 64 << 20;

/// How many bytes of entries are read at once.
const READ_BYTES: usize = 4 << 20;

/// The state is saved after this many bytes of entries, as a node does: only saved pages can leave memory.
const SAVE_EVERY_BYTES: u64 = 64 << 20;

/// The decisions on transactions that a replica knows.
type Decisions = BTreeMap<TransactionId, Decision>;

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
        Ok(Self::new(checkpoints, log))
    }

    pub(crate) const fn new(checkpoints: Checkpoints, log: LogReader) -> Self {
        Self { checkpoints, log }
    }

    pub(crate) fn checkpoint(&self, shard: ShardId) -> Result<Checkpoint, CheckpointError> {
        self.checkpoints.shard(shard)
    }

    /// Applies all entries after the checkpoint, committed or not: a quorum that is gone may have confirmed them.
    /// `None` if the node has no replica of the shard.
    pub fn replay(&self, shard: ShardId) -> Result<Option<ReplayedShard>, FrozenError> {
        self.replay_noting(shard, &mut Decisions::new())
    }

    /// Like [`replay`](Self::replay), and adds the decisions on transactions that the shard knows.
    #[doc(hidden)]
    pub fn replay_noting(
        &self,
        shard: ShardId,
        decisions: &mut Decisions,
    ) -> Result<Option<ReplayedShard>, FrozenError> {
        Checkpoints::catch_panics(Path::new("checkpoint"), || self.replay_intact(shard, decisions, true))?
    }

    /// Commits the transactions that are still staged in a replayed message shard, and that are decided that way. Its
    /// state shows the result.
    #[doc(hidden)]
    pub fn complete_commits(&self, shard: ShardId, decisions: &Decisions) -> Result<(), FrozenError> {
        if !decisions.values().any(|decision| decision.is_commit) {
            return Ok(());
        }
        let (checkpoint, memory) = (self.checkpoints.shard(shard)?, PageMemory::new(PAGE_BYTES_MAX));
        let (machine, position) = load::machine(shard, &checkpoint, &memory)?;
        let last =
            position.as_ref().and_then(|position| position.applied).ok_or(LoadError::Outdated { shard })?;
        let replay = Replay {
            replica: Replica::new(shard, machine, position),
            checkpoint,
            memory,
            last_entry_at_ms: None,
        };
        replay.replica.with_messages(|state| {
            let staged = state.participant().transactions().keys();
            let mut due: Vec<_> = staged.filter_map(|id| Some((*id, *decisions.get(id)?))).collect();
            due.retain(|(_, decision)| decision.is_commit);
            due.sort_by_key(|(_, decision)| decision.at);
            let resolve = |(id, decision)| TransactionCommand::Resolve { id, decision }.into();
            let commands: Vec<Command> = due.into_iter().map(resolve).collect();
            let entry =
                EntryMeta { index: last.index, leader_time_ms: state.leader_time_ms(), replicated_index: 0 };
            state.apply_entry(entry, &commands);
        });
        Ok(replay.save()?)
    }

    /// Unless it `saves`, it only notes the decisions, and returns the state of the checkpoint.
    pub(crate) fn replay_intact(
        &self,
        shard: ShardId,
        decisions: &mut Decisions,
        saves: bool,
    ) -> Result<Option<ReplayedShard>, FrozenError> {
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
        replay.note_decisions(decisions);
        while next < log.live.end && cut_short.is_none() {
            let entries =
                self.log.read(shard, next..log.live.end, READ_BYTES).map_err(|error| error.to_string());
            let applied = entries.and_then(|entries| {
                entries.iter().try_for_each(|entry| replay.apply(entry, decisions).map(|()| next += 1))
            });
            cut_short = applied.err();
            if saves && replay.replica.bytes_since_checkpoint() >= SAVE_EVERY_BYTES {
                replay.save()?;
            }
        }
        if saves {
            replay.save()?;
        }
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
    fn apply(&mut self, entry: &Entry, decisions: &mut Decisions) -> Result<(), String> {
        let id = EntryId { term: entry.term, index: entry.index };
        match metadata::entry_from_log(entry.clone()).map_err(|error| error.to_string())?.payload {
            EntryPayload::Normal(_) => {
                self.replica.apply_commands(entry).map_err(|error| error.to_string())?;
                let DecodedEntry { head, commands } =
                    codec::decode_entry(&entry.payload).map_err(|error| error.to_string())?;
                self.last_entry_at_ms =
                    self.last_entry_at_ms.max(Some(head.leader_time_ms).filter(|at_ms| *at_ms > 0));
                if let Commands::Shard(commands) = commands {
                    self.note_entry(&commands, decisions);
                }
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => self.replica.apply_consensus(id, None),
        }
        Ok(())
    }

    /// Notes the decisions of an entry that was just applied. A later entry makes their home forget them.
    fn note_entry(&self, commands: &[Command], decisions: &mut Decisions) {
        let mut has_home_step = false;
        for command in commands {
            let Command::Transaction(step) = command else { continue };
            match **step {
                TransactionCommand::Resolve { id, decision } => _ = decisions.insert(id, decision),
                TransactionCommand::Home { .. } => has_home_step = true,
                _ => {}
            }
        }
        if has_home_step {
            self.note_decisions(decisions);
        }
    }

    /// Notes the decisions on the unfinished transactions whose home the shard is.
    fn note_decisions(&self, decisions: &mut Decisions) {
        let home = self.replica.shard();
        if home != ShardId::CATALOG {
            self.replica.with_messages(|shard| {
                let decided = shard.home().transactions().iter();
                let decided = decided
                    .filter_map(|(&serial, known)| Some((TransactionId { home, serial }, known.decision?)));
                decisions.extend(decided);
            });
        }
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
