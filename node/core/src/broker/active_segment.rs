//! The active segment: the newest messages of a Kafka partition or a stream, which compaction and retention spare.
//!
//! Clients rely on it without knowing. Here it is a sliding window, as large as a segment of their old broker can get,
//! so it needs no state. It only limits what a topic's configuration or a stream's arguments and policy have set:
//! native settings apply to all messages.

use skein_proto::arguments::StreamLimits;

use super::{Block, Settings};

/// Kafka's defaults of `segment.bytes` and `segment.ms`.
const BYTES_DEFAULT: u64 = 1 << 30;
const AGE_MS_DEFAULT: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The bounds of the window. A message leaves it when it passes either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveSegment {
    /// The maximum size of the window, in bytes.
    pub bytes: u64,
    /// The maximum age of a message in the window, in milliseconds.
    pub age_ms: u64,
}

impl ActiveSegment {
    /// Returns the segment exempt from compaction, if compaction was set by `cleanup.policy`.
    pub fn for_compaction(settings: &Settings) -> Option<Self> {
        Self::of(settings).filter(|_| Self::spares_last_record(settings))
    }

    /// Whether compaction is from `cleanup.policy`. It then keeps the last record, even of a native queue.
    pub fn spares_last_record(settings: &Settings) -> bool {
        settings.kafka_config.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
    }

    /// Returns the segment exempt from `max_age_ms`, if that limit was set by `retention.ms`.
    pub(super) fn for_max_age(settings: &Settings) -> Option<Self> {
        // A queue's least limit is 1.
        let recorded_ms = number(settings, "retention.ms")?.max(1);
        Self::of(settings).filter(|_| settings.max_age_ms == Some(recorded_ms))
    }

    /// Returns the segment exempt from `max_bytes`, if set by `retention.bytes`. With 0, Kafka drops that segment too.
    pub(super) fn for_max_bytes(settings: &Settings) -> Option<Self> {
        let recorded = number(settings, "retention.bytes")?;
        Self::of(settings).filter(|_| settings.max_bytes == Some(recorded))
    }

    /// Returns the segment of a stream, if the limit in question is as it was declared. As in RabbitMQ, it never ages.
    pub(super) fn of_stream(settings: &Settings, is_declared: impl Fn(StreamLimits) -> bool) -> Option<Self> {
        let declaration = settings.declaration.as_ref()?;
        let limits = StreamLimits::of(&declaration.arguments, &declaration.policy)?;
        is_declared(limits).then_some(Self { bytes: limits.segment_bytes, age_ms: u64::MAX })
    }

    /// Whether it contains a block, after which the queue has `later_bytes`.
    pub(super) fn contains(self, block: &Block, later_bytes: u64, now_ms: u64) -> bool {
        later_bytes + u64::from(block.span.length) <= self.bytes
            && block.published_at_ms.saturating_add(self.age_ms) > now_ms
    }

    /// Returns `None` for a queue that is not made as Kafka clients make topics.
    fn of(settings: &Settings) -> Option<Self> {
        let bytes = number(settings, "internal.segment.bytes").or_else(|| number(settings, "segment.bytes"));
        let age_ms = number(settings, "segment.ms").unwrap_or(AGE_MS_DEFAULT);
        let max_lag_ms = number(settings, "max.compaction.lag.ms").filter(|_| settings.compaction.is_some());
        settings.murmur2.then_some(Self {
            bytes: bytes.unwrap_or(BYTES_DEFAULT),
            age_ms: age_ms.min(max_lag_ms.unwrap_or(u64::MAX)),
        })
    }
}

fn number(settings: &Settings, name: &str) -> Option<u64> {
    settings.kafka_config.get(name)?.parse().ok()
}
