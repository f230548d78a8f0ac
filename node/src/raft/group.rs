//! One raft group on this node: its handle for proposing, reading, and answering peers.

mod beat;
mod opening;
mod peers;
mod purge;
mod recovery;
mod stragglers;

use beat::LeaderHeard;
pub use peers::NeedsSnapshot;
use purge::Purging;
pub(super) use recovery::recover_all;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use openraft::{
    BasicNode, RaftMetrics, ReadPolicy,
    async_runtime::watch::WatchReceiver as _,
    errors::{InitializeError, RaftError},
};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};

use super::{
    candidacy::Candidacy,
    codec::Proposed,
    hearsay::Heard,
    leadership::{LeaderChanges, Leadership, LeadershipWatch},
    network::{Network, Transport},
    pages::PageMemory,
    pause::{Pause, pause},
    proposer::{CommandOutcome, MAILBOX_MAX, Proposal, ProposeError, Proposer},
    repair::Repairs,
    replica::Replica,
    snapshot::{Pacer, Receiver, Saved},
    types::{Raft, TypeConfig},
};
use crate::{
    checkpoint::Checkpoint,
    clock::Clock,
    free_space::DiskState,
    log::{Log, Lost},
    tasks,
    telemetry::{Histogram, TraceId},
};

/// How long a proposal waits for a majority to answer a new leader: they have just voted for it.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(1);

/// Timers of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// How often a leader tells idle followers that it is there.
    pub heartbeat: Duration,
    /// The shortest silence after which a follower stands for election.
    pub election_min: Duration,
    /// The longest silence after which a follower stands for election.
    pub election_max: Duration,
}

impl Timers {
    /// How long a leader may count on the followers that answered it: they elect no other leader meanwhile.
    #[must_use]
    pub fn lease(self) -> Duration {
        self.election_max / 2
    }

    /// The least that a follower waits in addition to the lease. openraft takes the lease itself for the most.
    fn beyond_lease_min(self) -> Duration {
        self.election_min.saturating_sub(self.lease()).max(self.heartbeat + Duration::from_millis(1))
    }
}

/// A group failed for good: its storage broke or it met a bug. The node must stop.
#[derive(Debug, thiserror::Error)]
#[error("shard {shard} stopped: {reason}")]
pub struct GroupFailure {
    /// The shard.
    pub shard: ShardId,
    /// openraft's reason.
    pub reason: String,
}

/// Why a group could not be started.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// openraft refuses the timers.
    #[error("the raft timers are refused: {0}")]
    Config(String),
    /// The group stopped.
    #[error(transparent)]
    Failed(#[from] GroupFailure),
    /// The group cannot be opened without an entry that no node has.
    #[error(
        "entry {index} of shard {shard} is damaged, no other node has it, and node {node} cannot start without it. \
         Replace this node: run `skein cluster replace {node}`, and start a new one with an empty data_dir, \
         --join-token and the token that the command prints"
    )]
    EntryLost {
        /// This node.
        node: NodeId,
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
    },
    /// The checkpoint is older than the beginning of the log, so the state cannot be made again.
    #[error(
        "the checkpoint of shard {shard} is missing or too old, what came after it is no longer in the log, and node \
         {node} knows no other node to rebuild it from. Restore the data directory. If the cluster has other nodes, \
         replace this one instead: run `skein cluster replace {node}`"
    )]
    StateLost {
        /// This node.
        node: NodeId,
        /// The shard.
        shard: ShardId,
    },
}

/// The parts of a group.
pub(super) struct GroupParts {
    pub node: NodeId,
    pub timers: Timers,
    pub log: Log,
    pub replica: Arc<Replica>,
    /// This node's replica of the catalog.
    pub catalog: Arc<Replica>,
    pub checkpoint: Checkpoint,
    pub memory: Arc<PageMemory>,
    pub pacer: Arc<Pacer>,
    pub transport: Arc<dyn Transport>,
    pub clock: Clock,
    pub disk: watch::Receiver<DiskState>,
    pub confirm_times: Arc<Histogram>,
    pub repairs: Repairs,
    /// Updated whenever the shard's leader changes.
    pub leader_changes: watch::Sender<LeaderChanges>,
    pub failures: mpsc::UnboundedSender<GroupFailure>,
}

