//! Checks that a lifetime ends with all queues served, whatever has happened in it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::by_hand::{send, stored_bodies};
use skein_proto::partitions;

use crate::{clients::Clients, system, trace};

/// Every queue's leader must describe it, and its shard must store a new message and return it.
pub(super) async fn check(cx: &Clients) -> Result<()> {
    let attempt = async || {
        let (queues, mut neighbours) = (cx.client.list_queues().await?, BTreeMap::new());
        for queue in &queues {
            ensure!(cx.client.get_queue(&queue.name).await?.has_counts, "no leader describes {}", queue.name);
            neighbours.extend(partitions::parse(&queue.name).is_none().then_some((queue.shard, &queue.name)));
        }
        // The workloads' own queues may be full, or take only some messages.
        for (shard, neighbour) in neighbours {
            let (probe, body) = (format!("served-{shard}"), format!("{:?}", system::now()));
            cx.client.create_colocated_queue(&probe, QueueSettings::default(), neighbour).await?;
            send(&cx.client, &probe, &[&body]).await?;
            ensure!(
                stored_bodies(&cx.client, &probe).await?.contains(&body),
                "shard {shard} returns nothing"
            );
        }
        Ok(queues.len())
    };
    let count = cx.retry("every queue to be served", attempt).await.context("at the end")?;
    trace::count("queues served at the end", count);
    Ok(())
}
