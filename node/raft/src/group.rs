//! One raft group on this node: wires its parts, and offers them to the rest of the node.

mod opening;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use skein_node_env::{
    clock::Clock, free_space::DiskState, tasks, tasks::boxed, telemetry::Histogram, watches::ReadWatch as _,
};
use skein_node_storage::log::EntryId;
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};
use tokio::sync::{Notify, mpsc, watch};

use super::{
    adapter::{handle::RaftHandle, self_vote::SelfVote},
    backup::Freezer,
    election::{
        eligibility::Eligibility,
        leader_hints::{LeaderAnnouncement, LeaderHints},
        leadership::LeadershipWatch,
        recovery::Recovery,
        ticker::Ticker,
        transfer::{LeadershipTransfer, TransferError},
    },
    error::{GroupError, GroupFailure},
    intake::Intake,
    membership::{
        MembershipChanges, MembershipError,
        forced::{ForceError, ForcedQuorum, Forcing},
        replica_removal::ReplicaRemoval,
    },
    replication::{
        follower::{Follower, LeaderContact, NeedsSnapshot},
        network::Network,
        pacing::Pacer,
        pause::pause,
        progress::{FollowerLag, Progress},
        proposals::Proposals,
        proposer::{MAILBOX_MAX, Proposer},
        purge::Purger,
    },
    snapshot::{OutgoingSnapshots, ReceiveError, SnapshotProgress, SnapshotReceiver, Throttle},
    state::{damage::Repairs, replica::Replica, store::ShardStore},
    timers::Timers,
    topology::{LeaderChanges, Leadership, ReplicaSet},
    transport::{Transport, appends::Abandonments},
    wire::{
        AppendRequest, AppendResult, LeaderStatus, ReplicaLag, ReplicaStatus, ReplicaSurvey, SnapshotAnswer,
        SnapshotBegin, SnapshotPiece, TransferRequest, VoteRequest, VoteResponse,
    },
};

/// How long to wait until this replica has applied the leader's read index.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);

/// Everything that one group needs.
pub(super) struct GroupDeps {
    pub node: NodeId,
    pub timers: Timers,
    /// The least time between the entries of a message shard.
    pub entry_interval: Arc<OnceLock<Duration>>,
    pub store: ShardStore,
    /// This node's replica of the catalog.
    pub catalog: Arc<Replica>,
    pub throttle: Arc<Throttle>,
    pub transport: Arc<dyn Transport>,
    pub clock: Clock,
    pub disk: watch::Receiver<DiskState>,
    pub confirm_times: Arc<Histogram>,
    /// Updated whenever the shard's leader changes.
    pub leader_changes: watch::Sender<LeaderChanges>,
    pub failures: mpsc::UnboundedSender<GroupFailure>,
}

/// Handle to one raft group.
pub struct RaftGroup {
    pub(super) handle: Arc<RaftHandle>,
    catalog: Arc<Replica>,
    proposals: Proposals,
    follower: Follower,
    pub(super) progress: Progress,
    pub(super) purger: Purger,
    pub(super) receiver: Arc<SnapshotReceiver>,
    snapshots: Arc<OutgoingSnapshots>,
    pub(super) hints: LeaderHints,
    pub(super) ticker: Ticker,
    pub(super) eligibility: Arc<Eligibility>,
    pub(super) transfer: Arc<LeadershipTransfer>,
    membership: MembershipChanges,
    removal: ReplicaRemoval,
    freezer: Arc<Freezer>,
}

