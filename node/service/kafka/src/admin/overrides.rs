//! Maps between a topic's configuration and its queue's settings. Where both say the same, the settings count.

use std::collections::{BTreeMap, BTreeSet};

use skein_kafka::{ResponseError, records::Compression};
use skein_node_core::broker::{self, Settings};
use skein_node_service_base::kafka_config::{
    CLEANUP_POLICY, COMPRESSION_TYPE, ConfigDefinition, ConfigType, DELETE_RETENTION_MS, INHERITED,
    LISTED_REPLICAS, MAX_COMPACTION_LAG_MS, MAX_DECOMPRESSED_BYTES, MAX_MESSAGE_BYTES, MIN_COMPACTION_LAG_MS,
    REMOTE_STORAGE, RETENTION_BYTES, RETENTION_MS, TIMESTAMP_AFTER_MAX_MS, TIMESTAMP_BEFORE_MAX_MS,
    TIMESTAMP_DIFFERENCE_MAX_MS, TIMESTAMP_TYPE, TOPIC_CONFIGS,
    cluster::{ClusterConfig, TopicDefault},
    cold, effect, items,
};
use skein_proto::schema::node::{Compaction, Overflow, Partitioner, QueueSettings, Retention};

use super::TopicError;

/// The part of a topic's configuration needed to produce and delete records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TopicConfig {
    /// The largest batch, as it is sent.
    pub max_message_bytes: usize,
    /// The largest record of a compressed batch.
    pub max_decompressed_bytes: usize,
    /// `None`: as the producer has chosen.
    pub compression: Option<Compression>,
    pub is_log_append_time: bool,
    pub timestamp_before_max_ms: i64,
    pub timestamp_after_max_ms: i64,
    /// False for a topic that is only compacted.
    pub may_delete: bool,
}

/// The configurations that a topic sets itself, or inherits from the cluster. All values are checked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigOverrides(BTreeMap<String, String>);

/// A change of one configuration.
#[derive(Debug, Clone, Copy)]
pub struct ConfigChange<'a> {
    /// The name of the configuration.
    pub name: &'a str,
    /// The operation to apply.
    pub operation: ConfigOperation,
    /// The value to set, or the comma-separated items to append or subtract. `Delete` ignores it.
    pub value: &'a str,
}

/// An operation on one configuration of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigOperation {
    /// Sets the value.
    Set,
    /// Removes the override, so that the default applies.
    Delete,
    /// Adds items to a list.
    Append,
    /// Takes items out of a list.
    Subtract,
}

/// The parsed value of `cleanup.policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Policy {
    compacts: bool,
    deletes: bool,
}

impl TopicConfig {
    pub(crate) fn of(settings: &Settings) -> Self {
        let (config, policy) = (&settings.kafka_config, Policy::in_effect(settings));
        // Kafka 3's single bound applies in each direction that has none of its own.
        let difference_max_ms = |name| {
            let is_inherited = !config.contains_key(name) && config.contains_key(TIMESTAMP_DIFFERENCE_MAX_MS);
            number(config, if is_inherited { TIMESTAMP_DIFFERENCE_MAX_MS } else { name })
        };
        Self {
            max_message_bytes: usize::try_from(number(config, MAX_MESSAGE_BYTES)).unwrap_or_default(),
            max_decompressed_bytes: usize::try_from(number(config, MAX_DECOMPRESSED_BYTES))
                .unwrap_or_default(),
            compression: match text(config, COMPRESSION_TYPE) {
                "uncompressed" => Some(Compression::None),
                "gzip" => Some(Compression::Gzip),
                "snappy" => Some(Compression::Snappy),
                "lz4" => Some(Compression::Lz4),
                "zstd" => Some(Compression::Zstd),
                _ => None,
            },
            is_log_append_time: text(config, TIMESTAMP_TYPE) == "LogAppendTime",
            timestamp_before_max_ms: difference_max_ms(TIMESTAMP_BEFORE_MAX_MS),
            timestamp_after_max_ms: difference_max_ms(TIMESTAMP_AFTER_MAX_MS),
            may_delete: policy.deletes || !policy.compacts,
        }
    }
}

