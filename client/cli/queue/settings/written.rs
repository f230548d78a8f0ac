//! Turns the settings of a queue back into the options that give them.

use std::time::Duration;

use serde_json::{Map, Value};
use skein_client::{Compaction, KeyHash, Overflow, Parking, Queue, Retention};

use super::{OverflowArg, RetentionArg, SettingsArgs, overflow_name, parking_text, retention_name};
use crate::{
    output::span,
    queue::{
        create::CreateArgs,
        extra::{ExtraArgs, PartitionerArg},
    },
};

/// The defaults that nodes apply.
pub(super) const MAX_DELIVERIES_DEFAULT: u32 = 20;
const LEASE_DEFAULT: Duration = Duration::from_secs(30);
const REDELIVERY_DELAY_MAX_DEFAULT: Duration = Duration::from_secs(3_600);
const MULTIPLIER_DEFAULT: u32 = 2;

/// Returns the options that would create a queue like this one.
pub(crate) fn args_of(queue: &Queue) -> CreateArgs {
    let (has, route) = (&queue.settings, queue.dead_letter_route.as_ref());
    let key = route.and_then(|route| route.key.as_deref());
    let extra = ExtraArgs {
        dead_letter_route: route.map(|route| route.topic.clone()),
        dead_letter_key: key.map(|key| String::from_utf8_lossy(key).into_owned()),
        hold_unroutable: route.is_some_and(|route| route.hold_unroutable),
        priority_max: queue.priority_max,
        limits_spare_leased: queue.limits_spare_leased,
        compaction: queue.compaction.is_some(),
        tombstone_retention: queue.compaction.map(|times| times.tombstone_retention),
        compaction_lag: queue.compaction.map(|times| times.min_lag),
        local_max_age: None,
        local_max_bytes: None,
        kafka_config: queue.kafka_config.clone().into_iter().collect(),
    };
    let settings = SettingsArgs {
        max_deliveries: has.max_deliveries,
        dead_letter_queue: has.dead_letter_queue.clone(),
        lease: has.lease,
        redelivery_delay: has.redelivery_delay,
        redelivery_delay_max: has.redelivery_delay_max,
        redelivery_delay_multiplier: has.redelivery_delay_multiplier,
        retention: (has.retention == Retention::Limits).then_some(RetentionArg::Limits),
        max_age: has.max_age,
        max_messages: has.max_messages,
        max_bytes: has.max_bytes,
        overflow: has.overflow.map(|overflow| match overflow {
            Overflow::RejectPublish => OverflowArg::RejectPublish,
            Overflow::DropOldest => OverflowArg::DropOldest,
        }),
        message_ttl: has.message_ttl,
        single_active_consumer: has.single_active_consumer,
        expires: has.expires,
        lower_priority_percent: has.lower_priority_percent,
        order_by_key: has.order_by_key,
        dedup_window: has.dedup_window,
        partitions: has.partitions,
        parking: Some(queue.parking),
        extra,
    };
    let is_murmur2 = queue.partitioner == KeyHash::Murmur2;
    let partitioner = if is_murmur2 { PartitionerArg::Murmur2 } else { PartitionerArg::Jump };
    CreateArgs { settings, colocated_with: None, partitioner }
}

/// Returns each option that differs from its default, by name. Equal settings give equal maps, however they were
/// written. Clusters do not record what a queue is colocated with, so that is left out.
pub(crate) fn options(args: &CreateArgs) -> Map<String, Value> {
    let (given, extra) = (&args.settings, args.settings.extra.clone().with_local_limits());
    let unless =
        |time: Option<Duration>, default| Value::from(time.filter(|time| *time != default).map(span));
    let time = |time| unless(time, Duration::ZERO);
    let count = |count: Option<u32>, default| Value::from(count.filter(|count| *count != default));
    let retention = given.retention.filter(|retention| *retention == RetentionArg::Limits);
    let usual = if retention.is_some() { OverflowArg::DropOldest } else { OverflowArg::RejectPublish };
    let overflow = given.overflow.filter(|overflow| *overflow != usual);
    let delay_max = given.redelivery_delay.unwrap_or_default().max(REDELIVERY_DELAY_MAX_DEFAULT);
    let kafka_config = extra.kafka_config.iter().map(|(name, value)| (name.clone(), value.as_str().into()));
    let kafka_config = Some(kafka_config.collect::<Map<_, _>>()).filter(|config| !config.is_empty());
    let options: [(&str, Value); 31] = [
        ("max-deliveries", count(given.max_deliveries, MAX_DELIVERIES_DEFAULT)),
        ("dead-letter-queue", given.dead_letter_queue().into()),
        ("lease", unless(given.lease, LEASE_DEFAULT)),
        ("redelivery-delay", time(given.redelivery_delay)),
        ("redelivery-delay-max", unless(given.redelivery_delay_max, delay_max)),
        ("redelivery-delay-multiplier", count(given.redelivery_delay_multiplier, MULTIPLIER_DEFAULT)),
        ("retention", retention.map(|retention| retention_name(retention.into())).into()),
        ("max-age", time(given.max_age)),
        ("max-messages", given.max_messages.into()),
        ("max-bytes", given.max_bytes.into()),
        ("overflow", overflow.map(|overflow| overflow_name(overflow.into())).into()),
        ("message-ttl", time(given.message_ttl)),
        ("single-active-consumer", given.single_active_consumer.into()),
        ("expires", time(given.expires)),
        ("lower-priority-percent", count(given.lower_priority_percent, 0)),
        ("order-by-key", given.order_by_key.into()),
        ("dedup-window", time(given.dedup_window)),
        ("partitions", given.partitions.into()),
        ("parking", given.parking.filter(|parking| *parking != Parking::default()).map(parking_text).into()),
        ("dead-letter-route", extra.dead_letter_route.clone().into()),
        ("dead-letter-key", extra.dead_letter_key.clone().into()),
        ("hold-unroutable", extra.hold_unroutable.into()),
        ("priority-max", extra.priority_max.into()),
        ("limits-spare-leased", extra.limits_spare_leased.into()),
        ("compaction", extra.compaction.into()),
        (
            "tombstone-retention",
            (extra.tombstone_retention.filter(is_unusual_for_tombstones).map(span)).into(),
        ),
        ("compaction-lag", time(extra.compaction_lag)),
        ("local-max-age", extra.local_max_age.map(span).into()),
        ("local-max-bytes", extra.local_max_bytes.into()),
        ("kafka-config", kafka_config.into()),
        ("partitioner", (args.partitioner == PartitionerArg::Murmur2).then_some("murmur2").into()),
    ];
    let given = options.into_iter().filter(|(_, value)| !matches!(value, Value::Null | Value::Bool(false)));
    given.map(|(name, value)| (name.to_owned(), value)).collect()
}

fn is_unusual_for_tombstones(time: &Duration) -> bool {
    *time != Compaction::new().tombstone_retention
}
