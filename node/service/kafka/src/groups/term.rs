//! One shard's coordinator for one term: the groups in memory, and the task that replicates their changes.
//!
//! Requests run on their own tasks under a lock, so a heartbeat that changes nothing needs no task switch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesOrdered};
use prometheus_client::metrics::counter::Counter;
use skein_coordinator::{Coordinator, Effect, MemberSummary, Response, Settings, Ticket};
use skein_kafka::{ResponseError, messages::ListGroupsRequest};
use skein_node_core::broker::{
    self, COORDINATED_GROUPS_MAX, Command, CoordinatedGroup, Coordination, Outcome, TransactionOutcome,
};
use skein_node_env::{clock::millis, lock::Mutex};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_node_service_base::NodeHandles;
use tokio::{
    sync::{Notify, oneshot},
    time::{self, Instant},
};

use super::{
    eviction::Eviction,
    expiry, lost_members,
    pending::{PendingChanges, Receipt},
};

/// A reply, and the store that must be replicated before it is sent.
pub(crate) type DeferredReply = (Response, Option<Receipt>);

/// The metric counters that all coordinators of a node share.
#[derive(Clone, Default)]
pub(super) struct Counters {
    pub rebalances: Counter,
    pub evictions: Counter,
}

/// The coordinator of a shard that this node leads.
pub(crate) struct Term {
    pub raft: Arc<RaftGroup>,
    handles: Arc<NodeHandles>,
    number: u64,
    /// `None` once the term has ended.
    groups: Mutex<Option<ShardGroups>>,
    /// Wakes the task, for a change to propose or an earlier deadline.
    wake: Notify,
}

/// The groups of a shard, ahead of its log by the pending changes.
pub(crate) struct ShardGroups {
    pub coordinator: Coordinator,
    pub pending: PendingChanges,
    /// The requests waiting for a reply. The coordinator keeps at most a few tickets for each member.
    tickets: BTreeMap<Ticket, oneshot::Sender<DeferredReply>>,
    next_ticket: u64,
    /// The generation or epoch of each group, as last stored.
    epochs: BTreeMap<String, i32>,
    pub(super) counters: Counters,
    /// When the task wakes up by itself.
    wake_at_ms: u64,
}

