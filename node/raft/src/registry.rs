//! The registry of this node's raft groups: opens them from the data directory, starts their background work, and
//! closes them together.

mod opener;
mod standby;
mod startup;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use skein_node_core::broker::{Catalog, MemberState, Placement};
use skein_node_env::{
    clock::Clock,
    free_space::DiskState,
    tasks::{self, TaskGroup, boxed},
    telemetry::Histogram,
    ticks,
    watches::ReadWatch as _,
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

use self::opener::Opener;
pub use self::standby::StandbyGroups;
use super::{
    election::{
        leader_hints::LeaderAnnouncement,
        recovery::{distrust_all, recover_all},
    },
    error::{GroupError, GroupFailure},
    group::RaftGroup,
    maintenance::{
        MaintenanceError, Scheduler,
        cache_release::CacheReleaser,
        comparison::{Comparer, Comparisons},
        rebuild::keep_intact,
        repair::Repairer,
        scrub::{ScrubOptions, scrub},
    },
    shard_table::ShardTable,
    snapshot::Throttle,
    state::{damage::Repairs, load::LoadError, pages::PageMemory},
    timers::Timers,
    topology::{LeaderChanges, ReplicaSet},
    transport::Transport,
};

/// If the groups take longer than this to start, one of them waits for other nodes to repair its log, and they may wait
/// for this node to lead a shard.
const START_ALONE_MAX: Duration = Duration::from_secs(30);

/// Everything that a node's groups need.
pub struct RegistryDeps {
    /// This node.
    pub node: NodeId,
    /// The number of message shards that the cluster was formed with. The catalog's shard comes on top.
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Member,
    Standby,
}

/// All raft groups of this node.
pub struct RaftGroups {
    groups: ShardTable<Arc<RaftGroup>>,
    opener: Arc<Opener>,
    /// The task that opens added shards.
    adding: TaskGroup,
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
        let opened = Self::open_as(Role::Member, deps, dir, open).await?;
        opened.follow_catalog();
        Ok(opened)
    }

    #[boxed]
    async fn open_as(
        role: Role,
        mut deps: RegistryDeps,
        dir: &Path,
        open: &OpenStore,
    ) -> Result<Self, OpenGroupsError> {
        let (repairs, shard_count) = (deps.repairs.clone(), deps.shard_count);
        let memory = PageMemory::new(deps.page_memory_bytes);
        // A standby's count has yet to be compared with the archive, and must leave no trace if it is wrong.
        deps.shard_count = if role == Role::Standby { 0 } else { shard_count };
        let (loaded, checkpoints, was_store_damaged) = startup::load_all(&deps, dir, open, &memory)?;
        deps.shard_count = shard_count;
        let throttle = Arc::new(Throttle::new(deps.snapshot_bytes_per_s, deps.clock.clone()));
        for (shard, index) in deps.log.damaged() {
            repairs.report(shard, index);
        }
        let RegistryDeps { log, transport, node, clock, .. } = &deps;
        let repairer =
            Repairer::new(repairs.clone(), log.clone(), Arc::clone(transport), *node, clock.clone());
        let repairer = Arc::new(repairer);
        tasks::spawn(Arc::clone(&repairer).run());
        let groups = ShardTable::starting_at(ShardId::CATALOG);
        let opener = Arc::new(Opener {
            deps,
            groups: groups.clone(),
            checkpoints: Arc::new(checkpoints),
            memory,
            throttle,
            entry_interval: Arc::default(),
            confirm_times: Arc::default(),
            repairer,
            leader_changes: watch::Sender::new(LeaderChanges::new()),
        });
        let alone_until = Instant::now() + START_ALONE_MAX;
        for shard in loaded {
            let group = started(opener.start(shard), alone_until, &groups).await?;
            if group.shard() == ShardId::CATALOG {
                group.replica().with_catalog(&opener.deps.on_catalog);
            }
            groups.push(group);
        }
        match role {
            Role::Member => allow_elections(&groups),
            // Nobody has counted on its last write, and the archive has those entries.
            Role::Standby => groups.iter().for_each(|group| group.eligibility.clear_loss()),
        }
        let comparisons = start_background(&opener.deps, groups.clone());
        Ok(Self { groups, opener, adding: TaskGroup::default(), comparisons, was_store_damaged })
    }

    /// Opens the shards that the catalog adds from now on.
    fn follow_catalog(&self) {
        let follower = Arc::clone(&self.opener);
        self.adding.spawn(async move {
            let Err(failure) = follower.follow_catalog().await;
            // Nobody listens once the node is stopping.
            let _ = follower.deps.failures.send(failure);
        });
    }

    /// Sets the least time between a message shard's entries, unless they are full. Only the first call counts.
    #[doc(hidden)]
    pub fn set_entry_interval(&self, interval: Duration) {
        let _ = self.opener.entry_interval.set(interval);
    }

    /// One shard's group, once this node has opened it.
    pub fn get(&self, shard: ShardId) -> Option<&Arc<RaftGroup>> {
        self.groups.get(shard)
    }

    /// The catalog's group.
    ///
    /// # Panics
    /// Never: every node hosts the catalog.
    pub fn catalog(&self) -> &Arc<RaftGroup> {
        self.get(ShardId::CATALOG).expect("every node hosts the catalog")
    }

    /// Returns which nodes should have a replica of each shard, as far as this node knows. The sets are empty before it
    /// knows the cluster's nodes.
    pub fn placement(&self) -> Placement {
        let shard_count = self.opener.deps.shard_count;
        self.catalog().replica().with_catalog(|catalog| catalog.placement(shard_count))
    }

    /// Returns one message shard's part of the [placement](Self::placement).
    #[doc(hidden)]
    pub fn placement_of(&self, shard: ShardId) -> BTreeSet<NodeId> {
        let stored = |catalog: &Catalog| Some(catalog.layout()?.shards.get(&shard)?.voters.clone());
        let stored = self.catalog().replica().with_catalog(stored);
        stored.or_else(|| self.placement().remove(&shard)).unwrap_or_default()
    }

    /// Whether these nodes are a quorum of a shard's voters, as far as this node knows. Locks the catalog.
    #[doc(hidden)]
    pub fn has_quorum(&self, group: &RaftGroup, nodes: &BTreeSet<NodeId>) -> bool {
        let ReplicaSet { voters, old_voters, .. } = group.known_replicas();
        let leader = group.leadership().current().leader;
        // Without a leader, a replica of a message shard may have missed its own removal.
        let has_leader = leader.is_some_and(|leader| nodes.contains(&leader));
        let is_current = !voters.is_empty() && (has_leader || group.shard() == ShardId::CATALOG);
        let placed = if is_current { BTreeSet::new() } else { self.placement_of(group.shard()) };
        let sets = [voters, old_voters, placed];
        let mut known = sets.iter().filter(|voters| !voters.is_empty()).peekable();
        known.peek().is_some() && known.all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
    }

    /// Returns how many message shards have a quorum among these nodes. Locks the catalog.
    #[doc(hidden)]
    pub fn quorum_count(&self, nodes: &BTreeSet<NodeId>) -> usize {
        self.formed().skip(1).filter(|group| self.has_quorum(group, nodes)).count()
    }

    /// Keeps every replica from voting as if its log were complete, since the data directory is an old copy. The
    /// future completes once all have caught up, with false if the node stops before.
    #[doc(hidden)]
    pub fn mark_log_outdated(&self) -> impl Future<Output = bool> + Send + use<> {
        distrust_all(
            self.iter().map(|group| group.recovery()).collect(),
            Arc::clone(&self.opener.deps.transport),
        )
    }

    /// Returns the nodes that are drained or leaving, as far as this node knows.
    pub fn drained_or_leaving(&self) -> BTreeSet<NodeId> {
        self.catalog().replica().with_catalog(|catalog| {
            let going =
                catalog.nodes().filter(|(_, node)| node.is_drained || node.standing == MemberState::Leaving);
            going.map(|(id, _)| id).collect()
        })
    }

    /// All groups, the catalog first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RaftGroup>> {
        self.groups.iter()
    }

    /// Like [`iter`](Self::iter), without added shards that are still being formed. Locks the catalog.
    #[doc(hidden)]
    pub fn formed(&self) -> impl Iterator<Item = &Arc<RaftGroup>> {
        self.iter().take(1 + self.formed_shard_count() as usize)
    }

    /// The number of message shards that may have queues, as far as this node knows. Locks the catalog.
    #[doc(hidden)]
    pub fn formed_shard_count(&self) -> u32 {
        self.catalog()
            .replica()
            .with_catalog(|catalog| catalog.formed_shard_count(self.opener.deps.shard_count))
    }

    /// The table of all groups, for parts that follow its growth.
    #[doc(hidden)]
    pub const fn table(&self) -> &ShardTable<Arc<RaftGroup>> {
        &self.groups
    }

    /// Changes whenever any shard's leader changes or a shard is formed, as far as this node knows.
    pub fn leader_changes(&self) -> watch::Receiver<LeaderChanges> {
        self.opener.leader_changes.subscribe()
    }

    /// The memory that pages of queues' blocks take.
    pub fn page_memory(&self) -> &PageMemory {
        &self.opener.memory
    }

    /// The number of bytes of snapshots sent to other nodes since the node started.
    pub fn snapshot_bytes_sent(&self) -> u64 {
        self.opener.throttle.passed_bytes()
    }

    /// How long entries took from being proposed here to being applied here. They are then on disk on a quorum.
    pub fn confirm_times(&self) -> &Histogram {
        &self.opener.confirm_times
    }

    /// The damaged entries of this node.
    pub fn repairs(&self) -> &Repairs {
        &self.opener.deps.repairs
    }

    /// The results of comparing this node's replicas with the others.
    pub fn comparisons(&self) -> &Comparisons {
        &self.comparisons
    }

    /// Whether this node found its checkpoints damaged when it started.
    pub const fn was_store_damaged(&self) -> bool {
        self.was_store_damaged
    }

    /// Returns an announcement for each shard that this node leads.
    pub fn announcements(&self) -> Vec<LeaderAnnouncement> {
        let led = self.iter().filter(|group| group.is_leader());
        led.map(|group| {
            let term = group.leadership().current().term;
            let caught_up = group.known_caught_up();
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
        let RegistryDeps { log, repairs, lag_bytes_max, clock, disk, .. } = &self.opener.deps;
        let groups = self.groups.clone();
        let scheduler =
            Scheduler::new(groups, log.clone(), repairs.clone(), *lag_bytes_max, clock.clone(), disk.clone());
        let releaser = CacheReleaser::new(self.groups.clone(), log.clone());
        tokio::select! {
            biased;
            Err(error) = scheduler.run() => error,
            never = releaser.run() => match never {},
        }
    }

    /// Deprecated name of [`announcements`](Self::announcements).
    #[deprecated(note = "use `announcements`")]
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
        self.adding.shutdown().await;
        futures::future::join_all(self.iter().map(|group| group.shutdown())).await;
    }
}

