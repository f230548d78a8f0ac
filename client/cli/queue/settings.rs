//! The settings of a queue as arguments, and how they are shown.

pub(crate) mod deletion;
pub(crate) mod limits;
pub(crate) mod written;

use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use skein_client::{Overflow, Parking, QueueSettings, QueueUpdate, Retention, Setting};

use super::extra::ExtraArgs;
use crate::{args, output::span};

/// The settings of a queue that were given as options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct SettingsArgs {
    /// Stop delivering a message after this many deliveries [default: 20]
    #[arg(long, value_name = "COUNT", value_parser = args::set_count)]
    max_deliveries: Option<u32>,
    /// Queue for dead messages; without one, those that exhaust their attempts are parked, and all others dropped.
    #[arg(long, value_name = "QUEUE")]
    dead_letter_queue: Option<String>,
    /// How long a message is leased to a consumer before it is redelivered [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    lease: Option<Duration>,
    /// How long a returned message waits before it is redelivered [default: nacks back off after three attempts]
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    redelivery_delay: Option<Duration>,
    /// The longest the redelivery delay may grow to [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    redelivery_delay_max: Option<Duration>,
    /// Whole factor by which the redelivery delay grows each time a message is returned [default: 2]
    #[arg(long, value_name = "FACTOR", value_parser = args::set_count)]
    redelivery_delay_multiplier: Option<u32>,
    /// When to delete messages [default: until-acked]
    #[arg(long, value_enum)]
    retention: Option<RetentionArg>,
    /// Delete messages older than this, such as 12h or 7d; requires --retention limits.
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    max_age: Option<Duration>,
    /// Maximum number of messages to keep.
    #[arg(long, value_name = "COUNT", value_parser = args::set_count64)]
    max_messages: Option<u64>,
    /// Maximum total size of the messages to keep, such as 10MB or 1GiB.
    #[arg(long, value_name = "SIZE", value_parser = args::set_size)]
    max_bytes: Option<u64>,
    /// What to do when the queue is full [default: reject-publish, or drop-oldest with --retention limits]
    #[arg(long, value_enum)]
    overflow: Option<OverflowArg>,
    /// How long a message may wait for a consumer before it expires.
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    message_ttl: Option<Duration>,
    /// Deliver to one consumer of a group at a time; when it leaves, another takes over.
    #[arg(long)]
    single_active_consumer: bool,
    /// Delete the queue once nobody has published to it or consumed from it for this long, at least 5s.
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    expires: Option<Duration>,
    /// Percentage of deliveries reserved for lower-priority messages, up to 50 [default: 0]
    #[arg(long, value_name = "PERCENT")]
    lower_priority_percent: Option<u32>,
    /// Deliver messages with the same key in order, to one consumer at a time.
    #[arg(long)]
    order_by_key: bool,
    /// Discard messages whose id was already published within this time, up to 1h; 2m if no time is given.
    #[arg(long, value_name = "TIME", value_parser = args::set_duration)]
    #[arg(num_args = 0..=1, default_missing_value = "2m")]
    dedup_window: Option<Duration>,
    /// Spread messages by key over this many partitions, which different nodes can lead. Can only be increased, and
    /// only if the queue was created with partitions: use 1 if it may have to grow.
    #[arg(long, value_name = "COUNT", value_parser = args::set_count)]
    partitions: Option<u32>,
    /// How long to keep a message that exhausts its attempts, for a redrive, if there is no dead-letter queue; off
    /// drops it at once [default: 7d]
    #[arg(long, value_name = "TIME|off", value_parser = parking)]
    pub(super) parking: Option<Parking>,
    #[command(flatten)]
    pub(super) extra: ExtraArgs,
}

