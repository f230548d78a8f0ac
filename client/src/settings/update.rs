//! Changes some of a queue's settings, by name.

use std::{collections::BTreeSet, time::Duration};

use skein_proto::broker;

use super::{Compaction, DeadLetterRoute, ExtraSettings, Overflow, QueueSettings, Retention};
use crate::{error::Error, parking::Parking};

/// Which settings of a queue to change, and how. The others stay as they are.
///
/// ```
/// # use skein_client::{QueueUpdate, Setting};
/// let update = QueueUpdate::new().max_deliveries(5).no_dead_letter_queue().reset(Setting::Lease);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueUpdate {
    settings: QueueSettings,
    named: BTreeSet<Setting>,
    parking: Option<Parking>,
    pub(crate) extra: ExtraSettings,
}

/// One of the [`QueueSettings`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Setting {
    /// [`QueueSettings::max_deliveries`]
    MaxDeliveries,
    /// [`QueueSettings::dead_letter_queue`]
    DeadLetterQueue,
    /// [`QueueSettings::lease`]
    Lease,
    /// [`QueueSettings::redelivery_delay`]
    RedeliveryDelay,
    /// [`QueueSettings::redelivery_delay_max`]
    RedeliveryDelayMax,
    /// [`QueueSettings::redelivery_delay_multiplier`]
    RedeliveryDelayMultiplier,
    /// [`QueueSettings::retention`]
    Retention,
    /// [`QueueSettings::max_age`]
    MaxAge,
    /// [`QueueSettings::max_messages`]
    MaxMessages,
    /// [`QueueSettings::max_bytes`]
    MaxBytes,
    /// [`QueueSettings::overflow`]
    Overflow,
    /// [`QueueSettings::message_ttl`]
    MessageTtl,
    /// [`QueueSettings::single_active_consumer`]
    SingleActiveConsumer,
    /// [`QueueSettings::expires`]
    Expires,
    /// [`QueueSettings::lower_priority_percent`]
    LowerPriorityPercent,
    /// [`QueueSettings::order_by_key`]
    OrderByKey,
    /// [`QueueSettings::dedup_window`]
    DedupWindow,
    /// [`QueueSettings::partitions`]
    Partitions,
}

impl QueueUpdate {
    /// Creates an update that changes nothing yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets after how many deliveries a message is dead.
    #[must_use]
    pub fn max_deliveries(mut self, count: u32) -> Self {
        self.settings.max_deliveries = Some(count);
        self.name(Setting::MaxDeliveries)
    }

    /// Sets the queue that gets dead messages. It must exist.
    #[must_use]
    pub fn dead_letter_queue(mut self, queue: impl Into<String>) -> Self {
        self.settings.dead_letter_queue = Some(queue.into());
        self.name(Setting::DeadLetterQueue)
    }

    /// Removes the dead-letter queue: dead messages are parked or dropped.
    #[must_use]
    pub fn no_dead_letter_queue(self) -> Self {
        self.reset(Setting::DeadLetterQueue)
    }

    /// Sets how long a message is leased to a consumer.
    #[must_use]
    pub fn lease(mut self, lease: Duration) -> Self {
        self.settings.lease = Some(lease);
        self.name(Setting::Lease)
    }

    /// Sets how long a message waits after it is returned for the first time, unless its consumer specified a delay.
    #[must_use]
    pub fn redelivery_delay(mut self, delay: Duration) -> Self {
        self.settings.redelivery_delay = Some(delay);
        self.name(Setting::RedeliveryDelay)
    }

    /// Removes the redelivery delay, so that the default applies: nacks without a delay back off from the fourth
    /// attempt on.
    #[must_use]
    pub fn no_redelivery_delay(self) -> Self {
        self.reset(Setting::RedeliveryDelay)
    }

    /// Sets the longest that the redelivery delay may grow to.
    #[must_use]
    pub fn redelivery_delay_max(mut self, delay: Duration) -> Self {
        self.settings.redelivery_delay_max = Some(delay);
        self.name(Setting::RedeliveryDelayMax)
    }

    /// Sets the factor by which the redelivery delay grows each time a message is returned.
    #[must_use]
    pub fn redelivery_delay_multiplier(mut self, multiplier: u32) -> Self {
        self.settings.redelivery_delay_multiplier = Some(multiplier);
        self.name(Setting::RedeliveryDelayMultiplier)
    }

    /// Sets the retention policy for messages that every group has acked.
    #[must_use]
    pub fn retention(mut self, retention: Retention) -> Self {
        self.settings.retention = retention;
        self.name(Setting::Retention)
    }

