//! Answers `Metadata` and `DescribeCluster`: the brokers, and who leads each partition.

use std::collections::BTreeSet;

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        BrokerId, DescribeClusterRequest, DescribeClusterResponse, MetadataRequest, MetadataResponse,
        TopicName,
        describe_cluster_response::DescribeClusterBroker,
        metadata_request::MetadataRequestTopic,
        metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
    },
};
use skein_node_service::kafka::{ClusterView, Placement, TopicError, TopicKey, TopicView};
use skein_proto::ids::ShardId;

use super::{call::Call, topics::status_of};

/// The endpoint type of brokers, as opposed to controllers.
const BROKERS: i8 = 1;

pub(super) async fn metadata(call: &Call<'_>, request: MetadataRequest) -> MetadataResponse {
    let Call { service, context, config, .. } = *call;
    // In version 0, an empty list stands for all topics.
    let asked = request.topics.as_deref().filter(|topics| call.version > 0 || !topics.is_empty());
    let keys = asked.map(distinct_keys);
    let is_current = keys.as_ref().is_some_and(Vec::is_empty) || service.kafka().catalog().refresh().await;
    let found = match &keys {
        Some(keys) => {
            let creates = request.allow_auto_topic_creation && config.auto_create_topics;
            let partitions = creates.then_some(config.default_partitions);
            service.kafka().admin().find_topics(context, keys, is_current, partitions).await
        }
        // A caller that may not enter its namespace sees no topics.
        None => service.kafka().admin().list_topics(context).await.into_iter().flatten().map(Ok).collect(),
    };
    call.charge(found.iter().flatten().map(|topic| 1 + topic.partitions.len()).sum(), 0).await;
    let shards =
        found.iter().flatten().flat_map(|topic| &topic.partitions).map(|placement| placement.shard).collect();
    let cluster = service.kafka().leaders().settled_cluster(call.context, shards).await;

    let mut response = MetadataResponse::default();
    let mut keys = keys.into_iter().flatten();
    for topic in found {
        response.topics.push(match (topic, keys.next()) {
            (Ok(topic), _) => {
                let operations = request
                    .include_topic_authorized_operations
                    .then(|| call.service.kafka().admin().operations_on_topic(call.context, &topic.name));
                described(topic, &cluster, operations)
            }
            (Err(error), key) => refused(&error, key, call.version),
        });
    }
    let brokers = cluster.listed_brokers().map(|broker| {
        MetadataResponseBroker::default()
            .with_node_id(BrokerId(broker.id))
            .with_host(StrBytes::from_string(broker.host.clone()))
            .with_port(broker.port.into())
            .with_rack(broker.rack.clone().map(StrBytes::from_string))
    });
    response.brokers = brokers.collect();
    response.cluster_id = Some(StrBytes::from_string(cluster.cluster_id.clone()));
    response.controller_id = controller(&cluster);
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations =
            call.service.kafka().admin().operations_on_cluster(call.context);
    }
    response
}

pub(super) async fn describe_cluster(
    call: &Call<'_>,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let mut response = DescribeClusterResponse::default();
    if request.endpoint_type != BROKERS {
        let is_known = request.endpoint_type == BROKERS + 1;
        let error = if is_known {
            ResponseError::MismatchedEndpointType
        } else {
            ResponseError::UnsupportedEndpointType
        };
        let message = "this is the endpoint of a broker, and there are no controllers; use bootstrap.servers";
        return response
            .with_error_code(error.code())
            .with_error_message(Some(StrBytes::from_static_str(message)));
    }
    let cluster = call.service.kafka().leaders().settled_cluster(call.context, BTreeSet::new()).await;
    let brokers = cluster.brokers.iter().map(|broker| {
        DescribeClusterBroker::default()
            .with_broker_id(BrokerId(broker.id))
            .with_host(StrBytes::from_string(broker.host.clone()))
            .with_port(broker.port.into())
            .with_rack(broker.rack.clone().map(StrBytes::from_string))
    });
    response.brokers = brokers.collect();
    response.cluster_id = StrBytes::from_string(cluster.cluster_id.clone());
    response.controller_id = controller(&cluster);
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations =
            call.service.kafka().admin().operations_on_cluster(call.context);
    }
    response
}

/// Returns each topic once, so that a short request cannot ask for a huge answer.
fn distinct_keys(topics: &[MetadataRequestTopic]) -> Vec<TopicKey<'_>> {
    let keys = topics.iter().map(|topic| match topic.name.as_ref().map_or("", |name| name.as_str()) {
        "" if !topic.topic_id.is_nil() => TopicKey::Id(topic.topic_id),
        name => TopicKey::Name(name),
    });
    let mut seen = BTreeSet::new();
    keys.filter(|key| seen.insert(*key)).collect()
}

fn described(topic: TopicView, cluster: &ClusterView, operations: Option<i32>) -> MetadataResponseTopic {
    let mut described = MetadataResponseTopic::default();
    described.partitions = (0..)
        .zip(topic.partitions)
        .map(|(index, placement)| partition(index, placement, topic.listed_replicas, cluster))
        .collect();
    described.name = Some(TopicName(StrBytes::from_string(topic.name)));
    described.topic_id = topic.id;
    if let Some(operations) = operations {
        described.topic_authorized_operations = operations;
    }
    described
}

fn partition(
    index: i32,
    placement: Placement,
    listed: Option<usize>,
    cluster: &ClusterView,
) -> MetadataResponsePartition {
    let replicas: Vec<_> =
        cluster.listed_replicas(placement.shard, listed).into_iter().map(BrokerId).collect();
    let (in_sync, offline) = replicas.iter().copied().partition(|node| cluster.broker(node.0).is_some());
    let partition = MetadataResponsePartition::default()
        .with_partition_index(index)
        .with_replica_nodes(replicas)
        .with_isr_nodes(in_sync)
        .with_offline_replicas(offline);
    match cluster.partition_leader(placement) {
        Some(leader) => partition.with_leader_id(BrokerId(leader.broker)).with_leader_epoch(leader.epoch),
        None => {
            partition.with_leader_id(BrokerId(-1)).with_error_code(ResponseError::LeaderNotAvailable.code())
        }
    }
}

fn refused(error: &TopicError, key: Option<TopicKey<'_>>, version: i16) -> MetadataResponseTopic {
    let code = match status_of(error).0 {
        // The only error of a topic after which every client asks again.
        ResponseError::RequestTimedOut => ResponseError::LeaderNotAvailable,
        code => code,
    };
    let topic = MetadataResponseTopic::default().with_error_code(code.code());
    match key {
        Some(TopicKey::Name(name)) => {
            topic.with_name(Some(TopicName(StrBytes::from_string(name.to_owned()))))
        }
        // Earlier versions have no null name.
        Some(TopicKey::Id(id)) => topic.with_topic_id(id).with_name((version < 12).then(TopicName::default)),
        None => topic,
    }
}

/// Every node takes administrative requests. The catalog's leader need not forward them.
fn controller(cluster: &ClusterView) -> BrokerId {
    let listed = cluster.broker(cluster.this).or(cluster.brokers.first()).map(|broker| broker.id);
    BrokerId(cluster.leader(ShardId::CATALOG).or(listed).unwrap_or(cluster.this))
}