impl Term {
    /// Fences earlier coordinators and restores the groups. `None` if this node cannot replicate in that term.
    pub(super) async fn begin(
        handles: &Arc<NodeHandles>,
        raft: &Arc<RaftGroup>,
        number: u64,
        counters: &Counters,
    ) -> Option<Self> {
        Box::pin(lost_members::dismiss(raft)).await?;
        let fence = Command::Coordinate { term: number, change: Coordination::Fence };
        verdict_of(&raft.proposals().propose(ProposedCommand::for_shard(&fence)).await)?.ok()?;
        let stored: Vec<_> = raft.replica().with_messages(|shard| {
            shard.coordinated_groups().map(|group| (group.name().to_owned(), group.state().clone())).collect()
        });
        let settings = Settings { groups_max: COORDINATED_GROUPS_MAX, ..Settings::default() };
        let mut groups = ShardGroups {
            coordinator: Coordinator::new(settings, handles.connections.env().random().u64()),
            pending: PendingChanges::default(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            epochs: BTreeMap::new(),
            counters: counters.clone(),
            wake_at_ms: 0,
        };
        for (name, state) in &stored {
            groups.restore(name, state, millis(handles.clock.monotonic()));
        }
        tracing::info!(shard = %raft.shard(), term = number, groups = stored.len(), "coordinating Kafka groups");
        let (raft, handles) = (Arc::clone(raft), Arc::clone(handles));
        Some(Self { raft, handles, number, groups: Mutex::new(Some(groups)), wake: Notify::new() })
    }

    /// Reads or changes the groups, and carries out the decisions that the coordinator made meanwhile.
    pub(crate) fn with<T>(
        &self,
        act: impl FnOnce(&mut ShardGroups) -> Result<T, ResponseError>,
    ) -> Result<T, ResponseError> {
        let mut locked = self.groups.lock();
        let groups = locked.as_mut().ok_or(ResponseError::NotCoordinator)?;
        let result = act(groups);
        groups.carry_out_effects();
        let is_earlier = groups.coordinator.next_deadline().is_some_and(|at_ms| at_ms < groups.wake_at_ms);
        if is_earlier || groups.pending.has_due() {
            self.wake.notify_one();
        }
        result
    }

    /// Returns the names of the groups that begin with a prefix, sorted.
    pub(crate) fn names(&self, prefix: &str) -> Result<BTreeSet<String>, ResponseError> {
        let all = ListGroupsRequest::default();
        self.with(|groups| {
            Ok(groups.coordinator.list(prefix, &all).map(|(name, _)| name.to_owned()).collect())
        })
    }

    /// Returns the members of a group; none if the term has ended.
    pub(crate) fn members(&self, group: &str) -> Vec<MemberSummary> {
        self.with(|groups| Ok(groups.coordinator.members(group))).unwrap_or_default()
    }

    /// Deletes a group that has no members, and waits until that is replicated.
    pub(crate) async fn delete_group(&self, group: &str) -> Result<(), ResponseError> {
        let receipt = self.with(|groups| {
            groups.pending.admit()?;
            groups.coordinator.check_delete(group)?;
            Ok(groups.delete(group))
        })?;
        receipt.replicated().await
    }

    /// Takes on the stored groups that it does not know. They have offsets and no members.
    pub(super) fn adopt_stored(&self) {
        // Fails only if the term has ended. The next one reads all groups.
        let _ = self.with(|groups| {
            let stored: Vec<_> = self.raft.replica().with_messages(|shard| {
                shard.coordinated_groups().map(|group| group.name().to_owned()).collect()
            });
            for name in stored {
                if groups.coordinator.summary(&name).is_none() && !groups.pending.has(&name) {
                    groups.restore(&name, &[], self.now_ms());
                }
            }
            Ok(())
        });
    }

    /// Reads a group's replicated state from the shard.
    pub(crate) fn stored<T>(&self, group: &str, read: impl FnOnce(&CoordinatedGroup) -> T) -> Option<T> {
        self.raft.replica().with_messages(|shard| shard.coordinated_group(group).map(read))
    }

    /// The time by which offsets expire.
    pub(crate) fn aging_ms(&self) -> u64 {
        self.raft.replica().with_messages(|shard| shard.aging_ms(self.handles.clock.wall_ms()))
    }

    /// The time for the coordinator's timers.
    pub(crate) fn now_ms(&self) -> u64 {
        millis(self.handles.clock.monotonic())
    }

    /// Answers all pending and future requests with NOT_COORDINATOR.
    pub(super) fn end(&self) {
        *self.groups.lock() = None;
    }

    /// Proposes changes, and runs timers, expiry and eviction. Returns once memory and the log may have come apart.
    pub(super) async fn run(&self) -> Option<()> {
        let mut outcomes = FuturesOrdered::new();
        let mut sweeps = time::interval_at(Instant::now() + expiry::FIRST_SWEEP_AFTER, expiry::SWEEP_EVERY);
        sweeps.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        let mut eviction = Eviction::new();
        loop {
            eviction.run(self);
            let (due, wake_at_ms) = self.with(|groups| Ok(groups.advance(self.now_ms()))).ok()?;
            for (change, ticket) in due {
                // Consumers commit often, and do not mind sharing an entry.
                let can_wait = matches!(change, Coordination::Commit { .. });
                let proposed = ProposedCommand::for_shard(&Command::Coordinate { term: self.number, change });
                outcomes.push_back(match ticket {
                    Some(ticket) => self.raft.proposals().propose_later(proposed.staged(ticket), None).await,
                    None if can_wait => self.raft.proposals().propose_lazily(proposed).await,
                    None => self.raft.proposals().propose_later(proposed, None).await,
                });
            }
            let rest = Duration::from_millis(wake_at_ms.saturating_sub(self.now_ms()));
            tokio::select! {
                Some(outcome) = outcomes.next() => self.settle(verdict_of(&outcome.ok()?)?),
                () = self.wake.notified() => {}
                () = time::sleep(rest.min(expiry::SWEEP_EVERY)) => {}
                _ = sweeps.tick() => expiry::sweep(self, &self.handles),
            }
        }
    }

    fn settle(&self, verdict: Result<(), ResponseError>) {
        // Fails only if the term has ended.
        let _ = self.with(|groups| {
            let refused = groups.pending.settle(verdict).filter(|_| verdict.is_err());
            // The shard had no room. Members must not go on with a state that the next coordinator would lack.
            if let Some(refused) = refused.filter(|refused| refused.is_last_state) {
                match self.stored(&refused.group, |stored| stored.state().clone()) {
                    Some(state) => groups.restore(&refused.group, &state, self.now_ms()),
                    // A commit is about to create it.
                    None if groups.pending.has(&refused.group) => {
                        groups.restore(&refused.group, &[], self.now_ms());
                    }
                    None => groups.forget(&refused.group),
                }
            }
            Ok(())
        });
    }
}

impl ShardGroups {
    /// Returns a ticket for a request, and where its reply arrives.
    pub(crate) fn ticket(&mut self) -> (Ticket, oneshot::Receiver<DeferredReply>) {
        let (ticket, (reply, replied)) = (Ticket(self.next_ticket), oneshot::channel());
        self.next_ticket += 1;
        self.tickets.insert(ticket, reply);
        (ticket, replied)
    }

