//! Why the messages of a consumer group are not being delivered.

use std::time::SystemTime;

use skein_proto::schema::broker;

use crate::wire_time::wall_time;

/// Messages of a consumer group that wait for the same reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupWait {
    /// The reason why they wait.
    pub reason: WaitReason,
    /// The number of messages.
    pub message_count: u64,
    /// When the first of them is due, for [`WaitReason::Backoff`] and [`WaitReason::Scheduled`].
    pub next_due_at: Option<SystemTime>,
}

/// The reason why messages are not being delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum WaitReason {
    /// No consumer is connected.
    NoConsumer,
    /// Every consumer has used up its credit.
    NoCredit,
    /// An earlier message with the same key is not settled.
    HeldKey,
    /// They were returned, and their redelivery delay is not over.
    Backoff,
    /// They were published with a delay or a delivery time.
    Scheduled,
    /// They are dead, and the dead-letter queue has not accepted them yet.
    DeadLetters,
    /// The single active consumer can take no more, and the others stand by.
    SingleActiveConsumer,
    /// A new leader waits a moment for consumers to report their unacked messages.
    Failover,
    /// Consumers were lost with unacked messages, which are now delivered in small batches to find a poison message.
    Isolation,
    /// Partitions were added, and the group has yet to finish the messages that the older ones had at that time.
    OlderPartitions,
    /// A reason that this release does not know.
    Other,
    /// An unfinished transaction publishes or acks them, or has published an earlier message.
    Transaction,
    /// An operator has paused the group.
    Paused,
}

impl WaitReason {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoConsumer => "no-consumer",
            Self::NoCredit => "no-credit",
            Self::HeldKey => "held-key",
            Self::Backoff => "backoff",
            Self::Scheduled => "scheduled",
            Self::DeadLetters => "dead-letters",
            Self::SingleActiveConsumer => "single-active-consumer",
            Self::Failover => "failover",
            Self::Isolation => "isolation",
            Self::OlderPartitions => "older-partitions",
            Self::Transaction => "transaction",
            Self::Paused => "paused",
            Self::Other => "other",
        }
    }
}

impl From<broker::GroupWait> for GroupWait {
    fn from(wire: broker::GroupWait) -> Self {
        let reason = match wire.reason() {
            broker::WaitReason::NoConsumer => WaitReason::NoConsumer,
            broker::WaitReason::NoCredit => WaitReason::NoCredit,
            broker::WaitReason::HeldKey => WaitReason::HeldKey,
            broker::WaitReason::Backoff => WaitReason::Backoff,
            broker::WaitReason::Scheduled => WaitReason::Scheduled,
            broker::WaitReason::DeadLetters => WaitReason::DeadLetters,
            broker::WaitReason::SingleActiveConsumer => WaitReason::SingleActiveConsumer,
            broker::WaitReason::Failover => WaitReason::Failover,
            broker::WaitReason::Isolation => WaitReason::Isolation,
            broker::WaitReason::OlderPartitions => WaitReason::OlderPartitions,
            _ if wire.reason == broker::ExtraWaitReason::Transaction as i32 => WaitReason::Transaction,
            _ if wire.reason == broker::ExtraWaitReason::Paused as i32 => WaitReason::Paused,
            broker::WaitReason::Unspecified => WaitReason::Other,
        };
        let next_due_at = (wire.next_due_at_ms != 0).then(|| wall_time(wire.next_due_at_ms));
        Self { reason, message_count: wire.messages, next_due_at }
    }
}
