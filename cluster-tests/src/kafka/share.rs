//! The requests of a share session on one topic.

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::{
    messages::{
        MetadataRequest, ShareFetchRequest,
        metadata_request::MetadataRequestTopic,
        share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic},
    },
    records::RecordBatchDecoder,
};

use super::{Connection, Record, text, topic};

/// A member's session. Its calls return error codes, and fail only if the connection does, or a response is wrong.
#[derive(Debug, Clone)]
pub struct ShareSession {
    /// The next request, without acknowledgements.
    pub request: ShareFetchRequest,
    topic: String,
    partitions: i32,
}

impl ShareSession {
    /// The acknowledgement of a record that is done.
    pub const ACCEPT: i8 = 1;
    /// The acknowledgement of a record that is to be delivered again.
    pub const RELEASE: i8 = 2;

    /// Returns a session on the topic's first `partitions` partitions. Its first fetch opens it.
    pub fn new(group: &str, member: &str, topic: &str, partitions: i32) -> Self {
        let request = ShareFetchRequest::default().with_group_id(Some(text(group).into()));
        Self { request: request.with_member_id(Some(text(member))), topic: topic.to_owned(), partitions }
    }

    /// Acknowledges offsets of the first partition, and acquires records. Returns the first error code, and the
    /// records with their delivery counts.
    pub async fn fetch(
        &mut self,
        at: &mut Connection,
        acks: &[(i64, i8)],
        records_max: i32,
        wait_ms: i32,
    ) -> Result<(i16, Vec<(Record, i16)>)> {
        if self.request.topics.is_empty() {
            let asked = vec![MetadataRequestTopic::default().with_name(Some(topic(&self.topic)))];
            let found = at.call(12, &MetadataRequest::default().with_topics(Some(asked))).await?.topics.pop();
            let found = found.context("the topic has no answer")?;
            if found.error_code != 0 {
                return Ok((found.error_code, Vec::new()));
            }
            let partitions =
                (0..self.partitions).map(|index| FetchPartition::default().with_partition_index(index));
            let named = FetchTopic::default().with_topic_id(found.topic_id);
            self.request.topics.push(named.with_partitions(partitions.collect()));
        }
        let mut request = self.request.clone().with_max_records(records_max).with_max_wait_ms(wait_ms);
        for &(offset, kind) in acks {
            let batch = AcknowledgementBatch::default().with_first_offset(offset).with_last_offset(offset);
            request.topics[0].partitions[0]
                .acknowledgement_batches
                .push(batch.with_acknowledge_types(vec![kind]));
        }
        let response = at.call(1, &request).await?;
        self.request.share_session_epoch += i32::from(response.error_code == 0);
        let (mut codes, mut acquired) = (vec![response.error_code], Vec::new());
        for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            codes.extend([partition.acknowledge_error_code, partition.error_code]);
            let batches = RecordBatchDecoder::decode_all(&mut partition.records.unwrap_or_default())?;
            let records: Vec<_> = batches.into_iter().flat_map(|batch| batch.records).collect();
            ensure!(records.is_sorted_by(|one, next| one.offset < next.offset), "out of order: {records:?}");
            let mut records = records.into_iter();
            for range in partition.acquired_records {
                for offset in range.first_offset..=range.last_offset {
                    let record = records.find(|record| record.offset == offset);
                    acquired.push((record.context("an acquired record is missing")?, range.delivery_count));
                }
            }
        }
        ensure!(acquired.len() <= records_max.try_into()?, "{} records are over the limit", acquired.len());
        Ok((codes.into_iter().find(|code| *code != 0).unwrap_or(0), acquired))
    }
}
