//! Runs publishers and consumers that are drawn from a seed and use the client library, and records every call.

mod member;
mod mover;

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng};
use skein_client::{Client, Confirm, ConfirmError, Message, Position, Producer, QueueSettings};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{self, Instant, MissedTickBehavior},
};

use self::{member::Member, mover::Mover};
use crate::{
    history::{Moment, Outcome, Reader},
    recorder::{Call, Recorder},
    rules::{MessageOptions, Rule},
    stamp::{self, Identity},
    wait,
};

/// The group that never acks, so that the queue retains every message and can be compared between replicas.
pub const KEEPING_GROUP: &str = "keep";

/// Messages come in bursts, this often.
const BURST_EVERY: Duration = Duration::from_millis(20);

/// Longer than any run.
const NEVER: Duration = Duration::from_secs(1 << 24);

/// The largest backlog if consumers have little credit: more would only show how slow the machine is.
const BACKLOG_MAX: u64 = 200;

/// How often a publisher checks how many messages wait, and how long it waits for an answer.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The largest body of most messages.
const SMALL_BODY_BYTES_MAX: usize = 100;

/// The most unconfirmed messages of one producer. This is reached while there is no leader; publishing then waits.
const WINDOW_MESSAGES: usize = 2_000;

/// The most calls whose end is awaited, in order: more than a producer's window or a consumer's credit.
const CALLS_WAITING_MAX: usize = 4_096;

/// The parameters of a workload.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Queues, created if need be.
    pub queues: Vec<String>,
    /// The additional guarantees of the queues.
    pub rule: Option<Rule>,
    /// Producers of each queue.
    pub producers: u64,
    /// Groups of each queue that read everything.
    pub groups: Vec<String>,
    /// Groups of each queue that read everything too, but not before [`Workload::start_late_groups`].
    pub late_groups: Vec<String>,
    /// Whether a group that never acks makes the queue retain every message. Queues without any group do so as well.
    pub keeps: bool,
    /// Consumers of each group.
    pub consumers: u64,
    /// The average number of messages in a burst of one producer. A burst has 0 to twice as many.
    pub burst_messages: u64,
    /// How many messages a producer publishes at most.
    pub messages_max: u64,
    /// The largest body, in bytes; most are small.
    pub body_bytes_max: usize,
    /// The percentage of messages that may be that large.
    pub large_percent: u32,
    /// The percentage of messages that are nacked on their first delivery.
    pub nack_percent: u32,
    /// How long a publish may take before its outcome counts as unknown.
    pub delivery_timeout: Duration,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            queues: ["orders", "invoices"].map(str::to_owned).into(),
            rule: None,
            producers: 2,
            groups: ["mail", "stock"].map(str::to_owned).into(),
            late_groups: Vec::new(),
            keeps: true,
            consumers: 2,
            // About 1,000 messages a second in all: enough that every fault affects some, few enough to check.
            burst_messages: 5,
            messages_max: u64::MAX,
            body_bytes_max: 20_000,
            large_percent: 5,
            nack_percent: 3,
            delivery_timeout: Duration::from_secs(60),
        }
    }
}

/// A running workload. Dropping it stops it at once.
#[derive(Debug)]
pub struct Workload {
    client: Client,
    recorder: Recorder,
    schedule: Option<Arc<[Moment]>>,
    readers: Vec<Reader>,
    late: Vec<GroupPlan>,
    members_count: u64,
    stop_publishing: watch::Sender<bool>,
    stop_consuming: watch::Sender<bool>,
    publishers: JoinSet<Result<()>>,
    consumers: JoinSet<Result<()>>,
}

/// The consumers of one group.
#[derive(Debug)]
struct GroupPlan {
    reader: Reader,
    plan: Plan,
    seed: u64,
}

