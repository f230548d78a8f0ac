//! Starts and stops a node: the only place where its parts are wired together and taken apart.
//!
//! Starting: data directory → cluster joined, if it exists → gRPC listener (answers Hello) → cluster formed or found →
//! log → raft groups → shards → API → HTTP. Stopping: streams end with a hint → leaders move → groups stop → log
//! closes.

mod accepting;
mod controllers;
mod forming;
mod level;
mod local;
mod services;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use skein_proto::{features::FeatureLevel, ids::NodeId};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};

use self::{
    accepting::{Acceptor, Places},
    controllers::Controllers,
    local::LocalNode,
    services::{open_to_clients, routes, serve_grpc, wait_true},
};
use crate::{
    api::{Admission, Api, ApiCourier, ApiSlot, RoutingTables, Unwritten},
    clock::Clock,
    config::Config,
    controller::introduce,
    datadir::{DataDir, DataDirError, Owner},
    disk::{Disk, RealDisk},
    formation::{self, FormationError},
    free_space::{self, DiskState},
    http,
    joining::{self, JoinError},
    log::{Log, LogFailure, LogOptions, OpenError},
    peer::{Connections, Identity, Incoming, Members, PeerService, PeerTransport, Sightings},
    raft::{
        GroupFailure, GroupsParts, OpenGroupsError, RaftGroups, RepairSource, Repairs, Transport,
        UpkeepFailure,
    },
    shard::{ShardServers, dead_letters::Courier},
    tasks,
};

/// How long to wait for connections to close at the end: their streams have been told by then.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// What a leader may have sent to a follower before the first of it is on disk there: 64 requests of 1 MiB.
const FOLLOWED_BYTES_MAX: u64 = 64 << 20;

