//! Starts and stops a node: the only place where its parts are wired together and taken apart.
//!
//! Starting: data directory → cluster joined, if it exists → gRPC listeners (answer Hello) → cluster bootstrapped or
//! found → log → raft groups → shards → service → HTTP, AMQP and Kafka. Stopping: AMQP connections close → streams
//! end with a hint → leaders move → listeners close → groups stop → controllers stop → log closes.
//! A [standby] waits after its raft groups until it is promoted.

mod acceptor;
mod connection;
mod connection_limit;
mod controllers;
mod fence;
mod handshake_queue;
mod http_api;
mod initial_groups;
mod level;
mod listeners;
mod local;
mod loopback;
mod opening;
mod other_cluster;
mod pending;
pub(crate) mod ports;
mod proxy_protocol;
mod removal;
mod replicas;
mod saved_members;
mod security;
mod services;
mod serving;
mod standby;
#[cfg(test)]
mod tests;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use skein_node_auth::{AuthConfigError, Authenticator};
use skein_node_config::{Config, NodeConfig};
use skein_node_env::{
    Env,
    free_space::DiskState,
    tasks::{self, TaskGroup},
    watches::ReadWatch as _,
};
use skein_node_peer::{ClockCheck, Connections, Identity, PeerService, Verdict, cluster_ids};
use skein_node_raft::{GroupFailure, MaintenanceError, OpenGroupsError, RaftGroups, RepairSource};
use skein_node_service::{Admission, NodeHandles, RoutingTables, ServiceSlot, WriteBacklog};
use skein_node_shard::ShardServers;
use skein_node_storage::{
    checkpoint::{Checkpoints, OpenStore},
    log::{Log, LogFailure, OpenError},
};
use skein_node_tls::TlsError;
use skein_proto::{features::FeatureLevel, ids::NodeId};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::{
    controllers::Controllers,
    listeners::Listeners,
    local::LocalNode,
    replicas::{OpenReplicas, Origin, ReplicaOpener},
    services::services,
    serving::ServiceDeps,
    standby::StandbyDir,
};
use crate::{
    bootstrap::BootstrapError,
    datadir::{DataDir, DataDirError, NodeIdentity},
    joining::{self, JoinError},
};

