//! The metrics of placement, fault tolerance and what fills the disk.

use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use skein_node_env::{telemetry::Metrics, ticks};
use skein_node_service_base::NodeHandles;

use super::{reporter::Reporter, tolerance};

const UPDATE_EVERY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Gauges {
    pub repairs_blocked: Gauge,
    dead_nodes: Gauge,
    paused: Gauge,
    node_failures: Gauge,
    zones: Gauge,
    zoneless: Gauge,
    survives_zone: Gauge,
    live_bytes: Gauge,
    reclaimable_bytes: Gauge,
}

impl Gauges {
    pub(super) fn register(&self, metrics: &Metrics) {
        let add = |name, gauge: &Gauge, help| metrics.register(name, help, gauge.clone());
        let help = "Replicas that should be rebuilt or moved and cannot, counted by the catalog's leader.";
        add("skein_repairs_blocked", &self.repairs_blocked, help);
        add("skein_dead_nodes", &self.dead_nodes, "Members that count as dead.");
        add("skein_planner_paused", &self.paused, "1 while repair and balancing are paused.");
        add("skein_node_failures_tolerated", &self.node_failures, "How many more nodes may fail at once.");
        add("skein_zones", &self.zones, "Zones that members are in.");
        add("skein_nodes_without_zone", &self.zoneless, "Members without a zone, if others have one.");
        add("skein_survives_zone_loss", &self.survives_zone, "1 if any one zone may fail.");
        add(
            "skein_log_live_bytes",
            &self.live_bytes,
            "The part of the log with messages that are still needed.",
        );
        add(
            "skein_log_reclaimable_bytes",
            &self.reclaimable_bytes,
            "The part of the log that is no longer needed.",
        );
    }

    pub(super) async fn follow(&self, handles: &NodeHandles, reporter: &Reporter) {
        let set = |gauge: &Gauge, count: usize| gauge.set(count.try_into().unwrap_or(i64::MAX));
        loop {
            let tolerance = tolerance::current(handles, &tolerance::stored_zones(handles));
            let disk = reporter.report_disk();
            self.live_bytes.set(disk.live_bytes.cast_signed());
            self.reclaimable_bytes.set(disk.reclaimable_bytes.cast_signed());
            self.node_failures.set(tolerance.node_failures.into());
            self.zones.set(tolerance.zone_count.into());
            self.survives_zone.set(tolerance.survives_zone_loss.into());
            set(&self.zoneless, tolerance.zoneless_node_ids.len());
            handles.groups.catalog().replica().with_catalog(|catalog| {
                let Some(layout) = catalog.layout() else { return };
                set(&self.dead_nodes, layout.nodes.values().filter(|node| node.is_dead).count());
                self.paused.set((handles.clock.wall_ms() < layout.paused_until_ms).into());
            });
            ticks::next(UPDATE_EVERY).await;
        }
    }
}