/// Starting and stopping.
impl RaftGroup {
    pub(super) async fn start(deps: GroupDeps) -> Result<Self, GroupError> {
        let GroupDeps { node, timers, store, transport, clock, failures, .. } = &deps;
        let (node, shard, lease) = (*node, store.replica.shard(), timers.lease());
        let (quiet, quiet_watch) = watch::channel(false);
        let abandonments = Abandonments::default();
        let self_vote = SelfVote::new(clock.clone(), timers.beyond_lease_min());
        let snapshots =
            OutgoingSnapshots::new(Arc::clone(&deps.throttle), Arc::clone(&deps.catalog), deps.disk.clone());
        let network = Network::new(
            Arc::clone(transport),
            shard,
            Arc::clone(&snapshots),
            quiet_watch,
            abandonments.clone(),
            self_vote,
        );
        let raft = opening::open(node, *timers, store, &network).await?;

        let (leadership_sender, leadership) = watch::channel(Leadership { term: 0, leader: None });
        let handle = RaftHandle {
            node,
            shard,
            raft,
            store: store.clone(),
            transport: Arc::clone(transport),
            clock: clock.clone(),
            lease,
            leadership,
            heartbeat_acks: network.heartbeat_acks(),
            failures: failures.clone(),
            is_stopping: AtomicBool::new(false),
        };
        let group = Self::assemble(Arc::new(handle), abandonments.clone(), network.pacer(), snapshots, &deps);
        let watch = LeadershipWatch {
            handle: Arc::clone(&group.handle),
            quiet,
            abandonments,
            newest_hinted_term: 0,
            hint: group.hints.subscribe(),
            leader_changes: deps.leader_changes,
        };
        tasks::spawn(watch.run(leadership_sender));
        Ok(group)
    }

    /// Makes the parts that work on a running openraft instance, and starts the proposer.
    fn assemble(
        shared: Arc<RaftHandle>,
        abandonments: Abandonments,
        pacer: Pacer,
        snapshots: Arc<OutgoingSnapshots>,
        deps: &GroupDeps,
    ) -> Self {
        let handle = || Arc::clone(&shared);
        let progress = Progress::new(handle());
        let (sender, mailbox) = mpsc::channel(MAILBOX_MAX);
        let (pause, pause_watch) = pause();
        let proposer = Proposer::new(
            handle(),
            Arc::clone(&deps.confirm_times),
            progress.replicated_index(),
            pause_watch,
            pacer.clone(),
            if shared.shard == ShardId::CATALOG { Arc::default() } else { Arc::clone(&deps.entry_interval) },
        );
        let hurry = Arc::new(Notify::new());
        tasks::spawn(proposer.run(mailbox, Arc::clone(&hurry)));

        let intake = Intake::new(handle(), deps.disk.clone());
        let receiver =
            SnapshotReceiver::new(&shared, Arc::clone(&deps.catalog), deps.disk.clone(), Arc::clone(&intake));
        let hints = LeaderHints::new(handle());
        let eligibility = Arc::new(Eligibility::new(handle()));
        let transfer = Arc::new(LeadershipTransfer {
            handle: handle(),
            progress: progress.clone(),
            eligibility: Arc::clone(&eligibility),
            pause,
            pacer,
        });
        let leader_contact = LeaderContact::new(shared.clock.clone());
        let is_being_removed = Arc::<AtomicBool>::default();
        Self {
            catalog: Arc::clone(&deps.catalog),
            proposals: Proposals::new(handle(), Arc::clone(&deps.catalog), sender, hurry),
            follower: Follower {
                handle: handle(),
                lost: eligibility.lost(),
                is_being_removed: Arc::clone(&is_being_removed),
                leader_contact: leader_contact.clone(),
                intake,
            },
            purger: Purger::new(handle(), progress.clone(), abandonments),
            ticker: Ticker { handle: handle(), leader_contact, eligibility: Arc::clone(&eligibility) },
            membership: MembershipChanges { handle: handle(), progress: progress.clone() },
            removal: ReplicaRemoval {
                handle: handle(),
                hints: hints.clone(),
                transfer: Arc::clone(&transfer),
                receiver: Arc::clone(&receiver),
                is_being_removed,
            },
            freezer: Arc::new(Freezer::new(handle())),
            progress,
            receiver,
            snapshots,
            hints,
            eligibility,
            transfer,
            handle: shared,
        }
    }

    pub(super) fn recovery(&self) -> Recovery {
        Recovery {
            handle: Arc::clone(&self.handle),
            eligibility: Arc::clone(&self.eligibility),
            hints: self.hints.clone(),
        }
    }

