//! Answers `CreateTopics`, `DeleteTopics` and `CreatePartitions`.

use std::{collections::BTreeMap, time::Duration};

use futures::future;
use skein_kafka::{
    ResponseError, StrBytes, Uuid,
    messages::{
        BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest,
        CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
        create_partitions_request::CreatePartitionsTopic,
        create_partitions_response::CreatePartitionsTopicResult,
        create_topics_request::CreatableTopic,
        create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
        delete_topics_response::DeletableTopicResult,
    },
};
use skein_node_service::{
    RequestContext,
    kafka::{
        ClusterAccess, ConfigChange, ConfigOperation, ConfigOverrides, NewTopic, TOPIC_CONFIGS,
        TOPICS_AT_ONCE, TopicError, TopicKey,
    },
};

use super::{
    call::{Call, error_of},
    config_values::value_and_source,
};

/// For requests that name no timeout, or ask not to wait: many failovers, and half of the clients' request timeout.
pub(super) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// Other timeouts are brought within these bounds. A shorter one would end most calls before they are proposed.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The longest message of an error, in characters. Messages quote what the client has sent.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// The most topics of one `CreateTopics`, whose answer lists all configurations of each. Kafka takes no more either.
const NEW_TOPICS_MAX: usize = 10_000;

/// A deduplicated item of a request, and whether the request repeats it.
pub(super) struct DistinctItem<T> {
    pub(super) item: T,
    is_repeated: bool,
}

/// A topic to delete, by name or by id.
type TopicToDelete<'a> = (Option<&'a str>, Uuid);

pub(super) async fn create_topics(call: &Call<'_>, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let context = &within(call, request.timeout_ms);
    let mut response = CreateTopicsResponse::default();
    let topics = distinct(request.topics.iter().map(|topic| (topic.name.as_str(), topic)));
    if request.topics.len() <= NEW_TOPICS_MAX {
        // Before the first one is created. These entries are half as large as those of a description.
        call.charge(topics.len() * TOPIC_CONFIGS.len() / 2, 0).await;
    }
    for some in topics.chunks(TOPICS_AT_ONCE) {
        let creating =
            future::join_all(some.iter().map(|topic| Box::pin(create_topic(call, context, topic, &request))));
        response.topics.extend(creating.await);
    }
    response
}

pub(super) async fn delete_topics(call: &Call<'_>, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let context = &within(call, request.timeout_ms);
    let mut response = DeleteTopicsResponse::default();
    for some in topics_to_delete(&request).chunks(TOPICS_AT_ONCE) {
        let deleting =
            future::join_all(some.iter().map(|topic| Box::pin(delete_topic(call, context, topic))));
        response.responses.extend(deleting.await);
    }
    response
}

pub(super) async fn create_partitions(
    call: &Call<'_>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let (context, validate_only) = (&within(call, request.timeout_ms), request.validate_only);
    let mut response = CreatePartitionsResponse::default();
    let topics = distinct(request.topics.iter().map(|topic| (topic.name.as_str(), topic)));
    for some in topics.chunks(TOPICS_AT_ONCE) {
        let growing =
            future::join_all(some.iter().map(|topic| Box::pin(grow(call, context, topic, validate_only))));
        response.results.extend(growing.await);
    }
    response
}

/// Returns Kafka's error and its message.
pub(super) fn status_of(error: &TopicError) -> (ResponseError, StrBytes) {
    let (code, message) = match error {
        TopicError::Refused(code, message) => (*code, message.as_str()),
        TopicError::Failed(error) => match error_of(error) {
            // The catalog's leader is not the client's business.
            ResponseError::NotLeaderOrFollower => (ResponseError::RequestTimedOut, error.message()),
            code => (code, error.message()),
        },
    };
    (code, StrBytes::from_string(message.chars().take(MESSAGE_CHARS_MAX).collect()))
}

/// Returns the error code and the message of a result.
pub(super) fn outcome_of<T>(result: &Result<T, TopicError>) -> (i16, Option<StrBytes>) {
    result.as_ref().err().map(status_of).map_or((0, None), |(code, message)| (code.code(), Some(message)))
}

/// Returns the error code for a caller that may not make a request about the cluster.
pub(super) async fn cluster_refusal(
    call: &Call<'_>,
    api: &'static str,
    access: ClusterAccess,
) -> Option<i16> {
    let refusal = call.service.kafka().admin().allow_cluster(call.context, api, access).await.err()?;
    Some(status_of(&refusal).0.code())
}

