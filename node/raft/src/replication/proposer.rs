//! Batches a shard's commands into raft entries: whatever queued up while earlier entries were being replicated.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use openraft::{
    async_runtime::watch::WatchReceiver as _, errors::ClientWriteError, impls::OneshotResponder,
    raft::ClientWriteResult,
};
use skein_node_core::broker::{CatalogOutcome, Outcome};
use skein_node_env::{
    telemetry::{Histogram, TRACES, TraceId},
    watches::ReadWatch as _,
};
use skein_proto::{features::FeatureLevel, ids::NodeId, limits::BATCH_BYTES_MAX};
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc, oneshot};

use super::{pacing::Pacer, pause::PauseWatch};
use crate::{
    adapter::handle::RaftHandle,
    codec::{self, EntryHead, ProposedCommand},
    topology::Leadership,
    types::{Body, Outcomes, TypeConfig},
};

/// How many commands may wait to be proposed. Admission limits their bytes; this limits their number.
pub(crate) const MAILBOX_MAX: usize = 4_096;

/// An entry takes no more commands once it has this many bytes of them.
const ENTRY_BYTES_MAX: usize = 1 << 20;

/// An entry takes no more proposals once it has this many commands, or many tiny ones would take long to apply.
const ENTRY_COMMANDS_MAX: usize = 4_096;

/// Commands that come while an entry is in flight wait for its outcome, and share the next one. Once this many bytes
/// are queued, they wait no longer, as long as fewer than `IN_FLIGHT_MAX` entries are in flight.
const WORTHWHILE_BYTES: usize = 256 << 10;
const IN_FLIGHT_MAX: usize = 16;

/// From this round trip on, waiting for an outcome costs more than further fsyncs do. Entries are then pipelined, up to
/// so many in a round trip.
const PIPELINED_ROUND_TRIP_MIN: Duration = Duration::from_millis(3);
const ENTRIES_PER_ROUND_TRIP: u32 = 12;
const ROUND_TRIP_READ_EVERY: Duration = Duration::from_millis(250);

/// How long a command that is not urgent waits for others to share its entry. An ack that shares an entry with the next
/// publish costs no fsync of its own.
const LINGER: Duration = Duration::from_millis(1);

/// The same for a command that nobody awaits. From 40 publishes a second in a shard, acks then need no entries.
const DEFERRAL: Duration = Duration::from_millis(25);

/// Commands wait while their shard is read-only, and the proposer checks this often whether it still is.
const READ_ONLY_CHECK_EVERY: Duration = Duration::from_millis(100);

/// How long to wait for an outcome once this node no longer leads: its successor may be about to tell it.
const OUTCOME_WAIT_MAX: Duration = Duration::from_millis(300);

/// The outcome of one command.
#[derive(Debug, Clone, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "boxing the catalog's outcome would spare a message's path only a short copy"
)]
pub enum CommandOutcome {
    /// The outcome of a message shard's command.
    Shard(Outcome),
    /// The outcome of a command for the catalog.
    Catalog(CatalogOutcome),
}

/// Why a command has no outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead the shard: the command was not proposed.
    #[error("this node does not lead the shard")]
    NotLeader {
        /// The node that leads, if known.
        leader: Option<NodeId>,
    },
    /// Leadership moved while the command was in flight: it may take effect, or not.
    #[error("leadership moved while the command was in flight; whether it takes effect is unknown")]
    OutcomeUnknown,
    /// The group is stopping: the command was not proposed.
    #[error("the shard is shutting down")]
    Stopped,
    /// Some replica might not understand the command: it was not proposed.
    #[error("this needs feature level {needed}, and the cluster has level {cluster}")]
    FeatureLevelTooLow {
        /// The level that the command needs.
        needed: FeatureLevel,
        /// The cluster's level, as far as this node knows.
        cluster: FeatureLevel,
    },
}

/// How long a command may wait for others to share its entry, shortest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    Now,
    Soon,
    Deferred,
}

pub(crate) struct Proposal {
    /// Commands that come just before `proposed` in its entry, with their traces. Most proposals have none.
    pub before: Vec<(ProposedCommand, Option<TraceId>)>,
    pub proposed: ProposedCommand,
    pub reply: Reply,
    /// Held until the outcome is known, so that admission counts bytes in flight.
    pub permit: Option<OwnedSemaphorePermit>,
    pub urgency: Urgency,
    /// The trace of the command's batch, if it is traced.
    pub trace: Option<TraceId>,
}

