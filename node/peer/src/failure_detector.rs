//! The failure detector: whether each peer is reachable, what it reports about itself, and when its process dies.
//!
//! A death is noticed within milliseconds.
//!
//! Each node sends heartbeats to its peers on a stream that stays open. If the stream breaks while they arrive, and a
//! new connection to the node is not accepted, or is closed without a greeting, its process is gone. Silence is no such
//! proof: the node may be frozen or partitioned. The [model of health](crate::health) decides that, and takes the
//! route to the node away. This stream follows the route, so a node behind a relay is reachable.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use skein_node_env::{
    clock::Clock,
    tasks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_raft::RaftGroups;
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    schema::peer::{AttendRequest, AttendResponse, HelloRequest},
};
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::{
    Connections, Identity, NodeVersion, convert,
    health::model::Route,
    identity_check,
    probe::{self, ProbeResult},
};

/// How often a node sends a heartbeat to its peers.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A node that has sent no heartbeat for this long is silent. Shorter than it takes keepalive to close a connection: a
/// connection that ends that late proves nothing any more.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How often to retry a node whose stream cannot be opened.
const RETRY_EVERY: Duration = Duration::from_millis(250);

/// How long a node stays suspect after its stream broke off: it may accept connections for a moment while it dies.
const SUSPECT_FOR: Duration = Duration::from_secs(1);

/// How often to check a suspect.
const SUSPECT_RETRY_EVERY: Duration = Duration::from_millis(5);

/// A suspect is gone if it does not accept a connection within this multiple of its connect time while it was alive. A
/// container that is gone refuses no connections: packets to it just vanish.
const PROBE_TIMEOUT_FACTOR: u32 = 4;

/// The least time to wait for a suspect, however near the node is: this node may itself be late.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(20);

/// The most time to wait for a suspect: more than a living node needs on a network that a cluster should run on.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_millis(100);

/// How long a probe waits for a greeting, or for a relay to close the connection. Running out of it proves nothing.
const GREETING_TIMEOUT: Duration = Duration::from_millis(500);

/// The health of the other nodes, from their latest heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerHealth {
    /// The reachable nodes, including this one.
    pub reachable: BTreeSet<NodeId>,
    /// The other reachable nodes that reported a nearly full disk.
    pub low_on_disk: BTreeSet<NodeId>,
    /// The nodes that neither answer nor refuse: they are frozen, partitioned or switched off.
    pub silent: BTreeSet<NodeId>,
    /// The versions reported by reachable nodes, and by nodes that answer but are too old for the cluster.
    pub versions: BTreeMap<NodeId, NodeVersion>,
}

/// A peer's notice that this node cannot be part of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalNotice {
    /// This node was removed.
    Removed {
        /// The node that says so.
        by: NodeId,
    },
    /// This node does not support the cluster's feature level.
    TooOld {
        /// The node that says so.
        by: NodeId,
        /// The cluster's level.
        level: FeatureLevel,
    },
}

/// How the stream from a node ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamEnd {
    /// It could not be opened, or ended before the first heartbeat.
    Unreachable,
    /// The node is there, and too old for the cluster.
    TooOld,
    /// It ended while heartbeats were arriving: something closed the connection.
    Broken,
    /// The node announced that it was told to stop.
    Left,
    /// Nothing arrived: no answer, or no more heartbeats.
    Silent,
}

/// Monitors the heartbeats of the other nodes.
pub struct FailureDetector {
    /// This node.
    pub node: NodeId,
    /// Connections to the other nodes.
    pub connections: Arc<Connections>,
    /// The time.
    pub clock: Clock,
    /// Receives the shards that the other nodes lead.
    pub groups: Arc<RaftGroups>,
    /// The health of the other nodes.
    pub sightings: watch::Sender<PeerHealth>,
    /// Receives each node whose process has died.
    pub deaths: mpsc::Sender<NodeId>,
    /// Receives the notice that this node has to stop.
    pub dismissals: mpsc::Sender<RemovalNotice>,
    /// Learns of the cluster's feature level from the other nodes.
    pub identity: watch::Sender<Identity>,
}

impl PeerHealth {
    /// Returns the state before the first heartbeat, in which only this node is reachable.
    pub fn only(node: NodeId) -> Self {
        Self { reachable: BTreeSet::from([node]), ..Self::default() }
    }

    /// The former name of [`only`](Self::only).
    #[deprecated(note = "use `only`")]
    pub fn of_none_but(node: NodeId) -> Self {
        Self::only(node)
    }
}