    /// Sets how long messages are retained, with [`Retention::Limits`].
    #[must_use]
    pub fn max_age(mut self, age: Duration) -> Self {
        self.settings.max_age = Some(age);
        self.name(Setting::MaxAge)
    }

    /// Removes the age limit of messages.
    #[must_use]
    pub fn no_max_age(self) -> Self {
        self.reset(Setting::MaxAge)
    }

    /// Sets the maximum number of retained messages.
    #[must_use]
    pub fn max_messages(mut self, messages: u64) -> Self {
        self.settings.max_messages = Some(messages);
        self.name(Setting::MaxMessages)
    }

    /// Removes the limit on the number of messages.
    #[must_use]
    pub fn no_max_messages(self) -> Self {
        self.reset(Setting::MaxMessages)
    }

    /// Sets the maximum size of the retained messages in bytes.
    #[must_use]
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.settings.max_bytes = Some(bytes);
        self.name(Setting::MaxBytes)
    }

    /// Removes the limit on the bytes of messages.
    #[must_use]
    pub fn no_max_bytes(self) -> Self {
        self.reset(Setting::MaxBytes)
    }

    /// Sets the behaviour when the limit of messages or bytes is reached.
    #[must_use]
    pub fn overflow(mut self, overflow: Overflow) -> Self {
        self.settings.overflow = Some(overflow);
        self.name(Setting::Overflow)
    }

    /// Sets how long a message may wait before it expires.
    #[must_use]
    pub fn message_ttl(mut self, ttl: Duration) -> Self {
        self.settings.message_ttl = Some(ttl);
        self.name(Setting::MessageTtl)
    }

    /// Removes the queue's message TTL. A message's own time to live still applies.
    #[must_use]
    pub fn no_message_ttl(self) -> Self {
        self.reset(Setting::MessageTtl)
    }

    /// Sets whether only one consumer of a group gets messages.
    #[must_use]
    pub fn single_active_consumer(mut self, single: bool) -> Self {
        self.settings.single_active_consumer = single;
        self.name(Setting::SingleActiveConsumer)
    }

    /// Sets after how long without use the queue is deleted.
    #[must_use]
    pub fn expires(mut self, after: Duration) -> Self {
        self.settings.expires = Some(after);
        self.name(Setting::Expires)
    }

    /// Keeps the queue until it is deleted explicitly.
    #[must_use]
    pub fn no_expiry(self) -> Self {
        self.reset(Setting::Expires)
    }

    /// Sets the percentage of deliveries that go to less urgent messages while more urgent ones wait.
    #[must_use]
    pub fn lower_priority_percent(mut self, percent: u32) -> Self {
        self.settings.lower_priority_percent = Some(percent);
        self.name(Setting::LowerPriorityPercent)
    }

    /// Delivers strictly the most urgent messages first.
    #[must_use]
    pub fn no_lower_priority_percent(self) -> Self {
        self.reset(Setting::LowerPriorityPercent)
    }

    /// Sets whether messages with the same key go to one consumer at a time.
    #[must_use]
    pub fn order_by_key(mut self, by_key: bool) -> Self {
        self.settings.order_by_key = by_key;
        self.name(Setting::OrderByKey)
    }

    /// Sets for how long a message with the id of an earlier one is not stored again.
    #[must_use]
    pub fn dedup_window(mut self, window: Duration) -> Self {
        self.settings.dedup_window = Some(window);
        self.name(Setting::DedupWindow)
    }

    /// Turns off deduplication by message id.
    #[must_use]
    pub fn no_dedup_window(self) -> Self {
        self.reset(Setting::DedupWindow)
    }

    /// Sets the number of partitions, which can only be raised.
    #[must_use]
    pub fn partitions(mut self, count: u32) -> Self {
        self.settings.partitions = Some(count);
        self.name(Setting::Partitions)
    }

    /// Sets the handling of messages that exhaust their attempts. A new duration also applies to messages that are
    /// already parked.
    #[must_use]
    pub const fn parking(mut self, parking: Parking) -> Self {
        self.parking = Some(parking);
        self
    }

    /// Puts a setting back to its default.
    #[must_use]
    pub fn reset(mut self, setting: Setting) -> Self {
        let settings = &mut self.settings;
        match setting {
            Setting::MaxDeliveries => settings.max_deliveries = None,
            Setting::DeadLetterQueue => settings.dead_letter_queue = None,
            Setting::Lease => settings.lease = None,
            Setting::RedeliveryDelay => settings.redelivery_delay = None,
            Setting::RedeliveryDelayMax => settings.redelivery_delay_max = None,
            Setting::RedeliveryDelayMultiplier => settings.redelivery_delay_multiplier = None,
            Setting::Retention => settings.retention = Retention::default(),
            Setting::MaxAge => settings.max_age = None,
            Setting::MaxMessages => settings.max_messages = None,
            Setting::MaxBytes => settings.max_bytes = None,
            Setting::Overflow => settings.overflow = None,
            Setting::MessageTtl => settings.message_ttl = None,
            Setting::SingleActiveConsumer => settings.single_active_consumer = false,
            Setting::Expires => settings.expires = None,
            Setting::LowerPriorityPercent => settings.lower_priority_percent = None,
            Setting::OrderByKey => settings.order_by_key = false,
            Setting::DedupWindow => settings.dedup_window = None,
            Setting::Partitions => settings.partitions = None,
        }
        self.name(setting)
    }

    /// Sets or removes the route of dead letters. This and the next two need feature level 4.
    #[must_use]
    pub fn dead_letter_route(mut self, route: Option<DeadLetterRoute>) -> Self {
        self.extra.dead_letter_route = Some(route);
        self
    }

    /// Sets or removes [`Queue::priority_max`](crate::Queue::priority_max).
    #[must_use]
    pub fn priority_max(mut self, priority: Option<u8>) -> Self {
        self.extra.priority_max = Some(priority);
        self
    }

    /// Sets [`Queue::limits_spare_leased`](crate::Queue::limits_spare_leased).
    #[must_use]
    pub fn limits_spare_leased(mut self, spare: bool) -> Self {
        self.extra.limits_spare_leased = Some(spare);
        self
    }

    /// Turns compaction by key on or off. This and the next two need feature level 5.
    #[must_use]
    pub fn compaction(mut self, compaction: Option<Compaction>) -> Self {
        self.extra.compaction = Some(compaction);
        self
    }

    /// Sets or removes [`CreateOptions::local_max_age`](crate::CreateOptions::local_max_age). Cold messages stay cold.
    #[must_use]
    pub fn local_max_age(mut self, age: Option<Duration>) -> Self {
        self.extra.set_local_limit("ms", age.map(|age| age.as_millis()));
        self
    }

    /// Sets or removes [`CreateOptions::local_max_bytes`](crate::CreateOptions::local_max_bytes).
    #[must_use]
    pub fn local_max_bytes(mut self, bytes: Option<u64>) -> Self {
        self.extra.set_local_limit("bytes", bytes.map(u128::from));
        self
    }

    /// Sets or removes one entry of [`Queue::kafka_config`](crate::Queue::kafka_config).
    #[must_use]
    pub fn kafka_config(mut self, name: impl Into<String>, value: Option<String>) -> Self {
        self.extra.kafka_config.insert(name.into(), value);
        self
    }

    /// Removes the entries of [`Queue::kafka_config`](crate::Queue::kafka_config) that this update does not set.
    #[must_use]
    pub fn no_kafka_config(mut self) -> Self {
        self.extra.replaces_kafka_config = true;
        self
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.parking.is_none() && self.extra.is_empty()
    }

    pub(crate) fn try_into_wire(self, queue: &str) -> Result<broker::UpdateQueueRequest, Error> {
        let mut settings = self.settings.try_into_wire()?;
        let mut update_fields: Vec<_> =
            self.named.into_iter().map(|setting| setting.field().to_owned()).collect();
        if let Some(parking) = self.parking {
            parking.add_to(&mut settings);
            update_fields.push("drop_exhausted".to_owned());
            update_fields.extend((parking != Parking::Off).then(|| "park_ms".to_owned()));
        }
        update_fields.extend(self.extra.add_to(&mut settings));
        Ok(broker::UpdateQueueRequest { name: queue.to_owned(), settings: Some(settings), update_fields })
    }

    fn name(mut self, setting: Setting) -> Self {
        self.named.insert(setting);
        self
    }
}

