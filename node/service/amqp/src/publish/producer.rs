//! The idempotent producer that all publishers on a node share for one queue. Its stream takes batches straight from
//! the backlog. Its task reads the confirms and connects again, and ends when there is nothing to do.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use skein_node_core::broker::Overflow;
use skein_node_env::{lock::Mutex, tasks, watches::ReadWatch as _};
use skein_node_raft::Leadership;
use skein_node_service_base::{
    Admission, Error, ErrorKind, Requests, Responses, errors, failover::Failover, health::Health,
    meter::MeterCharge, resolver::QueueRef,
};
use skein_proto::{
    ids::{NodeId, QueueId},
    names,
    schema::node::{Confirm, PublishRequest, PublishResponse, Reason, publish_request::Request},
};
use tokio::{
    sync::watch,
    time::{self, Instant, MissedTickBehavior},
};

use super::{
    OUTAGE_MAX, SharedProducers,
    backlog::ProducerBacklog,
    overflow,
    pending_confirms::{MessageRun, PendingConfirms},
};

/// A stream ends after a whole period without a message. Opening another one costs a round trip.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// After so many periods without an answer, the stream counts as broken. A leader that is over its budget says so
/// within one.
const SILENT_PERIODS_MAX: u32 = 3;

/// The pause before a leader that has no memory or disk space is asked again.
const BACKPRESSURE_PAUSE: Duration = Duration::from_millis(250);

/// How long a stopping node keeps sending the messages that it has accepted.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Above this round trip between nodes, messages wait for a confirm only for a part of it, as in a shard's proposer.
/// The confirm time is no measure: it also grows under load, when large batches matter most.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(3);
const BATCHES_PER_ROUND_TRIP: u32 = 16;

/// The producer of one queue.
pub(super) struct SharedProducer {
    queue: QueueId,
    /// Whether the id, if it is that of a first partition, stands for the whole queue.
    is_whole: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    backlog: ProducerBacklog,
    /// 0 until one is drawn. It outlives the task: a queue remembers each id for a day.
    producer_id: u64,
    is_running: bool,
    /// Counts the streams. One that has ended may still ask for batches, and gets none.
    epoch: u64,
    stream: Option<Waker>,
}

/// The task of a producer that has messages.
struct ProducerDriver {
    producer: Arc<SharedProducer>,
    shared: Arc<SharedProducers>,
    failover: Failover,
    /// The queue's qualified name; empty until the catalog has shown it.
    name: String,
    /// Whether the stream spreads each batch over partitions, so that some may have a batch that another refuses.
    is_partitioned: bool,
    /// Held while the leader pushes back, so that the node tells its clients.
    pressure: Option<MeterCharge>,
}

impl SharedProducer {
    pub(super) fn new(queue: QueueId, is_whole: bool) -> Arc<Self> {
        Arc::new(Self { queue, is_whole, state: Mutex::default() })
    }

    /// Appends messages to the backlog.
    pub(super) fn push(
        self: Arc<Self>,
        shared: &Arc<SharedProducers>,
        runs: &mut dyn Iterator<Item = MessageRun>,
    ) {
        let mut state = self.state();
        runs.for_each(|run| state.backlog.push(run));
        let was_running = std::mem::replace(&mut state.is_running, true);
        wake_stream(state);
        if !was_running {
            let failover = Failover::with_outage_max(shared.handles.stopping.clone(), OUTAGE_MAX);
            let (shared, name) = (Arc::clone(shared), String::new());
            let driver = ProducerDriver {
                producer: self,
                shared,
                failover,
                name,
                is_partitioned: false,
                pressure: None,
            };
            tasks::spawn(driver.run());
        }
    }

    pub(super) fn last_pending_confirms(&self) -> Option<Arc<PendingConfirms>> {
        self.state().backlog.last_pending_confirms()
    }

