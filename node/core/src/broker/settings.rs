//! How a queue behaves. All of it can be changed while the queue lives.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use skein_proto::{arguments, ids::NodeId, limits::PARK_MS_DEFAULT, names};

/// How a queue behaves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// A message that was returned after this many deliveries is dead.
    pub max_deliveries: u32,
    /// The queue to which dead messages go. Without one they are parked or dropped.
    pub dead_letter_queue: Option<String>,
    /// How long a consumer may hold a message before it is delivered again.
    pub lease_ms: u32,
    /// How long a message that came back waits.
    pub redelivery: Backoff,
    /// How messages that every group has acked are handled.
    pub retention: Retention,
    /// How long messages are kept. Applies only if acked messages are kept.
    pub max_age_ms: Option<u64>,
    /// The most messages that are kept.
    pub max_messages: Option<u64>,
    /// The most bytes of messages that are kept.
    pub max_bytes: Option<u64>,
    /// How a full queue handles new messages.
    pub overflow: Overflow,
    /// How long a message may wait before it expires.
    pub message_ttl_ms: Option<u64>,
    /// Whether only one consumer of a group gets messages at a time.
    pub single_active_consumer: bool,
    /// How long the queue may be unused before it is deleted.
    pub expires_ms: Option<u64>,
    /// The share of deliveries, in percent, that less urgent messages get while more urgent ones wait.
    pub lower_priority_percent: u32,
    /// Whether messages with the same key are delivered one at a time, in order.
    pub order_by_key: bool,
    /// How long the ids of messages are remembered, so that none is stored twice.
    pub dedup_window_ms: Option<u64>,
    /// The number of partitions of its whole queue; 0 if this is no partition. Never falls.
    pub partitions: u32,
    /// How long a message that has exhausted its attempts stays parked.
    pub park_ms: u64,
    /// Whether such a message is dropped instead.
    pub drop_exhausted: bool,
    /// The route that dead messages take. Excludes `dead_letter_queue`.
    pub dead_letter_route: Option<DeadLetterRoute>,
    /// The highest priority that is told apart; higher ones count as this. `None`: higher ones than 9 are refused.
    pub priority_max: Option<u8>,
    /// Whether `max_messages` and `max_bytes` count only the messages that are ready for a group. They may then be 0.
    pub limits_spare_leased: bool,
    /// How an application has declared the queue. Unless it is a stream, it is opened with the default group.
    pub declaration: Option<QueueDeclaration>,
    /// How messages are dropped that a newer one with the same key has replaced; `None` if they stay.
    pub compaction: Option<Compaction>,
    /// Whether publishers choose a key's partition as Kafka's Java client does.
    pub murmur2: bool,
    /// The topic configuration that Kafka clients have set. The core reads the active segment and the local limits.
    pub kafka_config: BTreeMap<String, String>,
}

impl Settings {
    /// The entry of `kafka_config` that turns cold retention on. Clients write and read `true`, which earlier versions
    /// stored without effect.
    #[doc(hidden)]
    pub const COLD_RETENTION: (&str, &str) = ("remote.storage.enable", "archive");

    /// Whether the queue may have cold blocks.
    #[doc(hidden)]
    pub fn has_cold_retention(&self) -> bool {
        let (name, on) = Self::COLD_RETENTION;
        self.kafka_config.get(name).is_some_and(|value| value == on)
    }

    /// Returns the age in milliseconds and the bytes beyond which blocks go cold. [`u64::MAX`] is no limit.
    pub(super) fn local_limits(&self) -> Option<(u64, u64)> {
        let limit =
            |name: &str| self.kafka_config.get(name).and_then(|it| it.parse().ok()).unwrap_or(u64::MAX);
        self.has_cold_retention().then(|| (limit("local.retention.ms"), limit("local.retention.bytes")))
    }

    /// Whether it limits the number or the bytes of messages.
    pub const fn has_limits(&self) -> bool {
        self.max_messages.is_some() || self.max_bytes.is_some()
    }

    /// Whether a publish may be refused for lack of room.
    pub fn rejects_when_full(&self) -> bool {
        self.has_limits() && self.overflow == Overflow::RejectPublish
    }

    /// Whether it has a limit of bytes towards which only the bodies of messages count.
    pub const fn counts_body_bytes(&self) -> bool {
        self.limits_spare_leased && self.max_bytes.is_some()
    }

    /// Whether dead messages go somewhere: to a queue, or along a route.
    pub const fn moves_dead_letters(&self) -> bool {
        self.dead_letter_queue.is_some() || self.dead_letter_route.is_some()
    }

    /// Whether it was declared as a stream, which is possible from feature level 10 on, and still retains.
    pub fn is_stream(&self) -> bool {
        let declared = self.declaration.as_ref().filter(|_| self.retention == Retention::Limits);
        declared.is_some_and(|declared| arguments::has_text(&declared.arguments, "x-queue-type", "stream"))
    }