/// Where the outcomes of a proposal go.
pub(crate) enum Reply {
    One(oneshot::Sender<Result<CommandOutcome, ProposeError>>),
    All(oneshot::Sender<Result<Vec<CommandOutcome>, ProposeError>>),
}

/// A caller that waits for the outcomes of its commands.
struct OutcomeWaiter {
    reply: Reply,
    _permit: Option<OwnedSemaphorePermit>,
    command_count: usize,
    /// The traces of the commands that have one, by the commands' positions in the entry.
    traces: Vec<(usize, TraceId)>,
}

type EntryOutcome = (Vec<OutcomeWaiter>, Result<ClientWriteResult<TypeConfig>, ProposeError>);

pub(crate) struct Proposer {
    handle: Arc<RaftHandle>,
    confirm_times: Arc<Histogram>,
    /// The newest index known to be on every replica's disk. The group keeps it up to date.
    replicated_index: Arc<AtomicU64>,
    queued: VecDeque<Proposal>,
    queued_bytes: usize,
    queued_commands: usize,
    /// When the oldest queued command came. The wait of the most urgent one counts from then.
    queued_at: Duration,
    urgency: Urgency,
    has_deferred: bool,
    /// The least time between entries that are not full, if there is one.
    entry_interval: Arc<OnceLock<Duration>>,
    interval_ends_at: Duration,
    /// When the next entry may follow those in flight; `None` if it waits for their outcomes.
    pipelined_at: Option<Duration>,
    /// The round trip to a quorum, and until when that reading is used.
    round_trip: (Duration, Duration),
    in_flight: FuturesOrdered<BoxFuture<'static, EntryOutcome>>,
    /// The last term in which this node has proposed as leader.
    led_term: Option<u64>,
    pause: PauseWatch,
    pacer: Pacer,
}

impl Urgency {
    const fn linger(self) -> Duration {
        match self {
            Self::Now => Duration::ZERO,
            Self::Soon => LINGER,
            Self::Deferred => DEFERRAL,
        }
    }
}

impl Proposal {
    pub(crate) fn commands(&self) -> impl Iterator<Item = &ProposedCommand> {
        self.before.iter().map(|(proposed, _)| proposed).chain([&self.proposed])
    }

    fn encoded_len(&self) -> usize {
        self.commands().map(ProposedCommand::encoded_len).sum()
    }

    /// Adds the commands to those of an entry.
    fn add_to(self, commands: &mut Vec<ProposedCommand>) -> OutcomeWaiter {
        let Self { before, proposed, reply, permit, trace, .. } = self;
        let (command_count, mut traces) = (before.len() + 1, Vec::new());
        for (proposed, trace) in before.into_iter().chain([(proposed, trace)]) {
            traces.extend(trace.map(|trace| (commands.len(), trace)));
            commands.push(proposed);
        }
        OutcomeWaiter { reply, _permit: permit, command_count, traces }
    }
}

impl Reply {
    /// Takes one outcome for each command. The caller may be gone: the commands took effect all the same.
    pub(crate) fn send(self, mut outcomes: impl Iterator<Item = CommandOutcome>) {
        match self {
            Self::One(reply) => {
                let _ = reply.send(outcomes.next().ok_or(ProposeError::OutcomeUnknown));
            }
            Self::All(reply) => {
                let _ = reply.send(Ok(outcomes.collect()));
            }
        }
    }

    pub(crate) fn refuse(self, error: ProposeError) {
        match self {
            Self::One(reply) => {
                let _ = reply.send(Err(error));
            }
            Self::All(reply) => {
                let _ = reply.send(Err(error));
            }
        }
    }
}

impl Proposer {
    pub(crate) fn new(
        handle: Arc<RaftHandle>,
        confirm_times: Arc<Histogram>,
        replicated_index: Arc<AtomicU64>,
        pause: PauseWatch,
        pacer: Pacer,
        entry_interval: Arc<OnceLock<Duration>>,
    ) -> Self {
        Self {
            handle,
            confirm_times,
            replicated_index,
            queued: VecDeque::new(),
            queued_bytes: 0,
            queued_commands: 0,
            queued_at: Duration::ZERO,
            urgency: Urgency::Now,
            has_deferred: false,
            entry_interval,
            interval_ends_at: Duration::ZERO,
            pipelined_at: None,
            led_term: None,
            round_trip: Default::default(),
            in_flight: FuturesOrdered::new(),
            pause,
            pacer,
        }
    }

