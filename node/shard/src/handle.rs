//! The handle to a shard's delivery task, and the requests and answers that go through it.

mod subscription;

use std::sync::Arc;

use skein_node_core::{
    broker::BlockSlice,
    dispatch::{
        AddConsumerError, AddWithError, Claim, ConsumerId, ConsumerLoad, ConsumerOptions, Credit, GroupKey,
        GroupRun, PullLimits, Refusal, Waits,
    },
    offsets::{OffsetRange, OffsetSet},
};
use skein_proto::ids::{Offset, QueueId};
use tokio::sync::{mpsc, oneshot};

pub use self::subscription::LeaderSubscription;
use super::{
    group_updates::GroupUpdates,
    outbox::DeliveryOutbox,
    questions::{Answer, ReadyCounts, ReadyError, RetireIf},
    redrive::Suspension,
    unacked::{ReportedErrors, Resolution, UnackedMessage},
};

/// Handle to a running delivery task.
#[derive(Clone)]
pub struct DeliveryHandle {
    requests: mpsc::Sender<Request>,
    term: u64,
}

/// Why a consumer could not subscribe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubscribeError {
    /// The dispatcher refuses the consumer.
    #[error(transparent)]
    Refused(#[from] AddConsumerError),
    /// The group was moved since the consumer got the messages that it claims.
    #[error("the group was moved while the consumer was away")]
    Moved,
    /// This node stopped leading.
    #[error("this node stopped leading the shard")]
    Ended,
}

/// Why a consumer with options could not subscribe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The group has an exclusive consumer, or this one cannot be its only consumer.
    #[error("an exclusive consumer must be the only one of its group")]
    Exclusive,
    /// Any consumer would be refused.
    #[error(transparent)]
    Other(#[from] SubscribeError),
}

impl JoinError {
    pub(super) fn of(refusal: AddWithError) -> Self {
        match refusal {
            AddWithError::Exclusive => Self::Exclusive,
            AddWithError::Other(error) => Self::Other(error.into()),
        }
    }
}

/// How a consumer joins a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinMode {
    /// To take the ready messages, and leave.
    Once,
    /// To take messages until its stream ends.
    ToStay {
        /// Consumers with a higher priority take messages first.
        priority: i32,
        /// The leases that it claims, if it is reconnecting.
        resume: Option<Claim>,
        /// Its display name.
        name: String,
    },
}

impl JoinMode {
    /// Whether it was a member of the group before.
    pub fn was_there(&self) -> bool {
        self.before() != ConsumerId::NOBODY
    }

    /// Returns its id on an earlier stream; [`ConsumerId::NOBODY`] if it has none.
    pub(super) fn before(&self) -> ConsumerId {
        match self {
            Self::ToStay { resume: Some(claim), .. } => claim.before,
            _ => ConsumerId::NOBODY,
        }
    }

    /// Whether its claim belongs to another run of the group than this one.
    pub(super) fn is_from_before(&self, run: GroupRun) -> bool {
        let Self::ToStay { resume: Some(claim), .. } = self else { return false };
        claim.run.is_some_and(|claimed| claimed != run)
    }
}

/// The current state of the messages that were unacked on a consumer's lost stream.
#[derive(Debug, Default)]
pub struct ResumedMessages {
    /// The messages that it holds again.
    pub held: OffsetSet,
    /// The messages that are acked.
    pub settled: OffsetSet,
    /// The messages that were dead-lettered, parked or dropped.
    pub given_up: OffsetSet,
}

/// How to settle a consumer's unacked messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettleKind {
    /// Done with them.
    Ack,
    /// Deliver them again, after a while.
    Nack {
        /// How long to wait, in milliseconds; `None` for the queue's own delay.
        delay_ms: Option<u32>,
    },
    /// Deliver them again after a while, and with them all others in the range that no consumer holds.
    NackAll {
        /// How long to wait, in milliseconds; `None` for the queue's own delay.
        delay_ms: Option<u32>,
    },
    /// Do not deliver them again: dead-letter them.
    Reject,
    /// Let the lease end this long from now.
    Extend {
        /// How long from now, in milliseconds; 0 for the queue's own lease time.
        lease_ms: u32,
    },
}

/// One part of a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettleItem {
    /// The consumer that holds the messages.
    pub consumer: ConsumerId,
    /// Which messages.
    pub range: OffsetRange,
    /// How to settle them.
    pub kind: SettleKind,
}

