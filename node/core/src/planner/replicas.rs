//! The rules that keep each message shard safe: enough replicas, on live members with room, in different zones.

use std::{cmp::Reverse, collections::BTreeMap};

use skein_proto::{
    ids::{NodeId, ShardId},
    limits::SHARDS_MAX,
};

use super::{Obstacle, draft::Draft};
use crate::broker::{Assignment, MoveReason};

/// Gives every shard the right number of replicas, all on members. An operator has asked for these moves, so they are
/// planned even if no node is well suited.
pub(super) fn follow_membership(draft: &mut Draft<'_>) {
    for shard in draft.message_shards() {
        for leaving in draft.voters(shard) - &draft.members {
            let seat = |node| draft.catalog.node(node).map(|node| node.seat);
            let replacement = draft.spare_nodes(shard).find(|node| seat(*node) == seat(leaving));
            draft.reassign(shard, Some(leaving), replacement, MoveReason::Membership);
        }
    }
    for shard in draft.message_shards() {
        for _ in draft.replica_count()..draft.voters(shard).len() {
            draft.reassign(shard, worst_voter(draft, shard), None, MoveReason::Membership);
        }
        for _ in draft.voters(shard).len()..draft.replica_count() {
            let node = draft.spare_nodes(shard).min_by_key(|node| rank(draft, shard, *node));
            draft.reassign(shard, None, node, MoveReason::Membership);
        }
    }
}

/// Cancels the unfinished repairs for nodes that have just returned: catching up costs less than a whole copy.
pub(super) fn cancel_repairs(draft: &mut Draft<'_>) {
    let was_dead = |node| draft.catalog.layout().is_some_and(|stored| stored.is_dead(node));
    let returned: Vec<_> =
        draft.members.iter().copied().filter(|node| was_dead(*node) && draft.is_up(*node)).collect();
    for node in returned {
        for shard in draft.message_shards() {
            let mut unfinished = draft.voters(shard).iter().copied().filter(|to| !draft.holds(*to, shard));
            let substitute = unfinished.find(|to| draft.crowding_change(shard, *to, node) <= 0);
            if substitute.is_some() && draft.holds(node, shard) && !draft.voters(shard).contains(&node) {
                draft.reassign(shard, substitute, Some(node), MoveReason::Repair);
            }
        }
    }
}

/// Moves replicas off dead nodes, and redirects moves to full ones. Returns the replicas that have to stay.
pub(super) fn repair(draft: &mut Draft<'_>) -> BTreeMap<(ShardId, NodeId), Obstacle> {
    let mut blocked = BTreeMap::new();
    for shard in draft.message_shards() {
        for node in draft.voters(shard).clone() {
            if draft.is_up(node) || !(draft.layout.is_dead(node) || draft.observed.overdue.contains(&node)) {
                continue;
            }
            match repair_target(draft, shard, node) {
                Ok(to) => draft.reassign(shard, Some(node), Some(to), MoveReason::Repair),
                Err(obstacle) => drop(blocked.insert((shard, node), obstacle)),
            }
        }
        blocked.extend(review_move(draft, shard).map(|node| ((shard, node), Obstacle::NoSpace)));
    }
    blocked
}

/// Moves replicas off low disks until each shard has a quorum with room, without which it refuses publishes.
pub(super) fn make_room(draft: &mut Draft<'_>) {
    for shard in draft.message_shards() {
        while let Some((from, to)) = move_for_room(draft, shard) {
            draft.reassign(shard, Some(from), Some(to), MoveReason::Balance);
        }
    }
}

/// Moves replicas out of zones that have more of a shard than they need to.
pub(super) fn spread_over_zones(draft: &mut Draft<'_>) {
    for shard in draft.message_shards() {
        while let Some((from, to)) = spreading_move(draft, shard) {
            draft.reassign(shard, Some(from), Some(to), MoveReason::Zones);
        }
    }
}

/// Adds the missing shards. Their founders can never change, so all of them must be up and not sick.
pub(super) fn add_shards(draft: &mut Draft<'_>) {
    let observed = draft.observed;
    let is_healthy = |node: &NodeId| observed.nodes.get(node).is_some_and(|node| !node.is_sick);
    if draft.members.iter().copied().filter(is_healthy).count() < draft.replica_count() {
        return;
    }
    let last = draft.layout.desired_shard_count.min(SHARDS_MAX);
    for shard in (draft.layout.shard_count() + 1..=last).map(ShardId::new) {
        draft.layout.shards.insert(shard, Assignment::default());
        for _ in 0..draft.replica_count() {
            let node =
                draft.spare_nodes(shard).filter(is_healthy).min_by_key(|node| rank(draft, shard, *node));
            draft.reassign(shard, None, node, MoveReason::Membership);
        }
        draft.layout.shards.entry(shard).and_modify(|added| added.founders = added.voters.clone());
    }
}