/// How far a follower is behind in a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerLag {
    /// The follower.
    pub node: NodeId,
    /// The number of entries that it lacks.
    pub entries: u64,
    /// The approximate size of those entries in the log, in bytes.
    pub bytes: u64,
}

/// Handle to one raft group.
pub struct RaftGroup {
    node: NodeId,
    shard: ShardId,
    raft: Raft,
    saved: Saved,
    catalog: Arc<Replica>,
    proposals: mpsc::Sender<Proposal>,
    pause: Pause,
    leadership: watch::Receiver<Leadership>,
    /// The announcement of a leader on another node. Used while this node has no replica.
    heard: watch::Sender<Option<Heard>>,
    replicated_index: Arc<AtomicU64>,
    purging: Purging,
    receiver: Arc<Receiver>,
    /// Set while this node is discarding its replica, and takes no entries.
    letting_go: Arc<AtomicBool>,
    repairs: Repairs,
    leader_heard: LeaderHeard,
    /// What this replica may have lost with the log's last write, until it has recovered.
    lost: watch::Sender<Option<Lost>>,
    /// Whether the node lets this replica stand for election, if the replica is fit for that.
    may_stand: Mutex<bool>,
    clock: Clock,
    failures: mpsc::UnboundedSender<GroupFailure>,
    /// How long a leader may count on the followers that answered it.
    pub(super) lease: Duration,
}

impl RaftGroup {
    pub(super) async fn start(parts: GroupParts) -> Result<Self, GroupError> {
        let GroupParts { node, timers, log, replica, checkpoint, memory, transport, clock, repairs, .. } =
            parts;
        let (confirm_times, failures, leader_changes) =
            (parts.confirm_times, parts.failures, parts.leader_changes);
        let shard = replica.shard();
        let saved = Saved { checkpoint, replica, log, memory, pacer: parts.pacer, repairs: repairs.clone() };
        let (quiet, quiet_watch) = watch::channel(false);
        let purging = Purging::new();
        let candidacy = Candidacy::new(clock.clone(), timers.beyond_lease_min());
        let network = Network::new(Arc::clone(&transport), shard, quiet_watch, purging.given_up(), candidacy);
        let raft = opening::open(node, timers, &saved, &network).await?;

        let replicated_index = Arc::new(AtomicU64::new(0));
        let (proposals, mailbox) = mpsc::channel(MAILBOX_MAX);
        let (pause, pause_watch) = pause();
        let (leadership_sender, leadership) = watch::channel(Leadership { term: 0, leader: None });
        let proposer = Proposer::new(
            raft.clone(),
            leadership.clone(),
            clock.clone(),
            confirm_times,
            Arc::clone(&replicated_index),
            pause_watch,
        );
        tasks::spawn(proposer.run(mailbox));
        let lease = timers.lease();
        let heard = watch::Sender::new(None);
        let watch = LeadershipWatch {
            node,
            shard,
            raft: raft.clone(),
            replica: Arc::clone(&saved.replica),
            clock: clock.clone(),
            lease,
            quiet,
            transport,
            heard: heard.subscribe(),
            leader_changes,
        };
        tasks::spawn(watch.run(leadership_sender, failures.clone()));
        let receiver =
            Receiver::new(saved.clone(), raft.clone(), clock.clone(), parts.disk, failures.clone());
        let lost = watch::Sender::new(saved.log.lost_write().and_then(|lost| lost.of(shard)));
        Ok(Self {
            node,
            shard,
            raft,
            saved,
            catalog: parts.catalog,
            proposals,
            pause,
            leadership,
            heard,
            replicated_index,
            purging,
            receiver,
            letting_go: Arc::default(),
            repairs,
            leader_heard: LeaderHeard::new(clock.clone()),
            lost,
            may_stand: Mutex::new(false),
            clock,
            failures,
            lease,
        })
    }

    /// This node.
    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// The node's clock.
    pub(super) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// openraft's handle.
    pub(super) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The announcement of the shard's leader to nodes without a replica.
    pub(super) fn heard(&self) -> &watch::Sender<Option<Heard>> {
        &self.heard
    }

    /// The receiver of snapshots.
    pub(super) fn receiver(&self) -> &Arc<Receiver> {
        &self.receiver
    }

    /// While this is set, the group takes no entries.
    pub(super) fn letting_go(&self) -> &AtomicBool {
        &self.letting_go
    }

    /// Makes the group's proposer wait.
    pub(super) fn pause(&self) -> &Pause {
        &self.pause
    }