    /// Returns the batches for the current stream. `budget` bounds their copies, however many queues get a message.
    fn requests(self: Arc<Self>, budget: Admission, health: Health) -> Requests<PublishRequest> {
        let epoch = self.state().epoch;
        let next = move |(this, budget, health): (Arc<Self>, Admission, Health)| async move {
            let bytes = this.next_batch(epoch, health.round_trip()).await?;
            let permit = loop {
                if let Ok(permit) = budget.admit(bytes).await {
                    break permit;
                }
            };
            let batch =
                Some(this.state()).filter(|state| state.epoch == epoch)?.backlog.send(Some(permit))?;
            Some((PublishRequest { request: Some(Request::Batch(batch)) }, (this, budget, health)))
        };
        stream::unfold((self, budget, health), next).fuse().boxed()
    }

    /// Waits until a batch should be sent, and returns its size.
    async fn next_batch(&self, epoch: u64, round_trip: Duration) -> Option<usize> {
        let mut ready = poll_fn(|context| self.poll_batch(epoch, context));
        if round_trip > DISTANT_ROUND_TRIP {
            match time::timeout(round_trip / BATCHES_PER_ROUND_TRIP, &mut ready).await {
                Ok(bytes) => return bytes,
                Err(_) => self.state().backlog.is_overdue = true,
            }
        }
        ready.await
    }

    fn poll_batch(&self, epoch: u64, context: &Context<'_>) -> Poll<Option<usize>> {
        let mut state = self.state();
        if state.epoch != epoch {
            return Poll::Ready(None);
        }
        let bytes = state.backlog.prepare();
        if bytes.is_some() {
            return Poll::Ready(bytes);
        }
        state.stream = Some(context.waker().clone());
        Poll::Pending
    }

    fn disconnect(&self, may_be_stored: bool) {
        let mut state = self.state();
        state.epoch += 1;
        state.stream = None;
        state.backlog.disconnect(may_be_stored);
    }

