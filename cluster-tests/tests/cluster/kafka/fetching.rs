//! Tests fetch sessions, reads from disk, and fetching from a follower in the client's rack.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::{NO_PAGE_MEMORY, Setup},
    kafka::{
        self, Connection, ResponseError, Transactional, batch,
        messages::{
            DescribeClusterRequest, FetchRequest, FetchResponse, MetadataRequest,
            fetch_request::{FetchPartition, FetchTopic, ForgottenTopic},
            fetch_response::PartitionData,
        },
        record, records_in, text, topic,
    },
    links::Flow,
    scenario, wait,
};

const LIMIT: Duration = Duration::from_secs(120);
const TOPIC: &str = "orders";
const VERSION: i16 = 12;
const NOT_LEADER: i16 = 6;

#[tokio::test]
async fn a_session_names_only_the_partitions_that_have_changed() {
    scenario::run_with(&Setup { node_count: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        kafka::create_topic(cluster, TOPIC, 300, &[]).await?;
        let (mut reader, mut writer) = (kafka::connect(cluster, 1).await?, kafka::connect(cluster, 1).await?);
        let all: Vec<_> = (0..300).map(|partition| (partition, 0)).collect();
        let full = reader.call(VERSION, &request(&all).with_session_epoch(0)).await?;
        ensure!(full.session_id > 0 && ends(&full) == all, "{full:?}");
        let next =
            |epoch, moved: &[_]| request(moved).with_session_id(full.session_id).with_session_epoch(epoch);
        ensure!(ends(&reader.call(VERSION, &next(1, &[])).await?).is_empty());

        // A node ends waits early for a second after its leaders have changed, as at its start.
        wait::until("the leaders to settle", LIMIT, async || {
            let asked_at = Instant::now();
            writer.call(VERSION, &request(&[(0, 0)]).with_max_wait_ms(1_000)).await?;
            ensure!(asked_at.elapsed() >= Duration::from_secs(1), "the wait has ended early");
            Ok(())
        })
        .await?;
        reader.send(VERSION, &next(2, &[]).with_max_wait_ms(30_000)).await?;
        produce(&mut writer, 299).await?;
        ensure!(
            ends(&reader.receive::<FetchRequest>(VERSION).await?) == [(299, 1)],
            "an append ends the wait"
        );
        ensure!(
            ends(&reader.call(VERSION, &next(3, &[])).await?) == [(299, 1)],
            "the client has not moved on"
        );
        produce(&mut writer, 7).await?;
        produce(&mut writer, 8).await?;
        let forgotten = vec![ForgottenTopic::default().with_topic(topic(TOPIC)).with_partitions(vec![8])];
        let changed = next(4, &[(299, 1)]).with_forgotten_topics_data(forgotten);
        ensure!(ends(&reader.call(VERSION, &changed).await?) == [(7, 1)]);
        ensure!(ends(&reader.call(VERSION, &next(5, &[(7, 1), (299, 0)])).await?) == [(299, 1)], "a seek");

        scenario.client().await?.delete_queue(TOPIC).await?;
        let gone = ends(&reader.call(VERSION, &next(6, &[])).await?);
        ensure!(gone.len() == 299 && gone.iter().all(|(_, end)| *end == -1), "idle partitions fail too");
        let foreign = writer.call(VERSION, &next(7, &[])).await?;
        ensure!(foreign.error_code == ResponseError::FetchSessionIdNotFound.code());
        let repeated = reader.call(VERSION, &next(6, &[])).await?;
        ensure!(repeated.error_code == ResponseError::InvalidFetchSessionEpoch.code());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_follower_serves_its_rack_and_refuses_whatever_it_cannot_know() {
    let setup = Setup { shards: 1, links: true, ..Setup::patient() }.in_zones("a,b,c");
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        kafka::create_topic(cluster, TOPIC, 1, &[]).await?;
        let (leader, mut at_leader) = kafka::leader(cluster, TOPIC, 0).await?;
        let follower = leader % 3 + 1;
        let (rack, mut near) =
            (cluster.zone(follower).context("no zone")?, kafka::connect(cluster, follower).await?);
        produce(&mut at_leader, 0).await?;
        wait::until("a redirect", LIMIT, async || {
            let answer = fetch(&mut kafka::connect(cluster, leader).await?, rack, 0).await?;
            ensure!(
                u64::try_from(answer.preferred_read_replica.0) == Ok(follower)
                    && records_in(&answer)?.is_empty()
            );
            Ok(())
        })
        .await?;
        let listed = at_leader.call(VERSION, &MetadataRequest::default()).await?.brokers;
        let described = at_leader.call(1, &DescribeClusterRequest::default()).await?.brokers;
        ensure!(listed.iter().any(|broker| broker.rack == Some(text(rack))));
        ensure!(described.iter().any(|broker| broker.rack == Some(text(rack))));

        let producer = Transactional { name: "open", topic: TOPIC, bumps_epoch: true, id: -1, epoch: -1 };
        let (_, producer) = producer.init(&mut at_leader, 600_000).await?;
        ensure!(producer.produce(&mut at_leader, 0, 0, record(None, None)).await? == 0);
        let served = wait::until("both records at the follower", LIMIT, async || {
            Some(fetch(&mut near, rack, 0).await?)
                .filter(|answer| answer.high_watermark == 2)
                .context("it lags")
        })
        .await?;
        ensure!(served.last_stable_offset == 1 && records_in(&served)?.len() == 1, "{served:?}");
        for (rack, offset) in [("", 0), ("elsewhere", 0), (rack, 3), (rack, -1)] {
            ensure!(fetch(&mut near, rack, offset).await?.error_code == NOT_LEADER, "{rack:?} at {offset}");
        }
        ensure!(fetch(&mut at_leader, rack, 3).await?.error_code == ResponseError::OffsetOutOfRange.code());

        // A node that lags so far may also close its connections.
        cluster.links()?.set_to(follower, Flow::slow(Duration::from_millis(1_500)));
        while fetch(&mut near, rack, 1).await.is_ok_and(|answer| answer.error_code != NOT_LEADER) {}
        cluster.links()?.heal();

        scenario.client().await?.set_replicas(1).await?;
        cluster.wait_replicas(1, LIMIT).await?;
        let former = kafka::leader(cluster, TOPIC, 0).await?.0 % 3 + 1;
        let rack = cluster.zone(former).context("no zone")?;
        wait::until("a refusal without a replica", LIMIT, async || {
            let code = fetch(&mut kafka::connect(cluster, former).await?, rack, 1).await?.error_code;
            Some(code).filter(|code| *code != 0).context("it still serves")
        })
        .await
        .and_then(|code| (code == NOT_LEADER).then_some(()).context(code))
    })
    .await;
}

#[tokio::test]
async fn old_records_are_read_ahead_evenly_and_survive_a_seek() {
    // More than a segment, twice the log's cache, and a full page of blocks in each partition.
    const RECORDS: i64 = 270;
    let value = |partition: i32, offset: i64| format!("{partition}:{offset:06}").repeat(8 << 10).into_bytes();
    let settings = Setup::patient().settings + NO_PAGE_MEMORY;
    scenario::run_with(
        &Setup { node_count: 1, shards: 1, settings, ..Setup::patient() },
        LIMIT,
        async |scenario| {
            let cluster = &scenario.cluster;
            kafka::create_topic(cluster, TOPIC, 4, &[]).await?;
            let mut client = kafka::connect(cluster, 1).await?;
            for (offset, partition) in
                (0..RECORDS).flat_map(|offset| (0..4).map(move |partition| (offset, partition)))
            {
                let records = batch(&[record(None, Some(&value(partition, offset)))], None)?;
                ensure!(client.produce(TOPIC, partition, records).await?.base_offset == offset);
            }
            // The response has space for three records of each partition.
            for from in (0..RECORDS - 6).step_by(3).chain([7, 8, 100]) {
                let wanted =
                    request(&[0, 1, 2, 3].map(|partition| (partition, from))).with_max_bytes(800 << 10);
                let response = client.call(VERSION, &wanted).await?;
                for partition in 0..4 {
                    let read = records_in(&response.responses[0].partitions[usize::try_from(partition)?])?;
                    let expected =
                        (from..from + 3).map(|offset| (offset, Some(value(partition, offset).into())));
                    ensure!(
                        read.into_iter().map(|record| (record.offset, record.value)).eq(expected),
                        "{partition} at {from}"
                    );
                }
            }
            let holds_memory = async |expected: bool| {
                ensure!((cluster.metric(1, "skein_delivery_bytes").await? > 0) == expected);
                Ok(())
            };
            wait::until("the read-ahead to be charged", LIMIT, async || {
                client.call(VERSION, &request(&[(0, 0)])).await?;
                wait::until("a charge", Duration::from_secs(1), async || holds_memory(true).await).await
            })
            .await?;
            wait::until("the read-ahead to expire", LIMIT, async || holds_memory(false).await).await
        },
    )
    .await;
}

fn request(offsets: &[(i32, i64)]) -> FetchRequest {
    let partitions = offsets.iter().map(|&(partition, offset)| {
        FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(1 << 20)
    });
    let topics = vec![FetchTopic::default().with_topic(topic(TOPIC)).with_partitions(partitions.collect())];
    FetchRequest::default().with_min_bytes(1).with_isolation_level(1).with_topics(topics)
}

fn ends(response: &FetchResponse) -> Vec<(i32, i64)> {
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|data| (data.partition_index, data.high_watermark)).collect()
}

async fn fetch(at: &mut Connection, rack: &str, offset: i64) -> Result<PartitionData> {
    let request = request(&[(0, offset)]).with_rack_id(text(rack)).with_max_wait_ms(100);
    let answered = at.call(VERSION, &request).await?.responses.pop();
    answered.and_then(|mut topic| topic.partitions.pop()).context("the partition has no answer")
}

async fn produce(at: &mut Connection, partition: i32) -> Result<()> {
    let stored = at.produce(TOPIC, partition, batch(&[record(None, None)], None)?).await?;
    ensure!(stored.error_code == 0, "{stored:?}");
    Ok(())
}
