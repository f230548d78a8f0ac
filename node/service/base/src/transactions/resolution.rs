//! The task of a home's leader: it takes decisions to their participants, aborts transactions that time out, and
//! finishes resolved ones. A new leader starts again from the replicated state, which also bounds the task's memory.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use prometheus_client::metrics::counter::Counter;
use skein_node_core::broker::{Ending, HomeCommand, TransactionCommand, TransactionOutcome};
use skein_node_env::{
    clock::Clock,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_peer::forward::ResolveRequest;
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::ProposedCommand;
use skein_proto::ids::ShardId;
use tokio::time::{self, Instant};

use super::{
    home::{HomeShard, Progress},
    outcomes,
    participant::Participants,
};
use crate::failover::backoff;

/// How often transactions are timed out and finished, while there are any.
const SWEEP_EVERY: Duration = Duration::from_millis(100);

/// So many resolved transactions are finished at once, since each step of the home looks through the unfinished ones.
const FINISH_AT_COUNT: usize = 256;

/// The most calls in flight in a lane, and the most decisions in each.
const LANE_CALLS_MAX: usize = 4;
const CALL_DECISIONS_MAX: usize = 1_024;

/// The serials of transactions, by the home's clock at their decisions.
type Decisions = BTreeMap<u64, u64>;

/// A participant, and whether the lane carries commits. Aborts have their own, because backups hold only commits back.
type LaneKey = (ShardId, bool);

/// The transactions that have ended in this node's homes.
#[derive(Default)]
pub(super) struct Counts {
    pub committed: Counter,
    pub aborted: Counter,
    pub timed_out: Counter,
}

/// The decisions on their way to one participant.
#[derive(Default)]
struct Lane {
    waiting: Decisions,
    call_count: usize,
    failing_since: Option<Instant>,
}

enum Completion {
    Resolve { lane: LaneKey, decisions: Decisions, is_done: bool },
    Sweep { unfinished: Vec<u64> },
}

/// The work of one term.
struct Resolution<'a> {
    home: &'a HomeShard,
    participants: &'a Participants,
    clock: &'a Clock,
    counts: &'a Counts,
    /// When each open transaction times out, by steady time and by the wall clock. The wall clock may be set back,
    /// and steady time starts again with each leader.
    deadlines: BTreeMap<u64, (Instant, u64)>,
    lanes: BTreeMap<LaneKey, Lane>,
    /// The serials that wait for `Finish`.
    resolved: Vec<u64>,
    is_sweeping: bool,
    in_flight: FuturesUnordered<BoxFuture<'a, Completion>>,
}

/// Works whenever this node leads the home and has applied the entries of earlier leaders.
pub(super) async fn run(home: &HomeShard, participants: &Participants, clock: &Clock, counts: &Counts) {
    let mut delivery = home.server.delivery();
    loop {
        let is_serving = delivery.current_and_update().is_some();
        home.progress.send_replace(Progress::default());
        let term = Resolution {
            home,
            participants,
            clock,
            counts,
            deadlines: BTreeMap::new(),
            lanes: BTreeMap::new(),
            resolved: Vec::new(),
            is_sweeping: false,
            in_flight: FuturesUnordered::new(),
        };
        tokio::select! {
            biased;
            changed = delivery.changed() => if changed.is_err() { return },
            () = term.serve(), if is_serving => {}
        }
    }
}

