//! Reads the states that a stopped node saved, for tools that inspect its data.

use std::{collections::BTreeMap, ops::Range, path::Path};

use skein_node_storage::checkpoint::{CheckpointError, Checkpoints};
use skein_proto::ids::ShardId;

use super::{
    load::{self, LoadError},
    pages::PageMemory,
    replica::Replica,
};

/// The states of shards, as their checkpoints have them.
pub struct SavedStates {
    replicas: BTreeMap<ShardId, Replica>,
}

/// Why saved states cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SavedStatesError {
    /// The checkpoint store failed.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// A checkpoint cannot be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
}

impl SavedStates {
    /// Reads the checkpoints of these shards. This may write to the store, so give it a copy.
    ///
    /// # Errors
    /// When the store or a checkpoint cannot be read.
    pub fn load(dir: &Path, shards: impl Iterator<Item = ShardId>) -> Result<Self, SavedStatesError> {
        Checkpoints::catch_panics(dir, || Self::load_intact(dir, shards))?
    }

    fn load_intact(dir: &Path, shards: impl Iterator<Item = ShardId>) -> Result<Self, SavedStatesError> {
        let checkpoints = Checkpoints::open(dir)?;
        // Without a limit, all pages stay in memory: the store may be gone when they are needed.
        let memory = PageMemory::new(u64::MAX);
        let mut replicas = BTreeMap::new();
        for shard in shards {
            let (machine, position) = load::machine(shard, &checkpoints.shard(shard)?, &memory)?;
            replicas.insert(shard, Replica::new(shard, machine, position));
        }
        Ok(Self { replicas })
    }

    /// The last entry that the shard's checkpoint covers.
    pub fn applied_index(&self, shard: ShardId) -> Option<u64> {
        Some(self.replicas.get(&shard)?.applied().0?.index)
    }

    /// How many bytes of messages in these ranges of a shard's entries some consumer group still needed.
    pub fn live_bytes(&self, shard: ShardId, ranges: &[Range<u64>]) -> u64 {
        let live = self.replicas.get(&shard).map(|replica| replica.live_in(ranges)).unwrap_or_default();
        live.iter().map(|live| live.bytes).sum()
    }
}
