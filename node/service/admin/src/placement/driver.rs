//! Runs the planner while this node leads the catalog, stores its layouts, and logs its decisions.

use std::{collections::BTreeMap, future, sync::Arc, time::Duration};

use prometheus_client::metrics::gauge::Gauge;
use skein_node_core::{
    broker::{Assignment, Catalog, Layout},
    planner::Obstacle,
};
use skein_node_env::watches::{ReadWatch as _, UpdateWatch as _};
use skein_node_service_base::{NodeHandles, router::Router};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};
use tokio::time::{self, Instant};

use super::{reporter::Reporter, status, survey::Survey};
use crate::{catalog_writer::CatalogWriter, shard_topology::ids};

const ROUND_EVERY: Duration = Duration::from_secs(3);

/// While work is pending, the pause between rounds grows from the first of these to the second.
const PENDING_PAUSE_MIN: Duration = Duration::from_millis(50);
const PENDING_PAUSE_MAX: Duration = Duration::from_secs(1);

/// How long the first layout waits for reachable nodes to report. A zone that is learned later causes balancing.
const FIRST_REPORTS_WAIT_MAX: Duration = Duration::from_secs(5);

type Blocked = BTreeMap<(ShardId, NodeId), Obstacle>;

pub(super) struct PlannerDriver<'a> {
    pub handles: &'a Arc<NodeHandles>,
    pub router: &'a Router,
    pub reporter: &'a Reporter,
    pub blocked_count: &'a Gauge,
}

impl PlannerDriver<'_> {
    pub(super) async fn run(&self) {
        let mut leadership = self.handles.groups.catalog().leadership();
        loop {
            let leads = leadership.current_and_update().leader == Some(self.handles.node);
            self.blocked_count.set(0);
            tokio::select! {
                biased;
                changed = leadership.changed() => if changed.is_err() { return },
                () = self.lead(), if leads => {}
            }
        }
    }

    /// Plans at once after each change of the catalog's nodes or layout, and periodically in between.
    async fn lead(&self) {
        let (mut blocked, mut changed_at) = (Blocked::new(), Instant::now());
        loop {
            let before = self.with_catalog(inputs);
            if self.with_catalog(Catalog::feature_level) >= FeatureLevel::PLACEMENT {
                self.round(changed_at, &mut blocked).await;
            }
            let pause = match self.with_catalog(has_pending_work) {
                true => (changed_at.elapsed() / 4).min(PENDING_PAUSE_MAX),
                false => ROUND_EVERY,
            };
            time::sleep(PENDING_PAUSE_MIN).await;
            let changed = async {
                let mut applied = self.handles.groups.catalog().replica().applied_index();
                while self.with_catalog(inputs) == before {
                    if applied.changed().await.is_err() {
                        future::pending::<()>().await;
                    }
                }
            };
            if time::timeout(pause, changed).await.is_ok() {
                changed_at = Instant::now();
            }
        }
    }

    async fn round(&self, changed_at: Instant, blocked: &mut Blocked) {
        if !self.handles.groups.catalog().confirm_leadership().await {
            return;
        }
        let survey = Survey::take(self.handles, self.router, self.reporter).await;
        let lacks_reports = self.handles.sightings.current().reachable.len() > survey.nodes.len();
        let stored = self.with_catalog(|catalog| catalog.layout().cloned());
        if !survey.has_quorum
            || (stored.is_none() && lacks_reports && changed_at.elapsed() < FIRST_REPORTS_WAIT_MAX)
        {
            return;
        }
        let plan = self.with_catalog(|catalog| survey.plan(catalog, self.handles.clock.wall_ms()));
        if let Some(mut layout) = plan.layout {
            // An upgraded cluster also gets a first layout, and keeps its shards.
            if stored.is_none()
                && survey.has_default_shards
                && self.with_catalog(|catalog| catalog.queues().next().is_none())
                && let Some(count) = self.reporter.config.first_shard_count(layout.peak_node_count)
            {
                layout.desired_shard_count = layout.desired_shard_count.max(count);
            }
            match (CatalogWriter::new(self.handles).set_layout(layout.clone()).await, stored) {
                (Ok(true), Some(stored)) => log_changes(&stored, &layout),
                (Ok(true), None) => {
                    let moving = layout
                        .shards
                        .iter()
                        .filter_map(|(shard, placed)| Some((shard.get(), placed.reason?)));
                    tracing::info!(moving = ?BTreeMap::from_iter(moving), "the placement of replicas is stored");
                }
                (outcome, _) => tracing::debug!(?outcome, "a layout was not stored, and is planned again"),
            }
        }
        for ((shard, node), obstacle) in
            plan.blocked.iter().filter(|(key, new)| blocked.get(key) != Some(new))
        {
            tracing::warn!(%shard, %node, why = status::explain(*obstacle).1, "a replica is not being rebuilt");
        }
        self.blocked_count.set(plan.blocked.len().try_into().unwrap_or(i64::MAX));
        *blocked = plan.blocked;
    }

    fn with_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.handles.groups.catalog().replica().with_catalog(|catalog| read(catalog))
    }
}

/// Returns the parts of the catalog that a plan depends on.
fn inputs(catalog: &Catalog) -> impl PartialEq + use<> {
    let nodes: Vec<_> = catalog.nodes().map(|(id, node)| (id, node.standing, node.is_drained)).collect();
    (nodes, catalog.shard_replicas(), catalog.feature_level(), catalog.layout().map(|layout| layout.version))
}

fn has_pending_work(catalog: &Catalog) -> bool {
    let is_pending = |shard: &Assignment| shard.reason.is_some() || !shard.founders.is_empty();
    catalog.awaits_plan()
        || catalog
            .layout()
            .is_some_and(|layout| layout.needs_balance || layout.shards.values().any(is_pending))
}

fn log_changes(old: &Layout, new: &Layout) {
    for (node, placed) in new.nodes.iter().filter(|(node, placed)| old.nodes.get(node) != Some(placed)) {
        if placed.is_dead {
            tracing::warn!(%node, "the node counts as dead: it has been away for cluster.dead_node_after_s");
        } else if old.is_dead(*node) {
            tracing::info!(%node, "the dead node is back, and is used again");
        } else {
            tracing::info!(%node, zone = placed.zone, "the planner uses the node");
        }
    }
    for (shard, after) in &new.shards {
        let Some(before) = old.shards.get(shard) else {
            tracing::info!(%shard, voters = ?ids(after.voters.clone()), "a shard is added");
            continue;
        };
        if before.voters != after.voters {
            let (from, to) = (ids(&before.voters - &after.voters), ids(&after.voters - &before.voters));
            let reason = after.reason.map(tracing::field::debug);
            tracing::info!(%shard, ?from, ?to, reason, "replicas are to move");
        } else if before.reason.is_some() && after.reason.is_none() {
            tracing::info!(%shard, "the shard has its planned replicas");
        }
        if before.preferred_leader != after.preferred_leader {
            let node = after.preferred_leader.map(NodeId::get);
            tracing::info!(%shard, node, "the shard's preferred leader has changed");
        }
    }
}
