//! OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete.

use std::collections::BTreeSet;

use skein_coordinator::Committer;
use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
        OffsetFetchRequest, OffsetFetchResponse, TopicName, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
        offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
        offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
        offset_fetch_response::{
            OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
            OffsetFetchResponseTopic, OffsetFetchResponseTopics,
        },
        txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic},
    },
};
use skein_node_service::kafka::{FetchedOffset, GroupQuery, OffsetToCommit, TransactionalProducer};

use super::code_of;
use crate::{call::Call, limits::bounded};

/// The first version of OffsetFetch with an error for the whole group, and the first with several groups.
const GROUP_ERROR_SINCE: i16 = 2;
const BATCHED_SINCE: i16 = 8;

/// The groups of an OffsetFetch are read and charged in steps of so many. Each step asks quorums.
const GROUPS_AT_ONCE: usize = 256;

pub(crate) async fn offset_commit(call: &Call<'_>, request: OffsetCommitRequest) -> OffsetCommitResponse {
    let committer = Committer {
        version: call.version,
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_deref(),
        generation_or_epoch: request.generation_id_or_member_epoch,
    };
    let mut offsets = Vec::new();
    for topic in &request.topics {
        offsets.extend(topic.partitions.iter().map(|partition| OffsetToCommit {
            partition: (bounded(&topic.name), partition.partition_index),
            offset: partition.committed_offset,
            leader_epoch: partition.committed_leader_epoch,
            metadata: partition.committed_metadata.as_deref().unwrap_or_default(),
        }));
    }
    // Versions 2 to 4 can ask for their own retention.
    let retention = || call.service.kafka().admin().cluster_config().offset_retention();
    let committed = if u128::try_from(request.retention_time_ms).is_ok_and(|ms| ms > retention().as_millis())
    {
        Err(ResponseError::PolicyViolation)
    } else {
        call.service
            .kafka()
            .groups()
            .commit_offsets(call.context, &request.group_id, &committer, None, &offsets)
            .await
    };
    let of_group = code_of(&committed);
    let mut verdicts = committed.unwrap_or_default().into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(verdicts.next().map_or(of_group, |verdict| code_of(&verdict)))
        });
        OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

pub(crate) async fn txn_offset_commit(
    call: &Call<'_>,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let (name, group) = (&request.transactional_id, &request.group_id);
    let producer = TransactionalProducer { name, id: request.producer_id.0, epoch: request.producer_epoch };
    let committer = Committer {
        version: call.version,
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_deref(),
        generation_or_epoch: request.generation_id,
    };
    let mut offsets = Vec::new();
    for topic in &request.topics {
        offsets.extend(topic.partitions.iter().map(|partition| OffsetToCommit {
            partition: (bounded(&topic.name), partition.partition_index),
            offset: partition.committed_offset,
            leader_epoch: partition.committed_leader_epoch,
            metadata: partition.committed_metadata.as_deref().unwrap_or_default(),
        }));
    }
    let staged = call
        .service
        .kafka()
        .groups()
        .commit_offsets(call.context, group, &committer, Some(producer), &offsets)
        .await;
    let mut verdicts = staged.unwrap_or_else(|error| vec![Err(error); offsets.len()]).into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut verdicts).map(|(partition, verdict)| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code_of(&verdict))
        });
        TxnOffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}

pub(crate) async fn offset_fetch(call: &Call<'_>, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let queries = queries_of(&request, call.version);
    let mut groups = Vec::new();
    for some in queries.chunks(GROUPS_AT_ONCE) {
        let answers =
            call.service.kafka().groups().fetch_offsets(call.context, some, request.require_stable).await;
        for (query, answer) in some.iter().zip(answers) {
            let offsets = answer.as_deref().unwrap_or_default();
            let unnamed = if query.partitions.is_none() { offsets.len() } else { 0 };
            call.charge(unnamed, offsets.iter().map(|offset| offset.metadata.len()).sum()).await;
            groups.push(fetched_group(query, answer, call.version));
        }
    }
    if call.version >= BATCHED_SINCE {
        return OffsetFetchResponse::default().with_groups(groups);
    }
    unbatched(groups.pop().unwrap_or_default())
}

pub(crate) async fn offset_delete(call: &Call<'_>, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let mut partitions = Vec::new();
    for topic in &request.topics {
        partitions.extend(
            topic.partitions.iter().map(|partition| (bounded(&topic.name), partition.partition_index)),
        );
    }
    let mut verdicts = match call
        .service
        .kafka()
        .groups()
        .delete_offsets(call.context, &request.group_id, &partitions)
        .await
    {
        Ok(verdicts) => verdicts.into_iter(),
        Err(error) => return OffsetDeleteResponse::default().with_error_code(error.code()),
    };
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut verdicts).map(|(partition, verdict)| {
            OffsetDeleteResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code_of(&verdict))
        });
        OffsetDeleteResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    OffsetDeleteResponse::default().with_topics(topics.collect())
}

