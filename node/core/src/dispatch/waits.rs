//! Why the messages of a group are not being delivered.

use super::Credit;

/// The messages of a group that are neither leased nor settled, by what they wait for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waits {
    /// Why ready messages are not being delivered, and their count. `None` if they are about to be delivered.
    pub ready: Option<(BlockReason, u64)>,
    /// Messages behind an unsettled one with the same key.
    pub behind_key: u64,
    /// Messages that were returned with a delay.
    pub backoff: DelayedMessages,
    /// Messages whose first delivery is not due.
    pub scheduled: DelayedMessages,
}

/// Why ready messages are not being delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockReason {
    /// A new leader waits for the consumers of the old one.
    Grace,
    /// The group has no consumer.
    NoConsumer,
    /// No consumer has enough credit left.
    NoCredit,
    /// The single active consumer can take nothing, and others stand by.
    SingleActive,
    /// Suspects are isolated.
    Isolation,
}

/// Messages that are not due.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DelayedMessages {
    /// The number of delayed messages.
    pub count: u64,
    /// When the first is due, by the wall clock; 0 if there is none.
    pub next_due_ms: u64,
}

/// A consumer's unacked messages and its credit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerLoad {
    /// The number of unacked messages.
    pub unacked_messages: u64,
    /// The size of the unacked messages, in bytes.
    pub unacked_bytes: u64,
    /// The consumer's limits on unacked messages and bytes.
    pub credit: Credit,
    /// The consumer's priority.
    pub priority: i32,
    /// Whether another consumer is the single active one.
    pub is_standby: bool,
}

impl DelayedMessages {
    pub(super) fn add(&mut self, count: u64, due_ms: u64) {
        self.next_due_ms = if self.count == 0 { due_ms } else { self.next_due_ms.min(due_ms) };
        self.count += count;
    }
}
