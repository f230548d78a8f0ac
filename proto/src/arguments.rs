//! Which of RabbitMQ's queue arguments and policy keys nodes accept, so that a client can tell beforehand.

use prost::Message as _;

use crate::broker::{Arguments, value::Kind};

/// The arguments of plugins that would change how a queue behaves. A queue that has one is refused.
pub const UNSUPPORTED_QUEUE_ARGUMENTS: &[&str] =
    &["x-message-deduplication", "x-delayed-retry-type", "x-delayed-retry-min", "x-delayed-retry-max"];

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
    "max-age",
];

/// The policy keys of streams, which need feature level 10.
#[doc(hidden)]
pub const ONLY_FOR_STREAMS: [&str; 4] =
    ["max-age", "initial-cluster-size", "stream-max-segment-size-bytes", "stream-filter-size-bytes"];

/// The overflow of a queue that dead-letters the messages which it refuses. Needs feature level 10.
pub const REJECT_PUBLISH_DLX: &str = "reject-publish-dlx";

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
    "initial-cluster-size",
    "stream-max-segment-size-bytes",
    "stream-filter-size-bytes",
    "ha-mode",
    "ha-params",
    "ha-sync-mode",
    "ha-sync-batch-size",
    "ha-promote-on-shutdown",
    "ha-promote-on-failure",
];

/// Whether a policy may have this key.
#[must_use]
pub fn is_supported_policy_key(key: &str) -> bool {
    key == ALTERNATE_EXCHANGE || QUEUE_POLICY_KEYS.contains(&key) || TUNING_POLICY_KEYS.contains(&key)
}

/// Reads an age as `x-max-age` has it, such as `7D`, in milliseconds.
#[doc(hidden)]
#[must_use]
pub fn age_ms(text: &[u8]) -> Option<u64> {
    const DAY_S: i64 = 86_400;
    let (unit, count) = text.split_last()?;
    let unit_s = match unit {
        b'Y' => 365 * DAY_S,
        b'M' => 30 * DAY_S,
        b'D' => DAY_S,
        b'h' => 3_600,
        b'm' => 60,
        b's' => 1,
        _ => return None,
    };
    let count: i64 = str::from_utf8(count).ok()?.parse().ok()?;
    (count > 0).then(|| count.saturating_mul(unit_s * 1_000).unsigned_abs())
}

/// Whether encoded arguments have any of these keys.
#[doc(hidden)]
#[must_use]
pub fn has_any_key(encoded: &[u8], keys: &[&str]) -> bool {
    Arguments::decode(encoded).is_ok_and(|all| keys.iter().any(|key| all.values.contains_key(*key)))
}

/// Whether encoded arguments have this text under a key.
#[doc(hidden)]
#[must_use]
pub fn has_text(encoded: &[u8], key: &str, text: &'static str) -> bool {
    Arguments::decode(encoded).ok().and_then(|mut all| all.values.remove(key)?.kind)
        == Some(Kind::Text(text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_list_the_policy_keys_without_effect() {
        let page = include_str!("../../docs/without-effect.md");
        for key in TUNING_POLICY_KEYS {
            assert!(page.contains(&format!("`{key}`")), "{key}");
        }
    }
}