    /// The shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The shard's state on this node.
    #[must_use]
    pub fn replica(&self) -> &Arc<Replica> {
        &self.saved.replica
    }

    /// The cluster's feature level, as far as this node knows. Commands that need a higher one are refused.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        self.catalog.feature_level()
    }

    /// The shard's leader, now and whenever it changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Whether this node leads, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leadership.borrow().leader == Some(self.node)
    }

    /// Queues a command to be proposed, in the order of calls, and returns a channel for its outcome. Waits while the
    /// proposer's mailbox is full. `permit` is held until the outcome is known.
    pub async fn propose_later(
        &self,
        proposed: Proposed,
        permit: Option<OwnedSemaphorePermit>,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, permit, false, None).await
    }

    /// Like [`propose_later`](Self::propose_later), for a batch that may be traced.
    pub async fn propose_followed(
        &self,
        proposed: Proposed,
        permit: OwnedSemaphorePermit,
        trace: Option<TraceId>,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, Some(permit), false, trace).await
    }

    /// Like [`propose_later`](Self::propose_later), for a command that is not urgent: it may wait a moment for others
    /// to share its entry.
    pub async fn propose_patiently(
        &self,
        proposed: Proposed,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        self.submit(proposed, None, true, None).await
    }

    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// See [`ProposeError`], which tells "was not proposed" from "unknown".
    pub async fn propose(&self, proposed: Proposed) -> Result<CommandOutcome, ProposeError> {
        // If nobody answers, openraft refuses the proposal.
        let _ = tokio::time::timeout(ANSWER_WAIT_MAX, self.wait_answered()).await;
        let outcome = self.propose_later(proposed, None).await;
        outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown))
    }

    /// If this node has just begun to lead, waits until a majority has answered it. openraft refuses proposals until
    /// then.
    async fn wait_answered(&self) {
        let mut metrics = self.raft.metrics();
        loop {
            let is_answered = {
                let metrics = metrics.borrow_watched();
                metrics.last_quorum_acked.is_some() || metrics.membership_config.voter_ids().count() <= 1
            };
            if is_answered || !self.is_leader() || metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Confirms with a majority that this node leads, and waits until its state holds everything confirmed before the
    /// call. Returns false if it does not lead.
    pub async fn confirm_leadership(&self) -> bool {
        self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok()
    }

    /// The index of the newest entry in this replica's log, committed or not; 0 if there is none.
    #[must_use]
    pub fn last_log_index(&self) -> u64 {
        self.metrics().last_log_index.unwrap_or_default()
    }

    /// Returns an index that a reader must have applied to see everything confirmed before the call. `None` if this
    /// node does not lead.
    pub async fn read_index(&self) -> Option<u64> {
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.ok()?;
        Some(linearizer.read_log_id().index())
    }

    /// Forms the group with these members. Does nothing if the group was formed before.
    ///
    /// # Errors
    /// When the group has failed.
    pub async fn initialize(&self, members: &BTreeSet<NodeId>) -> Result<(), GroupFailure> {
        // Without addresses, which founders may write differently: all of them must begin with the same entry.
        let members: BTreeMap<u64, BasicNode> =
            members.iter().map(|id| (id.get(), BasicNode::default())).collect();
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(GroupFailure { shard: self.shard, reason: error.to_string() }),
        }
    }

    /// The number of snapshots that this replica has installed since the node started.
    #[must_use]
    pub fn snapshots_installed(&self) -> u64 {
        self.receiver.installed_count()
    }

    /// The damaged entries of this node.
    #[must_use]
    pub fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    /// Stops this replica from leading and from standing for election, because its log is damaged.
    pub(super) async fn step_back(&self) {
        self.set_may_stand(Some(false));
        if self.is_leader()
            && let Some(to) = self.hand_over_at_once().await
        {
            tracing::warn!(shard = %self.shard, %to, "handed leadership over: this node's log is damaged");
        }
    }

    /// Lets this replica stand for election again, once it is fit to lead.
    pub(super) fn step_forward(&self) {
        self.set_may_stand(Some(true));
    }

    /// Tells openraft whether to stand for election, after the replica's fitness has changed.
    pub(super) fn update_candidacy(&self) {
        self.set_may_stand(None);
    }

    fn set_may_stand(&self, may_stand: Option<bool>) {
        // Held throughout, so that openraft is left with the newest answer.
        let mut known = self.may_stand.lock().unwrap_or_else(PoisonError::into_inner);
        *known = may_stand.unwrap_or(*known);
        self.raft.runtime_config().elect(*known && self.is_whole());
    }

    /// Whether this replica has all that it has acknowledged, and a state that can be trusted.
    fn is_whole(&self) -> bool {
        !self.is_recovering() && !self.replica().is_rebuilding() && !*self.replica().is_wrong().borrow()
    }

    /// The newest entry that this replica knows to be committed.
    #[must_use]
    pub fn committed_index(&self) -> Option<u64> {
        self.metrics().local_committed.map(|id| id.index())
    }

    /// Saves a checkpoint if anything was applied since the last one. Returns false if that is not possible now,
    /// because the checkpoint is being sent to another node and must stay as it is.
    ///
    /// # Errors
    /// When the group has failed.
    pub async fn checkpoint(&self) -> Result<bool, GroupFailure> {
        let applied = self.metrics().last_applied;
        let is_saved = applied.is_none() || applied == self.metrics().snapshot;
        let Some(_changing) = self.saved.checkpoint.try_change() else { return Ok(is_saved) };
        if is_saved {
            // Pages may have been read again since the checkpoint was saved.
            self.saved.spill();
            return Ok(true);
        }
        self.raft.trigger().snapshot().await.map_err(|fatal| self.failure(&fatal))?;
        let mut progress = self.raft.metrics();
        while progress.borrow_watched().snapshot < applied {
            progress.changed().await.map_err(|_| GroupFailure {
                shard: self.shard,
                reason: "it ended while a checkpoint was being saved".to_owned(),
            })?;
        }
        Ok(true)
    }

    /// The approximate number of bytes in the shard's log after an entry.
    pub(super) fn log_bytes_after(&self, index: u64) -> u64 {
        self.saved.log.bytes_after(self.shard, index)
    }

    /// How far each other replica is behind, as far as this node knows. Empty if this node does not lead.
    #[must_use]
    pub fn follower_lags(&self) -> Vec<FollowerLag> {
        let metrics = self.metrics();
        let Some(followers) = &metrics.replication else { return Vec::new() };
        let end = metrics.last_log_index.map_or(0, |index| index + 1);
        let lag = |replica| {
            let reached = followers.get(&replica).and_then(Option::as_ref).map_or(0, |id| id.index() + 1);
            let (node, entries) = (NodeId::new(replica), end.saturating_sub(reached));
            let bytes = if entries == 0 { 0 } else { self.log_bytes_after(reached.saturating_sub(1)) };
            FollowerLag { node, entries, bytes }
        };
        replica_ids(&metrics).filter(|replica| *replica != self.node.get()).map(lag).collect()
    }

    /// Ids of the shard's voters.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        self.raft.voter_ids().map(NodeId::new).collect()
    }

    /// Stops the group.
    pub async fn shutdown(&self) {
        // Fails only if the group has stopped before.
        let _ = self.raft.shutdown().await;
    }

    async fn submit(
        &self,
        proposed: Proposed,
        permit: Option<OwnedSemaphorePermit>,
        patient: bool,
        trace: Option<TraceId>,
    ) -> oneshot::Receiver<Result<CommandOutcome, ProposeError>> {
        let (reply, outcome) = oneshot::channel();
        let (needed, cluster) = (proposed.cluster_level_needed(), self.feature_level());
        if needed > cluster {
            // Cannot fail: the receiver is at hand.
            let _ = reply.send(Err(ProposeError::FeatureLevelTooLow { needed, cluster }));
            return outcome;
        }
        let proposal = Proposal { proposed, reply, permit, patient, trace };
        if let Err(refused) = self.proposals.send(proposal).await {
            // Tells the caller even if the proposer is gone.
            let _ = refused.0.reply.send(Err(ProposeError::Stopped));
        }
        outcome
    }

    fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    fn failure(&self, fatal: &openraft::errors::Fatal<TypeConfig>) -> GroupFailure {
        GroupFailure { shard: self.shard, reason: fatal.to_string() }
    }
}

/// The ids of all nodes that have a replica, or are getting one.
fn replica_ids(metrics: &RaftMetrics<TypeConfig>) -> impl Iterator<Item = u64> {
    metrics.membership_config.nodes().map(|(id, _)| *id)
}
