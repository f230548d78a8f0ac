//! Updates and deletes the keys of a compacted Kafka topic, and accounts for every offset that a Fetch skips.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join;
use skein_cluster_tests::kafka::{
    self, Connection, Record,
    messages::{
        IncrementalAlterConfigsRequest,
        incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
    },
    text,
};
use skein_proto::features::FeatureLevel;
use tokio::time::{self, Instant};

use super::kafka::client::{Partition, Topic};
use crate::{clients::Clients, trace};

const TOPIC: &str = "kafka-compacted";

/// The resource type of a topic's configuration.
const TOPIC_RESOURCE: i8 = 2;

const WRITE_EVERY: Duration = Duration::from_millis(300);
const READ_EVERY: Duration = Duration::from_millis(1_500);
const DRAIN_PAUSE: Duration = Duration::from_millis(500);

/// The size limit of the active segment. An age limit would be unreliable, since clocks jump.
const SEGMENT_BYTES: usize = 2_000;
const KEY_BYTES: usize = 100;

/// Bounds on the records in the active segment. A stored record is larger than its key, but not four times as large.
const SPARED_MAX: usize = SEGMENT_BYTES / KEY_BYTES;
const SPARED_MIN: usize = SPARED_MAX / 4;

struct Log {
    /// Each record and when it was first sent, by offset.
    sent: RefCell<Vec<(Record, Instant)>>,
    tombstone_retention: Duration,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let retention_ms: u64 = [0, 1_000, 8_000, 86_400_000][rand::random_range(0..4)];
    let (segment, retention) = (SEGMENT_BYTES.to_string(), retention_ms.to_string());
    // A topic that gets compaction later has batches in which only some records die.
    let late_batches =
        if cx.world.first_level == FeatureLevel::NEWEST { rand::random_range(0..3) * 5 } else { 0 };
    let policy = if late_batches == 0 { "compact" } else { "delete" };
    let configs =
        [("cleanup.policy", policy), ("segment.bytes", &segment), ("delete.retention.ms", &retention)];
    let topic = Topic::create(cx, TOPIC, 1, &configs).await?;
    let log = Log { sent: RefCell::default(), tombstone_retention: Duration::from_millis(retention_ms) };
    let (mut writer, mut reader) = (topic.partition(0), topic.partition(0));
    let write = async {
        for _ in 0..late_batches {
            writer.append(&log.next_batch()).await?;
        }
        if late_batches > 0 {
            writer
                .link
                .call("IncrementalAlterConfigs", async |node| set_policy(node, "compact").await)
                .await?;
            trace::count("batches from before compaction", late_batches);
        }
        while cx.is_running() {
            writer.append(&log.next_batch()).await?;
            time::sleep(WRITE_EVERY).await;
        }
        Ok(())
    };
    let read = async {
        while cx.is_running() {
            log.read(&mut reader, 1).await?;
            time::sleep(READ_EVERY).await;
        }
        Ok(())
    };
    topic.in_time(try_join(write, read)).await?;
    topic.in_time(log.until_compacted(&mut reader)).await.context("waiting for compaction")?;
    // Otherwise tombstones could expire while the replicas' counts are compared.
    let end_compaction = async |node: &mut Connection| set_policy(node, "delete").await;
    topic.in_time(reader.link.call("IncrementalAlterConfigs", end_compaction)).await
}

async fn set_policy(node: &mut Connection, policy: &str) -> Result<(i16, ())> {
    let policy = AlterableConfig::default().with_name(text("cleanup.policy")).with_value(Some(text(policy)));
    let topic =
        AlterConfigsResource::default().with_resource_type(TOPIC_RESOURCE).with_resource_name(text(TOPIC));
    let request =
        IncrementalAlterConfigsRequest::default().with_resources(vec![topic.with_configs(vec![policy])]);
    Ok((node.call(1, &request).await?.responses.pop().context("the topic has no answer")?.error_code, ()))
}

impl Log {
    fn next_batch(&self) -> Vec<Record> {
        let mut sent = self.sent.borrow_mut();
        let records = (sent.len()..).take(rand::random_range(1..=6)).map(|offset| {
            // Most keys fall out of use, so their last records must survive many passes.
            let first = if rand::random_ratio(1, 10) { 0 } else { offset / 5 };
            let key = format!("{:KEY_BYTES$}", rand::random_range(first..offset / 5 + 5));
            let value = offset.to_string();
            kafka::record(Some(key.as_bytes()), rand::random_ratio(4, 5).then_some(value.as_bytes()))
        });
        let records: Vec<_> = records.collect();
        sent.extend(records.iter().map(|record| (record.clone(), Instant::now())));
        records
    }

    /// Waits until no key occurs twice before the active segment.
    async fn until_compacted(&self, partition: &mut Partition) -> Result<()> {
        let sent = self.sent.borrow().clone();
        loop {
            let (kept, mut keys) = (self.read(partition, sent.len()).await?, BTreeSet::new());
            let mut cleaned = kept.range(..sent.len().saturating_sub(SPARED_MAX));
            if cleaned.all(|offset| keys.insert(&sent[*offset].0.key)) {
                trace::count("records dropped by key compaction", sent.len() - kept.len());
                return Ok(());
            }
            time::sleep(DRAIN_PAUSE).await;
        }
    }

    /// Reads and checks the partition from its start to at least `end`, and returns the offsets that it has.
    async fn read(&self, partition: &mut Partition, end: usize) -> Result<BTreeSet<usize>> {
        let (mut kept, mut from) = (BTreeSet::new(), 0);
        while from < end {
            let (records, high_watermark) = partition.fetch(from.try_into()?).await?;
            kept.extend(self.check(from, &records, high_watermark.try_into()?)?);
            from = kept.last().map_or(0, |last| last + 1);
            if records.is_empty() {
                time::sleep(DRAIN_PAUSE).await;
            }
        }
        Ok(kept)
    }

    /// Checks one Fetch against the records sent below its high watermark, and returns its offsets.
    fn check(&self, mut next: usize, records: &[Record], end: usize) -> Result<Vec<usize>> {
        let sent = self.sent.borrow();
        let sent =
            sent.get(..end).with_context(|| format!("the high watermark {end} is past all that was sent"))?;
        let (mut offsets, mut live_keys) = (Vec::new(), BTreeSet::new());
        for record in records {
            let offset = usize::try_from(record.offset)?;
            ensure!((next..end).contains(&offset), "offset {offset} is not in {next}..{end}");
            for (gone, (dropped, sent_at)) in (next..).zip(&sent[next..offset]) {
                ensure!(
                    gone + SPARED_MIN < end,
                    "offset {gone} of {end} was dropped from the active segment"
                );
                if sent[gone + 1..].iter().all(|(later, _)| later.key != dropped.key) {
                    ensure!(dropped.value.is_none(), "offset {gone}, the newest of its key, was dropped");
                    ensure!(
                        sent_at.elapsed() >= self.tombstone_retention,
                        "the tombstone at {gone} went early"
                    );
                    ensure!(!live_keys.contains(&dropped.key), "a value outlived its tombstone at {gone}");
                    trace::count("expired tombstones judged", 1);
                }
            }
            let (expected, _) = &sent[offset];
            ensure!(
                record.key == expected.key && record.value == expected.value,
                "{record:?} is not {expected:?}"
            );
            live_keys.extend(record.value.is_some().then_some(&record.key));
            offsets.push(offset);
            next = offset + 1;
        }
        Ok(offsets)
    }
}
