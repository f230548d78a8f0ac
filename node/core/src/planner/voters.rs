//! Chooses the catalog's voters. Every member has the catalog, so changing them copies nothing.

use std::collections::BTreeSet;

use skein_proto::ids::{NodeId, ShardId};

use super::draft::Draft;
use crate::broker::MoveReason;

pub(super) fn choose(draft: &mut Draft<'_>) {
    let live_count = draft.members.iter().filter(|node| !draft.layout.is_dead(**node)).count();
    // The catalog must survive as many failures as the other shards do.
    let [few, many] = [3, 5].map(|count| best(draft, draft.replica_count().max(count)));
    let are_few_safer = survives_any_zone(draft, &few) && !survives_any_zone(draft, &many);
    let voters = if live_count < 5 || are_few_safer { few } else { many };
    let current = draft.voters(ShardId::CATALOG);
    let reason = if voters == *current {
        return;
    } else if current.difference(&voters).any(|node| draft.layout.is_dead(*node)) {
        MoveReason::Repair
    } else if current.len() == voters.len() && current.is_subset(&draft.members) {
        MoveReason::Zones
    } else {
        MoveReason::Membership
    };
    let assignment = draft.layout.shards.entry(ShardId::CATALOG).or_default();
    (assignment.voters, assignment.reason) = (voters, Some(reason));
}

/// Returns up to `count` members, spread over zones. A voter stays one while it restarts.
fn best(draft: &Draft<'_>, count: usize) -> BTreeSet<NodeId> {
    let current = draft.voters(ShardId::CATALOG);
    let leader = draft.observed.shards.get(&ShardId::CATALOG).map(|catalog| catalog.leader);
    let mut chosen = BTreeSet::new();
    for _ in 0..count {
        let next = draft.members.difference(&chosen).copied().min_by_key(|node| {
            let (is_new, is_unusable) = (!current.contains(node), !draft.is_usable(*node));
            let unfitness = (draft.layout.is_dead(*node), is_new && is_unusable);
            (unfitness, draft.zone_peers(*node, &chosen), is_new, is_unusable, leader != Some(*node))
        });
        chosen.extend(next);
    }
    chosen
}

fn survives_any_zone(draft: &Draft<'_>, voters: &BTreeSet<NodeId>) -> bool {
    voters.iter().all(|node| 2 * (draft.zone_peers(*node, voters) + 1) < voters.len())
}
