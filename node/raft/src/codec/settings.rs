//! Encodes and decodes settings and properties, which both entries and records carry.

use skein_node_core::broker::{
    Backoff, Compaction, ConnectionId, DeadLetterRoute, Overflow, Properties, QueueDeclaration, Retention,
    Settings,
};
use skein_proto::{
    ids::NodeId,
    limits::{PARK_MS_DEFAULT, PARTITIONS_MAX},
    schema::storage as wire,
};

use super::DecodeError;

pub(super) fn settings_to_wire(settings: &Settings) -> wire::Settings {
    let Backoff { delay_ms, delay_max_ms, multiplier } = settings.redelivery;
    wire::Settings {
        max_deliveries: settings.max_deliveries,
        dead_letter_queue: settings.dead_letter_queue.clone().unwrap_or_default(),
        lease_ms: settings.lease_ms,
        redelivery_delay_ms: delay_ms,
        redelivery_delay_max_ms: delay_max_ms,
        redelivery_delay_multiplier: multiplier,
        retention: match settings.retention {
            Retention::UntilAcked => wire::Retention::UntilAcked,
            Retention::Limits => wire::Retention::Limits,
        }
        .into(),
        max_age_ms: settings.max_age_ms.unwrap_or_default(),
        max_messages: settings.max_messages.unwrap_or_default(),
        max_bytes: settings.max_bytes.unwrap_or_default(),
        overflow: match settings.overflow {
            Overflow::RejectPublish => wire::Overflow::RejectPublish,
            Overflow::DropOldest => wire::Overflow::DropOldest,
        }
        .into(),
        message_ttl_ms: settings.message_ttl_ms.unwrap_or_default(),
        single_active_consumer: settings.single_active_consumer,
        expires_ms: settings.expires_ms.unwrap_or_default(),
        lower_priority_percent: settings.lower_priority_percent,
        order_by_key: settings.order_by_key,
        dedup_window_ms: settings.dedup_window_ms.unwrap_or_default(),
        partitions: settings.partitions,
        // So default settings have the bytes of the first feature level.
        park_ms: if settings.park_ms == PARK_MS_DEFAULT { 0 } else { settings.park_ms },
        drop_exhausted: settings.drop_exhausted,
        dead_letter_route: settings.dead_letter_route.clone().map(|route| wire::DeadLetterRoute {
            topic: route.topic,
            key: route.key,
            hold_unroutable: route.hold_unroutable,
        }),
        priority_max: settings.priority_max.map(u32::from),
        limits_spare_leased: settings.limits_spare_leased,
        has_no_messages: settings.limits_spare_leased && settings.max_messages == Some(0),
        has_no_bytes: settings.limits_spare_leased && settings.max_bytes == Some(0),
        declaration: settings.declaration.as_ref().map(declaration_to_wire),
        compaction: settings
            .compaction
            .map(|Compaction { tombstone_ms, min_lag_ms }| wire::Compaction { tombstone_ms, min_lag_ms }),
        murmur2: settings.murmur2,
        kafka_config: settings.kafka_config.clone(),
    }
}

fn declaration_to_wire(declaration: &QueueDeclaration) -> wire::QueueDeclaration {
    let connection =
        |ConnectionId { node, boot, number }| wire::ConnectionId { node_id: node.get(), boot, number };
    wire::QueueDeclaration {
        durable: declaration.durable,
        auto_delete: declaration.auto_delete,
        exclusive_to: declaration.exclusive_to.map(connection),
        arguments: declaration.arguments.clone(),
        policy: declaration.policy.clone(),
    }
}

/// Bytes are copied, here and for the route: a slice would keep its whole entry in memory.
fn declaration_from_wire(wire: &wire::QueueDeclaration) -> QueueDeclaration {
    let connection = |wire::ConnectionId { node_id, boot, number }| ConnectionId {
        node: NodeId::new(node_id),
        boot,
        number,
    };
    QueueDeclaration {
        durable: wire.durable,
        auto_delete: wire.auto_delete,
        exclusive_to: wire.exclusive_to.map(connection),
        arguments: wire.arguments.to_vec().into(),
        policy: wire.policy.to_vec().into(),
    }
}