impl Workload {
    /// Creates the queues and groups, and starts everything.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn start(client: Client, recorder: &Recorder, plan: &Plan, seed: u64) -> Result<Self> {
        let mut workload = Self::new(client, recorder);
        workload.add(plan, seed).await?;
        Ok(workload)
    }

    /// Returns a workload without plans, whose publishers send bursts only at these moments, in ascending order. A
    /// queue's publishers take turns, unless they share their messages. A publisher that has sent nothing sends one
    /// message when it stops.
    pub fn scheduled(client: Client, recorder: &Recorder, bursts: &[Moment]) -> Self {
        Self { schedule: Some(bursts.into()), ..Self::new(client, recorder) }
    }

    /// Replaces the schedule for the plans that are added from now on.
    pub fn reschedule(&mut self, bursts: &[Moment]) {
        self.schedule = Some(bursts.into());
    }

    fn new(client: Client, recorder: &Recorder) -> Self {
        Self {
            client,
            recorder: recorder.clone(),
            schedule: None,
            readers: Vec::new(),
            late: Vec::new(),
            members_count: 0,
            stop_publishing: watch::Sender::new(false),
            stop_consuming: watch::Sender::new(false),
            publishers: JoinSet::new(),
            consumers: JoinSet::new(),
        }
    }

    /// Starts another plan as well, for other queues.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn add(&mut self, plan: &Plan, seed: u64) -> Result<()> {
        let mut seeds = SmallRng::seed_from_u64(seed);
        let group_plans = self.prepare(plan, &mut seeds).await?;
        for group_plan in group_plans {
            self.start_group(group_plan).await?;
        }
        for queue in &plan.queues {
            let shared = plan.rule.filter(|rule| rule.shares_messages()).map(|_| seeds.next_u64());
            let first = self.members_count + 1;
            for _ in 0..plan.producers {
                let random = SmallRng::seed_from_u64(shared.unwrap_or_else(|| seeds.next_u64()));
                let own = self.next_number();
                let number = if shared.is_some() { first } else { own };
                self.start_publisher((queue.clone(), number), plan, random).await?;
            }
        }
        Ok(())
    }

    /// Starts the consumers of the late groups.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn start_late_groups(&mut self) -> Result<()> {
        for group_plan in std::mem::take(&mut self.late) {
            self.start_group(group_plan).await?;
        }
        Ok(())
    }

    /// Stops publishing once every message handed to a producer is confirmed, refused or timed out.
    ///
    /// # Errors
    /// When a publisher failed, or this takes longer than `limit`.
    pub async fn stop_publishing(&mut self, limit: Duration) -> Result<()> {
        self.stop_publishing.send_replace(true);
        time::timeout(limit, join_all(&mut self.publishers)).await.context("publishers did not end")?
    }

    /// Waits until every group that was started has acked everything.
    ///
    /// # Errors
    /// When messages are left after `limit`.
    pub async fn drain(&mut self, limit: Duration) -> Result<()> {
        let is_late = |reader: &Reader| self.late.iter().any(|group_plan| group_plan.reader == *reader);
        for reader in self.readers.iter().filter(|reader| !is_late(reader)) {
            wait::until(&format!("{reader} drained"), limit, async || {
                let group = self.client.get_group(&reader.queue, &reader.group).await?;
                ensure!(group.unacked_count == 0, "{} messages are left", group.unacked_count);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Stops publishing, waits until every group has acked all messages, and stops consuming.
    ///
    /// # Errors
    /// When a publisher or consumer failed, or one of these steps takes longer than `limit`.
    pub async fn end(&mut self, limit: Duration) -> Result<()> {
        self.stop_publishing(limit).await.context("ending publishers")?;
        self.drain(limit).await?;
        self.stop_consuming(limit).await.context("ending consumers")
    }

    /// Stops consuming once every ack has an outcome.
    ///
    /// # Errors
    /// When a consumer failed, or this takes longer than `limit`.
    pub async fn stop_consuming(&mut self, limit: Duration) -> Result<()> {
        self.stop_consuming.send_replace(true);
        time::timeout(limit, join_all(&mut self.consumers)).await.context("consumers did not end")?
    }

    /// Creates the queues and groups, and returns the plans of the groups that do not start late.
    async fn prepare(&mut self, plan: &Plan, seeds: &mut SmallRng) -> Result<Vec<GroupPlan>> {
        let mut group_plans = Vec::new();
        for queue in &plan.queues {
            self.create_queue(queue, plan.rule).await?;
            let mut groups: Vec<_> = plan.groups.iter().chain(&plan.late_groups).collect();
            let is_retained = plan.keeps || groups.is_empty();
            if is_retained && !groups.is_empty() {
                self.client.create_group(queue, KEEPING_GROUP, Position::First).await?;
            }
            for (number, group) in groups.drain(..).enumerate() {
                self.client.create_group(queue, group, Position::First).await?;
                let reader = Reader { queue: queue.clone(), group: group.clone() };
                self.readers.push(reader.clone());
                let group_plan = GroupPlan { reader, plan: plan.clone(), seed: seeds.next_u64() };
                if number < plan.groups.len() {
                    group_plans.push(group_plan);
                } else {
                    self.late.push(group_plan);
                }
            }
            let described = self.client.get_queue(queue).await?;
            let lease = described.settings.lease.unwrap_or(Duration::MAX);
            self.recorder.with_scopes(|scopes| scopes.add_queue(queue, described.shard.get(), lease));
            self.recorder.with(|history| {
                if is_retained {
                    history.kept.insert(queue.clone());
                }
                history.lease = lease;
            });
        }
        self.recorder.with(|history| history.readers.extend(self.readers.iter().cloned()));
        Ok(group_plans)
    }

    /// Creates a queue, and before it its dead-letter queue, if it has one.
    async fn create_queue(&self, queue: &str, rule: Option<Rule>) -> Result<()> {
        if let Some(graveyard) = rule.and_then(Rule::dead_letter_queue) {
            self.client.create_queue(graveyard, QueueSettings::default()).await?;
            self.recorder.with(|history| {
                // Without groups, the dead-letter queue retains every message.
                history.kept.insert(graveyard.to_owned());
                history.dead_letter_queues.insert(queue.to_owned(), graveyard.to_owned());
            });
        }
        self.client.create_queue(queue, rule.map_or_else(QueueSettings::default, Rule::settings)).await?;
        self.recorder.with(|history| history.rules.extend(rule.map(|rule| (queue.to_owned(), rule))));
        Ok(())
    }

    async fn start_group(&mut self, GroupPlan { reader, plan, seed }: GroupPlan) -> Result<()> {
        let mut seeds = SmallRng::seed_from_u64(seed);
        if plan.rule == Some(Rule::Moved) {
            let (client, recorder) = (self.client.clone(), self.recorder.clone());
            let random = SmallRng::seed_from_u64(seeds.next_u64());
            let mover = Mover { client, reader: reader.clone(), random, recorder };
            // The mover stops when publishing ends, since its group must drain in the end.
            self.publishers.spawn(mover.run(self.stop_publishing.subscribe()));
        }
        for _ in 0..plan.consumers {
            let random = SmallRng::seed_from_u64(seeds.next_u64());
            self.start_consumer(reader.clone(), &plan, random).await?;
        }
        Ok(())
    }

    async fn start_publisher(
        &mut self,
        (queue, number): (String, u64),
        plan: &Plan,
        random: SmallRng,
    ) -> Result<()> {
        let builder = self.client.producer(&queue).window_messages(WINDOW_MESSAGES);
        let producer = builder.delivery_timeout(plan.delivery_timeout).build().await?;
        let publisher = Publisher {
            client: self.client.clone(),
            producer,
            schedule: self.schedule.clone(),
            has_capacity: true,
            look_at: Instant::now(),
            queue,
            number,
            sequence: 0,
            random,
            plan: plan.clone(),
            recorder: self.recorder.clone(),
        };
        self.publishers.spawn(publisher.run(self.stop_publishing.subscribe()));
        Ok(())
    }

    async fn start_consumer(&mut self, reader: Reader, plan: &Plan, random: SmallRng) -> Result<()> {
        let member = Member {
            client: self.client.clone(),
            reader,
            number: self.next_number(),
            random,
            nack_percent: plan.nack_percent,
            rule: plan.rule,
            is_scheduled: self.schedule.is_some(),
            is_over: self.stop_publishing.subscribe(),
            recorder: self.recorder.clone(),
        };
        let consumer = member.open().await?;
        self.consumers.spawn(member.run(consumer, self.stop_consuming.subscribe()));
        Ok(())
    }

    fn next_number(&mut self) -> u64 {
        self.members_count += 1;
        self.members_count
    }
}

/// Waits until all tasks have ended. The first error or panic is returned at once.
pub(crate) async fn join_all(tasks: &mut JoinSet<Result<()>>) -> Result<()> {
    while let Some(ended) = tasks.join_next().await {
        ended.context("a task panicked")??;
    }
    Ok(())
}

/// One producer of one queue.
struct Publisher {
    client: Client,
    producer: Producer,
    schedule: Option<Arc<[Moment]>>,
    /// Whether the backlog was small enough at the last poll.
    has_capacity: bool,
    look_at: Instant,
    queue: String,
    number: u64,
    sequence: u64,
    random: SmallRng,
    plan: Plan,
    recorder: Recorder,
}

impl Publisher {
    async fn run(mut self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let (waiting, confirms) = mpsc::channel(CALLS_WAITING_MAX);
        let confirms = tokio::spawn(record_confirms(self.recorder.clone(), confirms));
        let mut bursts = time::interval(BURST_EVERY);
        bursts.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !*stop.borrow() {
            if let Some(pause) = self.scheduled_pause() {
                bursts.reset_after(pause);
            }
            tokio::select! {
                changed = stop.changed() => changed.context("the workload is gone")?,
                _ = bursts.tick() => if self.has_capacity().await {
                    let count = self.random.random_range(0..=2 * self.plan.burst_messages);
                    self.burst(count, &waiting).await?;
                },
            }
        }
        // A queue that was added after the last scheduled burst would otherwise go untested.
        if self.schedule.is_some() && self.sequence == 0 {
            self.burst(1, &waiting).await?;
        }
        drop(waiting);
        // Every unconfirmed message is recorded as such, so the error from closing adds nothing.
        let _ = self.producer.close().await;
        confirms.await.context("the task that waits for confirms panicked")
    }

    /// Returns the time until this publisher's next burst, if it has a schedule.
    fn scheduled_pause(&self) -> Option<Duration> {
        let turns = if self.plan.rule.is_some_and(Rule::shares_messages) { 1 } else { self.plan.producers };
        let now = self.recorder.now();
        let mut bursts = self.schedule.as_ref()?.iter().zip(self.number..);
        let next = bursts.find(|(at, turn)| **at > now && turn.is_multiple_of(turns));
        Some(next.map_or(NEVER, |(at, _)| at.saturating_sub(now)))
    }

    /// Whether the queue's groups keep up. If they cannot be queried, the last result is used.
    async fn has_capacity(&mut self) -> bool {
        let is_bounded = self.schedule.is_none() && self.plan.rule.and_then(Rule::credit_messages).is_some();
        if is_bounded && Instant::now() >= self.look_at {
            let groups = self.plan.groups.iter().map(|group| self.client.get_group(&self.queue, group));
            let looked = time::timeout(BACKLOG_POLL_INTERVAL, future::try_join_all(groups)).await;
            if let Ok(Ok(groups)) = looked {
                self.has_capacity = groups.iter().all(|group| group.unacked_count <= BACKLOG_MAX);
            }
            self.look_at = Instant::now() + BACKLOG_POLL_INTERVAL;
        }
        self.has_capacity
    }

    async fn burst(&mut self, count: u64, waiting: &mpsc::Sender<(Call, Confirm)>) -> Result<()> {
        let left = self.plan.messages_max - self.sequence;
        for _ in 0..count.min(left) {
            self.sequence += 1;
            let identity = Identity {
                queue: self.queue.clone(),
                producer: self.number,
                sequence: self.sequence,
                uuid: self.random.next_u64(),
            };
            let is_large = self.random.random_range(0..100) < self.plan.large_percent;
            let body_bytes_max = if is_large { self.plan.body_bytes_max } else { SMALL_BODY_BYTES_MAX };
            let body_bytes = self.random.random_range(0..=body_bytes_max);
            let mut message = Message::new(stamp::seal(&identity, body_bytes));
            let mut wishes = MessageOptions::default();
            if let Some(rule) = self.plan.rule {
                wishes = rule.wishes(&identity, &mut self.random);
                message = rule.dress(message, &identity, &wishes);
            }
            let call = self.recorder.publish_invoked(identity, wishes);
            match self.producer.send(message).await {
                Ok(confirm) => waiting.send((call, confirm)).await.context("nobody waits for confirms")?,
                Err(error) => self.recorder.publish_returned(call, Outcome::Failed(error.to_string())),
            }
        }
        Ok(())
    }
}

async fn record_confirms(recorder: Recorder, mut confirms: mpsc::Receiver<(Call, Confirm)>) {
    while let Some((call, confirm)) = confirms.recv().await {
        let outcome = match confirm.await {
            Ok(offset) => Outcome::Ok(offset.get()),
            Err(ConfirmError::NotAccepted(cause)) => Outcome::Failed(cause.to_string()),
            Err(ConfirmError::OutcomeUnknown(cause)) => Outcome::Unknown(cause.to_string()),
        };
        recorder.publish_returned(call, outcome);
    }
}