    /// Runs until every handle to the mailbox is gone and everything in flight has its outcome. `hurry` ends the wait
    /// of deferred commands.
    pub(crate) async fn run(mut self, mut mailbox: mpsc::Receiver<Proposal>, hurry: Arc<Notify>) {
        let (mut open, mut is_read_only, mut was_paused) = (true, false, false);
        // One reading of the clock decides both whether to propose and whether to wait. With two, a command that became
        // due in between would be neither proposed nor waited for.
        let mut linger_left = self.linger_left();
        // Most deferrals end early. Their timer stays registered and only moves later, which needs no system call.
        let mut deferral = pin!(tokio::time::sleep(Duration::ZERO));
        let mut deferral_since = None;
        while open || !self.queued.is_empty() || !self.in_flight.is_empty() {
            let lingers = !self.queued.is_empty() && !linger_left.is_zero() && !self.awaits_outcome();
            let defers = !self.queued.is_empty() && self.urgency == Urgency::Deferred;
            if lingers && defers && (deferral_since != Some(self.queued_at) || deferral.is_elapsed()) {
                deferral_since = Some(self.queued_at);
                deferral.as_mut().reset(tokio::time::Instant::now() + linger_left);
            }
            tokio::select! {
                biased;
                Some((waiting, result)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    on_finished(waiting, result);
                }
                received = mailbox.recv(), if open && self.wants_more() => match received {
                    Some(proposal) => self.on_proposal(proposal),
                    None => open = false,
                },
                () = async move { tokio::time::sleep(linger_left).await }, if lingers && !defers => {}
                () = &mut deferral, if lingers && defers => {}
                () = hurry.notified(), if defers => self.urgency = Urgency::Soon,
                // An error means that the group is stopping, and that nothing wants a pause any more.
                Ok(()) = self.pause.changed() => {}
                () = async { tokio::time::sleep(READ_ONLY_CHECK_EVERY).await }, if is_read_only => {}
            }
            while self.wants_more()
                && let Ok(proposal) = mailbox.try_recv()
            {
                self.on_proposal(proposal);
            }
            linger_left = self.linger_left();
            is_read_only = open && self.handle.replica().is_read_only();
            let is_paused = self.pause.is_requested();
            let mut flushes = is_paused && !was_paused && self.may_flush();
            while !is_read_only
                && (flushes || (self.is_worthwhile(linger_left) && !self.pause.is_requested()))
            {
                self.propose().await;
                (linger_left, flushes) = (self.linger_left(), false);
            }
            was_paused = is_paused;
            self.pause.report_idle(self.in_flight.is_empty() && (is_paused || !self.has_deferred));
        }
    }

    fn linger_left(&self) -> Duration {
        let pipelined_at = self.pipelined_at.filter(|_| !self.in_flight.is_empty());
        let due = (self.queued_at + self.urgency.linger()).max(self.interval_ends_at);
        due.max(pipelined_at.unwrap_or_default()).saturating_sub(self.handle.clock.monotonic())
    }

    /// Whether an entry that is not full waits for the outcomes of those in flight.
    fn awaits_outcome(&self) -> bool {
        !self.in_flight.is_empty() && self.pipelined_at.is_none()
    }

    /// Whether a pause begins with one more entry. Without a lease, that entry would only delay the next leader.
    fn may_flush(&self) -> bool {
        self.has_deferred && self.pause.allows_flush() && !lacks_lease(&self.handle)
    }

    /// Whether to take more commands from the mailbox. One entry's worth is gathered at a time; the rest waits in the
    /// mailbox, which is backpressure on its senders.
    fn wants_more(&self) -> bool {
        self.queued_bytes < ENTRY_BYTES_MAX && self.queued_commands < ENTRY_COMMANDS_MAX
    }

