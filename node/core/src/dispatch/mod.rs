//! The dispatcher of a shard's leader: which consumer gets which messages, and until when.
//!
//! It has no I/O, clock or randomness: [`Now`] is an argument, and events of the broker core come in as calls. Leases
//! live here only; a new leader builds its dispatcher from the core.

mod consumer;
mod deadlines;
mod dispatcher;
mod group;
mod keys;
mod priority_queues;
mod progress;
mod round;
mod round_robin;
mod suspects;
#[cfg(test)]
mod tests;
mod timers;
mod waits;

#[doc(hidden)]
pub use dispatcher::MessageState;
pub use dispatcher::{Dispatcher, Resumption};
use skein_proto::ids::{GroupId, Offset, QueueId};
pub use waits::{BlockReason, ConsumerLoad, DelayedMessages, Waits};

use crate::offsets::{OffsetRange, OffsetRuns, OffsetSet};

/// A consumer group of any queue of the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// The queue that it reads.
    pub queue: QueueId,
    /// Its number in the queue.
    pub group: GroupId,
}

impl GroupKey {
    /// Returns the keys of all groups that a queue may have.
    pub const fn all_of(queue: QueueId) -> std::ops::RangeInclusive<Self> {
        Self { queue, group: GroupId::new(0) }..=Self { queue, group: GroupId::new(u32::MAX) }
    }
}

/// A consumer, by a number that the caller gives it and never uses again.
#[derive(Debug, Clone, Copy, Eq)]
// Tests count comparisons, as a measure of work.
#[cfg_attr(not(test), derive(PartialEq, PartialOrd, Ord))]
pub struct ConsumerId(u64);

impl ConsumerId {
    /// No consumer has this id.
    pub const NOBODY: Self = Self::new(0);

    /// Creates the id with this number.
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns its number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// The most that a consumer holds unsettled at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Credit {
    /// Messages.
    pub messages: u32,
    /// Bytes. A consumer that holds nothing is given one message whatever its size.
    pub bytes: u64,
}

/// How a consumer differs from an ordinary one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConsumerOptions {
    /// It is the only consumer of its group.
    pub exclusive: bool,
    /// It gets a message only when it asks for one, and does not count as a consumer.
    pub polls: bool,
    /// Every message that it holds when it is lost has spent an attempt, and none becomes a suspect.
    pub counts_prefetched: bool,
}

/// The limits of a consumer that pulls. Every delivery to it spends an attempt, and its progress renews no lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PullLimits {
    /// Replaces the queue's lease time.
    pub lease_ms: u32,
    /// Applies beside the queue's limit.
    pub max_deliveries: u32,
    /// The most messages that it holds.
    pub unacked_max: u32,
}

/// The consumers of a group, and how many messages they may hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// How many consumers count their prefetched messages.
    pub counting: u32,
    /// The most messages that all consumers hold, until one of them gets more credit.
    pub unacked_max: u64,
    /// Whether a message is ready that comes before one that is held.
    pub is_overtaken: bool,
    /// Whether the group has an exclusive consumer.
    pub is_exclusive: bool,
    /// The single active consumer. During the grace period, the one that was active under the earlier leader.
    pub active: Option<ConsumerId>,
    /// Whether the group is in the grace period, in which a new leader waits for the old leader's consumers.
    pub is_in_grace: bool,
}

/// Gives access to the messages that are stored.
pub trait Stored {
    /// Returns how many messages from `first` on fit into `bytes_max`, and how many bytes they have. They are at most
    /// `count_max`, all in the same stored block, and at least one, even if that does not fit. `None` if the message at
    /// `first` is not kept.
    fn fit(&self, queue: QueueId, first: Offset, count_max: u32, bytes_max: u64) -> Option<(u32, u64)>;

    /// Returns the first offset of a queue from `from` on that is kept, or would be if there were messages. `None` if
    /// there is no such queue.
    fn next_kept(&self, queue: QueueId, from: Offset) -> Option<Offset>;

    /// Returns the parts of a range that are kept, and that a group has neither acked nor dead-lettered.
    fn open_in(&self, key: GroupKey, range: OffsetRange) -> OffsetSet;

    /// Whether all messages of a queue may be delivered at once, in order, and at any time.
    fn is_ordinary(&self, queue: QueueId) -> bool;

    /// Calls `visit` with the kept messages of a queue from `from` on, until it returns false. Each call gets
    /// consecutive messages that are treated alike while they wait.
    fn visit_waiting(&self, queue: QueueId, from: Offset, visit: &mut dyn FnMut(Waiting) -> bool);
}

/// Consecutive messages that are treated alike while they wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiting {
    /// Which messages.
    pub range: OffsetRange,
    /// The earliest wall-clock time to deliver them; 0 for at once.
    pub deliver_at_ms: u64,
    /// When they expire, unless a consumer holds them.
    pub expires_at_ms: Option<u64>,
    /// Messages with the highest priority are delivered first.
    pub priority: u8,
    /// The slot of their key, which all messages with that key have; 0 if the order of keys does not matter.
    pub key_slot: u16,
}

impl Waiting {
    /// Returns messages that wait for nothing.
    pub const fn ordinary(range: OffsetRange) -> Self {
        Self { range, deliver_at_ms: 0, expires_at_ms: None, priority: 0, key_slot: 0 }
    }

    fn waits_as(&self, other: &Self) -> bool {
        Self { range: other.range, ..*self } == *other
    }
}

/// Messages that no consumer took in time. The core has to dead-letter them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expired {
    /// The group for which they have expired.
    pub key: GroupKey,
    /// Which messages.
    pub range: OffsetRange,
}

