//! The configurations of Kafka's groups that Skein applies: their names, defaults and allowed values.

use super::{
    ConfigDefinition,
    Values::{self, Boolean, Int, OffsetReset, OneOf},
    define,
};

pub const CONSUMER_HEARTBEAT_MS: &str = "consumer.heartbeat.interval.ms";
pub const CONSUMER_SESSION_MS: &str = "consumer.session.timeout.ms";
pub const DELIVERY_COUNT_LIMIT: &str = "share.delivery.count.limit";
pub const LOCK_DURATION_MS: &str = "share.record.lock.duration.ms";
pub const OFFSET_RESET: &str = "share.auto.offset.reset";
pub const RECORD_LOCKS_MAX: &str = "share.partition.max.record.locks";
pub const RENEWAL: &str = "share.renew.acknowledge.enable";
pub const SHARE_HEARTBEAT_MS: &str = "share.heartbeat.interval.ms";
pub const SHARE_SESSION_MS: &str = "share.session.timeout.ms";

/// librdkafka takes the interval as the heartbeat's timeout, so it must leave time to replicate.
const HEARTBEAT: Values = Int(500, 60_000);

/// As for classic members.
const SESSION: Values = Int(1_000, 1_800_000);

/// All of them, by name. Their ranges include those that Kafka's brokers allow by default.
pub const GROUP_CONFIGS: &[ConfigDefinition] = &[
    define(CONSUMER_HEARTBEAT_MS, "1500", HEARTBEAT, "group.consumer.heartbeat.interval.ms"),
    define(CONSUMER_SESSION_MS, "45000", SESSION, "group.consumer.session.timeout.ms"),
    define(OFFSET_RESET, "latest", OffsetReset, ""),
    define(DELIVERY_COUNT_LIMIT, "5", Int(1, 1_000), "group.share.delivery.count.limit"),
    define(SHARE_HEARTBEAT_MS, "1500", HEARTBEAT, "group.share.heartbeat.interval.ms"),
    define("share.isolation.level", "read_committed", OneOf(&["read_committed"]), ""),
    define(RECORD_LOCKS_MAX, "2000", Int(1, 10_000), "group.share.partition.max.record.locks"),
    define(LOCK_DURATION_MS, "30000", Int(1_000, 3_600_000), "group.share.record.lock.duration.ms"),
    define(RENEWAL, "true", Boolean, ""),
    define(SHARE_SESSION_MS, "45000", SESSION, "group.share.session.timeout.ms"),
];

/// Where a share group starts in a partition that it has not read yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareStart {
    Latest,
    Earliest,
    /// This long ago.
    Before {
        ms: u64,
    },
}

impl ShareStart {
    pub fn parse(value: &str) -> Option<Self> {
        match value {
            "latest" => Some(Self::Latest),
            "earliest" => Some(Self::Earliest),
            _ => Some(Self::Before {
                ms: duration_ms(&value.strip_prefix("by_duration:")?.to_ascii_uppercase())?,
            }),
        }
    }
}

/// Reads a duration of ISO 8601 in days, hours, minutes and seconds, such as `P1DT30M`.
fn duration_ms(text: &str) -> Option<u64> {
    let text = text.strip_prefix('P').filter(|rest| !rest.is_empty() && !rest.ends_with('T'))?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let mut seconds = 0.0;
    for (mut rest, units) in
        [(days, &[('D', 86_400.0)][..]), (time, &[('H', 3_600.0), ('M', 60.0), ('S', 1.0)])]
    {
        for (unit, factor) in units {
            if let Some((count, after)) = rest.split_once(*unit) {
                seconds += count.parse::<f64>().ok().filter(|count| *count >= 0.0)? * factor;
                rest = after;
            }
        }
        if !rest.is_empty() {
            return None;
        }
    }
    std::time::Duration::try_from_secs_f64(seconds).ok()?.as_millis().try_into().ok()
}