    /// Returns whether the task ends.
    fn stop_if_idle(&self) -> bool {
        let mut state = self.state();
        if state.backlog.is_empty() {
            state.is_running = false;
            state.backlog.shrink();
        }
        !state.is_running
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn wake_stream(mut state: MutexGuard<'_, State>) {
    let waker = if state.backlog.is_ready() { state.stream.take() } else { None };
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl State {
    /// Goes on under a new id. The old one would let a batch that is still on its way pass for a later one.
    fn renew(&mut self) {
        self.producer_id = 0;
        self.backlog.restart();
    }

    fn finish_all(&mut self, refusal: Option<Error>) {
        self.producer_id = 0;
        self.backlog.finish_all(refusal);
    }

    /// Takes the leader's final refusal of the oldest batch, behind which it has stored nothing either.
    fn refuse(&mut self, error: Error) {
        let is_about_sequence = matches!(
            error.reason_code(),
            Some(Reason::ProducerForgotten | Reason::SequenceGap | Reason::SequenceTooOld)
        );
        let is_about_one_message = error.kind() == ErrorKind::InvalidArgument && self.backlog.suspect_first();
        if !is_about_sequence && !is_about_one_message {
            self.backlog.refuse_first(error);
        }
        self.renew();
    }
}

impl ProducerDriver {
    async fn run(mut self) {
        while !self.producer.stop_if_idle() {
            let error = self.serve().await.err();
            self.producer
                .disconnect(error.as_ref().is_none_or(|error| error.kind() == ErrorKind::Unavailable));
            if let Some(error) = error {
                Box::pin(self.recover(error)).await;
            }
        }
    }

    /// Runs one stream until it is idle or fails.
    async fn serve(&mut self) -> Result<(), Error> {
        let queue = self.look_up()?;
        let group = self.shared.handles.groups.get(queue.shard).filter(|_| !self.is_partitioned);
        let leadership = group.map(|group| group.leadership());
        let leader_now = || leadership.as_ref().and_then(|leadership| leadership.current().leader);
        let (leader_before, shard) = (leader_now(), queue.shard);
        let opening = time::timeout(IDLE_PERIOD * SILENT_PERIODS_MAX, Box::pin(self.open(queue)));
        let stopping = self.shared.handles.stopping.clone();
        let replaced = superseded(leader_before.and(leadership.clone()), leader_before, stopping.clone());
        let mut responses = tokio::select! {
            biased;
            opened = opening => opened.map_err(|_| errors::no_leader(shard))??,
            error = replaced => return Err(error),
        };
        let leader = leader_before.or_else(leader_now);
        let mut superseded = pin!(superseded(leadership, leader, stopping));
        let mut periods = time::interval_at(Instant::now() + IDLE_PERIOD, IDLE_PERIOD);
        periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut has_confirmed, mut silent_periods) = (false, 0);
        loop {
            tokio::select! {
                biased;
                response = responses.try_next() => {
                    let confirms = response?.ok_or_else(errors::leader_moved)?.confirms;
                    if !confirms.is_empty() {
                        has_confirmed = true;
                        self.confirm(&confirms);
                    }
                }
                error = &mut superseded => return Err(error),
                _ = periods.tick() => {
                    let is_quiet = !std::mem::take(&mut has_confirmed);
                    let state = self.producer.state();
                    silent_periods = if is_quiet && state.backlog.has_sent() { silent_periods + 1 } else { 0 };
                    if is_quiet && state.backlog.is_empty() {
                        return Ok(());
                    } else if silent_periods == SILENT_PERIODS_MAX {
                        return Err(errors::no_leader(shard));
                    }
                }
            }
        }
    }

    fn look_up(&mut self) -> Result<QueueRef, Error> {
        let queue = self.shared.resolver.known_queue_with_id(self.producer.queue)?;
        let whole = queue.as_partition().filter(|_| self.producer.is_whole).map(|(whole, _)| whole);
        self.is_partitioned = whole.is_some();
        whole.unwrap_or(&queue.name).clone_into(&mut self.name);
        let rejects_by_size =
            queue.settings.overflow == Overflow::RejectPublish && queue.settings.max_bytes.is_some();
        self.producer.state().backlog.has_byte_limit = rejects_by_size && !self.is_partitioned;
        Ok(queue)
    }

    async fn open(&self, queue: QueueRef) -> Result<Responses<PublishResponse>, Error> {
        let shared = &*self.shared;
        let producer_id = {
            let mut state = self.producer.state();
            if state.producer_id == 0 {
                state.producer_id = shared.handles.connections.env().random().u64().max(1);
            }
            state.producer_id
        };
        let batches = Arc::clone(&self.producer)
            .requests(shared.publishing.retained_budget().clone(), shared.router.health().clone());
        shared.publishing.publish_for_node(queue, self.is_partitioned, producer_id, batches).await
    }

    fn confirm(&mut self, confirms: &[Confirm]) {
        self.failover.recovered();
        self.pressure = None;
        let mut state = self.producer.state();
        let refused: Vec<_> =
            confirms.iter().flat_map(|confirm| state.backlog.confirm(confirm.count as usize)).collect();
        wake_stream(state);
        if !refused.is_empty() {
            overflow::refuse(&self.shared, self.producer.queue, &self.name, refused);
        }
    }

    /// Whether another queue may have the name of the deleted one. The messages may then be meant for that one, and
    /// have been routed by a catalog that lagged.
    async fn may_have_successor(&self) -> bool {
        let shared = &*self.shared;
        let is_replaced = || {
            let now = shared.resolver.known_queue(&self.name);
            now.is_some_and(|now| now.id != self.producer.queue)
        };
        // Its exchange has been declared again, and will get another.
        let is_delay_queue = names::local(&self.name).starts_with(names::DELAY_QUEUE_PREFIX);
        is_delay_queue || !self.name.is_empty() && (!shared.catch_up.catch_up().await || is_replaced())
    }

    /// Decides what becomes of the backlog after a stream has failed, and pauses before the next one.
    async fn recover(&mut self, error: Error) {
        let shared = &self.shared;
        self.pressure = match error.reason_code() {
            Some(Reason::DiskFull) => Some(shared.waiting_for_disk.charge(1)),
            Some(Reason::OverBudget) => Some(shared.waiting_for_memory.charge(1)),
            _ => None,
        };
        let (is_empty, is_unknown) = {
            let state = self.producer.state();
            (state.backlog.is_empty(), state.backlog.has_unknown_outcome())
        };
        match next_step(&error, is_unknown, self.is_partitioned) {
            _ if is_empty => {}
            Step::Discard => {
                let refusal = self.may_have_successor().await.then_some(error);
                self.producer.state().finish_all(refusal);
            }
            Step::Refuse if self.is_partitioned => self.producer.state().backlog.refuse_first(error),
            Step::Refuse => self.producer.state().refuse(error),
            Step::Wait if !*self.shared.handles.stopping.current() => {
                self.failover.recovered();
                time::sleep(BACKPRESSURE_PAUSE).await;
            }
            Step::Wait | Step::FailOver => {
                let name = names::local(&self.name);
                let message =
                    format!("queue {name:?} does not confirm, and messages may be stored or not: {error}");
                let unknown = Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message);
                if let Err(error) = self.failover.pause_after(unknown).await {
                    self.producer.state().finish_all(Some(error));
                    self.failover.recovered();
                }
            }
        }
    }
}

/// The recovery action after a stream fails.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The queue is deleted, and its messages with it: all count as stored, unless it has a successor.
    Discard,
    /// Backpressure: everything is sent again, for as long as it takes.
    Wait,
    /// Everything is sent again, for a limited time.
    FailOver,
    /// The oldest batch is not stored.
    Refuse,
}

