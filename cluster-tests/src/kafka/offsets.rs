//! Commits and reads a group's offsets in one topic.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::{
    GroupId, OffsetCommitRequest, OffsetFetchRequest,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_fetch_request::OffsetFetchRequestTopic,
};

use super::{Connection, text, topic};

impl Connection {
    /// Commits offsets, by partition, and returns the error code. A client outside the group is the member `("", -1)`.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn commit(
        &mut self,
        group: &str,
        (member, epoch): (&str, i32),
        name: &str,
        offsets: &BTreeMap<i32, i64>,
    ) -> Result<i16> {
        let partitions = offsets.iter().map(|(partition, offset)| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(*partition)
                .with_committed_offset(*offset)
        });
        let topic =
            OffsetCommitRequestTopic::default().with_name(topic(name)).with_partitions(partitions.collect());
        let request =
            OffsetCommitRequest::default().with_group_id(GroupId(text(group))).with_member_id(text(member));
        let request = request.with_generation_id_or_member_epoch(epoch).with_topics(vec![topic]);
        let answer = self.call(9, &request).await?.topics.pop().context("the topic has no answer")?;
        ensure!(answer.partitions.len() == offsets.len(), "a partition is not in {answer:?}");
        Ok(answer
            .partitions
            .iter()
            .map(|partition| partition.error_code)
            .find(|code| *code != 0)
            .unwrap_or(0))
    }

    /// Returns the error code and the committed offset of a partition.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn committed(&mut self, group: &str, name: &str, partition: i32) -> Result<(i16, i64)> {
        self.fetch_offset(group, name, partition, false).await
    }

    pub(super) async fn fetch_offset(
        &mut self,
        group: &str,
        name: &str,
        partition: i32,
        require_stable: bool,
    ) -> Result<(i16, i64)> {
        let requested = OffsetFetchRequestTopic::default().with_name(topic(name));
        let request = OffsetFetchRequest::default().with_group_id(GroupId(text(group)));
        let request = request.with_topics(Some(vec![requested.with_partition_indexes(vec![partition])]));
        let answer = self.call(7, &request.with_require_stable(require_stable)).await?;
        if answer.error_code != 0 {
            return Ok((answer.error_code, -1));
        }
        let found = answer.topics.first().and_then(|topic| topic.partitions.first());
        let found = found.with_context(|| format!("the partition is not in {answer:?}"))?;
        Ok((found.error_code, found.committed_offset))
    }
}
