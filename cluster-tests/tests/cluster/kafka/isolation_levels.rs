//! Tests transactional Produce, and what Fetch and ListOffsets show of it at each isolation level.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, Record, ResponseError, Sequenced,
        messages::{
            EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProduceRequest,
            fetch_request::FetchPartition,
        },
        records_in, text,
    },
    scenario,
};
use tokio::time;

use crate::kafka::records::{delete_records, expect, fetch_request, list_isolated, produce_request, timed};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Shorter than the wait time of a Fetch.
const PROMPT: Duration = Duration::from_secs(15);

const UNCOMMITTED: i8 = 0;
const COMMITTED: i8 = 1;

#[tokio::test]
async fn readers_see_a_transaction_as_their_isolation_level_says() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        kafka::create_topic(cluster, "plain", 1, &[]).await?;
        kafka::create_topic(cluster, "compacted", 1, &[("cleanup.policy", "compact,delete")]).await?;
        let keyed =
            QueueSettings { dedup_window: Some(LIMIT), order_by_key: true, ..QueueSettings::default() };
        cluster.admin_client().await?.create_queue("keyed", keyed).await?;
        for name in ["plain", "compacted", "keyed"] {
            Box::pin(abort_and_commit(cluster, name)).await.context(name)?;
        }
        Box::pin(refused_batches_store_nothing(cluster)).await
    })
    .await;
}

async fn abort_and_commit(cluster: &Cluster, name: &'static str) -> Result<()> {
    let mut producer = Producer::new(cluster, name).await?;
    let (_, mut reader) = kafka::leader(cluster, name, 0).await?;
    producer.pipeline(2).await?;
    assert_eq!(fetch(&mut reader, name, UNCOMMITTED, 0, 0).await?, "0 1 2 3, stable 0 of 4");
    assert_eq!(fetch(&mut reader, name, COMMITTED, 0, 0).await?, ", stable 0 of 4");
    assert_eq!(fetch(&mut reader, name, COMMITTED, 2, 0).await?, ", stable 0 of 4");
    for (level, timestamp, offset) in [(COMMITTED, -1, 0), (UNCOMMITTED, -1, 4), (COMMITTED, 0, -1)] {
        assert_eq!(list_isolated(&mut reader, name, timestamp, level).await?.0, offset);
    }
    assert_eq!(delete_records(&mut reader, name, -1).await?, (0, 0));

    let (woken, ()) = tokio::try_join!(fetch(&mut reader, name, COMMITTED, 0, 30_000), producer.end(false))?;
    assert_eq!(woken, "abort@4, stable 5 of 5");
    producer.pipeline(1).await?;
    reader.produce(name, 0, kafka::batch(&[timed(1)], None)?).await?;
    let (woken, ()) = tokio::try_join!(fetch(&mut reader, name, COMMITTED, 5, 30_000), producer.end(true))?;
    assert_eq!(woken, "5 6 7 commit@8, stable 9 of 9");
    assert_eq!(fetch(&mut reader, name, COMMITTED, 1, 0).await?, "abort@4 5 6 7 commit@8, stable 9 of 9");
    assert_eq!(fetch(&mut reader, name, UNCOMMITTED, 3, 0).await?, "3 abort@4 5 6 7 commit@8, stable 9 of 9");
    Ok(())
}

async fn refused_batches_store_nothing(cluster: &Cluster) -> Result<()> {
    let name = "refusing";
    kafka::create_topic(cluster, name, 1, &[]).await?;
    let (fenced, mut producer) =
        (Producer::new(cluster, name).await?.next, Producer::new(cluster, name).await?);
    let (next, stranger) = (producer.next, Sequenced { producer: fenced.producer + 1, ..fenced });
    for (version, request, error) in [
        (10, request_of(name, next, false)?, ResponseError::InvalidTxnState),
        (11, request_of(name, next, false)?, ResponseError::TransactionAbortable),
        (12, request_of(name, next, false)?.with_transactional_id(None), ResponseError::InvalidTxnState),
        (12, request_of(name, fenced, false)?, ResponseError::InvalidProducerEpoch),
        (12, request_of(name, stranger, false)?, ResponseError::InvalidProducerIdMapping),
        (12, request_of(name, next, true)?, ResponseError::InvalidRecord),
    ] {
        let answer = producer.leader.call(version, &request).await?;
        expect(answer.responses[0].partition_responses[0].error_code, error)?;
    }
    assert_eq!(fetch(&mut producer.leader, name, UNCOMMITTED, 0, 0).await?, ", stable 0 of 0");
    Ok(())
}

