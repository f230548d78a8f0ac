//! Keeps this node's report for the planner: its disk, the shards that it leads, and its peers' absences.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, MutexGuard},
    time::Duration,
};

use skein_node_config::PlacementConfig;
use skein_node_env::{
    clock::millis,
    lock::Mutex,
    ticks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_peer::{
    ClusterHealth, PeerHealth, Symptom,
    forward::{DiskReport, LedShardReport, NodeReport},
};
use skein_node_raft::{RaftGroup, ReplicaSet};
use skein_node_service_base::{NodeHandles, shards::LocalShards};
use skein_proto::ids::{NodeId, ShardId};

use super::{
    absence::{Absence, Contact},
    disk_trend::DiskTrend,
    load::Load,
};

/// Changes of reachability are noted at once.
const MEASURE_EVERY: Duration = Duration::from_millis(500);

/// A disk with younger writes is only slow.
const STALLED_WRITE_AGE: Duration = Duration::from_secs(1);

/// A new replica leaves this many segments free above the watermark.
const MARGIN_SEGMENTS: u64 = 2;

/// Returns the size of the node's log and that of one segment, in bytes.
pub type LogSize = Box<dyn Fn() -> (u64, u64) + Send + Sync>;

pub(super) struct Reporter {
    pub config: PlacementConfig,
    pub log_size: Option<LogSize>,
    handles: Arc<NodeHandles>,
    shards: LocalShards,
    absences: Mutex<BTreeMap<NodeId, Absence>>,
    loads: Mutex<BTreeMap<ShardId, Load>>,
    trend: Mutex<DiskTrend>,
}

impl Reporter {
    pub(super) fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            config: PlacementConfig::default(),
            log_size: None,
            handles: Arc::clone(handles),
            shards: LocalShards::new(handles),
            absences: Mutex::default(),
            loads: Mutex::default(),
            trend: Mutex::default(),
        }
    }

    pub(super) async fn run(&self) {
        let mut peers = self.handles.sightings.clone();
        loop {
            let current = peers.current_and_update().clone();
            self.time_absences(&current);
            self.count_traffic();
            lock(&self.trend).sample(self.handles.clock.monotonic(), || self.measure_disk().1);
            tokio::select! {
                biased;
                Ok(()) = peers.changed() => {}
                () = ticks::next(MEASURE_EVERY) => {}
            }
        }
    }

    pub(super) fn report(&self) -> NodeReport {
        let disk = *self.handles.disk.current();
        let led = self.handles.groups.iter().filter(|group| self.serves(group));
        let (stored_bytes, segment_bytes) = self.log_size();
        NodeReport {
            zone: self.config.zone().unwrap_or_default().to_owned(),
            stored_bytes,
            margin_bytes: MARGIN_SEGMENTS * segment_bytes,
            disk: Some(self.report_disk()),
            has_default_shards: self.config.has_default_shards(),
            free_bytes: if disk.is_low { 0 } else { disk.free_bytes.saturating_sub(disk.mark_bytes) },
            shards: led.map(|group| (group.shard().get(), self.report_shard(group))).collect(),
            peers: lock(&self.absences)
                .iter()
                .map(|(node, absence)| (node.get(), absence.report()))
                .collect(),
        }
    }

    pub(super) fn report_disk(&self) -> DiskReport {
        let (report, left_bytes) = self.measure_disk();
        let full_in = lock(&self.trend).full_in(self.handles.clock.monotonic(), left_bytes);
        DiskReport { full_in_ms: full_in.map(millis), ..report }
    }

    /// Also returns how many more bytes of messages fit above the watermark, once the log is compacted.
    fn measure_disk(&self) -> (DiskReport, u64) {
        let (disk, now) = (*self.handles.disk.current(), self.handles.clock.monotonic());
        let (stored_bytes, segment_bytes) = self.log_size();
        let mut loads = lock(&self.loads);
        let live = self.handles.groups.iter().skip(1).map(|group| {
            let load = loads.entry(group.shard()).or_default();
            group.replica().with_messages(|shard| load.size(now, shard)).disk_bytes()
        });
        let live_bytes = live.sum();
        let report = DiskReport {
            live_bytes,
            // The segment that is being written stays.
            reclaimable_bytes: stored_bytes.saturating_sub(live_bytes + segment_bytes),
            full_in_ms: None,
            low: disk.is_low,
            full: disk.free_bytes < disk.full_bytes(),
        };
        (
            report,
            (disk.free_bytes + stored_bytes).saturating_sub(disk.mark_bytes + live_bytes + segment_bytes),
        )
    }

    fn log_size(&self) -> (u64, u64) {
        self.log_size.as_ref().map_or((0, 0), |size| size())
    }

    /// Returns the last known traffic of each shard.
    pub(super) fn traffic(&self) -> BTreeMap<u32, u64> {
        let loads = lock(&self.loads);
        let known = loads.iter().filter(|(_, load)| load.knows_traffic());
        known.map(|(shard, load)| (shard.get(), load.traffic_bytes_per_s())).collect()
    }

    pub(super) fn adopt_traffic(&self, traffic: impl IntoIterator<Item = (u32, u64)>) {
        let mut loads = lock(&self.loads);
        for (shard, bytes_per_s) in traffic {
            if let Some(group) = self.handles.groups.get(ShardId::new(shard)) {
                loads.entry(group.shard()).or_default().adopt(bytes_per_s);
            }
        }
    }

    pub(super) fn is_flapping(&self, node: NodeId) -> bool {
        lock(&self.absences).get(&node).is_some_and(Absence::is_flapping)
    }

    fn time_absences(&self, peers: &PeerHealth) {
        let NodeHandles { node: this, connections, clock, .. } = &*self.handles;
        let members: BTreeSet<_> = connections.members().current().keys().copied().collect();
        let (is_cut_off, health) = (self.handles.is_cut_off(), connections.health());
        let mut absences = lock(&self.absences);
        absences.retain(|node, _| members.contains(node));
        for node in members.into_iter().filter(|node| node != this) {
            let contact = if is_cut_off { Contact::Unknown } else { contact(node, peers, &health.current()) };
            let absence = absences.entry(node).or_insert_with(|| Absence::new(self.config.dead_node_after()));
            absence.note(clock.monotonic(), contact);
        }
    }

    fn count_traffic(&self) {
        let (mut loads, now) = (lock(&self.loads), self.handles.clock.monotonic());
        for group in self.handles.groups.iter().skip(1) {
            if self.serves(group) {
                let total_bytes = group.replica().with_messages(|shard| shard.traffic().bytes());
                loads.entry(group.shard()).or_default().count(now, Some(total_bytes));
            } else if let Some(load) = loads.get_mut(&group.shard()) {
                load.count(now, None);
            }
        }
    }

    /// Delivery starts once a leader has committed an entry. The catalog's leader confirms that before it plans.
    fn serves(&self, group: &RaftGroup) -> bool {
        group.is_leader()
            && (group.shard() == ShardId::CATALOG || self.shards.current_delivery(group.shard()).is_some())
    }

    fn report_shard(&self, group: &RaftGroup) -> LedShardReport {
        let (replicas, term) = (group.replica_set(), group.leadership().current().term);
        let mut report = LedShardReport {
            term,
            voter_node_ids: voters(&replicas).iter().map(|node| node.get()).collect(),
            activity: self.handles.activities.current().get(&group.shard()).cloned().unwrap_or_default(),
            full_node_ids: group.full_replicas().iter().map(|node| node.get()).collect(),
            ..LedShardReport::default()
        };
        for progress in replicas.learners.iter().filter_map(|node| group.snapshot_progress(*node)) {
            report.copied_bytes += progress.done_bytes;
            report.total_bytes += progress.total_bytes;
        }
        if group.shard() != ShardId::CATALOG {
            let (mut loads, now) = (lock(&self.loads), self.handles.clock.monotonic());
            let load = loads.entry(group.shard()).or_default();
            let size = group.replica().with_messages(|shard| load.size(now, shard));
            (report.stored_bytes, report.disk_bytes) = (size.bytes, size.disk_bytes());
            report.traffic_bytes_per_s = load.traffic_bytes_per_s();
        }
        report
    }
}

/// New voters count once the change of membership has ended.
pub(super) const fn voters(replicas: &ReplicaSet) -> &BTreeSet<NodeId> {
    if replicas.is_changing { &replicas.old_voters } else { &replicas.voters }
}

pub(super) fn contact(node: NodeId, peers: &PeerHealth, cluster: &ClusterHealth) -> Contact {
    if !peers.reachable.contains(&node) {
        return if peers.silent.contains(&node) { Contact::Stalled } else { Contact::Gone };
    }
    match cluster.nodes.get(&node).filter(|health| health.is_reporting) {
        None => Contact::Unknown,
        Some(health) if health.write_age >= STALLED_WRITE_AGE && cluster.has(node, Symptom::DiskStalled) => {
            Contact::Stalled
        }
        Some(_) => Contact::Up,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
