//! Answers the requests about log directories, elections, reassignments and the quorum. None of them moves a replica.

use std::collections::{BTreeMap, BTreeSet};

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, AlterReplicaLogDirsRequest,
        AlterReplicaLogDirsResponse, BrokerId, DescribeLogDirsRequest, DescribeLogDirsResponse,
        DescribeQuorumRequest, DescribeQuorumResponse, ElectLeadersRequest, ElectLeadersResponse,
        ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, TopicName,
        alter_partition_reassignments_response::{ReassignablePartitionResponse, ReassignableTopicResponse},
        alter_replica_log_dirs_response::{AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult},
        describe_log_dirs_response::{DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic},
        describe_quorum_response::{PartitionData, TopicData},
        elect_leaders_response::{PartitionResult, ReplicaElectionResult},
        list_partition_reassignments_response::{OngoingPartitionReassignment, OngoingTopicReassignment},
    },
};
use skein_node_service::kafka::{ClusterAccess, TopicView};
use skein_proto::ids::ShardId;

use super::{
    call::{Call, Messages},
    topics::{cluster_refusal, node_ids, outcome_of, within},
};

/// The name of a node's one log directory. Any user may ask for it, so it is not the real path.
pub(super) const LOG_DIR: &str = "/skein";

/// Kafka's name for the log of its controllers.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// The partitions that a request names in one topic.
struct Selection {
    name: TopicName,
    /// `None` if it does not exist, or the caller may not know of it.
    topic: Option<TopicView>,
    partitions: BTreeSet<i32>,
}

pub(super) async fn describe_log_dirs(
    call: &Call<'_>,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    if let Some(code) = cluster_refusal(call, "DescribeLogDirs", ClusterAccess::Describe).await {
        return DescribeLogDirsResponse::default().with_error_code(code);
    }
    let kafka = call.service.kafka();
    let mut directory = DescribeLogDirsResult::default()
        .with_log_dir(StrBytes::from_static_str(LOG_DIR))
        .with_usable_bytes(i64::try_from(kafka.admin().free_bytes()).unwrap_or(-1));
    let named = request.topics.map(|topics| topics.into_iter().map(|of| (of.topic, of.partitions)).collect());
    for Selection { name, topic, partitions } in select(call, named).await {
        let described = partitions.into_iter().filter_map(|index| {
            let bytes = kafka.admin().replica_bytes(call.context, topic.as_ref()?, index)?.cast_signed();
            Some(DescribeLogDirsPartition::default().with_partition_index(index).with_partition_size(bytes))
        });
        directory
            .topics
            .push(DescribeLogDirsTopic::default().with_name(name).with_partitions(described.collect()));
    }
    directory.topics.retain(|topic| !topic.partitions.is_empty());
    DescribeLogDirsResponse::default().with_results(vec![directory])
}

pub(super) fn alter_log_dirs(request: AlterReplicaLogDirsRequest) -> AlterReplicaLogDirsResponse {
    let mut response = AlterReplicaLogDirsResponse::default();
    for directory in request.dirs {
        let code = if directory.path.as_str() == LOG_DIR { 0 } else { ResponseError::LogDirNotFound.code() };
        let result = |index| {
            AlterReplicaLogDirPartitionResult::default().with_partition_index(index).with_error_code(code)
        };
        response.results.extend(directory.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.into_iter().map(result).collect();
            AlterReplicaLogDirTopicResult::default().with_topic_name(topic.name).with_partitions(partitions)
        }));
    }
    response
}

/// A partition's leader is listed as its first replica, so it is always the preferred one.
pub(super) async fn elect_leaders(call: &Call<'_>, request: ElectLeadersRequest) -> ElectLeadersResponse {
    if let Some(code) = cluster_refusal(call, "ElectLeaders", ClusterAccess::Alter).await {
        return ElectLeadersResponse::default().with_error_code(code);
    }
    let named = request
        .topic_partitions
        .map(|topics| topics.into_iter().map(|of| (of.topic, of.partitions)).collect());
    let is_for_all = named.is_none();
    let (selections, cluster) =
        (select(call, named).await, call.service.kafka().leaders().cluster(call.context));
    let mut response = ElectLeadersResponse::default();
    for selection in selections {
        let results = selection.shards().filter_map(|(index, shard)| {
            let error = match shard.map(|shard| cluster.leader(shard)) {
                None => ResponseError::UnknownTopicOrPartition,
                Some(Some(_)) if is_for_all => return None,
                Some(Some(_)) => ResponseError::ElectionNotNeeded,
                Some(None) if request.election_type == 0 => ResponseError::PreferredLeaderNotAvailable,
                Some(None) => ResponseError::EligibleLeadersNotAvailable,
            };
            Some(
                PartitionResult::default()
                    .with_partition_id(index)
                    .with_error_code(error.code())
                    .with_error_message(None),
            )
        });
        let topic = ReplicaElectionResult::default().with_partition_result(results.collect());
        response.replica_election_results.push(topic.with_topic(selection.name));
    }
    response
}