/// The most connections to the HTTP listener. Probes and monitoring need few, and get through however many clients
/// there are.
const HTTP_CONNECTIONS_MAX: usize = 128;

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
        /// What the operating system says.
        source: std::io::Error,
    },
    /// A member's address is malformed.
    #[error("an address in cluster.members is malformed")]
    Address(#[from] tonic::transport::Error),
    /// The cluster cannot be formed.
    #[error(transparent)]
    Formation(#[from] FormationError),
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
}

impl StartError {
    /// Whether the node was removed from its cluster: its data directory is of no use any more.
    #[must_use]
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
    /// The upkeep of the groups failed.
    #[error(transparent)]
    Upkeep(#[from] UpkeepFailure),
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
    config: Config,
    owner: Owner,
    identity: watch::Receiver<Identity>,
    groups: Arc<RaftGroups>,
    log: Log,
    sightings: watch::Receiver<Sightings>,
    stopping: watch::Sender<bool>,
    closed: watch::Sender<bool>,
    failures: mpsc::UnboundedReceiver<NodeFailure>,
    servers: Vec<tokio::task::JoinHandle<()>>,
    dir: DataDir,
}

impl Node {
    /// Starts a node, and returns once it takes calls, if only to answer that it is not up to date yet. A node without
    /// a cluster joins one with `token`.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(config: Config, token: Option<&str>) -> Result<Self, StartError> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let dir = DataDir::open(&config.data_dir, Arc::clone(&disk))?;
        let grpc_listener = listen("listen.grpc", config.listen_grpc).await?;
        let http_listener = listen("listen.http", config.listen_http).await?;
        let local = LocalNode::new(&config, joining::join(&config, token, &dir).await?);
        let (identity, identity_watch) = watch::channel(local.identity(&config, dir.feature_level()));
        let connections = Arc::new(Connections::new(local.members.clone(), identity_watch.clone())?);
        let (closed, closed_watch) = watch::channel(false);
        let (repair_source, slot) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
        let incoming = Incoming { identity: identity_watch.clone() };
        let (disk_state, disk_watch) = watch::channel(DiskState::default());
        let peers = PeerService::new(
            identity_watch.clone(),
            Arc::clone(&repair_source),
            Arc::clone(&slot),
            disk_watch.clone(),
            closed_watch.clone(),
            Clock::real(),
        );
        let clients = ApiSlot::default();
        let (routes, health) = routes(peers, incoming, &clients, &connections).await;
        let grpc = Acceptor::new(grpc_listener, Places::within_file_limit());
        let mut servers = vec![tasks::spawn(serve_grpc(grpc, routes, closed_watch.clone()))];

        let mut owner = match local.owner.clone() {
            Some(owner) if owner.has_joined() => owner,
            owner => formation::join(&config, local.node, owner, &dir, &connections, &identity).await?,
        };
        let (failure_sender, failures) = mpsc::unbounded_channel();
        let is_founding = !owner.has_log && !owner.has_joined();
        let log = open_log(&config, &dir, &mut owner, Arc::clone(&disk), failure_sender.clone())?;
        let repairs = Repairs::default();
        // Neither this nor setting `slot` below can fail: both are set only here. This one comes first, since peers may
        // need it to open their groups.
        let _ = repair_source.set(RepairSource::new(&log, &repairs));
        tasks::spawn(watch_disk(&config, disk, &log, disk_state));
        let transport: Arc<dyn Transport> = Arc::new(PeerTransport::new(Arc::clone(&connections)));
        let peers = Peers { transport: &transport, connections: &connections, members: &local.members };
        let failed = failure_sender.clone();
        let parts = groups_parts(&config, &owner, &log, repairs, peers, disk_watch.clone(), failed);
        let groups = Arc::new(RaftGroups::open(parts, &dir.checkpoint()).await?);
        check_level(&groups)?;
        let _ = slot.set(Arc::clone(&groups));
        forming::form_own(&owner, &groups).await?;

        let (stopping, stopping_watch) = watch::channel(false);
        let watches = Watches { disk: disk_watch, stopping: stopping_watch };
        let controllers = Controllers { owner: &owner, local, identity, failures: failure_sender };
        let api = build_api(&config, controllers, &groups, &log, connections, transport, watches);
        let http_state = http::HttpState::new(Arc::clone(&api), log.clone()).waiting_for(clients.clone());
        servers.push(tasks::spawn(serve_http(http_listener, http_state, closed_watch)));
        let (sightings, has_joined) = (api.sightings.clone(), owner.has_joined());
        tasks::spawn(async move {
            if is_founding {
                level::wait_first_raise(Arc::clone(&api)).await;
            }
            open_to_clients(api, has_joined, clients, health).await;
        });
        tracing::info!(
            node = %owner.node(), grpc = %config.listen_grpc, http = %config.listen_http, "the node takes calls"
        );
        let identity = identity_watch;
        Ok(Self { config, owner, identity, groups, log, sightings, stopping, closed, failures, servers, dir })
    }

    /// Waits until the node fails. Never returns while it is well.
    pub async fn failed(&mut self) -> NodeFailure {
        let groups = Arc::clone(&self.groups);
        let failure = tokio::select! {
            Some(failure) = self.failures.recv() => failure,
            failure = groups.upkeep() => failure.into(),
            failure = forming::form_rest(&self.dir, &mut self.owner, &groups) => failure.into(),
            never = level::record(&self.dir, self.identity.clone()) => never,
        };
        if let NodeFailure::Removed { .. } = failure
            && let Err(error) = self.dir.claim(&self.owner.clone().removed())
        {
            // If the node is started again, the others tell it again.
            tracing::warn!(%error, "the data directory does not say that its node was removed");
        }
        failure
    }

    /// Stops gracefully: ends streams with a hint, hands leadership over, stops the groups, and closes the log.
    pub async fn stop(self) {
        self.stopping.send_replace(true);
        self.hand_over().await;
        self.closed.send_replace(true);
        for server in self.servers {
            let mut server = server;
            if tokio::time::timeout(CLOSE_WAIT_MAX, &mut server).await.is_err() {
                server.abort();
            }
        }
        self.groups.shutdown().await;
        let log = self.log;
        // Flushing blocks, so it has a thread of its own. Only a panic in there could make it fail.
        let _ = tasks::spawn_blocking(move || log.close()).await;
        tracing::info!("the node has stopped");
    }

    async fn hand_over(&self) {
        let led: Vec<_> = self.groups.iter().filter(|group| group.is_leader()).collect();
        // These would refuse publishes, or hand leadership on at once.
        let spared = &self.groups.drained_or_leaving() | &self.sightings.borrow().low_on_disk;
        let moves = led.iter().map(|group| async {
            let Some(to) = group.hand_over(&spared).await else { return };
            tracing::info!(shard = %group.shard(), %to, "handed leadership over");
        });
        if tokio::time::timeout(self.config.drain, futures::future::join_all(moves)).await.is_err() {
            tracing::warn!(after = ?self.config.drain, "some shards were not taken over in time; \
            stopping all the same");
        }
    }
}

async fn listen(field: &'static str, address: std::net::SocketAddr) -> Result<TcpListener, StartError> {
    TcpListener::bind(address).await.map_err(|source| StartError::Listen { field, address, source })
}

async fn serve_http(listener: TcpListener, state: http::HttpState, closed: watch::Receiver<bool>) {
    let acceptor = Acceptor::new(listener, Places::new(HTTP_CONNECTIONS_MAX));
    if let Err(error) = http::serve(acceptor, state, wait_true(closed)).await {
        tracing::error!(%error, "the HTTP listener failed");
    }
}

fn check_level(groups: &RaftGroups) -> Result<(), StartError> {
    let level = groups.catalog().feature_level();
    if level > FeatureLevel::NEWEST { Err(StartError::TooOld { level }) } else { Ok(()) }
}

/// Opens the log, or creates one in a directory that has never had any.
fn open_log(
    config: &Config,
    dir: &DataDir,
    owner: &mut Owner,
    disk: Arc<dyn Disk>,
    failures: mpsc::UnboundedSender<NodeFailure>,
) -> Result<Log, StartError> {
    let path = dir.log();
    let unreadable = |source| OpenError::Io { path: path.clone(), action: "list", source };
    if owner.has_log && !Log::is_in(disk.as_ref(), &path).map_err(unreadable)? {
        return Err(StartError::LostLog { dir: path, node: owner.node() });
    }
    let options = LogOptions {
        segment_bytes: config.log.segment_bytes,
        cache_bytes: config.log.cache_bytes,
        direct_io: config.log.direct_io,
        ..LogOptions::default()
    };
    // The receiver is gone if the node is already stopping.
    let on_failure = move |failure: LogFailure| drop(failures.send(failure.into()));
    let log = Log::open_witnessed(disk, &path, options, on_failure)?;
    if !owner.has_log {
        owner.has_log = true;
        dir.claim(owner)?;
    }
    Ok(log)
}

/// Watches the disk's room until there are no more listeners.
fn watch_disk(
    config: &Config,
    disk: Arc<dyn Disk>,
    log: &Log,
    state: watch::Sender<DiskState>,
) -> impl Future<Output = ()> + use<> {
    let watched = free_space::Watched {
        disk,
        dir: config.data_dir.clone(),
        disk_low_bytes: config.limits.disk_low_bytes,
        segment_bytes: config.log.segment_bytes,
    };
    let log = log.clone();
    free_space::watch(watched, move || log.stats().spare_bytes, state)
}

/// How this node reaches the others.
#[derive(Clone, Copy)]
struct Peers<'a> {
    transport: &'a Arc<dyn Transport>,
    connections: &'a Arc<Connections>,
    members: &'a Members,
}

