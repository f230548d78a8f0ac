//! Determines whether new settings may delete messages that a queue has. The console's `deletion.js` has the same
//! rules.

use std::{collections::BTreeMap, time::Duration};

use skein_client::{Argument, Compaction, KeyHash, Overflow, Parking, Queue, Retention, Setting};

use super::{Cleared, SettingsArgs, written::MAX_DELIVERIES_DEFAULT};

/// The settings that decide which messages a queue keeps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct RetentionRules {
    retention: Retention,
    drops_oldest: bool,
    max_messages: Option<u64>,
    max_bytes: Option<u64>,
    spares_leased: bool,
    max_age: Option<Duration>,
    message_ttl: Option<Duration>,
    expires: Option<Duration>,
    compaction: Option<Compaction>,
    parking: Parking,
    max_deliveries: u32,
    has_dead_letter_queue: bool,
    /// The topic and the key of its dead-letter route, and whether the route retains unroutable dead letters.
    route: Option<(String, Option<Vec<u8>>, bool)>,
    /// The Kafka configuration of a queue that may have an active segment, which is exempt from its limits and
    /// compaction.
    topic_config: Option<BTreeMap<String, String>>,
    /// The messages of a declared queue may have the longer time to live of an earlier policy.
    is_declared: bool,
}

/// The counts and size of a queue's messages.
#[derive(Debug, Clone, Copy)]
struct QueueCounts {
    messages: u64,
    bytes: u64,
    parked: u64,
    dead_letters: u64,
}

/// Whether updating the queue with these may delete messages that it has.
pub(crate) fn may_delete(queue: &Queue, given: &SettingsArgs, clear: &[Cleared]) -> bool {
    let before = RetentionRules::of(queue);
    before.updated(given, clear).deletes_more_than(&before, QueueCounts::of(queue))
}

impl RetentionRules {
    fn of(queue: &Queue) -> Self {
        let (has, route) = (&queue.settings, queue.dead_letter_route.as_ref());
        let queue_type =
            queue.declaration.as_ref().and_then(|declared| declared.arguments.get("x-queue-type"));
        let is_topic = queue.partitioner == KeyHash::Murmur2 && !queue.kafka_config.is_empty();
        Self {
            retention: has.retention,
            drops_oldest: has.overflow == Some(Overflow::DropOldest),
            max_messages: has.max_messages,
            max_bytes: has.max_bytes,
            spares_leased: queue.limits_spare_leased,
            max_age: has.max_age,
            message_ttl: has.message_ttl,
            expires: has.expires,
            compaction: queue.compaction,
            parking: queue.parking,
            max_deliveries: has.max_deliveries.unwrap_or(MAX_DELIVERIES_DEFAULT),
            has_dead_letter_queue: has.dead_letter_queue.is_some(),
            route: route
                .map(|to| (to.topic.clone(), to.key.as_deref().map(<[u8]>::to_vec), to.hold_unroutable)),
            topic_config: (is_topic || queue_type == Some(&Argument::from("stream")))
                .then(|| queue.kafka_config.clone()),
            is_declared: queue.declaration.is_some(),
        }
    }

