//! Checks and merges the queue settings that clients write, and returns settings to them.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_node_core::broker::{Backoff, Compaction, DeadLetterRoute, Overflow, Retention, Settings};
use skein_proto::{
    features::FeatureLevel,
    limits::{self, LOWER_PRIORITY_PERCENT_MAX, NAME_BYTES_MAX, PARTITIONS_MAX, PARTITIONS_RESERVED},
    names, partitions,
    schema::node::{
        Compaction as CompactionTimes, DeadLetterRoute as Route, Overflow as OverflowChoice, Partitioner,
        QueueSettings, Retention as RetentionChoice,
    },
};

use crate::{
    Error,
    durations::{DURATION_MS_MAX, check_duration},
    errors,
    kafka_config::{
        INHERITED, LISTED_REPLICAS, check_kafka_config, cold, effect::in_effect, needs_segments_level,
    },
    resolver,
};

/// The shortest lease. Anything shorter expires on its way to the consumer.
const LEASE_MS_MIN: u32 = 100;

/// The shortest time that a queue must be unused before it is deleted. A failover takes less.
const EXPIRES_MS_MIN: u64 = 5_000;

/// The shortest time that messages are parked: leaders look once a second.
const PARK_MS_MIN: u64 = 1_000;

/// The longest time for which message ids are remembered.
const DEDUP_WINDOW_MS_MAX: u64 = 60 * 60 * 1_000;

/// The largest factor by which a redelivery delay grows.
const MULTIPLIER_MAX: u32 = 100;

/// The longest time that Kafka's configurations can name.
const KAFKA_MS_MAX: u64 = i64::MAX.unsigned_abs();

/// In `update_fields`, this and a name stand for one entry of `kafka_config`.
const KAFKA_CONFIG_ENTRY: &str = "kafka_config.";

/// Calls a macro with each setting's field, so that none is forgotten.
macro_rules! with_each_setting {
    ($with:ident) => {
        $with!(
            max_deliveries,
            dead_letter_queue,
            lease_ms,
            redelivery_delay_ms,
            redelivery_delay_max_ms,
            redelivery_delay_multiplier,
            retention,
            max_age_ms,
            max_messages,
            max_bytes,
            overflow,
            message_ttl_ms,
            single_active_consumer,
            expires_ms,
            lower_priority_percent,
            order_by_key,
            dedup_window_ms,
            partitions,
            park_ms,
            drop_exhausted,
            dead_letter_route,
            priority_max,
            limits_spare_leased,
            compaction,
            partitioner,
            kafka_config
        )
    };
}

/// Checks the settings of a queue, and fills in the defaults of those that are not given.
pub fn check(queue: &str, given: QueueSettings) -> Result<Settings, Error> {
    let default = Settings::default();
    let retention = retention(&given)?;
    let settings = Settings {
        max_deliveries: or_default(given.max_deliveries, default.max_deliveries),
        lease_ms: check_lease(given.lease_ms, default.lease_ms)?,
        redelivery: check_redelivery(&given, default.redelivery)?,
        retention,
        max_age_ms: check_max_age(&given)?,
        max_messages: some(given.max_messages),
        max_bytes: some(given.max_bytes),
        overflow: overflow(&given, retention)?,
        message_ttl_ms: check_span("message_ttl_ms", given.message_ttl_ms)?,
        single_active_consumer: given.single_active_consumer,
        expires_ms: check_expiry(given.expires_ms)?,
        lower_priority_percent: check_lower_priority_percent(given.lower_priority_percent)?,
        order_by_key: given.order_by_key,
        dedup_window_ms: check_dedup_window(given.dedup_window_ms)?,
        partitions: check_partitions(queue, &given)?,
        park_ms: check_park(given.park_ms, default.park_ms)?,
        drop_exhausted: given.drop_exhausted,
        dead_letter_route: check_dead_letter_route(&given)?,
        priority_max: given.priority_max.map(check_priority_max).transpose()?,
        limits_spare_leased: given.limits_spare_leased,
        compaction: check_compaction(&given, retention)?,
        murmur2: is_murmur2(&given)?,
        kafka_config: kafka_config(&given)?,
        dead_letter_queue: check_dead_letter_queue(queue, given.dead_letter_queue)?,
        declaration: None,
    };
    if settings.max_age_ms.is_some() && settings.retention == Retention::UntilAcked {
        let message = "max_age_ms is only for retention \"limits\", which keeps messages that are acked; set that, or \
                       message_ttl_ms to give up messages that nobody takes in time";
        return Err(errors::invalid_setting(message));
    }
    if settings.overflow == Overflow::DropOldest
        && settings.retention == Retention::UntilAcked
        && settings.max_messages.or(settings.max_bytes).is_none()
    {
        let message =
            "overflow \"drop oldest\" says what happens at max_messages or max_bytes; set one of them";
        return Err(errors::invalid_setting(message));
    }
    Ok(settings)
}

