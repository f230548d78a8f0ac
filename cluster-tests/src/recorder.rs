//! Records a history during a run, from many tasks at once.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

use crate::{
    checks::{Coverage, Floor, Property, Verdict, judge_scoped},
    history::{
        Delivery, FaultEvent, History, Moment, Outcome, Publish, Reader, Seek, Settlement, SettlementKind,
    },
    rules::MessageOptions,
    scopes::{Scope, Scopes},
    stamp::{Garbled, Identity},
};

/// A consumer may go on taking buffered messages for this long after the node has seen its stream break.
const BREAK_NOTICED_WITHIN: Duration = Duration::from_secs(1);

/// A history that is being recorded. Cheap to clone; clones write into the same one.
#[derive(Debug, Clone)]
pub struct Recorder {
    start: Instant,
    history: Arc<Mutex<History>>,
    /// Locked after `history` by whoever needs both.
    context: Arc<Mutex<Context>>,
}

/// The context needed to judge a history, besides the history.
#[derive(Debug, Default)]
struct Context {
    scopes: Scopes,
    floors: Vec<(Property, Floor)>,
    /// The nodes that were disturbed since the last healing.
    unhealed: Vec<u64>,
}

/// A call whose end has yet to be recorded. The outcome of a call that never ends stays unknown.
#[derive(Debug)]
#[must_use = "the end of a call must be recorded"]
pub struct Call(usize);

impl Recorder {
    /// Starts an empty history.
    pub fn start() -> Self {
        Self { start: Instant::now(), history: Arc::default(), context: Arc::default() }
    }

    /// Returns the time on the history's clock.
    pub fn now(&self) -> Moment {
        self.start.elapsed()
    }

    /// Reads or changes the history as it stands.
    pub fn with<T>(&self, body: impl FnOnce(&mut History) -> T) -> T {
        body(&mut self.lock())
    }

    /// Reads or changes the scopes of the history's disturbances.
    pub fn with_scopes<T>(&self, body: impl FnOnce(&mut Scopes) -> T) -> T {
        body(&mut self.context().scopes)
    }

    /// Sets a floor: a run that judges less of this property is no pass.
    pub fn require_judged(&self, property: Property, floor: Floor) {
        self.context().floors.push((property, floor));
    }

    /// Returns the verdict on the history so far, and how much of it was judged.
    pub fn verdict(&self) -> (Verdict, Coverage) {
        let (history, context) = (self.lock(), self.context());
        judge_scoped(&history, &context.scopes, &context.floors)
    }

    /// Judges the history, and prints how much was judged and excused.
    ///
    /// # Errors
    /// When the verdict is anything but a pass.
    #[expect(clippy::print_stdout, reason = "part of a test's output")]
    pub fn judge(&self) -> Result<()> {
        let (verdict, coverage) = self.verdict();
        println!("{coverage}");
        if verdict.is_pass() { Ok(()) } else { bail!("{verdict}") }
    }

    /// Records that a publish begins.
    pub fn publish_invoked(&self, identity: Identity, wishes: MessageOptions) -> Call {
        let mut history = self.lock();
        let invoked = self.now();
        history.publishes.push(Publish { identity, wishes, invoked, returned: None, outcome: open() });
        Call(history.publishes.len() - 1)
    }

    /// Records that a publish has ended.
    #[expect(clippy::needless_pass_by_value, reason = "a call ends once")]
    pub fn publish_returned(&self, call: Call, outcome: Outcome<u64>) {
        let publish = &mut self.lock().publishes[call.0];
        (publish.returned, publish.outcome) = (Some(self.now()), outcome);
    }

    /// Records that a consumer got a message.
    pub fn delivered(
        &self,
        (reader, consumer): (&Reader, u64),
        offset: u64,
        attempt: u32,
        identity: Result<Identity, Garbled>,
    ) {
        let mut history = self.lock();
        let received = self.now();
        history.deliveries.push(Delivery {
            reader: reader.clone(),
            consumer,
            offset,
            attempt,
            identity,
            received,
        });
    }

