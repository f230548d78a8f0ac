//! The topic configurations of Kafka 3 and 4: their names, defaults and allowed values.

pub mod broker;
pub mod group;

use std::collections::BTreeMap;

use self::Values::{
    Boolean, CleanupPolicies, GzipLevel, Int, Long, OffsetReset, OneOf, Ratio, Replicas, Version,
};

pub const CLEANUP_POLICY: &str = "cleanup.policy";
pub const COMPRESSION_TYPE: &str = "compression.type";
pub const DELETE_RETENTION_MS: &str = "delete.retention.ms";
const LOCAL_RETENTION_BYTES: &str = "local.retention.bytes";
const LOCAL_RETENTION_MS: &str = "local.retention.ms";
pub const MAX_COMPACTION_LAG_MS: &str = "max.compaction.lag.ms";
pub const MAX_DECOMPRESSED_BYTES: &str = "max.decompressed.message.bytes";
pub const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
pub const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub const RETENTION_BYTES: &str = "retention.bytes";
pub const RETENTION_MS: &str = "retention.ms";
pub const TIMESTAMP_AFTER_MAX_MS: &str = "message.timestamp.after.max.ms";
pub const TIMESTAMP_BEFORE_MAX_MS: &str = "message.timestamp.before.max.ms";
pub const TIMESTAMP_DIFFERENCE_MAX_MS: &str = "message.timestamp.difference.max.ms";
pub const TIMESTAMP_TYPE: &str = "message.timestamp.type";

/// An entry of a queue's `kafka_config` that Kafka clients see only as the number of replicas that Metadata lists.
pub const LISTED_REPLICAS: &str = "listed.replicas";

/// With a configuration's name, an entry that has the value which the topic has taken from the cluster's defaults. For
/// as long as the configuration has that value too, it follows the default.
pub const INHERITED: &str = "inherited.";

const DEAD_LETTERS_OF_GROUPS: &str = "errors.deadletterqueue.group.enable";
const DOWNCONVERSION: &str = "message.downconversion.enable";
const FORMAT_VERSION: &str = "message.format.version";
const INTERNAL_SEGMENT_BYTES: &str = "internal.segment.bytes";
pub const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
pub const REMOTE_STORAGE: &str = "remote.storage.enable";
const SEGMENT_BYTES: &str = "segment.bytes";
const SEGMENT_MS: &str = "segment.ms";

/// Configuration keys that Kafka 4 has removed, or hides. They are described only where they are set.
const UNLISTED: [&str; 4] =
    [DOWNCONVERSION, FORMAT_VERSION, INTERNAL_SEGMENT_BYTES, TIMESTAMP_DIFFERENCE_MAX_MS];

/// The least `segment.bytes` of Kafka 3, and that of Kafka 4.
const SEGMENT_BYTES_MIN: i32 = 14;
const SEGMENT_BYTES_MIN_IN_KAFKA_4: i32 = 1 << 20;

/// The longest value, in bytes: only lists of throttled replicas come near it. Names are known, so this bounds the map.
const VALUE_BYTES_MAX: usize = 512;

/// The largest batch that a node stores, in bytes.
const BATCH_BYTES_MAX: usize = 16 << 20;

const NEVER: &str = "9223372036854775807";
const CODECS: &[&str] = &["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"];

