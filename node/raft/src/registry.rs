//! The registry of this node's raft groups: opens them from the data directory, starts their background work, and
//! closes them together.

mod startup;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use skein_node_core::broker::{Catalog, MemberState, Placement};
use skein_node_env::{
    clock::Clock, free_space::DiskState, tasks, tasks::boxed, telemetry::Histogram, watches::ReadWatch as _,
};
use skein_node_storage::{
    checkpoint::{CheckpointError, Checkpoints, OpenStore},
    log::Log,
};
use skein_proto::ids::{NodeId, ShardId};
use tokio::{
    sync::{mpsc, watch},
    task::coop::unconstrained,
    time::Instant,
};

use super::{
    election::{leader_hints::LeaderAnnouncement, recovery::recover_all},
    error::{GroupError, GroupFailure},
    group::{GroupDeps, RaftGroup},
    maintenance::{
        MaintenanceError, Scheduler,
        cache_release::CacheReleaser,
        comparison::{Comparer, Comparisons},
        rebuild::keep_intact,
        repair::Repairer,
        scrub::{ScrubOptions, scrub},
    },
    snapshot::Throttle,
    state::{damage::Repairs, load::LoadError, pages::PageMemory, store::ShardStore},
    timers::Timers,
    topology::LeaderChanges,
    transport::Transport,
};

/// If the groups take longer than this to start, one of them waits for other nodes to repair its log, and they may wait
/// for this node to lead a shard.
const START_ALONE_MAX: Duration = Duration::from_secs(30);

/// Everything that a node's groups need.
pub struct RegistryDeps {
    /// This node.
    pub node: NodeId,
    /// The number of message shards. The catalog's shard comes on top.
    pub shard_count: u32,
    /// Timers of every group.
    pub timers: Timers,
    /// The node's log.
    pub log: Log,
    /// How many bytes of the log are kept for replicas that lag, no matter how much of that they lack. A replica that
    /// is further behind is sent a snapshot.
    pub lag_bytes_max: u64,
    /// Bytes of memory for pages of queues' blocks.
    pub page_memory_bytes: u64,
    /// How fast all snapshots together are sent, in bytes per second; 0 for no limit.
    pub snapshot_bytes_per_s: u64,
    /// How the log is scrubbed.
    pub scrubbing: ScrubOptions,
    /// The log's damaged entries.
    pub repairs: Repairs,
    /// Calls to peers.
    pub transport: Arc<dyn Transport>,
    /// Called with this node's copy of the catalog before any group starts, and again before the other groups start:
    /// they may need repairs from nodes that only the catalog names.
    pub on_catalog: Box<dyn Fn(&Catalog) + Send + Sync>,
    /// The node's clock.
    pub clock: Clock,
    /// The disk's free space.
    pub disk: watch::Receiver<DiskState>,
    /// Receives a group's failure. The node must then stop.
    pub failures: mpsc::UnboundedSender<GroupFailure>,
}

/// Why the groups could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenGroupsError {
    /// The checkpoint store failed.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// A checkpoint could not be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The checkpoints are damaged, and there is no other node to rebuild them from.
    #[error(
        "the checkpoints in {dir} are damaged, and there is no other node to rebuild them from; restore the data \
         directory. The damage"
    )]
    Damaged {
        /// Where they are.
        dir: PathBuf,
        /// The damage.
        source: LoadError,
    },
    /// A group could not be started.
    #[error(transparent)]
    Group(#[from] GroupError),
}

/// All raft groups of this node.
pub struct RaftGroups {
    groups: BTreeMap<ShardId, Arc<RaftGroup>>,
    log: Log,
    lag_bytes_max: u64,
    clock: Clock,
    repairs: Repairs,
    confirm_times: Arc<Histogram>,
    memory: Arc<PageMemory>,
    throttle: Arc<Throttle>,
    leader_changes: watch::Receiver<LeaderChanges>,
    disk: watch::Receiver<DiskState>,
    comparisons: Arc<Comparisons>,
    was_store_damaged: bool,
}

impl RaftGroups {
    /// Opens every shard: first its checkpoint, then the rest of its log. No replica stands for election before all are
    /// open, since the node serves no shard before that.
    ///
    /// # Errors
    /// See [`OpenGroupsError`].
    pub async fn open(deps: RegistryDeps, checkpoint_dir: &Path) -> Result<Self, OpenGroupsError> {
        Self::open_with_store(deps, checkpoint_dir, &Checkpoints::open).await
    }