impl ConfigOverrides {
    /// Returns the recorded overrides, corrected where the settings have been changed natively.
    pub(super) fn of(settings: &Settings) -> Self {
        let mut overrides = Self(settings.kafka_config.clone());
        if cold::is_asked_for(&overrides.0) {
            // An earlier version has recorded it without effect.
            overrides.0.insert(REMOTE_STORAGE.to_owned(), "false".to_owned());
        }
        let policy = Policy::in_effect(settings);
        if policy != Policy::recorded(&overrides.0) {
            overrides.0.insert(CLEANUP_POLICY.to_owned(), policy.text().to_owned());
        }
        let (recorded, actual) = (overrides.mapped(), MappedSettings::of(settings));
        let times = |mapped: &MappedSettings| mapped.compaction.unwrap_or_default();
        for (name, recorded, actual) in [
            (RETENTION_MS, recorded.max_age_ms, actual.max_age_ms),
            (RETENTION_BYTES, recorded.max_bytes, actual.max_bytes),
            (DELETE_RETENTION_MS, Some(times(&recorded).0), Some(times(&actual).0)),
            (MIN_COMPACTION_LAG_MS, Some(times(&recorded).1), Some(times(&actual).1)),
        ] {
            if recorded != actual {
                let value = actual.map_or(-1, |actual| i64::try_from(actual).unwrap_or(i64::MAX));
                overrides.0.insert(name.to_owned(), value.to_string());
            }
        }
        overrides
    }

    /// Replaces stored values that a cluster with so many replicas does not honour.
    pub(super) fn in_effect(self, replicas: usize) -> Self {
        Self(effect::in_effect(&self.0, Some(replicas)))
    }

    /// Takes over the cluster's defaults for all that the topic does not set itself.
    pub(super) fn with_defaults(mut self, cluster: &ClusterConfig) -> Self {
        for definition in TOPIC_CONFIGS {
            let (name, default) = (definition.name, cluster.topic_default(definition));
            if let TopicDefault::Unset(removed) = &default
                && self.0.get(&marker(name)).is_none_or(|inherited| !removed.contains(inherited))
            {
                continue;
            }
            if self.is_inherited(name) {
                self.0.remove(name);
            }
            self.0.remove(&marker(name));
            if let TopicDefault::Value(value) = default
                && !self.0.contains_key(name)
            {
                self.0.extend([(marker(name), value.clone()), (name.to_owned(), value)]);
            }
        }
        let (name, on) = Settings::COLD_RETENTION;
        if self.get(name) == Some(on) {
            self.drop_inherited_compaction();
        }
        self
    }

    /// A topic with cold retention cannot be compacted, so such a default does not apply to it.
    fn drop_inherited_compaction(&mut self) {
        if self.is_inherited(CLEANUP_POLICY) && Policy::recorded(&self.0).compacts {
            self.0.remove(CLEANUP_POLICY);
            self.0.remove(&marker(CLEANUP_POLICY));
        }
    }