/// All of them, by name.
pub const TOPIC_CONFIGS: &[ConfigDefinition] = &[
    define(CLEANUP_POLICY, "delete", CleanupPolicies, "log.cleanup.policy"),
    define("compression.gzip.level", "-1", GzipLevel, "compression.gzip.level"),
    define("compression.lz4.level", "9", Int(1, 17), "compression.lz4.level"),
    define(COMPRESSION_TYPE, "producer", OneOf(CODECS), COMPRESSION_TYPE),
    define("compression.zstd.level", "3", Int(-131_072, 22), "compression.zstd.level"),
    define(DELETE_RETENTION_MS, "86400000", Long(0), "log.cleaner.delete.retention.ms"),
    define(DEAD_LETTERS_OF_GROUPS, "false", Boolean, ""),
    define("file.delete.delay.ms", "60000", Long(0), "log.segment.delete.delay.ms"),
    define("flush.messages", NEVER, Long(1), "log.flush.interval.messages"),
    define("flush.ms", NEVER, Long(0), "log.flush.interval.ms"),
    define("follower.replication.throttled.replicas", "", Replicas, ""),
    define("index.interval.bytes", "4096", Int(0, i32::MAX), "log.index.interval.bytes"),
    define(INTERNAL_SEGMENT_BYTES, "1073741824", Int(1, i32::MAX), ""),
    define("leader.replication.throttled.replicas", "", Replicas, ""),
    define(LOCAL_RETENTION_BYTES, "-2", Long(-2), "log.local.retention.bytes"),
    define(LOCAL_RETENTION_MS, "-2", Long(-2), "log.local.retention.ms"),
    define(MAX_COMPACTION_LAG_MS, NEVER, Long(1), "log.cleaner.max.compaction.lag.ms"),
    define(MAX_DECOMPRESSED_BYTES, "2147483639", Int(1, i32::MAX - 8), MAX_DECOMPRESSED_BYTES),
    define(MAX_MESSAGE_BYTES, "1048588", Int(0, i32::MAX), "message.max.bytes"),
    define(DOWNCONVERSION, "true", Boolean, ""),
    define(FORMAT_VERSION, "3.0-IV1", Version, ""),
    define(TIMESTAMP_AFTER_MAX_MS, "3600000", Long(0), "log.message.timestamp.after.max.ms"),
    define(TIMESTAMP_BEFORE_MAX_MS, NEVER, Long(0), "log.message.timestamp.before.max.ms"),
    define(TIMESTAMP_DIFFERENCE_MAX_MS, NEVER, Long(0), ""),
    define(
        TIMESTAMP_TYPE,
        "CreateTime",
        OneOf(&["CreateTime", "LogAppendTime"]),
        "log.message.timestamp.type",
    ),
    define("min.cleanable.dirty.ratio", "0.5", Ratio, "log.cleaner.min.cleanable.ratio"),
    define(MIN_COMPACTION_LAG_MS, "0", Long(0), "log.cleaner.min.compaction.lag.ms"),
    define(MIN_INSYNC_REPLICAS, "1", Int(1, i32::MAX), "min.insync.replicas"),
    define("preallocate", "false", Boolean, "log.preallocate"),
    define("remote.copy.lag.bytes", "-1", Long(-1), "log.remote.copy.lag.bytes"),
    define("remote.copy.lag.ms", "0", Long(-1), "log.remote.copy.lag.ms"),
    define("remote.log.copy.disable", "false", Boolean, ""),
    define("remote.log.delete.on.disable", "false", Boolean, ""),
    define(REMOTE_STORAGE, "false", Boolean, ""),
    define(RETENTION_BYTES, "-1", Long(i64::MIN), "log.retention.bytes"),
    define(RETENTION_MS, "604800000", Long(-1), "log.retention.ms"),
    define(SEGMENT_BYTES, "1073741824", Int(SEGMENT_BYTES_MIN, i32::MAX), "log.segment.bytes"),
    define("segment.index.bytes", "10485760", Int(4, i32::MAX), "log.index.size.max.bytes"),
    define("segment.jitter.ms", "0", Long(0), "log.roll.jitter.ms"),
    define(SEGMENT_MS, "604800000", Long(1), "log.roll.ms"),
    define("unclean.leader.election.enable", "false", Boolean, "unclean.leader.election.enable"),
];

/// One configuration of topics, or of groups.
#[derive(Debug)]
pub struct ConfigDefinition {
    /// The configuration's name, such as `segment.ms`.
    pub name: &'static str,
    /// The default value, as text.
    pub default: &'static str,
    /// The configuration of brokers that gives the default.
    pub broker_name: Option<&'static str>,
    values: Values,
}

/// The type of a value, with its number in Kafka's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigType {
    /// `true` or `false`.
    Boolean = 1,
    /// A string.
    String = 2,
    /// A signed 32-bit integer.
    Int = 3,
    /// A signed 64-bit integer.
    Long = 5,
    /// A 64-bit floating-point number.
    Double = 6,
    /// A comma-separated list.
    List = 7,
}

#[derive(Debug, Clone, Copy)]
enum Values {
    Boolean,
    /// From, to.
    Int(i32, i32),
    /// At least.
    Long(i64),
    Ratio,
    OneOf(&'static [&'static str]),
    GzipLevel,
    CleanupPolicies,
    Replicas,
    OffsetReset,
    /// A version of Kafka.
    Version,
}

