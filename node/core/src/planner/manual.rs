//! Checks and plans the move of a replica that an operator has chosen.

use skein_proto::ids::{NodeId, ShardId};

use super::{Observation, balance, draft::Draft};
use crate::broker::{Catalog, Layout, MoveReason};

/// Why a replica cannot be moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MoveRefusal {
    /// The shard is unknown, or the catalog.
    #[error("there is no such message shard; the catalog has a replica on every node")]
    NoShard,
    /// The source has none.
    #[error("the first node has no replica of it")]
    NoReplica,
    /// The target has one.
    #[error("the second node has a replica of it already")]
    HasReplica,
    /// There is nothing to copy from.
    #[error("it has no leader to copy from")]
    NoLeader,
    /// The target takes no work.
    #[error("the second node is no member, or is down, sick or drained")]
    Unusable,
    /// The move would be undone to spread the replicas.
    #[error("more of its replicas would share a zone")]
    Zones,
    /// It does not fit.
    #[error("the second node lacks the disk space")]
    NoSpace,
    /// The planner would give the emptied node a replica again at once.
    #[error("it is the first node's last replica; remove or drain that node instead")]
    LastReplica,
}

/// Returns `layout` with the move, unless that is refused.
pub fn move_replica(
    catalog: &Catalog,
    observed: &Observation,
    layout: Layout,
    (shard, from, to): (ShardId, NodeId, NodeId),
) -> Result<Layout, MoveRefusal> {
    let mut draft = Draft::new(catalog, observed, layout);
    let require = |holds: bool, refusal| holds.then_some(()).ok_or(refusal);
    require(draft.message_shards().any(|known| known == shard), MoveRefusal::NoShard)?;
    require(draft.voters(shard).contains(&from), MoveRefusal::NoReplica)?;
    require(!draft.voters(shard).contains(&to), MoveRefusal::HasReplica)?;
    require(draft.has_leader(shard), MoveRefusal::NoLeader)?;
    require(draft.members.contains(&to) && draft.is_usable(to), MoveRefusal::Unusable)?;
    require(draft.crowding_change(shard, from, to) <= 0, MoveRefusal::Zones)?;
    require(draft.has_space(to, shard), MoveRefusal::NoSpace)?;
    draft.reassign(shard, Some(from), Some(to), MoveReason::Balance);
    require(
        draft.shards_of(from).next().is_some() || !balance::can_use_empty_node(&draft),
        MoveRefusal::LastReplica,
    )?;
    // Otherwise the difference in disk use that the move causes would start a balancing that undoes it.
    draft.layout.accepted_skew_ppm = Some(balance::skew(&draft));
    Ok(draft.layout)
}
