//! The configurations of brokers that take effect, and are set for all brokers at once: the defaults of topics, the
//! retention of offsets, and the longest transaction.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::{Access, Settings};

use super::{
    ConfigDefinition, INHERITED, TOPIC_CONFIGS,
    broker::{COARSE_DEFAULTS, OFFSETS_RETENTION, TRANSACTION_TIMEOUT, cluster_defaults, storage_key},
};
use crate::{Error, errors};

/// Stored before a value that was removed. A topic loses only that value: one that has inherited its retention in
/// another cluster, and was restored here, must keep it.
const REMOVED: &str = "removed ";

/// The stored values, by their names for brokers.
#[derive(Debug, Clone, Default, Hash)]
pub struct ClusterConfig(Arc<BTreeMap<String, String>>);

/// The cluster's default for a topic configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicDefault {
    /// Kafka's own default applies. These values were set before, one for each unit at most.
    Unset(Vec<String>),
    /// The value, as a topic has it.
    Value(String),
}

impl ClusterConfig {
    /// Reads the values that a catalog has.
    pub fn of(access: &Access) -> Self {
        Self(access.group_config(&storage_key("")).cloned().unwrap_or_default())
    }

    /// Returns all that can be set, each with its name for brokers.
    pub fn definitions() -> impl Iterator<Item = (&'static str, &'static ConfigDefinition)> {
        cluster_defaults()
    }

    /// Whether this name gives a default in another unit than topics have it.
    pub fn is_coarse(name: &str) -> bool {
        COARSE_DEFAULTS.iter().any(|(definition, ..)| definition.name == name)
    }

    /// Returns the value of this name, if one is set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.starts_with(REMOVED))
    }

    /// Returns what to store in order to set a value, or to remove it; `None` if nothing changes.
    pub fn change(&self, name: &str, value: Option<&str>) -> Option<String> {
        match (self.get(name), value) {
            (Some(current), None) => Some(format!("{REMOVED}{current}")),
            (current, value) => value.filter(|value| current != Some(value)).map(str::to_owned),
        }
    }

    /// Refuses a change of a queue that takes an inherited value away, since the queue would inherit it again.
    pub fn check_change(&self, before: &Settings, after: &Settings) -> Result<(), Error> {
        let inherited = before.kafka_config.keys().filter_map(|marker| marker.strip_prefix(INHERITED));
        let mut removed = inherited.filter(|name| !after.kafka_config.contains_key(*name));
        let has_default = |name: &&str| {
            ConfigDefinition::of(name)
                .is_ok_and(|of| matches!(self.topic_default(of), TopicDefault::Value(_)))
        };
        removed.find(has_default).map_or(Ok(()), |name| {
            Err(errors::invalid_setting(format!(
                "kafka_config: {name} follows the cluster's default, and cannot be removed; give it a value, or \
                 export the definitions again"
            )))
        })
    }

    /// Whether any default of topics was ever set.
    pub fn has_topic_defaults(&self) -> bool {
        TOPIC_CONFIGS
            .iter()
            .any(|definition| self.topic_default(definition) != TopicDefault::Unset(Vec::new()))
    }

    /// Returns the default of a topic's configuration.
    pub fn topic_default(&self, definition: &ConfigDefinition) -> TopicDefault {
        let coarse = COARSE_DEFAULTS.iter().filter(|(_, of_topic, _)| *of_topic == definition.name);
        let names = definition.broker_name.map(|name| (name, None)).into_iter();
        let mut removed = Vec::new();
        for (name, unit_ms) in names.chain(coarse.map(|(coarse, _, unit_ms)| (coarse.name, Some(*unit_ms)))) {
            let Some(stored) = self.0.get(name) else { continue };
            let value = stored.strip_prefix(REMOVED).unwrap_or(stored);
            // -1 is no limit, in any unit.
            let in_ms =
                |unit_ms: i64| value.parse::<i64>().map_or(-1, |count| (count * unit_ms).max(-1)).to_string();
            let value = unit_ms.map_or_else(|| value.to_owned(), in_ms);
            if !stored.starts_with(REMOVED) {
                return TopicDefault::Value(value);
            }
            removed.push(value);
        }
        TopicDefault::Unset(removed)
    }

    /// Returns how long the offsets of a group without members are kept.
    pub fn offset_retention(&self) -> Duration {
        Duration::from_secs(60 * u64::from(self.number(&OFFSETS_RETENTION)))
    }

    /// Returns the longest timeout that a transactional producer may ask for.
    pub fn transaction_timeout_max_ms(&self) -> u32 {
        self.number(&TRANSACTION_TIMEOUT)
    }

    fn number(&self, definition: &ConfigDefinition) -> u32 {
        // Values are checked before they are stored.
        self.get(definition.name).unwrap_or(definition.default).parse().unwrap_or(u32::MAX)
    }
}

impl<const N: usize> From<[(&str, &str); N]> for ClusterConfig {
    fn from(values: [(&str, &str); N]) -> Self {
        Self(Arc::new(values.map(|(name, value)| (name.to_owned(), value.to_owned())).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::RETENTION_MS, *};

    #[test]
    fn the_smallest_unit_of_retention_takes_precedence() {
        let retention =
            |config: ClusterConfig| config.topic_default(ConfigDefinition::of(RETENTION_MS).unwrap());
        let value = |ms: &str| TopicDefault::Value(ms.to_owned());
        let (hours, minutes) = (("log.retention.hours", "720"), ("log.retention.minutes", "2"));
        assert_eq!(retention([hours].into()), value("2592000000"));
        assert_eq!(retention([hours, minutes].into()), value("120000"));
        assert_eq!(retention([hours, minutes, ("log.retention.ms", "5")].into()), value("5"));
        assert_eq!(
            retention([("log.retention.hours", "-1"), ("log.retention.ms", "removed 5")].into()),
            value("-1")
        );
        assert_eq!(
            retention([("log.retention.hours", "removed 1")].into()),
            TopicDefault::Unset(vec!["3600000".to_owned()])
        );
        assert_eq!(retention([("log.roll.hours", "1")].into()), TopicDefault::Unset(Vec::new()));
    }

    #[test]
    fn only_a_value_that_was_set_is_recorded_as_removed() {
        let config = ClusterConfig::from([("log.retention.ms", "5"), ("log.roll.ms", "removed 5")]);
        let removals =
            ["log.retention.ms", "log.roll.ms", "message.max.bytes"].map(|name| config.change(name, None));
        assert_eq!(removals, [Some("removed 5".to_owned()), None, None]);
        assert_eq!(config.change("log.retention.ms", Some("5")), None);
    }
}
