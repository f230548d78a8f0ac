//! Tells Kafka clients which nodes are alive and lead the shards.
//!
//! A client notices a death as early as the peers do. If it were told of the dead leader once more, it would back off
//! for longer than the failover takes. So the answer waits for the election.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_config::ListenerProtocol;
use skein_node_env::{lock::Mutex as SyncMutex, tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::{PeerHealth, Verdict};
use skein_node_service_base::{NodeHandles, RequestContext, health::Health, shards::LEADER_WAIT_MAX};
use skein_proto::ids::{NodeId, ShardId};
use tokio::{
    sync::{Mutex, watch},
    time::{self, Instant},
};

use crate::epochs::Placement;

/// How long a probe waits for a leader. A dead process refuses at once; one that is only slow keeps its shards.
const PROBE_WAIT_MAX: Duration = Duration::from_millis(50);

/// How soon to probe again a leader that has not answered, if no other is elected.
const PROBE_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// How long Metadata lists a node whose process has ended. librdkafka drops a broker that one answer lacks, but keeps
/// waiting for it as a group's coordinator. Kafka lists a killed broker for 9 s.
const STAYS_LISTED_FOR: Duration = Duration::from_secs(15);

/// A node that Kafka clients can connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// The Kafka broker id.
    pub id: i32,
    /// The advertised host name or IP address, without brackets.
    pub host: String,
    /// The advertised Kafka port.
    pub port: u16,
    /// The node's zone.
    pub rack: Option<String>,
}

/// The leader of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// The leader's broker id.
    pub broker: i32,
    /// The leader epoch.
    pub epoch: i32,
}

/// The cluster at one moment, as this node sees it.
#[derive(Debug, Clone)]
pub struct ClusterView {
    /// The cluster id that is reported to Kafka clients.
    pub cluster_id: String,
    /// This node.
    pub this: i32,
    /// The live nodes that have a Kafka address, by id, except for sick ones that lead nothing.
    pub brokers: Vec<Broker>,
    /// The members whose process has just ended.
    restarting: Vec<Broker>,
    shards: BTreeMap<ShardId, ShardView>,
}

#[derive(Debug, Clone)]
struct ShardView {
    /// `None` unless it is among the brokers.
    leader: Option<i32>,
    term: u64,
    replicas: Vec<i32>,
}

/// Tracks the leaders of shards, and finds out which are dead, with few probes for many callers.
pub struct Leaders {
    handles: Arc<NodeHandles>,
    last_probes: Mutex<BTreeMap<NodeId, Arc<LastProbe>>>,
    changes: watch::Sender<u64>,
    /// The last known address of each member's `listen.kafka`.
    addresses: SyncMutex<BTreeMap<NodeId, String>>,
    started_at: Instant,
}

/// When a node's last probe began, and whether the node refused it.
type LastProbe = Mutex<Option<(Instant, bool)>>;

impl ClusterView {
    fn of(
        handles: &NodeHandles,
        context: &RequestContext,
        dead: &BTreeSet<NodeId>,
        restarting: &[(NodeId, String)],
    ) -> Self {
        let addresses: Vec<_> = {
            let health = handles.sightings.current();
            let live = health.reachable.iter().filter(|node| !dead.contains(node));
            live.filter_map(|node| Some((*node, address_of(handles, context, &health, *node)?))).collect()
        };
        let [mut brokers, mut restarting]: [Vec<_>; 2] =
            handles.groups.catalog().replica().with_catalog(|catalog| {
                let broker = |(node, address): &(NodeId, String)| {
                    Broker::at(*node, address, catalog.layout().and_then(|layout| layout.zone(*node)))
                };
                [&addresses[..], restarting].map(|nodes| nodes.iter().filter_map(broker).collect())
            });
        restarting.retain(|broker| brokers.iter().all(|live| live.id != broker.id));
        let shards = handles.groups.iter().map(|group| {
            let leadership = *group.leadership().current();
            let broker =
                leadership.leader.map(broker_id).filter(|id| brokers.iter().any(|live| live.id == *id));
            let replicas = group.known_replicas().voters.into_iter().map(broker_id).chain(broker);
            let replicas = replicas.collect::<BTreeSet<_>>().into_iter().collect();
            (group.shard(), ShardView { leader: broker, term: leadership.term, replicas })
        });
        let shards = shards.collect();
        let sick = handles.connections.health().current().with_verdict(Verdict::Sick);
        leave_out_sick(&mut brokers, &sick, &shards);
        Self {
            cluster_id: handles.cluster_id.clone(),
            this: broker_id(handles.node),
            brokers,
            restarting,
            shards,
        }
    }