/// Names the given setting that needs the highest feature level, if one needs level 4 or more.
pub fn newest_given(given: &QueueSettings) -> Option<(&'static str, FeatureLevel)> {
    let inherits = given.kafka_config.keys().any(|name| name.starts_with(INHERITED));
    let settings = [
        ("cold retention", FeatureLevel::ARCHIVE, cold::is_asked_for(&given.kafka_config)),
        ("inherited entries of kafka_config", FeatureLevel::KAFKA_DEFAULTS, inherits),
        (LISTED_REPLICAS, FeatureLevel::LISTED_REPLICAS, given.kafka_config.contains_key(LISTED_REPLICAS)),
        ("this number of partitions", FeatureLevel::MORE_PARTITIONS, given.partitions > PARTITIONS_RESERVED),
        (
            "these entries of kafka_config",
            FeatureLevel::KAFKA_SEGMENTS,
            needs_segments_level(&given.kafka_config),
        ),
        ("compaction", FeatureLevel::KAFKA, given.compaction.is_some()),
        ("partitioner", FeatureLevel::KAFKA, given.partitioner != 0),
        ("kafka_config", FeatureLevel::KAFKA, !given.kafka_config.is_empty()),
        ("dead_letter_route", FeatureLevel::AMQP, given.dead_letter_route.is_some()),
        ("priority_max", FeatureLevel::AMQP, given.priority_max.is_some()),
        ("limits_spare_leased", FeatureLevel::AMQP, given.limits_spare_leased),
    ];
    settings.into_iter().find_map(|(name, level, is_given)| is_given.then_some((name, level)))
}

/// Names a setting that needs feature level 5 or more, if an update gives it a value.
pub fn newest_updated(given: &QueueSettings, fields: &[String]) -> Option<(&'static str, FeatureLevel)> {
    let newest = newest_given(&merge(QueueSettings::default(), given, fields).ok()?);
    newest.filter(|(_, level)| *level >= FeatureLevel::KAFKA)
}

/// Returns a queue's settings, with the named ones taken over from `given`.
pub fn update(
    queue: &str,
    current: &Settings,
    given: &QueueSettings,
    fields: &[String],
) -> Result<Settings, Error> {
    let mut merged = merge(to_wire(current), given, fields)?;
    if merged.partitioner != i32::from(partitioner(current)) {
        let message =
            "partitioner cannot be changed, since keys would move to other partitions; create another queue";
        return Err(errors::invalid_setting(message));
    }
    let check_merged =
        |merged| check(queue, merged).and_then(|new| cold::check_change(current, &new).map(|()| new));
    if current.declaration.is_none() {
        return check_merged(merged);
    }
    // A declaration has wider ranges. Its values are not checked again unless they change.
    let keeps_ttl = merged.message_ttl_ms == current.message_ttl_ms.unwrap_or_default();
    let keeps_expiry = merged.expires_ms == current.expires_ms.unwrap_or_default();
    let drops_oldest = merged.overflow() == OverflowChoice::DropOldest;
    let keeps_age = merged.max_age_ms == current.max_age_ms.unwrap_or_default();
    if keeps_age {
        merged.max_age_ms = merged.max_age_ms.min(limits::DELAY_MS_MAX);
    }
    if keeps_ttl {
        merged.message_ttl_ms = 0;
    }
    if keeps_expiry {
        merged.expires_ms = 0;
    }
    if drops_oldest {
        // It needs no limit here: a policy may set one later.
        merged.overflow = OverflowChoice::RejectPublish.into();
    }
    let checked = check_merged(merged)?;
    // A limit of 0 reads as none on the wire, and needs `limits_spare_leased`.
    let limit = |field: &str, current: Option<u64>, checked_limit: Option<u64>| {
        let stays = checked.limits_spare_leased && !fields.iter().any(|named| named == field);
        if stays { current } else { checked_limit }
    };
    Ok(Settings {
        max_messages: limit("max_messages", current.max_messages, checked.max_messages),
        max_bytes: limit("max_bytes", current.max_bytes, checked.max_bytes),
        message_ttl_ms: if keeps_ttl { current.message_ttl_ms } else { checked.message_ttl_ms },
        max_age_ms: if keeps_age { current.max_age_ms } else { checked.max_age_ms },
        expires_ms: if keeps_expiry { current.expires_ms } else { checked.expires_ms },
        overflow: if drops_oldest { Overflow::DropOldest } else { checked.overflow },
        declaration: current.declaration.clone(),
        ..checked
    })
}

