//! Which of RabbitMQ's queue arguments and policy keys nodes accept, so that a client can tell beforehand.

/// The arguments of streams and of plugins that would change how a queue behaves. A queue that has one is refused. So
/// is one whose `x-queue-type` is `stream`, or whose `x-overflow` is `reject-publish-dlx`.
pub const UNSUPPORTED_QUEUE_ARGUMENTS: &[&str] = &[
    "x-max-age",
    "x-stream-max-segment-size-bytes",
    "x-initial-cluster-size",
    "x-message-deduplication",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
];

/// The policy keys that set something of a queue. Each stands for the queue argument of that name after `x-`.
pub const QUEUE_POLICY_KEYS: &[&str] = &[
    "message-ttl",
    "expires",
    "max-length",
    "max-length-bytes",
    "overflow",
    "dead-letter-exchange",
    "dead-letter-routing-key",
    "dead-letter-strategy",
    "delivery-limit",
    "consumer-timeout",
];

/// The policy key that names a topic's alternate topic.
pub const ALTERNATE_EXCHANGE: &str = "alternate-exchange";

/// The policy keys that only tune where and how RabbitMQ stores a queue. They have no effect.
const TUNING_POLICY_KEYS: &[&str] = &[
    "queue-mode",
    "queue-version",
    "queue-leader-locator",
    "queue-master-locator",
    "max-in-memory-length",
    "max-in-memory-bytes",
    "target-group-size",
    "ha-mode",
    "ha-params",
    "ha-sync-mode",
    "ha-sync-batch-size",
    "ha-promote-on-shutdown",
    "ha-promote-on-failure",
];

/// Whether a policy may have this key. One whose `overflow` is `reject-publish-dlx` is refused as well.
#[must_use]
pub fn is_supported_policy_key(key: &str) -> bool {
    key == ALTERNATE_EXCHANGE || QUEUE_POLICY_KEYS.contains(&key) || TUNING_POLICY_KEYS.contains(&key)
}
