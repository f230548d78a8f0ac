//! `skein history` and `skein events`: the nodes' records of the last hour.

use std::time::SystemTime;

use clap::Args;
use serde_json::{Value, json};
use skein_client::Client;
use skein_proto::broker::{ClusterEvent, GetHistoryRequest, HistoryPoint, ListEventsRequest};

use crate::{
    args,
    output::{Output, count_name, enum_word, rate, timestamp, titled, unix_ms},
    position,
};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  skein history --from 10m
  skein history orders --group mail
  skein history --kafka-group search")]
pub(crate) struct HistoryArgs {
    /// The queue [default: the whole namespace]
    queue: Option<String>,
    /// Only this consumer group of the queue.
    #[arg(long, requires = "queue")]
    group: Option<String>,
    /// Show the unacked messages of this Kafka group.
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["queue", "group"])]
    kafka_group: Option<String>,
    /// Start at a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago [default: 1h]
    #[arg(long, value_name = "POSITION", value_parser = position::time)]
    from: Option<SystemTime>,
    /// The former option for a time.
    #[arg(long, hide = true, value_name = "WHEN", value_parser = args::when, conflicts_with = "from")]
    since: Option<SystemTime>,
}

pub(crate) async fn run(client: &Client, args: HistoryArgs, output: &Output) -> anyhow::Result<()> {
    let request = GetHistoryRequest {
        queue: args.queue.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
        kafka_group: args.kafka_group.unwrap_or_default(),
        after_ms: args.from.or(args.since).map_or(0, unix_ms),
    };
    let points = client.get_history(&request).await?.points;
    let stored = count_name("STORED", "KEPT");
    let heading = ["TIME", "PUBLISHED/S", "DELIVERED/S", "ACKED/S", "DROPPED/S", stored, "UNACKED", "PARKED"];
    let lag_row = |point: &HistoryPoint| row(point, [point.unacked_messages.to_string()]);
    output.list(&points, point_value, || match request.kafka_group.is_empty() {
        true => titled(&heading, points.iter().map(traffic_row)),
        false => titled(&["TIME", count_name("UNACKED", "LAG")], points.iter().map(lag_row)),
    })?;
    if points.is_empty() {
        output.note("nothing is recorded that you may see; nodes record only the busiest and deepest queues");
    }
    Ok(())
}

pub(crate) async fn events(client: &Client, output: &Output) -> anyhow::Result<()> {
    let mut listed = client.list_events(&ListEventsRequest {}).await?;
    // As in a log, the newest event comes last, next to the prompt.
    listed.events.reverse();
    let severity = |event: &ClusterEvent| enum_word(event.severity().as_str_name(), "EVENT_SEVERITY_");
    let value = |event: &ClusterEvent| json!({ "at_ms": event.at_ms, "severity": severity(event), "text": event.text });
    Ok(output.list(&listed.events, value, || {
        let rows = listed
            .events
            .iter()
            .map(|event| vec![timestamp(event.at_ms), severity(event), event.text.clone()]);
        let table = titled(&["TIME", "SEVERITY", "EVENT"], rows);
        let (node, since) = (listed.observer_node_id, timestamp(listed.since_ms));
        format!("{table}\n\nas seen by node {node}, which began to record at {since}")
    })?)
}

fn traffic_row(point: &HistoryPoint) -> Vec<String> {
    let rates = point.rates.unwrap_or_default();
    let rates = [rates.published, rates.delivered, rates.acked, rates.dropped].map(rate);
    let counts =
        [point.messages, point.unacked_messages, point.parked_messages].map(|count| count.to_string());
    row(point, rates.into_iter().chain(counts))
}

fn row(point: &HistoryPoint, numbers: impl IntoIterator<Item = String>) -> Vec<String> {
    let partial = point.partial.then(|| "(incomplete)".to_owned());
    [timestamp(point.at_ms)].into_iter().chain(numbers).chain(partial).collect()
}

fn point_value(point: &HistoryPoint) -> Value {
    let rates = point.rates.unwrap_or_default();
    json!({
        "at_ms": point.at_ms,
        "published_per_s": rates.published,
        "delivered_per_s": rates.delivered,
        "acked_per_s": rates.acked,
        "dropped_per_s": rates.dropped,
        "message_count": point.messages,
        "unacked_count": point.unacked_messages,
        "parked_count": point.parked_messages,
        "partial": point.partial,
    })
}