/// Returns `into`, with the named settings taken over from `from`.
fn merge(into: QueueSettings, from: &QueueSettings, fields: &[String]) -> Result<QueueSettings, Error> {
    if fields.is_empty() {
        let message =
            "update_fields names no setting; name each one that is to change, such as \"max_deliveries\"";
        return Err(errors::invalid_setting(message));
    }
    let mut merged = into;
    for field in fields {
        if let Some(name) = field.strip_prefix(KAFKA_CONFIG_ENTRY) {
            match from.kafka_config.get(name) {
                Some(value) => merged.kafka_config.insert(name.to_owned(), value.clone()),
                None => merged.kafka_config.remove(name),
            };
            continue;
        }
        macro_rules! take {
            ($($name:ident),*) => {
                match field.as_str() {
                    $(stringify!($name) => merged.$name = from.$name.clone(),)*
                    other => {
                        let known = [$(stringify!($name)),*].join(", ");
                        let message = format!("update_fields names {other:?}; the settings are {known}");
                        return Err(errors::invalid_setting(message));
                    }
                }
            };
        }
        with_each_setting!(take);
    }
    let names = |name: &str| fields.iter().any(|field| field == name);
    if names("retention") && !names("overflow") {
        // Each retention has its own default.
        merged.overflow = OverflowChoice::Default.into();
    }
    Ok(merged)
}

/// Says in words which existing settings differ from those that were asked for.
pub fn differences(existing: &Settings, asked: &Settings) -> String {
    let (existing, asked) = (to_wire(existing), to_wire(asked));
    let mut differences = Vec::new();
    macro_rules! compare {
        ($($name:ident),*) => {
            $(if existing.$name != asked.$name {
                differences.push(format!(
                    "{} is {:?} there, and {:?} was asked for", stringify!($name), existing.$name, asked.$name
                ));
            })*
        };
    }
    with_each_setting!(compare);
    differences.join("; ")
}

/// Returns settings as clients read them, with every value filled in.
pub fn to_wire(settings: &Settings) -> QueueSettings {
    let Backoff { delay_ms, delay_max_ms, multiplier } = settings.redelivery;
    QueueSettings {
        max_deliveries: settings.max_deliveries,
        dead_letter_queue: settings.dead_letter_queue.clone().unwrap_or_default(),
        lease_ms: settings.lease_ms,
        redelivery_delay_ms: delay_ms,
        redelivery_delay_max_ms: delay_max_ms,
        redelivery_delay_multiplier: multiplier,
        retention: match settings.retention {
            Retention::UntilAcked => RetentionChoice::UntilAcked,
            Retention::Limits => RetentionChoice::Limits,
        }
        .into(),
        max_age_ms: settings.max_age_ms.unwrap_or_default(),
        max_messages: settings.max_messages.unwrap_or_default(),
        max_bytes: settings.max_bytes.unwrap_or_default(),
        overflow: match settings.overflow {
            Overflow::RejectPublish => OverflowChoice::RejectPublish,
            Overflow::DropOldest => OverflowChoice::DropOldest,
        }
        .into(),
        message_ttl_ms: settings.message_ttl_ms.unwrap_or_default(),
        single_active_consumer: settings.single_active_consumer,
        expires_ms: settings.expires_ms.unwrap_or_default(),
        lower_priority_percent: settings.lower_priority_percent,
        order_by_key: settings.order_by_key,
        dedup_window_ms: settings.dedup_window_ms.unwrap_or_default(),
        partitions: settings.partitions,
        park_ms: settings.park_ms,
        drop_exhausted: settings.drop_exhausted,
        dead_letter_route: settings.dead_letter_route.clone().map(|route| Route {
            topic: route.topic,
            key: route.key,
            hold_unroutable: route.hold_unroutable,
        }),
        priority_max: settings.priority_max.map(u32::from),
        limits_spare_leased: settings.limits_spare_leased,
        compaction: settings.compaction.as_ref().map(|compaction| CompactionTimes {
            tombstone_ms: Some(compaction.tombstone_ms),
            min_lag_ms: compaction.min_lag_ms,
        }),
        partitioner: partitioner(settings).into(),
        kafka_config: in_effect(&settings.kafka_config, None),
    }
}