    fn is_worthwhile(&self, linger_left: Duration) -> bool {
        let is_due = !self.awaits_outcome() && linger_left.is_zero();
        let is_full = !self.wants_more() || self.queued_bytes >= WORTHWHILE_BYTES;
        !self.queued.is_empty() && (is_due || is_full) && self.in_flight.len() < IN_FLIGHT_MAX
    }

    fn on_proposal(&mut self, proposal: Proposal) {
        if self.queued.is_empty() {
            (self.queued_at, self.urgency) = (self.handle.clock.monotonic(), proposal.urgency);
        }
        self.urgency = self.urgency.min(proposal.urgency);
        self.has_deferred |= proposal.urgency == Urgency::Deferred;
        self.queued_bytes += proposal.encoded_len();
        self.queued_commands += proposal.before.len() + 1;
        self.queued.push_back(proposal);
    }

    /// Sets when the next entry may follow one that is proposed now.
    fn schedule_next(&mut self, now: Duration) {
        let (round_trip, read_again_at) = &mut self.round_trip;
        if now >= *read_again_at {
            (*round_trip, *read_again_at) = (self.handle.quorum_round_trip(), now + ROUND_TRIP_READ_EVERY);
        }
        let is_far = *round_trip >= PIPELINED_ROUND_TRIP_MIN;
        self.pipelined_at = is_far.then(|| now + *round_trip / ENTRIES_PER_ROUND_TRIP);
        // An entry of deferred acks does not end a pause: the next message still goes at once.
        if self.urgency != Urgency::Deferred {
            self.interval_ends_at = now + self.entry_interval.get().copied().unwrap_or_default();
        }
    }

    async fn propose(&mut self) {
        // A large message gets an entry of its own, or reading its neighbours from disk would mean reading it too. It
        // can only be the last, as nothing is taken from the mailbox behind it.
        let last_bytes = self.queued.back().map_or(0, Proposal::encoded_len);
        let large =
            if self.queued.len() > 1 && last_bytes > BATCH_BYTES_MAX { self.queued.pop_back() } else { None };
        let mut commands = Vec::with_capacity(self.queued_commands);
        let waiting: Vec<_> = self.queued.drain(..).map(|proposal| proposal.add_to(&mut commands)).collect();
        self.queued_bytes = 0;
        self.queued_commands = 0;
        self.has_deferred = false;
        if let Some(large) = large {
            self.on_proposal(large);
        }
        if lacks_lease(&self.handle) {
            Box::pin(renew_lease(&self.handle)).await;
        }
        let Leadership { term, leader } = *self.handle.leadership.current();
        if leader == Some(self.handle.node) {
            self.led_term = Some(term);
        } else if leader.is_some() || self.led_term == Some(term) || self.handle.awaited_trust().is_some() {
            // openraft would not answer while it waits for a stalled disk, or for a quorum that is cut off.
            return refuse(waiting, ProposeError::NotLeader { leader });
        }
        let replicated_index = self.replicated_index.load(Ordering::Relaxed);
        let head = EntryHead { leader_time_ms: self.handle.clock.wall_ms(), replicated_index };
        let body = codec::encode_entry(head, &commands);
        self.pacer.note_entry(commands.iter().all(ProposedCommand::is_traffic));
        waiting
            .iter()
            .flat_map(|waiting| &waiting.traces)
            .for_each(|&(_, trace)| TRACES.propose(trace, &body));
        let (responder, outcome) = OneshotResponder::new_pair();
        let (clock, confirm_times) = (self.handle.clock.clone(), Arc::clone(&self.confirm_times));
        let begun = clock.monotonic();
        self.schedule_next(begun);
        let outcome_deadline = outcome_deadline(Arc::clone(&self.handle));
        let sent = self.handle.raft.client_write_ff(Body(body), Some(responder)).await;
        self.in_flight.push_back(
            async move {
                let result = match sent {
                    Ok(()) => tokio::select! {
                        biased;
                        outcome = outcome => outcome.map_err(|_| ProposeError::OutcomeUnknown),
                        () = outcome_deadline => Err(ProposeError::OutcomeUnknown),
                    },
                    Err(_) => Err(ProposeError::Stopped),
                };
                if matches!(result, Ok(Ok(_))) {
                    confirm_times.record(clock.monotonic().saturating_sub(begun));
                }
                (waiting, result)
            }
            .boxed(),
        );
    }
}