    /// Returns the brokers for Metadata, which also lists those that may be restarting.
    #[doc(hidden)]
    pub fn listed_brokers(&self) -> impl Iterator<Item = &Broker> {
        self.brokers.iter().chain(&self.restarting)
    }

    /// Returns the leader of a shard, if it is among the brokers.
    pub fn leader(&self, shard: ShardId) -> Option<i32> {
        self.shards.get(&shard)?.leader
    }

    /// Returns the leader of a partition, if it is among the brokers.
    pub fn partition_leader(&self, placement: Placement) -> Option<Leader> {
        let shard = self.shards.get(&placement.shard)?;
        Some(Leader { broker: shard.leader?, epoch: placement.epoch(shard.term) })
    }

    /// Returns the broker ids of a shard's replicas; empty if the shard is unknown.
    pub fn replicas(&self, shard: ShardId) -> &[i32] {
        self.shards.get(&shard).map_or(&[], |shard| &shard.replicas)
    }

    /// Returns the replicas that Metadata lists. The leader is first, where tools expect the preferred one.
    pub fn listed_replicas(&self, shard: ShardId, count_max: Option<usize>) -> Vec<i32> {
        let (mut replicas, leader) = (self.replicas(shard).to_vec(), self.leader(shard));
        let first = replicas.iter().position(|id| Some(*id) == leader);
        replicas.rotate_left(first.unwrap_or(0));
        replicas.truncate(count_max.unwrap_or(usize::MAX));
        replicas
    }

    /// Returns the broker with this id; `None` if it is unknown, is not alive or has no Kafka address.
    pub fn broker(&self, id: i32) -> Option<&Broker> {
        self.brokers.iter().find(|broker| broker.id == id)
    }
}

impl Broker {
    fn at(node: NodeId, address: &str, rack: Option<&str>) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        Some(Self {
            id: broker_id(node),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().ok()?,
            rack: rack.map(str::to_owned),
        })
    }
}

/// Removes the sick brokers that no client needs, unless there are no others.
fn leave_out_sick(brokers: &mut Vec<Broker>, sick: &BTreeSet<NodeId>, shards: &BTreeMap<ShardId, ShardView>) {
    let stays = |broker: &Broker| {
        sick.iter().all(|node| broker_id(*node) != broker.id)
            || shards.values().any(|shard| shard.leader == Some(broker.id))
    };
    if brokers.iter().any(stays) {
        brokers.retain(stays);
    }
}

/// Returns the address of a reachable node for a client: that of the listener which the client has come through.
pub(crate) fn address_of(
    handles: &NodeHandles,
    context: &RequestContext,
    peers: &PeerHealth,
    node: NodeId,
) -> Option<String> {
    match context.listener_id(ListenerProtocol::Kafka) {
        Some(id) => handles.connections.listeners().get(node, &id),
        None => peers.versions.get(&node)?.kafka_address.clone(),
    }
}

pub(crate) fn broker_id(node: NodeId) -> i32 {
    i32::try_from(node.get()).unwrap_or(i32::MAX)
}

