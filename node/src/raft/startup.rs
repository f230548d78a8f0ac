//! Loads the checkpoints of all shards when a node starts, and sets a damaged store aside.
//!
//! All shards share one store, and sled cannot be trusted with any of them once part of it is damaged. A shard whose
//! log is complete is then replayed from it. Any other one is rebuilt from a snapshot ([`super::rebuild`]).

use std::{path::Path, sync::Arc};

use skein_proto::ids::{NodeId, ShardId};

use super::{
    group::GroupError,
    groups::{GroupsParts, OpenGroupsError},
    load::{self, LoadError},
    pages::PageMemory,
    records::{self, Position},
    replica::Replica,
};
use crate::checkpoint::{Checkpoint, Checkpoints};

/// The state of a shard, and the checkpoint that it came from.
pub(super) type Loaded = (Arc<Replica>, Checkpoint);

/// Loads every shard, the catalog first. Also returns whether the store was damaged.
pub(super) fn load_all(
    parts: &GroupsParts,
    dir: &Path,
    memory: &PageMemory,
) -> Result<(Vec<Loaded>, bool), OpenGroupsError> {
    let damage = match Checkpoints::catch_panics(dir, || load_intact(parts, dir, memory)) {
        Ok(Ok(loaded)) => return Ok((loaded, false)),
        Ok(Err(error)) if !error.is_damage() => return Err(error.into()),
        Ok(Err(damage)) => damage,
        Err(panic) => panic.into(),
    };
    let purged = shards(parts).find(|shard| parts.log.shard_state(*shard).purged.is_some());
    if let Some(shard) = purged.filter(|_| is_alone(parts)) {
        return Err(match damage {
            LoadError::Outdated { .. } => GroupError::StateLost { node: parts.node, shard }.into(),
            damage => OpenGroupsError::Damaged { dir: dir.to_owned(), source: damage },
        });
    }
    let kept_in = Checkpoints::set_aside(dir)?;
    tracing::error!(
        %damage, kept_in = %kept_in.display(),
        "the checkpoints are damaged or missing; the state is rebuilt from the log and from the other replicas"
    );
    let checkpoints = Checkpoints::open(dir)?;
    for shard in shards(parts) {
        if let Some(purged) = parts.log.shard_state(shard).purged {
            let position = Position::rebuilding(Some(purged));
            checkpoints.shard(shard)?.save(&records::encode_position(&position), Vec::new())?;
        }
    }
    Ok((load_from(parts, &checkpoints, memory)?, true))
}

fn load_intact(parts: &GroupsParts, dir: &Path, memory: &PageMemory) -> Result<Vec<Loaded>, LoadError> {
    load_from(parts, &Checkpoints::open(dir)?, memory)
}

fn load_from(
    parts: &GroupsParts,
    store: &Checkpoints,
    memory: &PageMemory,
) -> Result<Vec<Loaded>, LoadError> {
    let load = |shard| {
        let checkpoint = store.shard(shard)?;
        let (machine, position) = load::machine(shard, &checkpoint, memory)?;
        let replica = Replica::new(shard, machine, position);
        let purged = parts.log.shard_state(shard).purged;
        if purged.map(|id| id.index) > replica.applied().0.map(|id| id.index) {
            return Err(LoadError::Outdated { shard });
        }
        if shard == ShardId::CATALOG {
            replica.with_catalog(&parts.on_catalog);
        }
        Ok((Arc::new(replica), checkpoint))
    };
    shards(parts).map(load).collect()
}

fn shards(parts: &GroupsParts) -> impl Iterator<Item = ShardId> + use<> {
    (0..=parts.shard_count).map(ShardId::new)
}

/// Whether nothing says that there are other nodes. Without its catalog, a founder knows of those that joined later
/// only from having voted for them.
fn is_alone(parts: &GroupsParts) -> bool {
    let votes =
        shards(parts).filter_map(|shard| records::decode_vote(&parts.log.shard_state(shard).vote?).ok());
    let mut known = parts.transport.peers().into_iter().chain(votes.map(|vote| vote.node));
    known.all(|node: NodeId| node == parts.node)
}
