//! All raft groups of this node: opened from the data directory, checkpointed in the background, closed together.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use skein_proto::ids::{NodeId, ShardId};
use tokio::{
    sync::{mpsc, watch},
    task::coop::unconstrained,
    time::Instant,
};

use super::{
    comparison::{Comparer, Comparisons},
    group::{GroupError, GroupFailure, GroupParts, RaftGroup, Timers, recover_all},
    leadership::LeaderChanges,
    load::LoadError,
    network::Transport,
    pages::PageMemory,
    rebuild::keep_intact,
    repair::{Repairer, Repairs},
    scrub::{Scrubbing, scrub},
    snapshot::Pacer,
    space::{Scarce, SpaceKeeper},
    spares, startup,
};
use crate::{
    broker::{Catalog, Placement, Standing},
    checkpoint::CheckpointError,
    clock::{Clock, millis},
    free_space::DiskState,
    log::{Log, LogFailure},
    tasks,
    telemetry::Histogram,
};

/// A checkpoint is saved after this many bytes of applied entries. A restart replays at most about that many.
const CHECKPOINT_EVERY_BYTES: u64 = 64 << 20;

/// A checkpoint is saved after this long, if anything was applied.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(30);

/// The log's space is looked after when the log has grown by this many segments, for whichever shards.
const SPACE_EVERY_SEGMENTS: u64 = 4;

/// The log's space is looked after at least this often. Every shard with new entries is then checkpointed.
const SPACE_EVERY: Duration = CHECKPOINT_EVERY;

/// While the disk is low, the log's space is looked after this often: publishers wait for it.
const SPACE_EVERY_WHEN_LOW: Duration = Duration::from_secs(2);

/// Leaders tell the other replicas which entries all of them have when the log has grown by this much since the last
/// time. More often would free no segment.
const TELL_BYTES: u64 = 1 << 20;

/// How often the replicas of a shard are compared, if its state has changed. That costs each a checkpoint.
const COMPARE_EVERY: Duration = CHECKPOINT_EVERY;

/// How often the groups are looked after.
const UPKEEP_EVERY: Duration = Duration::from_millis(500);

/// If the groups take longer than this to start, one of them waits for other nodes to repair its log, and they may wait
/// for this node to lead a shard.
pub(super) const START_ALONE_MAX: Duration = Duration::from_secs(30);

