//! Chooses preferred leaders for busy shards, if leaders that are spread by count leave the traffic uneven.

use std::collections::BTreeMap;

use skein_proto::ids::{NodeId, ShardId};

use super::draft::Draft;

/// Leaders are chosen at most this often: each transfer pauses a shard's clients.
const BALANCE_EVERY_MS: u64 = 300_000;

/// A node with less traffic needs no relief.
const NODE_BYTES_PER_S_MIN: u64 = 1 << 20;

/// A shard with less traffic gets no preferred leader. It loses one below half of this.
const SHARD_BYTES_PER_S_MIN: u64 = 32 << 10;

/// The leader and the traffic of each busy shard.
type BusyShards = BTreeMap<ShardId, (NodeId, u64)>;

pub(super) fn balance(draft: &mut Draft<'_>) {
    let now_ms = draft.observed.now_ms;
    if now_ms.abs_diff(draft.layout.leaders_balanced_at_ms) < BALANCE_EVERY_MS {
        return;
    }
    let mut busy: BusyShards =
        draft.message_shards().filter_map(|shard| Some((shard, busy_leader(draft, shard)?))).collect();
    let mut has_moved = false;
    while let Some((shard, to)) = next_move(draft, &busy) {
        busy.entry(shard).and_modify(|(leader, _)| *leader = to);
        has_moved = true;
    }
    for (shard, assignment) in &mut draft.layout.shards {
        let leader = busy.get(shard).map(|(leader, _)| *leader);
        if has_moved {
            // Also those that stay: otherwise balancing by count would move them.
            assignment.preferred_leader = leader;
            draft.layout.leaders_balanced_at_ms = now_ms;
        } else if leader.is_none() && draft.observed.shards.contains_key(shard) {
            assignment.preferred_leader = None;
        }
    }
}

/// Returns the node that leads a busy shard, or is about to, and the shard's traffic.
fn busy_leader(draft: &Draft<'_>, shard: ShardId) -> Option<(NodeId, u64)> {
    let observed = draft.observed.shards.get(&shard)?;
    let preferred = draft.layout.shards[&shard].preferred_leader;
    let threshold = if preferred.is_some() { SHARD_BYTES_PER_S_MIN / 2 } else { SHARD_BYTES_PER_S_MIN };
    let leader = preferred.filter(|node| may_lead(draft, shard, *node)).unwrap_or(observed.leader);
    (observed.traffic_bytes_per_s >= threshold).then_some((leader, observed.traffic_bytes_per_s))
}

/// Returns the best transfer that leaves its target with at most four fifths of the source's traffic.
fn next_move(draft: &Draft<'_>, busy: &BusyShards) -> Option<(ShardId, NodeId)> {
    let mut loads = BTreeMap::<NodeId, u128>::new();
    for (leader, traffic) in busy.values() {
        *loads.entry(*leader).or_default() += u128::from(*traffic);
    }
    let transfers = busy.keys().flat_map(|shard| draft.voters(*shard).iter().map(|to| (*shard, *to)));
    let useful = transfers.filter(|(shard, to)| may_lead(draft, *shard, *to)).filter_map(|(shard, to)| {
        let (from, traffic) = busy[&shard];
        let (before, after) =
            (loads[&from], loads.get(&to).copied().unwrap_or_default() + u128::from(traffic));
        let is_useful = before >= NODE_BYTES_PER_S_MIN.into() && 5 * after <= 4 * before;
        is_useful.then(|| ((before - after).min(traffic.into()), shard, to))
    });
    useful.max().map(|(_, shard, to)| (shard, to))
}

fn may_lead(draft: &Draft<'_>, shard: ShardId, node: NodeId) -> bool {
    let has_free_space = draft.observed.nodes.get(&node).is_some_and(|node| node.free_bytes > 0);
    has_free_space && draft.is_usable(node) && draft.holds(node, shard) && draft.voters(shard).contains(&node)
}
