//! The features that the messages of a measurement use.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use skein_client::{Filter, Message, QueueSettings};
use skein_proto::limits::PARTITIONS_MAX;

use crate::args;

/// The keys of messages that match the groups' filter, and of those that do not.
const WANTED: &str = "wanted";
const OTHER: &str = "other";

/// How long message ids are remembered.
const DEDUP_WINDOW: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Shape {
    /// Give messages priorities from 0 to 9 in turn.
    #[arg(long)]
    priority: bool,
    /// Delay delivery by this long, such as 500ms.
    #[arg(long, value_parser = args::duration, value_name = "TIME")]
    delay: Option<Duration>,
    /// Give messages this time to live.
    #[arg(long, value_parser = args::duration, value_name = "TIME")]
    ttl: Option<Duration>,
    /// Give groups a filter that every second message matches.
    #[arg(long)]
    filter: bool,
    /// Use this many keys in turn, and deliver messages with the same key in order.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..), conflicts_with = "filter")]
    keys: Option<u64>,
    /// Number of partitions of each queue.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(PARTITIONS_MAX)))]
    #[arg(conflicts_with = "bindings")]
    partitions: Option<u32>,
    /// Give each message an id, and deduplicate over the last three seconds.
    #[arg(long)]
    dedup: bool,
    /// Publish to a topic with this many bindings, spread over the queues; each message matches one of them.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    #[arg(conflicts_with_all = ["filter", "keys"])]
    bindings: Option<u64>,
}

impl Shape {
    /// Creates the message with this sequence of a producer.
    pub(super) fn message(&self, producer: u32, sequence: u64, body: Bytes) -> Message {
        let mut message = Message::new(body);
        if self.priority {
            message.priority = (sequence % 10) as u8;
        }
        if self.filter {
            message.key = Bytes::from_static(if self.wants(sequence) { WANTED } else { OTHER }.as_bytes());
        }
        if let Some(count) = self.keys {
            message.key = (sequence % count).to_string().into();
        }
        if let Some(count) = self.bindings {
            message.key = format!("bench.{}.event", sequence % count).into();
        }
        if self.dedup {
            message.message_id = format!("{producer}-{sequence}");
        }
        message.delay = self.delay;
        message.ttl = self.ttl;
        message
    }

    /// Returns the bindings of the topic; none if messages are published to queues.
    pub(super) fn bindings(&self) -> impl Iterator<Item = Filter> + use<> {
        (0..self.bindings.unwrap_or_default()).map(|number| Filter::key_matches(format!("bench.{number}.*")))
    }

    /// Returns the settings for the queues.
    pub(super) fn settings(&self) -> QueueSettings {
        QueueSettings {
            order_by_key: self.keys.is_some(),
            partitions: self.partitions,
            dedup_window: self.dedup.then_some(DEDUP_WINDOW),
            ..QueueSettings::default()
        }
    }

    /// Whether the message with this sequence matches the groups' filter.
    pub(super) fn wants(&self, sequence: u64) -> bool {
        !self.filter || sequence.is_multiple_of(2)
    }

    /// Returns the filter of the groups; `None` if they receive all messages.
    pub(super) fn filter(&self) -> Option<Filter> {
        self.filter.then(|| Filter::key_equals(WANTED))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_as_they_were_asked_for() {
        let plain = Shape::default().message(0, 7, Bytes::from_static(b"x"));
        assert_eq!(plain, Message::new("x"));
        let (delay, ttl) = (Some(Duration::from_millis(5)), Some(Duration::from_secs(9)));
        let shape = Shape { priority: true, delay, ttl, filter: true, ..Shape::default() };
        let message = shape.message(0, 17, Bytes::new());
        assert_eq!((message.priority, message.delay, message.ttl), (7, delay, ttl));
        assert_eq!((&message.key[..], shape.wants(17)), (&b"other"[..], false));
        assert!(!shape.settings().order_by_key);
        assert_eq!((&shape.message(0, 18, Bytes::new()).key[..], shape.wants(18)), (&b"wanted"[..], true));
        let keyed = Shape { keys: Some(10), ..Shape::default() };
        assert_eq!(
            (&keyed.message(0, 17, Bytes::new()).key[..], keyed.settings().order_by_key),
            (&b"7"[..], true)
        );
    }
}