/// Messages that were not settled, because the consumer does not hold them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnsettledRange {
    /// The consumer that does not hold them.
    pub consumer: ConsumerId,
    /// Which messages.
    pub range: OffsetRange,
    /// Why not.
    pub refusal: Refusal,
}

/// Why a settlement has no outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SettleError {
    /// This node does not lead: nothing was settled.
    #[error("this node stopped leading the shard; nothing was settled")]
    Ended,
    /// Leadership moved meanwhile.
    #[error("leadership moved while the settlement was in flight; whether it took effect is unknown")]
    OutcomeUnknown,
}

impl From<SettleError> for ReadyError {
    fn from(error: SettleError) -> Self {
        match error {
            SettleError::Ended => Self::Ended,
            SettleError::OutcomeUnknown => Self::OutcomeUnknown,
        }
    }
}

/// Why a message was not resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// The group has no such unacked message.
    #[error("the group has acked it or given it up, or it was never published")]
    NotUnacked,
    /// The dispatcher cannot take it out now.
    #[error("it is being settled, or lies too far behind the oldest unacked message; try again later")]
    Busy,
    /// A retry would not lead to a delivery, for this reason.
    #[error("{0}")]
    NoRetry(&'static str),
    /// A dead message would be dropped.
    #[error("the queue has no dead-letter queue and parks nothing; ack the message to drop it")]
    NowhereToKeep,
    /// This node has stopped leading.
    #[error(transparent)]
    Settle(#[from] SettleError),
}

/// A group's counts that only the leader knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupCounts {
    /// Messages held by consumers.
    pub leased_messages: u64,
    /// Messages that are not due yet.
    pub delayed_messages: u64,
    /// Consumers that take messages.
    pub consumers: u32,
    /// Whether consumers have come since this node leads and the group was last moved.
    pub has_begun: bool,
}

/// A consumer of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupConsumer {
    /// Its display name.
    pub name: String,
    /// The messages that it holds.
    pub leased_messages: u64,
    /// Consumers with a higher priority take messages first.
    pub priority: i32,
}

/// The consumers of a group and why its messages wait, at one moment.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The oldest consumers, with their names.
    pub consumers: Vec<(String, ConsumerLoad)>,
    /// The group's waiting messages, counted by cause.
    pub waits: Waits,
}

/// The reply to a new consumer's subscription.
pub(super) struct SubscribeReply {
    pub(super) consumer: ConsumerId,
    pub(super) run: GroupRun,
    pub(super) outbox: DeliveryOutbox,
    pub(super) resumed: ResumedMessages,
    /// `None` for a consumer that takes messages only once.
    pub(super) updates: Option<GroupUpdates>,
}

/// A request to add a consumer.
pub(super) struct Subscribe {
    pub(super) key: GroupKey,
    pub(super) credit: Credit,
    pub(super) mode: JoinMode,
    pub(super) options: ConsumerOptions,
    pub(super) reply: oneshot::Sender<Result<SubscribeReply, JoinError>>,
}

/// See [`DeliveryHandle::settle_with`].
pub(super) struct Settle {
    pub(super) key: GroupKey,
    pub(super) items: Vec<SettleItem>,
    pub(super) errors: ReportedErrors,
    pub(super) releases: Vec<(ConsumerId, OffsetRange)>,
    pub(super) is_deferrable: bool,
    pub(super) reply: oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>,
}

/// See [`DeliveryHandle::pull`].
pub(super) struct Pull {
    pub(super) consumer: ConsumerId,
    pub(super) more: Credit,
    pub(super) limits: PullLimits,
    pub(super) unsent: OffsetSet,
    pub(super) reply: oneshot::Sender<u64>,
}

/// See [`DeliveryHandle::resolve`].
pub(super) struct Resolve {
    pub(super) key: GroupKey,
    pub(super) offset: Offset,
    pub(super) resolution: Resolution,
    /// Answered before the settlement is proposed, and `reply` when it is replicated.
    pub(super) accepted: oneshot::Sender<Result<(), ResolveError>>,
    pub(super) reply: oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>,
}

