//! `skein queue list --sort` and `--unacked`: one row for each queue, with its partitions added up.

use clap::ValueEnum;
use serde_json::json;
use skein_client::Client;
use skein_proto::schema::broker::{ListBacklogsRequest, QueueBacklog, StuckReason};

use crate::{
    backlog,
    output::{Output, rate, titled},
};

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum SortKey {
    Unacked,
    Rate,
    Consumers,
    Stuck,
}

pub(super) async fn list(
    client: &Client,
    prefix: &str,
    sort: Option<SortKey>,
    only_unacked: bool,
    output: &Output,
) -> anyhow::Result<()> {
    // All pages are needed, and only pages by name stay apart while the counts change. So the sorting is done here.
    let request = ListBacklogsRequest { contains: prefix.to_owned(), only_unacked, ..Default::default() };
    let (queues, missing_shards) = backlog::read(client, request).await?;
    let mut queues: Vec<_> = queues.into_values().collect();
    // Older nodes ignore `only_unacked`.
    queues.retain(|queue| queue.name.starts_with(prefix) && (!only_unacked || queue.backlog_messages > 0));
    queues.sort_by(|a, b| match sort {
        None => a.name.cmp(&b.name),
        Some(SortKey::Unacked) => b.backlog_messages.cmp(&a.backlog_messages),
        Some(SortKey::Rate) => b.published_per_s.total_cmp(&a.published_per_s),
        Some(SortKey::Consumers) => b.consumers.cmp(&a.consumers),
        Some(SortKey::Stuck) => stuck_rank(b).cmp(&stuck_rank(a)),
    });
    let value = |queue: &QueueBacklog| {
        json!({
            "queue": queue.name,
            "unacked_count": queue.backlog_messages,
            "published_per_s": queue.published_per_s,
            "consumer_count": queue.consumers,
            "stuck_group_count": stuck_count(queue),
        })
    };
    let rows = queues.iter().map(|queue| {
        let (unacked, consumers) = (queue.backlog_messages.to_string(), queue.consumers.to_string());
        vec![
            queue.name.clone(),
            unacked,
            rate(queue.published_per_s),
            consumers,
            stuck_count(queue).to_string(),
        ]
    });
    output
        .list(&queues, value, || titled(&["QUEUE", "UNACKED", "PUBLISHED/S", "CONSUMERS", "STUCK"], rows))?;
    backlog::note_missing(&missing_shards, output);
    Ok(())
}

/// As in `BACKLOG_ORDER_STUCK`: by the unacked messages of stuck groups, and then queues with paused groups.
fn stuck_rank(queue: &QueueBacklog) -> (u64, bool) {
    let stuck = queue.groups.iter().filter(|group| group.stuck != 0 && group.stuck() != StuckReason::Paused);
    (stuck.map(|group| group.backlog_messages).sum(), stuck_count(queue) > 0)
}

fn stuck_count(queue: &QueueBacklog) -> usize {
    queue.groups.iter().filter(|group| group.stuck != 0).count()
}