    /// Deletes a group with its offsets.
    pub(super) fn delete(&mut self, group: &str) -> Receipt {
        self.forget(group);
        self.pending.push(group, Coordination::DeleteGroup { group: group.to_owned() })
    }

    pub(super) fn forget(&mut self, group: &str) {
        self.coordinator.forget(group);
        self.epochs.remove(group);
    }

    fn restore(&mut self, group: &str, state: &[u8], now_ms: u64) {
        if let Err(error) = self.coordinator.restore(group, state, now_ms) {
            tracing::error!(?group, %error, "a Kafka group keeps its offsets, but its members must join again");
            // An empty state is valid.
            let _ = self.coordinator.restore(group, &[], now_ms);
        }
        self.epochs.insert(group.to_owned(), self.coordinator.summary(group).map_or(0, |group| group.epoch));
    }

    /// Runs the timers. Returns the changes to propose, and when to come again.
    fn advance(&mut self, now_ms: u64) -> (Vec<(Coordination, Option<broker::Ticket>)>, u64) {
        self.coordinator.tick(now_ms);
        self.carry_out_effects();
        self.wake_at_ms = self.coordinator.next_deadline().unwrap_or(u64::MAX);
        (self.pending.take_due(), self.wake_at_ms)
    }

    pub(super) fn carry_out_effects(&mut self) {
        for effect in self.coordinator.take_effects() {
            match effect {
                Effect::Store { group, state } => {
                    self.count_rebalance(&group);
                    self.pending.push(&group, Coordination::Store { group: group.clone(), state });
                }
                Effect::Reply { ticket, group, response } => {
                    if let Some(reply) = self.tickets.remove(&ticket) {
                        // The client may have left.
                        let _ = reply.send((response, self.pending.state_receipt(&group)));
                    }
                }
            }
        }
    }

    fn count_rebalance(&mut self, group: &str) {
        let Some(summary) = self.coordinator.summary(group) else { return };
        let before = self.epochs.insert(group.to_owned(), summary.epoch).unwrap_or_default();
        if summary.epoch > before && summary.members > 0 {
            self.counters.rebalances.inc();
        }
    }
}

/// Returns whether the shard has accepted a change; `None` if that is unknown, or the term is over.
fn verdict_of(outcome: &Result<CommandOutcome, ProposeError>) -> Option<Result<(), ResponseError>> {
    match outcome {
        Ok(CommandOutcome::Shard(Outcome::Coordinated)) => Some(Ok(())),
        Ok(CommandOutcome::Shard(Outcome::TooManyGroups)) => Some(Err(ResponseError::GroupMaxSizeReached)),
        Ok(CommandOutcome::Shard(Outcome::Transaction(outcome))) => Some(Err(match outcome {
            TransactionOutcome::TooLarge => ResponseError::InvalidCommitOffsetSize,
            // The shard is full, or the ticket is stale. The client's retry asks the home again.
            _ => ResponseError::CoordinatorLoadInProgress,
        })),
        _ => None,
    }
}
