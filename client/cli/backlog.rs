//! Reads and shows the backlogs of the groups of all protocols, and which groups are stuck.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use skein_client::{Client, Queue};
use skein_proto::{
    partitions,
    schema::broker::{GroupBacklog, ListBacklogsRequest, QueueBacklog, StuckReason},
};
use tokio::time;

use crate::{
    kafka_group::BESIDE_WAIT_MAX,
    output::{Output, count_name, enum_word, or_dash, titled},
};

/// The backlogs of queues by name.
pub(crate) type Backlogs = BTreeMap<String, QueueBacklog>;

/// Lists groups with their backlogs, the stuck ones first.
pub(crate) async fn list_groups(
    client: &Client,
    request: ListBacklogsRequest,
    output: &Output,
) -> anyhow::Result<()> {
    // The node selects queues, with all their groups. An older node returns all queues.
    let only_stuck = request.only_stuck;
    let (queues, missing_shards) = read(client, request).await?;
    let all = queues.values().flat_map(|queue| queue.groups.iter().map(|group| (&queue.name, group)));
    let (mut groups, others): (Vec<_>, Vec<_>) = all.partition(|(_, group)| stuck_word(group).is_some());
    if !only_stuck {
        groups.extend(others);
    }
    let value = |(queue, group): &(&String, &GroupBacklog)| {
        let mut value = json!({
            "queue": queue,
            name_key(group): group.name,
            "backlog_count": group.backlog_messages,
            "consumer_count": group.consumers,
            "stuck": stuck_word(group),
        });
        if !group.transaction_id.is_empty() {
            value["transaction_id"] = group.transaction_id.as_str().into();
        }
        value
    };
    let rows = groups.iter().map(|&(queue, group)| {
        let (backlog, consumers) = (group.backlog_messages.to_string(), group.consumers.to_string());
        let stuck = match group.stuck() {
            StuckReason::Transaction => format!("it waits for transaction {}", group.transaction_id),
            _ => or_dash(stuck_text(group)),
        };
        vec![queue.clone(), label(&group.name, group.kafka), backlog, consumers, stuck]
    });
    let heading = ["QUEUE", "GROUP", count_name("UNACKED", "BACKLOG"), "CONSUMERS", "STUCK"];
    output.list(&groups, value, || titled(&heading, rows))?;
    note_missing(&missing_shards, output);
    Ok(())
}

pub(crate) fn note_missing(missing_shards: &BTreeSet<u32>, output: &Output) {
    for shard in missing_shards {
        output.note(&format!(
            "groups of shard {shard} may be missing: its leader is down, or runs an older release"
        ));
    }
}

/// For commands that also work without backlogs: returns none unless the cluster reports all of them promptly.
pub(crate) async fn if_known(client: &Client, request: ListBacklogsRequest) -> Backlogs {
    match time::timeout(BESIDE_WAIT_MAX, Box::pin(read(client, request))).await {
        Ok(Ok((queues, missing_shards))) if missing_shards.is_empty() => queues,
        _ => Backlogs::new(),
    }
}

/// Returns the name under which a listed queue or partition is in [`Backlogs`].
pub(crate) fn whole_name(queue: &Queue) -> &str {
    let whole = partitions::parse(&queue.name).filter(|_| queue.settings.partitions.is_some());
    whole.map_or(&queue.name, |(whole, _)| whole)
}

/// Returns the JSON key of a group's name.
pub(crate) const fn name_key(group: &GroupBacklog) -> &'static str {
    if group.kafka { "kafka_group" } else { "group" }
}

/// Returns a group's label. It adds no space, which would shift the fields of a row for scripts.
pub(crate) fn label(group: &str, is_kafka: bool) -> String {
    if is_kafka { format!("{group}(Kafka)") } else { group.to_owned() }
}

pub(crate) fn stuck_word(group: &GroupBacklog) -> Option<String> {
    (group.stuck != 0).then(|| enum_word(group.stuck().as_str_name(), "STUCK_REASON_"))
}

pub(crate) fn stuck_text(group: &GroupBacklog) -> Option<&'static str> {
    (group.stuck != 0).then_some(match group.stuck() {
        StuckReason::NoConsumer => "no consumer is connected",
        StuckReason::NotAcking => "its consumers do not ack",
        StuckReason::HeldKey => "an unacked message blocks its key",
        StuckReason::Retrying => "messages are retried, and none is acked",
        StuckReason::Paused => "it is paused",
        StuckReason::DeadLetters => "its dead letters are not accepted",
        StuckReason::NotCommitting => "its members do not commit",
        StuckReason::Rebalancing => "it is rebalancing",
        StuckReason::Transaction => "it waits for an open transaction",
        StuckReason::Unspecified => "for a reason that only a newer skein can name",
    })
}

/// Reads all pages. Also returns the shards that are missing from them.
pub(crate) async fn read(
    client: &Client,
    mut request: ListBacklogsRequest,
) -> anyhow::Result<(Backlogs, BTreeSet<u32>)> {
    let (mut queues, mut missing_shards) = (Backlogs::new(), BTreeSet::new());
    loop {
        let page = client.backlogs(&request).await?;
        let after = page.queues.last().filter(|_| page.more).map(|last| last.name.clone());
        queues.extend(page.queues.into_iter().map(|queue| (queue.name.clone(), queue)));
        missing_shards.extend(page.missing_shard_ids);
        let Some(after) = after else { return Ok((queues, missing_shards)) };
        request.after = after;
    }
}
