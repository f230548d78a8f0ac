//! Tests Kafka's calls about records: producing, fetching, offsets and deletion, also across a change of leader.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use skein_client::{Message, QueueSettings};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, Record, ResponseError, Sequenced, batch,
        messages::{
            DeleteRecordsRequest, FetchRequest, InitProducerIdRequest, ListOffsetsRequest,
            OffsetForLeaderEpochRequest, ProduceRequest,
            delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
            fetch_request::{FetchPartition, FetchTopic},
            list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
            offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
            produce_request::{PartitionProduceData, TopicProduceData},
        },
        record, records_in, text, topic,
    },
    scenario, wait,
};
use skein_proto::{
    broker::{Quota, UpdateNamespaceRequest, access_client::AccessClient},
    names::DEFAULT_NAMESPACE,
};
use tokio::time;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Shorter than the wait time of the Fetches that must return early.
const PROMPT: Duration = Duration::from_secs(15);
const LONG_WAIT_MS: i32 = 30_000;

const TOPIC: &str = "orders";

/// The special timestamps that request particular offsets.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;

#[tokio::test]
async fn records_are_stored_found_and_deleted_as_in_kafka() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        Box::pin(records_are_exact_and_found_by_time(cluster)).await.context("offsets")?;
        Box::pin(bad_requests_store_nothing(cluster)).await.context("refusals")?;
        Box::pin(native_messages_and_holes_are_fetched(cluster)).await.context("native messages")?;
        Box::pin(a_follower_names_the_leader(cluster)).await.context("a follower")?;
        Box::pin(a_quota_shows_as_throttle_time(cluster)).await.context("a quota")
    })
    .await;
}

#[tokio::test]
async fn an_idempotent_producer_stores_each_record_once_across_a_failover() {
    scenario::run(LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let (leader, mut connection) = new_topic(cluster, TOPIC, &[]).await?;
        let mut ids = Vec::new();
        for node_id in cluster.running() {
            let request = InitProducerIdRequest::default().with_transactional_id(None);
            let given = kafka::connect(cluster, node_id).await?.call(4, &request).await?;
            ensure!(given.error_code == 0 && !ids.contains(&given.producer_id.0), "{given:?} after {ids:?}");
            ids.push(given.producer_id.0);
        }
        let numbered = |epoch, sequence| {
            let pair =
                [sequence, sequence + 1].map(|number: i32| record(None, Some(&number.to_be_bytes()[..])));
            batch(&pair, Some(Sequenced { producer: ids[0], epoch, sequence }))
        };
        for sequence in (0..10).step_by(2) {
            connection.send(10, &produce_request(TOPIC, -1, vec![numbered(0, sequence)?])).await?;
        }
        // The last two are left in doubt.
        for expected in [0, 2, 4] {
            let answer = connection.receive::<ProduceRequest>(10).await?;
            ensure!(answer.responses[0].partition_responses[0].base_offset == expected, "{answer:?}");
        }
        cluster.kill(leader)?;

        let mut connection = wait::until("the batches to be confirmed again", LIMIT, async || {
            let (_, mut connection) = kafka::leader(cluster, TOPIC, 0).await?;
            for sequence in (2..12).step_by(2) {
                let answer = connection.produce(TOPIC, 0, numbered(0, sequence)?).await?;
                ensure!(answer.error_code == 0 && answer.base_offset == i64::from(sequence), "{answer:?}");
            }
            Ok(connection)
        })
        .await?;
        let gap = connection.produce(TOPIC, 0, numbered(0, 14)?).await?;
        expect(gap.error_code, ResponseError::OutOfOrderSequenceNumber)?;
        let fetched = records_in(&connection.fetch(TOPIC, 0, 0, 0).await?)?;
        let values: Vec<_> = fetched.iter().filter_map(|record| record.value.as_deref()).collect();
        ensure!(values.concat() == (0..12).flat_map(i32::to_be_bytes).collect::<Vec<_>>(), "{values:?}");
        ensure!(
            connection.produce(TOPIC, 0, numbered(1, 0)?).await?.base_offset == 12,
            "a new epoch begins at 0"
        );
        let fenced = connection.produce(TOPIC, 0, numbered(0, 12)?).await?;
        expect(fenced.error_code, ResponseError::InvalidProducerEpoch)
    })
    .await;
}

