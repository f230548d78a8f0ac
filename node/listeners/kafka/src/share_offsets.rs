//! Answers `DescribeShareGroupOffsets`, `AlterShareGroupOffsets` and `DeleteShareGroupOffsets`.

use skein_kafka::{
    ADDED_FIELD, StrBytes,
    messages::{
        AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
        DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
        alter_share_group_offsets_response::{
            AlterShareGroupOffsetsResponsePartition as AlteredPartition,
            AlterShareGroupOffsetsResponseTopic as AlteredTopic,
        },
        delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic as DeletedTopic,
        describe_share_group_offsets_response::{
            DescribeShareGroupOffsetsResponseGroup as DescribedGroup,
            DescribeShareGroupOffsetsResponsePartition as DescribedPartition,
            DescribeShareGroupOffsetsResponseTopic as DescribedTopic,
        },
    },
};
use skein_node_service::{
    Error,
    kafka::{ShareOffset, ShareTopic},
};

use super::call::{Call, error_of};

pub(super) async fn describe(
    call: &Call<'_>,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let (mut groups, mut seen) = (Vec::new(), std::collections::BTreeSet::new());
    // A few bytes ask for all offsets of a group, so each is answered once.
    for asked in request.groups.into_iter().filter(move |asked| seen.insert(asked.group_id.clone())) {
        let topics = asked
            .topics
            .map(|all| all.into_iter().map(|it| (it.topic_name.to_string(), it.partitions)).collect());
        let found = call.service.kafka().describe_share_offsets(call.context, &asked.group_id, topics).await;
        let group = DescribedGroup::default().with_group_id(asked.group_id);
        groups.push(match found {
            Ok(topics) => group.with_topics(topics.into_iter().map(described).collect()),
            Err(error) => group.with_error_code(error.code()),
        });
    }
    DescribeShareGroupOffsetsResponse::default().with_groups(groups)
}

fn described(topic: ShareTopic<Option<ShareOffset>>) -> DescribedTopic {
    let partitions = topic.partitions.into_iter().map(|(index, result)| {
        let mut partition = DescribedPartition::default().with_partition_index(index).with_leader_epoch(-1);
        (partition.error_code, partition.error_message) = status(&result);
        match result {
            Ok(Some(ShareOffset { start, lag })) => partition
                .with_start_offset(start.cast_signed())
                .with_unknown_tagged_field(ADDED_FIELD, lag.to_be_bytes().to_vec().into()),
            _ => partition.with_start_offset(-1),
        }
    });
    let named = DescribedTopic::default().with_topic_name(StrBytes::from_string(topic.name).into());
    named.with_topic_id(topic.id).with_partitions(partitions.collect())
}

pub(super) async fn alter(
    call: &Call<'_>,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let topics = request.topics.into_iter().map(|topic| {
        let offsets = topic.partitions.iter().map(|it| (it.partition_index, it.start_offset));
        (topic.topic_name.to_string(), offsets.collect())
    });
    let (topics, response) = (topics.collect(), AlterShareGroupOffsetsResponse::default());
    match call.service.kafka().alter_share_offsets(call.context, &request.group_id, topics).await {
        Ok(topics) => response.with_responses(topics.into_iter().map(altered).collect()),
        Err(error) => response.with_error_code(error.code()),
    }
}

fn altered(topic: ShareTopic<()>) -> AlteredTopic {
    let partitions = topic.partitions.into_iter().map(|(index, result)| {
        let mut partition = AlteredPartition::default().with_partition_index(index);
        (partition.error_code, partition.error_message) = status(&result);
        partition
    });
    let named = AlteredTopic::default().with_topic_name(StrBytes::from_string(topic.name).into());
    named.with_topic_id(topic.id).with_partitions(partitions.collect())
}

pub(super) async fn delete(
    call: &Call<'_>,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let names: Vec<_> = request.topics.iter().map(|topic| topic.topic_name.as_str()).collect();
    let response = DeleteShareGroupOffsetsResponse::default();
    let results =
        match call.service.kafka().delete_share_offsets(call.context, &request.group_id, &names).await {
            Ok(results) => results,
            Err(error) => return response.with_error_code(error.code()),
        };
    let topics = request.topics.into_iter().zip(results).map(|(asked, result)| {
        let mut topic = DeletedTopic::default().with_topic_name(asked.topic_name);
        (topic.error_code, topic.error_message) = status(&result);
        topic.with_topic_id(result.unwrap_or_default())
    });
    response.with_responses(topics.collect())
}

fn status<T>(result: &Result<T, Error>) -> (i16, Option<StrBytes>) {
    let error = result.as_ref().err();
    (
        error.map_or(0, |error| error_of(error).code()),
        error.map(|error| StrBytes::from_string(error.to_string())),
    )
}
