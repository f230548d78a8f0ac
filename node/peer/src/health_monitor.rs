//! Drives the [model of health](crate::health) with the clock, the log and the peers' heartbeats, and acts on it.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as _,
    sync::Arc,
    time::Duration,
};

use skein_node_env::{
    tasks, ticks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_raft::RaftGroups;
use skein_node_storage::log::Log;
use skein_proto::{ids::NodeId, limits::CLUSTER_MEMBERS_MAX, schema::peer::WatchLinkRequest};
use tokio::{sync::mpsc, time};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use crate::{
    connections::Connections,
    failure_detector::HEARTBEAT_TIMEOUT,
    health::{
        model::{Model, Roles, Sample},
        view::{ClusterHealth, NodeHealth, Shedding, Verdict},
    },
};

/// How soon to ask a peer for heartbeats again, and one that is too old to send any.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const RETRY_UNSUPPORTED_AFTER: Duration = Duration::from_secs(1);

/// How often to replace the connection of a lost link. TCP backs off, and would notice late that it works again.
const REDIAL_EVERY: Duration = Duration::from_secs(1);

/// How long a new connection may take to be answered, unless the network refuses it sooner.
const OPEN_WITHIN: Duration = Duration::from_secs(5);

/// How often to check the lag of this node's replicas, and its catalog.
const LAG_CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long a node is isolated although its side has the quorums of half of the shards. Clients that can reach the
/// other side of a partition have left by then.
const ISOLATION_MAX: Duration = Duration::from_secs(10);

/// The same for a side with fewer shards. If the other side exists, it serves clients better.
const SMALL_SIDE_ISOLATION_MAX: Duration = Duration::from_secs(60);

/// Keeps [`Connections::health`] and the routes to peers up to date.
pub struct HealthMonitor {
    /// This node.
    pub node: NodeId,
    /// The failure detector's timeout on a quiet network.
    pub timeout_min: Duration,
    /// Connections to the other nodes.
    pub connections: Arc<Connections>,
    /// This node's replicas.
    pub groups: Arc<RaftGroups>,
    /// This node's log.
    pub log: Log,
    /// Receives each node whose shards need new leaders.
    pub failures: mpsc::Sender<NodeId>,
}

impl HealthMonitor {
    /// Runs for as long as the future is polled.
    pub async fn run(self) {
        let (clock, health) = (self.connections.env().clock(), &self.connections.health);
        let model = Model::new(self.node, self.timeout_min, clock.monotonic());
        let interval = model.interval();
        health.start(model);
        let mut members = self.connections.members();
        members.mark_changed();
        let mut receivers = BTreeMap::new();
        let (mut is_lagging, mut lag_check_at, mut alone_since) = (false, Duration::ZERO, None);
        let mut due = time::Instant::now();
        loop {
            let now = clock.monotonic();
            due = ticks::steady_deadline(due, interval);
            if members.has_changed().unwrap_or(false) {
                let ids: BTreeSet<_> = members.current_and_update().keys().copied().collect();
                health.with(|model| model.set_members(now, ids.clone()));
                receivers.retain(|node, _| ids.contains(node));
                for node in ids.into_iter().filter(|node| *node != self.node) {
                    let start = || tasks::spawn(receive_from(Arc::clone(&self.connections), self.node, node));
                    receivers.entry(node).or_insert_with(|| AbortOnDropHandle::new(start()));
                }
            }
            if now >= lag_check_at {
                (is_lagging, lag_check_at) = (self.is_lagging(), now + LAG_CHECK_EVERY);
                let isolation_max = self.isolation_max();
                alone_since = isolation_max.map(|_| alone_since.unwrap_or(now));
                let serves_without_catalog =
                    alone_since.zip(isolation_max).is_some_and(|(since, longest)| now >= since + longest);
                let roles = Roles { serves_without_catalog, ..self.roles() };
                health.with(|model| model.set_roles(roles));
                self.discover_members();
            }
            self.tick(Sample {
                now,
                cpu_time: clock.cpu_time(),
                write: self.log.pending_write(),
                is_lagging,
                clock_error: Duration::from_millis(clock.offset_ms().unsigned_abs()),
            });
            time::sleep_until(due).await;
        }
    }

    fn roles(&self) -> Roles {
        let group = self.groups.catalog();
        let voters = group.known_replicas().voters;
        group.replica().with_catalog(|catalog| {
            let Some(layout) = catalog.layout().filter(|_| !voters.is_empty()) else {
                return Roles::default();
            };
            Roles {
                learners: catalog
                    .nodes()
                    .map(|(node, _)| node)
                    .filter(|node| !voters.contains(node))
                    .collect(),
                dead: catalog.members().filter(|node| layout.is_dead(*node)).collect(),
                serves_without_catalog: false,
            }
        })
    }

    /// Returns the limit of this node's isolation, if it reaches a message shard's quorum but not the catalog's.
    fn isolation_max(&self) -> Option<Duration> {
        let heard = self.connections.heard_within(HEARTBEAT_TIMEOUT);
        if self.groups.has_quorum(self.groups.catalog(), &heard) {
            return None;
        }
        match self.groups.quorum_count(&heard) {
            0 => None,
            count if 2 * count >= self.groups.formed_shard_count() as usize => Some(ISOLATION_MAX),
            _ => Some(SMALL_SIDE_ISOLATION_MAX),
        }
    }

    /// A damaged catalog must ask its leader before it takes entries, and the leader may have joined while this node
    /// was away. So callers count as members until the catalog has caught up.
    fn discover_members(&self) {
        let catalog = self.groups.catalog();
        if !catalog.is_recovering() && !catalog.is_rebuilding() {
            return;
        }
        let (mut callers, mut members) =
            (self.connections.health.callers(), self.connections.members().current().clone());
        let identity = self.connections.identity();
        callers.retain(|node, _| !members.contains_key(node) && !identity.has_removed(*node));
        if !callers.is_empty() && members.len() + callers.len() <= 2 * CLUSTER_MEMBERS_MAX {
            members.extend(callers);
            self.connections.set_members(members);
        }
    }

    fn is_lagging(&self) -> bool {
        self.groups.iter().any(|group| {
            let has_leader = group.leadership().current().leader.is_some();
            has_leader && group.is_here() && !group.has_caught_up()
        })
    }

    fn tick(&self, sample: Sample) {
        let health = &self.connections.health;
        let Some((failed, view)) = health.with(|model| (model.tick(sample), model.view())) else { return };
        health.send_heartbeats();
        let mut has_changed = false;
        for node in view.nodes.keys().copied() {
            let route = health.with(|model| model.route(node)).unwrap_or_default();
            has_changed |= self.connections.set_route(node, route);
        }
        health.view.send_if_modified(|before| {
            if !has_same_states(before, &view) {
                has_changed = true;
                log_changes(before, &view);
            }
            *before = view;
            has_changed
        });
        for node in failed {
            // If the channel is full, Raft's election timeout finds new leaders.
            let _ = self.failures.try_send(node);
        }
    }
}

/// Feeds a peer's heartbeats to the model, until the task is aborted.
async fn receive_from(connections: Arc<Connections>, this: NodeId, node: NodeId) {
    loop {
        let pause = match receive_stream(&connections, this, node).await {
            Err(status) if status.code() == Code::Unimplemented => {
                connections.health.with(|model| model.on_unsupported(node));
                RETRY_UNSUPPORTED_AFTER
            }
            ended => {
                // Errors of the connection have a source; those that the peer sent have none.
                let has_answered = ended.is_err_and(|status| status.source().is_none());
                connections.health.with(|model| model.on_closed(node, has_answered));
                RETRY_AFTER
            }
        };
        time::sleep(pause).await;
    }
}

/// Receives heartbeats on a new connection, until they end or the link is lost.
async fn receive_stream(connections: &Connections, this: NodeId, node: NodeId) -> Result<(), Status> {
    let Some((mut client, _reset_on_drop)) = connections.direct_link(node) else { return Ok(()) };
    let own = connections.members().current().get(&this).cloned().unwrap_or_default();
    let request =
        WatchLinkRequest { peer_address: own.grpc, http_address: own.http, client_address: own.clients };
    let Ok(opened) = time::timeout(OPEN_WITHIN, client.watch_link(request)).await else {
        return Ok(());
    };
    let mut heartbeats = opened?.into_inner();
    loop {
        match time::timeout(REDIAL_EVERY, heartbeats.message()).await {
            Ok(received) => {
                let Some(heartbeat) = received? else { return Ok(()) };
                let now = connections.env().clock().monotonic();
                connections.health.with(|model| model.on_heartbeat(now, node, heartbeat));
            }
            Err(_) if connections.health.with(|model| model.is_lost(node)) == Some(true) => return Ok(()),
            Err(_) => {}
        }
    }
}

/// Whether two views differ only in their durations.
fn has_same_states(before: &ClusterHealth, now: &ClusterHealth) -> bool {
    fn links(health: &NodeHealth) -> impl Iterator<Item = impl PartialEq + use<>> {
        health.links.iter().map(|(node, link)| (*node, link.state, link.relay))
    }
    let is_same = |(before, now): (&NodeHealth, &NodeHealth)| {
        before.verdict == now.verdict && before.symptoms == now.symptoms && links(before).eq(links(now))
    };
    before.shedding == now.shedding
        && before.nodes.keys().eq(now.nodes.keys())
        && before.nodes.values().zip(now.nodes.values()).all(is_same)
}

fn log_changes(before: &ClusterHealth, now: &ClusterHealth) {
    for (node, health) in &now.nodes {
        let why = now.describe(*node);
        if health.verdict == before.verdict(*node) && why == before.describe(*node) {
            continue;
        }
        match health.verdict {
            // The failure detector warns if the node did not leave in an orderly way.
            Verdict::Down => tracing::info!(%node, "the node is down: a quorum has lost contact with it"),
            Verdict::Sick => tracing::warn!(%node, why, "the node is sick, and gives up its shards"),
            _ if !why.is_empty() => tracing::warn!(%node, why, "the node is degraded, but keeps serving"),
            Verdict::Recovering => {
                let seconds = health.probation_left.as_secs();
                tracing::info!(%node, seconds, "the node is recovering, and gets shards back if it stays well");
            }
            Verdict::Serving if health.is_reporting => tracing::info!(%node, "the node is healthy"),
            Verdict::Serving => {}
        }
    }
    if before.shedding == Shedding::None && now.shedding != Shedding::None {
        tracing::warn!("this node sends its clients to other nodes");
    }
}