impl FailureDetector {
    /// Watches every other node of the cluster, for as long as the future is polled.
    pub async fn run(self) {
        let this = Arc::new(self);
        let mut members = this.connections.members();
        let mut monitors: BTreeMap<NodeId, AbortOnDropHandle<()>> = BTreeMap::new();
        loop {
            let others: BTreeSet<NodeId> =
                members.current_and_update().keys().copied().filter(|node| *node != this.node).collect();
            for (node, task) in monitors.extract_if(.., |node, _| !others.contains(node)) {
                drop(task);
                this.groups.note_announcements(node, &[]);
                this.record(node, None);
            }
            for node in others {
                let start = || AbortOnDropHandle::new(tasks::spawn(Arc::clone(&this).monitor(node)));
                monitors.entry(node).or_insert_with(start);
            }
            if members.changed().await.is_err() {
                return;
            }
        }
    }

    async fn monitor(self: Arc<Self>, node: NodeId) {
        let mut broken_at = None;
        let mut has_left = false;
        let mut probe_timeout = PROBE_TIMEOUT_MAX;
        loop {
            let (route, rerouted) = self.connections.route(node);
            let end = match route {
                Route::None => StreamEnd::Silent,
                _ => self.receive_heartbeats(node, &mut probe_timeout).await,
            };
            // This node has broken the stream itself.
            if rerouted.is_cancelled() {
                continue;
            }
            // A node that has left may still accept connections for a while.
            has_left = end == StreamEnd::Left || (has_left && end == StreamEnd::Unreachable);
            self.groups.note_announcements(node, &[]);
            match end {
                StreamEnd::Broken | StreamEnd::Left => broken_at = Some(self.clock.monotonic()),
                StreamEnd::Silent => {
                    broken_at = None;
                    self.record_silence(node);
                }
                StreamEnd::Unreachable | StreamEnd::TooOld => {}
            }
            if end != StreamEnd::TooOld {
                self.record(node, None);
            }
            let now = self.clock.monotonic();
            let is_suspect = broken_at.is_some_and(|at| now.saturating_sub(at) < SUSPECT_FOR);
            // Only the direct link can be probed.
            if !is_suspect || route != Route::Direct {
                let _ = tokio::time::timeout(RETRY_EVERY, rerouted.cancelled()).await;
            } else if !self.is_gone(node, probe_timeout).await {
                tokio::time::sleep(SUSPECT_RETRY_EVERY).await;
            } else {
                broken_at = None;
                if has_left {
                    tracing::info!(%node, "the node has left, as it was told to");
                } else {
                    tracing::warn!(%node, "the node's process has ended");
                }
                // The receiver is gone only when this node is stopping.
                let _ = self.deaths.send(node).await;
            }
        }
    }

    /// Receives a node's heartbeats until they end. Also measures the timeout for probing it once it is suspect.
    async fn receive_heartbeats(&self, node: NodeId, probe_timeout: &mut Duration) -> StreamEnd {
        let Some(mut client) = self.connections.peer(node) else { return StreamEnd::Unreachable };
        let opened = client.attend(AttendRequest {});
        let mut heartbeats = match tokio::time::timeout(HEARTBEAT_TIMEOUT, opened).await {
            Ok(Ok(heartbeats)) => heartbeats.into_inner(),
            Ok(Err(refused)) => return self.refused(node, &refused).await,
            Err(_) => return StreamEnd::Silent,
        };
        self.connections.connect_for_appends(node);
        *probe_timeout = self.measure_probe_timeout(node).await;
        let mut was_there = false;
        // An earlier stream may have announced any shard.
        let mut led = self.groups.iter().map(|group| group.shard()).collect();
        loop {
            let received = tokio::select! {
                biased;
                received = heartbeats.message() => received,
                () = self.connections.overdue(node, HEARTBEAT_TIMEOUT) => return StreamEnd::Silent,
            };
            match received {
                Ok(Some(heartbeat)) if heartbeat.leaving => return StreamEnd::Left,
                Ok(Some(mut heartbeat)) => {
                    if !was_there {
                        let listeners =
                            heartbeat.listeners.drain(..).map(|listener| (listener.id, listener.address));
                        self.connections.listeners().set(node, listeners);
                    }
                    was_there = true;
                    self.on_heartbeat(node, heartbeat, &mut led);
                }
                Ok(None) | Err(_) if was_there => return StreamEnd::Broken,
                Ok(None) | Err(_) => return StreamEnd::Unreachable,
            }
        }
    }

    /// `led` holds the shards that the node last announced.
    fn on_heartbeat(&self, node: NodeId, heartbeat: AttendResponse, led: &mut BTreeSet<ShardId>) {
        let level = FeatureLevel::new(heartbeat.cluster_feature_level);
        if level > FeatureLevel::NEWEST {
            return self.dismiss(RemovalNotice::TooOld { by: node, level });
        }
        // This node may lead a shard with entries of the new level before its replica of the catalog has the raise.
        self.identity.send_if_modified(|identity| identity.learn_level(level));
        if self.sightings.current().silent.contains(&node) {
            tracing::info!(%node, "heartbeats from the node have resumed");
        }
        self.connections.record_heartbeat(node, self.clock.monotonic());
        let announced = heartbeat.led.into_iter().map(convert::announcement_from_proto);
        let announced: BTreeMap<_, _> = announced.map(|announced| (announced.shard, announced)).collect();
        let before = std::mem::replace(led, announced.keys().copied().collect());
        for group in before.union(led).filter_map(|shard| self.groups.get(*shard)) {
            group.note_announcement(node, announced.get(&group.shard()));
        }
        self.record(node, Some((heartbeat.low_on_disk, NodeVersion::from_proto(heartbeat.version))));
    }