/// Returns the first item of each key, in the order of the request.
pub(super) fn distinct<K: Ord, T>(items: impl Iterator<Item = (K, T)>) -> Vec<DistinctItem<T>> {
    let (mut positions, mut named) = (BTreeMap::new(), Vec::<DistinctItem<T>>::new());
    for (key, item) in items {
        let position = *positions.entry(key).or_insert(named.len());
        match named.get_mut(position) {
            Some(first) => first.is_repeated = true,
            None => named.push(DistinctItem { item, is_repeated: false }),
        }
    }
    named
}

pub(super) fn invalid_request(message: impl Into<String>) -> TopicError {
    TopicError::refused(ResponseError::InvalidRequest, message)
}

impl<T> DistinctItem<T> {
    pub(super) fn once(&self) -> Result<&T, TopicError> {
        if self.is_repeated {
            Err(invalid_request("the request names this more than once"))
        } else {
            Ok(&self.item)
        }
    }
}

async fn create_topic(
    call: &Call<'_>,
    context: &RequestContext,
    topic: &DistinctItem<&CreatableTopic>,
    request: &CreateTopicsRequest,
) -> CreatableTopicResult {
    let creating = async {
        if request.topics.len() > NEW_TOPICS_MAX {
            let message = format!("one request creates at most {NEW_TOPICS_MAX} topics; send several");
            return Err(TopicError::refused(ResponseError::PolicyViolation, message));
        }
        let new = new_topic(topic.once()?, call.config.default_partitions)?;
        let (id, overrides) =
            call.service.kafka().admin().create_topic(context, &new, request.validate_only).await?;
        Ok((id, overrides, new.partitions, new.requested_factor()))
    };
    let created = creating.await;
    let mut result = CreatableTopicResult::default().with_name(topic.item.name.clone());
    (result.error_code, result.error_message) = outcome_of(&created);
    if let Ok((id, overrides, partitions, factor)) = created {
        result.topic_id = id;
        if !call.service.kafka().admin().may_describe_config(context, &topic.item.name) {
            return result.with_topic_config_error_code(ResponseError::TopicAuthorizationFailed.code());
        }
        result.num_partitions = partitions;
        result.replication_factor = call.service.kafka().admin().listed_factor(factor);
        result.configs = Some(configs(&overrides));
    }
    result
}

fn new_topic(topic: &CreatableTopic, default_partitions: u32) -> Result<NewTopic<'_>, TopicError> {
    let by_index: BTreeMap<_, _> =
        topic.assignments.iter().map(|of| (of.partition_index, node_ids(&of.broker_ids))).collect();
    let assigned = i32::try_from(topic.assignments.len()).unwrap_or(i32::MAX);
    let partitions = match (assigned, topic.num_partitions, topic.replication_factor) {
        (0, -1, _) => i32::try_from(default_partitions).unwrap_or(i32::MAX),
        (0, partitions, _) => partitions,
        (_, -1, -1) if by_index.keys().copied().eq(0..assigned) => assigned,
        (_, -1, -1) => {
            let message = "assign each partition once, counting from 0";
            return Err(TopicError::refused(ResponseError::InvalidReplicaAssignment, message));
        }
        _ => return Err(invalid_request("with assignments, give -1 for partitions and replication factor")),
    };
    let mut config = Vec::new();
    for entry in &topic.configs {
        let name = entry.name.as_str();
        let Some(value) = &entry.value else {
            return Err(TopicError::refused(
                ResponseError::InvalidConfig,
                format!("{name:?} is null; give a value"),
            ));
        };
        config.push(ConfigChange { name, operation: ConfigOperation::Set, value: value.as_str() });
    }
    Ok(NewTopic {
        name: topic.name.as_str(),
        partitions,
        replication_factor: topic.replication_factor,
        assignments: by_index.into_values().collect(),
        config,
    })
}

fn configs(overrides: &ConfigOverrides) -> Vec<CreatableTopicConfigs> {
    let configs = overrides.described().map(|definition| {
        let (value, source) = value_and_source(definition, overrides);
        CreatableTopicConfigs::default()
            .with_name(StrBytes::from_static_str(definition.name))
            .with_value(Some(value))
            .with_config_source(source)
    });
    configs.collect()
}