/// Lists the partitions of the shards that the planner is moving.
pub(super) async fn list_reassignments(
    call: &Call<'_>,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    if let Some(code) = cluster_refusal(call, "ListPartitionReassignments", ClusterAccess::Describe).await {
        return ListPartitionReassignmentsResponse::default().with_error_code(code);
    }
    let named =
        request.topics.map(|topics| topics.into_iter().map(|of| (of.name, of.partition_indexes)).collect());
    let (mut selections, cluster) =
        (select(call, named).await, call.service.kafka().leaders().cluster(call.context));
    // Tools would take a move of replicas that Metadata omits for a change of the replication factor.
    selections.retain(|of| of.topic.as_ref().is_some_and(|topic| topic.listed_replicas.is_none()));
    let move_of = |shard| {
        let current: BTreeSet<_> = cluster.replicas(shard).iter().copied().collect();
        let desired = call.service.kafka().admin().desired_replicas(shard);
        let brokers = |ids: BTreeSet<i32>| ids.into_iter().map(BrokerId).collect();
        (current != desired && !current.is_empty() && !desired.is_empty()).then(|| {
            OngoingPartitionReassignment::default()
                .with_replicas(brokers(&current | &desired))
                .with_adding_replicas(brokers(&desired - &current))
                .with_removing_replicas(brokers(&current - &desired))
        })
    };
    let (mut response, mut moves) = (ListPartitionReassignmentsResponse::default(), BTreeMap::new());
    for selection in selections {
        let moving = selection.shards().filter_map(|(index, shard)| {
            let ongoing = moves.entry(shard?).or_insert_with_key(|shard| move_of(*shard));
            Some(ongoing.clone()?.with_partition_index(index))
        });
        let topic = OngoingTopicReassignment::default().with_partitions(moving.collect());
        response.topics.push(topic.with_name(selection.name));
    }
    response.topics.retain(|topic| !topic.partitions.is_empty());
    response.with_error_message(None)
}

pub(super) async fn alter_reassignments(
    call: &Call<'_>,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let (context, may_resize) = (&within(call, request.timeout_ms), request.allow_replication_factor_change);
    let (mut response, mut messages) = (AlterPartitionReassignmentsResponse::default(), Messages::default());
    for topic in request.topics {
        let targets: BTreeMap<_, _> = topic
            .partitions
            .iter()
            .map(|of| (of.partition_index, of.replicas.as_deref().map(node_ids)))
            .collect();
        let outcome = call
            .service
            .kafka()
            .admin()
            .reassign_topic(context, topic.name.as_str(), &targets, may_resize)
            .await;
        let (code, message) = outcome_of(&outcome);
        let partitions = targets.keys().map(|index| {
            let result =
                ReassignablePartitionResponse::default().with_partition_index(*index).with_error_code(code);
            result.with_error_message(message.as_deref().and_then(|message| messages.of(&message)))
        });
        let partitions = partitions.collect();
        response
            .responses
            .push(ReassignableTopicResponse::default().with_name(topic.name).with_partitions(partitions));
    }
    response.with_allow_replication_factor_change(may_resize).with_error_message(None)
}

pub(super) async fn describe_quorum(
    call: &Call<'_>,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    if let Some(code) = cluster_refusal(call, "DescribeQuorum", ClusterAccess::Describe).await {
        return DescribeQuorumResponse::default().with_error_code(code);
    }
    let response = DescribeQuorumResponse::default().with_error_message(None);
    let Some(topic) = request.topics.into_iter().find(|topic| topic.topic_name.as_str() == METADATA_TOPIC)
    else {
        return response.with_error_code(ResponseError::UnknownTopicOrPartition.code());
    };
    let leaderless = || PartitionData::default().with_error_code(ResponseError::NotLeaderOrFollower.code());
    let quorum =
        call.service.kafka().admin().quorum().await.unwrap_or_else(leaderless).with_error_message(None);
    response.with_topics(vec![
        TopicData::default().with_topic_name(topic.topic_name).with_partitions(vec![quorum]),
    ])
}

/// Returns each named partition once. `None` names all that the caller may know of.
async fn select(call: &Call<'_>, named: Option<Vec<(TopicName, Vec<i32>)>>) -> Vec<Selection> {
    call.service.kafka().catalog().refresh().await;
    let topics = call.service.kafka().admin().list_topics(call.context).await.unwrap_or_default();
    let mut topics: BTreeMap<_, _> = topics
        .into_iter()
        .map(|topic| (TopicName(StrBytes::from_string(topic.name.clone())), topic))
        .collect();
    let is_for_all = named.is_none();
    let all = |topic: &TopicView| (0..).take(topic.partitions.len()).collect();
    let named =
        named.unwrap_or_else(|| topics.iter().map(|(name, topic)| (name.clone(), all(topic))).collect());
    call.charge(if is_for_all { named.iter().map(|(_, all)| 1 + all.len()).sum() } else { 0 }, 0).await;
    let mut merged = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, partitions) in named {
        merged.entry(name).or_default().extend(partitions);
    }
    merged
        .into_iter()
        .map(|(name, partitions)| Selection { topic: topics.remove(&name), name, partitions })
        .collect()
}

impl Selection {
    /// Returns each partition with its shard, if it exists.
    fn shards(&self) -> impl Iterator<Item = (i32, Option<ShardId>)> {
        self.partitions
            .iter()
            .map(|index| (*index, self.topic.as_ref().and_then(|topic| topic.shard(*index))))
    }
}