async fn records_are_exact_and_found_by_time(cluster: &Cluster) -> Result<()> {
    let (leader, mut connection) = new_topic(cluster, TOPIC, &[]).await?;
    ensure!(list_offset(&mut connection, TOPIC, MAX_TIMESTAMP).await? == (-1, -1), "it has no records");
    let mut sent = [timed(100), timed(400), timed(250), timed(300), timed(350)];
    (sent[0].key, sent[1].key, sent[2].value) = (None, Some(Bytes::new()), None);
    sent[3].headers.insert(text("null"), None);
    let mut waiting = kafka::connect(cluster, leader).await?;
    waiting.send(12, &fetch_request(TOPIC, FetchPartition::default(), LONG_WAIT_MS)).await?;
    ensure!(connection.produce(TOPIC, 0, batch(&sent[..3], None)?).await?.base_offset == 0);
    let woken = time::timeout(PROMPT, waiting.receive::<FetchRequest>(12)).await??;
    ensure!(
        records_in(&woken.responses[0].partitions[0])?.len() == 3,
        "the first batch exceeds the limit of 0"
    );
    ensure!(connection.produce(TOPIC, 0, batch(&sent[3..], None)?).await?.base_offset == 3);

    let fetched = connection.fetch(TOPIC, 0, 1, 0).await?;
    ensure!((fetched.log_start_offset, fetched.last_stable_offset, fetched.high_watermark) == (0, 5, 5));
    let content = |record: &Record| {
        (record.key.clone(), record.value.clone(), record.headers.clone(), record.timestamp)
    };
    let got = records_in(&fetched)?;
    ensure!(got.iter().map(content).eq(sent.iter().map(content)), "{got:?}");
    ensure!(got.iter().map(|record| record.offset).eq(0..5), "{got:?}");
    for (query, expected) in
        [(LATEST, (5, -1)), (50, (0, 100)), (260, (1, 400)), (MAX_TIMESTAMP, (1, 400)), (401, (-1, -1))]
    {
        let listed = list_offset(&mut connection, TOPIC, query).await?;
        ensure!(listed == expected, "{query}: {listed:?}");
    }

    ensure!(delete_records(&mut connection, TOPIC, 6).await? == (ResponseError::OffsetOutOfRange.code(), -1));
    ensure!(delete_records(&mut connection, TOPIC, 2).await? == (0, 2), "within a batch");
    for (query, expected) in
        [(EARLIEST, (2, -1)), (EARLIEST_LOCAL, (2, -1)), (260, (3, 300)), (MAX_TIMESTAMP, (4, 350))]
    {
        let listed = list_offset(&mut connection, TOPIC, query).await?;
        ensure!(listed == expected, "{query} after the deletion: {listed:?}");
    }
    for offset in [-1, 1, 6] {
        let outside = connection.fetch(TOPIC, 0, offset, LONG_WAIT_MS).await?;
        expect(outside.error_code, ResponseError::OffsetOutOfRange)?;
        ensure!((outside.high_watermark, outside.log_start_offset) == (-1, -1), "{outside:?}");
    }
    ensure!(delete_records(&mut connection, TOPIC, -1).await? == (0, 5));
    Ok(())
}

async fn bad_requests_store_nothing(cluster: &Cluster) -> Result<()> {
    let name = "compacted";
    let configs = [("cleanup.policy", "compact"), ("max.message.bytes", "1000")];
    let (_, mut connection) = new_topic(cluster, name, &configs).await?;
    let good = batch(&[timed(1)], None)?;
    let mut damaged = good.to_vec();
    *damaged.last_mut().context("the batch is empty")? ^= 1;
    let large = batch(&[record(Some(b"key"), Some(&[0; 1_000]))], None)?;
    for (request, error) in [
        (produce_request(name, -1, vec![damaged.into()]), ResponseError::CorruptMessage),
        (produce_request(name, -1, vec![large]), ResponseError::MessageTooLarge),
        (produce_request(name, 2, vec![good.clone()]), ResponseError::InvalidRequiredAcks),
        (produce_request(name, 1, vec![good.clone(); 2]), ResponseError::InvalidRequest),
        (produce_request("missing", 1, vec![good.clone()]), ResponseError::UnknownTopicOrPartition),
    ] {
        let answer = &connection.call(10, &request).await?.responses[0].partition_responses[0];
        expect(answer.error_code, error)?;
        ensure!(answer.base_offset == -1 && answer.error_message.is_some(), "{answer:?}");
    }
    let keyless = connection.produce(name, 0, batch(&[timed(1), record(None, None)], None)?).await?;
    expect(keyless.error_code, ResponseError::InvalidRecord)?;
    ensure!(keyless.record_errors.iter().map(|error| error.batch_index).eq([1]), "{keyless:?}");
    expect(
        connection.produce(name, 1, good.clone()).await?.error_code,
        ResponseError::UnknownTopicOrPartition,
    )?;
    expect(delete_records(&mut connection, name, 0).await?.0, ResponseError::PolicyViolation)?;

    ensure!(connection.produce(name, 0, good).await?.base_offset == 0, "something was stored");
    let fetched = records_in(&connection.fetch(name, 0, 0, 0).await?)?;
    ensure!(matches!(&fetched[..], [only] if only.timestamp == 1 && only.key == timed(1).key), "{fetched:?}");
    Ok(())
}