    fn updated(&self, given: &SettingsArgs, clear: &[Cleared]) -> Self {
        let (keeps, extra) = (|cleared| !clear.contains(&cleared), &given.extra);
        let stays = |setting| keeps(Cleared::Setting(setting));
        let retention = given.retention.map(Retention::from);
        let retention = retention.or(stays(Setting::Retention).then_some(self.retention)).unwrap_or_default();
        let keeps_overflow =
            stays(Setting::Overflow) && stays(Setting::Retention) && given.retention.is_none();
        let drops_oldest = match given.overflow.map(Overflow::from) {
            Some(overflow) => overflow == Overflow::DropOldest,
            None if keeps_overflow => self.drops_oldest,
            None => retention == Retention::Limits,
        };
        let max_deliveries =
            given.max_deliveries.or(stays(Setting::MaxDeliveries).then_some(self.max_deliveries));
        let key = extra.dead_letter_key.clone().map(String::into_bytes);
        let route = extra.dead_letter_route.clone().map(|topic| (topic, key, extra.hold_unroutable));
        Self {
            retention,
            drops_oldest,
            max_messages: given.max_messages.or(self.max_messages.filter(|_| stays(Setting::MaxMessages))),
            max_bytes: given.max_bytes.or(self.max_bytes.filter(|_| stays(Setting::MaxBytes))),
            spares_leased: extra.limits_spare_leased
                || (self.spares_leased && keeps(Cleared::LimitsSpareLeased)),
            max_age: given.max_age.or(self.max_age.filter(|_| stays(Setting::MaxAge))),
            message_ttl: given.message_ttl.or(self.message_ttl.filter(|_| stays(Setting::MessageTtl))),
            expires: given.expires.or(self.expires.filter(|_| stays(Setting::Expires))),
            compaction: extra.compaction().or(self.compaction.filter(|_| keeps(Cleared::Compaction))),
            parking: given.parking.or(keeps(Cleared::Parking).then_some(self.parking)).unwrap_or_default(),
            max_deliveries: max_deliveries.unwrap_or(MAX_DELIVERIES_DEFAULT),
            has_dead_letter_queue: match given.dead_letter_queue {
                Some(_) => given.dead_letter_queue().is_some(),
                None => self.has_dead_letter_queue && stays(Setting::DeadLetterQueue),
            },
            route: route.or_else(|| self.route.clone().filter(|_| keeps(Cleared::DeadLetterRoute))),
            topic_config: self.topic_config.clone().map(|config| {
                let retained = config.into_iter().filter(|_| keeps(Cleared::KafkaConfig));
                retained.chain(extra.kafka_config.iter().cloned()).collect()
            }),
            is_declared: self.is_declared,
        }
    }

    fn deletes_more_than(&self, before: &Self, counts: QueueCounts) -> bool {
        let shortens =
            |new: Option<Duration>, old: Option<Duration>| new.is_some() && (old.is_none() || new < old);
        let times = |of: &Self| {
            let (tombstones, lag) =
                of.compaction.map(|times| (times.tombstone_retention, times.min_lag)).unzip();
            [of.max_age, of.message_ttl, of.expires, tombstones, lag]
        };
        let limits = |of: &Self| (of.drops_oldest, of.max_messages, of.max_bytes, of.spares_leased);
        let exceeds = |limit: Option<u64>, count| limit.is_some_and(|limit| count > limit);
        let is_over_limit =
            exceeds(self.max_messages, counts.messages) || exceeds(self.max_bytes, counts.bytes);
        let holds_dead_letters =
            self.has_dead_letter_queue || self.route.as_ref().is_some_and(|route| route.2);
        let reroutes =
            (self.has_dead_letter_queue, &self.route) != (before.has_dead_letter_queue, &before.route);
        counts.messages > 0
            && ((before.retention, self.retention) == (Retention::Limits, Retention::UntilAcked)
                || (self.drops_oldest && is_over_limit && limits(self) != limits(before))
                || times(self).into_iter().zip(times(before)).any(|(new, old)| shortens(new, old))
                || (self.is_declared && self.message_ttl.is_some() && self.message_ttl != before.message_ttl)
                || self.may_spare_less_than(before)
                || (counts.parked > 0 && shortens(self.parking_time(), before.parking_time()))
                || (counts.dead_letters > 0 && reroutes && !holds_dead_letters)
                || self.deliveries_until_dropped() < before.deliveries_until_dropped())
    }

    /// An active segment is spared only as long as the limits are those of the configuration or the declaration.
    fn may_spare_less_than(&self, before: &Self) -> bool {
        let limits = |of: &Self| (of.max_age, of.max_bytes, of.drops_oldest, of.spares_leased);
        let is_limited = self.max_age.is_some() || self.max_bytes.is_some() || self.compaction.is_some();
        let has_changed = self.topic_config != before.topic_config || limits(self) != limits(before);
        before.topic_config.is_some() && is_limited && has_changed
    }

    const fn parking_time(&self) -> Option<Duration> {
        if let Parking::For(time) = self.parking { Some(time) } else { None }
    }

