//! Evens out the nodes' replicas, when the members have changed or when disk use has drifted apart.

use std::cmp::Reverse;

use skein_proto::ids::{NodeId, ShardId};

use super::draft::{Draft, PERCENT, REPLICA_LOAD};
use crate::broker::MoveReason;

/// Disk use must drift this much further apart than the last balancing has left it.
const SKEW_GROWTH_MIN: u64 = 10 * PERCENT;

/// Disk use causes balancing at most this often, so that a backlog that comes and goes causes few copies.
const DISK_BALANCE_EVERY_MS: u64 = 3_600_000;

pub(super) fn run(draft: &mut Draft<'_>, have_members_changed: bool) {
    // An empty node that is sick or drained gets its share later.
    let is_reported = |node: &NodeId| {
        draft.is_usable(*node)
            || draft.layout.is_dead(*node)
            || (draft.is_up(*node) && !is_empty(draft, *node))
    };
    let is_complete =
        draft.members.iter().all(is_reported) && draft.message_shards().all(|shard| draft.has_leader(shard));
    if is_complete {
        watch_disks(draft);
        draft.layout.needs_balance |= can_use_empty_node(draft);
    }
    // A new node gets replicas at once. With reports missing, the balancing is repeated when all are there.
    let is_due = have_members_changed || (is_complete && draft.layout.needs_balance);
    if !is_due {
        return;
    }
    while let Some((shard, from, to)) = next_move(draft) {
        draft.reassign(shard, Some(from), Some(to), MoveReason::Balance);
    }
    if is_complete {
        draft.layout.needs_balance = false;
        draft.layout.accepted_skew_ppm = Some(skew(draft));
    }
}

/// Whether a node has no replicas, but could take one now. Its disk may have been full when it joined or returned.
pub(super) fn can_use_empty_node(draft: &Draft<'_>) -> bool {
    let nodes = || draft.members.iter().copied().filter(|node| draft.is_up(*node));
    nodes()
        .filter(|to| draft.is_usable(*to) && is_empty(draft, *to) && !was_always_empty(draft, *to))
        .any(|to| nodes().any(|from| best_shard(draft, from, to).is_some()))
}

/// Hashed placement can leave a founder empty, and an upgrade must not change that.
fn was_always_empty(draft: &Draft<'_>, node: NodeId) -> bool {
    let hashed = || draft.catalog.hashed_placement(draft.layout.shard_count());
    draft.catalog.node(node).is_some_and(|node| node.token.is_empty())
        && !hashed().iter().any(|(shard, voters)| *shard != ShardId::CATALOG && voters.contains(&node))
}

fn is_empty(draft: &Draft<'_>, node: NodeId) -> bool {
    draft.shards_of(node).next().is_none()
}

fn watch_disks(draft: &mut Draft<'_>) {
    let (skew, now_ms) = (skew(draft), draft.observed.now_ms);
    let layout = &mut draft.layout;
    let accepted = layout.accepted_skew_ppm.get_or_insert(skew);
    if accepted.saturating_sub(skew) >= SKEW_GROWTH_MIN / 2 {
        *accepted = skew;
    }
    let is_due = now_ms.abs_diff(layout.disks_balanced_at_ms) >= DISK_BALANCE_EVERY_MS;
    if is_due && skew.saturating_sub(*accepted) >= SKEW_GROWTH_MIN {
        (layout.needs_balance, layout.disks_balanced_at_ms) = (true, now_ms);
    }
}

/// Returns the difference between the fullest and the emptiest disk.
pub(super) fn skew(draft: &Draft<'_>) -> u64 {
    let uses = || draft.members.iter().filter(|node| draft.is_up(**node)).map(|node| draft.disk_use(*node));
    uses().max().unwrap_or_default() - uses().min().unwrap_or_default()
}

/// Returns a move that leaves both its nodes with less load than the source had, so that a series of them ends.
fn next_move(draft: &Draft<'_>) -> Option<(ShardId, NodeId, NodeId)> {
    let mut nodes: Vec<_> = draft.members.iter().copied().filter(|node| draft.is_up(*node)).collect();
    nodes.sort_by_cached_key(|node| draft.load(*node));
    nodes.iter().enumerate().rev().find_map(|(lighter_count, from)| {
        let mut targets =
            nodes[..lighter_count].iter().filter(|to| draft.is_usable(**to) && !draft.is_low(**to));
        targets.find_map(|to| Some((best_shard(draft, *from, *to)?, *from, *to)))
    })
}

fn best_shard(draft: &Draft<'_>, from: NodeId, to: NodeId) -> Option<ShardId> {
    let (from_load, to_load) = (draft.load(from), draft.load(to));
    let gain = |shard| {
        let added = draft.disk_share(to, shard) + REPLICA_LOAD;
        let removed = draft.disk_share(from, shard) + REPLICA_LOAD;
        // A copy must be worth its cost.
        Some(from_load.checked_sub(to_load + added)?.min(removed)).filter(|gain| *gain >= removed / 2)
    };
    let movable = draft.shards_of(from).filter(|shard| {
        gain(*shard).is_some()
            && draft.has_leader(*shard)
            && !draft.voters(*shard).contains(&to)
            && draft.crowding_change(*shard, from, to) <= 0
            && draft.has_space(to, *shard)
    });
    movable.min_by_key(|shard| {
        let extra_copies = i8::from(!draft.holds(to, *shard)) - i8::from(!draft.holds(from, *shard));
        let is_moving = draft.layout.shards[shard].reason.is_some();
        (extra_copies, Reverse(gain(*shard).map(|gain| gain / PERCENT)), is_moving)
    })
}