/// Checks a topic's configuration, and returns it with each value in its usual form. The error is a sentence.
pub fn check_kafka_config(given: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, String> {
    let check = |name: &str, value: &str| match name {
        LISTED_REPLICAS => define(LISTED_REPLICAS, "", Int(1, i16::MAX.into()), "").check(value),
        _ => ConfigDefinition::of(name.strip_prefix(INHERITED).unwrap_or(name))?.check(value),
    };
    given.iter().map(|(name, value)| Ok((name.clone(), check(name, value)?))).collect()
}

/// Returns the value of [`LISTED_REPLICAS`].
pub fn listed_replicas(config: &BTreeMap<String, String>) -> Option<usize> {
    config.get(LISTED_REPLICAS)?.parse().ok()
}

/// Whether a node below feature level 7 would refuse this configuration, and so every change of its queue.
pub fn needs_segments_level(config: &BTreeMap<String, String>) -> bool {
    let segment_bytes = config.get(SEGMENT_BYTES).and_then(|bytes| bytes.trim().parse::<i32>().ok());
    let mut added = UNLISTED.into_iter().chain([DEAD_LETTERS_OF_GROUPS, MAX_DECOMPRESSED_BYTES]);
    added.any(|name| config.contains_key(name))
        || segment_bytes.is_some_and(|bytes| bytes < SEGMENT_BYTES_MIN_IN_KAFKA_4)
}

/// Returns the value that applies instead of this one, and why.
pub fn shortfall(name: &str, value: &str, replicas: Option<usize>) -> Option<(String, String)> {
    let number = value.trim().parse::<usize>().unwrap_or_default();
    match (name, replicas) {
        (MAX_MESSAGE_BYTES, _) if number > BATCH_BYTES_MAX => {
            Some((BATCH_BYTES_MAX.to_string(), "a batch has at most 16 MiB".to_owned()))
        }
        // As in Kafka, a value above the number of replicas stands for all of them.
        (MIN_INSYNC_REPLICAS, Some(replicas)) if number.min(replicas) > replicas / 2 + 1 => {
            let quorum = replicas / 2 + 1;
            Some((
                quorum.to_string(),
                format!("a write is confirmed once {quorum} of {replicas} replicas have it"),
            ))
        }
        (REMOTE_STORAGE, _) if value.trim().eq_ignore_ascii_case("true") => Some((
            "false".to_owned(),
            "tiered storage needs [archive] in the nodes' configuration".to_owned(),
        )),
        _ => None,
    }
}

/// Splits a list into its items.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

const fn define(
    name: &'static str,
    default: &'static str,
    values: Values,
    broker_name: &'static str,
) -> ConfigDefinition {
    let broker_name = if broker_name.is_empty() { None } else { Some(broker_name) };
    ConfigDefinition { name, default, broker_name, values }
}

impl ConfigDefinition {
    pub fn of(name: &str) -> Result<&'static Self, String> {
        match TOPIC_CONFIGS.binary_search_by(|definition| definition.name.cmp(name)) {
            Ok(index) => Ok(&TOPIC_CONFIGS[index]),
            // Tools and their users search for Kafka's words.
            Err(_) => Err(format!("Unknown topic config name: {}", name.escape_debug())),
        }
    }

    /// Returns the Kafka type of the configuration's values.
    pub const fn config_type(&self) -> ConfigType {
        match self.values {
            Boolean => ConfigType::Boolean,
            Int(..) | GzipLevel => ConfigType::Int,
            Long(_) => ConfigType::Long,
            Ratio => ConfigType::Double,
            OneOf(_) | OffsetReset | Version => ConfigType::String,
            CleanupPolicies | Replicas => ConfigType::List,
        }
    }

    /// Whether this key affects a node's behaviour. Other keys are only recorded.
    pub fn has_effect(&self) -> bool {
        let mapped =
            [CLEANUP_POLICY, DELETE_RETENTION_MS, MIN_COMPACTION_LAG_MS, RETENTION_BYTES, RETENTION_MS];
        let sizes = [COMPRESSION_TYPE, MAX_DECOMPRESSED_BYTES, MAX_MESSAGE_BYTES];
        let times =
            [TIMESTAMP_AFTER_MAX_MS, TIMESTAMP_BEFORE_MAX_MS, TIMESTAMP_DIFFERENCE_MAX_MS, TIMESTAMP_TYPE];
        let segment = [INTERNAL_SEGMENT_BYTES, MAX_COMPACTION_LAG_MS, SEGMENT_BYTES, SEGMENT_MS];
        // Values that Skein does not meet are refused.
        let met = [MIN_INSYNC_REPLICAS, REMOTE_STORAGE];
        let local = [LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS];
        [&mapped[..], &sizes, &times, &segment, &met, &local].iter().any(|names| names.contains(&self.name))
    }

    /// Whether it is described for a topic that does not set it.
    pub fn is_listed(&self) -> bool {
        !UNLISTED.contains(&self.name)
    }

    /// Returns a value in its usual form.
    pub fn check(&self, value: &str) -> Result<String, String> {
        let name = self.name;
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("{name} has {} bytes; {VALUE_BYTES_MAX} is the most", value.len()));
        }
        let refusal = || format!("{name} is {value:?}; give {}", self.values.in_words());
        self.values.normalize(value.trim()).ok_or_else(refusal)
    }
}

