//! Watches every other node: whether it is reachable, what it reports about itself, and when its process dies.
//!
//! A death is noticed within milliseconds.
//!
//! Each node sends beats to its peers on a stream that stays open. If the stream breaks off while beats arrive, and
//! a new connection to the node is not accepted, or is closed without a greeting, its process is gone. Silence
//! is no such proof: the node may be frozen or cut off, and may still lead shards. Raft's timers handle that case.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    peer::{AttendRequest, AttendResponse, HelloRequest},
};
use tokio::{
    sync::{mpsc, watch},
    task::AbortHandle,
};
use tonic::{Code, Status};

use super::{
    Connections, Identity, NodeVersion, convert, credentials,
    probe::{self, Probed},
};
use crate::{clock::Clock, raft::RaftGroups, tasks};

/// How often a node sends a beat to its peers.
pub(super) const BEAT_EVERY: Duration = Duration::from_millis(500);

/// A node that has sent no beat for this long is silent. Shorter than it takes keepalive to close a connection: a
/// connection that ends that late proves nothing any more.
const SILENCE_MAX: Duration = Duration::from_millis(1_500);

/// How often to retry a node whose stream cannot be opened.
const RETRY_EVERY: Duration = Duration::from_millis(250);

/// How long a node stays suspect after its stream broke off: it may accept connections for a moment while it dies.
const SUSPECT_FOR: Duration = Duration::from_secs(1);

/// How often to check a suspect.
const SUSPECT_RETRY_EVERY: Duration = Duration::from_millis(5);

/// A suspect is gone if it does not accept a connection within this many times what accepting one took while it lived.
/// A container that is gone refuses no connections: packets to it just vanish.
const PATIENCE_TIMES: u32 = 4;

/// The least time to wait for a suspect, however near the node is: this node may itself be late.
const PATIENCE_MIN: Duration = Duration::from_millis(20);

/// The most time to wait for a suspect: more than a living node needs on a network that a cluster should run on.
const PATIENCE_MAX: Duration = Duration::from_millis(100);

/// How long a probe waits for a greeting, or for a relay to close the connection. Running out of it proves nothing.
const GREETING_WAIT_MAX: Duration = Duration::from_millis(500);

/// What the other nodes reported lately.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sightings {
    /// The reachable nodes, including this one.
    pub reachable: BTreeSet<NodeId>,
    /// The other reachable nodes that reported a nearly full disk.
    pub low_on_disk: BTreeSet<NodeId>,
    /// The nodes that neither answer nor refuse: they are frozen, cut off or switched off.
    pub silent: BTreeSet<NodeId>,
    /// What the reachable nodes report about their software, and those that answer but are too old for the cluster.
    pub versions: BTreeMap<NodeId, NodeVersion>,
}

/// Another node's word that this one cannot be part of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dismissal {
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
enum Lost {
    /// It could not be opened, or ended before the first beat.
    NotThere,
    /// The node is there, and too old for the cluster.
    TooOld,
    /// It ended while beats were arriving: something closed the connection.
    BrokeOff,
    /// The node announced that it was told to stop.
    Left,
    /// Nothing arrived: no answer, or no more beats.
    Silent,
}

/// Watches the other nodes.
pub struct Presence {
    /// This node.
    pub node: NodeId,
    /// Connections to the other nodes.
    pub connections: Arc<Connections>,
    /// The time.
    pub clock: Clock,
    /// Receives the shards that the other nodes lead.
    pub groups: Arc<RaftGroups>,
    /// What is known of the other nodes.
    pub sightings: watch::Sender<Sightings>,
    /// Receives each node whose process has died.
    pub deaths: mpsc::Sender<NodeId>,
    /// Receives the word that this node has to stop.
    pub dismissals: mpsc::Sender<Dismissal>,
    /// Learns of the cluster's feature level from the other nodes.
    pub identity: watch::Sender<Identity>,
}

impl Sightings {
    /// Returns the sightings before any other node was heard.
    #[must_use]
    pub fn of_none_but(node: NodeId) -> Self {
        Self { reachable: BTreeSet::from([node]), ..Self::default() }
    }
}

impl Presence {
    /// Watches every other node of the cluster, for as long as the future is polled.
    pub async fn attend(self) {
        let this = Arc::new(self);
        let mut members = this.connections.members();
        let mut attended: BTreeMap<NodeId, AbortHandle> = BTreeMap::new();
        loop {
            let others: BTreeSet<NodeId> =
                members.borrow_and_update().keys().copied().filter(|node| *node != this.node).collect();
            for (node, task) in attended.extract_if(.., |node, _| !others.contains(node)) {
                task.abort();
                this.groups.hear(node, &[]);
                this.note(node, None);
            }
            for node in others {
                let attend = || tasks::spawn(Arc::clone(&this).attend_to(node)).abort_handle();
                attended.entry(node).or_insert_with(attend);
            }
            if members.changed().await.is_err() {
                return;
            }
        }
    }