/// How a group delivers, as its queue's settings have it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// How long a delivery lasts.
    pub lease_ms: u32,
    /// After how many attempts a message is dead-lettered or parked.
    pub max_deliveries: u32,
    /// Whether only one consumer gets messages at a time.
    pub single_active: bool,
    /// The share of deliveries, in percent, that lower priorities get while there are higher ones; less than 100.
    pub lower_percent: u32,
    /// Whether only one message of each key is delivered at a time, in order.
    pub by_key: bool,
}

/// One moment by two clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The wall clock, which people and messages go by. It may jump.
    pub wall_ms: u64,
    /// The steady clock, which only moves forward, from an arbitrary start. Leases and holds are measured with it.
    pub steady_ms: u64,
}

/// The state of a group when the dispatcher gets to know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStart {
    /// How it delivers.
    pub rules: Rules,
    /// The messages to deliver below `fresh_from`.
    pub ready: OffsetRuns<Ready>,
    /// From here on, everything has to be delivered, for the first time.
    pub fresh_from: Offset,
    /// The end of the queue.
    pub next_offset: Offset,
    /// Nothing is delivered before this steady time; 0 for at once. A new leader waits for consumers that hold messages
    /// of the old one to say so.
    pub held_back_until_ms: u64,
    /// How often the core has moved the group.
    pub seek_count: u32,
    /// Whether it may want only some of the messages.
    pub is_filtered: bool,
}

/// One run of a group through its queue: from when it was put somewhere until it is moved or deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupRun {
    /// Which group.
    pub key: GroupKey,
    /// How often it had been moved.
    pub seek_count: u32,
}

/// The leases from an earlier leader that a reconnecting consumer claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The messages that were delivered to it, and that it has not settled as far as it knows.
    pub held: Vec<OffsetRange>,
    /// The claimed messages that it has returned without getting an answer, each with its delivery attempt.
    pub returned: OffsetRuns<u32>,
    /// How many consumers its group had, itself included; 0 when it does not know.
    pub group_consumers: u32,
    /// Its id on the stream that is lost; [`ConsumerId::NOBODY`] if it never learned one.
    pub before: ConsumerId,
    /// The run of the group that its messages belong to; `None` if it never learned that.
    pub run: Option<GroupRun>,
}

/// How messages below the fresh ones may be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ready {
    /// How often they were delivered so far.
    pub attempts: u32,
    /// The earliest wall-clock time to deliver them; 0 for at once.
    pub not_before_ms: u64,
}

/// Messages for a consumer: consecutive, out of one stored block, all in the same attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery {
    /// The consumer that gets them.
    pub consumer: ConsumerId,
    /// The group it consumes for.
    pub key: GroupKey,
    /// The offset of the first message.
    pub first: Offset,
    /// How many messages.
    pub count: u32,
    /// 1 when delivered for the first time.
    pub attempt: u32,
    /// How many bytes they have.
    pub bytes: u64,
    /// How many messages the consumer was delivered before these.
    pub place: u64,
}

impl Delivery {
    /// Returns the offset after the last message.
    pub const fn end(&self) -> Offset {
        self.first.plus(self.count as u64)
    }

    /// Returns the messages before an offset and those from it on, as far as there are any.
    pub fn split_at(self, offset: Offset) -> impl Iterator<Item = Self> {
        let before = offset.get().saturating_sub(self.first.get());
        let count = u32::try_from(before).map_or(self.count, |before| before.min(self.count));
        let bytes = if count == 0 { 0 } else { self.bytes * u64::from(count) / u64::from(self.count) };
        let (first, place) = (self.first.plus(count.into()), self.place + u64::from(count));
        let rest = Self { first, place, count: self.count - count, bytes: self.bytes - bytes, ..self };
        [Self { count, bytes, ..self }, rest].into_iter().filter(|part| part.count > 0)
    }
}

/// Deliveries that ended without an ack. The core has to take the messages back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Returned {
    /// The group they were delivered to.
    pub key: GroupKey,
    /// Which messages.
    pub range: OffsetRange,
    /// The attempt that ended.
    pub attempt: u32,
    /// Whether that attempt counts. It does not for messages that were only prefetched.
    pub is_spent: bool,
}

impl Returned {
    /// Returns how many attempts the messages have spent.
    pub const fn spent_attempts(&self) -> u32 {
        if self.is_spent { self.attempt } else { self.attempt.saturating_sub(1) }
    }
}

/// The result of a consumer's settlement of a range, part by part: the attempt that was settled, or why none was.
pub type Settlements = Vec<(OffsetRange, Result<u32, Refusal>)>;

/// Why a message cannot be settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It was not delivered to any consumer yet.
    #[error("the message was never delivered")]
    NotDelivered,
    /// The consumer does not hold it, or not any more.
    #[error("the lease has ended")]
    LeaseLost,
}

/// Why a consumer cannot join a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AddConsumerError {
    /// There is no such group.
    #[error("the group does not exist")]
    NoGroup,
    /// The group has as many consumers as allowed.
    #[error("the group has as many consumers as it may")]
    TooMany,
}

/// Why a consumer with options cannot join a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddWithError {
    /// The group has an exclusive consumer, or this one cannot be its only consumer.
    Exclusive,
    /// An error that also applies to consumers without options.
    Other(AddConsumerError),
}

/// How busy a group is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupCounts {
    /// Messages that consumers hold.
    pub leased: u64,
    /// Consumers that take messages.
    pub consumers: u32,
    /// Messages that could be delivered now.
    pub ready: u64,
    /// Messages that are not due yet.
    pub delayed: u64,
}
