//! The configurations of brokers that clients may set: defaults for the whole cluster, and tunings.

use super::{
    ConfigDefinition, NEVER, RETENTION_MS, SEGMENT_MS, TOPIC_CONFIGS,
    Values::{self, Int, Long},
    define,
};

const POSITIVE: Values = Int(1, i32::MAX);

/// By name. They tune parts of Kafka that Skein lacks, so they are only recorded. None concerns what is stored, or who
/// may connect.
pub const BROKER_TUNINGS: &[ConfigDefinition] = &[
    define("background.threads", "10", POSITIVE, ""),
    define("follower.replication.throttled.rate", NEVER, Long(0), ""),
    define("leader.replication.throttled.rate", NEVER, Long(0), ""),
    define("log.cleaner.backoff.ms", "15000", Long(0), ""),
    define("log.cleaner.dedupe.buffer.size", "134217728", Long(1), ""),
    define("log.cleaner.io.buffer.size", "524288", POSITIVE, ""),
    define("log.cleaner.threads", "1", POSITIVE, ""),
    define("num.io.threads", "8", POSITIVE, ""),
    define("num.network.threads", "3", POSITIVE, ""),
    define("num.recovery.threads.per.data.dir", "2", POSITIVE, ""),
    define("num.replica.fetchers", "1", POSITIVE, ""),
    define("replica.alter.log.dirs.io.max.bytes.per.second", NEVER, Long(0), ""),
    define("sasl.kerberos.min.time.before.relogin", "60000", Long(0), ""),
];

pub const OFFSETS_RETENTION: ConfigDefinition =
    define("offsets.retention.minutes", "10080", Int(1, i32::MAX), "");

/// The default is Flink's. The most is a day, well within the week for which a transactional id is remembered.
pub const TRANSACTION_TIMEOUT: ConfigDefinition =
    define("transaction.max.timeout.ms", "3600000", Int(1, 86_400_000), "");

const MINUTE_MS: i64 = 60_000;

/// Defaults in other units, each with the topic's configuration that it gives, and its unit in milliseconds. Of those
/// that are set, the smallest unit takes precedence.
pub const COARSE_DEFAULTS: &[(ConfigDefinition, &str, i64)] = &[
    (define("log.retention.minutes", "10080", Int(-1, i32::MAX), ""), RETENTION_MS, MINUTE_MS),
    (define("log.retention.hours", "168", Int(-1, i32::MAX), ""), RETENTION_MS, 60 * MINUTE_MS),
    (define("log.roll.hours", "168", Int(1, i32::MAX), ""), SEGMENT_MS, 60 * MINUTE_MS),
];

/// Returns all that are set for all brokers at once, each with its name for brokers.
pub fn cluster_defaults() -> impl Iterator<Item = (&'static str, &'static ConfigDefinition)> {
    let of_topics = TOPIC_CONFIGS.iter().filter_map(|definition| Some((definition.broker_name?, definition)));
    let others = COARSE_DEFAULTS.iter().map(|(definition, ..)| definition);
    let others = others.chain([&OFFSETS_RETENTION, &TRANSACTION_TIMEOUT]);
    of_topics.chain(others.map(|definition| (definition.name, definition)))
}

/// Returns the name under which a broker's values are stored, like a group's configuration. No group has a control
/// character in its name. The empty name stands for all brokers.
pub fn storage_key(broker: &str) -> String {
    format!("broker\t{broker}")
}