/// The most bytes in flight from a leader to a follower before any is on disk there: 64 requests of 1 MiB.
const FOLLOWED_BYTES_MAX: u64 = 64 << 20;

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is refused.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A listener cannot be opened.
    #[error("{field} {address} cannot be listened on; is another process using the port?")]
    Listen {
        /// The field of the configuration.
        field: &'static str,
        /// The address.
        address: std::net::SocketAddr,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A member's address is malformed.
    #[error("an address in cluster.members is malformed")]
    Address(#[from] tonic::transport::Error),
    /// The cluster cannot be bootstrapped.
    #[error(transparent)]
    Formation(#[from] BootstrapError),
    /// The node cannot join a cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The directory once had a log, and has none now.
    #[error(
        "node {node} finds no log in {dir}: its log is lost. Starting with an empty one loses data. If a disk is not \
         mounted, mount it; otherwise replace this node: run `skein cluster replace {node}`, and start a new one with \
         an empty data_dir, --join-token and the token that the command prints"
    )]
    LostLog {
        /// Where it was.
        dir: PathBuf,
        /// This node.
        node: NodeId,
    },
    /// The catalog has a feature level that this version does not support.
    #[error(
        "this node is too old: it supports feature levels up to {newest}, and its cluster has level {level}; \
         upgrade it",
        newest = FeatureLevel::NEWEST
    )]
    TooOld {
        /// The cluster's level.
        level: FeatureLevel,
    },
    /// The raft groups cannot be opened.
    #[error(transparent)]
    Groups(#[from] OpenGroupsError),
    /// A group failed while the cluster was formed.
    #[error(transparent)]
    Group(#[from] GroupFailure),
    /// A file of `[tls]` is refused.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// `[auth]` is refused.
    #[error(transparent)]
    Auth(#[from] AuthConfigError),
}

impl StartError {
    /// Whether the node was removed from its cluster: its data directory is of no use any more.
    pub const fn is_removed(&self) -> bool {
        matches!(self, Self::Join(JoinError::DataDir(DataDirError::Removed { .. })))
    }
}

/// Why a running node had to stop. It must exit, and never go on: what is in memory may be ahead of the disk.
#[derive(Debug, thiserror::Error)]
pub enum NodeFailure {
    /// The log could not be written.
    #[error(transparent)]
    Log(#[from] LogFailure),
    /// A raft group stopped.
    #[error(transparent)]
    Group(#[from] GroupFailure),
    /// The maintenance of the groups failed.
    #[error(transparent)]
    Upkeep(#[from] MaintenanceError),
    /// The node was removed from the cluster.
    #[error(
        "this node was removed from the cluster, as node {by} says; its data_dir is of no use any more and can be \
         deleted"
    )]
    Removed {
        /// The node that says so.
        by: NodeId,
    },
    /// The cluster has a feature level that this version does not support.
    #[error(
        "this node is too old: it supports feature levels up to {newest}, and the cluster has level {level}, as node \
         {by} says; upgrade it",
        newest = FeatureLevel::NEWEST
    )]
    TooOld {
        /// The node that says so.
        by: NodeId,
        /// The cluster's level.
        level: FeatureLevel,
    },
}

/// A running node.
pub struct Node {
    drain: Duration,
    owner: NodeIdentity,
    identity: watch::Receiver<Identity>,
    groups: Arc<RaftGroups>,
    log: Log,
    handles: Arc<NodeHandles>,
    service: ServiceSlot,
    /// Dropping it tells the service to end its streams.
    serving: DropGuard,
    listeners: Listeners,
    /// The controllers, and the other tasks that run until the groups have stopped.
    background: TaskGroup,
    failures: mpsc::UnboundedReceiver<NodeFailure>,
    dir: DataDir,
    origin: Origin,
}

impl Node {
    /// Starts a node, and returns once it takes calls, if only to answer that it is not up to date yet. A node without
    /// a cluster joins one with `token`. For a standby, this returns after its promotion.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(config: Config, token: Option<&str>) -> Result<Self, StartError> {
        Self::start_in(Env::real(), config, token).await
    }

    /// Like [`start`](Self::start), with the clock, the randomness, the disk and the network of `env`.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_in(
        env: Env,
        config: impl Into<NodeConfig>,
        token: Option<&str>,
    ) -> Result<Self, StartError> {
        Self::start_with_store(env, config.into(), token, &Checkpoints::open).await
    }

    /// Like [`start_in`](Self::start_in), with another checkpoint store.
    #[doc(hidden)]
    pub async fn start_with_store(
        env: Env,
        mut node_config: NodeConfig,
        token: Option<&str>,
        store: &OpenStore,
    ) -> Result<Self, StartError> {
        let dir = DataDir::open(&node_config.base.data_dir, Arc::clone(env.disk()))?;
        let env = env.with_unchecked_clock();
        let mut sockets = listeners::bind(&env, &node_config).await?;
        let owner = joining::join_node(&env, &mut node_config, token, &dir).await?;
        fence::check(&env, &node_config, &dir, owner.as_ref()).await?;
        let standby = StandbyDir::open(&env, &node_config, &dir, owner.as_ref())?;
        let (config, local) = (&node_config, LocalNode::new(&node_config.base, owner));
        let (identity, identity_watch) = watch::channel(local.identity(config, dir.feature_level()));
        let background = TaskGroup::default();
        let (tls, ports) = security::load_tls(&env, config, local.node, &background)?;
        let authenticator = Authenticator::new(&env, &config.auth)?;
        let listeners = Listeners::new(ports, config.connections_max);
        let links = Connections::with_tls(env.clone(), local.members.clone(), identity.subscribe(), tls)?;
        let connections = Arc::new(dir.attach_peer_records(links, identity.clone())?);
        local.report_listeners(config, &connections);
        let late = LateParts { service: ServiceSlot::new(&config.auth), ..LateParts::default() };
        let peers = late.peer_service(&env, &identity_watch, listeners.closed());
        let peers = peers.with_default_shards(config.default_shard_count().is_some());
        let (peers, slot) = (peers.with_connections(&connections), &late.service);
        let (services, health) =
            services(peers, &connections, &identity_watch, slot, config, listeners.closed()).await;
        listeners.serve_grpc(&mut sockets, &services, &connections, slot.clone());

        let (failed, mut failures) = mpsc::unbounded_channel();
        let (tasks, connections, late) = (&background, &connections, &late);
        let opener =
            ReplicaOpener { config, dir: &dir, store, local, identity, connections, late, tasks, failed };
        let replicas = match standby {
            Some(of) => {
                Box::pin(standby::follow(&opener, of, (&listeners, &mut sockets), &mut failures)).await?
            }
            None => Box::pin(opener.open()).await?,
        };

        let stopping = CancellationToken::new();
        let failed = opener.failed.clone();
        let handles = build_handles(opener, &replicas, flag_of(stopping.clone()));
        let OpenReplicas { owner, log, groups, origin, .. } = replicas;
        let serving =
            ServiceDeps { authenticator, slot: slot.clone(), health, origin, owner: &owner, failed };
        let start = |metrics| serving.start(config, &listeners.ports, &handles, &log, tasks, metrics);
        listeners.serve_late(sockets, &env, config, slot, &identity_watch, start);
        Ok(Self {
            drain: config.base.drain,
            owner,
            identity: identity_watch,
            groups,
            log,
            handles,
            service: slot.clone(),
            serving: stopping.drop_guard(),
            listeners,
            background,
            failures,
            dir,
            origin,
        })
    }

    /// Waits until the node fails. Never returns while it is well.
    pub async fn failed(&mut self) -> NodeFailure {
        let groups = Arc::clone(&self.groups);
        let failure = tokio::select! {
            Some(failure) = self.failures.recv() => failure,
            failure = groups.maintain(), if self.origin != Origin::Promoted => failure.into(),
            failure = initial_groups::form_rest(&self.dir, &mut self.owner, &groups) => failure.into(),
            never = level::record(&self.dir, self.identity.clone()) => never,
            never = saved_members::record(&self.dir, &self.handles.connections) => never,
        };
        if let NodeFailure::Removed { .. } = failure {
            removal::record(&self.dir, &self.owner);
        } else if failure.is_fenced() {
            fence::record(&self.dir);
        }
        failure
    }

    /// Stops gracefully: ends streams with a hint, hands leadership over, stops the groups, and closes the log.
    pub async fn stop(self) {
        let Self { drain, groups, log, handles, service, serving, listeners, background, .. } = self;
        listeners.close_amqp().await;
        drop(serving);
        // Streams are to end because the node stops, not because their leader moves. An error means the same as true.
        let _ = handles.stopping.clone().wait_for(|stopping| *stopping).await;
        hand_over(&handles, drain).await;
        if let Ok(service) = service.service() {
            service.hand_over_history().await;
        }
        listeners.close().await;
        groups.shutdown().await;
        background.shutdown().await;
        // Flushing blocks, so it has a thread of its own. Only a panic in there could make it fail.
        let _ = tasks::spawn_blocking(move || log.close()).await;
        tracing::info!("the node has stopped");
    }
}