fn topics_to_delete(request: &DeleteTopicsRequest) -> Vec<DistinctItem<TopicToDelete<'_>>> {
    let names = request.topic_names.iter().map(|name| (Some(name.as_str()), Uuid::nil()));
    let either =
        request.topics.iter().map(|topic| (topic.name.as_ref().map(|name| name.as_str()), topic.topic_id));
    distinct(names.chain(either).map(|topic| (topic, topic)))
}

async fn delete_topic(
    call: &Call<'_>,
    context: &RequestContext,
    topic: &DistinctItem<TopicToDelete<'_>>,
) -> DeletableTopicResult {
    let key = topic.once().and_then(|&(name, id)| match (name, id.is_nil()) {
        (Some(name), true) => Ok(TopicKey::Name(name)),
        (None, false) => Ok(TopicKey::Id(id)),
        _ => Err(invalid_request("give either the name of a topic or its id")),
    });
    let deleted = match key {
        Ok(key) => call.service.kafka().admin().delete_topic(context, key).await,
        Err(error) => Err(error),
    };
    let mut result = DeletableTopicResult::default();
    (result.error_code, result.error_message) = outcome_of(&deleted);
    let (name, id) = match deleted {
        Ok((name, id)) => (Some(name), id),
        Err(_) => (topic.item.0.map(str::to_owned), topic.item.1),
    };
    result.with_name(name.map(|name| TopicName(StrBytes::from_string(name)))).with_topic_id(id)
}

async fn grow(
    call: &Call<'_>,
    context: &RequestContext,
    topic: &DistinctItem<&CreatePartitionsTopic>,
    validate_only: bool,
) -> CreatePartitionsTopicResult {
    let CreatePartitionsTopic { name, count, assignments, .. } = topic.item;
    // Some clients send an empty list for none.
    let assignments: Vec<_> = assignments.iter().flatten().map(|of| node_ids(&of.broker_ids)).collect();
    let grown = match topic.once() {
        Ok(_) => {
            call.service
                .kafka()
                .admin()
                .grow_topic(context, (name.as_str(), *count), &assignments, validate_only)
                .await
        }
        Err(error) => Err(error),
    };
    let mut result = CreatePartitionsTopicResult::default().with_name(name.clone());
    (result.error_code, result.error_message) = outcome_of(&grown);
    result
}

pub(super) fn node_ids(brokers: &[BrokerId]) -> Vec<i32> {
    brokers.iter().map(|broker| broker.0).collect()
}

pub(super) fn within(call: &Call<'_>, timeout_ms: i32) -> RequestContext {
    let given = u64::try_from(timeout_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis);
    let timeout = given.map_or(TIMEOUT_DEFAULT, |timeout| timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX));
    call.context.clone().with_timeout(Some(timeout))
}

#[cfg(test)]
mod tests {
    use skein_kafka::messages::create_topics_request::CreatableReplicaAssignment;

    use super::*;

    #[test]
    fn a_duplicate_is_answered_once_and_refused() {
        let named = distinct([("b", 1), ("a", 2), ("b", 3)].into_iter());
        let answers: Vec<_> = named.iter().map(|named| (named.item, named.once().is_ok())).collect();
        assert_eq!(answers, [(1, false), (2, true)]);
    }

    #[test]
    fn assignments_give_the_number_of_partitions() {
        let partitions = |count: i32, indexes: &[i32]| {
            let assign = |index: &i32| CreatableReplicaAssignment::default().with_partition_index(*index);
            let topic = CreatableTopic::default().with_num_partitions(count).with_replication_factor(-1);
            let topic = topic.with_assignments(indexes.iter().map(assign).collect());
            new_topic(&topic, 4).map(|new| new.partitions).map_err(|error| status_of(&error).0)
        };
        assert_eq!([partitions(-1, &[]), partitions(3, &[]), partitions(-1, &[1, 0])], [Ok(4), Ok(3), Ok(2)]);
        assert_eq!(partitions(2, &[0, 1]), Err(ResponseError::InvalidRequest));
        for indexes in [[0, 0], [0, 2], [1, 2]] {
            assert_eq!(partitions(-1, &indexes), Err(ResponseError::InvalidReplicaAssignment));
        }
    }
}
