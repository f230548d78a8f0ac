//! Gathers the reports of all nodes, and combines them into the planner's input.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use skein_node_core::{
    broker::Catalog,
    planner::{self, Observation, ObservedNode, ObservedShard, Options, Plan},
};
use skein_node_peer::forward::{AbsenceReport, LedShardReport, NodeReport, NodeReportRequest};
use skein_node_service_base::{NodeHandles, RequestContext, router::Router};
use skein_proto::ids::{NodeId, ShardId};

use super::{absence, reporter::Reporter};
use crate::every_node::ask_others;

pub(super) struct Survey {
    /// The reports, without their shards.
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// Each shard's newest leader, and its report.
    pub shards: BTreeMap<ShardId, (NodeId, LedShardReport)>,
    pub dead_after: Option<Duration>,
    /// Whether a quorum of the catalog's voters has reported. Fewer nodes may be the ones that are cut off.
    pub has_quorum: bool,
    /// Whether no reporting node sets `cluster.shards`. A node that has joined may lack the founders' setting.
    pub has_default_shards: bool,
    sick: BTreeSet<NodeId>,
    options: Options,
}

impl Survey {
    /// Asks all nodes in parallel. One that does not answer in time is left out.
    pub(super) async fn take(handles: &NodeHandles, router: &Router, reporter: &Reporter) -> Self {
        let request = NodeReportRequest { traffic_bytes_per_s: reporter.traffic() };
        let answers =
            ask_others(handles, router, &RequestContext::internal(), NodeId::new(0), &request).await;
        let mut nodes: BTreeMap<_, _> =
            answers.into_iter().filter_map(|(node, report)| Some((node, report?))).collect();
        nodes.insert(handles.node, reporter.report());
        let mut shards = BTreeMap::<_, (_, LedShardReport)>::new();
        for (node, report) in &mut nodes {
            for (shard, led) in std::mem::take(&mut report.shards) {
                if shards.get(&ShardId::new(shard)).is_none_or(|(_, other)| other.term < led.term) {
                    shards.insert(ShardId::new(shard), (*node, led));
                }
            }
        }
        // A leader that has lost its quorum may not have stepped down.
        let is_quorum = |voters: &[NodeId]| {
            voters.iter().filter(|node| nodes.contains_key(node)).count() > voters.len() / 2
        };
        shards.retain(|_, (_, led)| is_quorum(&Vec::from_iter(voters_of(led))));
        reporter.adopt_traffic(shards.iter().map(|(shard, (_, led))| (shard.get(), led.traffic_bytes_per_s)));
        let is_sick = |node: &NodeId| router.health().is_sick(*node) || reporter.is_flapping(*node);
        let (config, initial_shard_count) = (&reporter.config, handles.shard_count);
        let has_default_shards = nodes.values().all(|report| report.has_default_shards);
        Self {
            dead_after: config.dead_node_after(),
            has_quorum: is_quorum(&handles.groups.catalog().voters()),
            has_default_shards,
            sick: nodes.keys().copied().filter(is_sick).collect(),
            options: Options {
                initial_shard_count,
                shards_per_node: config.shards_per_node_in(initial_shard_count, has_default_shards),
            },
            nodes,
            shards,
        }
    }

    pub(super) fn plan(&self, catalog: &Catalog, now_ms: u64) -> Plan {
        planner::plan(catalog, &self.observe(catalog, now_ms), self.options)
    }

    pub(super) fn observe(&self, catalog: &Catalog, now_ms: u64) -> Observation {
        let is_up = |node: NodeId| match catalog.layout().is_some_and(|layout| layout.is_dead(node)) {
            // A cluster's only node has no witness.
            true => self.absences(node).any(|absence| absence.steady) || self.nodes.len() == 1,
            false => !self.is_overdue(node),
        };
        let nodes = self.nodes.iter().filter(|(node, _)| is_up(**node)).map(|(node, report)| {
            let NodeReport { stored_bytes, free_bytes, margin_bytes, .. } = *report;
            let zone = (!report.zone.is_empty()).then(|| report.zone.clone());
            (
                *node,
                ObservedNode {
                    zone,
                    stored_bytes,
                    free_bytes,
                    margin_bytes,
                    is_sick: self.sick.contains(node),
                },
            )
        });
        let shards = self.shards.iter().map(|(shard, (leader, led))| {
            // An older release reports no disk bytes.
            let (bytes, traffic_bytes_per_s) =
                (led.disk_bytes.max(led.stored_bytes), led.traffic_bytes_per_s);
            let full = led.full_node_ids.iter().copied().map(NodeId::new).collect();
            (
                *shard,
                ObservedShard { leader: *leader, voters: voters_of(led), bytes, traffic_bytes_per_s, full },
            )
        });
        let overdue = catalog.members().filter(|node| self.is_overdue(*node)).collect();
        Observation { now_ms, nodes: nodes.collect(), overdue, shards: shards.collect() }
    }

    pub(super) fn is_overdue(&self, node: NodeId) -> bool {
        self.dead_after.is_some_and(|limit| Duration::from_millis(self.absent_ms(node)) >= limit)
    }

    pub(super) fn absent_ms(&self, node: NodeId) -> u64 {
        absence::agreed(self.absences(node))
    }

    fn absences(&self, node: NodeId) -> impl Iterator<Item = &AbsenceReport> + Clone {
        self.nodes.values().filter_map(move |report| report.peers.get(&node.get()))
    }
}

pub(super) fn voters_of(led: &LedShardReport) -> BTreeSet<NodeId> {
    led.voter_node_ids.iter().copied().map(NodeId::new).collect()
}
