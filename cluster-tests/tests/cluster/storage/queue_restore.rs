//! Tests restoring one queue of a backup into a cluster that is in use.

use std::{fs, time::Duration};

use anyhow::{Result, bail, ensure};
use skein_client::BackupFile;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    fixture,
    kafka::{
        self,
        messages::{
            GroupId, OffsetCommitRequest, OffsetFetchRequest,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        },
    },
    wait,
};
use tokio::sync::Notify;

use super::backup::Shell;

/// Limit for one wait.
const LIMIT: Duration = Duration::from_secs(45);

const FILL: &str = "
skein queue create orders --dedup-window 1h && skein group create orders mail
for n in 1 2 3 4; do skein publish orders $n --message-id id-$n; done
skein consume orders --group mail --count 2
skein queue create parks --max-deliveries 1 && skein publish parks poison
skein consume parks --count 1 --settle nack
skein queue create clicks --partitions 3
for key in a b c d; do skein publish clicks $key --key $key; done
skein topic create events && skein topic bind events clicks
";

#[tokio::test(flavor = "multi_thread")]
async fn purged_and_deleted_queues_come_back_while_the_cluster_is_in_use() -> Result<()> {
    let shell = Shell(tempfile::tempdir()?);
    let cluster = &Cluster::start_with(&Setup { shards: 3, ..Setup::default() }).await?;
    shell.run(cluster, FILL).await?;
    Box::pin(commit(cluster, [("orders", 3), ("parks", 99)])).await?;
    let clicks = shell.run(cluster, "skein backup file >&2 && skein --json browse clicks | sort").await?;
    shell
        .run(cluster, "skein queue purge orders && skein publish orders 5 && skein queue delete clicks")
        .await?;
    Box::pin(commit(cluster, [("orders", 5), ("parks", 77)])).await?;
    shell.refused(cluster, "skein restore file --queue orders", "--as").await?;
    shell.refused(cluster, "skein restore file --queue ordres", "has no queue \"ordres\"").await?;

    Box::pin(interrupt(&shell, cluster, "orders", "copy")).await?;
    shell.refused(cluster, "skein --json queue show copy", "QUEUE_NOT_FOUND").await?;
    shell.run(cluster, "skein queue create meanwhile && skein topic create news").await?;
    Box::pin(expect_offsets(cluster, "orders=5 parks=77")).await?;
    shell.refused(cluster, "skein restore file --queue clicks", "--abort").await?;
    let restored = shell.json(cluster, "skein --json restore file --queue orders --as copy").await?;
    ensure!(restored["was_resumed"] == true, "{restored}");

    Box::pin(interrupt(&shell, cluster, "orders", "abandoned")).await?;
    shell.run(cluster, "skein restore --abort && skein restore file --queue clicks").await?;
    shell.run(cluster, "skein restore file --queue parks --as parks2").await?;
    Box::pin(expect_offsets(cluster, "copy=3 orders=5 parks=77 parks2=1")).await?;
    let checks = [
        ("skein --json browse clicks | sort", clicks.as_str()),
        ("skein publish events e >&2 && skein browse clicks | sort", "a b c d e"),
        ("skein queue redrive parks2 --parked >&2 && skein consume parks2 --count 1", "poison"),
        ("skein restore file --queue parks --as parks3 >&2", ""),
        ("skein queue redrive parks3 --to meanwhile", "moved 1, left 0"),
        ("skein publish copy again --message-id id-1 >&2; skein browse copy", "3 4"),
        // The ids that the purged queue remembers do not keep its messages out.
        ("skein queue redrive copy --to orders", "moved 2, left 0"),
        ("skein consume orders --group mail --count 3", "5 3 4"),
        ("skein queue delete copy >&2 && skein restore file --queue orders --as copy >&2", ""),
        ("skein consume copy --group mail --count 2", "3 4"),
    ];
    shell.expect(cluster, &checks).await
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_of_the_first_format_are_restored_one_by_one() -> Result<()> {
    let shell = Shell(tempfile::tempdir()?);
    let cluster = &Cluster::start_with(&Setup { node_count: 1, shards: 2, ..Setup::default() }).await?;
    fs::copy(fixture::directory().join("backup-1.skein"), shell.0.path().join("old"))?;
    shell.refused(cluster, "skein restore old --queue orders", "queue \"dead\" is missing").await?;
    shell.refused(cluster, "skein restore old --queue größe", "--namespace").await?;
    shell.refused(cluster, "skein --json restore old --queue größe -n shop", "NAMESPACE_NOT_FOUND").await?;
    shell.run(cluster, "skein namespace create shop && skein restore old --queue dead").await?;
    let checks = [
        ("skein restore old --queue orders 2>&1 | grep -c 'pending dead letters'", "1"),
        ("skein consume orders --group mail --count 3", "4 5 6"),
        ("skein consume orders --group europe --count 4", "1 2 3 4"),
        ("skein restore old --queue clicks --as taps 2>&1 | grep -c '\"events\"'", "1"),
        ("skein browse taps | sort", "a b c d"),
        ("skein restore old --queue größe -n shop >&2 && skein browse größe -n shop", "two geese"),
        ("skein --json user list", ""),
    ];
    shell.expect(cluster, &checks).await
}

/// Stops a restore once the definitions are staged, with the pieces of the other shards on their way.
async fn interrupt(shell: &Shell, cluster: &Cluster, queue: &str, name: &str) -> Result<()> {
    let (client, sent) = (cluster.admin_client().await?, Notify::new());
    let file = BackupFile::open(shell.0.path().join("file"), drop)?;
    let on_progress = |_| sent.notify_one();
    tokio::select! {
        biased;
        () = sent.notified() => Ok(()),
        ended = Box::pin(client.restore_queue(&file, queue, name, on_progress)) => bail!("it ended: {ended:?}"),
    }
}

async fn commit(cluster: &Cluster, offsets: [(&'static str, i64); 2]) -> Result<()> {
    let topics = offsets.map(|(name, offset)| {
        let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(offset)];
        OffsetCommitRequestTopic::default().with_name(kafka::topic(name)).with_partitions(partitions)
    });
    let request = OffsetCommitRequest::default().with_group_id(GroupId(kafka::text("readers")));
    let request = request.with_generation_id_or_member_epoch(-1).with_topics(topics.into());
    wait::until("the offsets to be committed", LIMIT, async || {
        let answer = kafka::coordinator(cluster, "readers").await?.1.call(8, &request).await?;
        let mut partitions = answer.topics.iter().flat_map(|topic| &topic.partitions);
        ensure!(partitions.all(|partition| partition.error_code == 0), "{answer:?}");
        Ok(())
    })
    .await
}

async fn expect_offsets(cluster: &Cluster, expected: &str) -> Result<()> {
    let request =
        OffsetFetchRequest::default().with_group_id(GroupId(kafka::text("readers"))).with_topics(None);
    wait::until("the offsets to be fetched", LIMIT, async || {
        let answer = kafka::coordinator(cluster, "readers").await?.1.call(7, &request).await?;
        let offsets = answer
            .topics
            .iter()
            .map(|it| format!("{}={}", it.name.as_str(), it.partitions[0].committed_offset));
        ensure!(offsets.eq(expected.split(' ')), "{answer:?}");
        Ok(())
    })
    .await
}
