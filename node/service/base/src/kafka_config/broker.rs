//! The configurations of brokers that clients may set. They tune parts of Kafka that Skein lacks, so they are only
//! recorded. None concerns what is stored, or who may connect.

use super::{
    ConfigDefinition, NEVER,
    Values::{self, Int, Long},
    define,
};

const POSITIVE: Values = Int(1, i32::MAX);

/// All of them, by name.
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

/// Returns the name under which a broker's values are stored, like a group's configuration. No group has a control
/// character in its name. The empty name stands for all brokers.
pub fn storage_key(broker: &str) -> String {
    format!("broker\t{broker}")
}