/// Everything that a node's groups need.
pub struct GroupsParts {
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
    pub scrubbing: Scrubbing,
    /// The log's damaged entries.
    pub repairs: Repairs,
    /// Calls to peers.
    pub transport: Arc<dyn Transport>,
    /// Is told what this node knows of the catalog before any group starts, and again before the other groups start:
    /// they may need repairs from nodes that only the catalog names.
    pub on_catalog: Box<dyn Fn(&Catalog) + Send + Sync>,
    /// The node's clock.
    pub clock: Clock,
    /// How much room the disk has.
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

/// Why the groups cannot be looked after any more. The node must stop.
#[derive(Debug, thiserror::Error)]
pub enum UpkeepFailure {
    /// A group stopped.
    #[error(transparent)]
    Group(#[from] GroupFailure),
    /// The log could not be written.
    #[error(transparent)]
    Log(#[from] LogFailure),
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
    pacer: Arc<Pacer>,
    leader_changes: watch::Receiver<LeaderChanges>,
    disk: watch::Receiver<DiskState>,
    comparisons: Arc<Comparisons>,
    was_store_damaged: bool,
}

/// A moment, and the size of the log at that moment.
#[derive(Clone, Copy)]
struct LastTime {
    at: Duration,
    /// The number of bytes written to the node's log by then, except for what was written again.
    log_bytes: u64,
}

impl RaftGroups {
    /// Opens every shard: first its checkpoint, then the rest of its log. No replica stands for election before all are
    /// open, since the node serves no shard before that.
    ///
    /// # Errors
    /// See [`OpenGroupsError`].
    pub async fn open(parts: GroupsParts, checkpoint_dir: &Path) -> Result<Self, OpenGroupsError> {
        let repairs = parts.repairs.clone();
        let memory = PageMemory::new(parts.page_memory_bytes);
        let (loaded, was_store_damaged) = startup::load_all(&parts, checkpoint_dir, &memory)?;
        let pacer = Arc::new(Pacer::new(parts.snapshot_bytes_per_s, parts.clock.clone()));
        let confirm_times = Arc::new(Histogram::default());
        for (shard, index) in parts.log.damaged() {
            repairs.report(shard, index);
        }
        let GroupsParts { log, transport, node, clock, .. } = &parts;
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
            let starting = RaftGroup::start(GroupParts {
                node: parts.node,
                timers: parts.timers,
                log: parts.log.clone(),
                catalog: Arc::clone(catalog.get_or_insert_with(|| Arc::clone(&replica))),
                replica,
                checkpoint,
                memory: Arc::clone(&memory),
                pacer: Arc::clone(&pacer),
                transport: Arc::clone(&parts.transport),
                clock: parts.clock.clone(),
                disk: parts.disk.clone(),
                confirm_times: Arc::clone(&confirm_times),
                repairs: repairs.clone(),
                leader_changes: leader_changes.clone(),
                failures: parts.failures.clone(),
            });
            let group = Arc::new(started(starting, alone_until, &groups).await?);
            repairer.add_group(&group);
            if group.shard() == ShardId::CATALOG {
                group.replica().with_catalog(&parts.on_catalog);
            }
            groups.insert(group.shard(), group);
        }
        let_stand(&groups);
        let comparisons = start_background(&parts, groups.values().cloned().collect());
        let GroupsParts { log, lag_bytes_max, clock, disk, .. } = parts;
        Ok(Self {
            groups,
            log,
            lag_bytes_max,
            clock,
            repairs,
            confirm_times,
            memory,
            pacer,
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
                catalog.nodes().filter(|(_, node)| node.is_drained || node.standing == Standing::Leaving);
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
        self.pacer.passed_bytes()
    }

    /// How long entries took from being proposed here to being applied here. They are then on disk on a majority.
    #[must_use]
    pub fn confirm_times(&self) -> &Histogram {
        &self.confirm_times
    }

    /// The damaged entries of this node.
    #[must_use]
    pub fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    /// What came of comparing this node's replicas with the others.
    #[must_use]
    pub fn comparisons(&self) -> &Comparisons {
        &self.comparisons
    }

    /// Whether this node found its checkpoints damaged when it started.
    #[must_use]
    pub const fn was_store_damaged(&self) -> bool {
        self.was_store_damaged
    }

    /// Checkpoints every group and looks after the log's space for as long as it is polled; returns only on failure.
    pub async fn upkeep(&self) -> UpkeepFailure {
        let mut space = SpaceKeeper::new(self.log.clone(), self.repairs.clone());
        let mut last = self.now();
        let mut untold_bytes = 0;
        let mut ticks = tokio::time::interval(UPKEEP_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut sync_count, mut marked_at) = (0, last.at);
        loop {
            ticks.tick().await;
            let syncs_now = self.log.stats().sync_count;
            if std::mem::replace(&mut sync_count, syncs_now) == syncs_now {
                // Damage to a write that another one follows cannot be mistaken for a torn write.
                self.log.flush_committed();
            }
            if self.clock.monotonic() >= marked_at + COMPARE_EVERY {
                marked_at = self.clock.monotonic();
                for group in self.groups.values().filter(|group| group.is_leader()) {
                    if let Err(failure) = group.mark().await {
                        return failure.into();
                    }
                }
            }
            if let Err(failure) = self.look_after(&mut space, &mut last, &mut untold_bytes).await {
                return failure;
            }
        }
    }

    /// Does what is due. `untold_bytes` is how much the log has grown since replicas were told what all of them have.
    async fn look_after(
        &self,
        space: &mut SpaceKeeper,
        last: &mut LastTime,
        untold_bytes: &mut u64,
    ) -> Result<(), UpkeepFailure> {
        for group in self.groups.values() {
            group.update_replicated_index();
            let replica = group.replica();
            if replica.bytes_since_checkpoint() >= CHECKPOINT_EVERY_BYTES || replica.has_unsaved_mark() {
                group.checkpoint().await?;
            }
        }
        let now = self.now();
        let grown_bytes = now.log_bytes - last.log_bytes;
        let growth_max_bytes = SPACE_EVERY_SEGMENTS * self.log.segment_bytes();
        let has_grown = grown_bytes >= growth_max_bytes;
        let elapsed = now.at - last.at;
        let disk = *self.disk.borrow();
        let every = if disk.is_low { SPACE_EVERY_WHEN_LOW } else { SPACE_EVERY };
        if has_grown || space.has_more() || elapsed >= every {
            *last = now;
            *untold_bytes += grown_bytes;
            if *untold_bytes >= TELL_BYTES {
                *untold_bytes = 0;
                self.tell_replicated_indexes().await?;
            }
            // By how much the log would grow in the usual time, at this pace.
            let growth_bytes = grown_bytes * millis(SPACE_EVERY) / millis(elapsed).max(1);
            self.log.limit_spares(spares::worth_keeping(growth_bytes, self.log.segment_bytes(), disk));
            let scarce = match (disk.is_low, growth_bytes >= growth_max_bytes) {
                (true, _) => Scarce::Room,
                (false, true) => Scarce::Time,
                (false, false) => Scarce::Nothing,
            };
            self.free_space(space, scarce).await?;
        }
        Ok(())
    }

    /// Tells replicas which entries all of them have. In a shard without writes they would otherwise never learn it.
    async fn tell_replicated_indexes(&self) -> Result<(), GroupFailure> {
        for group in self.groups.values().filter(|group| group.is_leader()) {
            group.tell_replicated_index(self.clock.wall_ms()).await?;
        }
        Ok(())
    }

    async fn free_space(&self, space: &mut SpaceKeeper, scarce: Scarce) -> Result<(), UpkeepFailure> {
        let groups: Vec<_> = self.groups.values().cloned().collect();
        space.begin(&groups, scarce).await;
        space.checkpoint(&groups).await?;
        self.purge(&groups).await?;
        Ok(space.finish(&groups).await?)
    }

    /// Purges the log, but keeps entries for replicas that lag, as long as those entries lie in the newest part of the
    /// log. The limit applies to the log and not to the entries that a replica lacks, because a few entries of one
    /// shard hold back whole segments.
    ///
    /// While the disk is low, keeps none: a replica that lacks purged entries gets a snapshot, and publishers must not
    /// wait until its node is back.
    async fn purge(&self, groups: &[Arc<RaftGroup>]) -> Result<(), GroupFailure> {
        let lag_bytes = if self.disk.borrow().is_low { 0 } else { self.lag_bytes_max };
        let kept = self.log.oldest_within(lag_bytes);
        for group in groups {
            group.purge(kept, &self.clock).await?;
        }
        Ok(())
    }

    fn now(&self) -> LastTime {
        let stats = self.log.stats();
        LastTime { at: self.clock.monotonic(), log_bytes: stats.bytes_written - stats.bytes_rewritten }
    }

    /// Stops every group.
    pub async fn shutdown(&self) {
        for group in self.groups.values() {
            group.shutdown().await;
        }
    }
}

/// Starts what runs for the node's life: heartbeats, and all that finds and mends damage.
fn start_background(parts: &GroupsParts, groups: Vec<Arc<RaftGroup>>) -> Arc<Comparisons> {
    let GroupsParts { log, transport, .. } = parts;
    // Otherwise tokio would interrupt it after some number of groups.
    tasks::spawn(unconstrained(beat(groups.clone(), parts.timers.heartbeat)));
    tasks::spawn(scrub(log.clone(), parts.repairs.clone(), parts.scrubbing, parts.clock.clone()));
    if let Some(lost) = log.lost_write() {
        tracing::warn!(
            ?lost,
            "the log's last write is torn or damaged, and may have been acknowledged; this node's replicas take full \
             part again once the others have made up for it"
        );
        tasks::spawn(recover_all(groups.clone(), log.clone(), Arc::clone(transport)));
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
async fn beat(groups: Vec<Arc<RaftGroup>>, every: Duration) {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        groups.iter().for_each(|group| group.beat());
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
    let_stand(others);
    starting.await
}

/// Lets replicas stand for election, unless their log is damaged.
fn let_stand(groups: &BTreeMap<ShardId, Arc<RaftGroup>>) {
    let fit = groups.values().filter(|group| !group.repairs().is_unfit(group.shard()));
    fit.for_each(|group| group.step_forward());
}