const fn partitioner(settings: &Settings) -> Partitioner {
    if settings.murmur2 { Partitioner::Murmur2 } else { Partitioner::Unspecified }
}

fn check_max_age(given: &QueueSettings) -> Result<Option<u64>, Error> {
    // Kafka has no limit, and Kafka Streams asks for ages of many years.
    if given.kafka_config.contains_key("retention.ms") && given.max_age_ms <= KAFKA_MS_MAX {
        return Ok(some(given.max_age_ms));
    }
    check_span("max_age_ms", given.max_age_ms)
}

fn check_compaction(given: &QueueSettings, retention: Retention) -> Result<Option<Compaction>, Error> {
    let Some(CompactionTimes { tombstone_ms, min_lag_ms }) = given.compaction else { return Ok(None) };
    let tombstone_ms = tombstone_ms.unwrap_or(limits::TOMBSTONE_MS_DEFAULT);
    let message = if retention != Retention::Limits {
        "compaction is only for retention \"limits\", which keeps messages that are acked; set that"
            .to_owned()
    } else if given.limits_spare_leased {
        "compaction and limits_spare_leased do not go together: compaction drops leased messages too; take one of them \
         away"
            .to_owned()
    } else if tombstone_ms.max(min_lag_ms) > KAFKA_MS_MAX {
        format!("compaction has a time of {} ms; {KAFKA_MS_MAX} is the most", tombstone_ms.max(min_lag_ms))
    } else {
        return Ok(Some(Compaction { tombstone_ms, min_lag_ms }));
    };
    Err(errors::invalid_setting(message))
}

fn is_murmur2(given: &QueueSettings) -> Result<bool, Error> {
    match Partitioner::try_from(given.partitioner) {
        Ok(Partitioner::Unspecified) => Ok(false),
        Ok(Partitioner::Murmur2) if given.partitions > 0 => Ok(true),
        Ok(Partitioner::Murmur2) => Err(errors::invalid_setting(
            "partitioner is only for a queue with partitions; give it at least 1",
        )),
        Err(_) => Err(errors::invalid_setting(
            "partitioner is neither PARTITIONER_UNSPECIFIED nor PARTITIONER_MURMUR2",
        )),
    }
}

fn kafka_config(given: &QueueSettings) -> Result<BTreeMap<String, String>, Error> {
    let mut config = check_kafka_config(&given.kafka_config)
        .map_err(|why| errors::invalid_setting(format!("kafka_config: {why}")))?;
    if cold::is_asked_for(&config) {
        let (name, on) = Settings::COLD_RETENTION;
        config.insert(name.to_owned(), on.to_owned());
    }
    Ok(config)
}

fn check_lease(lease_ms: u32, default_ms: u32) -> Result<u32, Error> {
    let lease_ms = or_default(check_duration("lease_ms", lease_ms)?, default_ms);
    if lease_ms < LEASE_MS_MIN {
        let message =
            format!("lease_ms is {lease_ms}; give {LEASE_MS_MIN} to {DURATION_MS_MAX}, or 0 for the default");
        return Err(errors::invalid_setting(message));
    }
    Ok(lease_ms)
}