/// Whether this node still leads, but openraft would refuse a proposal because its lease has run out.
fn lacks_lease(handle: &RaftHandle) -> bool {
    handle.quorum_ack_age().is_some_and(|age| age >= handle.lease) && handle.is_leader()
}

/// Waits until the lease is renewed or this node steps down. After a pause, that spares all clients a reconnect.
async fn renew_lease(handle: &RaftHandle) {
    let (mut metrics, mut leadership) = (handle.raft.metrics(), handle.leadership.clone());
    let mut is_running = handle.raft.trigger().heartbeat().await.is_ok();
    while is_running && lacks_lease(handle) {
        is_running = tokio::select! {
            changed = metrics.changed() => changed.is_ok(),
            changed = leadership.changed() => changed.is_ok(),
        };
    }
}

/// Completes a while after this node has stopped leading. An outcome is then no longer waited for: a leader that is cut
/// off would otherwise wait until it is reconnected, while others lead.
async fn outcome_deadline(handle: Arc<RaftHandle>) {
    let mut leadership = handle.leadership.clone();
    let leads = |now: &Leadership| now.leader == Some(handle.node);
    // This node may not know yet that it leads. An error means that the group is stopping, and openraft tells that to
    // the callers that wait.
    let begun = tokio::time::timeout(OUTCOME_WAIT_MAX, leadership.wait_for(leads)).await;
    let Ok(term) = begun.map(|leads| leads.ok().map(|leads| leads.term)) else { return };
    if term.is_none() || leadership.wait_for(|now| !leads(now)).await.is_err() {
        return std::future::pending().await;
    }
    // A leader that steps down in its own term is cut off from any successor.
    let has_successor = Some(leadership.current().term) != term;
    // A node that is short of CPU time may be paused again before it learns the outcome.
    let was_paused = || handle.voter_conditions().iter().any(|peer| peer.own_pause > OUTCOME_WAIT_MAX);
    if has_successor && !was_paused() {
        tokio::time::sleep(OUTCOME_WAIT_MAX).await;
    }
}

fn on_finished(waiting: Vec<OutcomeWaiter>, result: Result<ClientWriteResult<TypeConfig>, ProposeError>) {
    let outcomes = result.and_then(|written| match written {
        Ok(response) => Ok(response.data),
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            Err(ProposeError::NotLeader { leader: forward.leader_id.map(NodeId::new) })
        }
        Err(_) => Err(ProposeError::OutcomeUnknown),
    });
    match outcomes {
        Ok(Outcomes::Shard(outcomes)) => {
            for &(position, trace) in waiting.iter().flat_map(|waiting| &waiting.traces) {
                follow(trace, outcomes.get(position));
            }
            answer(waiting, outcomes.into_iter().map(CommandOutcome::Shard));
        }
        Ok(Outcomes::Catalog(outcomes)) => answer(waiting, outcomes.into_iter().map(CommandOutcome::Catalog)),
        // This replica is being rebuilt or read-only, and has skipped the entry.
        Ok(Outcomes::None) => refuse(waiting, ProposeError::OutcomeUnknown),
        Err(error) => refuse(waiting, error),
    }
}

fn answer(waiting: Vec<OutcomeWaiter>, mut outcomes: impl ExactSizeIterator<Item = CommandOutcome>) {
    let command_count: usize = waiting.iter().map(|waiting| waiting.command_count).sum();
    assert_eq!(outcomes.len(), command_count, "each command has one outcome");
    for OutcomeWaiter { reply, command_count, .. } in waiting {
        reply.send(outcomes.by_ref().take(command_count));
    }
}

fn refuse(waiting: Vec<OutcomeWaiter>, error: ProposeError) {
    for OutcomeWaiter { reply, traces, .. } in waiting {
        traces.into_iter().for_each(|(_, trace)| TRACES.give_up(trace));
        reply.refuse(error);
    }
}

/// Continues the trace of a batch that was stored, and ends any other.
fn follow(trace: TraceId, outcome: Option<&Outcome>) {
    match outcome {
        Some(Outcome::Published { first_offset, count, duplicate: false }) => {
            TRACES.store(trace, *first_offset, *count);
        }
        Some(Outcome::Deduplicated { first_offset, count, discarded }) if discarded < count => {
            TRACES.store(trace, *first_offset, *count);
        }
        _ => TRACES.give_up(trace),
    }
}
