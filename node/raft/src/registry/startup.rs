//! Loads the checkpoints of all shards when a node starts, and sets a damaged store aside.
//!
//! All shards share one store, and sled cannot be trusted with any of them once part of it is damaged. A shard whose
//! log is complete is then replayed from it. Any other one is rebuilt from a snapshot
//! ([`crate::maintenance::rebuild`]).

use std::{path::Path, sync::Arc};

use skein_node_storage::checkpoint::{Checkpoint, Checkpoints, OpenStore};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits::SHARDS_MAX,
};

use super::{OpenGroupsError, RegistryDeps};
use crate::{
    codec::metadata::{self, Position},
    error::GroupError,
    state::{
        load::{self, LoadError},
        pages::PageMemory,
        replica::Replica,
    },
};

/// The state of a shard, and the checkpoint that it came from.
pub(crate) type LoadedShard = (Arc<Replica>, Checkpoint);

/// Loads every shard, the catalog first. Also returns the store, and whether it was damaged.
pub(crate) fn load_all(
    deps: &RegistryDeps,
    dir: &Path,
    provider: &OpenStore,
    memory: &PageMemory,
) -> Result<(Vec<LoadedShard>, Checkpoints, bool), OpenGroupsError> {
    let load = || {
        let checkpoints = provider.open(dir)?;
        load_from(deps, &checkpoints, memory).map(|loaded| (loaded, checkpoints, false))
    };
    let damage = match Checkpoints::catch_panics(dir, load) {
        Ok(Ok(loaded)) => return Ok(loaded),
        Ok(Err(error)) if !error.is_damage() => return Err(error.into()),
        Ok(Err(damage)) => damage,
        Err(panic) => panic.into(),
    };
    let purged = shards(deps).find(|shard| deps.log.shard_state(*shard).purged.is_some());
    if let Some(shard) = purged.filter(|_| is_alone(deps)) {
        return Err(match damage {
            LoadError::Outdated { .. } => GroupError::StateLost { node: deps.node, shard }.into(),
            damage => OpenGroupsError::Damaged { dir: dir.to_owned(), source: damage },
        });
    }
    let kept_in = provider.set_aside(dir)?;
    tracing::error!(
        %damage, kept_in = %kept_in.display(),
        "the checkpoints are damaged or missing; the state is rebuilt from the log and from the other replicas"
    );
    let checkpoints = provider.open(dir)?;
    for shard in shards(deps) {
        if let Some(purged) = deps.log.shard_state(shard).purged {
            let position = Position::rebuilding(Some(purged));
            checkpoints.shard(shard)?.save(&metadata::encode_position(&position), Vec::new())?;
        }
    }
    Ok((load_from(deps, &checkpoints, memory)?, checkpoints, true))
}

fn load_from(
    deps: &RegistryDeps,
    store: &Checkpoints,
    memory: &PageMemory,
) -> Result<Vec<LoadedShard>, LoadError> {
    let load = |shard| {
        let (replica, checkpoint) = load_shard(shard, store, memory)?;
        let purged = deps.log.shard_state(shard).purged;
        if purged.map(|id| id.index) > replica.applied().0.map(|id| id.index) {
            return Err(LoadError::Outdated { shard });
        }
        if shard == ShardId::CATALOG {
            replica.with_catalog(&deps.on_catalog);
        }
        Ok((replica, checkpoint))
    };
    shards(deps).map(load).collect()
}

pub(super) fn load_shard(
    shard: ShardId,
    store: &Checkpoints,
    memory: &PageMemory,
) -> Result<LoadedShard, LoadError> {
    let checkpoint = store.shard(shard)?;
    let (machine, position) = load::machine_from_heads(shard, &checkpoint, memory)?;
    Ok((Arc::new(Replica::new(shard, machine, position)), checkpoint))
}

/// Returns the shards that this node has had. The log names the added ones: the catalog may be behind, or lost.
fn shards(deps: &RegistryDeps) -> impl Iterator<Item = ShardId> + use<> {
    let last = deps.log.last_shard().map_or(0, ShardId::get).max(deps.shard_count);
    (0..=last.min(SHARDS_MAX)).map(ShardId::new)
}

/// Whether nothing says that there are other nodes. Without its catalog, a founder knows of those that joined later
/// only from having voted for them.
fn is_alone(deps: &RegistryDeps) -> bool {
    let votes =
        shards(deps).filter_map(|shard| metadata::decode_vote(&deps.log.shard_state(shard).vote?).ok());
    let mut known = deps.transport.peers().into_iter().chain(votes.map(|vote| vote.node));
    known.all(|node: NodeId| node == deps.node)
}