    /// Whether the topic has this value from the cluster's defaults.
    pub fn is_inherited(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| self.get(&marker(name)) == Some(value))
    }

    /// Returns the topic's value; `None` if Kafka's default applies.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the configurations that the topic's description has.
    pub fn described(&self) -> impl Iterator<Item = &'static ConfigDefinition> {
        TOPIC_CONFIGS
            .iter()
            .filter(|definition| definition.is_listed() || self.0.contains_key(definition.name))
    }

    pub(super) fn changed(
        mut self,
        changes: &[ConfigChange<'_>],
        cluster: &ClusterConfig,
    ) -> Result<Self, TopicError> {
        let invalid = |message: String| TopicError::Refused(ResponseError::InvalidConfig, message);
        // A list is appended to its default.
        self = self.with_defaults(cluster);
        for change in changes {
            self.change(*change).map_err(invalid)?;
        }
        self = self.with_defaults(cluster);
        // Compare the lags only if this request names one: a native change may have caused the conflict.
        let is_named = |name: &str| changes.iter().any(|change| change.name == name);
        if (is_named(MIN_COMPACTION_LAG_MS) || is_named(MAX_COMPACTION_LAG_MS))
            && number(&self.0, MIN_COMPACTION_LAG_MS) > number(&self.0, MAX_COMPACTION_LAG_MS)
        {
            let message = format!("{MIN_COMPACTION_LAG_MS} is more than {MAX_COMPACTION_LAG_MS}; lower it");
            return Err(invalid(message));
        }
        Ok(self)
    }

    /// Returns the settings of a new topic.
    pub(super) fn into_settings(self, partitions: u32) -> QueueSettings {
        let mapped = self.mapped();
        QueueSettings {
            partitions,
            retention: Retention::Limits.into(),
            overflow: Overflow::DropOldest.into(),
            partitioner: Partitioner::Murmur2.into(),
            ..mapped.into_wire(self.0)
        }
    }

    /// Returns the settings and the fields of the update that gives a queue this configuration. It names only the
    /// fields that differ, so that concurrent changes of other configurations are preserved.
    pub(super) fn into_update(mut self, current: &Settings) -> (QueueSettings, Vec<String>) {
        // A request that names cold retention again has replaced the stored value.
        if current.has_cold_retention() {
            self.drop_inherited_compaction();
        }
        let (mut desired, actual) = (self.mapped(), MappedSettings::of(current));
        if current.retention == broker::Retention::UntilAcked && self.get(RETENTION_MS).is_none() {
            // A work queue has no age limit, so Kafka's default is none of its own.
            desired.max_age_ms = None;
        }
        let settings = [
            ("max_age_ms", desired.max_age_ms != actual.max_age_ms),
            ("max_bytes", desired.max_bytes != actual.max_bytes),
            ("compaction", desired.compaction != actual.compaction),
        ];
        let settings = settings.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name.to_owned());
        let names = self.0.keys().chain(current.kafka_config.keys());
        let names: BTreeSet<_> = names.filter(|name| *name != LISTED_REPLICAS).collect();
        let entries = names.into_iter().filter(|name| {
            let value = self.0.get(*name);
            value != current.kafka_config.get(*name) || value.is_some_and(|value| cold::turns_on(name, value))
        });
        let fields = settings.chain(entries.map(|name| format!("kafka_config.{name}"))).collect();
        (desired.into_wire(self.0), fields)
    }

    fn change(&mut self, ConfigChange { name, operation, value }: ConfigChange<'_>) -> Result<(), String> {
        let definition = || ConfigDefinition::of(name);
        let value = match operation {
            ConfigOperation::Set => definition()?.check(value)?,
            // Any name is accepted, as in Kafka: MirrorMaker deletes every key that has its default in the source.
            ConfigOperation::Delete => {
                if definition().is_ok() && !self.is_inherited(name) {
                    self.0.remove(name);
                }
                return Ok(());
            }
            _ if definition()?.config_type() != ConfigType::List => {
                return Err(format!("{name} is not a list; set it instead"));
            }
            ConfigOperation::Append => definition()?.check(&format!("{},{value}", text(&self.0, name)))?,
            ConfigOperation::Subtract => {
                let remaining =
                    items(text(&self.0, name)).filter(|item| items(value).all(|gone| gone != *item));
                remaining.collect::<Vec<_>>().join(",")
            }
        };
        self.0.remove(&marker(name));
        self.0.insert(name.to_owned(), value);
        Ok(())
    }

    fn mapped(&self) -> MappedSettings {
        let policy = Policy::recorded(&self.0);
        let count = |name: &str| u64::try_from(number(&self.0, name)).ok();
        // In a queue's settings, 0 is no limit.
        let limit = |name: &str| count(name).filter(|_| policy.deletes).map(|limit| limit.max(1));
        let times = count(DELETE_RETENTION_MS).zip(count(MIN_COMPACTION_LAG_MS));
        MappedSettings {
            max_age_ms: limit(RETENTION_MS),
            max_bytes: limit(RETENTION_BYTES),
            compaction: times.filter(|_| policy.compacts),
        }
    }
}