    async fn attend_to(self: Arc<Self>, node: NodeId) {
        let mut broke_off_at = None;
        let mut has_left = false;
        let mut patience = PATIENCE_MAX;
        loop {
            let lost = self.listen(node, &mut patience).await;
            // A node that has left may still accept connections for a while.
            has_left = lost == Lost::Left || (has_left && lost == Lost::NotThere);
            self.groups.hear(node, &[]);
            match lost {
                Lost::BrokeOff | Lost::Left => broke_off_at = Some(self.clock.monotonic()),
                Lost::Silent => {
                    broke_off_at = None;
                    self.note_silence(node);
                }
                Lost::NotThere | Lost::TooOld => {}
            }
            if lost != Lost::TooOld {
                self.note(node, None);
            }
            let now = self.clock.monotonic();
            let is_suspect = broke_off_at.is_some_and(|at| now.saturating_sub(at) < SUSPECT_FOR);
            if !is_suspect {
                tokio::time::sleep(RETRY_EVERY).await;
            } else if !self.is_gone(node, patience).await {
                tokio::time::sleep(SUSPECT_RETRY_EVERY).await;
            } else {
                broke_off_at = None;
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

    /// Listens to a node until its beats end. Logs when a silent node is heard again, and measures how long to wait for
    /// the node once it is suspect.
    async fn listen(&self, node: NodeId, patience: &mut Duration) -> Lost {
        let Some(mut client) = self.connections.peer(node) else { return Lost::NotThere };
        let opened = client.attend(AttendRequest {});
        let mut beats = match tokio::time::timeout(SILENCE_MAX, opened).await {
            Ok(Ok(beats)) => beats.into_inner(),
            Ok(Err(refused)) => return self.refused(node, &refused).await,
            Err(_) => return Lost::Silent,
        };
        *patience = self.patience(node).await;
        let mut was_there = false;
        loop {
            match tokio::time::timeout(SILENCE_MAX, beats.message()).await {
                Ok(Ok(Some(beat))) if beat.leaving => return Lost::Left,
                Ok(Ok(Some(beat))) => {
                    was_there = true;
                    self.hear(node, beat);
                }
                Ok(Ok(None) | Err(_)) if was_there => return Lost::BrokeOff,
                Ok(Ok(None) | Err(_)) => return Lost::NotThere,
                Err(_) => return Lost::Silent,
            }
        }
    }

    fn hear(&self, node: NodeId, beat: AttendResponse) {
        let level = FeatureLevel::new(beat.cluster_feature_level);
        if level > FeatureLevel::NEWEST {
            return self.dismiss(Dismissal::TooOld { by: node, level });
        }
        // This node may lead a shard with entries of the new level before its replica of the catalog has the raise.
        self.identity.send_if_modified(|identity| identity.learn_level(level));
        if self.sightings.borrow().silent.contains(&node) {
            tracing::info!(%node, "the node is heard again");
        }
        self.connections.note_heard(node, self.clock.monotonic());
        let led: Vec<_> = beat.led.into_iter().map(convert::led_from_proto).collect();
        self.groups.hear(node, &led);
        self.note(node, Some((beat.low_on_disk, NodeVersion::from_proto(beat.version))));
    }

    /// Finds out why a node sends no beats.
    async fn refused(&self, node: NodeId, refusal: &Status) -> Lost {
        if credentials::says_removed(refusal) {
            self.dismiss(Dismissal::Removed { by: node });
        } else if let Some(level) = credentials::says_too_old(refusal) {
            self.dismiss(Dismissal::TooOld { by: node, level });
        } else if refusal.code() == Code::PermissionDenied
            && let Some(version) = self.ask_version(node).await
        {
            let (supports, cluster) = (version.supports, self.identity.borrow().cluster_level);
            if supports < cluster {
                let is_new = |known: &mut Sightings| known.versions.insert(node, version).is_none();
                if self.sightings.send_if_modified(is_new) {
                    tracing::warn!(
                        %node, %supports, %cluster,
                        "the node is too old for the cluster's feature level, and is shut out until it is upgraded"
                    );
                }
                return Lost::TooOld;
            }
        }
        Lost::NotThere
    }

    async fn ask_version(&self, node: NodeId) -> Option<NodeVersion> {
        let mut client = self.connections.peer_at_any_level(node)?;
        let hello = client.hello(HelloRequest { node_id: self.node.get(), ..HelloRequest::default() });
        let answer = tokio::time::timeout(SILENCE_MAX, hello).await.ok()?.ok()?;
        Some(NodeVersion::from_proto(answer.into_inner().version))
    }

    fn dismiss(&self, dismissal: Dismissal) {
        // One is enough.
        let _ = self.dismissals.try_send(dismissal);
    }

    /// Whether a suspect's process has ended. One that takes a connection and says nothing has not, as far as is known.
    async fn is_gone(&self, node: NodeId, patience: Duration) -> bool {
        let Some(address) = self.connections.address(node) else { return true };
        probe::probe(&address, patience, GREETING_WAIT_MAX).await == Probed::Gone
    }

    /// Measures how long to wait for a node to accept a connection, while it is still reachable.
    async fn patience(&self, node: NodeId) -> Duration {
        let Some(address) = self.connections.address(node) else { return PATIENCE_MAX };
        let asked_at = self.clock.monotonic();
        let is_taken = probe::connect(&address, PATIENCE_MAX).await.is_some();
        let took = self.clock.monotonic().saturating_sub(asked_at);
        if is_taken { (PATIENCE_TIMES * took).clamp(PATIENCE_MIN, PATIENCE_MAX) } else { PATIENCE_MAX }
    }

    /// Notes that a node takes connections, or did, but says nothing.
    fn note_silence(&self, node: NodeId) {
        if self.sightings.send_if_modified(|known| known.silent.insert(node)) {
            tracing::warn!(%node, "the node says nothing: it stands still, or is cut off");
        }
    }

    /// Notes that a node is reachable, whether its disk is nearly full, and its version; or, with `None`, that it is
    /// not reachable.
    fn note(&self, node: NodeId, report: Option<(bool, NodeVersion)>) {
        self.sightings.send_if_modified(|known| {
            let before = known.clone();
            known.reachable.remove(&node);
            known.low_on_disk.remove(&node);
            known.versions.remove(&node);
            // A node that was removed meanwhile does not count as reachable.
            let is_member = self.connections.members().borrow().contains_key(&node);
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
            *known != before
        });
    }
}
