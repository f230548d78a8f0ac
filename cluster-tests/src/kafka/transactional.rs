//! The requests of a transactional producer.

use anyhow::{Context as _, Result};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    TxnOffsetCommitRequest,
    add_partitions_to_txn_request::AddPartitionsToTxnTopic,
    txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
};

use super::{Connection, Record, Sequenced, batch, text, topic};

/// An instance of a transactional producer. Its calls return error codes, and fail only if the connection does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transactional<'a> {
    /// Its transactional id, and the name of the group whose offset it commits.
    pub name: &'a str,
    /// The topic that it produces to.
    pub topic: &'a str,
    /// Whether it speaks the second generation of the protocol, in which each transaction has its own epoch.
    pub bumps_epoch: bool,
    /// Its producer id.
    pub id: i64,
    /// Its epoch.
    pub epoch: i16,
}

impl Transactional<'_> {
    /// Fences all earlier instances, and returns the new one.
    pub async fn init(self, at: &mut Connection, timeout_ms: i32) -> Result<(i16, Self)> {
        let request = InitProducerIdRequest::default().with_transactional_id(Some(text(self.name).into()));
        let answer = at.call(4, &request.with_transaction_timeout_ms(timeout_ms)).await?;
        Ok((answer.error_code, Self { id: answer.producer_id.0, epoch: answer.producer_epoch, ..self }))
    }

    /// Adds partitions and the group to the transaction, as the first generation of the protocol requires.
    pub async fn enlist(self, at: &mut Connection, partitions: &[i32]) -> Result<i16> {
        let added = AddPartitionsToTxnTopic::default().with_name(topic(self.topic));
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text(self.name).into())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![added.with_partitions(partitions.to_vec())]);
        let topics = at.call(3, &request).await?.results_by_topic_v3_and_below;
        let mut results = topics.iter().flat_map(|topic| &topic.results_by_partition);
        if let Some(refused) = results.find(|result| result.partition_error_code != 0) {
            return Ok(refused.partition_error_code);
        }
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(text(self.name).into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(text(self.name).into());
        Ok(at.call(3, &request).await?.error_code)
    }

    /// Produces one record in the transaction.
    pub async fn produce(
        self,
        at: &mut Connection,
        partition: i32,
        sequence: i32,
        record: Record,
    ) -> Result<i16> {
        let sequenced = Sequenced { producer: self.id, epoch: self.epoch, sequence };
        let batch = batch(&[Record { transactional: true, ..record }], Some(sequenced))?;
        let version = if self.bumps_epoch { 12 } else { 10 };
        Ok(at.produce_as(version, Some(self.name), self.topic, partition, batch).await?.error_code)
    }

    /// Commits the group's offset for the topic's first partition in the transaction.
    pub async fn commit_offset(self, at: &mut Connection, offset: i64) -> Result<i16> {
        let partitions = vec![TxnOffsetCommitRequestPartition::default().with_committed_offset(offset)];
        let offsets = TxnOffsetCommitRequestTopic::default().with_name(topic(self.topic));
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text(self.name).into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(text(self.name).into())
            .with_topics(vec![offsets.with_partitions(partitions)]);
        let answer = at.call(if self.bumps_epoch { 5 } else { 3 }, &request).await?.topics.pop();
        Ok(answer
            .and_then(|mut topic| topic.partitions.pop())
            .context("the partition has no answer")?
            .error_code)
    }

    /// Returns the group's stable offset for the first partition. The coordinator refuses while a transaction may still
    /// change it.
    pub async fn stable_offset(self, at: &mut Connection) -> Result<(i16, i64)> {
        at.fetch_offset(self.name, self.topic, 0, true).await
    }

    /// Commits or aborts, and returns the instance for the next transaction.
    pub async fn end(self, at: &mut Connection, is_commit: bool) -> Result<(i16, Self)> {
        let request = EndTxnRequest::default()
            .with_transactional_id(text(self.name).into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(is_commit);
        let answer = at.call(if self.bumps_epoch { 5 } else { 3 }, &request).await?;
        let bumped = Self { id: answer.producer_id.0, epoch: answer.producer_epoch, ..self };
        Ok((answer.error_code, if self.bumps_epoch { bumped } else { self }))
    }
}