/// A setting that is put back to its default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cleared {
    Setting(Setting),
    Parking,
    DeadLetterRoute,
    PriorityMax,
    LimitsSpareLeased,
    Compaction,
    LocalMaxAge,
    LocalMaxBytes,
    KafkaConfig,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RetentionArg {
    /// Delete messages once every group has acked them.
    UntilAcked,
    /// Keep messages until an age, count or size limit is reached.
    Limits,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OverflowArg {
    /// Refuse new messages.
    RejectPublish,
    /// Drop the oldest messages.
    DropOldest,
}

impl SettingsArgs {
    pub(crate) fn dead_letter_queue(&self) -> Option<&str> {
        self.dead_letter_queue.as_deref().filter(|name| !name.is_empty())
    }

    pub(crate) const fn partitions(&self) -> Option<u32> {
        self.partitions
    }

    pub(crate) fn into_settings(self) -> QueueSettings {
        QueueSettings {
            max_deliveries: self.max_deliveries,
            dead_letter_queue: self.dead_letter_queue,
            lease: self.lease,
            redelivery_delay: self.redelivery_delay,
            redelivery_delay_max: self.redelivery_delay_max,
            redelivery_delay_multiplier: self.redelivery_delay_multiplier,
            retention: self.retention.map(Retention::from).unwrap_or_default(),
            max_age: self.max_age,
            max_messages: self.max_messages,
            max_bytes: self.max_bytes,
            overflow: self.overflow.map(Overflow::from),
            message_ttl: self.message_ttl,
            single_active_consumer: self.single_active_consumer,
            expires: self.expires,
            lower_priority_percent: self.lower_priority_percent,
            order_by_key: self.order_by_key,
            dedup_window: self.dedup_window,
            partitions: self.partitions,
        }
    }

    /// Puts the settings in `clear` back to their defaults, and changes those that are given.
    pub(crate) fn into_update(self, clear: &[Cleared]) -> QueueUpdate {
        fn with<T>(
            update: QueueUpdate,
            value: Option<T>,
            set: impl Fn(QueueUpdate, T) -> QueueUpdate,
        ) -> QueueUpdate {
            match value {
                Some(value) => set(update, value),
                None => update,
            }
        }
        let update = clear.iter().fold(QueueUpdate::new(), |update, cleared| match *cleared {
            Cleared::Setting(setting) => update.reset(setting),
            Cleared::Parking => update.parking(Parking::default()),
            Cleared::DeadLetterRoute => update.dead_letter_route(None),
            Cleared::PriorityMax => update.priority_max(None),
            Cleared::LimitsSpareLeased => update.limits_spare_leased(false),
            Cleared::Compaction => update.compaction(None),
            Cleared::LocalMaxAge => update.local_max_age(None),
            Cleared::LocalMaxBytes => update.local_max_bytes(None),
            Cleared::KafkaConfig => update.no_kafka_config(),
        });
        let update = self.extra.add_to_update(update);
        let update = with(update, self.parking, QueueUpdate::parking);
        let update = with(update, self.max_deliveries, QueueUpdate::max_deliveries);
        let update = with(update, self.dead_letter_queue, QueueUpdate::dead_letter_queue);
        let update = with(update, self.lease, QueueUpdate::lease);
        let update = with(update, self.redelivery_delay, QueueUpdate::redelivery_delay);
        let update = with(update, self.redelivery_delay_max, QueueUpdate::redelivery_delay_max);
        let update = with(update, self.redelivery_delay_multiplier, QueueUpdate::redelivery_delay_multiplier);
        let update = with(update, self.retention.map(Retention::from), QueueUpdate::retention);
        let update = with(update, self.max_age, QueueUpdate::max_age);
        let update = with(update, self.max_messages, QueueUpdate::max_messages);
        let update = with(update, self.max_bytes, QueueUpdate::max_bytes);
        let update = with(update, self.overflow.map(Overflow::from), QueueUpdate::overflow);
        let update = with(update, self.message_ttl, QueueUpdate::message_ttl);
        let update = with(update, self.expires, QueueUpdate::expires);
        let update = with(update, self.lower_priority_percent, QueueUpdate::lower_priority_percent);
        let update = with(update, self.order_by_key.then_some(true), QueueUpdate::order_by_key);
        let update = with(update, self.dedup_window, QueueUpdate::dedup_window);
        let update = with(update, self.partitions, QueueUpdate::partitions);
        with(update, self.single_active_consumer.then_some(true), QueueUpdate::single_active_consumer)
    }
}

/// Reads the name of a setting as it is written in its option.
pub(crate) fn setting(text: &str) -> Result<Cleared, String> {
    let others = [
        ("parking", Cleared::Parking),
        ("dead-letter-route", Cleared::DeadLetterRoute),
        ("priority-max", Cleared::PriorityMax),
        ("limits-spare-leased", Cleared::LimitsSpareLeased),
        ("compaction", Cleared::Compaction),
        ("local-max-age", Cleared::LocalMaxAge),
        ("local-max-bytes", Cleared::LocalMaxBytes),
        ("kafka-config", Cleared::KafkaConfig),
    ];
    let settings = Setting::ALL.map(|setting| (setting.name().replace('_', "-"), Cleared::Setting(setting)));
    let all: Vec<_> =
        settings.into_iter().chain(others.map(|(name, other)| (name.to_owned(), other))).collect();
    all.iter().find(|(name, _)| name == text).map(|(_, cleared)| *cleared).ok_or_else(|| {
        let names: Vec<_> = all.iter().map(|(name, _)| name.as_str()).collect();
        format!("there is no such setting; use one of {}", names.join(", "))
    })
}

fn parking(text: &str) -> Result<Parking, String> {
    if text == "off" {
        return Ok(Parking::Off);
    }
    args::set_duration(text).map(Parking::For).map_err(|error| format!("{error}; off turns parking off"))
}

pub(super) fn parking_text(parking: Parking) -> String {
    match parking {
        Parking::For(time) => span(time),
        _ => "off".to_owned(),
    }
}

/// Returns the name and value of each setting, for people.
pub(crate) fn settings_text(settings: &QueueSettings) -> Vec<[String; 2]> {
    let text = |value: Option<String>, unless_set: &str| value.unwrap_or_else(|| unless_set.to_owned());
    let time = |value: Option<Duration>, unless_set| text(value.map(span), unless_set);
    let yes = |value| if value { "yes" } else { "no" }.to_owned();
    let count = |value: Option<u64>, unless_set| text(value.map(|count| count.to_string()), unless_set);
    let max_deliveries = match settings.max_deliveries {
        Some(u32::MAX) => "no limit".to_owned(),
        limit => count(limit.map(u64::from), "default"),
    };
    let rows = [
        ("max deliveries", max_deliveries),
        ("dead-letter queue", text(settings.dead_letter_queue.clone(), "none")),
        ("lease", time(settings.lease, "default")),
        ("redelivery delay", time(settings.redelivery_delay, "none")),
        ("redelivery delay max", time(settings.redelivery_delay_max, "default")),
        (
            "redelivery delay multiplier",
            count(settings.redelivery_delay_multiplier.map(u64::from), "default"),
        ),
        ("retention", retention_name(settings.retention).to_owned()),
        ("max age", time(settings.max_age, "none")),
        ("max messages", count(settings.max_messages, "none")),
        ("max bytes", count(settings.max_bytes, "none")),
        ("overflow", text(settings.overflow.map(|overflow| overflow_name(overflow).to_owned()), "default")),
        ("message ttl", time(settings.message_ttl, "none")),
        ("single active consumer", yes(settings.single_active_consumer)),
        ("expires unused after", time(settings.expires, "never")),
        ("lower priority percent", count(settings.lower_priority_percent.map(u64::from), "none")),
        ("order by key", yes(settings.order_by_key)),
        ("dedup window", time(settings.dedup_window, "none")),
        ("partitions", count(settings.partitions.map(u64::from), "none")),
    ];
    rows.map(|(name, value)| [name.to_owned(), value]).to_vec()
}

/// Adds each setting to an object, for programs.
pub(crate) fn add_settings(value: &mut Value, settings: &QueueSettings) {
    let ms = |time: Option<Duration>| time.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    value["max_deliveries"] = json!(settings.max_deliveries);
    value["dead_letter_queue"] = json!(settings.dead_letter_queue);
    value["lease_ms"] = json!(ms(settings.lease));
    value["redelivery_delay_ms"] = json!(ms(settings.redelivery_delay));
    value["redelivery_delay_max_ms"] = json!(ms(settings.redelivery_delay_max));
    value["redelivery_delay_multiplier"] = json!(settings.redelivery_delay_multiplier);
    value["retention"] = json!(retention_name(settings.retention));
    value["max_age_ms"] = json!(ms(settings.max_age));
    value["max_messages"] = json!(settings.max_messages);
    value["max_bytes"] = json!(settings.max_bytes);
    value["overflow"] = json!(settings.overflow.map(overflow_name));
    value["message_ttl_ms"] = json!(ms(settings.message_ttl));
    value["single_active_consumer"] = json!(settings.single_active_consumer);
    value["expires_ms"] = json!(ms(settings.expires));
    value["lower_priority_percent"] = json!(settings.lower_priority_percent);
    value["order_by_key"] = json!(settings.order_by_key);
    value["dedup_window_ms"] = json!(ms(settings.dedup_window));
    value["partitions"] = json!(settings.partitions);
}

fn retention_name(retention: Retention) -> &'static str {
    match retention {
        Retention::UntilAcked => "until-acked",
        Retention::Limits => "limits",
    }
}

