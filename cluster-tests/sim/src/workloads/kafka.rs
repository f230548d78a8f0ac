//! Runs the chaos tests' Kafka producers and consumer on their own topic, and reads from possibly deposed leaders.

pub(super) mod client;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use skein_cluster_tests::{
    chaos::kafka::KafkaWorkload,
    checks::Verdict,
    history::View,
    kafka::{
        self, Connection, ResponseError,
        messages::{
            ListOffsetsRequest,
            list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        },
    },
    recorder::Recorder,
    stamp,
};

use self::client::Topic;
use crate::{clients::Clients, trace};

const TOPIC: &str = "kafka-records";
const PAUSE: Duration = Duration::from_millis(600);

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let topic = Topic::create(cx, TOPIC, 1, &[("retention.ms", "-1")]).await?;
    // This workload has its own history, because the shared one enforces a time limit on publishes. No limit applies to
    // a Kafka client that cannot reach its leader.
    let recorder = Recorder::start();
    let workload = KafkaWorkload::start_on(topic.route.clone(), &recorder, PAUSE, rand::random());
    topic.probe_nodes(async |node| check_end(node, workload.confirmed_end()).await).await?;
    let observed = workload.finish().await?;
    let view = topic.in_time(read_all(&topic, &recorder, observed.high_watermark())).await?;
    trace::count("Kafka records judged", view.contents.len());
    trace::count("Kafka resends", observed.resend_count);
    recorder.with(|history| {
        history.kept.extend([TOPIC.to_owned()]);
        history.views.push(view);
    });
    // With one view, the best verdict is "unknown". Replicas are compared by their digests instead.
    if let (verdict @ Verdict::Violated(_), _) = recorder.verdict() {
        bail!("{verdict}");
    }
    recorder.with(|history| observed.check_topic(TOPIC, history))
}

/// Checks that a node reports an end offset of at least `end`. A node that lacks confirmed records must return a
/// retriable error instead.
async fn check_end(node: &mut Connection, end: i64) -> Result<()> {
    let (request, (code, shown)) = if rand::random() {
        let answer = node.fetch(TOPIC, 0, end, 0).await?;
        ("Fetch", (answer.error_code, answer.high_watermark))
    } else {
        ("ListOffsets", latest_offset(node).await?)
    };
    if let Some(error) = ResponseError::try_from_code(code) {
        ensure!(error.is_retriable(), "{request} at the confirmed end {end} got {error:?}");
    } else {
        ensure!(shown >= end, "{request} shows the end {shown}, although {end} was confirmed");
        trace::count("Kafka end offsets judged", 1);
    }
    Ok(())
}

async fn latest_offset(node: &mut Connection) -> Result<(i16, i64)> {
    let latest = vec![ListOffsetsPartition::default().with_timestamp(-1)];
    let topics = vec![ListOffsetsTopic::default().with_name(kafka::topic(TOPIC)).with_partitions(latest)];
    let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(topics);
    let answer = node.call(7, &request).await?.topics.pop().and_then(|mut topic| topic.partitions.pop());
    answer.map(|answer| (answer.error_code, answer.offset)).context("the partition has no answer")
}

async fn read_all(topic: &Topic<'_>, recorder: &Recorder, end: i64) -> Result<View> {
    let mut view =
        View { node_id: 0, queue: TOPIC.to_owned(), invoked: recorder.now(), contents: Vec::new() };
    let (mut partition, mut next) = (topic.partition(0), 0);
    while next < end {
        for record in partition.fetch(next).await?.0 {
            next = record.offset + 1;
            view.contents.push((record.offset.try_into()?, stamp::open(&record.value.unwrap_or_default())));
        }
    }
    Ok(view)
}