/// The settings that a configuration decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MappedSettings {
    max_age_ms: Option<u64>,
    max_bytes: Option<u64>,
    /// How long tombstones stay, and how long every message does.
    compaction: Option<(u64, u64)>,
}

impl MappedSettings {
    fn of(settings: &Settings) -> Self {
        Self {
            max_age_ms: settings.max_age_ms,
            max_bytes: settings.max_bytes.map(|bytes| bytes.clamp(1, i64::MAX.unsigned_abs())),
            compaction: settings.compaction.as_ref().map(|times| (times.tombstone_ms, times.min_lag_ms)),
        }
    }

    fn into_wire(self, kafka_config: BTreeMap<String, String>) -> QueueSettings {
        let compaction = self
            .compaction
            .map(|(tombstone_ms, min_lag_ms)| Compaction { tombstone_ms: Some(tombstone_ms), min_lag_ms });
        QueueSettings {
            max_age_ms: self.max_age_ms.unwrap_or_default(),
            max_bytes: self.max_bytes.unwrap_or_default(),
            compaction,
            kafka_config,
            ..QueueSettings::default()
        }
    }
}

impl Policy {
    fn recorded(config: &BTreeMap<String, String>) -> Self {
        let has = |policy: &str| items(text(config, CLEANUP_POLICY)).any(|item| item == policy);
        Self { compacts: has("compact"), deletes: has("delete") }
    }

    fn in_effect(settings: &Settings) -> Self {
        let (recorded, compacts) = (Self::recorded(&settings.kafka_config), settings.compaction.is_some());
        // Without limits, only the record tells `compact` from `compact,delete`.
        let deletes = if recorded.compacts == compacts { recorded.deletes } else { !compacts };
        Self { compacts, deletes: deletes || settings.max_age_ms.or(settings.max_bytes).is_some() }
    }

    const fn text(self) -> &'static str {
        match (self.compacts, self.deletes) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, true) => "delete",
            (false, false) => "",
        }
    }
}

/// Whether a queue is made as Kafka clients make topics. The cluster's defaults leave all others alone.
pub(super) fn inherits_defaults(settings: &Settings) -> bool {
    settings.murmur2 && settings.retention == broker::Retention::Limits
}

fn marker(name: &str) -> String {
    format!("{INHERITED}{name}")
}

/// Returns a value, or its default.
fn text<'a>(config: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    match config.get(name) {
        Some(value) => value,
        None => ConfigDefinition::of(name).map_or("", |definition| definition.default),
    }
}

