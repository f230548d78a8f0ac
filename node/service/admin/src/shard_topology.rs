//! Describes each shard's replicas for the topology.
//!
//! Clients take a shard for settled if it has a leader, no learners, and the wanted voters. So the catalog's permanent
//! learners are left out, and a shard whose placement is still open has no wanted voters.

use std::collections::BTreeSet;

use skein_node_core::broker::Catalog;
use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::Verdict;
use skein_node_raft::{RaftGroup, ReplicaSet};
use skein_node_service_base::NodeHandles;
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::Shard,
};

/// Returns the formed shards as this node sees them.
pub(crate) fn shards(handles: &NodeHandles) -> Vec<Shard> {
    let (mut wanted, non_voters, pending) = handles.groups.catalog().replica().with_catalog(|catalog| {
        let (mut wanted, voters) = (catalog.placement(handles.shard_count), catalog.desired_voters());
        let non_voters: BTreeSet<_> = catalog.members().filter(|node| !voters.contains(node)).collect();
        let pending = pending_work(catalog);
        wanted.remove(&ShardId::CATALOG);
        if !catalog.awaits_plan() && pending.is_none() {
            wanted.insert(ShardId::CATALOG, voters);
        } else if catalog.awaits_plan() && catalog.layout().is_some() {
            // Clients combine the answers of all leaders, and the catalog's may have the new layout already.
            wanted.clear();
        }
        (wanted, non_voters, pending)
    });
    let shards = handles.groups.formed().map(|group| {
        let (mut replicas, wanted) =
            (group.known_replicas(), wanted.remove(&group.shard()).unwrap_or_default());
        let mut activity = handles.activities.current().get(&group.shard()).cloned();
        if group.shard() == ShardId::CATALOG {
            let catching_up = &(&non_voters & &catching_up(handles, group)) - &replicas.voters;
            replicas.learners = &(&replicas.learners - &non_voters) | &catching_up;
            activity = activity.or_else(|| pending.clone().filter(|_| group.is_leader()));
        }
        Shard {
            wanted_node_ids: ids(wanted),
            activity: activity.unwrap_or_default(),
            ..describe(handles.node, group, replicas)
        }
    });
    shards.collect()
}

/// Says what the stored layout waits for, apart from moves.
fn pending_work(catalog: &Catalog) -> Option<String> {
    let layout = catalog.layout()?;
    if let Some(node) = catalog.members().find(|node| !layout.nodes.contains_key(node)) {
        return Some(format!("waits for node {node} to be there"));
    }
    if catalog.awaits_plan() {
        return Some("plans where replicas belong".to_owned());
    }
    let next = layout.formed_shard_count() + 1;
    (next <= layout.shard_count()).then(|| format!("waits for shard {next} to be formed"))
}

/// Returns the nodes that lack much of the catalog, and can be expected to get it.
fn catching_up(handles: &NodeHandles, catalog: &RaftGroup) -> BTreeSet<NodeId> {
    let sick = handles.connections.health().current().with_verdict(Verdict::Sick);
    let well = &handles.sightings.current().reachable - &sick;
    &well - &catalog.known_caught_up()
}

fn describe(node: NodeId, group: &RaftGroup, replicas: ReplicaSet) -> Shard {
    let leadership = *group.leadership().current();
    let ReplicaSet { voters, learners, old_voters, is_changing } = replicas;
    // Until a membership change has ended, the old voters still count, and the new ones do not count on their own.
    let counting = if is_changing { old_voters } else { voters.clone() };
    let is_leader = leadership.leader == Some(node);
    Shard {
        shard_id: group.shard().get(),
        leader_node_id: leadership.leader.map_or(0, NodeId::get),
        term: leadership.term,
        applied_index: if group.is_here() { *group.replica().applied_index().current() } else { 0 },
        learner_node_ids: ids(&(&learners | &voters) - &counting),
        behind_node_ids: if is_leader { ids(&counting - &group.known_caught_up()) } else { Vec::new() },
        replica_node_ids: ids(counting),
        ..Shard::default()
    }
}

pub(crate) fn ids(nodes: BTreeSet<NodeId>) -> Vec<u64> {
    nodes.into_iter().map(NodeId::get).collect()
}
