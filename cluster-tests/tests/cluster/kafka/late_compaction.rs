//! Tests that tombstones erase values in batches from before a topic had compaction.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_client::{BackupFile, BackupWriter, Position};
use skein_cluster_tests::{
    by_hand::{stored_bodies, take_bodies},
    checkpoints,
    cluster::{Cluster, Setup},
    kafka::{self, ShareSession, batch, record, records_in},
    scenario, wait,
};

use super::admin::{SET, TOPIC, alter};

const LIMIT: Duration = Duration::from_secs(120);
/// The type of a group's configuration.
const GROUP: i8 = 32;

const NAME: &str = "people";

/// One in each batch of 100: at its start, at its end, and between them.
const KEPT: [i64; 10] = [0, 199, 250, 301, 498, 555, 666, 777, 888, 950];

#[tokio::test]
async fn no_reader_gets_an_erased_value_also_after_its_tombstone_a_restart_and_a_restore() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (cluster, client) = (&scenario.cluster, scenario.client().await?);
        kafka::create_topic(cluster, NAME, 1, &[("delete.retention.ms", "1")]).await?;
        client.create_group(NAME, "early", Position::First).await?;
        let (_, mut leader) = kafka::leader(cluster, NAME, 0).await?;
        let of = |key: i64, has_value: bool| {
            let text = key.to_string();
            record(Some(text.as_bytes()), has_value.then_some(text.as_bytes()))
        };
        let values: Vec<_> = (0..1_000).map(|key| of(key, true)).collect();
        for records in values.chunks(100) {
            ensure!(leader.produce(NAME, 0, batch(records, None)?).await?.error_code == 0);
        }
        for (name, value) in [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1000")] {
            ensure!(alter(&mut leader, (TOPIC, NAME), (name, SET, value), false).await?.is_none());
        }
        let tombstones = (0..1_000).filter(|key| !KEPT.contains(key)).map(|key| of(key, false));
        let records: Vec<_> = tombstones.chain([of(1_990, true)]).collect();
        ensure!(leader.produce(NAME, 0, batch(&records, None)?).await?.error_code == 0);
        wait::until("the values and then their tombstones to go", LIMIT, async || only_kept(cluster).await)
            .await?;

        let expected: Vec<_> = KEPT.iter().chain(&[1_990]).map(i64::to_string).collect();
        client.create_group(NAME, "late", Position::First).await?;
        for group in ["early", "late"] {
            let mut consumer = client.consumer(NAME, group).build().await?;
            ensure!(take_bodies(&mut consumer, expected.len()).await? == expected, "{group}");
        }
        ensure!(stored_bodies(&client, NAME).await? == expected);

        let (path, target) = (cluster.dir().join("backup"), Cluster::start(1).await?);
        client.backup(BackupWriter::create(&path)?, drop).await?;
        Box::pin(target.admin_client().await?.restore(&BackupFile::open(path, drop)?, drop)).await?;
        only_kept(&target).await?;
        let (_, mut coordinator) = kafka::leader(&target, NAME, 0).await?;
        let mut sharer = ShareSession::new("sharing", "one", NAME, 1);
        let earliest = ("share.auto.offset.reset", SET, "earliest");
        ensure!(alter(&mut coordinator, (GROUP, "sharing"), earliest, false).await?.is_none());
        let shared = wait::until("a share group's records", LIMIT, async || {
            let (code, records) = sharer.fetch(&mut coordinator, &[], 500, 500).await?;
            ensure!(code == 0 && !records.is_empty(), "error {code}");
            Ok(records)
        });
        ensure!(
            shared.await?.iter().all(|(record, _)| record.offset == 1_990 || KEPT.contains(&record.offset))
        );

        checkpoints::purge(cluster, 1).await?;
        for node_id in scenario.cluster.node_ids() {
            scenario.cluster.terminate(node_id).await?;
        }
        scenario.cluster.heal().await?;
        only_kept(&scenario.cluster).await
    })
    .await;
}

/// Each Fetch begins with the first kept record from its offset on, and has no other than kept ones.
async fn only_kept(cluster: &Cluster) -> Result<()> {
    for from in [0, 1, 200, 251, 951] {
        let fetched = wait::until("the leader's answer", LIMIT, async || {
            let fetched = kafka::leader(cluster, NAME, 0).await?.1.fetch(NAME, 0, from, 0).await?;
            ensure!(fetched.error_code == 0, "{fetched:?}");
            Ok(fetched)
        });
        let records = records_in(&fetched.await?)?;
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        let expected = KEPT.into_iter().chain([1_990]).filter(|offset| *offset >= from);
        ensure!(offsets.iter().copied().eq(expected), "from {from}, there are {} records", offsets.len());
        let is_right = |it: &kafka::Record| it.value.as_deref() == Some(it.offset.to_string().as_bytes());
        ensure!(records.iter().all(is_right), "{records:?}");
    }
    Ok(())
}