fn check_expiry(expires_ms: u64) -> Result<Option<u64>, Error> {
    let expires_ms = check_span("expires_ms", expires_ms)?;
    if expires_ms.is_some_and(|expires_ms| expires_ms < EXPIRES_MS_MIN) {
        let message =
            format!("expires_ms is less than {EXPIRES_MS_MIN}, a moment that nobody would notice; give more");
        return Err(errors::invalid_setting(message));
    }
    Ok(expires_ms)
}

fn check_park(park_ms: u64, default_ms: u64) -> Result<u64, Error> {
    let park_ms = check_span("park_ms", park_ms)?.unwrap_or(default_ms);
    if park_ms < PARK_MS_MIN {
        let message = format!(
            "park_ms is {park_ms}; give at least a second, {PARK_MS_MIN}, or turn parking off (drop_exhausted)"
        );
        return Err(errors::invalid_setting(message));
    }
    Ok(park_ms)
}

fn check_dedup_window(window_ms: u64) -> Result<Option<u64>, Error> {
    if window_ms > DEDUP_WINDOW_MS_MAX {
        let message = format!(
            "dedup_window_ms is {window_ms}; an hour, {DEDUP_WINDOW_MS_MAX}, is the most, since every id is remembered"
        );
        return Err(errors::invalid_setting(message));
    }
    Ok(some(window_ms))
}

fn check_partitions(queue: &str, given: &QueueSettings) -> Result<u32, Error> {
    let partitions = given.partitions;
    if partitions > PARTITIONS_MAX {
        let message = format!("partitions is {partitions}; {PARTITIONS_MAX} is the most");
        return Err(errors::invalid_setting(message));
    }
    if partitions > 0 && given.expires_ms != 0 {
        let message = "partitions and expires_ms do not go together: each partition would be deleted when nobody uses \
                       it; take one of them away";
        return Err(errors::invalid_setting(message));
    }
    let longest = partitions::name(names::local(queue), partitions.max(PARTITIONS_RESERVED) - 1);
    if partitions > 0 && longest.len() > NAME_BYTES_MAX {
        let message =
            format!("partitions of {queue:?} would have names that are too long; shorten it by five letters");
        return Err(errors::invalid_setting(message));
    }
    Ok(partitions)
}

fn check_lower_priority_percent(percent: u32) -> Result<u32, Error> {
    if percent > LOWER_PRIORITY_PERCENT_MAX {
        let message = format!(
            "lower_priority_percent is {percent}; {LOWER_PRIORITY_PERCENT_MAX} is the most, since with more the less \
             urgent messages would be the more urgent ones"
        );
        return Err(errors::invalid_setting(message));
    }
    Ok(percent)
}

fn check_redelivery(given: &QueueSettings, default: Backoff) -> Result<Backoff, Error> {
    let delay_ms = check_duration("redelivery_delay_ms", given.redelivery_delay_ms)?;
    let delay_max_ms = check_duration("redelivery_delay_max_ms", given.redelivery_delay_max_ms)?;
    let delay_max_ms = or_default(delay_max_ms, default.delay_max_ms.max(delay_ms));
    let multiplier = or_default(given.redelivery_delay_multiplier, default.multiplier);
    if delay_ms > delay_max_ms {
        let message = format!(
            "redelivery_delay_ms is {delay_ms}, more than redelivery_delay_max_ms, {delay_max_ms}; raise that or \
             lower this"
        );
        return Err(errors::invalid_setting(message));
    }
    if multiplier > MULTIPLIER_MAX {
        let message = format!("redelivery_delay_multiplier is {multiplier}; {MULTIPLIER_MAX} is the most");
        return Err(errors::invalid_setting(message));
    }
    Ok(Backoff { delay_ms, delay_max_ms, multiplier })
}

fn check_dead_letter_queue(queue: &str, dead_letter_queue: String) -> Result<Option<String>, Error> {
    if dead_letter_queue.is_empty() {
        return Ok(None);
    }
    resolver::check_queue_name(&dead_letter_queue)?;
    if dead_letter_queue == queue {
        let message = format!("dead_letter_queue is the queue {queue:?} itself; name another one");
        return Err(errors::invalid_setting(message));
    }
    Ok(Some(dead_letter_queue))
}