    /// Like [`open`](Self::open), with another checkpoint store.
    #[doc(hidden)]
    #[boxed]
    pub async fn open_with_store(
        deps: RegistryDeps,
        dir: &Path,
        open: &OpenStore,
    ) -> Result<Self, OpenGroupsError> {
        let repairs = deps.repairs.clone();
        let memory = PageMemory::new(deps.page_memory_bytes);
        let (loaded, was_store_damaged) = startup::load_all(&deps, dir, open, &memory)?;
        let throttle = Arc::new(Throttle::new(deps.snapshot_bytes_per_s, deps.clock.clone()));
        let confirm_times = Arc::new(Histogram::default());
        for (shard, index) in deps.log.damaged() {
            repairs.report(shard, index);
        }
        let RegistryDeps { log, transport, node, clock, .. } = &deps;
        let repairer =
            Repairer::new(repairs.clone(), log.clone(), Arc::clone(transport), *node, clock.clone());
        let repairer = Arc::new(repairer);
        tasks::spawn(Arc::clone(&repairer).run());
        let leader_changes = watch::Sender::new(LeaderChanges::new());
        let mut groups = BTreeMap::new();
        let mut catalog = None;
        let alone_until = Instant::now() + START_ALONE_MAX;
        for (replica, checkpoint) in loaded {
            repairer.add_replica(&replica);
            let starting = RaftGroup::start(GroupDeps {
                node: deps.node,
                timers: deps.timers,
                catalog: Arc::clone(catalog.get_or_insert_with(|| Arc::clone(&replica))),
                store: ShardStore {
                    checkpoint,
                    replica,
                    log: log.clone(),
                    memory: Arc::clone(&memory),
                    repairs: repairs.clone(),
                },
                throttle: Arc::clone(&throttle),
                transport: Arc::clone(&deps.transport),
                clock: deps.clock.clone(),
                disk: deps.disk.clone(),
                confirm_times: Arc::clone(&confirm_times),
                leader_changes: leader_changes.clone(),
                failures: deps.failures.clone(),
            });
            let group = Arc::new(started(starting, alone_until, &groups).await?);
            repairer.add_group(&group);
            if group.shard() == ShardId::CATALOG {
                group.replica().with_catalog(&deps.on_catalog);
            }
            groups.insert(group.shard(), group);
        }
        allow_elections(&groups);
        let comparisons = start_background(&deps, groups.values().cloned().collect());
        let RegistryDeps { log, lag_bytes_max, clock, disk, .. } = deps;
        Ok(Self {
            groups,
            log,
            lag_bytes_max,
            clock,
            repairs,
            confirm_times,
            memory,
            throttle,
            leader_changes: leader_changes.subscribe(),
            disk,
            comparisons,
            was_store_damaged,
        })
    }

    /// One shard's group, if this node hosts it.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<&Arc<RaftGroup>> {
        self.groups.get(&shard)
    }

    /// The catalog's group.
    ///
    /// # Panics
    /// Never: every node hosts the catalog.
    #[must_use]
    pub fn catalog(&self) -> &Arc<RaftGroup> {
        self.get(ShardId::CATALOG).expect("every node hosts the catalog")
    }

    /// Returns which nodes should have a replica of each shard, as far as this node knows. The sets are empty before it
    /// knows the cluster's nodes.
    #[must_use]
    pub fn placement(&self) -> Placement {
        let shard_count = self.groups.keys().next_back().map_or(0, |last| last.get());
        self.catalog().replica().with_catalog(|catalog| catalog.placement(shard_count))
    }

    /// Returns the nodes that are drained or leaving, as far as this node knows.
    #[must_use]
    pub fn drained_or_leaving(&self) -> BTreeSet<NodeId> {
        self.catalog().replica().with_catalog(|catalog| {
            let going =
                catalog.nodes().filter(|(_, node)| node.is_drained || node.standing == MemberState::Leaving);
            going.map(|(id, _)| id).collect()
        })
    }

    /// All groups, the catalog first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RaftGroup>> {
        self.groups.values()
    }

    /// Changes whenever any shard's leader changes, as far as this node knows.
    #[must_use]
    pub fn leader_changes(&self) -> watch::Receiver<LeaderChanges> {
        self.leader_changes.clone()
    }

    /// The memory that pages of queues' blocks take.
    #[must_use]
    pub fn page_memory(&self) -> &PageMemory {
        &self.memory
    }

    /// The number of bytes of snapshots sent to other nodes since the node started.
    #[must_use]
    pub fn snapshot_bytes_sent(&self) -> u64 {
        self.throttle.passed_bytes()
    }

    /// How long entries took from being proposed here to being applied here. They are then on disk on a quorum.
    #[must_use]
    pub fn confirm_times(&self) -> &Histogram {
        &self.confirm_times
    }

    /// The damaged entries of this node.
    #[must_use]
    pub fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    /// The results of comparing this node's replicas with the others.
    #[must_use]
    pub fn comparisons(&self) -> &Comparisons {
        &self.comparisons
    }

    /// Whether this node found its checkpoints damaged when it started.
    #[must_use]
    pub const fn was_store_damaged(&self) -> bool {
        self.was_store_damaged
    }

    /// Returns an announcement for each shard that this node leads.
    #[must_use]
    pub fn announcements(&self) -> Vec<LeaderAnnouncement> {
        let led = self.iter().filter(|group| group.is_leader());
        led.map(|group| {
            let term = group.leadership().current().term;
            let caught_up = group.caught_up().into_iter().chain([group.node()]).collect();
            LeaderAnnouncement { shard: group.shard(), term, replicas: group.replica_set(), caught_up }
        })
        .collect()
    }

    /// Notes all shards that a node leads. `announced` is empty when the failure detector has lost the node.
    pub fn note_announcements(&self, from: NodeId, announced: &[LeaderAnnouncement]) {
        for group in self.iter() {
            group.hints.note(from, announced.iter().find(|announced| announced.shard == group.shard()));
        }
    }

    /// Checkpoints every group and compacts the log for as long as it is polled; returns only on failure.
    #[boxed]
    pub async fn maintain(&self) -> MaintenanceError {
        let Self { log, repairs, lag_bytes_max, clock, disk, .. } = self;
        let groups = self.iter().cloned().collect();
        let scheduler =
            Scheduler::new(groups, log.clone(), repairs.clone(), *lag_bytes_max, clock.clone(), disk.clone());
        let releaser = CacheReleaser::new(self.iter().cloned(), log.clone());
        tokio::select! {
            biased;
            Err(error) = scheduler.run() => error,
            never = releaser.run() => match never {},
        }
    }

    /// Deprecated name of [`announcements`](Self::announcements).
    #[deprecated(note = "use `announcements`")]
    #[must_use]
    pub fn led(&self) -> Vec<LeaderAnnouncement> {
        self.announcements()
    }

    /// Deprecated name of [`note_announcements`](Self::note_announcements).
    #[deprecated(note = "use `note_announcements`")]
    pub fn hear(&self, from: NodeId, led: &[LeaderAnnouncement]) {
        self.note_announcements(from, led);
    }

    /// Deprecated name of [`maintain`](Self::maintain).
    #[deprecated(note = "use `maintain`")]
    pub async fn upkeep(&self) -> MaintenanceError {
        self.maintain().await
    }

    /// Stops every group.
    #[boxed]
    pub async fn shutdown(&self) {
        for group in self.groups.values() {
            group.shutdown().await;
        }
    }
}

