//! Reports the result of publishing.

use serde_json::json;
use skein_client::Offset;

use super::Kind;
use crate::output::Output;

/// The summary of a publish command.
pub(super) struct PublishReport {
    /// The confirmed messages, including those that are unrouted or discarded.
    pub(super) count: u64,
    pub(super) unrouted_count: u64,
    pub(super) discarded_count: u64,
    /// The first and the last offset; `None` if the input was empty.
    pub(super) offsets: Option<(Offset, Offset)>,
}

impl PublishReport {
    pub(super) fn report(&self, name: &str, kind: Kind, output: &Output) -> anyhow::Result<()> {
        let Self { count, unrouted_count, discarded_count, offsets } = self;
        let mut value = match kind {
            Kind::Topic => json!({ "topic": name, "unrouted": unrouted_count }),
            Kind::Partitioned { partitions } => json!({ "queue": name, "partitions": partitions }),
            Kind::Queue => json!({
                "queue": name,
                "first_offset": offsets.map(|(first, _)| first.get()),
                "last_offset": offsets.map(|(_, last)| last.get()),
            }),
        };
        value["published"] = json!(count);
        if kind != Kind::Topic {
            value["discarded"] = json!(discarded_count);
        }
        Ok(output.result(&value, || self.text(name, kind))?)
    }

    fn text(&self, name: &str, kind: Kind) -> String {
        let Self { count, unrouted_count, discarded_count, offsets } = *self;
        let Some((first, last)) = offsets else {
            return "published 0 messages; the input is empty".to_owned();
        };
        let published = match (kind, count) {
            (Kind::Topic, _) => format!("published {count} messages to topic {name}"),
            (Kind::Partitioned { partitions }, 1) => format!("published to one of {partitions} partitions"),
            (Kind::Partitioned { partitions }, _) => {
                format!("published {count} messages to {partitions} partitions")
            }
            (Kind::Queue, 1) => format!("published at offset {first}"),
            (Kind::Queue, _) => format!("published {count} messages at offsets {first} to {last}"),
        };
        match (unrouted_count, discarded_count) {
            (0, 0) => published,
            (0, _) if count == 1 => format!("{published}; it is a duplicate, so it is discarded"),
            (0, 1) => format!("{published}; one of them is a duplicate, so it is discarded"),
            (0, _) => format!("{published}; {discarded_count} of them are duplicates, so they are discarded"),
            (1, _) => format!("{published}; no queue wants one of them, so it is dropped"),
            _ => format!("{published}; no queue wants {unrouted_count} of them, so they are dropped"),
        }
    }
}
