//! Tests what Kafka's clients get from a partition's active segment, and how they get past a hole at its end.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, Compaction, CreateOptions, QueueSettings, QueueUpdate, Retention};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, Record, batch,
        messages::{
            FetchRequest,
            fetch_request::{FetchPartition, FetchTopic},
        },
        record, records_in, topic,
    },
    scenario, wait,
};

const LIMIT: Duration = Duration::from_secs(90);
const SOON: Duration = Duration::from_secs(30);

#[tokio::test]
async fn compaction_and_retention_spare_the_active_segment() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let client = cluster.admin_client().await?;
        Box::pin(a_burst_outlasts_retention_bytes(cluster, &client)).await.context("retention")?;
        Box::pin(the_active_segment_is_not_compacted(cluster, &client)).await.context("compaction")
    })
    .await;
}

async fn a_burst_outlasts_retention_bytes(cluster: &Cluster, client: &Client) -> Result<()> {
    kafka::create_topic(cluster, "burst", 1, &[("retention.bytes", "250000")]).await?;
    let (_, mut leader) = kafka::leader(cluster, "burst", 0).await?;
    for _ in 0..10 {
        produce(&mut leader, "burst", &[record(None, Some(&[7; 100_000]))]).await?;
    }
    ensure!(offsets(&mut leader, "burst").await? == Vec::from_iter(0..10));

    client.update_queue("burst", QueueUpdate::new().kafka_config("segment.ms", Some("1".to_owned()))).await?;
    wait::until("the least batches that have so many bytes", SOON, async || {
        let start = leader.fetch("burst", 0, 10, 0).await?.log_start_offset;
        ensure!(start == 7, "the log starts at {start}");
        Ok(())
    })
    .await
}

async fn the_active_segment_is_not_compacted(cluster: &Cluster, client: &Client) -> Result<()> {
    let compact = [("cleanup.policy", "compact"), ("delete.retention.ms", "1")];
    let topics = [
        ("default", ("segment.ms", "604800000")),
        ("brief", ("segment.ms", "1")),
        ("small", ("segment.bytes", "1500")),
    ];
    for (name, segment) in topics {
        kafka::create_topic(cluster, name, 1, &[compact[0], compact[1], segment]).await?;
    }
    let settings = QueueSettings { retention: Retention::Limits, ..QueueSettings::default() };
    let compaction = Compaction::new().tombstone_retention(Duration::from_millis(1));
    for name in ["adopted", "native"] {
        client.create_queue_with(name, settings.clone(), CreateOptions::new().compaction(compaction)).await?;
    }
    let policy = QueueUpdate::new().kafka_config("cleanup.policy", Some("compact".to_owned()));
    client.update_queue("adopted", policy).await?;
    let (_, mut leader) = kafka::leader(cluster, "native", 0).await?;
    let value = |key: &[u8]| record(Some(key), Some(&[7; 1_000]));
    let changes = [value(b"a"), value(b"a"), value(b"b"), value(b"b"), record(Some(b"b"), None)];
    for name in ["default", "brief", "small", "adopted", "native"] {
        produce(&mut leader, name, &changes).await?;
    }
    // The native queue comes last, and takes two passes. So by then the cleaner has also visited the others.
    for (name, expected) in [
        ("native", vec![1]),
        ("brief", vec![1, 4]),
        ("adopted", vec![1, 4]),
        ("small", vec![1, 2, 3, 4]),
        ("default", vec![0, 1, 2, 3, 4]),
    ] {
        wait::until("the partition to keep what it should", SOON, async || {
            let retained = offsets(&mut leader, name).await?;
            ensure!(retained == expected, "{name} has {retained:?}");
            Ok(())
        })
        .await?;
    }

    // kafka-go must get a record, and none that it would deliver. librdkafka must get one just before the end.
    for (version, marker_offset) in [(10, 1), (12, 4)] {
        let requested =
            vec![FetchPartition::default().with_fetch_offset(2).with_partition_max_bytes(1 << 20)];
        let requested = vec![FetchTopic::default().with_topic(topic("native")).with_partitions(requested)];
        let answer = leader.call(version, &FetchRequest::default().with_topics(requested)).await?;
        let hole = &answer.responses[0].partitions[0];
        let records = records_in(hole)?;
        ensure!(
            matches!(&records[..], [only] if only.control && only.offset == marker_offset),
            "{records:?}"
        );
        let last_delta = i32::from_be_bytes(hole.records.clone().unwrap_or_default()[23..27].try_into()?);
        ensure!(marker_offset + i64::from(last_delta) == 4, "{hole:?}");
    }
    Ok(())
}

async fn produce(leader: &mut Connection, name: &str, records: &[Record]) -> Result<()> {
    let answer = leader.produce(name, 0, batch(records, None)?).await?;
    ensure!(answer.error_code == 0, "{answer:?}");
    Ok(())
}

async fn offsets(leader: &mut Connection, name: &str) -> Result<Vec<i64>> {
    let fetched = leader.fetch(name, 0, 0, 0).await?;
    ensure!(fetched.error_code == 0, "{fetched:?}");
    Ok(records_in(&fetched)?.iter().map(|record| record.offset).collect())
}
