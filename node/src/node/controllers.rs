//! Starts the controllers: tasks that keep the queues, the nodes, the replicas and the leaders as they should be.

use std::sync::Arc;

use skein_node_config::NodeConfig;
use skein_node_env::{free_space::DiskState, tasks::TaskGroup, watches::ReadWatch as _};
use skein_node_peer::{Connections, FailureDetector, HealthMonitor, Identity, PeerHealth, RemovalNotice};
use skein_node_raft::{FastFailover, RaftGroups, Transport};
use skein_node_storage::log::Log;
use skein_proto::limits::CLUSTER_MEMBERS_MAX;
use tokio::sync::{mpsc, watch};

use super::{NodeFailure, local::LocalNode, other_cluster};
use crate::{
    controller::{
        self, Activities, LeaderBalance, LevelReconciler, MemberListReconciler, ReachableSince,
        ReplicaReconciler,
    },
    datadir::NodeIdentity,
};

/// The most dead nodes whose shards wait for new leaders. Two detectors report each.
const DEATHS_MAX: usize = 2 * CLUSTER_MEMBERS_MAX;

/// The controllers' dependencies, besides the groups and the connections.
pub(super) struct Controllers<'a> {
    pub(super) owner: &'a NodeIdentity,
    pub(super) local: LocalNode,
    pub(super) identity: watch::Sender<Identity>,
    pub(super) failures: mpsc::UnboundedSender<NodeFailure>,
    /// The group that they run in.
    pub(super) tasks: &'a TaskGroup,
}

impl Controllers<'_> {
    /// Starts the controllers. Returns the health of the other nodes, and the replica changes in progress.
    pub(super) fn start(
        self,
        groups: &Arc<RaftGroups>,
        connections: &Arc<Connections>,
        transport: &Arc<dyn Transport>,
        log: &Log,
        disk: &watch::Receiver<DiskState>,
        config: &NodeConfig,
    ) -> (watch::Receiver<PeerHealth>, watch::Receiver<Activities>) {
        let (node, tasks, clock) = (self.owner.node(), self.tasks, connections.env().clock());
        let (activities, activities_watch) = watch::channel(Activities::new());
        tasks.spawn(controller::reconcile_queues(Arc::clone(groups), clock.clone()));
        let member_list = MemberListReconciler {
            groups: Arc::clone(groups),
            connections: Arc::clone(connections),
            transport: Arc::clone(transport),
            identity: self.identity.clone(),
            is_founder: !self.owner.has_joined(),
            configured: self.local.members,
        };
        tasks.spawn(member_list.run());
        let (failures, failed) = mpsc::channel(DEATHS_MAX);
        tasks.spawn(FastFailover::new(node, Arc::clone(groups), Arc::clone(transport)).run(failed));
        let monitor = HealthMonitor {
            node,
            timeout_min: config.failure_timeout(),
            connections: Arc::clone(connections),
            groups: Arc::clone(groups),
            log: log.clone(),
            failures,
        };
        let health = start_failure_detector(tasks, &self.identity, monitor, self.failures.clone());
        tasks.spawn(other_cluster::watch(
            Arc::clone(connections),
            self.owner.clone(),
            health.clone(),
            self.failures,
        ));
        let level = LevelReconciler {
            groups: Arc::clone(groups),
            sightings: health.clone(),
            identity: self.identity,
        };
        tasks.spawn(level.run_up_to(config.automatic_level_max));
        let steady = ReachableSince::follow(health.clone(), clock.clone());
        let replicas = ReplicaReconciler {
            node,
            groups: Arc::clone(groups),
            transport: Arc::clone(transport),
            shard_count: self.owner.shards,
            steady: steady.clone(),
            sightings: health.clone(),
            activities,
        };
        tasks.spawn(replicas.run());
        tasks.spawn(controller::mark_unavailable_shards(Arc::clone(groups), health.clone()));
        tasks.spawn(controller::gc_removed_replicas(Arc::clone(groups), Arc::clone(transport)));
        let balance = LeaderBalance {
            node,
            groups: Arc::clone(groups),
            transport: Arc::clone(transport),
            steady,
            disk: disk.clone(),
            sightings: health.clone(),
            clock: clock.clone(),
        };
        tasks.spawn(balance.run_with(connections.health()));
        (health, activities_watch)
    }
}

/// Watches the other nodes. Reports a failure if another node says that this one was removed, or is too old.
fn start_failure_detector(
    tasks: &TaskGroup,
    identity: &watch::Sender<Identity>,
    monitor: HealthMonitor,
    failures: mpsc::UnboundedSender<NodeFailure>,
) -> watch::Receiver<PeerHealth> {
    let Identity { node, version, .. } = identity.current().clone();
    let (sightings, health_watch) =
        watch::channel(PeerHealth { versions: [(node, version)].into(), ..PeerHealth::only(node) });
    let (dismissals, mut dismissed) = mpsc::channel(1);
    let detector = FailureDetector {
        node,
        connections: Arc::clone(&monitor.connections),
        clock: monitor.connections.env().clock().clone(),
        groups: Arc::clone(&monitor.groups),
        sightings,
        deaths: monitor.failures.clone(),
        dismissals,
        identity: identity.clone(),
    };
    tasks.spawn(detector.run());
    tasks.spawn(monitor.run());
    tasks.spawn(async move {
        let failure = match dismissed.recv().await {
            Some(RemovalNotice::Removed { by }) => NodeFailure::Removed { by },
            Some(RemovalNotice::TooOld { by, level }) => NodeFailure::TooOld { by, level },
            None => return,
        };
        // The receiver is gone if the node is already stopping.
        let _ = failures.send(failure);
    });
    health_watch
}
