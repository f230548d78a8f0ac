//! Tests the quotas of consumers, client ids and default users.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_cluster_tests::{
    cluster::Setup,
    kafka::{
        self, Connection, batch,
        messages::{
            FetchRequest, ProduceRequest,
            fetch_request::{FetchPartition, FetchTopic},
            produce_request::{PartitionProduceData, TopicProduceData},
        },
        record, records_in, topic,
    },
    scenario,
};

const LIMIT: Duration = Duration::from_secs(90);
const PRODUCING: &str = "producer_byte_rate";
const CONSUMING: &str = "consumer_byte_rate";

/// A batch takes 100 s at this rate, so no machine is slow enough to pay its debt during the test.
const RATE: f64 = 1_000.0;
const BATCH_BYTES: usize = 100_000;

#[tokio::test]
async fn the_most_specific_quota_pauses_a_client_until_it_is_lifted() {
    scenario::run_with(&Setup { node_count: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let client = async |id: &str| anyhow::Ok(kafka::connect(cluster, 1).await?.with_client_id(id));
        kafka::create_topic(cluster, "orders", 1, &[]).await?;
        let (mut admin, any_client) = (client("admin").await?, [("client-id", None)]);
        let trusted = [("user", None), ("client-id", Some("trusted"))];
        for key in [PRODUCING, CONSUMING] {
            ensure!(admin.set_quota(&any_client, key, RATE).await? == 0);
            ensure!(admin.set_quota(&trusted, key, 1e12).await? == 0);
        }
        let of_default = ["client-id=* producer_byte_rate=1000 consumer_byte_rate=1000"];
        ensure!(admin.quotas(&[("client-id", 2, None)], true).await? == of_default);
        ensure!(admin.quotas(&[("client-id", 2, None)], false).await?.len() == 2);
        ensure!(
            admin.quotas(&[("client-id", 0, Some("trusted")), ("user", 1, None)], true).await?.len() == 1
        );

        // Each client id has a debt of its own, which its connections share.
        let mut loader = client("loader").await?;
        ensure!((10_000..110_000).contains(&produce(&mut loader).await?));
        ensure!((10_000..110_000).contains(&produce(&mut client("other").await?).await?));
        ensure!(produce(&mut client("loader").await?).await? > 110_000);
        ensure!(produce(&mut client("trusted").await?).await? == 0);
        ensure!(fetch(&mut client("trusted").await?).await? == (4, 0));
        let mut reader = client("reader").await?;
        ensure!(
            matches!(fetch(&mut reader).await?, (1, 10_000..110_000)),
            "one batch is more than a second's worth"
        );

        ensure!(matches!(fetch(&mut reader).await?, (0, 1..)), "it is in debt");
        ensure!(admin.set_quota(&any_client, CONSUMING, 0.0).await? == 0);
        ensure!(fetch(&mut reader).await? == (4, 0));

        // Its connection would be paused for longer than the test may take.
        let answers = tokio::try_join!(produce(&mut loader), admin.set_quota(&any_client, PRODUCING, 0.0))?;
        ensure!(answers == (0, 0), "{answers:?}");
        ensure!(admin.quotas(&[], false).await?.len() == 1);
        Ok(())
    })
    .await;
}

/// Stores a batch, and returns the throttle time.
async fn produce(at: &mut Connection) -> Result<i32> {
    let records = batch(&[record(None, Some(&vec![7; BATCH_BYTES]))], None)?;
    let partitions = vec![PartitionProduceData::default().with_records(Some(records))];
    let topics = vec![TopicProduceData::default().with_name(topic("orders")).with_partition_data(partitions)];
    let answer = at
        .call(9, &ProduceRequest::default().with_acks(-1).with_timeout_ms(30_000).with_topic_data(topics))
        .await?;
    ensure!(answer.responses[0].partition_responses[0].error_code == 0, "{answer:?}");
    Ok(answer.throttle_time_ms)
}

/// Returns how many records a Fetch gets, and the throttle time.
async fn fetch(at: &mut Connection) -> Result<(usize, i32)> {
    let partitions = vec![FetchPartition::default().with_partition_max_bytes(1 << 20)];
    let topics = vec![FetchTopic::default().with_topic(topic("orders")).with_partitions(partitions)];
    let answer = at.call(12, &FetchRequest::default().with_topics(topics)).await?;
    let records = answer.responses.first().map(|topic| records_in(&topic.partitions[0])).transpose()?;
    Ok((records.unwrap_or_default().len(), answer.throttle_time_ms))
}