    /// Finds out why a node sends no heartbeats.
    async fn refused(&self, node: NodeId, refusal: &Status) -> StreamEnd {
        self.connections.report_tls_refusal(node, refusal);
        self.connections.report_other_cluster(node, refusal);
        if identity_check::says_removed(refusal) {
            self.dismiss(RemovalNotice::Removed { by: node });
        } else if let Some(level) = identity_check::says_too_old(refusal) {
            self.dismiss(RemovalNotice::TooOld { by: node, level });
        } else if refusal.code() == Code::PermissionDenied
            && let Some(version) = self.ask_version(node).await
        {
            let (supports, cluster) = (version.supports, self.identity.current().cluster_level);
            if supports < cluster {
                let is_new = |known: &mut PeerHealth| known.versions.insert(node, version).is_none();
                if self.sightings.send_if_modified(is_new) {
                    tracing::warn!(
                        %node, %supports, %cluster,
                        "the node is too old for the cluster's feature level, and is shut out until it is upgraded"
                    );
                }
                return StreamEnd::TooOld;
            }
        }
        StreamEnd::Unreachable
    }

    async fn ask_version(&self, node: NodeId) -> Option<NodeVersion> {
        let mut client = self.connections.peer_at_any_level(node)?;
        let hello = client.hello(HelloRequest { node_id: self.node.get(), ..HelloRequest::default() });
        let answer = tokio::time::timeout(HEARTBEAT_TIMEOUT, hello).await.ok()?.ok()?;
        Some(NodeVersion::from_proto(answer.into_inner().version))
    }

    fn dismiss(&self, dismissal: RemovalNotice) {
        // One is enough.
        let _ = self.dismissals.try_send(dismissal);
    }

    /// Whether a suspect's process has ended. One that takes a connection and says nothing has not, as far as is known.
    async fn is_gone(&self, node: NodeId, probe_timeout: Duration) -> bool {
        let Some(address) = self.connections.address(node) else { return true };
        let probe_timeout = probe_timeout.max(self.connections.condition(node).grace);
        probe::probe(self.connections.env().network().as_ref(), &address, probe_timeout, GREETING_TIMEOUT)
            .await
            == ProbeResult::Gone
    }

    /// Measures how long to wait for a node to accept a connection, while it is still reachable.
    async fn measure_probe_timeout(&self, node: NodeId) -> Duration {
        let Some(address) = self.connections.address(node) else { return PROBE_TIMEOUT_MAX };
        let asked_at = self.clock.monotonic();
        let is_taken = self.connections.is_listening(&address, PROBE_TIMEOUT_MAX).await;
        let took = self.clock.monotonic().saturating_sub(asked_at);
        if is_taken {
            (PROBE_TIMEOUT_FACTOR * took).clamp(PROBE_TIMEOUT_MIN, PROBE_TIMEOUT_MAX)
        } else {
            PROBE_TIMEOUT_MAX
        }
    }

    /// Records that a node takes connections, or did, but says nothing.
    fn record_silence(&self, node: NodeId) {
        if self.sightings.send_if_modified(|known| known.silent.insert(node)) {
            tracing::warn!(%node, "the node says nothing: its heartbeats have timed out; it is frozen or partitioned");
        }
    }

    /// Records that a node is reachable, whether its disk is nearly full, and its version; or, with `None`, that it is
    /// not reachable.
    fn record(&self, node: NodeId, report: Option<(bool, NodeVersion)>) {
        let state = |known: &PeerHealth| {
            let sets = [&known.reachable, &known.low_on_disk, &known.silent];
            (sets.map(|set| set.contains(&node)), known.versions.get(&node).cloned())
        };
        self.sightings.send_if_modified(|known| {
            let before = state(known);
            known.reachable.remove(&node);
            known.low_on_disk.remove(&node);
            known.versions.remove(&node);
            // A node that was removed meanwhile does not count as reachable.
            let is_member = self.connections.members().current().contains_key(&node);
            if report.is_some() || !is_member {
                known.silent.remove(&node);
            }
            if let Some((low_on_disk, version)) = report.filter(|_| is_member) {
                known.versions.insert(node, version);
                known.reachable.insert(node);
                if low_on_disk {
                    known.low_on_disk.insert(node);
                }
            }
            state(known) != before
        });
    }
}