impl Resolution<'_> {
    async fn serve(mut self) {
        let (home, mut sweep) = (self.home, pin!(time::sleep(SWEEP_EVERY)));
        self.read_home();
        loop {
            let is_held_back = self.send();
            let may_sweep = !(self.is_sweeping || self.deadlines.is_empty() && self.resolved.is_empty());
            tokio::select! {
                biased;
                Some(completion) = self.in_flight.next() => self.complete(completion),
                () = &mut sweep, if may_sweep => {
                    sweep.as_mut().reset(Instant::now() + SWEEP_EVERY);
                    self.sweep();
                }
                () = home.changed.notified() => self.read_home(),
                () = home.group().freezer().allow_removal(), if is_held_back => {}
            }
        }
    }

    /// Takes up the transactions that have begun or were decided since the last time.
    fn read_home(&mut self) {
        let seen = self.home.progress.current().seen;
        let (mut newest, mut lacking) = (seen, Vec::new());
        self.home.read(|home| {
            for (&serial, transaction) in home.transactions() {
                let at = transaction.decision.map_or(serial, |decision| decision.at);
                if at <= seen {
                    continue;
                }
                newest = newest.max(at);
                let Some(decision) = transaction.decision else {
                    let timeout_ms = u64::from(transaction.timeout_ms);
                    let steady = Instant::now() + Duration::from_millis(timeout_ms);
                    self.deadlines
                        .insert(serial, (steady, transaction.began_at_ms.saturating_add(timeout_ms)));
                    continue;
                };
                self.deadlines.remove(&serial);
                for &shard in &transaction.scope.shards {
                    self.lanes.entry((shard, decision.is_commit)).or_default().waiting.insert(at, serial);
                }
                match transaction.scope.shards.len() {
                    0 => self.resolved.push(serial),
                    _ => lacking.push((at, transaction.scope.shards.iter().copied().collect())),
                }
            }
        });
        self.home.progress.send_modify(|progress| {
            progress.seen = newest;
            progress.lacking.extend(lacking);
        });
    }

    /// Starts all calls that may start. Returns whether a backup holds commits back.
    fn send(&mut self) -> bool {
        let (backup_ticket, last_commit) = self.home.commit_limit();
        let (participants, home_shard_id) = (self.participants, self.home.group().shard().get());
        for (&(shard, is_commit), lane) in &mut self.lanes {
            let last = if is_commit { last_commit } else { u64::MAX };
            while lane.call_count < LANE_CALLS_MAX {
                let decisions: Decisions =
                    lane.waiting.extract_if(..=last, |_, _| true).take(CALL_DECISIONS_MAX).collect();
                if decisions.is_empty() {
                    break;
                }
                let request = ResolveRequest {
                    shard_id: shard.get(),
                    home_shard_id,
                    is_commit: is_commit && !(lane.failing_since.is_some() && is_planted(Bug::CommitLost)),
                    serials: decisions.clone(),
                    backup_ticket,
                };
                let pause = backoff(lane.failing_since.map_or(Duration::ZERO, |since| since.elapsed()));
                let call = async move {
                    let resolved = participants.try_resolve(request).await;
                    if let Err(error) = &resolved {
                        tracing::debug!(%shard, %error, "transactions are not resolved yet");
                        time::sleep(pause).await;
                    }
                    Completion::Resolve { lane: (shard, is_commit), decisions, is_done: resolved.is_ok() }
                };
                lane.call_count += 1;
                self.in_flight.push(call.boxed());
            }
        }
        self.lanes.retain(|_, lane| lane.call_count > 0 || !lane.waiting.is_empty());
        backup_ticket.is_some()
    }

    fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Sweep { unfinished } => {
                self.is_sweeping = false;
                self.resolved.extend(unfinished);
                self.read_home();
            }
            Completion::Resolve { lane, decisions, is_done } => {
                let (shard, _) = lane;
                let lane = self.lanes.get_mut(&lane).expect("a lane stays while it has calls");
                lane.call_count -= 1;
                if is_done {
                    lane.failing_since = None;
                    self.note_resolved(shard, decisions);
                } else {
                    lane.failing_since.get_or_insert_with(Instant::now);
                    lane.waiting.extend(decisions);
                }
            }
        }
    }

    /// Notes that a participant has these decisions.
    fn note_resolved(&mut self, shard: ShardId, decisions: Decisions) {
        let count_before = self.resolved.len();
        // A backup may wait for only some of the participants.
        let is_awaited = self.home.commit_limit().0.is_some();
        self.home.progress.send_if_modified(|progress| {
            for (at, serial) in decisions {
                let lacking = progress.lacking.entry(at).or_default();
                lacking.retain(|other| *other != shard);
                if lacking.is_empty() {
                    progress.lacking.remove(&at);
                    self.resolved.push(serial);
                }
            }
            is_awaited || self.resolved.len() > count_before
        });
        if self.resolved.len() >= FINISH_AT_COUNT && !self.is_sweeping {
            self.sweep();
        }
    }

    /// Aborts the transactions that have timed out, and finishes the resolved ones. The next sweep repeats failures.
    fn sweep(&mut self) {
        let (now, now_ms) = (Instant::now(), self.clock.wall_ms());
        let expired =
            self.deadlines.iter().filter(|(_, (steady, wall_ms))| *steady <= now || *wall_ms <= now_ms);
        let expired = expired.map(|(serial, _)| *serial).collect();
        self.is_sweeping = true;
        self.in_flight.push(end(self.home, self.counts, expired, std::mem::take(&mut self.resolved)).boxed());
    }
}

async fn end(home: &HomeShard, counts: &Counts, expired: Vec<u64>, mut resolved: Vec<u64>) -> Completion {
    let shard = home.group().shard();
    let propose = |command| {
        let step = TransactionCommand::Home { home: shard, command };
        home.group().proposals().propose_lazily(ProposedCommand::for_shard(&step.into()))
    };
    let mut aborts = Vec::with_capacity(expired.len());
    for serial in expired {
        aborts.push((serial, propose(HomeCommand::Decide { serial, ending: Ending::Abort }).await));
    }
    for (serial, abort) in aborts {
        if outcomes::applied(abort).await == Ok(TransactionOutcome::Done) {
            tracing::info!(%shard, serial, "aborted a transaction that timed out");
            counts.timed_out.inc();
        }
    }
    let decisions: Vec<_> = home.read(|home| {
        resolved.iter().filter_map(|serial| home.transactions().get(serial)?.decision).collect()
    });
    let finish = HomeCommand::Finish { serials: resolved.clone() };
    if decisions.is_empty() || outcomes::applied(propose(finish).await).await.is_ok() {
        let commit_count = decisions.iter().filter(|decision| decision.is_commit).count();
        counts.committed.inc_by(commit_count as u64);
        counts.aborted.inc_by((decisions.len() - commit_count) as u64);
        resolved.clear();
    }
    Completion::Sweep { unfinished: resolved }
}