    /// Stops the group.
    #[boxed]
    pub async fn shutdown(&self) {
        // A leader without a successor may still have deferred acks.
        let _paused = self.transfer.flush().await;
        self.handle.is_stopping.store(true, Ordering::Release);
        // Fails only if the group has stopped before.
        let _ = self.handle.raft.shutdown().await;
    }
}

/// The local replica.
impl RaftGroup {
    pub(super) fn node(&self) -> NodeId {
        self.handle.node
    }

    /// The shard.
    pub fn shard(&self) -> ShardId {
        self.handle.shard
    }

    /// The shard's state on this node.
    pub fn replica(&self) -> &Arc<Replica> {
        self.handle.replica()
    }

    /// The cluster's feature level, as far as this node knows. Commands that need a higher one are refused.
    pub fn feature_level(&self) -> FeatureLevel {
        self.catalog.feature_level()
    }

    /// The index of the newest entry in this replica's log, committed or not; 0 if there is none.
    pub fn last_log_index(&self) -> u64 {
        self.handle.last_log_index()
    }

    /// The newest entry that this replica knows to be committed.
    pub fn committed_index(&self) -> Option<u64> {
        self.handle.metrics().local_committed.map(|id| id.index())
    }

    /// Saves a checkpoint if anything was applied since the last one. Returns false if that is not possible now,
    /// because the checkpoint is being sent to another node and must stay as it is.
    ///
    /// # Errors
    /// When the group has failed.
    #[boxed]
    pub async fn checkpoint(&self) -> Result<bool, GroupFailure> {
        self.handle.checkpoint().await
    }

    /// Freezes the shard's state for backups.
    pub fn freezer(&self) -> &Arc<Freezer> {
        &self.freezer
    }

    /// The number of snapshots that this replica has installed since the node started.
    pub fn snapshots_installed(&self) -> u64 {
        self.receiver.installed_count()
    }

    /// The damaged entries of this node.
    pub fn repairs(&self) -> &Repairs {
        &self.handle.store.repairs
    }

    /// Whether this replica may have lost entries or a vote that it acknowledged, and has not recovered them yet.
    pub fn is_recovering(&self) -> bool {
        self.eligibility.is_recovering()
    }

    /// Whether this replica has discarded its state, or is about to, and waits for a snapshot.
    pub fn is_rebuilding(&self) -> bool {
        *self.replica().is_wrong().current()
            || (self.replica().is_rebuilding() && !self.hints.excludes_this_node())
    }
}

/// Proposals and linearizable reads.
impl RaftGroup {
    /// Returns the way to propose commands to this group.
    pub const fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// Confirms with a quorum that this node leads, and waits until its state holds everything confirmed before the
    /// call. Returns false if it does not lead.
    #[boxed]
    pub async fn confirm_leadership(&self) -> bool {
        self.handle.confirm_leadership().await
    }

    /// Returns an index that a reader must have applied to see everything confirmed before the call. `None` if this
    /// node does not lead.
    #[boxed]
    pub async fn read_index(&self) -> Option<u64> {
        self.handle.read_index().await
    }

    /// Waits until this replica has everything that was confirmed before the call, according to its leader. Returns
    /// false if the leader does not answer, or if this replica is far behind.
    #[boxed]
    pub async fn catch_up(&self, transport: &dyn Transport) -> bool {
        let Some(leader) = self.handle.leadership.current().leader else { return false };
        let index = match leader == self.node() {
            true => self.read_index().await,
            false => transport.read_index(leader, self.shard()).await.ok(),
        };
        let Some(index) = index else { return false };
        let wait = APPLY_WAIT_MAX + transport.condition(leader).grace;
        tokio::time::timeout(wait, self.replica().wait_applied(index)).await.is_ok()
    }
}

/// Replication.
impl RaftGroup {
    /// Takes a stream of appends from a leader and answers each in order. Ends after a refusal.
    ///
    /// # Errors
    /// See [`NeedsSnapshot`]. The leader then drops what it was about to send.
    pub fn handle_append<S>(&self, requests: S) -> BoxStream<'static, Result<AppendResult, NeedsSnapshot>>
    where
        S: Stream<Item = AppendRequest> + Send + 'static,
    {
        self.follower.handle_append(requests)
    }

