//! Answers `DescribeShareGroupOffsets`, `AlterShareGroupOffsets` and `DeleteShareGroupOffsets`.

use std::collections::BTreeSet;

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

use super::{
    call::{Call, Messages, error_of},
    limits::bounded,
};

pub(super) async fn describe(
    call: &Call<'_>,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let (mut groups, mut seen) = (Vec::new(), BTreeSet::new());
    let mut messages = Messages::default();
    // A few bytes ask for all offsets of a group, so each is answered once.
    for asked in request.groups.into_iter().filter(move |asked| seen.insert(asked.group_id.clone())) {
        let topics = asked.topics.as_ref().map(|all| {
            distinct(
                all.iter().map(|it| (it.topic_name.as_str(), it.partitions.clone())).collect(),
                |index| *index,
            )
        });
        let found = call
            .service
            .kafka()
            .share_groups()
            .describe_share_offsets(call.context, &asked.group_id, topics)
            .await;
        if asked.topics.is_none() {
            call.charge(found.iter().flatten().map(|topic| 1 + topic.partitions.len()).sum(), 0).await;
        }
        let group = DescribedGroup::default().with_group_id(asked.group_id);
        groups.push(match found {
            Ok(topics) => {
                group.with_topics(topics.into_iter().map(|topic| described(topic, &mut messages)).collect())
            }
            Err(error) => group.with_error_code(error.code()),
        });
    }
    DescribeShareGroupOffsetsResponse::default().with_groups(groups)
}

fn described(topic: ShareTopic<Option<ShareOffset>>, messages: &mut Messages) -> DescribedTopic {
    let partitions = topic.partitions.into_iter().map(|(index, result)| {
        let mut partition = DescribedPartition::default().with_partition_index(index).with_leader_epoch(-1);
        (partition.error_code, partition.error_message) = status(&result, messages);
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
    let topics = request.topics.iter().map(|topic| {
        let offsets = topic.partitions.iter().map(|it| (it.partition_index, it.start_offset));
        (topic.topic_name.as_str(), offsets.collect())
    });
    let topics = distinct(topics.collect(), |(index, _): &(i32, i64)| *index);
    let (response, mut messages) = (AlterShareGroupOffsetsResponse::default(), Messages::default());
    match call
        .service
        .kafka()
        .share_groups()
        .alter_share_offsets(call.context, &request.group_id, topics)
        .await
    {
        Ok(topics) => {
            response.with_responses(topics.into_iter().map(|topic| altered(topic, &mut messages)).collect())
        }
        Err(error) => response.with_error_code(error.code()),
    }
}

fn altered(topic: ShareTopic<()>, messages: &mut Messages) -> AlteredTopic {
    let partitions = topic.partitions.into_iter().map(|(index, result)| {
        let mut partition = AlteredPartition::default().with_partition_index(index);
        (partition.error_code, partition.error_message) = status(&result, messages);
        partition
    });
    let named = AlteredTopic::default().with_topic_name(StrBytes::from_string(topic.name).into());
    named.with_topic_id(topic.id).with_partitions(partitions.collect())
}

pub(super) async fn delete(
    call: &Call<'_>,
    mut request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let (mut seen, mut messages) = (BTreeSet::new(), Messages::default());
    request.topics.retain(|topic| seen.insert(topic.topic_name.clone()));
    let names: Vec<_> = request.topics.iter().map(|topic| bounded(&topic.topic_name)).collect();
    let response = DeleteShareGroupOffsetsResponse::default();
    let results = match call
        .service
        .kafka()
        .share_groups()
        .delete_share_offsets(call.context, &request.group_id, &names)
        .await
    {
        Ok(results) => results,
        Err(error) => return response.with_error_code(error.code()),
    };
    let topics = request.topics.into_iter().zip(results).map(|(asked, result)| {
        let mut topic = DeletedTopic::default().with_topic_name(asked.topic_name);
        (topic.error_code, topic.error_message) = status(&result, &mut messages);
        topic.with_topic_id(result.unwrap_or_default())
    });
    response.with_responses(topics.collect())
}

/// Returns each partition once: each takes a call to its leader.
fn distinct<T>(topics: Vec<(&str, Vec<T>)>, index_of: fn(&T) -> i32) -> Vec<(String, Vec<T>)> {
    let (mut distinct, mut seen) = (Vec::new(), BTreeSet::new());
    for (name, mut partitions) in topics {
        let name = bounded(name);
        partitions.retain(|partition| seen.insert((Some(index_of(partition)), name)));
        if seen.insert((None, name)) || !partitions.is_empty() {
            distinct.push((name.to_owned(), partitions));
        }
    }
    distinct
}

fn status<T>(result: &Result<T, Error>, messages: &mut Messages) -> (i16, Option<StrBytes>) {
    result.as_ref().err().map_or((0, None), |error| (error_of(error).code(), messages.of(error)))
}
