//! The settings of a queue that need feature level 4 or 5, as arguments, and how they and its declaration are shown.

use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use skein_client::{
    Compaction, CreateOptions, DeadLetterRoute, KeyHash, Queue, QueueDeclaration, QueueUpdate,
};

use crate::{
    args, arguments,
    output::{bytes_value, span},
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct ExtraArgs {
    /// Route dead messages through this topic; with '', to the queue that their key names.
    #[arg(long, value_name = "TOPIC", conflicts_with = "dead_letter_queue")]
    pub(super) dead_letter_route: Option<String>,
    /// With --dead-letter-route: the key that dead letters get [default: they keep theirs]
    #[arg(long, value_name = "KEY", requires = "dead_letter_route")]
    pub(super) dead_letter_key: Option<String>,
    /// With --dead-letter-route: keep unroutable dead letters, rather than drop them.
    #[arg(long, requires = "dead_letter_route")]
    pub(super) hold_unroutable: bool,
    /// The highest priority to distinguish, up to 255; higher ones count as this, and 0 turns priorities off [default:
    /// 9, and higher ones are refused]
    #[arg(long, value_name = "PRIORITY")]
    pub(super) priority_max: Option<u8>,
    /// Exempt messages leased to consumers of the group default from --max-messages and --max-bytes.
    #[arg(long)]
    pub(super) limits_spare_leased: bool,
    /// Keep only the newest message of each key; requires --retention limits.
    #[arg(long)]
    pub(super) compaction: bool,
    /// With --compaction: how long a tombstone stays [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = args::duration, requires = "compaction")]
    pub(super) tombstone_retention: Option<Duration>,
    /// With --compaction: how long every message stays at least [default: 0s]
    #[arg(long, value_name = "TIME", value_parser = args::duration, requires = "compaction")]
    pub(super) compaction_lag: Option<Duration>,
    /// Move older messages from the disks to the archive, where they can still be read; requires --retention limits.
    #[arg(long, value_name = "TIME", value_parser = args::duration)]
    pub(super) local_max_age: Option<Duration>,
    /// Like --local-max-age, for all but this much of each partition's newest messages.
    #[arg(long, value_name = "SIZE", value_parser = args::size)]
    pub(super) local_max_bytes: Option<u64>,
    /// Configuration for Kafka clients, such as max.message.bytes=2000000; may be repeated. Retention and compaction
    /// also need their own options, which take precedence.
    #[arg(long, value_name = "NAME=VALUE", value_parser = args::header)]
    pub(super) kafka_config: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum PartitionerArg {
    /// Keys keep their order when partitions are added.
    #[default]
    Jump,
    /// As in Kafka's Java client.
    Murmur2,
}

impl From<PartitionerArg> for KeyHash {
    fn from(arg: PartitionerArg) -> Self {
        match arg {
            PartitionerArg::Jump => Self::Jump,
            PartitionerArg::Murmur2 => Self::Murmur2,
        }
    }
}

impl ExtraArgs {
    pub(super) fn add_to_options(&self, options: CreateOptions) -> CreateOptions {
        let options = self.route().into_iter().fold(options, CreateOptions::dead_letter_route);
        let options = self.priority_max.into_iter().fold(options, CreateOptions::priority_max);
        let options = self.compaction().into_iter().fold(options, CreateOptions::compaction);
        let options = self
            .kafka_config
            .iter()
            .fold(options, |options, (name, value)| options.kafka_config(name, value));
        let options = self.local_max_age.into_iter().fold(options, CreateOptions::local_max_age);
        let options = self.local_max_bytes.into_iter().fold(options, CreateOptions::local_max_bytes);
        if self.limits_spare_leased { options.limits_spare_leased() } else { options }
    }

    pub(super) fn add_to_update(&self, update: QueueUpdate) -> QueueUpdate {
        let update = self.route().map(Some).into_iter().fold(update, QueueUpdate::dead_letter_route);
        let update = self.priority_max.map(Some).into_iter().fold(update, QueueUpdate::priority_max);
        let update = self.compaction().map(Some).into_iter().fold(update, QueueUpdate::compaction);
        let entries = self.kafka_config.iter().cloned();
        let update = entries.fold(update, |update, (name, value)| update.kafka_config(name, Some(value)));
        let update = self.local_max_age.map(Some).into_iter().fold(update, QueueUpdate::local_max_age);
        let update = self.local_max_bytes.map(Some).into_iter().fold(update, QueueUpdate::local_max_bytes);
        if self.limits_spare_leased { update.limits_spare_leased(true) } else { update }
    }

    pub(super) fn compaction(&self) -> Option<Compaction> {
        let compaction =
            self.tombstone_retention.into_iter().fold(Compaction::new(), Compaction::tombstone_retention);
        self.compaction.then_some(compaction.min_lag(self.compaction_lag.unwrap_or_default()))
    }

    /// Replaces the entries of `kafka_config` that the options of local limits stand for.
    pub(super) fn with_local_limits(mut self) -> Self {
        let turns_on = |(name, value): &(String, String)| name == "remote.storage.enable" && value == "true";
        let has_limit = |of: &Self| of.local_max_age.is_some() || of.local_max_bytes.is_some();
        if has_limit(&self) || self.kafka_config.iter().any(turns_on) {
            let mut take = |wanted: &str| {
                let limit =
                    self.kafka_config.iter().rfind(|(name, _)| name == wanted)?.1.parse::<u64>().ok()?;
                self.kafka_config.retain(|(name, _)| name != wanted);
                Some(limit)
            };
            let (age_ms, bytes) = (take("local.retention.ms"), take("local.retention.bytes"));
            self.local_max_age = self.local_max_age.or(age_ms.map(Duration::from_millis));
            self.local_max_bytes = self.local_max_bytes.or(bytes);
        }
        if has_limit(&self) {
            self.kafka_config.retain(|entry| !turns_on(entry));
        }
        self
    }

    fn route(&self) -> Option<DeadLetterRoute> {
        let mut route = DeadLetterRoute::new(self.dead_letter_route.clone()?);
        (route.key, route.hold_unroutable) =
            (self.dead_letter_key.clone().map(Into::into), self.hold_unroutable);
        Some(route)
    }
}

/// Returns the names and values of the queue's extra settings and declaration, for people.
pub(super) fn extra_text(queue: &Queue) -> Vec<Vec<String>> {
    let route = queue.dead_letter_route.as_ref().map(|route| {
        let key = route.key.as_ref().map(|key| format!(", key {}", bytes_value(key))).unwrap_or_default();
        let holds = if route.hold_unroutable { ", holds what is unroutable" } else { "" };
        format!("topic {}{key}{holds}", json!(route.topic))
    });
    let declared = queue.declaration.as_ref().map(|declaration| {
        let QueueDeclaration { durable, exclusive, auto_delete, .. } = *declaration;
        let flags = [
            ("durable", durable),
            ("transient", !durable),
            ("exclusive", exclusive),
            ("auto-delete", auto_delete),
        ];
        arguments::declaration_text(&flags, &declaration.arguments)
    });
    let compaction = queue.compaction.map(|times| {
        format!("tombstones stay {}, lag {}", span(times.tombstone_retention), span(times.min_lag))
    });
    let kafka_config = queue.kafka_config.clone().into_iter().collect();
    let local = ExtraArgs { kafka_config, ..ExtraArgs::default() }.with_local_limits();
    let kafka_config: Vec<_> =
        local.kafka_config.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let rows = [
        ("dead-letter route", route),
        ("priority max", queue.priority_max.map(|priority| priority.to_string())),
        ("limits spare leased", queue.limits_spare_leased.then(|| "yes".to_owned())),
        ("compaction", compaction),
        ("local max age", local.local_max_age.map(span)),
        ("local max bytes", local.local_max_bytes.map(|bytes| bytes.to_string())),
        ("cold bytes", (queue.cold_bytes > 0).then(|| queue.cold_bytes.to_string())),
        ("partitioner", (queue.partitioner != KeyHash::Jump).then(|| partitioner_name(queue).to_owned())),
        ("kafka config", (!kafka_config.is_empty()).then(|| kafka_config.join(" "))),
        ("declared", declared),
    ];
    rows.into_iter().filter_map(|(name, value)| Some(vec![name.to_owned(), value?])).collect()
}

/// Adds the queue's extra settings and declaration to a JSON object.
pub(super) fn add_extra(value: &mut Value, queue: &Queue) {
    let route = queue.dead_letter_route.as_ref().map(|DeadLetterRoute { topic, key, hold_unroutable, .. }| {
        json!({ "topic": topic, "key": key.as_deref().map(bytes_value), "hold_unroutable": hold_unroutable })
    });
    let declaration = queue.declaration.as_ref().map(|declaration| {
        let QueueDeclaration { durable, exclusive, auto_delete, .. } = *declaration;
        let arguments = arguments::to_json(&declaration.arguments);
        json!({ "durable": durable, "exclusive": exclusive, "auto_delete": auto_delete, "arguments": arguments })
    });
    value["dead_letter_route"] = json!(route);
    value["priority_max"] = json!(queue.priority_max);
    value["limits_spare_leased"] = json!(queue.limits_spare_leased);
    value["declaration"] = json!(declaration);
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let compaction = queue.compaction.map(
        |times| json!({ "tombstone_ms": ms(times.tombstone_retention), "min_lag_ms": ms(times.min_lag) }),
    );
    value["compaction"] = json!(compaction);
    value["partitioner"] = json!(partitioner_name(queue));
    value["kafka_config"] = json!(queue.kafka_config);
    if queue.cold_bytes > 0 {
        value["cold_bytes"] = json!(queue.cold_bytes);
    }
}

fn partitioner_name(queue: &Queue) -> &'static str {
    if queue.partitioner == KeyHash::Murmur2 { "murmur2" } else { "jump" }
}
