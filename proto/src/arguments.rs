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
    ["max-age", "initial-cluster-size", SEGMENT_BYTES, "stream-filter-size-bytes"];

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
    "stream-filter-size-bytes",
    "ha-mode",
    "ha-params",
    "ha-sync-mode",
    "ha-sync-batch-size",
    "ha-promote-on-shutdown",
    "ha-promote-on-failure",
];

/// The policy key for the size of a stream's active segment.
#[doc(hidden)]
pub const SEGMENT_BYTES: &str = "stream-max-segment-size-bytes";

/// RabbitMQ's default for it.
const SEGMENT_BYTES_DEFAULT: u64 = 500_000_000;

/// The limits that a stream's arguments and its policy give it.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamLimits {
    pub max_age_ms: Option<u64>,
    pub max_bytes: Option<u64>,
    /// How many of its newest bytes the other two spare.
    pub segment_bytes: u64,
}

impl StreamLimits {
    /// Reads encoded arguments and an encoded policy, which overrides them. `None` if they declare no stream.
    #[must_use]
    pub fn of(arguments: &[u8], policy: &[u8]) -> Option<Self> {
        let (arguments, policy) = (Arguments::decode(arguments).ok()?, Arguments::decode(policy).ok()?);
        let values = |argument: &'static str| {
            let given =
                [policy.values.get(argument.trim_start_matches("x-")), arguments.values.get(argument)];
            given.into_iter().filter_map(|value| value?.kind.as_ref())
        };
        let text = |argument| {
            values(argument).find_map(|kind| if let Kind::Text(text) = kind { Some(&text[..]) } else { None })
        };
        let count = |argument| {
            values(argument).find_map(|kind| match kind {
                Kind::Integer(integer) => u64::try_from(*integer).ok(),
                _ => None,
            })
        };
        (text("x-queue-type")? == b"stream").then(|| Self {
            max_age_ms: text("x-max-age").and_then(age_ms),
            // A queue's least limit is 1.
            max_bytes: count("x-max-length-bytes").map(|bytes| bytes.max(1)),
            segment_bytes: count("x-stream-max-segment-size-bytes").unwrap_or(SEGMENT_BYTES_DEFAULT),
        })
    }
}

/// Whether a policy may have this key.
#[must_use]
pub fn is_supported_policy_key(key: &str) -> bool {
    [ALTERNATE_EXCHANGE, SEGMENT_BYTES].contains(&key)
        || QUEUE_POLICY_KEYS.contains(&key)
        || TUNING_POLICY_KEYS.contains(&key)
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
    value_of(encoded, key) == Some(Kind::Text(text.into()))
}

/// Returns the value that encoded arguments have under a key.
#[doc(hidden)]
#[must_use]
pub fn value_of(encoded: &[u8], key: &str) -> Option<Kind> {
    Arguments::decode(encoded).ok()?.values.remove(key)?.kind
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_list_the_policy_keys_without_effect() {
        let page = include_str!("../../docs/build-services/without-effect.md");
        for key in TUNING_POLICY_KEYS {
            assert!(page.contains(&format!("`{key}`")), "{key}");
        }
    }
}
