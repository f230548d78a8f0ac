//! ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use skein_kafka::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, ListOffsetsRequest, ListOffsetsResponse,
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
    list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
    offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult},
};
use skein_node_service::kafka::{ListedOffset, OffsetQuery, PartitionKey, TopicKey};

use super::{
    call::Call,
    fetch::isolation_of,
    limits::bounded,
    partitions::{code_of, read_code_of, timeout_of},
};

/// The first version of ListOffsets whose answer has a leader epoch.
const EPOCH_SINCE: i16 = 4;

pub(super) async fn list_offsets(call: &Call<'_>, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let (mut keys, mut queries) = (Vec::new(), Vec::new());
    for requested in &request.topics {
        for partition in &requested.partitions {
            let (index, leader_epoch) = (partition.partition_index, partition.current_leader_epoch);
            keys.push(PartitionKey { topic: TopicKey::Name(bounded(&requested.name)), index, leader_epoch });
            queries.push(query_of(partition.timestamp));
        }
    }
    let isolation = isolation_of(request.isolation_level);
    let mut results = call
        .service
        .kafka()
        .offsets()
        .list_offsets(call.context, &keys, queries, isolation)
        .await
        .into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            let answer =
                ListOffsetsPartitionResponse::default().with_partition_index(partition.partition_index);
            match result {
                Ok(Some(ListedOffset { offset, timestamp_ms, leader_epoch })) => answer
                    .with_offset(offset.cast_signed())
                    .with_timestamp(timestamp_ms.unwrap_or(-1))
                    .with_leader_epoch(if call.version >= EPOCH_SINCE { leader_epoch } else { -1 }),
                Ok(None) => answer,
                Err(error) => answer.with_error_code(read_code_of(&error)),
            }
        });
        ListOffsetsTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    ListOffsetsResponse::default().with_topics(topics.collect())
}

pub(super) async fn offset_for_leader_epoch(
    call: &Call<'_>,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let (mut keys, mut epochs) = (Vec::new(), Vec::new());
    for requested in &request.topics {
        for partition in &requested.partitions {
            let (index, leader_epoch) = (partition.partition, partition.current_leader_epoch);
            keys.push(PartitionKey { topic: TopicKey::Name(bounded(&requested.topic)), index, leader_epoch });
            epochs.push(partition.leader_epoch);
        }
    }
    let mut results =
        call.service.kafka().offsets().epoch_ends(call.context, &keys, epochs).await.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            let answer = EpochEndOffset::default().with_partition(partition.partition);
            match result {
                Ok((current, end)) => {
                    // Records are served in the current epoch too. kafka-python 3.0.0 asks again until it gets that.
                    answer.with_leader_epoch(current).with_end_offset(end.cast_signed())
                }
                Err(error) => answer.with_error_code(read_code_of(&error)),
            }
        });
        OffsetForLeaderTopicResult::default()
            .with_topic(topic.topic.clone())
            .with_partitions(partitions.collect())
    });
    OffsetForLeaderEpochResponse::default().with_topics(topics.collect())
}

pub(super) async fn delete_records(call: &Call<'_>, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let (mut keys, mut offsets) = (Vec::new(), Vec::new());
    for requested in &request.topics {
        for partition in &requested.partitions {
            let topic = TopicKey::Name(bounded(&requested.name));
            keys.push(PartitionKey { topic, index: partition.partition_index, leader_epoch: -1 });
            offsets.push(partition.offset);
        }
    }
    let deleting = call.service.kafka().offsets().delete_records(
        call.context,
        &keys,
        offsets,
        timeout_of(request.timeout_ms),
    );
    let mut results = deleting.await.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, result)| {
            let answer =
                DeleteRecordsPartitionResult::default().with_partition_index(partition.partition_index);
            match result {
                Ok(start) => answer.with_low_watermark(start.cast_signed()),
                Err(error) => answer.with_low_watermark(-1).with_error_code(code_of(&error)),
            }
        });
        DeleteRecordsTopicResult::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    DeleteRecordsResponse::default().with_topics(topics.collect())
}

/// Negative timestamps stand for special offsets. All records are local, so the earliest local one is the earliest.
const fn query_of(timestamp: i64) -> OffsetQuery {
    match timestamp {
        0.. => OffsetQuery::Time(timestamp),
        -1 => OffsetQuery::End,
        -2 | -4 => OffsetQuery::Start,
        -3 => OffsetQuery::GreatestTime,
        _ => OffsetQuery::Unknown,
    }
}