    /// Answers a single append, usually a heartbeat, which does not wait for fsync. `None` if there is no answer.
    #[boxed]
    pub async fn handle_append_one(&self, request: AppendRequest) -> Option<AppendResult> {
        self.follower.handle_append_one(request).await
    }

    /// Receives a snapshot from the shard's leader, and answers its pieces.
    pub fn receive_snapshot(
        &self,
        begin: SnapshotBegin,
        pieces: BoxStream<'static, Result<SnapshotPiece, String>>,
    ) -> impl Stream<Item = Result<SnapshotAnswer, ReceiveError>> + Send + use<> {
        match self.eligibility.may_have_lost_vote() {
            true => stream::iter([Err(ReceiveError::Recovering)]).left_stream(),
            false => self.receiver.receive(begin, pieces, self.is_recovering()).right_stream(),
        }
    }

    /// How far the snapshot has come that this node is sending to another one, if there is one.
    pub fn snapshot_progress(&self, to: NodeId) -> Option<SnapshotProgress> {
        self.snapshots.progress(to)
    }

    /// Whether this replica has lately refused entries or a snapshot for lack of disk space.
    pub(super) fn lacks_room(&self) -> bool {
        self.follower.intake.lacks_room()
    }

    /// The nodes that refuse this node's snapshots for lack of disk space.
    #[doc(hidden)]
    pub fn full_replicas(&self) -> BTreeSet<NodeId> {
        self.snapshots.refusing()
    }

    /// Returns what a replica lacks that has the entries up to an index. `None` if this node does not lead.
    #[doc(hidden)]
    #[boxed]
    pub async fn measure_lag(&self, after_index: u64) -> Option<ReplicaLag> {
        self.progress.measure_lag(after_index).await
    }

    /// As leader, purges the entry after an index, so that a replica without room for it is sent a snapshot.
    #[doc(hidden)]
    #[boxed]
    pub async fn skip_entries(&self, after_index: u64) -> Result<(), GroupFailure> {
        self.purger.purge_after(after_index).await
    }

    /// How far each other replica is behind, as far as this node knows. Empty if this node does not lead.
    pub fn follower_lags(&self) -> Vec<FollowerLag> {
        self.progress.follower_lags()
    }

    /// The followers that have nearly all of the log and answer heartbeats within the lease; only a leader knows them.
    /// A replica that answers too late would not get answers in time either, if it led.
    pub fn caught_up(&self) -> BTreeSet<NodeId> {
        self.progress.caught_up()
    }

    /// The leader, and the followers that have [caught up](Self::caught_up) according to it.
    #[doc(hidden)]
    pub fn known_caught_up(&self) -> BTreeSet<NodeId> {
        match self.is_leader() {
            true => self.caught_up().into_iter().chain([self.node()]).collect(),
            false => self.hints.caught_up(),
        }
    }

    /// Whether this node's replica counts, and has nearly all of the log, as the shard's leader says.
    pub fn has_caught_up(&self) -> bool {
        self.hints.has_caught_up()
    }

    /// As leader, notes how much of the log every replica has on disk. The next entry tells the others.
    pub fn update_replicated_index(&self) {
        self.progress.update_replicated_index();
    }

    /// As leader, writes an empty entry, which tells every replica how much of the log all of them have on disk. The
    /// replicas of a shard without writes would otherwise never learn it, and the shard's last entries would pin the
    /// log, which all shards share.
    ///
    /// # Errors
    /// When the group has failed.
    pub async fn tell_replicated_index(&self, leader_time_ms: u64) -> Result<(), GroupFailure> {
        self.progress.tell_replicated_index(leader_time_ms).await
    }
}