impl Setting {
    /// All settings.
    pub const ALL: [Self; 18] = [
        Self::MaxDeliveries,
        Self::DeadLetterQueue,
        Self::Lease,
        Self::RedeliveryDelay,
        Self::RedeliveryDelayMax,
        Self::RedeliveryDelayMultiplier,
        Self::Retention,
        Self::MaxAge,
        Self::MaxMessages,
        Self::MaxBytes,
        Self::Overflow,
        Self::MessageTtl,
        Self::SingleActiveConsumer,
        Self::Expires,
        Self::LowerPriorityPercent,
        Self::OrderByKey,
        Self::DedupWindow,
        Self::Partitions,
    ];

    /// Returns the name of the setting's field in [`QueueSettings`].
    #[must_use]
    pub fn name(self) -> &'static str {
        self.field().trim_end_matches("_ms")
    }

    /// Returns the name of the setting's field on the wire.
    fn field(self) -> &'static str {
        match self {
            Self::MaxDeliveries => "max_deliveries",
            Self::DeadLetterQueue => "dead_letter_queue",
            Self::Lease => "lease_ms",
            Self::RedeliveryDelay => "redelivery_delay_ms",
            Self::RedeliveryDelayMax => "redelivery_delay_max_ms",
            Self::RedeliveryDelayMultiplier => "redelivery_delay_multiplier",
            Self::Retention => "retention",
            Self::MaxAge => "max_age_ms",
            Self::MaxMessages => "max_messages",
            Self::MaxBytes => "max_bytes",
            Self::Overflow => "overflow",
            Self::MessageTtl => "message_ttl_ms",
            Self::SingleActiveConsumer => "single_active_consumer",
            Self::Expires => "expires_ms",
            Self::LowerPriorityPercent => "lower_priority_percent",
            Self::OrderByKey => "order_by_key",
            Self::DedupWindow => "dedup_window_ms",
            Self::Partitions => "partitions",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::unusual, *};

    #[test]
    fn only_what_is_named_is_changed() {
        let update = QueueUpdate::new().message_ttl(Duration::from_secs(1)).max_deliveries(5).no_max_age();
        let wire = update.try_into_wire("orders").unwrap();
        assert_eq!(wire.name, "orders");
        assert_eq!(wire.update_fields, ["max_deliveries", "max_age_ms", "message_ttl_ms"]);
        let expected = broker::QueueSettings {
            max_deliveries: 5,
            message_ttl_ms: 1_000,
            ..broker::QueueSettings::default()
        };
        assert_eq!(wire.settings, Some(expected));
    }

    #[test]
    fn the_settings_of_level_4_are_named_even_when_they_are_removed() {
        let update = QueueUpdate::new().dead_letter_route(None).priority_max(Some(0));
        let wire = update.try_into_wire("orders").unwrap();
        assert_eq!(wire.update_fields, ["dead_letter_route", "priority_max"]);
        let expected = broker::QueueSettings { priority_max: Some(0), ..broker::QueueSettings::default() };
        assert_eq!(wire.settings, Some(expected));
    }

    #[test]
    fn every_setting_can_be_set_and_put_back() {
        let settings = unusual();
        let all = QueueUpdate::new()
            .max_deliveries(settings.max_deliveries.unwrap())
            .dead_letter_queue(settings.dead_letter_queue.clone().unwrap())
            .lease(settings.lease.unwrap())
            .redelivery_delay(settings.redelivery_delay.unwrap())
            .redelivery_delay_max(settings.redelivery_delay_max.unwrap())
            .redelivery_delay_multiplier(settings.redelivery_delay_multiplier.unwrap())
            .retention(settings.retention)
            .max_age(settings.max_age.unwrap())
            .max_messages(settings.max_messages.unwrap())
            .max_bytes(settings.max_bytes.unwrap())
            .overflow(settings.overflow.unwrap())
            .message_ttl(settings.message_ttl.unwrap())
            .single_active_consumer(settings.single_active_consumer)
            .expires(settings.expires.unwrap())
            .lower_priority_percent(settings.lower_priority_percent.unwrap())
            .order_by_key(settings.order_by_key)
            .dedup_window(settings.dedup_window.unwrap())
            .partitions(settings.partitions.unwrap());
        assert_eq!(all.settings, settings);
        assert_eq!(all.named, BTreeSet::from(Setting::ALL));
        let none = Setting::ALL.into_iter().fold(all, QueueUpdate::reset);
        assert_eq!(none.settings, QueueSettings::default());
        assert_eq!(none.named, BTreeSet::from(Setting::ALL));
    }

    #[test]
    fn what_is_cleared_is_named() {
        let update = QueueUpdate::new()
            .no_dead_letter_queue()
            .no_redelivery_delay()
            .no_max_age()
            .no_max_messages()
            .no_max_bytes()
            .no_message_ttl()
            .no_expiry();
        let wire = update.try_into_wire("orders").unwrap();
        assert_eq!(wire.settings, Some(broker::QueueSettings::default()));
        assert_eq!(wire.update_fields.len(), 7);
    }
}