/// The parts that listeners serve. They start before these exist, since peers need answers in order to bootstrap.
#[derive(Default)]
struct LateParts {
    repair_source: Arc<OnceLock<RepairSource>>,
    groups: Arc<OnceLock<Arc<RaftGroups>>>,
    service: ServiceSlot,
    disk: watch::Sender<DiskState>,
}

impl LateParts {
    /// Makes sure that the peers belong to this node's cluster, and begins to compare clocks and generations with them.
    async fn check_peers(
        &self,
        connections: &Arc<Connections>,
        owner: &NodeIdentity,
        log: &Log,
        tasks: &TaskGroup,
    ) -> Result<(), BootstrapError> {
        let (connections, groups) = (Arc::clone(connections), Arc::clone(&self.groups));
        Box::pin(other_cluster::check(&connections, owner)).await?;
        tasks.spawn(Arc::clone(&connections).compare_generations(log.clone(), Arc::clone(&groups)));
        tasks.spawn(ClockCheck { node: owner.node(), connections, groups }.run());
        Ok(())
    }

    /// Lets the peers reach the groups, and forms those that this node founds.
    async fn serve_groups(&self, groups: &Arc<RaftGroups>, owner: &NodeIdentity) -> Result<(), StartError> {
        check_level(groups)?;
        let _ = self.groups.set(Arc::clone(groups));
        initial_groups::form_own(owner, groups).await?;
        Ok(())
    }