async fn native_messages_and_holes_are_fetched(cluster: &Cluster) -> Result<()> {
    let (name, client) = ("native", cluster.admin_client().await?);
    client
        .create_queue(name, QueueSettings { dedup_window: Some(LIMIT), ..QueueSettings::default() })
        .await?;
    // A repeated id leaves its offset empty.
    let messages = ["a", "a", "b", "b", "a"]
        .map(|id| Message { message_id: id.to_owned(), ..Message::new(id.to_owned()) });
    client.send(name, messages.to_vec()).await?;
    let (_, mut connection) = kafka::leader(cluster, name, 0).await?;
    let fetched = records_in(&connection.fetch(name, 0, 0, 0).await?)?;
    let got: Vec<_> = fetched.into_iter().map(|record| (record.offset, record.value)).collect();
    ensure!(got == [(0, Some(Bytes::from("a"))), (2, Some(Bytes::from("b")))], "{got:?}");

    let hole = connection.fetch(name, 0, 3, LONG_WAIT_MS).await?;
    ensure!(records_in(&hole)?.is_empty() && hole.high_watermark == 5, "{hole:?}");
    let head = hole.records.context("no batch covers the hole")?;
    let base_offset = i64::from_be_bytes(*head.first_chunk().context("the batch has no head")?);
    let last_delta = i32::from_be_bytes(head[23..27].try_into()?);
    ensure!(base_offset + i64::from(last_delta) == 4, "{head:?}");
    Ok(())
}

async fn a_follower_names_the_leader(cluster: &Cluster) -> Result<()> {
    let (name, queue) = ("moving", "moving/0");
    let (old, mut connection) = new_topic(cluster, name, &[]).await?;
    let new = cluster.follower_of(queue).await?;
    connection.send(12, &fetch_request(name, FetchPartition::default(), LONG_WAIT_MS)).await?;
    cluster.make_leader(queue, new).await?;
    time::timeout(PROMPT, connection.receive::<FetchRequest>(12))
        .await
        .context("the Fetch still waits")??;

    let refused = connection.call(10, &produce_request(name, -1, vec![batch(&[timed(1)], None)?])).await?;
    let answer = &refused.responses[0].partition_responses[0];
    expect(answer.error_code, ResponseError::NotLeaderOrFollower).with_context(|| format!("node {old}"))?;
    let (hint, address) = (&answer.current_leader, cluster.kafka_address(new)?);
    ensure!(u64::try_from(hint.leader_id.0)? == new, "{refused:?}");
    ensure!(
        refused.node_endpoints.iter().map(|node| node.port).eq([i32::from(address.port())]),
        "{refused:?}"
    );
    expect(connection.fetch(name, 0, 99, 0).await?.error_code, ResponseError::NotLeaderOrFollower)?;

    let mut connection = kafka::connect(cluster, new).await?;
    for (epoch, code) in [
        (hint.leader_epoch - 1, ResponseError::FencedLeaderEpoch.code()),
        (hint.leader_epoch, 0),
        (hint.leader_epoch + 1, ResponseError::UnknownLeaderEpoch.code()),
    ] {
        let request = fetch_request(name, FetchPartition::default().with_current_leader_epoch(epoch), 0);
        let answer = connection.call(12, &request).await?;
        ensure!(answer.responses[0].partitions[0].error_code == code, "epoch {epoch}: {answer:?}");
    }
    ensure!(connection.produce(name, 0, batch(&[timed(1)], None)?).await?.base_offset == 0);
    let earlier = vec![OffsetForLeaderPartition::default().with_leader_epoch(hint.leader_epoch - 1)];
    let topics = vec![OffsetForLeaderTopic::default().with_topic(topic(name)).with_partitions(earlier)];
    let ends = connection.call(4, &OffsetForLeaderEpochRequest::default().with_topics(topics)).await?;
    let end = &ends.topics[0].partitions[0];
    ensure!((end.error_code, end.leader_epoch, end.end_offset) == (0, hint.leader_epoch, 1), "{end:?}");
    Ok(())
}

