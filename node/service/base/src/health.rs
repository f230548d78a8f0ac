//! What calls need to know about the health of nodes: whom to wait for, and whether this node's replicas still move.

use std::{collections::BTreeSet, future, sync::Arc, time::Duration};

use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::{ClusterHealth, Connections, LinkState, PeerHealth, Shedding, Symptom, Verdict};
use skein_proto::ids::NodeId;
use tokio::{sync::watch, time};

use crate::{Error, NodeHandles, errors};

/// A node that has been silent for less may only be paused. Its shards move much sooner, since that loses nothing.
const PAUSE_MAX: Duration = Duration::from_millis(1_500);

/// A symptom outlasts its cause. The disk still holds up the replicas if a write is this old.
const STALLED_WRITE_AGE: Duration = Duration::from_millis(100);

/// How long a call waits for a stalled replica, which may already have what the call needs.
const STALLED_WAIT: Duration = Duration::from_millis(20);

/// How long a survey of all nodes waits for a sick one: a round trip between regions.
pub const SICK_ANSWER_WAIT: Duration = Duration::from_millis(100);

/// Reads this node's view of the cluster's health. Cheap to clone.
#[derive(Clone)]
pub struct Health {
    node: NodeId,
    cluster: watch::Receiver<ClusterHealth>,
}

/// Tells a peer's pause from its absence.
pub struct Pauses {
    connections: Arc<Connections>,
    peers: watch::Receiver<PeerHealth>,
}

impl Health {
    pub fn new(handles: &NodeHandles) -> Self {
        Self { node: handles.node, cluster: handles.connections.health() }
    }

    pub fn is_sick(&self, node: NodeId) -> bool {
        self.cluster.current().verdict(node) == Verdict::Sick
    }

    pub fn must_shed(&self) -> bool {
        self.cluster.current().shedding == Shedding::Mandatory
    }

    pub fn is_down(&self, node: NodeId) -> bool {
        self.cluster.current().verdict(node) == Verdict::Down
    }

    pub async fn wait_isolated(&self) {
        self.wait_for(|cluster| cluster.has(self.node, Symptom::Isolated)).await;
    }

    pub fn is_isolated(&self) -> bool {
        self.cluster.current().has(self.node, Symptom::Isolated)
    }

    /// Whether this node's replicas wait for its disk, while other nodes are well.
    pub fn is_stalled(&self) -> bool {
        let cluster = self.cluster.current();
        self.has_sick_disk(&cluster)
            && cluster.nodes.get(&self.node).is_some_and(|own| own.write_age >= STALLED_WRITE_AGE)
    }

    /// Whether any node reports a working link to this one.
    pub fn has_link(&self, node: NodeId) -> bool {
        let cluster = self.cluster.current();
        let reports = cluster.nodes.values().filter(|other| other.is_reporting);
        reports.filter_map(|other| other.links.get(&node)).any(|link| link.state != LinkState::Down)
    }

    /// Returns the round trip to the most distant peer.
    pub fn round_trip(&self) -> Duration {
        let cluster = self.cluster.current();
        let links = cluster.nodes.get(&self.node).into_iter().flat_map(|own| own.links.values());
        links.map(|link| link.round_trip).max().unwrap_or_default()
    }

    /// Waits for something that needs this node's disk, unless that is stalled.
    pub async fn unless_stalled<T>(&self, waiting: impl Future<Output = T>) -> Result<T, Error> {
        let stalled = async {
            loop {
                self.wait_for(|cluster| self.has_sick_disk(cluster)).await;
                time::sleep(STALLED_WAIT).await;
                if self.is_stalled() {
                    return errors::disk_stalled(self.node);
                }
            }
        };
        tokio::select! {
            biased;
            done = waiting => Ok(done),
            error = stalled => Err(error),
        }
    }

    /// Waits for a node's answer, but only for `grace` once the node is sick.
    pub async fn unless_sick<T>(
        &self,
        node: NodeId,
        grace: Duration,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let sick = async {
            self.wait_for(|cluster| cluster.verdict(node) == Verdict::Sick).await;
            time::sleep(grace).await;
        };
        tokio::select! {
            biased;
            answer = answer => Some(answer),
            () = sick => None,
        }
    }

    fn has_sick_disk(&self, cluster: &ClusterHealth) -> bool {
        cluster.verdict(self.node) == Verdict::Sick && cluster.has(self.node, Symptom::DiskStalled)
    }

    async fn wait_for(&self, is_met: impl Fn(&ClusterHealth) -> bool) {
        if self.cluster.clone().wait_for(is_met).await.is_err() {
            future::pending::<()>().await;
        }
    }
}

impl Pauses {
    pub fn new(handles: &NodeHandles) -> Self {
        Self { connections: Arc::clone(&handles.connections), peers: handles.sightings.clone() }
    }

    /// Returns the nodes that are reachable, or may only be paused.
    pub fn present(&self) -> BTreeSet<NodeId> {
        let (mut present, silent) = {
            let peers = self.peers.current();
            (peers.reachable.clone(), peers.silent.clone())
        };
        present.extend(silent.into_iter().filter(|node| !self.pause_left(*node).is_zero()));
        present
    }

    /// Waits while a node may only be paused. Returns false if it stays silent.
    pub async fn wait_out(&self, node: NodeId) -> bool {
        let (mut peers, left) = (self.peers.clone(), self.pause_left(node));
        let is_back = async { peers.wait_for(|peers| !peers.silent.contains(&node)).await.is_ok() };
        time::timeout(left, is_back).await.unwrap_or(false)
    }

    /// Returns the time since a node's last heartbeat; `None` if there has been none.
    pub fn silence(&self, node: NodeId) -> Option<Duration> {
        let heard_at = self.connections.heard_at(node)?;
        Some(self.connections.env().clock().monotonic().saturating_sub(heard_at))
    }

    fn pause_left(&self, node: NodeId) -> Duration {
        PAUSE_MAX.saturating_sub(self.silence(node).unwrap_or(PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use skein_node_peer::NodeHealth;

    use super::*;

    const NODE: NodeId = NodeId::new(1);
    const LONG: Duration = Duration::from_secs(5);

    fn with_stalled_disk(verdict: Verdict, write_age: Duration) -> Health {
        let own = NodeHealth {
            verdict,
            symptoms: [Symptom::DiskStalled].into(),
            write_age,
            ..NodeHealth::default()
        };
        let cluster = ClusterHealth { nodes: [(NODE, own)].into(), ..ClusterHealth::default() };
        Health { node: NODE, cluster: watch::channel(cluster).1 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_waited_for_unless_it_still_stalls_and_others_are_well() {
        for (verdict, write_age, is_waited_for) in [
            (Verdict::Sick, LONG, false),
            (Verdict::Sick, Duration::ZERO, true),
            (Verdict::Serving, LONG, true),
        ] {
            let health = with_stalled_disk(verdict, write_age);
            assert_eq!(health.unless_stalled(time::sleep(LONG)).await.is_ok(), is_waited_for);
            assert_eq!(health.unless_stalled(async {}).await, Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_sick_node_is_heard_only_if_it_answers_at_once() {
        let health = with_stalled_disk(Verdict::Sick, LONG);
        let ask = |node, takes| health.unless_sick(node, SICK_ANSWER_WAIT, time::sleep(takes));
        assert_eq!(ask(NODE, LONG).await, None);
        assert_eq!(ask(NODE, SICK_ANSWER_WAIT / 2).await, Some(()));
        assert_eq!(ask(NodeId::new(2), LONG).await, Some(()));
    }
}