fn overflow_name(overflow: Overflow) -> &'static str {
    match overflow {
        Overflow::RejectPublish => "reject-publish",
        Overflow::DropOldest => "drop-oldest",
    }
}

impl From<RetentionArg> for Retention {
    fn from(arg: RetentionArg) -> Self {
        match arg {
            RetentionArg::UntilAcked => Self::UntilAcked,
            RetentionArg::Limits => Self::Limits,
        }
    }
}

impl From<OverflowArg> for Overflow {
    fn from(arg: OverflowArg) -> Self {
        match arg {
            OverflowArg::RejectPublish => Self::RejectPublish,
            OverflowArg::DropOldest => Self::DropOldest,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Settings {
        #[command(flatten)]
        args: SettingsArgs,
    }

    const ALL: [&str; 35] = [
        "skein",
        "--max-deliveries=5",
        "--dead-letter-queue",
        "dead",
        "--lease",
        "10s",
        "--redelivery-delay",
        "100ms",
        "--redelivery-delay-max",
        "1m",
        "--redelivery-delay-multiplier",
        "3",
        "--retention",
        "limits",
        "--max-age",
        "7d",
        "--max-messages",
        "1000",
        "--max-bytes",
        "1GiB",
        "--overflow",
        "reject-publish",
        "--message-ttl",
        "90s",
        "--single-active-consumer",
        "--expires",
        "10m",
        "--lower-priority-percent",
        "10",
        "--order-by-key",
        "--dedup-window",
        "2m",
        "--partitions",
        "4",
        "--",
    ];

    #[test]
    fn every_setting_is_an_option_and_is_shown() {
        let settings = Settings::parse_from(ALL).args.into_settings();
        let mut value = json!({});
        add_settings(&mut value, &settings);
        let expected = json!({
            "max_deliveries": 5,
            "dead_letter_queue": "dead",
            "lease_ms": 10_000,
            "redelivery_delay_ms": 100,
            "redelivery_delay_max_ms": 60_000,
            "redelivery_delay_multiplier": 3,
            "retention": "limits",
            "max_age_ms": 604_800_000,
            "max_messages": 1_000,
            "max_bytes": 1_073_741_824,
            "overflow": "reject-publish",
            "message_ttl_ms": 90_000,
            "single_active_consumer": true,
            "expires_ms": 600_000,
            "lower_priority_percent": 10,
            "order_by_key": true,
            "dedup_window_ms": 120_000,
            "partitions": 4,
        });
        assert_eq!(value, expected);
        let shown = settings_text(&settings).into_iter().map(|[_, value]| value).collect::<Vec<_>>();
        let expected = [
            "5",
            "dead",
            "10s",
            "100ms",
            "1m",
            "3",
            "limits",
            "7d",
            "1000",
            "1073741824",
            "reject-publish",
            "90s",
            "yes",
            "10m",
            "10",
            "yes",
            "2m",
            "4",
        ];
        assert_eq!(shown, expected);
    }

    #[test]
    fn an_update_has_what_is_given_and_what_is_cleared() {
        let given = Settings::parse_from(["skein", "--max-age", "1h", "--single-active-consumer"]).args;
        let update = given.into_update(&[setting("message-ttl").unwrap(), setting("lease").unwrap()]);
        let expected = QueueUpdate::new()
            .max_age(Duration::from_secs(3_600))
            .single_active_consumer(true)
            .no_message_ttl()
            .reset(Setting::Lease);
        assert_eq!(update, expected);
        assert!(setting("max_age").unwrap_err().contains("max-age"));
    }

    #[test]
    fn parking_is_a_time_or_off_or_cleared() {
        let update = |value| Settings::parse_from(["skein", "--parking", value]).args.into_update(&[]);
        assert_eq!(update("off"), QueueUpdate::new().parking(Parking::Off));
        assert_eq!(update("2h"), QueueUpdate::new().parking(Parking::For(Duration::from_secs(7_200))));
        let cleared = SettingsArgs::default().into_update(&[setting("parking").unwrap()]);
        assert_eq!(cleared, QueueUpdate::new().parking(Parking::default()));
        assert!(parking("never").unwrap_err().ends_with("off turns parking off"));
    }

    #[test]
    fn the_settings_of_level_4_are_set_and_cleared() {
        let given = ["skein", "--dead-letter-route=", "--dead-letter-key=dead", "--priority-max=0"];
        let update = Settings::parse_from(given).args.into_update(&[setting("limits-spare-leased").unwrap()]);
        let route = skein_client::DeadLetterRoute::new("").key("dead");
        let expected = QueueUpdate::new().dead_letter_route(Some(route)).priority_max(Some(0));
        assert_eq!(update, expected.limits_spare_leased(false));
        assert!(Settings::try_parse_from(["skein", "--dead-letter-key=dead"]).is_err());
    }

    #[test]
    fn the_settings_of_level_5_are_set_and_cleared() {
        let given = ["skein", "--compaction", "--compaction-lag=1s", "--kafka-config", "flush.ms=1"];
        let update = Settings::parse_from(given).args.into_update(&[setting("kafka-config").unwrap()]);
        let compaction = skein_client::Compaction::new().min_lag(Duration::from_secs(1));
        let expected = QueueUpdate::new().compaction(Some(compaction)).no_kafka_config();
        assert_eq!(update, expected.kafka_config("flush.ms", Some("1".to_owned())));
        let cleared = SettingsArgs::default().into_update(&[setting("compaction").unwrap()]);
        assert_eq!(cleared, QueueUpdate::new().compaction(None));
        assert!(Settings::try_parse_from(["skein", "--compaction-lag=1s"]).is_err());
    }

    #[test]
    fn a_dedup_window_is_two_minutes_unless_its_length_is_given() {
        let window = |args: &[&str]| Settings::parse_from(args).args.into_settings().dedup_window;
        assert_eq!(window(&["skein"]), None);
        assert_eq!(window(&["skein", "--dedup-window"]), Some(Duration::from_secs(120)));
        assert_eq!(window(&["skein", "--dedup-window", "5m"]), Some(Duration::from_secs(300)));
    }

    #[test]
    fn an_update_can_change_every_setting() {
        let all = Settings::parse_from(ALL).args;
        let QueueSettings { retention, single_active_consumer, order_by_key, .. } =
            all.clone().into_settings();
        let settings = all.clone().into_settings();
        let expected = QueueUpdate::new()
            .max_deliveries(settings.max_deliveries.unwrap())
            .dead_letter_queue(settings.dead_letter_queue.unwrap())
            .lease(settings.lease.unwrap())
            .redelivery_delay(settings.redelivery_delay.unwrap())
            .redelivery_delay_max(settings.redelivery_delay_max.unwrap())
            .redelivery_delay_multiplier(settings.redelivery_delay_multiplier.unwrap())
            .retention(retention)
            .max_age(settings.max_age.unwrap())
            .max_messages(settings.max_messages.unwrap())
            .max_bytes(settings.max_bytes.unwrap())
            .overflow(settings.overflow.unwrap())
            .message_ttl(settings.message_ttl.unwrap())
            .single_active_consumer(single_active_consumer)
            .expires(settings.expires.unwrap())
            .lower_priority_percent(settings.lower_priority_percent.unwrap())
            .order_by_key(order_by_key)
            .dedup_window(settings.dedup_window.unwrap())
            .partitions(settings.partitions.unwrap());
        assert_eq!(all.into_update(&Setting::ALL.map(Cleared::Setting)), expected);
    }
}