async fn a_quota_shows_as_throttle_time(cluster: &Cluster) -> Result<()> {
    let (leader, _) = kafka::leader(cluster, TOPIC, 0).await?;
    let set_rate = async |publish_messages_per_s| {
        let quota = Some(Quota { publish_messages_per_s, ..Quota::default() });
        let update = UpdateNamespaceRequest { name: DEFAULT_NAMESPACE.to_owned(), quota };
        anyhow::Ok(AccessClient::new(cluster.admin_channel(leader)?).update_namespace(update).await?)
    };
    set_rate(1).await?;
    // The quota allows it in five minutes, which is far beyond the test's limit.
    let request = produce_request(TOPIC, -1, vec![batch(&vec![timed(1); 300], None)?]);
    let (mut paused, first) = wait::until("a throttled response", PROMPT, async || {
        let mut connection = kafka::connect(cluster, leader).await?;
        let mut answer = connection.call(10, &request).await?;
        ensure!(answer.throttle_time_ms > 290_000, "{answer:?}");
        Ok((connection, answer.responses[0].partition_responses.remove(0)))
    })
    .await?;
    ensure!(first.error_code == 0, "{first:?}");

    // Its next request is not read until the quota is lifted, so one of another connection overtakes it.
    paused.send(10, &request).await?;
    let other = kafka::connect(cluster, leader).await?.call(10, &request).await?;
    ensure!(other.responses[0].partition_responses[0].base_offset == first.base_offset + 300, "{other:?}");
    set_rate(0).await?;
    let next = paused.receive::<ProduceRequest>(10).await?;
    ensure!(next.responses[0].partition_responses[0].base_offset == first.base_offset + 600, "{next:?}");
    Ok(())
}

async fn new_topic(cluster: &Cluster, name: &str, configs: &[(&str, &str)]) -> Result<(u64, Connection)> {
    kafka::create_topic(cluster, name, 1, configs).await?;
    kafka::leader(cluster, name, 0).await
}

pub(crate) fn timed(timestamp: i64) -> Record {
    Record { timestamp, ..record(Some(b"key"), Some(b"value")) }
}

pub(crate) fn expect(code: i16, error: ResponseError) -> Result<()> {
    ensure!(code == error.code(), "expected {error:?}, got {:?}", ResponseError::try_from_code(code));
    Ok(())
}

/// All batches are for partition 0.
pub(crate) fn produce_request(name: &str, acks: i16, batches: Vec<Bytes>) -> ProduceRequest {
    let partitions =
        batches.into_iter().map(|batch| PartitionProduceData::default().with_records(Some(batch)));
    let data = TopicProduceData::default().with_name(topic(name)).with_partition_data(partitions.collect());
    ProduceRequest::default().with_acks(acks).with_timeout_ms(30_000).with_topic_data(vec![data])
}

pub(crate) fn fetch_request(name: &str, partition: FetchPartition, wait_ms: i32) -> FetchRequest {
    let topics = vec![FetchTopic::default().with_topic(topic(name)).with_partitions(vec![partition])];
    FetchRequest::default().with_max_wait_ms(wait_ms).with_min_bytes(1).with_topics(topics)
}

/// Returns the offset and the timestamp.
async fn list_offset(connection: &mut Connection, name: &str, timestamp: i64) -> Result<(i64, i64)> {
    list_isolated(connection, name, timestamp, 0).await
}

pub(crate) async fn list_isolated(
    connection: &mut Connection,
    name: &str,
    timestamp: i64,
    level: i8,
) -> Result<(i64, i64)> {
    let partitions = vec![ListOffsetsPartition::default().with_timestamp(timestamp)];
    let topics = vec![ListOffsetsTopic::default().with_name(topic(name)).with_partitions(partitions)];
    let request = ListOffsetsRequest::default().with_topics(topics).with_isolation_level(level);
    let answer = connection.call(8, &request).await?;
    let listed = &answer.topics[0].partitions[0];
    ensure!(listed.error_code == 0, "{listed:?}");
    Ok((listed.offset, listed.timestamp))
}

/// Returns the error code and the new start.
pub(crate) async fn delete_records(
    connection: &mut Connection,
    name: &str,
    offset: i64,
) -> Result<(i16, i64)> {
    let partitions = vec![DeleteRecordsPartition::default().with_offset(offset)];
    let topics = vec![DeleteRecordsTopic::default().with_name(topic(name)).with_partitions(partitions)];
    let answer = connection.call(2, &DeleteRecordsRequest::default().with_topics(topics)).await?;
    let deleted = &answer.topics[0].partitions[0];
    Ok((deleted.error_code, deleted.low_watermark))
}