/// Asks for each group and partition once, so that a response is no larger than its request and what the node stores.
fn queries_of(request: &OffsetFetchRequest, version: i16) -> Vec<GroupQuery<'_>> {
    if version < BATCHED_SINCE {
        let partitions = request.topics.as_ref().map(|topics| {
            distinct(topics.iter().map(|topic| (bounded(&topic.name), topic.partition_indexes.as_slice())))
        });
        return vec![GroupQuery { group: &request.group_id, member_id: None, member_epoch: -1, partitions }];
    }
    let mut seen = BTreeSet::new();
    let groups = request.groups.iter().filter(|group| seen.insert(group.group_id.as_str()));
    let queries = groups.map(|group| GroupQuery {
        group: &group.group_id,
        member_id: group.member_id.as_deref(),
        member_epoch: group.member_epoch,
        partitions: group.topics.as_ref().map(|topics| {
            distinct(topics.iter().map(|topic| (bounded(&topic.name), topic.partition_indexes.as_slice())))
        }),
    });
    queries.collect()
}

fn distinct<'a>(topics: impl Iterator<Item = (&'a str, &'a [i32])>) -> Vec<(&'a str, i32)> {
    let mut seen = BTreeSet::new();
    let all =
        topics.flat_map(|(topic, partitions)| partitions.iter().map(move |partition| (topic, *partition)));
    all.filter(|partition| seen.insert(*partition)).collect()
}

fn fetched_group(
    query: &GroupQuery<'_>,
    answer: Result<Vec<FetchedOffset>, ResponseError>,
    version: i16,
) -> OffsetFetchResponseGroup {
    let mut group = OffsetFetchResponseGroup::default().with_error_code(code_of(&answer));
    group.group_id.0 = StrBytes::from_string(query.group.to_owned());
    let mut add = |topic: &str, partition: OffsetFetchResponsePartitions| match group.topics.last_mut() {
        Some(last) if last.name.as_str() == topic => last.partitions.push(partition),
        _ => {
            let name = TopicName(StrBytes::from_string(topic.to_owned()));
            group
                .topics
                .push(OffsetFetchResponseTopics::default().with_name(name).with_partitions(vec![partition]));
        }
    };
    match answer {
        Ok(offsets) => {
            for FetchedOffset { topic, partition, offset, leader_epoch, metadata, error } in offsets {
                let fetched = OffsetFetchResponsePartitions::default()
                    .with_partition_index(partition)
                    .with_committed_offset(offset)
                    .with_committed_leader_epoch(leader_epoch)
                    .with_metadata(Some(StrBytes::from_string(metadata)))
                    .with_error_code(error.map_or(0, |error| error.code()));
                add(&topic, fetched);
            }
        }
        Err(error) if version < GROUP_ERROR_SINCE => {
            for &(topic, partition) in query.partitions.iter().flatten() {
                let failed = OffsetFetchResponsePartitions::default().with_committed_offset(-1);
                add(topic, failed.with_partition_index(partition).with_error_code(error.code()));
            }
        }
        Err(_) => {}
    }
    group
}

fn unbatched(group: OffsetFetchResponseGroup) -> OffsetFetchResponse {
    let topics = group.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| {
            OffsetFetchResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_committed_offset(partition.committed_offset)
                .with_committed_leader_epoch(partition.committed_leader_epoch)
                .with_metadata(partition.metadata)
                .with_error_code(partition.error_code)
        });
        OffsetFetchResponseTopic::default().with_name(topic.name).with_partitions(partitions.collect())
    });
    OffsetFetchResponse::default().with_error_code(group.error_code).with_topics(topics.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_version_has_the_error_of_a_group_in_each_partition_once() {
        let partitions = Some(distinct([("a", &[1, 0, 1][..]), ("b", &[0]), ("a", &[0])].into_iter()));
        let query = GroupQuery { group: "g", member_id: None, member_epoch: -1, partitions };
        let refused = |version| unbatched(fetched_group(&query, Err(ResponseError::NotCoordinator), version));
        let code = ResponseError::NotCoordinator.code();
        assert_eq!((refused(2).error_code, refused(2).topics.len()), (code, 0));
        let partitions = refused(1).topics.into_iter().flat_map(|topic| topic.partitions);
        let found: Vec<_> =
            partitions.map(|of| (of.partition_index, of.committed_offset, of.error_code)).collect();
        assert_eq!(found, [(1, -1, code), (0, -1, code), (0, -1, code)]);
    }
}