    /// Records that an ack, a nack or a rejection begins.
    pub fn settle_invoked(
        &self,
        (reader, consumer): (&Reader, u64),
        offset: u64,
        kind: SettlementKind,
    ) -> Call {
        let mut history = self.lock();
        let settlement = Settlement {
            reader: reader.clone(),
            consumer,
            offset,
            kind,
            invoked: self.now(),
            returned: None,
            outcome: open(),
        };
        history.settlements.push(settlement);
        Call(history.settlements.len() - 1)
    }

    /// Records that an ack, a nack or a rejection has ended.
    #[expect(clippy::needless_pass_by_value, reason = "a call ends once")]
    pub fn settle_returned(&self, call: Call, outcome: Outcome<()>) {
        let settlement = &mut self.lock().settlements[call.0];
        (settlement.returned, settlement.outcome) = (Some(self.now()), outcome);
    }

    /// Records that a group's seek begins.
    pub fn seek_invoked(&self, reader: &Reader, to: u64) -> Call {
        let mut history = self.lock();
        let (reader, invoked) = (reader.clone(), self.now());
        history.seeks.push(Seek { reader, to, invoked, returned: None, outcome: open() });
        Call(history.seeks.len() - 1)
    }

    /// Records that a group's seek has ended.
    #[expect(clippy::needless_pass_by_value, reason = "a call ends once")]
    pub fn seek_returned(&self, call: Call, outcome: Outcome<()>) {
        let seek = &mut self.lock().seeks[call.0];
        (seek.returned, seek.outcome) = (Some(self.now()), outcome);
    }

    /// Records that connections may break or leaders change from now on, in every shard.
    pub fn disturbed(&self, what: impl Into<String>) {
        self.disturbed_at(self.now(), what);
    }

    /// Records, after the fact, that connections may break or leaders change from the moment `at` on.
    pub fn disturbed_at(&self, at: Moment, what: impl Into<String>) {
        self.disturbed_in(Scope::Cluster, at, what);
    }

    /// Records a fault of one node, which affects the shards that it leads.
    pub fn node_disturbed(&self, node_id: u64, what: impl Into<String>) {
        self.nodes_disturbed(&[node_id], what);
    }

    /// Records a fault of these nodes, which affects the shards that they lead.
    pub fn nodes_disturbed(&self, node_ids: &[u64], what: impl Into<String>) {
        self.context().unhealed.extend(node_ids);
        self.disturbed_in(Scope::Nodes(node_ids.to_vec()), self.now(), what);
    }

    /// Records the end of the faults of nodes: delayed traffic now arrives, and may have effects.
    pub fn healed(&self, what: impl Into<String>) {
        let node_ids = mem::take(&mut self.context().unhealed);
        self.disturbed_in(Scope::Nodes(node_ids), self.now(), what);
    }

    /// Records a disturbance with its scope.
    pub fn disturbed_in(&self, scope: Scope, at: Moment, what: impl Into<String>) {
        let mut history = self.lock();
        self.context().scopes.narrow(history.disturbances.len(), scope);
        history.disturbances.push(FaultEvent { at, what: what.into() });
    }

    /// Records that a consumer's stream has broken since it was last seen to work.
    pub fn stream_broke(&self, reader: &Reader, worked_at: Moment) {
        let from = worked_at.saturating_sub(BREAK_NOTICED_WITHIN);
        self.context().scopes.stream_broke(reader, from, self.now());
    }

    /// Records that a node's clock is skewed, for a few seconds.
    pub fn clock_set(&self) {
        let at = self.now();
        self.lock().clocks_set.push(at);
    }

    /// Records that a fault has happened.
    pub fn fault_done(&self, fault: &'static str) {
        self.lock().faults_done.insert(fault);
    }

    /// Records why the run cannot be completed.
    pub fn unfinished(&self, why: impl Into<String>) {
        self.lock().unfinished.push(why.into());
    }

    fn context(&self) -> MutexGuard<'_, Context> {
        self.context.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the outcome of a call whose end is not known yet.
fn open<T>() -> Outcome<T> {
    Outcome::Unknown("it never returned".to_owned())
}