/// A producer of the new protocol, whose transactional id is the name of its topic.
struct Producer {
    name: &'static str,
    coordinator: Connection,
    leader: Connection,
    next: Sequenced,
}

impl Producer {
    async fn new(cluster: &Cluster, name: &'static str) -> Result<Self> {
        let (_, mut leader) = kafka::leader(cluster, name, 0).await?;
        let find = FindCoordinatorRequest::default().with_key_type(1).with_key(text(name));
        let node_id = leader.call(3, &find).await?.node_id.0.try_into()?;
        let mut coordinator = kafka::connect(cluster, node_id).await?;
        let init = InitProducerIdRequest::default().with_transactional_id(Some(text(name).into()));
        let given = coordinator.call(4, &init.with_transaction_timeout_ms(60_000)).await?;
        ensure!(given.error_code == 0, "{given:?}");
        let next = Sequenced { producer: given.producer_id.0, epoch: given.producer_epoch, sequence: 0 };
        Ok(Self { name, coordinator, leader, next })
    }

    /// Sends `count` batches, each of them twice, before it reads any response.
    async fn pipeline(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let request = request_of(self.name, self.next, false)?;
            self.leader.send(12, &request).await?;
            self.leader.send(12, &request).await?;
            self.next.sequence += 2;
        }
        for _ in 0..2 * count {
            let answer = self.leader.receive::<ProduceRequest>(12).await?;
            ensure!(answer.responses[0].partition_responses[0].error_code == 0, "{answer:?}");
        }
        Ok(())
    }

    async fn end(&mut self, is_commit: bool) -> Result<()> {
        let end = EndTxnRequest::default().with_transactional_id(text(self.name).into());
        let end = end.with_producer_id(self.next.producer.into()).with_producer_epoch(self.next.epoch);
        let ended = self.coordinator.call(5, &end.with_committed(is_commit)).await?;
        ensure!(ended.error_code == 0, "{ended:?}");
        (self.next.epoch, self.next.sequence) = (ended.producer_epoch, 0);
        Ok(())
    }
}

/// Returns a request with a transactional batch of two records.
fn request_of(name: &str, sequenced: Sequenced, control: bool) -> Result<ProduceRequest> {
    let records = [1, 2].map(|timestamp| Record { transactional: true, control, ..timed(timestamp) });
    let request = produce_request(name, -1, vec![kafka::batch(&records, Some(sequenced))?]);
    Ok(request.with_transactional_id(Some(text(name).into())))
}

/// Describes the offsets of the records from `offset` on, and the ends of the partition.
async fn fetch(reader: &mut Connection, name: &str, level: i8, offset: i64, wait_ms: i32) -> Result<String> {
    let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let request = fetch_request(name, partition, wait_ms).with_isolation_level(level);
    let answer = time::timeout(PROMPT, reader.call(12, &request)).await??;
    let data = &answer.responses[0].partitions[0];
    ensure!(data.error_code == 0 && data.aborted_transactions.as_ref().is_none_or(Vec::is_empty), "{data:?}");
    let show = |record: Record| match (record.control, record.key.as_deref()) {
        (true, Some([0, 0, 0, 0])) => format!("abort@{}", record.offset),
        (true, _) => format!("commit@{}", record.offset),
        (false, _) => record.offset.to_string(),
    };
    let shown: Vec<_> =
        records_in(data)?.into_iter().filter(|record| record.offset >= offset).map(show).collect();
    Ok(format!("{}, stable {} of {}", shown.join(" "), data.last_stable_offset, data.high_watermark))
}