/// Starts the node's permanent tasks: heartbeats, scrubbing, recovery, rebuilding and the comparison of digests.
fn start_background(deps: &RegistryDeps, groups: Vec<Arc<RaftGroup>>) -> Arc<Comparisons> {
    let RegistryDeps { log, transport, .. } = deps;
    // Otherwise tokio would interrupt it after some number of groups.
    tasks::spawn(unconstrained(tick_all(groups.clone(), deps.timers.heartbeat)));
    tasks::spawn(scrub(log.clone(), deps.repairs.clone(), deps.scrubbing, deps.clock.clone()));
    if let Some(lost) = log.lost_write() {
        tracing::warn!(
            ?lost,
            "the log's last write is torn or damaged, and may have been acknowledged; this node's replicas take full \
             part again once the others have made up for it"
        );
        let replicas = groups.iter().map(|group| group.recovery()).collect();
        tasks::spawn(recover_all(replicas, log.clone(), Arc::clone(transport)));
    }
    for group in &groups {
        tasks::spawn(keep_intact(Arc::clone(group), Arc::clone(transport)));
    }
    let comparisons = Arc::<Comparisons>::default();
    let comparer =
        Comparer { groups, transport: Arc::clone(transport), comparisons: Arc::clone(&comparisons) };
    tasks::spawn(comparer.run());
    comparisons
}

/// Sends the heartbeats of all shards that this node leads at the same moments, so that those to one peer travel
/// together.
async fn tick_all(groups: Vec<Arc<RaftGroup>>, every: Duration) {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        groups.iter().for_each(|group| group.ticker.tick());
    }
}

/// Waits until a group has started. If that takes too long, lets the replicas that have started before stand for
/// election.
async fn started(
    starting: impl Future<Output = Result<RaftGroup, GroupError>>,
    alone_until: Instant,
    others: &BTreeMap<ShardId, Arc<RaftGroup>>,
) -> Result<RaftGroup, GroupError> {
    let mut starting = pin!(starting);
    if let Ok(started) = tokio::time::timeout_at(alone_until, &mut starting).await {
        return started;
    }
    allow_elections(others);
    starting.await
}

/// Lets replicas stand for election, unless their log is damaged.
fn allow_elections(groups: &BTreeMap<ShardId, Arc<RaftGroup>>) {
    let fit = groups.values().filter(|group| !group.repairs().is_unfit(group.shard()));
    fit.for_each(|group| group.eligibility.allow());
}