    /// `u32::MAX` if a message that exhausts its attempts is parked or dead-lettered.
    fn deliveries_until_dropped(&self) -> u32 {
        let drops = self.parking == Parking::Off && !self.has_dead_letter_queue && self.route.is_none();
        if drops { self.max_deliveries } else { u32::MAX }
    }
}

impl QueueCounts {
    /// Without counts, the queue may hold anything.
    fn of(queue: &Queue) -> Self {
        let known = |count: u64| if queue.has_counts { count } else { u64::MAX };
        Self {
            messages: known(queue.message_count),
            bytes: known(queue.message_bytes),
            parked: known(queue.groups.iter().map(|group| group.parked_count).sum()),
            dead_letters: known(queue.groups.iter().map(|group| group.dead_letters_waiting_count).sum()),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Update {
        #[command(flatten)]
        given: SettingsArgs,
        #[arg(long, value_parser = super::super::setting)]
        clear: Vec<Cleared>,
    }

    fn updated(before: &RetentionRules, line: &str) -> RetentionRules {
        let Update { given, clear } =
            Update::parse_from(["skein"].into_iter().chain(line.split_whitespace()));
        before.updated(&given, &clear)
    }

    #[test]
    fn every_way_to_keep_less_is_noticed() {
        let counts = QueueCounts { messages: 100, bytes: 1_000, parked: 1, dead_letters: 1 };
        let new = RetentionRules { max_deliveries: MAX_DELIVERIES_DEFAULT, ..RetentionRules::default() };
        for (has, update, deletes) in [
            ("--retention limits", "--max-age 1m", true),
            ("--retention limits --max-age 1m", "--max-age 1h", false),
            ("--retention limits", "--max-messages 10", true),
            ("--retention limits", "--max-messages 100 --max-bytes 1000", false),
            ("", "--max-messages 10", false),
            ("--max-bytes 10", "--retention limits", true),
            ("--retention limits", "--clear retention", true),
            ("--retention limits --max-messages 10 --overflow reject-publish", "--clear overflow", true),
            (
                "--overflow drop-oldest --max-messages 10 --limits-spare-leased",
                "--clear limits-spare-leased",
                true,
            ),
            ("--overflow drop-oldest --max-messages 10 --limits-spare-leased", "--lease 1m", false),
            ("", "--message-ttl 1d", true),
            ("--message-ttl 1d", "--clear message-ttl", false),
            ("", "--expires 1h", true),
            ("--retention limits", "--compaction", true),
            ("--retention limits --compaction --compaction-lag 1h", "--compaction", true),
            ("--retention limits --compaction", "--compaction --tombstone-retention 1m", true),
            ("", "--parking 1h", true),
            ("--parking 30d", "--clear parking", true),
            ("", "--parking 30d", false),
            ("", "--parking off", true),
            ("--parking off", "--max-deliveries 2", true),
            ("", "--max-deliveries 2", false),
            ("--dead-letter-queue d", "--clear dead-letter-queue", true),
            ("--dead-letter-queue d", "--dead-letter-queue other", false),
            ("--dead-letter-route t --hold-unroutable", "--dead-letter-route t", true),
        ] {
            let before = updated(&new, has);
            let after = updated(&before, update);
            assert_eq!(after.deletes_more_than(&before, counts), deletes, "{has}; {update}");
            assert!(!after.deletes_more_than(&before, QueueCounts { messages: 0, ..counts }));
        }
        let declared = updated(&RetentionRules { is_declared: true, ..new.clone() }, "--message-ttl 1m");
        assert!(updated(&declared, "--message-ttl 1h").deletes_more_than(&declared, counts));
        assert!(!updated(&declared, "--lease 1m").deletes_more_than(&declared, counts));
        let topic = RetentionRules { topic_config: Some(BTreeMap::new()), ..new };
        let topic = updated(&topic, "--retention limits --max-age 1m --kafka-config retention.ms=60000");
        for (update, deletes) in [
            ("--kafka-config segment.ms=1", true),
            ("--clear kafka-config", true),
            ("--max-age 1h", true),
            ("--clear max-age", false),
            ("--lease 1m", false),
        ] {
            assert_eq!(updated(&topic, update).deletes_more_than(&topic, counts), deletes, "{update}");
        }
    }
}