impl Values {
    fn normalize(self, value: &str) -> Option<String> {
        let number = |is_allowed: &dyn Fn(i64) -> bool| {
            value.parse::<i64>().ok().filter(|number| is_allowed(*number)).map(|number| number.to_string())
        };
        match self {
            Boolean => Some(value.to_ascii_lowercase()).filter(|value| value == "true" || value == "false"),
            Int(from, to) => number(&|number| (i64::from(from)..=i64::from(to)).contains(&number)),
            Long(least) => number(&|number| number >= least),
            GzipLevel => number(&|level| level == -1 || (1..=9).contains(&level)),
            Ratio => {
                value.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio)).then(|| value.to_owned())
            }
            OneOf(choices) => choices.contains(&value).then(|| value.to_owned()),
            OffsetReset => group::ShareStart::parse(value).map(|_| value.to_owned()),
            CleanupPolicies => list_of(value, |policy| policy == "compact" || policy == "delete"),
            Version => {
                let is_allowed = |part: char| part.is_ascii_digit() || ".-IV".contains(part);
                (value.contains('.') && value.chars().all(is_allowed)).then(|| value.to_owned())
            }
            Replicas if value == "*" => Some(value.to_owned()),
            Replicas => list_of(value, |replica| {
                let is_number = |text: &str| text.parse::<u32>().is_ok();
                replica
                    .split_once(':')
                    .is_some_and(|(partition, node)| is_number(partition) && is_number(node))
            }),
        }
    }

    fn in_words(self) -> String {
        match self {
            Boolean => "true or false".to_owned(),
            Int(from, to) => format!("a number from {from} to {to}"),
            Long(least) => format!("a number from {least} to {NEVER}"),
            GzipLevel => "-1, or a number from 1 to 9".to_owned(),
            Ratio => "a number from 0 to 1".to_owned(),
            OneOf(choices) => format!("one of {}", choices.join(", ")),
            OffsetReset => "earliest, latest, or a duration such as by_duration:PT12H".to_owned(),
            CleanupPolicies => "compact, delete, or both with a comma between them".to_owned(),
            Replicas => "*, or a list of partition:broker".to_owned(),
            Version => "a version of Kafka, such as 2.8 or 3.0-IV1".to_owned(),
        }
    }
}

/// Returns a list without spaces and repetitions, if all its items are allowed.
fn list_of(list: &str, is_allowed: fn(&str) -> bool) -> Option<String> {
    let mut distinct = Vec::new();
    for item in items(list) {
        if !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    distinct.iter().copied().all(is_allowed).then(|| distinct.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_found_and_allows_its_default() {
        for definition in TOPIC_CONFIGS {
            let found = ConfigDefinition::of(definition.name).unwrap();
            assert_eq!(found.check(definition.default).as_deref(), Ok(definition.default));
        }
        assert_eq!(BATCH_BYTES_MAX, skein_proto::limits::LARGE_BODY_BYTES_MAX);
        assert_eq!(ConfigDefinition::of("colour").unwrap_err(), "Unknown topic config name: colour");
    }

    #[test]
    fn the_docs_list_exactly_those_without_effect() {
        let page = include_str!("../../../docs/build-services/without-effect.md");
        for definition in TOPIC_CONFIGS.iter().chain(broker::BROKER_TUNINGS) {
            let name = definition.name;
            assert_eq!(page.contains(&format!("`{name}`")), !definition.has_effect(), "{name}");
        }
    }

    #[test]
    fn values_get_their_usual_form_or_are_refused_by_name() {
        let check = |name: &str, value: &str| ConfigDefinition::of(name).unwrap().check(value);
        for (name, given, usual) in [
            (CLEANUP_POLICY, " delete , compact,delete", "delete,compact"),
            (RETENTION_MS, " +05", "5"),
            (RETENTION_MS, NEVER, NEVER),
            ("preallocate", "TRUE", "true"),
            (FORMAT_VERSION, "0.10.2-IV0", "0.10.2-IV0"),
            (SEGMENT_BYTES, "1024", "1024"),
            ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,1:2"),
        ] {
            assert_eq!(check(name, given).as_deref(), Ok(usual));
        }
        let long = "0:1,".repeat(VALUE_BYTES_MAX);
        for (name, given) in [
            (CLEANUP_POLICY, "shred"),
            (RETENTION_MS, "-2"),
            (RETENTION_MS, "9223372036854775808"),
            (TIMESTAMP_TYPE, "createtime"),
            ("segment.bytes", "13"),
            (FORMAT_VERSION, "newest"),
            ("segment.bytes", "2147483648"),
            ("compression.gzip.level", "0"),
            ("min.cleanable.dirty.ratio", "NaN"),
            ("leader.replication.throttled.replicas", "0"),
            ("leader.replication.throttled.replicas", long.as_str()),
        ] {
            assert!(check(name, given).unwrap_err().starts_with(name), "{name}: {given}");
        }
    }
}
