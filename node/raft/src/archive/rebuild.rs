//! Writes what the archive has of shards into a log and checkpoints, and replays them like those of a stopped node.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_core::broker::{Decision, TransactionId};
use skein_node_storage::{
    checkpoint::{CheckpointError, Checkpoints, StoredRecord},
    log::{Done, Entry, Log, LogFailure, RetainedEntry},
};
use skein_proto::ids::ShardId;
use tokio::sync::oneshot;

use crate::{
    codec::{self, digest::Digest, metadata},
    state::{frozen::FrozenError, section::Section, stopped::StoppedNode},
};

/// Why a shard cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// The temporary log cannot be written.
    #[error(transparent)]
    Log(#[from] LogFailure),
    /// The temporary checkpoints cannot be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The state cannot be loaded.
    #[error(transparent)]
    State(#[from] FrozenError),
    /// The base and the entries do not fit together.
    #[error("shard {0} cannot be replayed: {1}")]
    Replay(ShardId, String),
}

/// Replicas that are being rebuilt. Its calls block.
pub struct Rebuilder {
    log: Log,
    node: StoppedNode,
    decisions: BTreeMap<TransactionId, Decision>,
    frozen: BTreeSet<ShardId>,
}

impl Rebuilder {
    /// Takes an empty log and an empty store.
    pub fn new(log: Log, checkpoints: Checkpoints) -> Self {
        Self {
            node: StoppedNode::new(checkpoints, log.reader()),
            log,
            decisions: BTreeMap::new(),
            frozen: BTreeSet::new(),
        }
    }

    /// Adds the live parts of entries up to the shard's base.
    pub async fn add_parts(&self, shard: ShardId, entries: &[RetainedEntry]) -> Result<(), RebuildError> {
        durable(|done| self.log.keep(shard, entries, done)).await
    }

    /// Adds records of the base with this encoded position. The shard's log goes on from there.
    pub fn add_records(
        &self,
        shard: ShardId,
        position: &[u8],
        records: Vec<StoredRecord>,
    ) -> Result<(), RebuildError> {
        let last = metadata::decode_position(position).ok().and_then(|position| position.applied);
        let last = last.filter(|_| records.iter().all(|(key, _)| !key.is_empty()));
        self.log
            .purge(shard, last.ok_or_else(|| RebuildError::Replay(shard, "its base is malformed".into()))?);
        let changes = records.into_iter().map(|(key, value)| (key, Some(value))).collect();
        Ok(self.node.checkpoint(shard)?.save(position, changes)?)
    }

    /// Returns the index of the last entry that the shard has.
    pub fn last_index(&self, shard: ShardId) -> u64 {
        self.log.shard_state(shard).last.map_or(0, |last| last.index)
    }

    /// Adds the next entries.
    pub async fn append(&self, shard: ShardId, entries: Vec<Entry>) -> Result<(), RebuildError> {
        let mut expected = (self.last_index(shard) + 1..).zip(&entries);
        if let Some((index, _)) = expected.find(|(index, entry)| entry.index != *index) {
            return Err(RebuildError::Replay(shard, format!("entry {index} is missing")));
        }
        durable(|done| self.log.append(shard, entries, done)).await
    }

    /// Drops all but the first commands of an entry. Their messages keep their positions.
    pub fn truncate(entry: &mut Entry, command_count: u32) {
        entry.payload = codec::first_commands(&entry.payload, command_count);
    }

    /// Applies the entries so far. The section can be read once [the commits are complete](Self::complete_commits).
    pub fn replay(&mut self, shard: ShardId) -> Result<Section, RebuildError> {
        let replayed = self.node.replay_intact(shard, &mut self.decisions, !self.frozen.contains(&shard))?;
        let replayed = replayed.ok_or_else(|| RebuildError::Replay(shard, "it has no base".into()))?;
        replayed
            .cut_short
            .map_or(Ok(Section::new(replayed.state)), |why| Err(RebuildError::Replay(shard, why)))
    }

    /// Applies the entries so far. Later ones only tell how transactions have ended.
    pub fn freeze(&mut self, shard: ShardId) -> Result<(), RebuildError> {
        self.replay(shard)?;
        self.frozen.insert(shard);
        Ok(())
    }

    /// Applies the entries so far, and returns the digest that all replicas have there.
    pub fn digest(&mut self, shard: ShardId) -> Result<u64, RebuildError> {
        self.replay(shard)?;
        let mut digest = Digest::default();
        for record in self.node.checkpoint(shard)?.records() {
            let (key, value) = record?;
            digest.add(&key, &value);
        }
        Ok(digest.replicated)
    }

    /// Commits the staged transactions of a message shard that any shard knows to be committed. All must be replayed.
    pub fn complete_commits(&self, shard: ShardId) -> Result<(), RebuildError> {
        Ok(self.node.complete_commits(shard, &self.decisions)?)
    }
}

async fn durable(write: impl FnOnce(Done)) -> Result<(), RebuildError> {
    let (done, outcome) = oneshot::channel();
    write(Box::new(move |result| drop(done.send(result))));
    Ok(outcome.await.expect("the log answers every write")?)
}