impl Leaders {
    pub(crate) fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            handles: Arc::clone(handles),
            last_probes: Mutex::default(),
            changes: watch::Sender::new(0),
            addresses: SyncMutex::default(),
            started_at: Instant::now(),
        }
    }

    /// Returns the cluster as this node knows it now.
    pub fn cluster(&self, context: &RequestContext) -> ClusterView {
        ClusterView::of(&self.handles, context, &BTreeSet::new(), &[])
    }

    /// Returns the cluster once each of these shards has a leader that is alive, or after a second.
    /// An isolated node does not answer: clients would forget the brokers that serve. It closes their connections.
    #[boxed]
    pub async fn settled_cluster(&self, context: &RequestContext, shards: BTreeSet<ShardId>) -> ClusterView {
        let dead = Box::pin(self.settle(&shards)).await;
        ClusterView::of(&self.handles, context, &dead, &self.restarting(context, &dead))
    }

    /// Returns the members that were heard a moment ago and refuse connections now. Listing them delays no client,
    /// unlike a silent node.
    fn restarting(&self, context: &RequestContext, dead: &BTreeSet<NodeId>) -> Vec<(NodeId, String)> {
        let (connections, now) = (&self.handles.connections, self.handles.clock.monotonic());
        let mut known: Vec<_> = match context.listener_id(ListenerProtocol::Kafka) {
            Some(id) => {
                let members: Vec<_> = connections.members().current().keys().copied().collect();
                members
                    .into_iter()
                    .filter_map(|node| Some((node, connections.listeners().get(node, &id)?)))
                    .collect()
            }
            None => self.addresses.lock().clone().into_iter().collect(),
        };
        known.retain(|(node, _)| connections.heard_at(*node).is_some_and(|at| now < at + STAYS_LISTED_FOR));
        let peers = self.handles.sightings.current();
        known.retain(|(node, _)| {
            (dead.contains(node) || !peers.reachable.contains(node)) && !peers.silent.contains(node)
        });
        known
    }

    fn note_addresses(&self) {
        let versions = self.handles.sightings.current().versions.clone();
        let mut addresses = self.addresses.lock();
        addresses
            .extend(versions.into_iter().filter_map(|(node, version)| Some((node, version.kafka_address?))));
        addresses.retain(|node, _| self.handles.connections.members().current().contains_key(node));
    }

    /// Whether this node has just started, and may not have heard from every running member yet.
    fn may_miss_brokers(&self) -> bool {
        let reachable_count = self.handles.sightings.current().reachable.len();
        self.started_at.elapsed() < LEADER_WAIT_MAX
            && reachable_count < self.handles.connections.members().current().len()
    }

    /// Returns a watch that changes when a shard's leader does, and when a node dies or comes back.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Feeds [`Self::changes`] for as long as the node runs.
    pub(crate) async fn watch(&self) {
        let (mut leaders, mut health) =
            (self.handles.groups.leader_changes(), self.handles.sightings.clone());
        loop {
            self.note_addresses();
            tokio::select! {
                Ok(()) = leaders.changed() => {}
                Ok(()) = health.changed() => {}
                else => return,
            }
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Waits a while for these shards to have a live leader. Returns the leaders that were found dead.
    async fn settle(&self, shards: &BTreeSet<ShardId>) -> BTreeSet<NodeId> {
        let (deadline, mut changes) = (Instant::now() + LEADER_WAIT_MAX, self.changes.subscribe());
        loop {
            let dead = self.probe(shards).await;
            changes.mark_unchanged();
            let is_alive =
                |node| !dead.contains(&node) && self.handles.sightings.current().reachable.contains(&node);
            // A node that is cut off may not know that yet, and would list too few brokers.
            let voters = self.handles.groups.catalog().voters();
            let has_quorum = 2 * voters.iter().filter(|node| is_alive(**node)).count() > voters.len();
            let is_settled = (has_quorum || self.handles.serves_without_catalog())
                && !self.may_miss_brokers()
                && self.leaders(shards).all(|leader| leader.is_some_and(is_alive));
            if (is_settled || Instant::now() >= deadline) && !Health::new(&self.handles).is_isolated() {
                return dead;
            }
            // Either way, it is time to look again.
            let _ = time::timeout(PROBE_AGAIN_AFTER, changes.changed()).await;
        }
    }

    /// Returns the leaders that refuse a call.
    async fn probe(&self, shards: &BTreeSet<ShardId>) -> BTreeSet<NodeId> {
        // Probing a sick or silent node would only use up the time.
        let (health, silent) = (Health::new(&self.handles), self.handles.sightings.current().silent.clone());
        let mut others: BTreeSet<_> = self.leaders(shards).flatten().collect();
        others.retain(|node| *node != self.handles.node && !health.is_sick(*node) && !silent.contains(node));
        let probe = async |node| self.refuses_calls(node).await.then_some(node);
        future::join_all(others.into_iter().map(probe)).await.into_iter().flatten().collect()
    }

    /// Callers that arrive during one probe share the next.
    async fn refuses_calls(&self, node: NodeId) -> bool {
        let asked_at = Instant::now();
        let last = Arc::clone(self.last_probes.lock().await.entry(node).or_default());
        let mut last = last.lock().await;
        if let Some((_, refuses)) = last.filter(|(began_at, _)| *began_at > asked_at) {
            return refuses;
        }
        let began_at = Instant::now();
        last.insert((began_at, self.handles.connections.refuses_calls(node, PROBE_WAIT_MAX).await)).1
    }

    fn leaders(&self, shards: &BTreeSet<ShardId>) -> impl Iterator<Item = Option<NodeId>> {
        shards.iter().map(|shard| self.handles.groups.get(*shard)?.leadership().current().leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sick_broker_is_listed_only_while_clients_need_it() {
        let listed = |sick: &[u64], leader| {
            let mut brokers: Vec<_> =
                (1..=3).filter_map(|id| Broker::at(NodeId::new(id), "host:1", None)).collect();
            let shards = [(ShardId::new(1), ShardView { leader, term: 1, replicas: Vec::new() })].into();
            leave_out_sick(&mut brokers, &sick.iter().copied().map(NodeId::new).collect(), &shards);
            brokers.iter().map(|broker| broker.id).collect::<Vec<_>>()
        };
        assert_eq!(listed(&[2], Some(1)), [1, 3]);
        assert_eq!(listed(&[2], Some(2)), [1, 2, 3]);
        assert_eq!(listed(&[1, 2, 3], None), [1, 2, 3]);
    }
}
