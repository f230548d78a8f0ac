//! Tests the metrics of the limits that applications reach by running long enough.

use std::{num::NonZeroU64, time::Duration};

use anyhow::ensure;
use skein_client::{Message, Position, QueueSettings, Quota};
use skein_cluster_tests::{cluster::Setup, scenario, wait};

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn each_limit_shows_whatever_is_nearest_to_it() {
    scenario::run_with(&Setup { node_count: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (cluster, client) = (&scenario.cluster, scenario.client().await?);
        for (queue, group_count) in [("quiet", 1), ("leaky", 16)] {
            client.create_queue(queue, QueueSettings::default()).await?;
            for number in 0..group_count {
                client.create_group(queue, &format!("run-{number}"), Position::First).await?;
            }
        }
        client.send("quiet", vec![Message::new(vec![7; 60_000])]).await?;
        let mut quota = Quota::default();
        (quota.queues, quota.stored_bytes) = (NonZeroU64::new(8), NonZeroU64::new(100_000));
        client.update_namespace("default", quota).await?;
        wait::until("the metrics", LIMIT, async || {
            let metrics = cluster.metrics(1).await?;
            for series in [
                r#"{limit="queue_groups",holder="leaky"} 0.015625"#,
                r#"{limit="queue_producers",holder="quiet"} 0.0001"#,
                r#"{limit="transactional_ids",holder=""} 0"#,
                r#"{limit="namespaces",holder=""} 0.001"#,
                r#"{limit="namespace_queues",holder="default"} 0.25"#,
                r#"{limit="namespace_stored_bytes",holder="default"} 0.60"#,
            ] {
                ensure!(metrics.contains(&format!("skein_limit_usage_ratio{series}")), "{series} is missing");
            }
            Ok(())
        })
        .await?;
        let open = cluster.metric(1, "skein_connections").await?;
        ensure!(open > 0 && open < cluster.metric(1, "skein_connections_limit").await?);
        Ok(())
    })
    .await;
}
