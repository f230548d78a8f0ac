//! The settings that need feature level 4 or 5. [`QueueSettings`](super::QueueSettings) cannot get further fields.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use skein_proto::{broker, features::FeatureLevel, limits::TOMBSTONE_MS_DEFAULT, partitions::KeyHash};

use super::long_ms;

/// The route for a queue's dead messages. The topic need not exist yet, and may lead back to the same queue.
///
/// ```
/// # use skein_client::DeadLetterRoute;
/// let route = DeadLetterRoute::new("dead").key("orders").hold_unroutable();
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterRoute {
    /// The topic. If it is empty, a dead letter goes to the queue that its key names.
    pub topic: String,
    /// The key that dead letters get; `None` if they keep their keys.
    pub key: Option<Bytes>,
    /// Whether unroutable dead letters are retained until the route leads to a queue. Otherwise they are dropped.
    pub hold_unroutable: bool,
}

/// How a queue drops messages that a newer one with the same key has replaced. Only with
/// [`Retention::Limits`](super::Retention::Limits).
///
/// ```
/// # use std::time::Duration;
/// # use skein_client::Compaction;
/// let compaction = Compaction::new().min_lag(Duration::from_secs(60));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compaction {
    /// How long a tombstone is retained after compaction has first seen it. Default: a day.
    pub tombstone_retention: Duration,
    /// The minimum time for which every message is retained. Default: zero.
    pub min_lag: Duration,
}

/// The extra settings that a call specifies. An outer `None` leaves a setting out; an inner `None` is its default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExtraSettings {
    pub(crate) dead_letter_route: Option<Option<DeadLetterRoute>>,
    pub(crate) priority_max: Option<Option<u8>>,
    pub(crate) limits_spare_leased: Option<bool>,
    pub(crate) compaction: Option<Option<Compaction>>,
    pub(crate) partitioner: KeyHash,
    pub(crate) kafka_config: BTreeMap<String, Option<String>>,
    /// Whether existing `kafka_config` entries that are not named here are removed.
    pub(crate) replaces_kafka_config: bool,
}

impl Compaction {
    /// Creates the defaults.
    #[must_use]
    pub const fn new() -> Self {
        Self { tombstone_retention: Duration::from_millis(TOMBSTONE_MS_DEFAULT), min_lag: Duration::ZERO }
    }

    /// Sets how long a tombstone is retained, so that readers learn of the deletion.
    #[must_use]
    pub const fn tombstone_retention(self, tombstone_retention: Duration) -> Self {
        Self { tombstone_retention, ..self }
    }

    /// Sets the minimum time for which every message is retained.
    #[must_use]
    pub const fn min_lag(self, min_lag: Duration) -> Self {
        Self { min_lag, ..self }
    }
}

impl Default for Compaction {
    fn default() -> Self {
        Self::new()
    }
}

impl DeadLetterRoute {
    /// Routes dead letters through this topic, by their own keys.
    #[must_use]
    pub fn new(topic: impl Into<String>) -> Self {
        Self { topic: topic.into(), key: None, hold_unroutable: false }
    }

    /// Gives dead letters this key.
    #[must_use]
    pub fn key(self, key: impl Into<Bytes>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Retains unroutable dead letters until the route leads to a queue.
    #[must_use]
    pub fn hold_unroutable(self) -> Self {
        Self { hold_unroutable: true, ..self }
    }
}

impl ExtraSettings {
    /// Returns the feature level that these settings need, and their names for the error if the cluster is below it.
    pub(crate) fn level(&self) -> Option<(FeatureLevel, &'static str)> {
        let names_config = self.replaces_kafka_config || !self.kafka_config.is_empty();
        if self.compaction.is_some() || self.partitioner != KeyHash::Jump || names_config {
            return Some((FeatureLevel::KAFKA, "compaction, partitioner and kafka_config"));
        }
        (!self.is_empty())
            .then_some((FeatureLevel::AMQP, "dead-letter routes, priority_max and limits_spare_leased"))
    }

    /// Sets or removes the entry of a local limit. Setting one turns cold retention on.
    pub(crate) fn set_local_limit(&mut self, unit: &str, limit: Option<u128>) {
        let value = limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX).to_string());
        self.kafka_config.insert(format!("local.retention.{unit}"), value);
        if limit.is_some() {
            self.kafka_config.insert("remote.storage.enable".to_owned(), Some("true".to_owned()));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Sets the named settings, and returns the names of their fields.
    pub(crate) fn add_to(self, wire: &mut broker::QueueSettings) -> Vec<String> {
        let named = [
            ("dead_letter_route", self.dead_letter_route.is_some()),
            ("priority_max", self.priority_max.is_some()),
            ("limits_spare_leased", self.limits_spare_leased.is_some()),
            ("compaction", self.compaction.is_some()),
            ("kafka_config", self.replaces_kafka_config),
        ];
        wire.dead_letter_route = self.dead_letter_route.flatten().map(Into::into);
        wire.priority_max = self.priority_max.flatten().map(u32::from);
        wire.limits_spare_leased = self.limits_spare_leased.unwrap_or_default();
        wire.compaction = self.compaction.flatten().map(Into::into);
        if self.partitioner == KeyHash::Murmur2 {
            wire.partitioner = broker::Partitioner::Murmur2.into();
        }
        let named = named.into_iter().filter(|(_, is_named)| *is_named).map(|(field, _)| field.to_owned());
        let fields =
            named.chain(self.kafka_config.keys().map(|name| format!("kafka_config.{name}"))).collect();
        wire.kafka_config =
            self.kafka_config.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        fields
    }
}

impl From<Compaction> for broker::Compaction {
    fn from(Compaction { tombstone_retention, min_lag }: Compaction) -> Self {
        Self { tombstone_ms: Some(long_ms(Some(tombstone_retention))), min_lag_ms: long_ms(Some(min_lag)) }
    }
}

impl From<broker::Compaction> for Compaction {
    fn from(broker::Compaction { tombstone_ms, min_lag_ms }: broker::Compaction) -> Self {
        let tombstone_retention = Duration::from_millis(tombstone_ms.unwrap_or(TOMBSTONE_MS_DEFAULT));
        Self { tombstone_retention, min_lag: Duration::from_millis(min_lag_ms) }
    }
}

impl From<DeadLetterRoute> for broker::DeadLetterRoute {
    fn from(DeadLetterRoute { topic, key, hold_unroutable }: DeadLetterRoute) -> Self {
        Self { topic, key, hold_unroutable }
    }
}

impl From<broker::DeadLetterRoute> for DeadLetterRoute {
    fn from(broker::DeadLetterRoute { topic, key, hold_unroutable }: broker::DeadLetterRoute) -> Self {
        Self { topic, key, hold_unroutable }
    }
}