fn number(config: &BTreeMap<String, String>, name: &str) -> i64 {
    text(config, name).parse().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::ActiveSegment;
    use skein_node_service_base::settings;

    use super::{ConfigOperation::*, *};

    const WEEK_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

    fn set<'a>(name: &'a str, value: &'a str) -> ConfigChange<'a> {
        ConfigChange { name, operation: Set, value }
    }

    fn created(changes: &[ConfigChange<'_>]) -> Settings {
        created_in(&ClusterConfig::default(), changes)
    }

    fn created_in(cluster: &ClusterConfig, changes: &[ConfigChange<'_>]) -> Settings {
        let overrides = ConfigOverrides::default().changed(changes, cluster).unwrap();
        settings::check("t", overrides.into_settings(2)).unwrap()
    }

    fn altered(current: &Settings, change: ConfigChange<'_>) -> Settings {
        altered_in(&ClusterConfig::default(), current, &[change])
    }

    fn altered_in(cluster: &ClusterConfig, current: &Settings, changes: &[ConfigChange<'_>]) -> Settings {
        let (given, fields) =
            ConfigOverrides::of(current).changed(changes, cluster).unwrap().into_update(current);
        if fields.is_empty() {
            current.clone()
        } else {
            settings::update("t", current, &given, &fields).unwrap()
        }
    }

    #[test]
    fn a_topic_follows_the_cluster_wherever_it_has_no_value_of_its_own() {
        let retaining = |ms: &str| ClusterConfig::from([("log.retention.ms", ms)]);
        let unset = ConfigChange { operation: Delete, ..set(RETENTION_MS, "") };
        let (first, second) = (retaining("1000"), retaining("2000"));
        let topic = created_in(&first, &[]);
        assert!(topic.max_age_ms == Some(1_000) && ConfigOverrides::of(&topic).is_inherited(RETENTION_MS));
        assert_eq!(altered_in(&second, &topic, &[]).max_age_ms, Some(2_000));
        assert_eq!(altered_in(&first, &topic, &[unset]), topic);

        let own = altered_in(&first, &topic, &[set(RETENTION_MS, "1000")]);
        assert_eq!(altered_in(&second, &own, &[]), own);
        assert_eq!(altered_in(&second, &own, &[unset]).max_age_ms, Some(2_000));
        let native = Settings { max_age_ms: Some(5), ..topic.clone() };
        assert_eq!(altered_in(&second, &native, &[]).max_age_ms, Some(5));

        let removed = retaining(&first.change("log.retention.ms", None).unwrap());
        assert_eq!(altered_in(&removed, &topic, &[]), created(&[]));
        let elsewhere = retaining(&second.change("log.retention.ms", None).unwrap());
        for cluster in [ClusterConfig::default(), elsewhere] {
            assert_eq!(altered_in(&cluster, &topic, &[unset]), topic, "it was restored into another cluster");
        }
    }

    #[test]
    fn a_cold_topic_inherits_all_defaults_but_compaction() {
        let cluster = ClusterConfig::from([("log.cleanup.policy", "compact"), ("log.retention.ms", "1000")]);
        let turn_on = [set(REMOTE_STORAGE, "true")];
        for changes in [&turn_on[..0], &turn_on[..]] {
            let topic = altered_in(&cluster, &created(&turn_on), changes);
            assert!(topic.has_cold_retention() && topic.compaction.is_none());
            assert_eq!(topic.max_age_ms, Some(1_000));
        }
        assert!(altered_in(&cluster, &created(&[]), &[]).compaction.is_some());
    }

    #[test]
    fn a_topic_without_configuration_has_the_defaults_of_kafka() {
        let topic = created(&[]);
        assert_eq!((topic.max_age_ms, topic.max_bytes, topic.murmur2), (Some(WEEK_MS), None, true));
        assert_eq!(ConfigOverrides::of(&topic), ConfigOverrides::default());
        let expected = TopicConfig {
            max_message_bytes: 1_048_588,
            max_decompressed_bytes: 2_147_483_639,
            compression: None,
            is_log_append_time: false,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: 3_600_000,
            may_delete: true,
        };
        assert_eq!(TopicConfig::of(&topic), expected);
    }

    #[test]
    fn limits_apply_only_while_the_policy_deletes() {
        let forever = i64::MAX.to_string();
        let topic = created(&[
            set(CLEANUP_POLICY, "compact"),
            set(RETENTION_MS, &forever),
            set(RETENTION_BYTES, "0"),
        ]);
        assert_eq!((topic.max_age_ms, topic.max_bytes), (None, None));
        assert!(topic.compaction.is_some() && !TopicConfig::of(&topic).may_delete);

        let both = altered(&topic, ConfigChange { operation: Append, ..set(CLEANUP_POLICY, "delete") });
        assert_eq!((both.max_age_ms, both.max_bytes), (Some(i64::MAX.unsigned_abs()), Some(1)));
        assert_eq!(ConfigOverrides::of(&both).0, both.kafka_config);
        assert_eq!(both.kafka_config[CLEANUP_POLICY], "compact,delete");

        let plain = altered(&both, ConfigChange { operation: Subtract, ..set(CLEANUP_POLICY, "compact") });
        let plain = altered(&plain, ConfigChange { operation: Delete, ..set(RETENTION_MS, "") });
        assert_eq!((plain.compaction.is_some(), plain.max_age_ms), (false, Some(WEEK_MS)));
    }

    #[test]
    fn native_changes_show_and_outlast_changes_of_other_configurations() {
        // Dropping compaction must not bring Kafka's week back.
        let topic = Settings { compaction: None, ..created(&[set(CLEANUP_POLICY, "compact")]) };
        let shown = ConfigOverrides::of(&topic);
        assert_eq!((shown.get(CLEANUP_POLICY), shown.get(RETENTION_MS)), (Some("delete"), Some("-1")));
        assert_eq!(altered(&topic, set("flush.ms", "1")).max_age_ms, None);

        let topic = Settings { max_age_ms: Some(5), ..created(&[set(CLEANUP_POLICY, "compact")]) };
        let shown = ConfigOverrides::of(&topic);
        assert_eq!((shown.get(CLEANUP_POLICY), shown.get(RETENTION_MS)), (Some("compact,delete"), Some("5")));

        let (_, fields) = ConfigOverrides::default().into_update(&Settings::default());
        assert_eq!(fields, Vec::<String>::new(), "a work queue stays one");
    }

    #[test]
    fn the_active_segment_has_the_described_defaults_and_follows_the_configuration() {
        let compact = set(CLEANUP_POLICY, "compact");
        let segment = |changes: &[ConfigChange<'_>]| {
            ActiveSegment::for_compaction(&created(changes)).map(|segment| (segment.bytes, segment.age_ms))
        };
        let default = |name: &str| number(&BTreeMap::new(), name).unsigned_abs();
        assert_eq!(segment(&[compact]), Some((default("segment.bytes"), default("segment.ms"))));
        assert_eq!(segment(&[compact, set("segment.bytes", "99"), set("segment.ms", "7")]), Some((99, 7)));
        let others = [compact, set("internal.segment.bytes", "98"), set(MAX_COMPACTION_LAG_MS, "6")];
        assert_eq!(segment(&others), Some((98, 6)));
        assert_eq!(segment(&[]), None);
    }

    #[test]
    fn any_name_can_be_deleted_and_those_of_kafka_3_show_only_where_they_are_set() {
        let delete = |name| ConfigChange { operation: Delete, ..set(name, "") };
        let changes = [
            delete("confluent.tier.enable"),
            set(RETENTION_MS, "-1"),
            set("message.format.version", "2.8-IV1"),
        ];
        let topic = ConfigOverrides::of(&created(&changes));
        assert_eq!((topic.get(RETENTION_MS), topic.0.len()), (Some("-1"), 2));
        let is_described = |name: &str| topic.described().any(|definition| definition.name == name);
        assert!(is_described("message.format.version") && !is_described("message.downconversion.enable"));
    }

    #[test]
    fn wrong_changes_are_invalid_configurations() {
        let lags = [set(MIN_COMPACTION_LAG_MS, "2"), set(MAX_COMPACTION_LAG_MS, "1")];
        let no_list = [ConfigChange { operation: Append, ..set(RETENTION_MS, "1") }];
        for changes in [&lags[..], &no_list[..], &[set("colour", "red")][..]] {
            let refused = ConfigOverrides::default().changed(changes, &ClusterConfig::default());
            assert!(
                matches!(refused, Err(TopicError::Refused(ResponseError::InvalidConfig, _))),
                "{refused:?}"
            );
        }
    }
}