/// Makes a move from a dead node urgent, and finds another target for a move whose own has no room. If there is none,
/// returns the move's source, or its target if it has no source.
fn review_move(draft: &mut Draft<'_>, shard: ShardId) -> Option<NodeId> {
    let sources = &draft.observed.shards.get(&shard)?.voters - draft.voters(shard);
    let dead = sources.iter().copied().find(|node| draft.layout.is_dead(*node));
    if dead.is_some() {
        draft.reassign(shard, None, None, MoveReason::Repair);
    }
    let is_full = |node: NodeId| draft.refuses(node, shard) || dead.is_some() && draft.is_low(node);
    let full =
        draft.voters(shard).iter().copied().find(|node| !draft.holds(*node, shard) && is_full(*node))?;
    // Only repairs wait for the end of a pause.
    let target =
        if dead.is_some() { repair_target(draft, shard, full) } else { other_target(draft, shard, full) };
    let Ok(to) = target else {
        return dead.or(sources.first().copied()).or(Some(full));
    };
    // The move keeps its reason, since this one is the least urgent.
    draft.reassign(shard, Some(full), Some(to), MoveReason::Balance);
    None
}

fn move_for_room(draft: &Draft<'_>, shard: ShardId) -> Option<(NodeId, NodeId)> {
    let voters = draft.voters(shard);
    let low: Vec<_> = voters.iter().copied().filter(|node| draft.is_low(*node)).collect();
    if 2 * low.len() < voters.len() || !draft.has_leader(shard) {
        return None;
    }
    let has_room = |to: &NodeId| draft.is_usable(*to) && !draft.is_low(*to) && draft.has_space(*to, shard);
    let moves =
        draft.spare_nodes(shard).filter(has_room).flat_map(|to| low.iter().map(move |from| (*from, to)));
    moves
        .filter(|(from, to)| draft.crowding_change(shard, *from, *to) <= 0)
        .min_by_key(|(from, to)| (cost(draft, shard, *to), Reverse(draft.load(*from))))
}

fn repair_target(draft: &Draft<'_>, shard: ShardId, dead: NodeId) -> Result<NodeId, Obstacle> {
    if draft.is_paused() || draft.is_drained(dead) {
        return Err(Obstacle::Maintenance);
    }
    other_target(draft, shard, dead)
}

/// Returns the best node to take the place of one of a shard's voters.
fn other_target(draft: &Draft<'_>, shard: ShardId, from: NodeId) -> Result<NodeId, Obstacle> {
    if !draft.has_leader(shard) {
        return Err(Obstacle::NoLeader);
    }
    let mut spare: Vec<_> = draft.spare_nodes(shard).filter(|node| draft.is_usable(*node)).collect();
    if spare.is_empty() {
        return Err(Obstacle::NoSpareNode);
    }
    spare.retain(|node| draft.crowding_change(shard, from, *node) <= 0);
    if spare.is_empty() {
        return Err(Obstacle::Zones);
    }
    let with_space = spare.into_iter().filter(|node| draft.has_space(*node, shard));
    with_space
        .min_by_key(|node| (draft.crowding_change(shard, from, *node), cost(draft, shard, *node)))
        .ok_or(Obstacle::NoSpace)
}

fn spreading_move(draft: &Draft<'_>, shard: ShardId) -> Option<(NodeId, NodeId)> {
    let voters = draft.voters(shard);
    let crowded = voters.iter().copied().filter(|node| draft.zone_peers(*node, voters) > 0);
    let from = crowded.max_by_key(|node| rank(draft, shard, *node)).filter(|_| draft.has_leader(shard))?;
    // While zones are being rolled out, a node without one may turn out to be in the crowded zone.
    let targets = draft.spare_nodes(shard).filter(|node| {
        draft.layout.zone(*node).is_some()
            && draft.crowding_change(shard, from, *node) < 0
            && draft.is_usable(*node)
            && draft.has_space(*node, shard)
    });
    Some((from, targets.min_by_key(|node| rank(draft, shard, *node))?))
}

fn worst_voter(draft: &Draft<'_>, shard: ShardId) -> Option<NodeId> {
    draft.voters(shard).iter().copied().max_by_key(|node| rank(draft, shard, *node))
}

/// Ranks a node as a place for a shard's replica. Lower is better.
fn rank(draft: &Draft<'_>, shard: ShardId, node: NodeId) -> impl Ord + use<> {
    let zone_peers = draft.zone_peers(node, draft.voters(shard));
    let unfitness = (!draft.is_up(node), !draft.has_space(node, shard), !draft.is_usable(node));
    (draft.layout.is_dead(node), zone_peers, unfitness, cost(draft, shard, node))
}

/// Ranks nodes that are equally safe. Lower is better.
fn cost(draft: &Draft<'_>, shard: ShardId, node: NodeId) -> impl Ord + use<> {
    // With varied partners, a failed node's leaderships and repairs spread over many nodes.
    let partners =
        draft.shards_of(node).flat_map(|other| draft.voters(other).intersection(draft.voters(shard)));
    (!draft.holds(node, shard), draft.load(node) + draft.disk_share(node, shard), partners.count())
}
