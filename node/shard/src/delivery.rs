//! The task that delivers a shard's messages while this node leads it: runs the dispatcher, and replicates what its
//! consumers settle.
//!
//! It starts from the replicated state and observes every change to it as an [`Event`]. If a settlement cannot be
//! replicated, the task ends, since it has ended leases that the other replicas do not know to have ended; its
//! successor starts from the replicated state again.

mod annotate;
mod backoff;
mod filter_scan;
mod lifetime;
mod operator;
mod pull;
mod ready;
mod release;
mod settle;
mod suspension;
#[cfg(test)]
mod tests;
mod tracking;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    pin::pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{self, BoxFuture},
    stream::FuturesUnordered,
};
use skein_node_core::{
    broker::{self, Command, Event, Rewind, Shard},
    dispatch::{
        Claim, ConsumerId, ConsumerOptions, Credit, Delivery, Dispatcher, GroupKey, GroupRun, Now, Resumption,
    },
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_env::{
    clock::{Clock, millis},
    random::Random,
    tasks,
    telemetry::{LogLimit, TRACES},
};
use skein_node_raft::RaftGroup;
use skein_proto::ids::{Offset, QueueId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use self::{
    lifetime::RetireResult,
    ready::ready_count,
    settle::{SettlementResult, answer, redelivery_delay_ms},
    tracking::{PendingConsumer, keys_of},
};
use super::{
    apply_events::{Effects, add_all_groups, apply_event, skip_acked},
    deletions::Deletions,
    departures::Departures,
    group_updates::GroupMembers,
    handle::{
        DeliveryHandle, FilterScan, GroupCounts, JoinError, JoinMode, Question, Request, ResumedMessages,
        SettleError, Subscribe, SubscribeError, SubscribeReply, UnsettledRange,
    },
    internal_client::InternalClient,
    outbox::{OutboxItem, OutboxSender, outbox},
    pending_settlements::later,
    queue_expiry::{IdleQueues, UnusedQueue},
    redrive::Suspension,
    stored::StoredMessages,
    tracked_group::TrackedGroup,
};

/// The most requests queued for the delivery task. Further callers wait in order, so any number of consumers fit.
const MAILBOX_MAX: usize = 1_024;

/// The most requests handled before messages are handed out again.
const REQUESTS_PER_TURN: usize = 256;

/// The most settlements being replicated. Further ones wait in the mailbox, and their consumers with them.
const SETTLES_IN_FLIGHT_MAX: usize = 1_024;

/// How often queues are checked for messages past their retention time.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Once one consumer has come back, a new leader waits for the others for this part of the grace: all lost their
/// streams at the same time.
const OTHERS_GRACE_PART: u32 = 8;

/// How many consumers can be expected to come back in that time. Larger groups get several parts.
const CONSUMERS_PER_GRACE_PART: u32 = 1_024;

type SettleReply = oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>;

/// A process that consumes several partitions or queues holds a lone suspect of each when one of them kills it. Each
/// group therefore waits for a random time up to this when a consumer comes, so that the harmless ones get to go first.
const SUSPECT_JITTER_MS: u64 = 200;

/// The longest sleep when nothing is due, so that arithmetic on far-off deadlines needs no care.
const IDLE_SLEEP_MAX: Duration = Duration::from_secs(60);

/// A step that waits until everything before it has been replicated.
enum OrderedStep {
    Settled(SettlementResult),
    Retired(RetireResult),
    /// A consumer that has come back is told which of its settlements took effect.
    Resumes(Subscribe),
    /// A redrive may take messages.
    Suspended(Suspension, oneshot::Sender<Suspension>),
}

/// The dependencies shared by all delivery tasks of a node.
#[derive(Clone)]
pub(super) struct DeliveryEnv {
    pub(super) clock: Clock,
    pub(super) random: Random,
    /// How long a new leader withholds messages that the old one may have delivered, so that consumers can reconnect.
    pub(super) grace: Duration,
}

pub(super) struct Deliverer {
    group: Arc<RaftGroup>,
    clock: Clock,
    /// The shard's, as of the events that the dispatcher has had.
    rewind: Option<Rewind>,
    random: Random,
    grace: Duration,
    dispatcher: Dispatcher,
    outboxes: BTreeMap<ConsumerId, OutboxSender>,
    members: GroupMembers,
    next_consumer: u64,
    departures: Departures,
    /// The settlements that are being replicated, in order, and the requests that wait for them.
    settling: VecDeque<BoxFuture<'static, OrderedStep>>,
    /// The queue of each deferred settlement among them.
    deferred: VecDeque<QueueId>,
    /// The former ids of consumers that have come back, and wait for settlements under way.
    resuming: BTreeSet<ConsumerId>,
    annotations_log: LogLimit,
    /// Told of groups whose dead letters wait to be moved.
    dead_letters: mpsc::UnboundedSender<GroupKey>,
    /// When to check queues for messages past retention, by the steady clock; `None` while no queue ages.
    next_trim_ms: Option<u64>,
    idle: IdleQueues,
    /// Told of queues that are no longer used.
    unused: watch::Sender<Vec<UnusedQueue>>,
    /// Set while the scanner waits for something to do.
    scanner: Option<oneshot::Sender<FilterScan>>,
    tracked: BTreeMap<GroupKey, TrackedGroup>,
    joining: BTreeMap<GroupKey, Vec<PendingConsumer>>,
    /// The queues to look at in this turn, before and after their messages are handed out.
    touched: BTreeSet<QueueId>,
    /// In the order in which they came. Each has a caller that waits for it.
    questions: BTreeMap<QueueId, Vec<Question>>,
    deletions: Deletions,
    /// The ends of suspensions, at most one for each queue, with the messages that were acked meanwhile.
    suspensions: FuturesUnordered<BoxFuture<'static, (QueueId, OffsetSet)>>,
}

/// Starts delivering. The task ends when `deposed` says so or its sender is gone, when the returned handle and its
/// clones are gone, or when a settlement cannot be replicated.
pub(super) fn start(
    group: Arc<RaftGroup>,
    DeliveryEnv { clock, random, grace }: DeliveryEnv,
    term: u64,
    client: Arc<dyn InternalClient>,
    dead_letters: mpsc::UnboundedSender<GroupKey>,
    unused: watch::Sender<Vec<UnusedQueue>>,
    deposed: oneshot::Receiver<()>,
) -> (DeliveryHandle, tokio::task::JoinHandle<()>) {
    let (requests, mailbox) = mpsc::channel(MAILBOX_MAX);
    let deliverer = Deliverer {
        dispatcher: Dispatcher::new(),
        outboxes: BTreeMap::new(),
        members: GroupMembers::default(),
        // Starts at a random number, so that a token of an earlier task names no consumer here.
        next_consumer: (random.u64() >> 1).max(1),
        departures: Departures::new(),
        settling: VecDeque::new(),
        deferred: VecDeque::new(),
        resuming: BTreeSet::new(),
        annotations_log: LogLimit::default(),
        dead_letters,
        next_trim_ms: Some(0),
        idle: IdleQueues::default(),
        unused,
        scanner: None,
        tracked: BTreeMap::new(),
        joining: BTreeMap::new(),
        touched: BTreeSet::new(),
        questions: BTreeMap::new(),
        suspensions: FuturesUnordered::new(),
        deletions: Deletions::new(Arc::clone(&group), client),
        group,
        clock,
        rewind: None,
        random,
        grace,
    };
    let task = tasks::spawn(deliverer.run(mailbox, deposed));
    (DeliveryHandle::new(requests, term), task)
}

impl Deliverer {
    async fn run(mut self, mut mailbox: mpsc::Receiver<Request>, mut deposed: oneshot::Receiver<()>) {
        let mut applied = self.group.replica().applied_index();
        self.begin();
        let mut requests = Vec::new();
        let mut deliveries = Vec::new();
        let mut timer = pin!(tokio::time::sleep(IDLE_SLEEP_MAX));
        loop {
            // A timer that is too early costs one turn, and moving it would cost each turn.
            let due = Instant::now() + self.sleep_until_due();
            if timer.is_elapsed() || due < timer.deadline() {
                timer.as_mut().reset(due);
            }
            let mut turn = None;
            tokio::select! {
                biased;
                _ = &mut deposed => break,
                next = next_turn(&mut self.settling) => turn = Some(next),
                Some(queue) = self.deletions.ended() => {
                    // The queue is closed by then, or the deletion has failed.
                    self.deletions.postpone(queue, self.now().steady_ms);
                    self.touched.insert(queue);
                }
                Some((queue, acked)) = self.suspensions.next() => self.end_suspension(queue, &acked),
                count = mailbox.recv_many(&mut requests, REQUESTS_PER_TURN),
                    if self.settling.len() < SETTLES_IN_FLIGHT_MAX =>
                {
                    if count == 0 {
                        break;
                    }
                }
                () = self.departures.noticed() => {}
                // The outcomes of an entry come a moment after it is applied. Waiting for them lets a consumer get its
                // answers and its next messages in one response.
                _ = applied.changed() => if !self.settling.is_empty() {
                    tasks::yield_to_ready().await;
                },
                () = &mut timer => {}
            }
            // Requests that were taken from the mailbox must be handled before this task can end.
            if requests.is_empty() && !self.on_turns(turn) {
                break;
            }
            applied.mark_unchanged();
            self.on_events();
            let handled_count = requests.len();
            for request in requests.drain(..) {
                self.on_request(request).await;
            }
            let departed = self.departures.take_due(handled_count, || mailbox.len());
            if !departed.is_empty() {
                self.on_departed(departed).await;
            }
            self.on_time().await;
            self.deliver(&mut deliveries).await;
            self.review().await;
            self.offer_filter_scan();
        }
        self.end(mailbox).await;
    }

    /// Takes `first`, and the settlements that are replicated by now. Returns false if this task must end.
    fn on_turns(&mut self, mut first: Option<OrderedStep>) -> bool {
        while let Some(turn) = first.take().or_else(|| next_turn(&mut self.settling).now_or_never()) {
            match turn {
                OrderedStep::Settled(settling) => {
                    if !self.on_settled(settling) {
                        return false;
                    }
                }
                OrderedStep::Retired(retiring) => return self.on_retired(retiring),
                // If the caller is gone, the suspension is dropped, which ends it.
                OrderedStep::Suspended(suspension, reply) => _ = reply.send(suspension),
                OrderedStep::Resumes(subscribe) => {
                    self.on_events();
                    self.resuming.remove(&subscribe.mode.before());
                    self.on_subscribe(subscribe);
                    break;
                }
            }
        }
        true
    }

    /// Stops delivering, and reports each pending settlement's outcome to its caller. Returns only then: if this node
    /// leads again soon, the next task must not begin before these settlements are applied, or it would redeliver the
    /// acked messages.
    async fn end(self, mut mailbox: mpsc::Receiver<Request>) {
        self.hurry();
        mailbox.close();
        while let Ok(request) = mailbox.try_recv() {
            if let Request::Settle(settle) = request {
                // The caller may be gone.
                let _ = settle.reply.send(Err(SettleError::Ended));
            }
        }
        // The consumers' streams end at once, and nobody takes events any more.
        drop((mailbox, self.outboxes, self.questions, self.joining, self.deletions));
        self.group.replica().with_messages(|shard| shard.observe(false));
        // A proposal has an outcome soon after its leader was deposed, if only that it is unknown.
        let mut settling = self.settling;
        while !settling.is_empty() {
            match next_turn(&mut settling).await {
                OrderedStep::Settled(settling) => _ = answer(settling),
                OrderedStep::Retired(retiring) => _ = retiring.answer(),
                OrderedStep::Resumes(_) | OrderedStep::Suspended(..) => {}
            }
        }
    }

    /// Takes over everything that is not acked in the replicated state, and observes changes from here on.
    fn begin(&mut self) {
        let replica = Arc::clone(self.group.replica());
        let now_ms = self.now().steady_ms;
        let with_dead_letters = replica.with_messages(|shard| {
            shard.observe(true);
            self.rewind = shard.rewind();
            let with_dead_letters = add_all_groups(&mut self.dispatcher, shard, now_ms + millis(self.grace));
            shard.queues().for_each(|queue| self.take_over(queue, now_ms));
            with_dead_letters
        });
        with_dead_letters.into_iter().for_each(|key| self.move_dead_letters(key));
    }

    fn on_events(&mut self) {
        let replica = Arc::clone(self.group.replica());
        replica.with_messages(|shard| {
            for event in shard.take_events() {
                self.on_event(shard, &event);
            }
            self.rewind = shard.rewind();
            for (queue, range) in shard.take_reserved() {
                skip_acked(&mut self.dispatcher, shard, queue, range);
            }
        });
    }

    fn on_event(&mut self, shard: &Shard, event: &Event) {
        let Effects { ended, dead_letters } = apply_event(&mut self.dispatcher, shard, event);
        for consumer in ended {
            if !self.has_ended_queue(event, consumer) {
                self.outboxes.remove(&consumer);
            }
        }
        if let Some(key) = dead_letters {
            self.move_dead_letters(key);
        }
        match *event {
            Event::QueueOpened { queue } => {
                // Declared queues come by the thousand, and need not be checked sooner than the others.
                let is_declared =
                    shard.queue(queue).is_some_and(|queue| queue.settings().declaration.is_some());
                self.next_trim_ms = self.next_trim_ms.filter(|_| is_declared).or(Some(0));
                self.deletions.note_use(queue);
                if let Some(queue) = shard.queue(queue) {
                    self.members.change_lease(queue.id(), queue.settings().lease_ms);
                    self.move_dead_letters_of(queue);
                }
            }
            Event::QueueClosed { queue } => {
                self.members.end_all(queue);
                self.tracked_keys(queue).iter().for_each(|key| _ = self.tracked.remove(key));
                self.touched.insert(queue);
            }
            Event::GroupMoved { queue, group } => {
                self.members.end(GroupKey { queue, group });
                let now_ms = self.now().steady_ms;
                self.touch(GroupKey { queue, group })
                    .into_iter()
                    .for_each(|tracked| tracked.on_moved(now_ms));
            }
            Event::GroupDeleted { queue, group } => {
                self.members.end(GroupKey { queue, group });
                self.tracked.remove(&GroupKey { queue, group });
                self.touched.insert(queue);
            }
            _ => {}
        }
        if let Event::QueueOpened { queue }
        | Event::GroupCreated { queue, .. }
        | Event::GroupMoved { queue, .. } = *event
            && let Some(queue) = shard.queue(queue).filter(|queue| !queue.is_retired())
        {
            self.follow_settings(queue);
        }
    }

    /// Whether a consumer waits for the end of its queue. Its stream then stays, so that it gets its answer.
    fn has_ended_queue(&self, event: &Event, id: ConsumerId) -> bool {
        let Event::QueueClosed { queue } = event else { return false };
        let mut questions = self.questions.get(queue).into_iter().flatten();
        questions.any(|question| matches!(question, Question::Left { consumer, .. } if *consumer == id))
    }

    /// Names the groups of a queue that have dead letters: where these go may have changed.
    fn move_dead_letters_of(&self, queue: &broker::Queue) {
        let has_any =
            |key: &GroupKey| queue.group(key.group).is_some_and(|group| group.dead_letter_count() > 0);
        keys_of(queue).filter(has_any).for_each(|key| self.move_dead_letters(key));
    }

    fn move_dead_letters(&self, key: GroupKey) {
        // Fails if the mover is gone; then this task ends soon as well.
        let _ = self.dead_letters.send(key);
    }

    async fn on_request(&mut self, request: Request) {
        match request {
            Request::Subscribe(subscribe)
                if matches!(subscribe.mode, JoinMode::ToStay { resume: Some(_), .. })
                    && !self.settling.is_empty() =>
            {
                // Pending settlements may include messages that the consumer claims. Later settlements on its former
                // stream do not count.
                self.resuming.insert(subscribe.mode.before());
                self.after_settlements(OrderedStep::Resumes(subscribe));
            }
            Request::Subscribe(subscribe) => self.on_subscribe(subscribe),
            Request::SetCredit { consumer, credit } => {
                self.dispatcher.set_credit(consumer, credit);
                self.touch_group_of(consumer);
            }
            Request::Leave { consumer, seen, is_reported, done } => {
                self.on_leave(consumer, seen, is_reported, done);
            }
            Request::Cancel { consumer, done } => {
                let key = self.dispatcher.group_of(consumer);
                self.dispatcher.cancel(consumer);
                self.answer_left(key, consumer, done);
            }
            Request::Poll { consumer, reply } => {
                if let Some(key) = self.dispatcher.group_of(consumer) {
                    self.dispatcher.expect_poll(consumer);
                    self.ask(key.queue, Question::Poll { consumer, reply });
                }
            }
            Request::Unseen { consumer, unseen } => self.return_unseen(consumer, unseen),
            Request::Pull(pull) => Box::pin(self.on_pull(pull)).await,
            Request::Ask { queue, question } => self.ask(queue, question),
            Request::Activity { key, reply } => {
                let ready =
                    self.group.replica().with_messages(|shard| ready_count(&self.dispatcher, shard, key));
                let _ = reply.send((ready, self.dispatcher.delivered_total(key)));
            }
            Request::Detach { consumer, done } => {
                self.touch_group_of(consumer);
                self.outboxes.remove(&consumer);
                self.dispatcher.detach(consumer);
                let _ = done.send(());
            }
            Request::Settle(settle) => self.settle(settle).await,
            Request::FlushAcks(queue, reply) => self.flush_acks(queue, reply),
            Request::Unacked { key, from, count_max, reply } => {
                let _ = reply.send(
                    self.group.replica().with_messages(|shard| self.unacked(shard, key, from, count_max)),
                );
            }
            Request::NextFilterScan { reply } => self.scanner = Some(reply),
            Request::Scanned { scanned, unmatched, reply } => {
                self.on_scanned(&scanned, &unmatched, reply).await;
            }
            Request::RunOfLeases { key, leases, reply } => _ = reply.send(self.run_of_leases(key, &leases)),
            Request::Inspect { key, reply } => _ = reply.send(self.inspect(key)),
            Request::ConsumerCounts { reply } => _ = reply.send(self.dispatcher.consumer_counts().collect()),
            Request::Counts { key, reply } => {
                let counts = self.dispatcher.counts(key);
                let _ = reply.send(GroupCounts {
                    leased_messages: counts.leased,
                    delayed_messages: counts.delayed,
                    consumers: counts.consumers,
                    has_begun: self.dispatcher.has_begun(key),
                });
            }
        }
    }

    fn on_leave(
        &mut self,
        consumer: ConsumerId,
        seen: Vec<OffsetRange>,
        is_reported: bool,
        done: oneshot::Sender<()>,
    ) {
        let replica = Arc::clone(self.group.replica());
        let seen = seen.into_iter().collect();
        let key = self.dispatcher.group_of(consumer);
        let now_ms = self.now().steady_ms;
        if !is_reported && self.dispatcher.is_attached(consumer) {
            // Its stream has failed, and it may come back.
            key.and_then(|key| self.touch(key)).into_iter().for_each(|tracked| tracked.on_lost(now_ms));
        }
        replica.with_messages(|shard| self.dispatcher.leave(consumer, &seen, &StoredMessages(shard)));
        if is_reported {
            self.dispatcher.note_seen(consumer);
        }
        if let Some(key) = key {
            // The dispatcher may have forgotten the consumer by the time that its outbox is dropped.
            self.members.leave(key, consumer, self.dispatcher.expected(key));
        }
        self.answer_left(key, consumer, done);
    }

    /// Answers a consumer that no longer counts as one: at once, unless its queue may go with it.
    fn answer_left(&mut self, key: Option<GroupKey>, consumer: ConsumerId, done: oneshot::Sender<()>) {
        match key.filter(|key| self.tracked.contains_key(key)) {
            Some(key) => self.ask(key.queue, Question::Left { consumer, done }),
            None => _ = done.send(()),
        }
    }

    fn on_subscribe(&mut self, subscribe: Subscribe) {
        if self.must_wait(&subscribe) {
            return self.ask(subscribe.key.queue, Question::Subscribe(subscribe));
        }
        let Subscribe { key, credit, mode, options, reply } = subscribe;
        let run = GroupRun { key, seek_count: self.dispatcher.seek_count(key) };
        if mode.is_from_before(run) {
            // The claimed offsets may be other messages now, or must be delivered as if for the first time.
            let _ = reply.send(Err(SubscribeError::Moved.into()));
            return;
        }
        let (priority, name) = match &mode {
            JoinMode::Once => (0, None),
            JoinMode::ToStay { priority, name, .. } => (*priority, Some(name.clone())),
        };
        let consumer = ConsumerId::new(self.next_consumer);
        let waits =
            options != ConsumerOptions::default() && matches!(mode, JoinMode::ToStay { resume: None, .. });
        let none = Credit { messages: 0, ..credit };
        let (credit, first_credit) =
            (if options.polls { none } else { credit }, if waits { none } else { credit });
        let added = self.dispatcher.add_with(mode.before(), key, consumer, first_credit, priority, options);
        let subscribed = added.map_err(JoinError::of).map(|()| {
            self.next_consumer += 1;
            self.note_use(key.queue);
            let replica = Arc::clone(self.group.replica());
            replica.with_messages(|shard| self.track_consumer(shard, key, options, name.is_some()));
            let resumed = match mode {
                JoinMode::ToStay { resume: Some(claim), .. } => self.resume(key, consumer, &claim),
                _ => {
                    self.shorten_grace(key);
                    ResumedMessages::default()
                }
            };
            if name.is_some() && self.dispatcher.has_persistent_suspect(key) {
                self.dispatcher.pause(key, self.now().steady_ms + self.random.u64() % SUSPECT_JITTER_MS);
            }
            let (sender, outbox) = outbox(consumer, self.departures.sender());
            self.outboxes.insert(consumer, sender);
            let expected = self.dispatcher.expected(key);
            let lease_ms = self.lease_ms(key);
            let updates = name.map(|name| self.members.join(key, (consumer, name), expected, lease_ms));
            SubscribeReply { consumer, run, outbox, resumed, updates }
        });
        match subscribed {
            Ok(subscribed) if waits => {
                self.joining.entry(key).or_default().push(PendingConsumer { credit, subscribed, reply });
            }
            // If the caller is gone, the outbox is dropped, here or there, which reports the consumer as gone.
            subscribed => _ = reply.send(subscribed),
        }
    }

    /// Notes that a queue is used: a consumer has come, and may be gone before the next check.
    fn note_use(&mut self, queue: QueueId) {
        self.idle.note_use(queue, self.now().steady_ms);
        self.deletions.note_use(queue);
        self.unused.send_if_modified(|unused| {
            unused.retain(|unused| unused.queue != queue);
            false
        });
    }

    /// Notes that a new client waits for a group. It has found this leader, so earlier consumers can have too; often it
    /// is one of them, and cannot resume. An exclusive consumer keeps its place for the whole grace period.
    fn shorten_grace(&mut self, key: GroupKey) {
        if !self.tracked.get(&key).is_some_and(|tracked| tracked.awaits_exclusive()) {
            let wait = rejoin_wait(self.grace, self.dispatcher.expected(key));
            self.dispatcher.shorten_grace(key, self.now().steady_ms + millis(wait));
        }
    }

    fn resume(&mut self, key: GroupKey, consumer: ConsumerId, claim: &Claim) -> ResumedMessages {
        let now = self.now();
        let group_consumers = claim.group_consumers.max(self.dispatcher.expected(key));
        let others_until_ms = now.steady_ms + millis(rejoin_wait(self.grace, group_consumers));
        let replica = Arc::clone(self.group.replica());
        replica.with_messages(|shard| {
            let group = shard.queue(key.queue).and_then(|queue| queue.group(key.group));
            let claimed = || claim.held.iter().copied();
            let acked_in = |range| group.into_iter().flat_map(move |group| group.acked_in(range));
            let dead_in = |range| group.into_iter().flat_map(move |group| group.dead_in(range));
            let remembered = claimed().flat_map(|range| self.dispatcher.recently_given_up(key, range));
            let given_up: OffsetSet = claimed().flat_map(dead_in).chain(remembered).collect();
            let settled = claimed().flat_map(acked_in).flat_map(|acked| given_up.gaps(acked)).collect();
            let stored = StoredMessages(shard);
            let claim = release::with_lost_releases(claim, group);
            let Resumption { held, former } =
                self.dispatcher.resume(consumer, &claim, now, others_until_ms, &stored);
            if let Some(tracked) = self.tracked.get_mut(&key)
                && former.is_empty()
                && claim.before != ConsumerId::NOBODY
            {
                tracked.on_resumed(claim.before);
            }
            for former in former {
                // No client listens on the lost stream.
                self.outboxes.remove(&former);
                self.members.leave(key, former, self.dispatcher.expected(key));
            }
            ResumedMessages { held, settled, given_up }
        })
    }

    /// Takes back the messages of consumers that have dropped their outboxes.
    async fn on_departed(&mut self, departed: Vec<ConsumerId>) {
        let (mut returned, now_ms) = (Vec::new(), self.now().steady_ms);
        for consumer in departed {
            self.outboxes.remove(&consumer);
            let Some(key) = self.dispatcher.group_of(consumer) else { continue };
            let is_lost = self.dispatcher.is_attached(consumer);
            self.touch(key).filter(|_| is_lost).into_iter().for_each(|tracked| tracked.on_lost(now_ms));
            returned.extend(self.dispatcher.remove_consumer(consumer));
            self.members.leave(key, consumer, self.dispatcher.expected(key));
        }
        self.return_all(returned, |_, _| 0).await;
    }

    async fn on_time(&mut self) {
        let now = self.now();
        let expired = self.dispatcher.expire(now.steady_ms);
        for (consumer, below) in self.dispatcher.take_lapsed() {
            if let Some(outbox) = self.outboxes.get(&consumer) {
                outbox.lapse(below);
            }
        }
        if !expired.is_empty() {
            let (group, wall_ms) = (Arc::clone(&self.group), self.clock.wall_ms());
            self.return_all(expired, |key, attempt| {
                later(wall_ms, redelivery_delay_ms(&group, key, attempt))
            })
            .await;
        }
        self.touched.extend(self.deletions.take_due(now.steady_ms));
        if self.next_trim_ms.is_some_and(|at_ms| at_ms <= now.steady_ms) {
            self.trim(now).await;
        }
    }

    /// Makes queues drop messages past their retention time, and reports queues that are no longer used.
    async fn trim(&mut self, now: Now) {
        let replica = Arc::clone(self.group.replica());
        let (is_aging, due) = replica.with_messages(|shard| {
            let is_in_use = |queue| self.dispatcher.is_in_use(queue);
            let unused = self.idle.check(shard.aging_queues(), is_in_use, now.steady_ms);
            self.unused.send_if_modified(|known| {
                // Queues that could not be deleted are named again.
                let has_changed = !unused.is_empty() || !known.is_empty();
                *known = unused;
                has_changed
            });
            (shard.aging_queues().next().is_some(), shard.trims_due(now.wall_ms).collect::<Vec<_>>())
        });
        self.next_trim_ms = is_aging.then(|| now.steady_ms + millis(TRIM_INTERVAL));
        for queue in
            due.into_iter().take(SETTLES_IN_FLIGHT_MAX - self.settling.len().min(SETTLES_IN_FLIGHT_MAX))
        {
            self.propose(&Command::Trim { queue }, Vec::new(), None).await;
        }
    }

    async fn deliver(&mut self, deliveries: &mut Vec<Delivery>) {
        let now = self.now();
        let replica = Arc::clone(self.group.replica());
        let replicates = !self.touched.is_empty() && self.replicates_summaries();
        let expired = replica.with_messages(|shard| {
            self.admit_joining(shard, replicates);
            self.update_holds(shard, replicates);
            let stored = StoredMessages(shard);
            let mut expired = self.dispatcher.take_expired(now, &stored);
            self.dispatcher.poll(now, &stored, deliveries);
            // Expire the messages that were spared on arrival, and that no consumer has taken.
            expired.extend(self.dispatcher.take_expired(now, &stored));
            self.hand_over(shard, deliveries, now.wall_ms);
            expired
        });
        for key in self.dispatcher.take_released() {
            self.members.end_grace(key);
            if self.tracked.contains_key(&key) || self.questions.contains_key(&key.queue) {
                self.touched.insert(key.queue);
            }
        }
        self.touched.extend(self.dispatcher.take_changed().into_iter().map(|key| key.queue));
        // Not done above: spans are written as they end, and no consumer should wait for that.
        deliveries.drain(..).for_each(|delivery| trace(&delivery));
        self.give_up(expired).await;
    }

    /// Puts deliveries into their consumers' outboxes.
    fn hand_over(&self, shard: &mut Shard, deliveries: &[Delivery], now_ms: u64) {
        for of_group in deliveries.chunk_by(|one, next| one.key == next.key) {
            let (key, count) = (of_group[0].key, of_group.iter().map(|each| u64::from(each.count)).sum());
            shard.traffic_mut().count_delivered(key.queue, key.group, count, now_ms);
            shard.count_delivered_bytes(key.queue, count);
        }
        let handed_out_at = Instant::now();
        let mut last: Option<OutboxItem> = None;
        let parts = deliveries.iter().flat_map(|delivery| {
            let below = self.tracked.get(&delivery.key).map_or(Offset::ZERO, TrackedGroup::delivered_below);
            let group = shard.queue(delivery.key.queue).and_then(|queue| queue.group(delivery.key.group));
            annotate::split_annotated(*delivery, group)
                .flat_map(move |part| release::split_repeats(part, group, below))
        });
        for (delivery, is_repeat) in parts {
            // A group's messages cannot vanish between two lines under one lock.
            let Some(slice) = shard.locate(delivery.key.queue, delivery.first, delivery.count) else {
                continue;
            };
            let Some(queue) = shard.queue(delivery.key.queue) else { continue };
            let group = queue.group(delivery.key.group);
            let filter = group.and_then(broker::Group::filter).cloned();
            let Some(outbox) = self.outboxes.get(&delivery.consumer) else { continue };
            tracing::trace!(
                name: "granted",
                target: "leases",
                queue = %queue.name(),
                group = %queue.group(delivery.key.group).map_or("", broker::Group::name),
                first = %delivery.first,
                count = delivery.count,
                "leases granted"
            );
            let lease = Duration::from_millis(queue.settings().lease_ms.into());
            let mut leased_until = outbox.lease_end(&delivery, handed_out_at + lease, is_repeat);
            leased_until.annotations =
                group.and_then(|group| group.annotations().get(&delivery.first)).cloned().map(Box::new);
            let item = OutboxItem { delivery, slice, filter, leased_until };
            if last.as_mut().is_none_or(|last| !last.join(&item)) {
                self.push(last.replace(item));
            }
        }
        self.push(last);
    }

    fn push(&self, item: Option<OutboxItem>) {
        if let Some(item) = item
            && let Some(outbox) = self.outboxes.get(&item.delivery.consumer)
        {
            outbox.push(item);
        }
    }

    fn sleep_until_due(&self) -> Duration {
        if !self.touched.is_empty() {
            return Duration::ZERO;
        }
        let now = self.now();
        let timers = [self.next_trim_ms, self.deletions.next_ms()].into_iter().flatten();
        let due_in_ms = timers
            .map(|at_ms| at_ms.saturating_sub(now.steady_ms))
            .chain(self.dispatcher.due_in_ms(now))
            .min();
        due_in_ms.map_or(IDLE_SLEEP_MAX, Duration::from_millis).min(IDLE_SLEEP_MAX)
    }

    /// Its wall time is that by which messages age, which may stand still. A delay must not begin at it.
    fn now(&self) -> Now {
        let now_ms = self.clock.wall_ms();
        let wall_ms = self.rewind.map_or(now_ms, |rewind| rewind.aging_ms(now_ms));
        Now { wall_ms, steady_ms: millis(self.clock.monotonic()) }
    }
}

/// Waits for the oldest step, or for ever if there is none. Cancel safe.
async fn next_turn(settling: &mut VecDeque<BoxFuture<'static, OrderedStep>>) -> OrderedStep {
    future::poll_fn(|cx| {
        let Some(oldest) = settling.front_mut() else { return Poll::Pending };
        let turn = ready!(oldest.poll_unpin(cx));
        settling.pop_front();
        Poll::Ready(turn)
    })
    .await
}

fn trace(delivery: &Delivery) {
    TRACES.deliver(delivery.key.queue, delivery.first..delivery.end());
}

/// Returns how long a new leader waits for the other consumers of a group, once one has come back.
fn rejoin_wait(grace: Duration, group_consumers: u32) -> Duration {
    grace / OTHERS_GRACE_PART * group_consumers.div_ceil(CONSUMERS_PER_GRACE_PART).clamp(1, OTHERS_GRACE_PART)
}