fn next_step(error: &Error, has_unknown_outcome: bool, is_partitioned: bool) -> Step {
    match error.reason_code() {
        Some(Reason::QueueNotFound) => Step::Discard,
        Some(Reason::DiskFull | Reason::OverBudget | Reason::TooMany) => Step::Wait,
        _ if error.kind() == ErrorKind::Unavailable => Step::FailOver,
        // The shard itself says so, after it has looked for the sequence.
        Some(Reason::QueueFull) => Step::Refuse,
        // Any other refusal does not tell whether an earlier leader has stored the batch.
        Some(Reason::QuotaExceeded) if has_unknown_outcome => Step::Wait,
        _ if has_unknown_outcome => Step::FailOver,
        Some(Reason::ProducerForgotten | Reason::SequenceGap) if is_partitioned => Step::FailOver,
        _ => Step::Refuse,
    }
}

/// Waits until a stream is of no more use. A leader that is frozen or cut off does not end it.
async fn superseded(
    leadership: Option<watch::Receiver<Leadership>>,
    leader: Option<NodeId>,
    mut stopping: watch::Receiver<bool>,
) -> Error {
    let replaced = async {
        let Some(mut leadership) = leadership else { return future::pending().await };
        let _ = leadership.wait_for(|now| now.leader.is_some() && now.leader != leader).await;
    };
    let stopped = async {
        let _ = stopping.wait_for(|stopping| *stopping).await;
        time::sleep(STOP_GRACE).await;
    };
    tokio::select! {
        biased;
        () = replaced => errors::leader_gone(),
        () = stopped => errors::shutting_down(),
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::Outcome;

    use super::*;

    #[test]
    fn only_what_is_certainly_not_stored_is_refused_and_a_lack_of_resources_never() {
        let exhausted = |reason| Error::new(ErrorKind::ResourceExhausted, reason, "");
        let forgotten = errors::from_outcome(&Outcome::ProducerForgotten, "q");
        for (error, first_attempt, after_a_broken_stream) in [
            (errors::queue_not_found("q"), Step::Discard, Step::Discard),
            (errors::leader_gone(), Step::FailOver, Step::FailOver),
            (errors::catalog_behind("q"), Step::FailOver, Step::FailOver),
            (exhausted(Reason::DiskFull), Step::Wait, Step::Wait),
            (exhausted(Reason::OverBudget), Step::Wait, Step::Wait),
            (exhausted(Reason::TooMany), Step::Wait, Step::Wait),
            (exhausted(Reason::QueueFull), Step::Refuse, Step::Refuse),
            (exhausted(Reason::QuotaExceeded), Step::Refuse, Step::Wait),
            (forgotten, Step::Refuse, Step::FailOver),
        ] {
            let steps = (next_step(&error, false, false), next_step(&error, true, false));
            assert_eq!(steps, (first_attempt, after_a_broken_stream), "{:?}", error.reason_code());
        }
    }
}