pub(super) fn settings_from_wire(settings: Option<wire::Settings>) -> Result<Settings, DecodeError> {
    let wire = settings.ok_or(DecodeError::Missing("settings"))?;
    if wire.partitions > PARTITIONS_MAX {
        // Each becomes a queue: a few damaged bytes could take all memory.
        return Err(DecodeError::Unknown { field: "partitions", value: wire.partitions.into() });
    }
    let some = |value: u64| (value != 0).then_some(value);
    let limit = |value, is_zero: bool| some(value).or((is_zero && wire.limits_spare_leased).then_some(0));
    Ok(Settings {
        max_deliveries: wire.max_deliveries,
        lease_ms: wire.lease_ms,
        redelivery: Backoff {
            delay_ms: wire.redelivery_delay_ms,
            delay_max_ms: wire.redelivery_delay_max_ms,
            multiplier: wire.redelivery_delay_multiplier,
        },
        // The getters return the default for an unknown value. It must not pass for the value that was written.
        retention: match wire.retention() {
            wire::Retention::UntilAcked if wire.retention != 0 => {
                return Err(DecodeError::Unknown { field: "retention", value: wire.retention.into() });
            }
            wire::Retention::UntilAcked => Retention::UntilAcked,
            wire::Retention::Limits => Retention::Limits,
        },
        max_age_ms: some(wire.max_age_ms),
        max_messages: limit(wire.max_messages, wire.has_no_messages),
        max_bytes: limit(wire.max_bytes, wire.has_no_bytes),
        overflow: match wire.overflow() {
            wire::Overflow::RejectPublish if wire.overflow != 0 => {
                return Err(DecodeError::Unknown { field: "overflow", value: wire.overflow.into() });
            }
            wire::Overflow::RejectPublish => Overflow::RejectPublish,
            wire::Overflow::DropOldest => Overflow::DropOldest,
        },
        message_ttl_ms: some(wire.message_ttl_ms),
        single_active_consumer: wire.single_active_consumer,
        expires_ms: some(wire.expires_ms),
        lower_priority_percent: wire.lower_priority_percent,
        order_by_key: wire.order_by_key,
        dedup_window_ms: some(wire.dedup_window_ms),
        partitions: wire.partitions,
        park_ms: some(wire.park_ms).unwrap_or(PARK_MS_DEFAULT),
        drop_exhausted: wire.drop_exhausted,
        dead_letter_route: wire.dead_letter_route.map(|route| DeadLetterRoute {
            topic: route.topic,
            key: route.key.map(|key| key.to_vec().into()),
            hold_unroutable: route.hold_unroutable,
        }),
        priority_max: wire
            .priority_max
            .map(|max| {
                u8::try_from(max)
                    .map_err(|_| DecodeError::Unknown { field: "priority_max", value: max.into() })
            })
            .transpose()?,
        limits_spare_leased: wire.limits_spare_leased,
        declaration: wire.declaration.as_ref().map(declaration_from_wire),
        compaction: wire
            .compaction
            .map(|wire::Compaction { tombstone_ms, min_lag_ms }| Compaction { tombstone_ms, min_lag_ms }),
        murmur2: wire.murmur2,
        kafka_config: wire.kafka_config,
        dead_letter_queue: (!wire.dead_letter_queue.is_empty()).then_some(wire.dead_letter_queue),
    })
}

/// Returns `None` for the properties of ordinary messages.
pub(super) fn properties_to_wire(properties: Properties) -> Option<wire::Properties> {
    let Properties { ttl_ms, deliver_at_ms, priority, key_slot } = properties;
    let (priority, key_slot) = (priority.into(), key_slot.into());
    (properties != Properties::default()).then_some(wire::Properties {
        ttl_ms,
        deliver_at_ms,
        priority,
        key_slot,
    })
}

pub(super) fn properties_from_wire(properties: Option<wire::Properties>) -> Result<Properties, DecodeError> {
    let wire::Properties { ttl_ms, deliver_at_ms, priority, key_slot } = properties.unwrap_or_default();
    let unknown = |field, value: u32| move |_| DecodeError::Unknown { field, value: value.into() };
    Ok(Properties {
        ttl_ms,
        deliver_at_ms,
        priority: u8::try_from(priority).map_err(unknown("priority", priority))?,
        key_slot: u16::try_from(key_slot).map_err(unknown("key_slot", key_slot))?,
    })
}
