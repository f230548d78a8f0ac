//! Plans where replicas and busy leaders belong: a pure function from the catalog and the nodes' reports to the next
//! [`Layout`]. The catalog's leader runs it, and each shard's leader carries out its part, one safe step at a time.
//!
//! The rules apply in this order, and none undoes an earlier one: membership, repair, room, zones, new shards,
//! balance.

mod balance;
mod draft;
mod leaders;
mod manual;
mod members;
pub mod recovery;
mod replicas;
mod voters;

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::{NodeId, ShardId};

use self::draft::Draft;
pub use self::manual::{MoveRefusal, move_replica};
use crate::broker::{Assignment, Catalog, Layout, PlacedNode};

/// The planner's settings.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The number of message shards that the cluster was formed with.
    pub initial_shard_count: u32,
    /// When the cluster grows, shards are added until there are this many for each member.
    pub shards_per_node: u32,
}

/// The cluster's current state, as its nodes report it.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// Unix time.
    pub now_ms: u64,
    /// The nodes that are steadily reachable, and have reported.
    pub nodes: BTreeMap<NodeId, ObservedNode>,
    /// The nodes that have been unreachable for `cluster.dead_node_after_s`.
    pub overdue: BTreeSet<NodeId>,
    /// The shards with a leader that has committed an entry in its term, including the catalog.
    pub shards: BTreeMap<ShardId, ObservedShard>,
}

/// A node's report on itself.
#[derive(Debug, Clone, Default)]
pub struct ObservedNode {
    /// Its configured zone.
    pub zone: Option<String>,
    /// The size of its log.
    pub stored_bytes: u64,
    /// The free space on its disk, above the watermark.
    pub free_bytes: u64,
    /// The part of it that the node does not give to new replicas.
    pub margin_bytes: u64,
    /// Whether it is sick, and so gets no further work.
    pub is_sick: bool,
}

/// A leader's report on its shard.
#[derive(Debug, Clone)]
pub struct ObservedShard {
    /// The leader.
    pub leader: NodeId,
    /// The current voters.
    pub voters: BTreeSet<NodeId>,
    /// The disk space that one replica needs.
    pub bytes: u64,
    /// Bytes published and delivered per second, averaged over minutes.
    pub traffic_bytes_per_s: u64,
    /// The nodes that refuse its snapshot for lack of disk space.
    pub full: BTreeSet<NodeId>,
}

/// The result of one round of planning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The layout to propose; `None` if the stored one is right.
    pub layout: Option<Layout>,
    /// The replicas that have to stay: on dead or overdue nodes, or because no other node has room.
    pub blocked: BTreeMap<(ShardId, NodeId), Obstacle>,
}

/// Why a replica is not being rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// Its node is drained, or the planner is paused.
    Maintenance,
    /// The shard has no leader to copy from.
    NoLeader,
    /// Every usable node has a replica of the shard already.
    NoSpareNode,
    /// Every spare node would put more of the shard's replicas into one zone.
    Zones,
    /// No suitable node has enough disk space.
    NoSpace,
}

/// Plans the next layout. The catalog must list its nodes, and have feature level 9.
pub fn plan(catalog: &Catalog, observed: &Observation, options: Options) -> Plan {
    let stored = catalog.layout();
    let layout = stored.cloned().unwrap_or_else(|| first_layout(catalog, observed, options));
    let mut draft = Draft::new(catalog, observed, layout);
    let have_members_changed = members::update(&mut draft, options);
    voters::choose(&mut draft);
    replicas::follow_membership(&mut draft);
    replicas::cancel_repairs(&mut draft);
    let blocked = replicas::repair(&mut draft);
    if !draft.is_paused() {
        replicas::make_room(&mut draft);
        replicas::spread_over_zones(&mut draft);
        replicas::add_shards(&mut draft);
        balance::run(&mut draft, have_members_changed);
        leaders::balance(&mut draft);
    }
    let layout = draft.finish();
    let has_changed = stored != Some(&layout);
    Plan { layout: has_changed.then(|| Layout { version: layout.version + 1, ..layout }), blocked }
}

/// Returns the hashed placement that the cluster has had so far, so that an upgrade need not move anything.
fn first_layout(catalog: &Catalog, observed: &Observation, options: Options) -> Layout {
    let placed = |node| {
        let zone = observed.nodes.get(&node).and_then(|node| node.zone.clone());
        (node, PlacedNode { zone, is_dead: false })
    };
    let shards = catalog.placement(options.initial_shard_count).into_iter();
    Layout {
        nodes: catalog.members().map(placed).collect(),
        replica_count: catalog.shard_replicas(),
        shards: shards
            .map(|(shard, voters)| (shard, Assignment { voters, ..Assignment::default() }))
            .collect(),
        desired_shard_count: options.initial_shard_count,
        peak_node_count: catalog.members().map(|_| 1).sum(),
        leaders_balanced_at_ms: observed.now_ms,
        ..Layout::default()
    }
}

#[cfg(test)]
mod tests;