/// Elections and leadership transfer.
impl RaftGroup {
    /// The shard's leader, now and whenever it changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.handle.leadership.clone()
    }

    /// Whether this node leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.handle.is_leader()
    }

    /// Notes a node's announcement that it leads the shard, or that it does not.
    #[doc(hidden)]
    pub fn note_announcement(&self, from: NodeId, announced: Option<&LeaderAnnouncement>) {
        self.hints.note(from, announced);
    }

    /// Repeats a founder's election if voters have opened their replicas only after it began.
    #[doc(hidden)]
    #[boxed]
    pub async fn repeat_first_election(&self) {
        self.eligibility.repeat_first_election().await;
    }

    /// Answers a candidate. `None` if the group has failed, or if this replica's log is damaged.
    #[boxed]
    pub async fn handle_vote(&self, request: VoteRequest) -> Option<VoteResponse> {
        self.eligibility.handle_vote(request).await
    }

    /// Takes over at a leader's request, or makes way for the node that will. Refuses to take over if it may not lead.
    /// Returns whether it complied.
    #[boxed]
    pub async fn handle_transfer(&self, request: TransferRequest) -> bool {
        self.eligibility.handle_transfer(request).await
    }

    /// Returns this replica's vote and the end of its log. `None` if it may not lead, or if the group has stopped.
    #[boxed]
    pub async fn replica_status(&self) -> Option<ReplicaStatus> {
        self.eligibility.status().await
    }

    /// Returns those of the given nodes that answer that their replica is eligible to lead.
    #[boxed]
    pub async fn fit_among(&self, nodes: &BTreeSet<NodeId>, transport: &dyn Transport) -> BTreeSet<NodeId> {
        self.transfer.fit_among(nodes, transport).await
    }

    /// Transfers leadership to a replica, and waits until it leads. Returns the term in which it does.
    ///
    /// # Errors
    /// See [`TransferError`]. [`RaftGroup::leadership`] tells which node leads then.
    #[boxed]
    pub async fn transfer_to(&self, to: NodeId, transport: &dyn Transport) -> Result<u64, TransferError> {
        self.transfer.transfer_to(to, transport).await
    }

    /// Transfers leadership to the best follower, if this node leads and there is one; to one of the `spared` only if
    /// no other has caught up. Waits until another node leads, and returns the node that was asked.
    #[boxed]
    pub async fn hand_over(&self, spared: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.transfer.hand_over(spared).await
    }
}

/// Membership.
impl RaftGroup {
    /// Forms the group with these members. Does nothing if the group was formed before.
    ///
    /// # Errors
    /// When the group has failed.
    #[boxed]
    pub async fn initialize(&self, members: &BTreeSet<NodeId>) -> Result<(), GroupFailure> {
        self.membership.initialize(members).await
    }

    /// Ids of the shard's voters.
    pub fn voters(&self) -> Vec<NodeId> {
        self.handle.voters()
    }

    /// The nodes that have a replica, as far as this node knows: the newest change may not be committed yet.
    pub fn replica_set(&self) -> ReplicaSet {
        self.handle.replica_set()
    }

    /// The nodes that have a replica, according to this node's replica or, without one, to the shard's leader.
    pub fn known_replicas(&self) -> ReplicaSet {
        self.hints.known_replicas()
    }

    /// The voters and learners of the committed membership, by a linearizable read. `None` if there is no leader to
    /// ask, or while the membership is being changed.
    #[boxed]
    pub async fn agreed_replicas(&self, transport: &dyn Transport) -> Option<BTreeSet<NodeId>> {
        self.removal.agreed_replicas(transport).await
    }

    /// Whether this node has a replica, as far as it knows. A replica does not count while it arrives as a snapshot.
    pub fn is_here(&self) -> bool {
        self.hints.has_replica()
    }

