//! Why the messages of a group are not being delivered.

use super::Credit;

/// The messages of a group that are neither leased nor settled, by what they wait for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Waits {
    /// Why ready messages are not being delivered, and their count. `None` if they are about to be delivered.
    pub(crate) ready: Option<(Obstacle, u64)>,
    /// Messages behind an unsettled one with the same key.
    pub(crate) behind_key: u64,
    /// Messages that were returned with a delay.
    pub(crate) backoff: DelayedMessages,
    /// Messages whose first delivery is not due.
    pub(crate) scheduled: DelayedMessages,
}

/// Why ready messages are not being delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// A new leader waits for the consumers of the old one.
    Grace,
    NoConsumer,
    NoCredit,
    /// The single active consumer can take nothing, and others stand by.
    SingleActive,
    /// Suspects are isolated.
    Isolation,
}

/// Messages that are not due.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DelayedMessages {
    pub(crate) count: u64,
    /// When the first is due, by the wall clock; 0 if there is none.
    pub(crate) next_due_ms: u64,
}

/// A consumer's unacked messages and its credit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConsumerLoad {
    pub(crate) held_messages: u64,
    pub(crate) held_bytes: u64,
    pub(crate) credit: Credit,
    pub(crate) priority: i32,
    /// Whether another consumer is the single active one.
    pub(crate) is_standby: bool,
}

impl DelayedMessages {
    pub(super) fn add(&mut self, count: u64, due_ms: u64) {
        self.next_due_ms = if self.count == 0 { due_ms } else { self.next_due_ms.min(due_ms) };
        self.count += count;
    }
}