/// Returns what the raft groups need. Their failures are passed on to `failures`.
fn groups_parts(
    config: &Config,
    owner: &Owner,
    log: &Log,
    repairs: Repairs,
    peers: Peers<'_>,
    disk: watch::Receiver<DiskState>,
    failures: mpsc::UnboundedSender<NodeFailure>,
) -> GroupsParts {
    let (group_failures, mut group_failure) = mpsc::unbounded_channel();
    tasks::spawn(async move {
        while let Some(failure) = group_failure.recv().await {
            let _ = failures.send(NodeFailure::Group(failure));
        }
    });
    GroupsParts {
        node: owner.node(),
        shard_count: owner.shards,
        timers: config.timers,
        log: log.clone(),
        lag_bytes_max: config.log.lag_bytes_max,
        page_memory_bytes: config.page_memory_bytes,
        snapshot_bytes_per_s: config.log.snapshot_bytes_per_s,
        scrubbing: config.log.scrubbing,
        repairs,
        transport: Arc::clone(peers.transport),
        on_catalog: Box::new(introduce(peers.connections, peers.members)),
        clock: Clock::real(),
        disk,
        failures: group_failures,
    }
}

/// The states that the API watches.
struct Watches {
    disk: watch::Receiver<DiskState>,
    stopping: watch::Receiver<bool>,
}

fn build_api(
    config: &Config,
    controllers: Controllers<'_>,
    groups: &Arc<RaftGroups>,
    log: &Log,
    connections: Arc<Connections>,
    transport: Arc<dyn Transport>,
    watches: Watches,
) -> Arc<Api> {
    let clock = Clock::real();
    let shards = Arc::new(ShardServers::new(groups, log, &clock, config.grace));
    let owner = controllers.owner.clone();
    let (sightings, activities) = controllers.start(groups, &connections, &transport, &clock, &watches.disk);
    let in_flight_bytes_max = config.limits.in_flight_bytes_max;
    // What this node takes as a follower waits as well, and is no reason to refuse what it leads.
    let followed_bytes_max = u64::from(owner.shards) * FOLLOWED_BYTES_MAX;
    let bytes_max = u64::from(in_flight_bytes_max) + followed_bytes_max;
    let unwritten = Unwritten { bytes: log.waiting_bytes(), bytes_max };
    let api = Arc::new(Api {
        node: owner.node(),
        cluster_id: owner.cluster_id,
        shard_count: owner.shards,
        groups: Arc::clone(groups),
        shards: Arc::clone(&shards),
        connections,
        transport,
        sightings,
        activities,
        disk: watches.disk,
        admission: Admission::new(in_flight_bytes_max, unwritten),
        passing_on: Admission::new(in_flight_bytes_max, Unwritten::default()),
        clock,
        routing_tables: RoutingTables::default(),
        creating_groups_of_older: tokio::sync::Mutex::default(),
        message_bytes_max: config.limits.message_bytes_max,
        stopping: watches.stopping,
    });
    let courier: Arc<dyn Courier> = Arc::new(ApiCourier(Arc::clone(&api)));
    shards.start(&courier);
    api
}