fn check_dead_letter_route(given: &QueueSettings) -> Result<Option<DeadLetterRoute>, Error> {
    let Some(Route { topic, key, hold_unroutable }) = &given.dead_letter_route else { return Ok(None) };
    if !given.dead_letter_queue.is_empty() {
        let message = "dead_letter_route and dead_letter_queue do not go together; take one of them away";
        return Err(errors::invalid_setting(message));
    }
    // The name is not qualified, so a separator in it would lead into another namespace.
    if !topic.is_empty() && !limits::is_valid_name(topic) {
        return Err(errors::invalid_name("topic", topic));
    }
    if let Some(bytes) = key.as_ref().map(Bytes::len).filter(|bytes| *bytes > NAME_BYTES_MAX) {
        let message = format!("dead_letter_route has a key of {bytes} bytes; {NAME_BYTES_MAX} is the most");
        return Err(errors::invalid_setting(message));
    }
    // A copy, since a slice would keep the whole request in memory.
    let key = key.as_deref().map(Bytes::copy_from_slice);
    Ok(Some(DeadLetterRoute { topic: topic.clone(), key, hold_unroutable: *hold_unroutable }))
}

fn check_priority_max(priority_max: u32) -> Result<u8, Error> {
    u8::try_from(priority_max).map_err(|_| {
        errors::invalid_setting(format!("priority_max is {priority_max}; {} is the most", u8::MAX))
    })
}

fn retention(given: &QueueSettings) -> Result<Retention, Error> {
    match RetentionChoice::try_from(given.retention) {
        Ok(RetentionChoice::UntilAcked) => Ok(Retention::UntilAcked),
        Ok(RetentionChoice::Limits) => Ok(Retention::Limits),
        Err(_) => {
            Err(errors::invalid_setting("retention is neither RETENTION_UNTIL_ACKED nor RETENTION_LIMITS"))
        }
    }
}

fn overflow(given: &QueueSettings, retention: Retention) -> Result<Overflow, Error> {
    match (OverflowChoice::try_from(given.overflow), retention) {
        (Ok(OverflowChoice::RejectPublish), _) | (Ok(OverflowChoice::Default), Retention::UntilAcked) => {
            Ok(Overflow::RejectPublish)
        }
        (Ok(OverflowChoice::DropOldest), _) | (Ok(OverflowChoice::Default), Retention::Limits) => {
            Ok(Overflow::DropOldest)
        }
        (Err(_), _) => {
            let message =
                "overflow is none of OVERFLOW_DEFAULT, OVERFLOW_REJECT_PUBLISH and OVERFLOW_DROP_OLDEST";
            Err(errors::invalid_setting(message))
        }
    }
}

/// Checks a span of time; `None` if it is 0.
fn check_span(field: &str, span_ms: u64) -> Result<Option<u64>, Error> {
    if span_ms > limits::DELAY_MS_MAX {
        let max = limits::DELAY_MS_MAX;
        return Err(errors::invalid_setting(format!("{field} is {span_ms}; a year, {max}, is the most")));
    }
    Ok(some(span_ms))
}

fn some(value: u64) -> Option<u64> {
    (value != 0).then_some(value)
}