    fn peer_service(
        &self,
        env: &Env,
        identity: &watch::Receiver<Identity>,
        closed: CancellationToken,
    ) -> PeerService {
        let (repair_source, groups) = (Arc::clone(&self.repair_source), Arc::clone(&self.groups));
        PeerService::with_token(
            identity.clone(),
            repair_source,
            groups,
            self.disk.subscribe(),
            closed,
            env.clock().clone(),
        )
    }
}

/// Hands the leadership of this node's shards to other nodes, for no longer than `drain`.
async fn hand_over(handles: &NodeHandles, drain: Duration) {
    let groups = &handles.groups;
    let led: Vec<_> = groups.iter().filter(|group| group.is_leader()).collect();
    // These would refuse publishes, or hand leadership on at once.
    let mut spared = groups.drained_or_leaving();
    spared.extend(&handles.sightings.current().low_on_disk);
    spared.extend(handles.connections.health().current().with_verdict(Verdict::Sick));
    let moves = led.iter().map(|group| async {
        let Some(to) = group.hand_over(&spared).await else { return };
        tracing::info!(shard = %group.shard(), %to, "handed leadership over");
    });
    if tokio::time::timeout(drain, futures::future::join_all(moves)).await.is_err() {
        tracing::warn!(after = ?drain, "some shards were not taken over in time; stopping all the same");
    }
}

/// Returns a flag that turns true when the token is cancelled.
fn flag_of(token: CancellationToken) -> watch::Receiver<bool> {
    let (flag, watched) = watch::channel(false);
    tasks::spawn(async move {
        token.cancelled().await;
        flag.send_replace(true);
        // Watchers take a dropped sender for a change, again and again.
        flag.closed().await;
    });
    watched
}

fn check_level(groups: &RaftGroups) -> Result<(), StartError> {
    let level = groups.catalog().feature_level();
    if level > FeatureLevel::NEWEST { Err(StartError::TooOld { level }) } else { Ok(()) }
}

/// Starts the controllers, and returns the parts that the service uses.
fn build_handles(
    opener: ReplicaOpener<'_>,
    replicas: &OpenReplicas,
    stopping: watch::Receiver<bool>,
) -> Arc<NodeHandles> {
    let ReplicaOpener { config: node_config, local, identity, connections, late, tasks, failed, .. } = opener;
    let (OpenReplicas { owner, log, groups, transport, .. }, disk) = (replicas, late.disk.subscribe());
    let (config, clock) = (&node_config.base, connections.env().clock().clone());
    let shards =
        Arc::new(ShardServers::new_in(groups, log, &clock, connections.env().random(), config.grace));
    let controllers = Controllers { owner, local, identity, failures: failed, tasks };
    let (sightings, activities) = controllers.start(groups, connections, transport, log, &disk, node_config);
    let in_flight_bytes_max = config.limits.in_flight_bytes_max;
    // The backlog includes this node's writes as a follower, which must not make it refuse publishes as a leader.
    // A cluster with the default number of shards gets more as it grows.
    let followed_bytes_max = u64::from(owner.shards.max(config.shard_count)) * FOLLOWED_BYTES_MAX;
    let bytes_max = u64::from(in_flight_bytes_max) + followed_bytes_max;
    let write_backlog = WriteBacklog { bytes: log.waiting_bytes(), bytes_max };
    Arc::new(NodeHandles {
        node: owner.node(),
        cluster_id: cluster_ids::for_clients(&owner.cluster_id).to_owned(),
        shard_count: owner.shards,
        groups: Arc::clone(groups),
        shards,
        connections: Arc::clone(connections),
        transport: Arc::clone(transport),
        sightings,
        activities,
        disk,
        admission: Admission::new(in_flight_bytes_max, write_backlog),
        passing_on: Admission::new(in_flight_bytes_max, WriteBacklog::default()),
        clock,
        routing_tables: RoutingTables::default(),
        creating_groups_of_older: tokio::sync::Mutex::default(),
        message_bytes_max: config.limits.message_bytes_max,
        stopping,
    })
}