/// Messages to scan for a group.
#[derive(Debug)]
pub(super) struct FilterScan {
    pub(super) run: GroupRun,
    pub(super) filter: Arc<[u8]>,
    /// The offsets that they span. Other messages in this range need no scanning.
    pub(super) range: OffsetRange,
    /// Where they are stored.
    pub(super) blocks: Vec<BlockSlice>,
}

/// A request about one queue, which waits until its ready messages are known.
pub(super) enum Question {
    Counts {
        renews: bool,
        reply: Answer<ReadyCounts>,
    },
    /// `counted` is answered when the messages are chosen, and `reply` when that is replicated.
    Discard {
        before: Offset,
        counted: Answer<u64>,
        reply: oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>,
    },
    Flush {
        reply: oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>,
    },
    Retire {
        condition: RetireIf,
        reply: Answer<u64>,
    },
    Poll {
        consumer: ConsumerId,
        reply: oneshot::Sender<u64>,
    },
    Drain {
        key: GroupKey,
        reply: oneshot::Sender<u64>,
    },
    Resolve(Resolve),
    Suspend {
        reply: oneshot::Sender<Suspension>,
    },
    /// Whether a consumer may join depends on who comes back, or on whether the queue stays.
    Subscribe(Subscribe),
    /// A consumer has left or was cancelled. If the queue goes with it, the answer waits for that.
    Left {
        consumer: ConsumerId,
        done: oneshot::Sender<()>,
    },
}

/// A request to the delivery task.
pub(super) enum Request {
    Subscribe(Subscribe),
    Unseen {
        consumer: ConsumerId,
        unseen: Vec<OffsetRange>,
    },
    Pull(Pull),
    SetCredit {
        consumer: ConsumerId,
        credit: Credit,
    },
    /// Stops delivery to the consumer. Of its unacked messages, it has looked only at `seen`.
    Leave {
        consumer: ConsumerId,
        seen: Vec<OffsetRange>,
        /// Whether the consumer reported `seen` itself. If not, `seen` has all messages that it may have looked at.
        is_reported: bool,
        done: oneshot::Sender<()>,
    },
    /// The consumer no longer counts as one, and keeps its stream and its leases.
    Cancel {
        consumer: ConsumerId,
        done: oneshot::Sender<()>,
    },
    /// Answered with the number of messages that are still ready.
    Poll {
        consumer: ConsumerId,
        reply: oneshot::Sender<u64>,
    },
    Ask {
        queue: QueueId,
        question: Question,
    },
    /// Answered with the number of ready messages, and of those that were delivered.
    Activity {
        key: GroupKey,
        reply: oneshot::Sender<(u64, u64)>,
    },
    /// Stops delivery to the consumer, which keeps its leases.
    Detach {
        consumer: ConsumerId,
        done: oneshot::Sender<()>,
    },
    Settle(Settle),
    /// Answered once the queue's deferred acks are applied.
    FlushAcks(QueueId, oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>),
    Counts {
        key: GroupKey,
        reply: oneshot::Sender<GroupCounts>,
    },
    RunOfLeases {
        key: GroupKey,
        leases: Vec<(ConsumerId, Offset)>,
        reply: oneshot::Sender<Option<GroupRun>>,
    },
    Unacked {
        key: GroupKey,
        from: Offset,
        count_max: usize,
        reply: oneshot::Sender<Vec<UnackedMessage>>,
    },
    Inspect {
        key: GroupKey,
        reply: oneshot::Sender<Inspection>,
    },
    /// Answered with the queue and the number of consumers of each group that has any.
    ConsumerCounts {
        reply: oneshot::Sender<Vec<(QueueId, u64)>>,
    },
    /// Answered once there are messages to scan.
    NextFilterScan {
        reply: oneshot::Sender<FilterScan>,
    },
    /// The messages were scanned, and the group does not want some of them.
    Scanned {
        scanned: FilterScan,
        unmatched: OffsetSet,
        reply: oneshot::Sender<Result<Vec<UnsettledRange>, SettleError>>,
    },
}

impl DeliveryHandle {
    pub(super) fn new(requests: mpsc::Sender<Request>, term: u64) -> Self {
        Self { requests, term }
    }