    /// Adds a node as a learner.
    ///
    /// # Errors
    /// See [`MembershipError`].
    #[boxed]
    pub async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), MembershipError> {
        self.membership.add_learner(node, address).await
    }

    /// Removes a learner.
    ///
    /// # Errors
    /// See [`MembershipError`].
    #[boxed]
    pub async fn drop_learner(&self, node: NodeId) -> Result<(), MembershipError> {
        self.membership.drop_learner(node).await
    }

    /// Makes these nodes the voters. Other voters lose their replicas, except that of the catalog.
    ///
    /// # Errors
    /// See [`MembershipError`].
    #[boxed]
    pub async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembershipError> {
        self.membership.set_voters(voters).await
    }

    /// Makes sure that a learner can catch up with a snapshot from this node. The leader must call this until it has.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn renew_snapshot(&self) -> Result<(), MembershipError> {
        self.membership.renew_snapshot().await
    }

    /// As leader, works towards a snapshot from after an entry, for a replica that is being rebuilt.
    ///
    /// # Errors
    /// When the group has failed.
    pub async fn renew_snapshot_after(&self, index: u64) -> Result<(), GroupFailure> {
        self.membership.renew_snapshot_after(index).await
    }

    /// Returns the shard's position, if this node leads and a quorum has just confirmed that. `None` otherwise, while
    /// the membership is being changed, and if `asking_term` is later than this leader's, which then steps down.
    #[boxed]
    pub async fn leader_status(&self, asking_term: u64) -> Option<LeaderStatus> {
        self.removal.leader_status(asking_term).await
    }

    /// Whether this node still has data of a replica that the shard's leader says was removed.
    pub fn has_removed_replica(&self) -> bool {
        self.removal.is_garbage()
    }

    /// Discards this node's data of the shard, if its replica was removed. Returns false if the caller should retry.
    #[boxed]
    pub async fn gc_removed_replica(&self, transport: &dyn Transport) -> bool {
        self.removal.remove(transport).await
    }
}

/// Recovery from the loss of a quorum.
#[doc(hidden)]
impl RaftGroup {
    /// Describes this replica. `None` if the group has stopped.
    #[boxed]
    pub async fn survey(&self) -> Option<ReplicaSurvey> {
        let (status, replica) = (self.handle.status().await?, self.replica());
        Some(ReplicaSurvey {
            status,
            replicas: self.replica_set(),
            has_state: status.last.is_some() && !replica.is_hollow() && !*replica.is_wrong().current(),
            is_damaged: self.repairs().is_unfit(self.shard()),
            has_lost_write: self.is_recovering(),
            lacks_room: self.lacks_room(),
        })
    }

    /// Stops waiting for lost entries after `last`. `term` is the highest of the surviving replicas.
    #[boxed]
    pub async fn accept_lost_write(&self, term: u64, last: Option<EntryId>) {
        self.recovery().accept_loss(term, last).await;
    }

    /// Makes this replica the shard's only voter. The lost nodes must have been shut out.
    ///
    /// # Errors
    /// See [`ForceError`].
    #[boxed]
    pub async fn force_quorum(&self, order: &ForcedQuorum) -> Result<(), ForceError> {
        let (handle, eligibility, receiver) = (&*self.handle, &*self.eligibility, &*self.receiver);
        Forcing { handle, eligibility, receiver, level: self.feature_level() }.force(order).await
    }
}

/// Deprecated names.
impl RaftGroup {
    /// Deprecated name of [`replica_status`](Self::replica_status).
    #[deprecated(note = "use `replica_status`")]
    pub async fn standing(&self) -> Option<ReplicaStatus> {
        self.replica_status().await
    }

    /// Deprecated name of [`leader_status`](Self::leader_status).
    #[deprecated(note = "use `leader_status`")]
    pub async fn standpoint(&self, asking_term: u64) -> Option<LeaderStatus> {
        self.leader_status(asking_term).await
    }

    /// Deprecated name of [`has_removed_replica`](Self::has_removed_replica).
    #[deprecated(note = "use `has_removed_replica`")]
    pub fn is_left_over(&self) -> bool {
        self.has_removed_replica()
    }

    /// Deprecated name of [`gc_removed_replica`](Self::gc_removed_replica).
    #[deprecated(note = "use `gc_removed_replica`")]
    pub async fn let_go(&self, transport: &dyn Transport) -> bool {
        self.gc_removed_replica(transport).await
    }
}