const fn or_default(value: u32, default: u32) -> u32 {
    if value == 0 { default } else { value }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::ErrorKind;

    fn refusal(given: QueueSettings) -> String {
        let error = check("orders", given).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        error.message().to_owned()
    }

    fn compacted(min_lag_ms: u64) -> QueueSettings {
        QueueSettings {
            retention: RetentionChoice::Limits.into(),
            partitions: 1,
            partitioner: Partitioner::Murmur2.into(),
            compaction: Some(CompactionTimes { tombstone_ms: None, min_lag_ms }),
            ..QueueSettings::default()
        }
    }

    fn entries(entries: &[(&str, &str)]) -> BTreeMap<String, String> {
        entries.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn entries_of_the_kafka_configuration_change_singly_and_the_partitioner_never() {
        let kafka_config = entries(&[("flush.ms", "1"), ("segment.ms", "2")]);
        let current = check("orders", QueueSettings { kafka_config, ..compacted(5) }).unwrap();
        assert_eq!(current.compaction, Some(Compaction { tombstone_ms: 86_400_000, min_lag_ms: 5 }));
        assert_eq!(check("orders", to_wire(&current)).as_ref(), Ok(&current));

        let given =
            QueueSettings { kafka_config: entries(&[("preallocate", "true")]), ..QueueSettings::default() };
        let fields = ["kafka_config.preallocate".to_owned(), "kafka_config.flush.ms".to_owned()];
        let updated = update("orders", &current, &given, &fields).unwrap();
        assert_eq!(updated.kafka_config, entries(&[("preallocate", "true"), ("segment.ms", "2")]));
        assert_eq!(newest_updated(&given, &fields), Some(("kafka_config", FeatureLevel::KAFKA)));
        for entry in [("message.format.version", "2.8"), ("segment.bytes", "1024")] {
            let given = QueueSettings { kafka_config: entries(&[entry]), ..QueueSettings::default() };
            let newest = newest_updated(&given, &[format!("kafka_config.{}", entry.0)]);
            assert_eq!(newest.map(|(_, level)| level), Some(FeatureLevel::KAFKA_SEGMENTS));
        }
        assert_eq!(newest_updated(&given, &["lease_ms".to_owned()]), None);

        let refused = update("orders", &current, &given, &["partitioner".to_owned()]).unwrap_err();
        assert!(refused.message().starts_with("partitioner cannot be changed"));
    }

    #[test]
    fn settings_come_back_as_they_were_given() {
        let given = QueueSettings {
            max_deliveries: 3,
            dead_letter_queue: "dead".to_owned(),
            lease_ms: 500,
            redelivery_delay_ms: 100,
            redelivery_delay_max_ms: 1_000,
            redelivery_delay_multiplier: 3,
            retention: RetentionChoice::Limits.into(),
            max_age_ms: 60_000,
            max_messages: 7,
            max_bytes: 8,
            overflow: OverflowChoice::RejectPublish.into(),
            message_ttl_ms: 9,
            single_active_consumer: true,
            expires_ms: 0,
            lower_priority_percent: 50,
            order_by_key: true,
            dedup_window_ms: 120_000,
            partitions: 4,
            park_ms: 60_000,
            drop_exhausted: true,
            dead_letter_route: None,
            priority_max: Some(255),
            limits_spare_leased: true,
            ..QueueSettings::default()
        };
        let settings = check("orders", given.clone()).unwrap();
        assert_eq!(to_wire(&settings), given);
        let route = Route { topic: "dead".into(), key: Some("key".into()), hold_unroutable: true };
        let (dead_letter_queue, dead_letter_route) = (String::new(), Some(route));
        let given =
            QueueSettings { expires_ms: 5_000, partitions: 0, dead_letter_queue, dead_letter_route, ..given };
        assert_eq!(to_wire(&check("orders", given.clone()).unwrap()), given);
        assert_eq!(check("orders", QueueSettings::default()).unwrap(), Settings::default());
        assert_eq!(check("orders", to_wire(&Settings::default())).unwrap(), Settings::default());
        let differences = differences(&settings, &Settings { max_deliveries: 4, ..settings.clone() });
        assert_eq!(differences, "max_deliveries is 3 there, and 4 was asked for");
    }

    #[test]
    fn contradictory_settings_are_refused_by_name() {
        let default = QueueSettings::default;
        let limits = RetentionChoice::Limits.into();
        let routed = |key_bytes| {
            let route = Route { key: Some(vec![b'k'; key_bytes].into()), ..Route::default() };
            QueueSettings { dead_letter_route: Some(route), ..default() }
        };
        assert_eq!(
            check("orders", QueueSettings { retention: limits, ..default() }).unwrap().overflow,
            Overflow::DropOldest
        );
        for (field, given) in [
            ("max_age_ms", QueueSettings { max_age_ms: 5, ..default() }),
            ("overflow", QueueSettings { overflow: OverflowChoice::DropOldest.into(), ..default() }),
            ("overflow", QueueSettings { overflow: 9, ..default() }),
            ("retention", QueueSettings { retention: -1, ..default() }),
            ("expires_ms", QueueSettings { expires_ms: 4_999, ..default() }),
            ("lower_priority_percent", QueueSettings { lower_priority_percent: 51, ..default() }),
            ("dedup_window_ms", QueueSettings { dedup_window_ms: 3_600_001, ..default() }),
            ("partitions", QueueSettings { partitions: 4_097, ..default() }),
            ("partitions", QueueSettings { partitions: 2, expires_ms: 5_000, ..default() }),
            ("park_ms", QueueSettings { park_ms: 999, ..default() }),
            ("park_ms", QueueSettings { park_ms: u64::MAX, ..default() }),
            ("lease_ms", QueueSettings { lease_ms: 99, ..default() }),
            ("lease_ms", QueueSettings { lease_ms: u32::MAX, ..default() }),
            ("message_ttl_ms", QueueSettings { message_ttl_ms: u64::MAX, ..default() }),
            ("max_age_ms", QueueSettings { retention: limits, max_age_ms: u64::MAX, ..default() }),
            (
                "redelivery_delay_ms",
                QueueSettings { redelivery_delay_ms: 9, redelivery_delay_max_ms: 8, ..default() },
            ),
            ("redelivery_delay_multiplier", QueueSettings { redelivery_delay_multiplier: 101, ..default() }),
            ("dead_letter_queue", QueueSettings { dead_letter_queue: "orders".into(), ..default() }),
            ("priority_max", QueueSettings { priority_max: Some(256), ..default() }),
            ("dead_letter_route", QueueSettings { dead_letter_queue: "dead".into(), ..routed(0) }),
            ("dead_letter_route", routed(256)),
            ("compaction", QueueSettings { retention: 0, ..compacted(0) }),
            ("compaction", QueueSettings { limits_spare_leased: true, ..compacted(0) }),
            ("compaction", compacted(u64::MAX)),
            ("partitioner", QueueSettings { partitions: 0, ..compacted(0) }),
            ("partitioner", QueueSettings { partitioner: 2, ..compacted(0) }),
            ("kafka_config", QueueSettings { kafka_config: entries(&[("colour", "red")]), ..default() }),
        ] {
            let message = refusal(given);
            assert!(message.starts_with(field), "{message}");
        }
    }

    #[test]
    fn a_declared_queue_keeps_its_wider_ranges_in_the_settings_that_stay() {
        let declared = Settings {
            message_ttl_ms: Some(5 * limits::DELAY_MS_MAX),
            expires_ms: Some(1),
            max_messages: Some(0),
            limits_spare_leased: true,
            overflow: Overflow::DropOldest,
            declaration: Some(skein_node_core::broker::QueueDeclaration::default()),
            ..Settings::default()
        };
        let given = QueueSettings { lease_ms: 500, expires_ms: 2, ..QueueSettings::default() };
        let changing = |field: &str| update("orders", &declared, &given, &[field.to_owned()]);
        assert_eq!(changing("lease_ms"), Ok(Settings { lease_ms: 500, ..declared.clone() }));
        assert_eq!(changing("message_ttl_ms"), Ok(Settings { message_ttl_ms: None, ..declared.clone() }));
        assert_eq!(changing("max_messages"), Ok(Settings { max_messages: None, ..declared.clone() }));
        assert!(changing("expires_ms").unwrap_err().message().starts_with("expires_ms is less than"));
    }

    #[test]
    fn only_named_settings_change() {
        let old = QueueSettings { max_deliveries: 3, max_bytes: 9, ..QueueSettings::default() };
        let new = QueueSettings { lease_ms: 500, ..QueueSettings::default() };
        let fields = ["lease_ms".to_owned(), "max_bytes".to_owned()];
        let merged = merge(old.clone(), &new, &fields).unwrap();
        assert_eq!(merged, QueueSettings { max_deliveries: 3, lease_ms: 500, ..QueueSettings::default() });
        let refused = merge(old.clone(), &new, &[]).unwrap_err();
        assert!(refused.message().starts_with("update_fields names no setting; "), "not all of them");
        let refused = merge(old, &new, &["colour".to_owned()]).unwrap_err();
        assert!(refused.message().contains("\"colour\"; the settings are max_deliveries, "));
    }
}
