//! The flags for the quota of a user or a namespace, and how a quota is shown.

use std::num::NonZeroU64;

use bytesize::ByteSize;
use clap::Args;
use serde_json::{Map, Value, json};
use skein_client::Quota;

use crate::args;

const HEADING: &str = "Quota (none removes a limit)";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args)]
pub(crate) struct QuotaArgs {
    /// Maximum number of connections to each node.
    #[arg(long, help_heading = HEADING, value_name = "COUNT", value_parser = count)]
    max_connections: Option<Limit>,
    /// Maximum number of queues, counting each partition; for a user, of those that it has created.
    #[arg(long, help_heading = HEADING, value_name = "COUNT", value_parser = count)]
    max_queues: Option<Limit>,
    /// Size of stored messages, such as 10GB, beyond which those queues refuse publishes.
    #[arg(long, help_heading = HEADING, value_name = "SIZE", value_parser = size)]
    max_stored_bytes: Option<Limit>,
    /// Messages a second above which each node slows publishers down.
    #[arg(long, help_heading = HEADING, value_name = "COUNT", value_parser = count)]
    max_publish_rate: Option<Limit>,
    /// The same in bytes a second, such as 5MB.
    #[arg(long, help_heading = HEADING, value_name = "SIZE", value_parser = size)]
    max_publish_byte_rate: Option<Limit>,
}

/// A limit that was given; `None` removes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limit(Option<NonZeroU64>);

impl QuotaArgs {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Changes the limits that were given, and keeps the others.
    pub(crate) fn apply_to(&self, mut quota: Quota) -> Quota {
        let limits = [
            (self.max_connections, &mut quota.connections),
            (self.max_queues, &mut quota.queues),
            (self.max_stored_bytes, &mut quota.stored_bytes),
            (self.max_publish_rate, &mut quota.publish_messages_per_s),
            (self.max_publish_byte_rate, &mut quota.publish_bytes_per_s),
        ];
        for (given, limit) in limits {
            *limit = given.map_or(*limit, |Limit(given)| given);
        }
        quota
    }
}

pub(crate) fn value(quota: &Quota) -> Value {
    json!({
        "connections": quota.connections,
        "queues": quota.queues,
        "stored_bytes": quota.stored_bytes,
        "publish_messages_per_s": quota.publish_messages_per_s,
        "publish_bytes_per_s": quota.publish_bytes_per_s,
    })
}

/// Returns the limits that are set, by the names of their options.
pub(crate) fn options(quota: &Quota) -> Map<String, Value> {
    let limits = [
        ("max-connections", quota.connections),
        ("max-queues", quota.queues),
        ("max-stored-bytes", quota.stored_bytes),
        ("max-publish-rate", quota.publish_messages_per_s),
        ("max-publish-byte-rate", quota.publish_bytes_per_s),
    ];
    limits.into_iter().filter_map(|(name, limit)| Some((name.to_owned(), limit?.get().into()))).collect()
}

pub(crate) fn text(quota: &Quota) -> String {
    let size = |bytes: NonZeroU64| ByteSize(bytes.get()).display().si();
    let limits = [
        quota.connections.map(|count| format!("{count} connections")),
        quota.queues.map(|count| format!("{count} queues")),
        quota.stored_bytes.map(|bytes| format!("{} stored", size(bytes))),
        quota.publish_messages_per_s.map(|count| format!("{count} messages/s")),
        quota.publish_bytes_per_s.map(|bytes| format!("{}/s", size(bytes))),
    ];
    let limits: Vec<_> = limits.into_iter().flatten().collect();
    if limits.is_empty() { "none".to_owned() } else { limits.join(", ") }
}

fn count(text: &str) -> Result<Limit, String> {
    limit(text, |text| text.parse().map_err(|_| "use a whole number, such as 10, or none".to_owned()))
}

fn size(text: &str) -> Result<Limit, String> {
    limit(text, args::size)
}

fn limit(text: &str, number: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text == "none" {
        return Ok(Limit(None));
    }
    // On the wire, 0 means no limit, which is the opposite of what a user would intend.
    let limit = NonZeroU64::new(number(text)?).ok_or("must be greater than 0; use none for no limit")?;
    Ok(Limit(Some(limit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_given_limits_change() {
        let first = QuotaArgs {
            max_connections: count("5").ok(),
            max_queues: count("2").ok(),
            ..QuotaArgs::default()
        };
        let second = QuotaArgs {
            max_queues: count("none").ok(),
            max_stored_bytes: size("1GB").ok(),
            ..QuotaArgs::default()
        };
        assert_eq!(text(&second.apply_to(first.apply_to(Quota::default()))), "5 connections, 1.0 GB stored");
        assert!(count("0").is_err() && size("0").is_err() && count("-1").is_err());
    }
}
