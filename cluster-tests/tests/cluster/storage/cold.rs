//! Tests retention beyond the disks: every protocol and a backup read messages that only the archive has.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use lapin::{
    options::{BasicConsumeOptions, BasicQosOptions},
    types::{AMQPValue, FieldTable},
};
use serde_json::Value;
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    kafka, wait,
};
use skein_proto::broker::{
    Cancel, ConsumeRequest, Credit, Subscribe, broker_client::BrokerClient, consume_request::Request,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::backup::Shell;

const LIMIT: Duration = Duration::from_secs(45);

/// Of 100 kB each, which fill two segments and a half.
const COUNT: u16 = 400;

/// A single expired lease would park a message.
const FILL: &str = "
skein queue create log --retention limits --max-deliveries 1 --lease 2s && skein group create log all
seq 1 400 > numbers && printf '%-100000s.\\n' $(cat numbers) | skein publish log
skein queue update log --local-max-bytes 1MB
skein queue create filler --retention limits --max-messages 1
skein queue create hot && skein publish hot 1
(! skein queue update hot --local-max-age 1h 2>&1) | grep 'only for retention'
(! skein queue update log --kafka-config remote.log.copy.disable=true 2>&1) | grep 'to stop uploads'
";

#[tokio::test(flavor = "multi_thread")]
async fn cold_messages_leave_the_disk_and_wait_out_a_missing_object() -> Result<()> {
    let shell = Shell(tempfile::tempdir()?);
    let (store, key) = (shell.0.path().join("store"), shell.0.path().join("key"));
    fs::create_dir(&store)?;
    fs::write(&key, "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=")?;
    let archive =
        format!("[archive]\nurl = 'file://{}'\nkey_file = {key:?}\ninterval_ms = 100\n", store.display());
    let setup = Setup { node_count: 1, shards: 1, ..Setup::default() };
    let settings = archive + "[log]\nsegment_bytes = 16777216\n";
    let cluster = Box::pin(Cluster::start_with(&Setup { settings, ..setup })).await?;
    let first_segment = cluster.data_dir(1)?.join("log/00000000000000000001.seg");
    ensure!(first_segment.exists());
    shell.run(&cluster, FILL).await?;
    wait::until("the first segment to go", LIMIT, async || {
        let queue: Value = shell.run(&cluster, "skein --json queue show log").await?.parse()?;
        ensure!(queue["cold_bytes"].as_u64() > Some(30_000_000), "{queue}");
        // The log is compacted as it grows, or else only twice a minute.
        shell.run(&cluster, "printf '%-100000s.\\n' $(cat numbers) | skein publish filler").await?;
        ensure!(!first_segment.exists());
        Ok(())
    })
    .await?;

    shell.run(&cluster, "mv store/cold/1 away").await?;
    tokio::time::timeout(LIMIT, Box::pin(cancel(&cluster))).await.context("the cancel got no answer")??;
    let consume = "skein consume log --group all --count 400 | cut -d ' ' -f 1 | cmp - numbers";
    tokio::try_join!(shell.run(&cluster, consume), read_stream(&cluster), mend(&shell, &cluster))?;
    fetch_all(&cluster).await?;

    shell.run(&cluster, "skein backup file").await?;
    drop(cluster);
    let target =
        Box::pin(Cluster::start_with(&Setup { node_count: 1, shards: 1, ..Setup::default() })).await?;
    shell.run(&target, "skein restore file").await?;
    fetch_all(&target).await
}

/// Cancels a consumer whose messages wait for the archive, as `basic.cancel` does. That must cost them no attempt.
async fn cancel(cluster: &Cluster) -> Result<()> {
    let credit = Some(Credit { messages: 5, bytes: 0 });
    let subscribe =
        Subscribe { queue: "log".to_owned(), group: "all".to_owned(), credit, ..Subscribe::default() };
    let (requests, outgoing) = mpsc::unbounded_channel();
    requests.send(ConsumeRequest { request: Some(Request::Subscribe(subscribe)) })?;
    let mut client = BrokerClient::new(cluster.channel(1)?);
    let mut responses = client.consume(UnboundedReceiverStream::new(outgoing)).await?.into_inner();
    wait::until("the consumer to miss the object", LIMIT, async || {
        ensure!(cluster.metric(1, "skein_archive_cold_read_problem").await? == 1);
        Ok(())
    })
    .await?;
    requests.send(ConsumeRequest { request: Some(Request::Cancel(Cancel {})) })?;
    while !responses.message().await?.context("the stream has ended")?.cancelled {}
    Ok(())
}

/// Puts the objects back once readers have missed them, and a hot queue was served meanwhile.
async fn mend(shell: &Shell, cluster: &Cluster) -> Result<()> {
    wait::until("the problem to show", LIMIT, async || {
        ensure!(cluster.metric(1, "skein_archive_cold_read_problem").await? == 1);
        shell.run(cluster, "skein cluster status | grep 'cold/1/.* is missing'").await
    })
    .await?;
    let mut connection = kafka::connect(cluster, 1).await?;
    // This wait outlasts the consumer's lease.
    let cold = connection.fetch("log", 0, 0, 2_500).await?;
    ensure!(cold.error_code == 0 && kafka::records_in(&cold)?.is_empty(), "{}", cold.error_code);
    ensure!(shell.run(cluster, "skein browse hot").await?.contains('1'));
    shell.run(cluster, "mkdir -p store/cold/1 && mv away/* store/cold/1").await.map(drop)
}

async fn read_stream(cluster: &Cluster) -> Result<()> {
    let connection = amqp::connect(cluster, 1).await?;
    let channel = connection.create_channel().await?;
    channel.basic_qos(COUNT, BasicQosOptions::default()).await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-stream-offset".into(), AMQPValue::LongString("first".into()));
    let mut consumer =
        channel.basic_consume("log".into(), "".into(), BasicConsumeOptions::default(), arguments).await?;
    for number in 1..=COUNT {
        let next = tokio::time::timeout(LIMIT, consumer.try_next()).await??;
        check(&next.context("the consumer has ended")?.data, number.into())?;
    }
    Ok(())
}

async fn fetch_all(cluster: &Cluster) -> Result<()> {
    let ((_, mut connection), mut next) = (kafka::leader(cluster, "log", 0).await?, 0);
    while next < i64::from(COUNT) {
        let records = wait::until("records", LIMIT, async || {
            let fetched = connection.fetch("log", 0, next, 500).await?;
            Some(kafka::records_in(&fetched)?).filter(|all| !all.is_empty()).context(fetched.error_code)
        })
        .await?;
        for record in records {
            next += 1;
            check(&record.value.unwrap_or_default(), next)?;
        }
    }
    Ok(())
}

fn check(body: &[u8], number: i64) -> Result<()> {
    ensure!(
        body.len() == 100_001 && body.starts_with(format!("{number} ").as_bytes()),
        "message {number} differs"
    );
    Ok(())
}