    /// Whether the queue of this name holds the messages of a delayed exchange. Only nodes can declare such a name.
    #[doc(hidden)]
    pub fn is_delay_queue(&self, name: &str) -> bool {
        self.declaration.is_some() && names::local(name).starts_with(names::DELAY_QUEUE_PREFIX)
    }

    /// Whether the queue is deleted when its last consumer has left.
    pub fn is_auto_delete(&self) -> bool {
        self.declaration.as_ref().is_some_and(|declaration| declaration.auto_delete)
    }
}

/// How a queue is compacted by key. Its leader decides which messages to drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compaction {
    /// How long a tombstone stays after compaction has first seen it.
    pub tombstone_ms: u64,
    /// How long a message stays at least.
    pub min_lag_ms: u64,
}

/// Where dead messages go. It is resolved when they are moved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterRoute {
    /// A topic in the queue's namespace, by its local name; empty for the queue that the key names.
    pub topic: String,
    /// The key that they get; `None` to keep theirs.
    pub key: Option<Bytes>,
    /// Whether they wait while the route leads nowhere. Otherwise they are dropped.
    pub hold_unroutable: bool,
}

/// How an application has declared a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueDeclaration {
    /// Only recorded.
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer has left.
    pub auto_delete: bool,
    /// The only connection that may use the queue, which is deleted when that ends.
    pub exclusive_to: Option<ConnectionId>,
    /// Encoded arguments.
    pub arguments: Bytes,
    /// The encoded definition of the policy that the settings reflect. The only part that changes.
    pub policy: Bytes,
}

/// A client's connection, among all that the cluster ever had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId {
    /// The node that has accepted it.
    pub node: NodeId,
    /// Drawn at random when that node starts.
    pub boot: u64,
    /// Counts the connections since then.
    pub number: u64,
}

/// Lets queues with equal settings share them. Queues that are alike are mostly created one after the other, so it is
/// enough to know the last settings.
#[derive(Debug, Default)]
pub(super) struct CommonSettings {
    last: Arc<Settings>,
}

impl CommonSettings {
    pub(super) fn share(&mut self, settings: &Settings) -> Arc<Settings> {
        if *self.last != *settings {
            self.last = Arc::new(settings.clone());
        }
        Arc::clone(&self.last)
    }
}

/// How long a message that came back waits before it is delivered again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay after the first delivery.
    pub delay_ms: u32,
    /// The longest delay after any delivery.
    pub delay_max_ms: u32,
    /// The factor by which the delay grows from one delivery to the next.
    pub multiplier: u32,
}

/// How messages that every group has acked are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// They are deleted. Without groups, everything is kept for the first one that is created.
    UntilAcked,
    /// They are kept until the queue's limits remove them.
    Limits,
}

/// How a full queue handles new messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overflow {
    /// A batch that does not fit is refused.
    RejectPublish,
    /// The oldest messages are dropped.
    DropOldest,
}

impl Default for Settings {
    /// Twenty deliveries, as elsewhere: high enough that only a message that can never be handled reaches the limit.
    /// Half a minute to handle a message.
    fn default() -> Self {
        Self {
            max_deliveries: 20,
            dead_letter_queue: None,
            lease_ms: 30_000,
            redelivery: Backoff::default(),
            retention: Retention::UntilAcked,
            max_age_ms: None,
            max_messages: None,
            max_bytes: None,
            overflow: Overflow::RejectPublish,
            message_ttl_ms: None,
            single_active_consumer: false,
            expires_ms: None,
            lower_priority_percent: 0,
            order_by_key: false,
            dedup_window_ms: None,
            partitions: 0,
            park_ms: PARK_MS_DEFAULT,
            drop_exhausted: false,
            dead_letter_route: None,
            priority_max: None,
            limits_spare_leased: false,
            declaration: None,
            compaction: None,
            murmur2: false,
            kafka_config: BTreeMap::new(),
        }
    }
}

impl Default for Backoff {
    /// No delay. If one is set, it doubles up to an hour.
    fn default() -> Self {
        Self { delay_ms: 0, delay_max_ms: 60 * 60 * 1_000, multiplier: 2 }
    }
}

impl Backoff {
    /// Returns how long a message waits after its delivery number `attempt`.
    #[must_use]
    pub fn delay_after(self, attempt: u32) -> u32 {
        let factor = self.multiplier.saturating_pow(attempt.saturating_sub(1));
        self.delay_ms.saturating_mul(factor).min(self.delay_max_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_up_to_the_longest() {
        let backoff = Backoff { delay_ms: 100, delay_max_ms: 1_000, multiplier: 3 };
        let delays = [0, 1, 2, 3, 4, u32::MAX].map(|attempt| backoff.delay_after(attempt));
        assert_eq!(delays, [100, 100, 300, 900, 1_000, 1_000]);
        assert_eq!(Backoff::default().delay_after(u32::MAX), 0);
    }
}
