//! Brings the layout's members up to date: which have joined or left, their zones, and which are dead.

use skein_proto::limits::SHARDS_MAX;

use super::{Options, draft::Draft};
use crate::broker::PlacedNode;

/// Returns whether the change calls for balancing. A death does not: the copies for its repair come first.
pub(super) fn update(draft: &mut Draft<'_>, options: Options) -> bool {
    let mut nodes = draft.layout.nodes.clone();
    nodes.retain(|node, _| draft.members.contains(node));
    for (id, node) in draft.observed.nodes.iter().filter(|(id, _)| draft.members.contains(id)) {
        nodes.insert(*id, PlacedNode { zone: node.zone.clone(), is_dead: false });
    }
    let replica_count = draft.catalog.shard_replicas();
    let has_changed = nodes != draft.layout.nodes || replica_count != draft.layout.replica_count;
    for id in draft.observed.overdue.intersection(&draft.members) {
        if !draft.is_up(*id) && !draft.is_drained(*id) && !draft.is_paused() {
            nodes.entry(*id).or_default().is_dead = true;
        }
    }
    let layout = &mut draft.layout;
    let live_count: u32 = nodes.values().map(|node| u32::from(!node.is_dead)).sum();
    if live_count > layout.peak_node_count {
        let shard_count = live_count.saturating_mul(options.shards_per_node).min(SHARDS_MAX);
        layout.desired_shard_count = layout.desired_shard_count.max(shard_count);
        layout.peak_node_count = live_count;
    }
    layout.nodes = nodes;
    layout.replica_count = replica_count;
    layout.needs_balance |= has_changed;
    has_changed
}