/// Starts the node's permanent tasks: heartbeats, scrubbing, recovery, rebuilding and the comparison of digests.
fn start_background(deps: &RegistryDeps, groups: ShardTable<Arc<RaftGroup>>) -> Arc<Comparisons> {
    let RegistryDeps { log, transport, .. } = deps;
    // Otherwise tokio would interrupt it after some number of groups.
    tasks::spawn(unconstrained(tick_all(groups.clone(), deps.timers.heartbeat)));
    let scrubbed = groups.clone();
    tasks::spawn(scrub(
        move || scrubbed.iter().cloned().collect(),
        log.clone(),
        deps.repairs.clone(),
        deps.scrubbing,
        deps.clock.clone(),
    ));
    if let Some(lost) = log.lost_write() {
        tracing::warn!(
            ?lost,
            "the log's last write is torn or damaged, and may have been acknowledged; this node's replicas take full \
             part again once the others have made up for it"
        );
        let replicas = groups.iter().map(|group| group.recovery()).collect();
        tasks::spawn(recover_all(replicas, log.clone(), Arc::clone(transport)));
    }
    for group in groups.iter() {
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
async fn tick_all(groups: ShardTable<Arc<RaftGroup>>, every: Duration) {
    let mut ticks = ticks::interval(every);
    loop {
        ticks.tick().await;
        groups.iter().for_each(|group| group.ticker.tick());
    }
}

/// Waits until a group has started. If that takes too long, lets the replicas that have started before stand for
/// election.
async fn started(
    starting: impl Future<Output = Result<Arc<RaftGroup>, GroupError>>,
    alone_until: Instant,
    others: &ShardTable<Arc<RaftGroup>>,
) -> Result<Arc<RaftGroup>, GroupError> {
    let mut starting = pin!(starting);
    if let Ok(started) = tokio::time::timeout_at(alone_until, &mut starting).await {
        return started;
    }
    allow_elections(others);
    starting.await
}

/// Lets replicas stand for election, unless their log is damaged.
fn allow_elections(groups: &ShardTable<Arc<RaftGroup>>) {
    let fit = groups.iter().filter(|group| !group.repairs().is_unfit(group.shard()));
    fit.for_each(|group| group.eligibility.allow());
}