    /// Returns the term in which this node leads; lease tokens carry it.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Adds a consumer to a group: a new one, or one that has come back and resumes its leases.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn subscribe(
        &self,
        key: GroupKey,
        credit: Credit,
        mode: JoinMode,
    ) -> Result<LeaderSubscription, SubscribeError> {
        self.subscribe_with(key, credit, mode, ConsumerOptions::default()).await.map_err(
            |error| match error {
                // A group with an exclusive consumer has as many as it may.
                JoinError::Exclusive => AddConsumerError::TooMany.into(),
                JoinError::Other(error) => error,
            },
        )
    }

    /// Like [`DeliveryHandle::subscribe`], for a consumer with options. One that was cancelled resumes as one that
    /// polls.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub async fn subscribe_with(
        &self,
        key: GroupKey,
        credit: Credit,
        mode: JoinMode,
        options: ConsumerOptions,
    ) -> Result<LeaderSubscription, JoinError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Subscribe(Subscribe { key, credit, mode, options, reply })).await;
        let subscribed = answer.await.unwrap_or(Err(JoinError::Other(SubscribeError::Ended)))?;
        Ok(LeaderSubscription { subscribed, delivery: self.clone() })
    }

    /// Changes a consumer's credit.
    pub async fn set_credit(&self, consumer: ConsumerId, credit: Credit) {
        self.send(Request::SetCredit { consumer, credit }).await;
    }

    /// Takes back a consumer's `unsent` messages at no cost of an attempt, and sets its credit to `more` than it holds.
    /// On return, the ready messages are in its outbox. Returns how many it held before these; `None` if it has ended.
    #[doc(hidden)]
    pub async fn pull(
        &self,
        consumer: ConsumerId,
        more: Credit,
        limits: PullLimits,
        unsent: OffsetSet,
    ) -> Option<u64> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Pull(Pull { consumer, more, limits, unsent, reply })).await;
        answer.await.ok()
    }

    /// Cancels a consumer, in the order of calls: it no longer counts as one, and keeps its leases. When the returned
    /// future is ready, its last delivery is in its outbox, and a queue that goes with its last consumer is deleted.
    pub async fn cancel_later(
        &self,
        consumer: ConsumerId,
    ) -> impl Future<Output = Result<(), SettleError>> + Send + 'static {
        let (done, answer) = oneshot::channel();
        self.send(Request::Cancel { consumer, done }).await;
        async move { answer.await.map_err(|_| SettleError::Ended) }
    }

    /// Asks for one message for a polling consumer, in the order of calls. When the returned future is ready, the
    /// message is in the consumer's outbox, if there was one. It tells how many are still ready.
    pub async fn poll_later(
        &self,
        consumer: ConsumerId,
    ) -> impl Future<Output = Result<u64, SettleError>> + Send + 'static {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Poll { consumer, reply }).await;
        async move { answer.await.map_err(|_| SettleError::Ended) }
    }

    /// Waits until a group's consumers have all that they can take in their outboxes. Returns how many messages are
    /// still ready.
    ///
    /// # Errors
    /// When this node no longer leads.
    #[doc(hidden)]
    pub async fn drain(&self, key: GroupKey) -> Result<u64, SettleError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Ask { queue: key.queue, question: Question::Drain { key, reply } }).await;
        answer.await.map_err(|_| SettleError::Ended)
    }

    /// Counts the ready messages and the consumers of a queue's default group, after all that was confirmed or settled
    /// before. If `renews`, that is a use, which keeps a declared queue from expiring.
    ///
    /// # Errors
    /// See [`ReadyError`].
    pub async fn ready_counts(&self, queue: QueueId, renews: bool) -> Result<ReadyCounts, ReadyError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Ask { queue, question: Question::Counts { renews, reply } }).await;
        answer.await.unwrap_or(Err(ReadyError::Ended))
    }

    /// Waits until a queue is within its limits, and all that the leader has dropped or settled so far is applied.
    ///
    /// # Errors
    /// See [`ReadyError`].
    #[doc(hidden)]
    pub async fn flush(&self, queue: QueueId) -> Result<(), ReadyError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Ask { queue, question: Question::Flush { reply } }).await;
        answer.await.unwrap_or(Err(SettleError::Ended))?;
        Ok(())
    }

    /// Discards the messages before an offset that are ready for a queue's default group. Returns how many, once that
    /// is replicated.
    ///
    /// # Errors
    /// See [`ReadyError`].
    pub async fn discard_ready(&self, queue: QueueId, before: Offset) -> Result<u64, ReadyError> {
        let ((counted, count), (reply, answer)) = (oneshot::channel(), oneshot::channel());
        self.send(Request::Ask { queue, question: Question::Discard { before, counted, reply } }).await;
        let count = count.await.unwrap_or(Err(ReadyError::Ended))?;
        answer.await.unwrap_or(Err(SettleError::OutcomeUnknown))?;
        Ok(count)
    }

    /// Retires a queue if it meets a condition, and returns how many messages were ready. The caller deletes it from
    /// the catalog; if it fails to, the leader does.
    ///
    /// # Errors
    /// See [`ReadyError`].
    pub async fn retire(&self, queue: QueueId, condition: RetireIf) -> Result<u64, ReadyError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Ask { queue, question: Question::Retire { condition, reply } }).await;
        answer.await.unwrap_or(Err(ReadyError::Ended))
    }

    /// Suspends a queue, once it is known who holds its messages and no other suspension lasts. Returns `None` if this
    /// node stops leading.
    pub async fn suspend(&self, queue: QueueId) -> Option<Suspension> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Ask { queue, question: Question::Suspend { reply } }).await;
        answer.await.ok()
    }

    /// Returns how many messages of a group could be delivered now. Does not wait for the end of the grace period.
    pub async fn ready_messages(&self, key: GroupKey) -> u64 {
        self.activity(key).await.0
    }

    /// Returns how many messages were handed to the consumers of a group since this node leads.
    pub async fn delivered_total(&self, key: GroupKey) -> u64 {
        self.activity(key).await.1
    }

    async fn activity(&self, key: GroupKey) -> (u64, u64) {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Activity { key, reply }).await;
        answer.await.unwrap_or_default()
    }

    /// Stops delivering to a consumer, and releases the messages that it has not seen to others. Returns once done.
    pub async fn leave(&self, consumer: ConsumerId, seen: Vec<OffsetRange>) {
        self.leave_with(consumer, seen, true).await;
    }

    async fn leave_with(&self, consumer: ConsumerId, seen: Vec<OffsetRange>, is_reported: bool) {
        let (done, left) = oneshot::channel();
        self.send(Request::Leave { consumer, seen, is_reported, done }).await;
        // An error means that this node no longer leads, and that the leases are gone as well.
        let _ = left.await;
    }

    /// Stops delivering to a consumer, and releases these unacked messages to others, as if they had never been
    /// delivered. Returns when that is done.
    pub async fn leave_unseen(&self, consumer: ConsumerId, unseen: impl IntoIterator<Item = OffsetRange>) {
        let unseen: OffsetSet = unseen.into_iter().collect();
        let all = OffsetRange::between(Offset::ZERO, Offset::new(u64::MAX));
        self.leave_with(consumer, unseen.gaps(all).collect(), false).await;
    }

    /// Like [`Self::leave_unseen`], for a consumer that stays.
    #[doc(hidden)]
    pub async fn return_unseen(&self, consumer: ConsumerId, unseen: Vec<OffsetRange>) {
        self.send(Request::Unseen { consumer, unseen }).await;
    }

    /// Settles messages of one group; returns those that could not be, once the rest is replicated.
    ///
    /// # Errors
    /// See [`SettleError`], which tells "nothing was settled" from "unknown".
    pub async fn settle(
        &self,
        key: GroupKey,
        items: Vec<SettleItem>,
    ) -> Result<Vec<UnsettledRange>, SettleError> {
        self.settle_later(key, items).await.await
    }

    /// Sends a settlement, in the order of calls, and returns a future of its outcome.
    pub async fn settle_later(
        &self,
        key: GroupKey,
        items: Vec<SettleItem>,
    ) -> impl Future<Output = Result<Vec<UnsettledRange>, SettleError>> + Send + 'static {
        self.settle_with(key, items, ReportedErrors::default(), Vec::new(), false).await
    }

    /// Like [`DeliveryHandle::settle_later`], with the errors of returned messages, and with messages that return at
    /// once without spending an attempt. Deferrable acks wait for the shard's next entry, or until they are needed.
    #[doc(hidden)]
    pub async fn settle_with(
        &self,
        key: GroupKey,
        items: Vec<SettleItem>,
        errors: ReportedErrors,
        releases: Vec<(ConsumerId, OffsetRange)>,
        is_deferrable: bool,
    ) -> impl Future<Output = Result<Vec<UnsettledRange>, SettleError>> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let settle = Settle { key, items, errors, releases, is_deferrable, reply };
        let sent = self.requests.send(Request::Settle(settle)).await.is_ok();
        async move {
            if !sent {
                return Err(SettleError::Ended);
            }
            answer.await.unwrap_or(Err(SettleError::OutcomeUnknown))
        }
    }

    /// Waits until a queue's deferred acks are applied, or this node no longer leads.
    #[doc(hidden)]
    pub async fn flush_acks(&self, queue: QueueId) {
        let (reply, answer) = oneshot::channel();
        self.send(Request::FlushAcks(queue, reply)).await;
        let _ = answer.await;
    }

    /// Returns a group's first unacked messages from an offset on; `None` if this node no longer leads.
    #[doc(hidden)]
    pub async fn unacked(
        &self,
        key: GroupKey,
        from: Offset,
        count_max: usize,
    ) -> Option<Vec<UnackedMessage>> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Unacked { key, from, count_max, reply }).await;
        answer.await.ok()
    }

    /// Settles one message for an operator, once it is known who holds it. Returns when that is replicated.
    ///
    /// # Errors
    /// See [`ResolveError`].
    #[doc(hidden)]
    pub async fn resolve(
        &self,
        key: GroupKey,
        offset: Offset,
        resolution: Resolution,
    ) -> Result<(), ResolveError> {
        let ((accepted, verdict), (reply, answer)) = (oneshot::channel(), oneshot::channel());
        let question = Question::Resolve(Resolve { key, offset, resolution, accepted, reply });
        self.send(Request::Ask { queue: key.queue, question }).await;
        verdict.await.map_err(|_| SettleError::Ended)??;
        answer.await.unwrap_or(Err(SettleError::OutcomeUnknown))?;
        Ok(())
    }

    /// Returns a group's run if each of these consumers holds its message in that group.
    ///
    /// # Errors
    /// When this node no longer leads.
    #[doc(hidden)]
    pub async fn run_of_leases(
        &self,
        key: GroupKey,
        leases: Vec<(ConsumerId, Offset)>,
    ) -> Result<Option<GroupRun>, SettleError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::RunOfLeases { key, leases, reply }).await;
        answer.await.map_err(|_| SettleError::Ended)
    }

    /// Returns a group's counts that only the leader knows.
    pub async fn counts(&self, key: GroupKey) -> GroupCounts {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Counts { key, reply }).await;
        answer.await.unwrap_or_default()
    }

    /// Returns the consumers that are connected to a group: the oldest, up to
    /// [`GROUP_CONSUMERS_LISTED_MAX`](skein_proto::limits::GROUP_CONSUMERS_LISTED_MAX).
    pub async fn consumers(&self, key: GroupKey) -> Vec<GroupConsumer> {
        let consumers = self.inspect(key).await.consumers.into_iter();
        let brief = |(name, load): (String, ConsumerLoad)| GroupConsumer {
            name,
            leased_messages: load.unacked_messages,
            priority: load.priority,
        };
        consumers.map(brief).collect()
    }

    /// Returns the same consumers as [`DeliveryHandle::consumers`], and why the group's messages wait.
    pub async fn inspect(&self, key: GroupKey) -> Inspection {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Inspect { key, reply }).await;
        answer.await.unwrap_or_default()
    }

    /// Returns the queue and the number of consumers of each group that has any; `None` if this node no longer leads.
    pub async fn consumer_counts(&self) -> Option<Vec<(QueueId, u64)>> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::ConsumerCounts { reply }).await;
        answer.await.ok()
    }

    /// Waits for messages to scan. Returns `None` when this node stops leading.
    pub(super) async fn next_filter_scan(&self) -> Option<FilterScan> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::NextFilterScan { reply }).await;
        answer.await.ok()
    }

    /// Acks the scanned messages that do not match the group's filter. Returns once that is replicated, or cannot be.
    pub(super) async fn scanned(&self, scanned: FilterScan, unmatched: OffsetSet) {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Scanned { scanned, unmatched, reply }).await;
        // After an error, this node stops leading, and the next leader scans them again.
        let _ = answer.await;
    }

    /// Sends a request. If the task is gone, a caller that waits for an answer sees its channel close.
    async fn send(&self, request: Request) {
        let _ = self.requests.send(request).await;
    }
}
