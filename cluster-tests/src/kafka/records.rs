//! Produces and fetches the records of one partition.

use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        FetchRequest, ProduceRequest,
        fetch_request::{FetchPartition, FetchTopic},
        fetch_response::PartitionData,
        produce_request::{PartitionProduceData, TopicProduceData},
        produce_response::PartitionProduceResponse,
    },
    records::{
        Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
    },
};

use super::{Connection, text, topic};

/// The position of a batch in an idempotent producer's sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sequenced {
    /// The producer's id.
    pub producer: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The sequence of the batch's first record.
    pub sequence: i32,
}

/// Returns a record without headers, whose timestamp is 1,000.
pub fn record(key: Option<&[u8]>, value: Option<&[u8]>) -> Record {
    Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: -1,
        producer_epoch: -1,
        timestamp_type: TimestampType::Creation,
        offset: 0,
        sequence: -1,
        timestamp: 1_000,
        key: key.map(Bytes::copy_from_slice),
        value: value.map(Bytes::copy_from_slice),
        headers: std::iter::empty().collect(),
    }
}

/// Encodes records as one uncompressed batch, and numbers them.
///
/// # Errors
/// When they are too large.
pub fn batch(records: &[Record], sequenced: Option<Sequenced>) -> Result<Bytes> {
    let Sequenced { producer, epoch, sequence } =
        sequenced.unwrap_or(Sequenced { producer: -1, epoch: -1, sequence: -1 });
    let numbered = records.iter().zip(0..).map(|(record, place)| Record {
        offset: place.into(),
        producer_id: producer,
        producer_epoch: epoch,
        sequence: sequence.wrapping_add(place),
        ..record.clone()
    });
    let (mut batch, options) =
        (BytesMut::new(), RecordEncodeOptions { version: 2, compression: Compression::None });
    RecordBatchEncoder::encode(&mut batch, &numbered.collect::<Vec<_>>(), &options)?;
    Ok(batch.freeze())
}

/// Decodes the uncompressed batches that were fetched. The first may begin before the offset that was asked for.
///
/// # Errors
/// When they are malformed.
pub fn records_in(fetched: &PartitionData) -> Result<Vec<Record>> {
    let batches = RecordBatchDecoder::decode_all(&mut fetched.records.clone().unwrap_or_default())?;
    Ok(batches.into_iter().flat_map(|batch| batch.records).collect())
}

impl Connection {
    /// Produces one batch with `acks=all`.
    ///
    /// # Errors
    /// When the connection ends. A refusal is in the answer.
    pub async fn produce(
        &mut self,
        name: &str,
        partition: i32,
        batch: Bytes,
    ) -> Result<PartitionProduceResponse> {
        self.produce_as(10, None, name, partition, batch).await
    }

    pub(super) async fn produce_as(
        &mut self,
        version: i16,
        transactional_id: Option<&str>,
        name: &str,
        partition: i32,
        batch: Bytes,
    ) -> Result<PartitionProduceResponse> {
        let data = PartitionProduceData::default().with_index(partition).with_records(Some(batch));
        let data = TopicProduceData::default().with_name(topic(name)).with_partition_data(vec![data]);
        let request =
            ProduceRequest::default().with_acks(-1).with_timeout_ms(30_000).with_topic_data(vec![data]);
        let request = request.with_transactional_id(transactional_id.map(|id| text(id).into()));
        let answered = self.call(version, &request).await?.responses.pop();
        answered.and_then(|mut topic| topic.partition_responses.pop()).context("the partition has no answer")
    }

    /// Fetches up to 1 MiB from an offset on, and waits for at most `wait_ms` while there is nothing.
    ///
    /// # Errors
    /// When the connection ends. A refusal is in the answer.
    pub async fn fetch(
        &mut self,
        name: &str,
        partition: i32,
        offset: i64,
        wait_ms: i32,
    ) -> Result<PartitionData> {
        self.fetch_in_epoch(name, partition, -1, offset, wait_ms).await
    }

    /// A leader of another epoch refuses, unless the epoch is -1.
    pub(crate) async fn fetch_in_epoch(
        &mut self,
        name: &str,
        partition: i32,
        epoch: i32,
        offset: i64,
        wait_ms: i32,
    ) -> Result<PartitionData> {
        self.fetch_with(FetchRequest::default().with_max_wait_ms(wait_ms), name, partition, epoch, offset)
            .await
    }

    /// Like [`Self::fetch`] with `read_committed`, and without waiting.
    pub async fn fetch_committed(
        &mut self,
        name: &str,
        partition: i32,
        offset: i64,
    ) -> Result<PartitionData> {
        self.fetch_with(FetchRequest::default().with_isolation_level(1), name, partition, -1, offset).await
    }

    async fn fetch_with(
        &mut self,
        request: FetchRequest,
        name: &str,
        partition: i32,
        epoch: i32,
        offset: i64,
    ) -> Result<PartitionData> {
        let requested = FetchPartition::default().with_partition(partition).with_fetch_offset(offset);
        let requested = vec![requested.with_current_leader_epoch(epoch).with_partition_max_bytes(1 << 20)];
        let requested = vec![FetchTopic::default().with_topic(topic(name)).with_partitions(requested)];
        let request = request.with_min_bytes(1).with_topics(requested);
        let answered = self.call(12, &request).await?.responses.pop();
        answered.and_then(|mut topic| topic.partitions.pop()).context("the partition has no answer")
    }
}
